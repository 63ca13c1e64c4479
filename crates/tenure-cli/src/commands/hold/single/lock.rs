//! One lock from its acquisition to its release or loss, and the events that report it.

use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::time::Duration;

use tenure::engine::Moment;
use tenure::{LockSet, LossCause, Released, Tenure};

use super::Options;
use super::event::{Event, emit, emit_last, emit_or_drop};
use crate::client::acquire::acquire_locks;
use crate::client::held::{Held, RunResult};
use crate::client::retry::RetryBudget;
use crate::commands::hold::boot_millis;
use crate::commands::hold::keep::{Protocol, Step, cause_name, keep};
use crate::commands::hold::lookups::{Blocker, Lookups};
use crate::commands::hold::program::Program;
use crate::commands::hold::watchdog::Supervision;
use crate::errors;
use crate::exit::{Exit, Failure};
use crate::output::json::{self, EventHeader};
use crate::output::log;

/// One lock, or one set of locks. Its last event reports how it ended. If the acquisition or the release fails, the
/// caller reports the error instead.
pub(super) struct LockRequest<'a> {
    pub(super) tenure: &'a Tenure,
    pub(super) options: &'a Options,
}

/// The result of announcing an acquisition.
enum Announcement {
    Written,
    OutputFailed(Failure),
    /// The lease was lost before the `granted` event could be written.
    Lost(LossCause),
}

impl LockRequest<'_> {
    /// Acquires the locks, and releases them when `end` yields an exit status.
    pub(super) async fn hold_until(
        &self,
        end: impl Future<Output = Exit>,
        retries: RetryBudget,
    ) -> Result<Exit, Failure> {
        let lock_args = &self.options.lock;
        let ttl = lock_args.ttl(self.tenure);
        let program = Program::open(&self.options.program, ttl)?;
        let locks = lock_args.locks(self.tenure, "hold", &self.options.value);
        lock_args.check_wait(self.tenure).await?;
        let mut end = pin!(end);
        let acquiring = async {
            tokio::select! {
                biased;
                held = acquire_locks(self.tenure, lock_args, &locks, retries) => Ok(held),
                output_failure = self.report_blockers(&locks) => Err(output_failure),
            }
        };
        let held = tokio::select! {
            // Dropping the other branch leaves the queue.
            exit = &mut end => return Ok(exit),
            acquired = acquiring => match acquired {
                Ok(held) => held?,
                Err(output_failure) => return Ok(log::report(output_failure)),
            },
        };
        let announcement = tokio::select! {
            exit = &mut end => return self.release(held, exit).await,
            announcement = self.announce(&held, ttl) => announcement,
        };
        match announcement {
            Announcement::Written => self.serve_grant(held, ttl, program, end).await,
            Announcement::OutputFailed(output_failure) => {
                self.release(held, log::report(output_failure)).await
            }
            Announcement::Lost(cause) => Ok(self.lost(self.token(&held), cause, held.renewal_error())),
        }
    }

    /// Writes the `granted` event once the leases have their full TTL.
    async fn announce(&self, held: &Held, ttl: Duration) -> Announcement {
        if let Err((_, cause)) = held.wait_for_full_ttl(ttl).await {
            return Announcement::Lost(cause);
        }
        tokio::select! {
            (_, cause) = held.lost() => Announcement::Lost(cause),
            written = emit(|| self.granted(held, ttl)) => match written {
                Ok(()) => Announcement::Written,
                Err(failure) => Announcement::OutputFailed(failure),
            },
        }
    }

    /// Holds the locks until they are lost or `end` completes.
    async fn serve_grant(
        &self,
        held: Held,
        ttl: Duration,
        program: Option<Program>,
        mut end: Pin<&mut impl Future<Output = Exit>>,
    ) -> Result<Exit, Failure> {
        let supervision = program.map(|program| Supervision::begin(program, held.leases(), None));
        let protocol = Granted { request: self, held: &held, ttl, end: end.as_mut() };
        let lost = async { held.lost().await.1 };
        let loss = match keep(protocol, lost).await {
            Ok(exit) => {
                drop(supervision);
                return self.release(held, exit).await;
            }
            Err(loss) => loss,
        };
        let exit = self.lost(self.token(&held), loss.cause, held.renewal_error());
        if let Some(supervision) = supervision {
            supervision.until_killed_or(end).await;
        }
        Ok(exit)
    }

    /// Writes a `waiting` event whenever the blocker changes, until the output fails.
    async fn report_blockers(&self, locks: &LockSet) -> Failure {
        let mut last = None;
        let report = |blocker: Blocker| {
            if last.as_ref() == Some(&blocker) {
                return Ok(());
            }
            last = Some(blocker.clone());
            emit_or_drop(&Event::Waiting { header: self.header(), blocker })
        };
        Lookups::default().watch(self.tenure, || locks.waits_for(), report).await
    }

    fn key(&self) -> &str {
        &self.options.lock.key
    }

    fn header(&self) -> EventHeader {
        let engine = self.tenure.guarantees().engine;
        EventHeader { at: json::now(), key: self.key().to_owned(), engine }
    }

    /// The fencing token that a resource checks.
    fn token(&self, held: &Held) -> String {
        held.fenced(self.key()).map(|lease| lease.token().to_string()).unwrap_or_default()
    }

    fn granted(&self, held: &Held, ttl: Duration) -> Event {
        let all =
            held.leases().iter().map(|lease| (lease.key().as_str().to_owned(), lease.token().to_string()));
        Event::Granted {
            header: self.header(),
            token: self.token(held),
            raw_token: held
                .fenced(self.key())
                .map(|lease| lease.token().raw().to_string())
                .unwrap_or_default(),
            owner: held.of(self.key()).map(|lease| lease.owner().to_string()).unwrap_or_default(),
            ttl_ms: json::millis(ttl),
            valid_ms: json::millis(held.remaining()),
            valid_until_boot_ms: boot_millis(held.valid_until()),
            slot: held.slot().map(|(number, _)| number),
            tokens: if all.len() > 1 { all.collect() } else { BTreeMap::new() },
        }
    }

    fn renewed(&self, held: &Held) -> Event {
        Event::Renewed {
            header: self.header(),
            token: self.token(held),
            valid_ms: json::millis(held.remaining()),
            valid_until_boot_ms: boot_millis(held.valid_until()),
        }
    }

    fn lost(&self, token: String, cause: LossCause, renewal_error: Option<String>) -> Exit {
        emit_last(&Event::Lost { header: self.header(), token, cause: cause_name(cause), renewal_error });
        Exit::Lost
    }

    /// Releases the locks and reports that. Returns `exit`, unless the lock had been lost.
    async fn release(&self, held: Held, exit: Exit) -> Result<Exit, Failure> {
        let token = self.token(&held);
        let cause = if held.remaining().is_zero() { LossCause::Expired } else { LossCause::Taken };
        let renewal_error = held.renewal_error();
        match held.release(RunResult::Succeeded).await {
            Ok(Released::Released) => {
                emit_last(&Event::Released { header: self.header(), token });
                Ok(exit)
            }
            Ok(Released::WasLost) => Ok(self.lost(token, cause, renewal_error)),
            Err(error) => {
                let error = errors::describe(&error);
                Err(exit.because(format!("{error}; the lock may remain held until its TTL expires")))
            }
        }
    }
}

/// A request whose `granted` event has been written.
struct Granted<'a, F> {
    request: &'a LockRequest<'a>,
    held: &'a Held,
    ttl: Duration,
    /// Completes when the client asks for the release.
    end: Pin<&'a mut F>,
}

impl<F: Future<Output = Exit>> Protocol for Granted<'_, F> {
    type End = Exit;

    fn ttl(&self) -> Duration {
        self.ttl
    }

    fn valid_until(&self) -> Moment {
        self.held.valid_until()
    }

    fn valid_until_on_boot_clock(&self) -> Moment {
        self.held.valid_until()
    }

    fn reports_renewals(&self) -> bool {
        self.request.options.renewals
    }

    async fn serve_next(&mut self, has_renewal: bool) -> Step<Exit> {
        let valid_until = self.valid_until();
        tokio::select! {
            biased;
            exit = &mut self.end => Step::Ended(exit),
            // The event is built when the pipe has room, so it always reports the newest renewal.
            written = emit(|| self.request.renewed(self.held)), if has_renewal => match written {
                Ok(()) => Step::Reported(valid_until),
                Err(output_failure) => Step::Ended(log::report(output_failure)),
            },
        }
    }
}
