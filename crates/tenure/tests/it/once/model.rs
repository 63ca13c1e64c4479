//! Seeded histories of one job with several callers, which are checked against [`rules`] after every step.
//!
//! Runs fail, die, lose their locks and are cancelled, callers have different schedules, writes arrive late, and the
//! store restarts from a snapshot. A failing test prints the steps of its seed.

mod rules;

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tenure::engine::Record;
use tenure::{Begun, ErrorKind, Once, Run, Tenure};
use tokio::time::{sleep, timeout};

use self::rules::{CATCH_UP, Call, DAY, End, HOUR, History, MINUTE, PERIOD_SLACK, Schedule};
use super::faulty_store::{Connection, Fault, Store};
use crate::support::{force_release, settle};

const KEY: &str = "job";
const CALLERS: usize = 3;
const QUICK_SEEDS: u64 = 20;
const NIGHTLY_SEEDS: u64 = 300;
const STEPS: usize = 80;
const TTL: Duration = Duration::from_secs(9);

/// The jobs that the callers of one history may describe.
#[derive(Clone, Copy)]
struct Family {
    schedules: &'static [Schedule],
    /// The probability that a call catches up.
    catch_up: f64,
}

struct World {
    family: Family,
    random: StdRng,
    store: Arc<Store>,
    clients: Vec<(Tenure, Arc<Connection>)>,
    operator: Tenure,
    /// The run in progress, with its caller.
    running: Option<(usize, Run)>,
    history: History,
    snapshot: Snapshot,
    steps: Steps,
}

/// The store's record at some moment, and the history that it stood for.
#[derive(Default)]
struct Snapshot {
    written: Option<(Record, Duration)>,
    history: History,
}

/// Prints the steps of a history if its test fails.
struct Steps(Vec<String>);

impl Drop for Steps {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.0.join("\n"));
        }
    }
}

impl World {
    fn new(family: Family, seed: u64) -> World {
        let store = Store::new();
        World {
            family,
            random: StdRng::seed_from_u64(seed),
            clients: (1..=CALLERS as u64).map(|seed| store.client(seed)).collect(),
            operator: store.client(0).0,
            store,
            running: None,
            history: History::default(),
            snapshot: Snapshot::default(),
            steps: Steps(vec![format!("seed {seed}")]),
        }
    }

    fn now(&self) -> u64 {
        self.store.now().as_secs()
    }

    fn log(&mut self, step: &str) {
        let now = self.now();
        self.steps.0.push(format!(
            "day {} {:02}:{:02} {step}",
            now / DAY,
            now % DAY / HOUR,
            now % HOUR / MINUTE
        ));
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.random).unwrap()
    }

    async fn step(&mut self) {
        // A step starts 20 s into a minute, so that no boundary passes during it unless the caller waits for that.
        let next_hour = 60 - self.now() / MINUTE % 60;
        let minutes = self.pick(&[1, 1, 1, 7, 50, 59, 130, 900, next_hour, next_hour.max(4) - 3]);
        self.store.set_clock(Duration::from_secs((self.now() / MINUTE + minutes) * MINUTE + 20));
        match self.random.random_range(0..46) {
            0 if self.running.is_none() => {
                self.log("the job is forgotten");
                self.operator.forget_job(KEY, TTL).await.unwrap();
                self.history.forget();
            }
            40..43 if self.running.is_none() => {
                self.log("the store takes a snapshot");
                self.snapshot = Snapshot { written: self.store.written(), history: self.history.clone() };
            }
            43.. if self.running.is_none() => {
                self.log("the store restarts");
                self.store.restart(self.snapshot.written.clone());
                self.history.restore(&self.snapshot.history, self.now());
            }
            1..5 => self.store.deliver_late_writes().await,
            5..28 if self.running.is_some() => self.end_run().await,
            _ => self.call().await,
        }
        settle().await;
        let status = self.operator.job_status(KEY).await.unwrap();
        let only_schedule = match self.family {
            Family { schedules: [schedule], catch_up: 1.0 } => Some(*schedule),
            _ => None,
        };
        self.history.check_status(status.as_ref(), only_schedule, self.store.now());
    }

    fn any_call(&mut self) -> Call {
        let mut schedule = self.pick(self.family.schedules);
        if let Schedule::Tick(tick) = &mut schedule {
            *tick += self.history.runs.last().map_or(7, |run| run.slot.max(2) - 2);
        }
        Call {
            caller: self.random.random_range(0..CALLERS),
            schedule,
            catches_up: self.random.random_bool(self.family.catch_up),
            retries: self.random.random_bool(0.5),
            forces: self.random.random_bool(0.08),
            rewinds: matches!(schedule, Schedule::Tick(_)) && self.random.random_bool(0.08),
            can_wait: self.running.is_none() && self.random.random_bool(0.7),
        }
    }

    fn job(&self, call: &Call) -> Once {
        let job = self.clients[call.caller].0.once(KEY).ttl(TTL);
        let job = match call.schedule {
            Schedule::Tick(tick) => job.tick(format!("V{tick}__step{}", tick * 7 % 5)),
            Schedule::Hourly => job.every(Duration::from_secs(HOUR)).slack(Duration::from_secs(PERIOD_SLACK)),
            Schedule::Daily(hour) => job.daily_at(format!("{hour}:00")),
            Schedule::Cron(hours) => job.schedule(format!(
                "0 {} * * *",
                hours.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
            )),
        };
        let job = if call.catches_up { job.catch_up(Duration::from_secs(CATCH_UP)) } else { job };
        job.retry_failed(call.retries).force(call.forces).rewind(call.rewinds)
    }

    async fn call(&mut self) {
        let call = self.any_call();
        let faults = [Fault::LostReply, Fault::Late, Fault::Silence, Fault::Outage];
        let fault = self.random.random_bool(0.3).then(|| self.pick(&faults));
        self.log(&format!("{call:?}, {fault:?}"));
        let connection = self.clients[call.caller].1.clone();
        let called_at = self.now();
        let written_before = self.store.written();
        connection.set_fault(fault);
        let wait = Duration::from_secs(if call.can_wait { 10 * MINUTE } else { 1 });
        let beginning = self.job(&call).begin_within(wait);
        // Only a caller that gets no reply is cancelled, and before its lease could expire.
        let begun = tokio::select! {
            begun = beginning => Some(begun),
            () = cancellation(&self.store, &written_before), if fault == Some(Fault::Silence) => None,
        };
        connection.set_fault(None);
        let written = self.store.written().filter(|written| Some(written) != written_before.as_ref());
        let is_decided = begun.as_ref().is_some_and(|begun| match begun {
            Ok(_) => true,
            Err(error) => matches!(error.kind(), ErrorKind::RunFailed | ErrorKind::RunUnknown),
        });
        if written.is_some() || is_decided {
            self.history.withdraw_for(call.caller);
        }
        let now = written.as_ref().map_or(self.now(), |(_, time)| time.as_secs());
        let has_begun = written.as_ref().is_some_and(|(record, _)| record.0.starts_with(b"run1 running"));
        // A caller registers the job before it waits for a scheduled time.
        if written.is_some()
            && (!has_begun || now > called_at + 1)
            && call.catches_up
            && self.history.runs.is_empty()
        {
            self.history.registered_at.get_or_insert(called_at);
        }
        match begun {
            Some(Ok(Begun::Now(run))) => {
                self.log("  runs");
                let time =
                    run.scheduled_at().map(|time| time.system_time().duration_since(UNIX_EPOCH).unwrap());
                self.history.check_run(&call, now, time.map(|time| time.as_secs()));
                self.history.add(call, now, End::Running);
                self.running = Some((call.caller, run));
            }
            Some(Ok(Begun::Already(_))) => {
                self.log("  skips");
                self.history.check_skip(&call, now);
                assert!(self.operator.job_status(KEY).await.unwrap().is_some(), "the job is not registered");
            }
            Some(Err(error)) if error.kind() == ErrorKind::RunFailed => {
                self.log("  finds its tick failed");
                self.history.check_failed_tick(&call, now);
            }
            Some(Err(error)) if error.kind() == ErrorKind::RunUnknown => {
                self.log("  finds its time unknown");
                assert!(self.history.is_unknown(&call, now), "{error}");
            }
            Some(Err(error)) if error.is_timed_out() => assert!(self.history.is_running(), "{error}"),
            Some(Err(error)) if error.kind() == ErrorKind::Invalid => {
                assert!(call.forces && matches!(call.schedule, Schedule::Tick(_)), "{error}");
            }
            Some(Err(error)) => {
                self.log("  fails");
                assert_eq!(fault, Some(Fault::Outage), "{error}");
                sleep(TTL).await;
                connection.set_down(false);
                if has_begun {
                    self.history.add(call, now, End::NotWithdrawn(call.caller));
                }
            }
            None => self.log("  is cancelled"),
        }
    }

    async fn end_run(&mut self) {
        let (caller, run) = self.running.take().unwrap();
        let faults = [Fault::LostReply, Fault::Late, Fault::Slow(Duration::from_secs(10 * MINUTE))];
        let fault = self.random.random_bool(0.4).then(|| self.pick(&faults));
        let way =
            self.pick(&["succeeds", "succeeds", "succeeds", "fails", "dies", "is lost", "is withdrawn"]);
        self.log(&format!("the run {way}, {fault:?}"));
        self.clients[caller].1.set_fault(fault);
        let end = match way {
            "succeeds" => run.succeed().await.map(|_| Some(End::Succeeded)).unwrap(),
            "fails" => run.fail().await.map(|_| Some(End::Failed)).unwrap(),
            "is withdrawn" => run.abandon().await.map(|_| None).unwrap(),
            "is lost" => {
                force_release(&self.operator, KEY).await;
                assert!(run.succeed().await.unwrap_err().is_lost());
                Some(End::Failed)
            }
            _ => {
                drop(run);
                Some(End::Failed)
            }
        };
        self.clients[caller].1.set_fault(None);
        match end {
            Some(end) => self.history.runs.last_mut().unwrap().end = end,
            None => drop(self.history.runs.pop()),
        }
    }

    /// Sets the clock back by a year. The job must need attention until a forced run has repaired its record.
    async fn check_a_wrong_clock(&mut self) {
        let call = Call { forces: true, ..self.any_call() };
        if matches!(call.schedule, Schedule::Tick(_)) || self.history.runs.is_empty() {
            return;
        }
        self.log("the clock is set back");
        drop(self.running.take());
        self.store.set_clock(self.store.now() - Duration::from_secs(365 * DAY));
        let needs_attention =
            async || self.operator.list_jobs("").next().await.unwrap().unwrap().needs_attention();
        assert!(needs_attention().await);
        assert_eq!(super::runs_if_due(&self.job(&call)).await, 1);
        assert!(!needs_attention().await);
        self.store.restart(self.store.written());
        self.store.set_clock(self.store.now() + Duration::from_secs(2 * DAY));
        let regular = Call { forces: false, catches_up: false, ..call };
        assert_eq!(super::runs_if_due(&self.job(&regular)).await, 1);
    }
}

/// Resolves soon after the store has executed a write.
async fn cancellation(store: &Store, before: &Option<(Record, Duration)>) {
    while store.written() == *before {
        sleep(Duration::from_millis(500)).await;
    }
}

async fn check(schedules: &'static [Schedule], catch_up: f64) {
    // The nightly run sets this variable to a new seed.
    let first = std::env::var("TENURE_FIRST_SEED").ok().map(|seed| seed.parse::<u64>().unwrap());
    for seed in first.map_or(0..QUICK_SEEDS, |first| first..first + NIGHTLY_SEEDS) {
        let mut world = World::new(Family { schedules, catch_up }, seed);
        let history = async {
            for _ in 0..STEPS {
                world.step().await;
            }
            world.check_a_wrong_clock().await;
        };
        timeout(Duration::from_secs(DAY), history).await.expect("no call hangs");
    }
}

const DAILY: &[Schedule] = &[Schedule::Daily(2), Schedule::Daily(4), Schedule::Daily(9)];
const CRON: &[Schedule] =
    &[Schedule::Cron(&[2, 14]), Schedule::Cron(&[2, 3, 4, 5]), Schedule::Cron(&[4, 13, 20])];

#[tokio::test(start_paused = true)]
async fn ticks() {
    // Each call has a tick near the recorded one.
    check(
        &[Schedule::Tick(0), Schedule::Tick(1), Schedule::Tick(2), Schedule::Tick(2), Schedule::Tick(3)],
        0.0,
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_period() {
    check(&[Schedule::Hourly], 0.0).await;
}

#[tokio::test(start_paused = true)]
async fn one_schedule_that_catches_up() {
    check(&DAILY[..1], 1.0).await;
    check(&CRON[1..2], 1.0).await;
}

#[tokio::test(start_paused = true)]
async fn edited_daily_times() {
    check(DAILY, 0.5).await;
}

#[tokio::test(start_paused = true)]
async fn edited_cron_schedules() {
    check(CRON, 0.5).await;
}
