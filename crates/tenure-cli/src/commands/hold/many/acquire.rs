//! The requests `acquire`, `campaign`, `once`, `run_now` and `next_run`, until their key is granted.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tenure::engine::{Mode, Moment};
use tenure::internals::job_backoff::DEFAULT_CATCH_UP;
use tenure::{Begun, Key, LastRun, Lock, LockSet, Once, Run, Tenure, testing};

use super::Server;
use super::connector::Patience;
use super::event::{Event, Problem};
use super::grant::Grant;
use super::lease::GrantedRequest;
use super::reply::{Commands, Reply, interruption};
use super::request::{Acquire, JobFields, LockFields, Primitive, ProgramFields, Schedule};
use crate::args::grace::grace_period;
use crate::args::lock::check_ancestors;
use crate::args::wait::check_takeover;
use crate::client::ancestors;
use crate::client::held::fill_ttl;
use crate::client::retry::{FOREVER, RetryBudget};
use crate::commands::hold::lookups::Blocker;
use crate::commands::hold::program::Program;
use crate::output::last_run::RunSummary;

/// The class of all locks, which labels their log messages.
const CLASS: &str = "hold";

enum Acquired {
    Granted(Grant),
    /// The job has already run.
    Skipped(LastRun),
}

/// Serves a request from its first attempt to its final event.
pub(super) async fn serve(
    server: &Server,
    client: u32,
    request: &Acquire,
    reply: Reply,
    mut commands: Commands,
) {
    let acquiring = async {
        // A wrong key is reported even while the store is unavailable.
        Key::new(&request.key)?;
        let reconnecting_since = server.store.is_reconnecting().then(Instant::now);
        let tenure = server.store.client(client, request.patience()).await?;
        let wait = request.remaining_wait(reconnecting_since.map_or(Duration::ZERO, |since| since.elapsed()));
        let ttl = request.ttl.unwrap_or(tenure.default_ttl());
        let program = request.program.as_ref().map(|fields| open_program(fields, ttl)).transpose()?;
        let attempt = Attempt { server, tenure: &tenure, request, ttl, wait, reply: &reply };
        Ok::<_, Problem>((attempt.acquire().await?, ttl, program))
    };
    let outcome = tokio::select! {
        biased;
        // Dropping the other branch leaves the queue.
        event = interruption(&mut commands) => Err(event),
        outcome = acquiring => outcome.map_err(Event::Failed),
    };
    match outcome {
        Ok((Acquired::Granted(grant), ttl, program)) => {
            if let Err(event) = prepare_for_delivery(&grant, ttl, &mut commands).await {
                grant.discard().await;
                return reply.finish(&event);
            }
            let is_supervised = program.is_some();
            let held_until = request.max_hold.map(|max_hold| Moment::now() + max_hold);
            let granted =
                GrantedRequest { server, key: &request.key, ttl, held_until, is_supervised, reply, commands };
            granted.serve(grant, program).await;
        }
        Ok((Acquired::Skipped(last), ..)) => {
            reply.finish(&Event::Skipped { last_run: last.exists().then(|| RunSummary::of(&last)) })
        }
        Err(event) => reply.finish(&event),
    }
}

/// Gives a grant its full TTL. Fails with the final event if the request ends first.
#[expect(clippy::result_large_err, reason = "the only caller sends the event immediately")]
async fn prepare_for_delivery(
    grant: &Grant,
    ttl: Duration,
    commands: &mut Commands,
) -> Result<(), Event<'static>> {
    if grant.remaining() < ttl - ttl / 5 {
        // After a failure, a lease is either lost or valid for a shorter time.
        let filling = join_all(grant.leases().iter().map(|lease| fill_ttl(lease, ttl)));
        tokio::select! {
            biased;
            event = interruption(commands) => return Err(event),
            _ = filling => {}
        }
    }
    if grant.remaining().is_zero() && !grant.is_degraded() {
        return Err(Event::Failed(Problem::new(
            "lost",
            "the lock was lost immediately after it had been acquired",
        )));
    }
    Ok(())
}

impl Acquire {
    fn patience(&self) -> Patience {
        match &self.primitive {
            Primitive::Lock(LockFields { retry: None, policy: None, .. })
            | Primitive::Job(_)
            | Primitive::RunNow(_) => Patience::Fail(self.wait),
            Primitive::Lock(_) | Primitive::Election { .. } | Primitive::NextRun(_) => {
                Patience::Continue(self.wait)
            }
        }
    }

    /// If nothing remains, the request still makes a single attempt.
    fn remaining_wait(&self, elapsed: Duration) -> Option<Duration> {
        self.wait.map(|wait| wait.saturating_sub(elapsed))
    }

    fn keys(&self) -> impl Iterator<Item = &String> {
        let others = if let Primitive::Lock(lock) = &self.primitive { &lock.other_keys[..] } else { &[] };
        std::iter::once(&self.key).chain(others)
    }

    fn conflicts_with(&self, held: Mode) -> bool {
        let Primitive::Lock(lock) = &self.primitive else { return true };
        match (held, lock.mode) {
            (Mode::Shared, Mode::Shared) => false,
            (Mode::Permits { take, of }, Mode::Permits { take: more, .. }) => take.saturating_add(more) > of,
            _ => true,
        }
    }
}

fn open_program(fields: &ProgramFields, ttl: Duration) -> Result<Program, Problem> {
    if fields.pid == 1 {
        return Err(Problem::invalid(
            "process 1 cannot be killed when its lock is lost; start the container with an init, such as \
             `docker run --init` or tini",
        ));
    }
    let grace = grace_period(fields.grace, ttl).map_err(|_| {
        Problem::invalid(format!("the grace period must not exceed a third of the TTL, which is {ttl:?}"))
    })?;
    Program::new(i32::try_from(fields.pid).unwrap_or(0), fields.signal, grace, ttl)
        .map_err(|error| Problem::invalid(format!("process {} cannot be supervised: {error}", fields.pid)))
}

struct Attempt<'a> {
    server: &'a Server,
    tenure: &'a Tenure,
    request: &'a Acquire,
    ttl: Duration,
    /// What connecting has left of the request's wait.
    wait: Option<Duration>,
    reply: &'a Reply,
}

impl Attempt<'_> {
    // The rarer paths are boxed, so that the task of an ordinary lock stays small.
    async fn acquire(&self) -> Result<Acquired, Problem> {
        let Attempt { tenure, request, ttl, .. } = *self;
        check_takeover(tenure, request.wait, ttl).map_err(Problem::invalid)?;
        if request.wait != Some(Duration::ZERO) && ancestors::may_exist() {
            let checking = check_ancestors(tenure, request.keys(), |held| request.conflicts_with(held));
            Box::pin(checking)
                .await
                .map_err(|failure| Problem::invalid(failure.reason.unwrap_or_default()))?;
        }
        let grant = match &request.primitive {
            Primitive::Lock(fields) if fields.report_holder => Box::pin(self.lock_and_report(fields)).await?,
            Primitive::Lock(fields) => self.lock(fields, &self.locks(fields)).await?,
            Primitive::Election { value, policy } => {
                let election = tenure.election(&request.key).ttl(ttl).class(CLASS);
                let election = policy.map_or(election.clone(), |policy| election.policy(policy));
                let leadership = match self.wait {
                    Some(wait) => Box::pin(election.campaign_within(value, wait)).await?,
                    None => Box::pin(election.campaign(value)).await?,
                };
                Grant::Leadership(leadership)
            }
            Primitive::Job(fields) => return Ok(Box::pin(self.begin(self.job(fields))).await?),
            Primitive::RunNow(fields) => return Ok(Box::pin(self.begin(self.forced_job(fields))).await?),
            Primitive::NextRun(fields) => Grant::Run(Box::new(Box::pin(self.next_run(fields)).await?)),
        };
        if grant.is_degraded() && request.program.is_some() {
            let message = "the store is unavailable, and a supervised program never runs without its lock";
            return Err(Problem::new("unavailable", message));
        }
        Ok(Acquired::Granted(grant))
    }

    fn locks(&self, fields: &LockFields) -> Locks {
        let lock = |key: &String| {
            let lock = match fields.mode {
                Mode::Exclusive => self.tenure.mutex(key),
                Mode::Shared => self.tenure.rw_lock(key).read_lock(),
                Mode::Permits { take, of } => self.tenure.semaphore(key, of).permits(take),
            };
            let lock = lock.ttl(self.ttl).class(CLASS).value(&fields.value).renewal(fields.renew);
            match fields.policy {
                Some(policy) => lock.policy(policy),
                None => lock,
            }
        };
        if fields.slot {
            Locks::Set(lock(&self.request.key).numbered())
        } else if fields.other_keys.is_empty() {
            Locks::One(lock(&self.request.key))
        } else {
            Locks::Set(self.tenure.lock_set(self.request.keys().map(lock)))
        }
    }

    async fn lock(&self, fields: &LockFields, locks: &Locks) -> tenure::Result<Grant> {
        let wait = self.wait;
        let attempt = |remaining| async move {
            match (locks, &fields.retry, wait) {
                (Locks::One(lock), Some(retry), _) => {
                    Box::pin(lock.acquire_retrying(retry)).await.map(Grant::Lock)
                }
                (Locks::One(lock), None, Some(_)) => lock.acquire_within(remaining).await.map(Grant::Lock),
                (Locks::One(lock), None, None) => lock.acquire().await.map(Grant::Lock),
                (Locks::Set(set), _, Some(_)) => {
                    Box::pin(set.acquire_within(remaining)).await.map(Grant::Set)
                }
                (Locks::Set(set), _, None) => Box::pin(set.acquire()).await.map(Grant::Set),
            }
        };
        // A database at its connection limit is retried for as long as the request would wait for the lock.
        let limit = if fields.retry.is_some() { Duration::ZERO } else { wait.unwrap_or(FOREVER) };
        RetryBudget { outage: Duration::ZERO, wait: limit }.retry(attempt).await
    }

    async fn lock_and_report(&self, fields: &LockFields) -> Result<Grant, Problem> {
        let locks = self.locks(fields);
        let acquired = tokio::select! {
            biased;
            acquired = self.lock(fields, &locks) => acquired,
            never = self.report_blockers(&locks) => match never {},
        };
        match acquired {
            Err(error) if error.is_timed_out() => {
                let holder = self.server.lookups.blocker(self.tenure, locks.waits_for(), &mut None).await;
                Err(Problem::from(error).with_holder(holder))
            }
            acquired => Ok(acquired?),
        }
    }

    /// Writes a `waiting` event whenever the blocker changes.
    async fn report_blockers(&self, locks: &Locks) -> Infallible {
        let mut reported = None;
        let report = |blocker: Blocker| {
            if reported.as_ref() != Some(&blocker) && !self.server.output.is_stalled() {
                self.reply.send(&Event::Waiting(blocker.clone()));
                reported = Some(blocker);
            }
            Ok(())
        };
        self.server.lookups.watch(self.tenure, || locks.waits_for(), report).await
    }

    fn job(&self, fields: &JobFields) -> Once {
        job(self.tenure, &self.request.key, fields).ttl(self.ttl).class(CLASS)
    }

    /// The job catches up as under `next_run`. A run shortly before a scheduled time would otherwise replace that one.
    fn forced_job(&self, fields: &JobFields) -> Once {
        let job = self.job(fields).force(true);
        match fields.schedule {
            Schedule::DailyAt { .. } | Schedule::Cron { .. } => {
                job.catch_up(fields.catch_up.unwrap_or(DEFAULT_CATCH_UP))
            }
            Schedule::Every(_) | Schedule::Tick { .. } => job,
        }
    }

    async fn begin(&self, job: Once) -> tenure::Result<Acquired> {
        let begun = match self.wait {
            Some(wait) => job.begin_within(wait).await?,
            None => job.begin().await?,
        };
        Ok(match begun {
            Begun::Now(run) => Acquired::Granted(Grant::Run(Box::new(run))),
            Begun::Already(last) => Acquired::Skipped(last),
        })
    }

    /// Writes an event whenever an outage begins, changes or ends.
    async fn next_run(&self, fields: &JobFields) -> tenure::Result<Run> {
        let mut reported = None;
        let report = |outage: Option<&tenure::Error>| {
            if reported.as_deref() != outage.map(tenure::Error::what) && !self.server.output.is_stalled() {
                self.reply
                    .send(&outage.map_or(Event::Recovered, |error| Event::Retrying(error.clone().into())));
                reported = outage.map(|error| error.what().to_owned());
            }
        };
        self.job(fields).next_run_reporting(report).await
    }
}

fn job(tenure: &Tenure, key: &str, fields: &JobFields) -> Once {
    let job = tenure.once(key).retries(fields.retries).retry_failed(fields.retry_failed);
    let mut job = match &fields.schedule {
        Schedule::Every(period) => job.every(*period),
        Schedule::DailyAt { time, change_zone } => job.daily_at(time).change_zone(*change_zone),
        Schedule::Cron { schedule, change_zone } => job.schedule(schedule).change_zone(*change_zone),
        Schedule::Tick { name, rewind } => job.tick(name).rewind(*rewind),
    };
    if let Some(slack) = fields.slack {
        job = job.slack(slack);
    }
    if let Some(duration) = fields.catch_up {
        job = job.catch_up(duration);
    }
    if let Some(duration) = fields.keep_for {
        job = job.keep_for(duration);
    }
    job
}

/// A job needs a client, and the real one may not be able to connect. An empty store in memory stands in for it.
pub(super) fn validate_schedule(key: &str, fields: &JobFields) -> Result<(), Problem> {
    let validated = job(&testing::Store::new().client(), key, fields).validate_schedule();
    // The full message would name the wrong engine.
    validated.map_err(|error| {
        let advice = error.get_advice().map(|advice| format!("; {advice}")).unwrap_or_default();
        Problem::invalid(format!(
            "the job {} is invalid: {}{advice}",
            tenure::internals::quoted(key),
            error.what()
        ))
    })
}

/// A single lock is not put into a set, because only a single lock can be degraded, retried or downgraded.
enum Locks {
    One(Lock),
    Set(LockSet),
}

impl Locks {
    fn waits_for(&self) -> Option<&Lock> {
        match self {
            Locks::One(lock) => Some(lock),
            Locks::Set(set) => set.waits_for(),
        }
    }
}
