//! A request from its grant to its final event, and the requests about its lease.

use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tenure::{LossCause, Moment, Released};
use tokio::time;

use super::Server;
use super::event::{Event, Outcome, Problem};
use super::grant::Grant;
use super::reply::{Command, Commands, Reply, interruption};
use super::request::{JobResult, LeaseAction};
use crate::commands::hold::program::Program;

/// How many times per TTL the lease is checked for a renewal. It is renewed three times per TTL.
const CHECKS_PER_TTL: u32 = 12;
/// The library reports an ordinary expiry at most 1% of the TTL plus this long before the validity ends.
const EXPIRY_NOTICE: Duration = Duration::from_millis(5);

pub(super) struct Holding<'a> {
    pub(super) server: &'a Server,
    pub(super) key: &'a str,
    /// The shortest TTL that the lease has had.
    pub(super) ttl: Duration,
    pub(super) program: Option<Program>,
    pub(super) reply: Reply,
    pub(super) commands: Commands,
}

/// What ends the holding of a grant.
enum End {
    Release { result: JobResult },
    Downgrade(Reply),
    Lost { cause: LossCause, valid_until: Moment },
    InputEnded,
}

impl Holding<'_> {
    pub(super) async fn hold(mut self, mut grant: Grant) {
        self.reply.send(&Event::Granted(grant.describe(self.key, self.ttl, &self.server.store)));
        loop {
            match self.keep(&grant).await {
                End::Release { result } => return self.release(grant, result).await,
                End::Lost { cause, valid_until } => {
                    return self.lost(cause, grant.renewal_error(), valid_until).await;
                }
                End::InputEnded => {
                    self.reply.finish(&Event::Lost { cause: "closed", renewal_error: None });
                    return drop(Box::pin(grant.release(JobResult::Failed)).await);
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

    /// Reports renewals, serves actions and enforces the program's deadlines.
    async fn keep(&mut self, grant: &Grant) -> End {
        let server = self.server;
        let mut lost = pin!(grant.lost());
        // The replies of unfinished actions are dropped with this set, and report that the lease has ended.
        let mut actions = FuturesUnordered::new();
        let mut reported = grant.valid_until();
        let mut valid_until = grant.valid_until_on_boot_clock(&server.store);
        loop {
            let next_signal = self.program.as_ref().map_or(Duration::MAX, |it| it.next_deadline(valid_until));
            let is_unreported = grant.valid_until() != reported;
            tokio::select! {
                biased;
                cause = &mut lost => return End::Lost { cause, valid_until },
                command = self.commands.recv() => match command {
                    None => return End::InputEnded,
                    Some(Command::Release { result }) => return End::Release { result },
                    Some(Command::Act(request)) => {
                        let (action, reply) = *request;
                        match self.admit(grant, &action) {
                            Err(problem) => reply.fail(problem),
                            Ok(()) if matches!(action, LeaseAction::Downgrade) => return End::Downgrade(reply),
                            Ok(()) => actions.push(act(server, grant, action, reply)),
                        }
                    }
                },
                Some(()) = actions.next(), if !actions.is_empty() => {}
                () = server.output.until_flowing(), if is_unreported => {
                    reported = grant.valid_until();
                    self.reply.send(&Event::Renewed(grant.validity(&server.store)));
                }
                () = time::sleep(next_signal.min(self.ttl / CHECKS_PER_TTL)) => {}
            }
            valid_until = valid_until.max(grant.valid_until_on_boot_clock(&server.store));
            if let Some(program) = &mut self.program {
                program.enforce_deadlines(valid_until);
            }
        }
    }

    /// Rejects an action that this lease does not allow. The lease then stays as it is.
    fn admit(&mut self, grant: &Grant, action: &LeaseAction) -> Result<(), Problem> {
        match (action, grant) {
            (LeaseAction::Extend(ttl), _) if *ttl < self.ttl && self.program.is_some() => {
                Err(Problem::invalid("the TTL of a lock with a supervised program cannot be shortened"))
            }
            (LeaseAction::Extend(ttl), _) => {
                // The library rejects a TTL of zero, which must not stop the checks from sleeping.
                self.ttl = self.ttl.min(*ttl).max(Duration::from_millis(CHECKS_PER_TTL.into()));
                Ok(())
            }
            (LeaseAction::Downgrade, _) if self.program.is_some() => {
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
                let granted = grant.describe(self.key, self.ttl, &self.server.store);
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

    /// Reports a loss. Dropping the grant releases whatever the store still has, so this returns only when the client no
    /// longer relies on the lock.
    async fn lost(mut self, cause: LossCause, renewal_error: Option<String>, valid_until: Moment) {
        let name = match cause {
            LossCause::Taken => "taken",
            LossCause::Expired => "expired",
            _ => "closed",
        };
        self.reply.finish_but_keep_id(&Event::Lost { cause: name, renewal_error });
        // An expiry normally leaves no time. If the store has not confirmed a proclamation, most of the validity remains.
        let remaining = valid_until.since(Moment::now());
        let time_to_stop = remaining.saturating_sub(self.ttl / 50);
        let is_early = cause == LossCause::Expired && time_to_stop > EXPIRY_NOTICE;
        let Some(mut program) = self.program else {
            if is_early {
                let _ = time::timeout(remaining, interruption(&mut self.commands)).await;
            }
            return;
        };
        let grace = match cause {
            LossCause::Taken => program.signal_once(),
            _ if is_early => program.signal_once().min(time_to_stop),
            _ => Duration::ZERO,
        };
        if time::timeout(grace, interruption(&mut self.commands)).await.is_err() {
            program.kill();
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
