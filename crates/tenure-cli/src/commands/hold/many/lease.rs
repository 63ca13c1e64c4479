//! A request from its grant to its final event, and the requests about its lease.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::stream::FuturesUnordered;
use tenure::Released;
use tenure::engine::Moment;
use tokio::time;

use super::Server;
use super::event::{Event, Outcome, Problem};
use super::grant::Grant;
use super::reply::{Command, Commands, Reply, interruption, release};
use super::request::{JobResult, LeaseAction};
use crate::args::grace::default_grace;
use crate::commands::hold::keep::{CHECKS_PER_TTL, Loss, Protocol, Step, cause_name, keep};
use crate::commands::hold::program::Program;
use crate::commands::hold::watchdog::Supervision;

/// The causes that the helper records for a failed run.
const MAX_HOLD: &str = "max_hold was reached";
const CLOSED: &str = "the program exited or closed its client";

const LOST_AT_MAX_HOLD: Event<'static> = Event::Lost { cause: "max_hold", renewal_error: None };

/// A request whose key has been granted.
pub(super) struct GrantedRequest<'a> {
    pub(super) server: &'a Server,
    pub(super) key: &'a str,
    /// The shortest TTL that the lease has had.
    pub(super) ttl: Duration,
    /// When `max_hold_ms` has passed, on the boot clock.
    pub(super) held_until: Option<Moment>,
    /// Whether a program is stopped if the lock is lost.
    pub(super) is_supervised: bool,
    pub(super) reply: Reply,
    pub(super) commands: Commands,
}

/// How the client ends a grant.
enum End {
    Release { result: JobResult },
    Downgrade(Reply),
    InputEnded,
    MaxHold,
}

impl GrantedRequest<'_> {
    /// Reports the grant, and keeps it until the final event.
    pub(super) async fn serve(mut self, mut grant: Grant, program: Option<Program>) {
        let supervision = program.map(|program| Supervision::begin(program, grant.leases(), self.held_until));
        self.reply.send(&Event::Granted(grant.describe(
            self.key,
            self.ttl,
            self.held_until,
            &self.server.store,
        )));
        let grace = default_grace(self.ttl);
        loop {
            let handler =
                CommandHandler { request: &mut self, grant: &grant, actions: FuturesUnordered::new() };
            // The handler is dropped when this returns, so unfinished actions fail before the final event.
            let end = match keep(handler, grant.lost()).await {
                Ok(end) => end,
                Err(loss) => return self.lost(loss, grant.renewal_error(), supervision).await,
            };
            let is_being_stopped = self.is_supervised && self.time_until_max_hold() == Some(Duration::ZERO);
            match end {
                // The watchdog may have been faster than this task, and the client then only reacts to its signal.
                End::Release { result } if is_being_stopped => {
                    drop(supervision);
                    self.reply.finish(&LOST_AT_MAX_HOLD);
                    return Box::pin(release_at_max_hold(grant, Some(result))).await;
                }
                End::InputEnded if is_being_stopped => {
                    return Box::pin(self.end_at_max_hold(grant, supervision, grace)).await;
                }
                End::Release { result } => {
                    drop(supervision);
                    return self.release(grant, result).await;
                }
                End::MaxHold => return Box::pin(self.end_at_max_hold(grant, supervision, grace)).await,
                End::InputEnded => {
                    drop(supervision);
                    self.reply.finish(&Event::Lost { cause: "closed", renewal_error: None });
                    return drop(Box::pin(grant.release(JobResult::failed(CLOSED))).await);
                }
                End::Downgrade(reply) => match Box::pin(self.downgrade(grant, reply)).await {
                    Some(downgraded) => grant = downgraded,
                    None => {
                        return self
                            .reply
                            .finish(&Event::Lost { cause: "downgrade_failed", renewal_error: None });
                    }
                },
            }
        }
    }

    /// Rejects an action that this lease does not allow. The lease then stays as it is.
    fn admit(&mut self, grant: &Grant, action: &LeaseAction) -> Result<(), Problem> {
        match (action, grant) {
            (LeaseAction::Extend(ttl), _) if *ttl < self.ttl && self.is_supervised => {
                Err(Problem::invalid("the TTL of a lock with a supervised program cannot be shortened"))
            }
            (LeaseAction::Extend(ttl), _) => {
                // The library rejects a TTL of zero, which must not stop the checks from sleeping.
                self.ttl = self.ttl.min(*ttl).max(Duration::from_millis(CHECKS_PER_TTL.into()));
                Ok(())
            }
            (LeaseAction::Downgrade, _) if self.is_supervised => {
                Err(Problem::invalid("a lock with a supervised program cannot be downgraded"))
            }
            (LeaseAction::Downgrade, Grant::Lock(_)) | (LeaseAction::Check | LeaseAction::Proclaim(_), _) => {
                Ok(())
            }
            (LeaseAction::Downgrade, _) => Err(Problem::invalid("only a lock on one key can be downgraded")),
        }
    }

    /// Returns `None` if the downgrade has failed, which releases the lock.
    async fn downgrade(&self, grant: Grant, reply: Reply) -> Option<Grant> {
        let Grant::Lock(lease) = grant else { return Some(grant) };
        match lease.downgrade().await {
            Ok(lease) => {
                let grant = Grant::Lock(lease);
                let granted = grant.describe(self.key, self.ttl, self.held_until, &self.server.store);
                reply.finish(&Event::Done(Outcome::Downgraded(granted)));
                Some(grant)
            }
            Err(error) => {
                reply.fail(error);
                None
            }
        }
    }

    async fn release(self, grant: Grant, result: JobResult) {
        // The client may notice that limit first, because it gets the time in whole milliseconds.
        let is_at_max_hold = self.time_until_max_hold().is_some_and(|left| left <= Duration::from_millis(1));
        let result = match result {
            JobResult::Failed { .. } if is_at_max_hold => JobResult::failed(MAX_HOLD),
            result => result,
        };
        let is_degraded = grant.is_degraded();
        let has_expired = grant.remaining().is_zero();
        let renewal_error = grant.renewal_error();
        let event = match grant.release(result).await {
            // A degraded lease holds nothing, so it has ended as the client asked.
            _ if is_degraded => Event::Released { error: None },
            Ok(Released::Released) => Event::Released { error: None },
            _ if has_expired => Event::Lost { cause: "expired", renewal_error },
            Ok(Released::WasLost) => Event::Lost { cause: "taken", renewal_error },
            Err(error) => Event::Released { error: Some(error.into()) },
        };
        self.reply.finish(&event);
    }

    fn time_until_max_hold(&self) -> Option<Duration> {
        self.held_until.map(|held_until| held_until.since(Moment::now()))
    }

    /// Reports a loss, but keeps the lock until the holder has stopped. Without a program, nothing can stop the holder,
    /// so it gets only `grace`.
    async fn end_at_max_hold(mut self, grant: Grant, supervision: Option<Supervision>, grace: Duration) {
        self.reply.finish_but_keep_id(&LOST_AT_MAX_HOLD);
        let stopped = async {
            match supervision {
                Some(supervision) => supervision.until_exit().await,
                None => time::sleep(grace).await,
            }
        };
        let result = tokio::select! {
            biased;
            result = release(&mut self.commands) => result,
            () = stopped => None,
        };
        drop(self.reply);
        release_at_max_hold(grant, result).await;
    }

    /// Reports a loss. Dropping the grant releases whatever the store still has, so this returns only when the client
    /// no longer relies on the lock.
    async fn lost(mut self, loss: Loss, renewal_error: Option<String>, supervision: Option<Supervision>) {
        self.reply.finish_but_keep_id(&Event::Lost { cause: cause_name(loss.cause), renewal_error });
        let released = interruption(&mut self.commands);
        if let Some(supervision) = supervision {
            supervision.until_killed_or(released).await;
        } else if let Some(remaining) = loss.validity_after_early_expiry() {
            let _ = time::timeout(remaining, released).await;
        }
    }
}

/// Releases a grant after its time limit. A run has then failed, unless the client reports that it never started.
async fn release_at_max_hold(grant: Grant, result: Option<JobResult>) {
    let result = result.filter(|result| matches!(result, JobResult::NotStarted));
    drop(grant.release(result.unwrap_or_else(|| JobResult::failed(MAX_HOLD))).await);
}

/// Serves the commands about one grant. A downgrade replaces the grant, and this handler with it.
struct CommandHandler<'a, 'request> {
    request: &'a mut GrantedRequest<'request>,
    grant: &'a Grant,
    /// The unfinished actions. Their replies are dropped with this set, and then report that the lease has ended.
    actions: FuturesUnordered<BoxFuture<'a, ()>>,
}

impl CommandHandler<'_, '_> {
    fn handle(&mut self, command: Command) -> Step<End> {
        let (action, reply) = match command {
            Command::Release { result } => return Step::Ended(End::Release { result }),
            Command::Act(request) => *request,
        };
        // A stream of actions must not delay the end.
        if self.request.time_until_max_hold() == Some(Duration::ZERO) {
            return Step::Ended(End::MaxHold);
        }
        match self.request.admit(self.grant, &action) {
            Err(problem) => reply.fail(problem),
            Ok(()) if matches!(action, LeaseAction::Downgrade) => return Step::Ended(End::Downgrade(reply)),
            Ok(()) => self.actions.push(Box::pin(act(self.request.server, self.grant, action, reply))),
        }
        Step::Served
    }
}

impl Protocol for CommandHandler<'_, '_> {
    type End = End;

    fn ttl(&self) -> Duration {
        self.request.ttl
    }

    fn valid_until(&self) -> Moment {
        self.grant.valid_until()
    }

    fn valid_until_on_boot_clock(&self) -> Moment {
        self.grant.valid_until_on_boot_clock(&self.request.server.store)
    }

    fn reports_renewals(&self) -> bool {
        true
    }

    async fn serve_next(&mut self, has_renewal: bool) -> Step<End> {
        let server = self.request.server;
        let max_hold = OptionFuture::from(self.request.time_until_max_hold().map(time::sleep));
        tokio::select! {
            biased;
            command = self.request.commands.recv() => match command {
                Some(command) => self.handle(command),
                None => Step::Ended(End::InputEnded),
            },
            Some(()) = max_hold => Step::Ended(End::MaxHold),
            Some(()) = self.actions.next(), if !self.actions.is_empty() => Step::Served,
            () = server.output.until_flowing(), if has_renewal => {
                // This is read first, so that a renewal during the report is not taken as reported.
                let valid_until = self.valid_until();
                self.request.reply.send(&Event::Renewed(self.grant.validity(&server.store)));
                Step::Reported(valid_until)
            }
        }
    }
}

/// Serves an action that leaves the grant in place.
async fn act(server: &Server, grant: &Grant, action: LeaseAction, reply: Reply) {
    let acting = async {
        match (action, grant) {
            (LeaseAction::Extend(ttl), _) => {
                for lease in grant.leases() {
                    lease.extend(ttl).await?;
                }
            }
            (LeaseAction::Proclaim(value), Grant::Leadership(leadership)) => {
                leadership.proclaim(value).await?
            }
            (LeaseAction::Proclaim(_), _) => {
                return Err(Problem::invalid("only a leader can proclaim a value"));
            }
            (LeaseAction::Check | LeaseAction::Downgrade, _) => {}
        }
        Ok(())
    };
    match acting.await {
        Ok(()) if grant.remaining().is_zero() => reply.fail(Problem::new("lost", "the lease is not held")),
        Ok(()) => reply.finish(&Event::Done(Outcome::Validity(grant.validity(&server.store)))),
        Err(problem) => reply.fail(problem),
    }
}
