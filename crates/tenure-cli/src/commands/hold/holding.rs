//! One lock from its acquisition to its release or loss, and the events that report it.

use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::time::Duration;

use clap::Args;
use serde_json::Value;
use tenure::{LockSet, LossCause, Released, Tenure};
use tokio::time;

use super::boot_millis;
use super::event::{Event, emit, emit_or_drop};
use super::lookups::{FIRST_WAITING_DELAY, LOOKUP_INTERVAL, Lookups};
use super::program::{Program, ProgramArgs};
use crate::args::heading;
use crate::args::lock::LockArgs;
use crate::client::acquire::acquire_locks;
use crate::client::held::{Held, RunResult};
use crate::client::retry::RetryBudget;
use crate::errors;
use crate::exit::{Exit, Failure};
use crate::output::json::{self, EventHeader};
use crate::output::log;

/// The options of one lock, from the command line or from a request.
#[derive(Args)]
pub(super) struct Options {
    #[command(flatten)]
    pub(super) lock: LockArgs,

    /// Publish TEXT with the lock, for `tenure who --json`. Other clients can read it.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true, help_heading = heading::LOCK)]
    value: String,

    /// Also print an event for each renewal, with the remaining validity.
    #[arg(long, help_heading = heading::OUTPUT)]
    pub(super) renewals: bool,

    #[command(flatten)]
    program: ProgramArgs,
}

/// One lock, or one set of locks. Its last event reports how it ended. If the acquisition or the release fails, the
/// caller reports the error instead.
pub(super) struct Holding<'a> {
    pub(super) tenure: &'a Tenure,
    pub(super) lookups: &'a Lookups,
    /// The id of the request, with `--many`.
    pub(super) id: Option<Value>,
    pub(super) options: &'a Options,
}

/// The result of announcing an acquisition.
enum Announcement {
    Written,
    OutputFailed(Failure),
    /// The lease was lost before the `granted` event could be written.
    Lost(LossCause),
}

impl Holding<'_> {
    /// Acquires the locks, and releases them when `end` yields an exit status.
    pub(super) async fn until(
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
                held = acquire_locks(lock_args, &locks, self.tenure.promises().engine, retries) => Ok(held),
                output_failure = self.report_blockers(&locks) => Err(output_failure),
            }
        };
        let held = tokio::select! {
            // Dropping the other branch leaves the queue.
            exit = &mut end => return Ok(self.cancelled(exit).await),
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
            Announcement::Written => self.keep(held, ttl, program, end).await,
            Announcement::OutputFailed(output_failure) => {
                self.release(held, log::report(output_failure)).await
            }
            Announcement::Lost(cause) => Ok(self.lost(self.token(&held), cause, held.renewal_error()).await),
        }
    }

    /// Writes the `granted` event once the lease has its full TTL. A lease that was acquired by a handoff starts with a
    /// short TTL, and the program should get a whole one.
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
    async fn keep(
        &self,
        held: Held,
        ttl: Duration,
        mut program: Option<Program>,
        mut end: Pin<&mut impl Future<Output = Exit>>,
    ) -> Result<Exit, Failure> {
        let mut valid_until = held.valid_until();
        let mut reported = valid_until;
        loop {
            let due = program.as_ref().map_or(Duration::MAX, |program| program.next_deadline(valid_until));
            tokio::select! {
                biased;
                (_, cause) = held.lost() => {
                    let stopping = async {
                        let Some(mut program) = program else { return };
                        // An expiring lease has already used up the grace period. A lock that was taken away has not.
                        let grace = if cause == LossCause::Taken { program.signal_once() } else { Duration::ZERO };
                        if time::timeout(grace, &mut end).await.is_err() {
                            program.kill();
                        }
                    };
                    // Both run concurrently: a stalled program may not read its pipe, and the blocked event must not
                    // delay the kill.
                    let ((), exit) = tokio::join!(stopping, self.lost(self.token(&held), cause, held.renewal_error()));
                    return Ok(exit);
                }
                exit = &mut end => return self.release(held, exit).await,
                // The event is built when the pipe has room, so it always reports the newest renewal.
                written = emit(|| self.renewed(&held)), if self.options.renewals && valid_until != reported => {
                    if let Err(output_failure) = written {
                        return self.release(held, log::report(output_failure)).await;
                    }
                    reported = valid_until;
                }
                () = time::sleep(due.min(ttl / 12)), if self.options.renewals || program.is_some() => {}
            }
            valid_until = held.valid_until();
            if let Some(program) = &mut program {
                program.enforce_deadlines(valid_until);
            }
        }
    }

    /// Writes a `waiting` event whenever the blocker changes, until the output fails.
    async fn report_blockers(&self, locks: &LockSet) -> Failure {
        time::sleep(FIRST_WAITING_DELAY).await;
        let mut last = None;
        let mut lookup = None;
        loop {
            let blocker = self.lookups.blocker(self.tenure, locks.waits_for(), &mut lookup).await;
            if last.replace(blocker.clone()).as_ref() != Some(&blocker)
                && let Err(output_failure) = emit_or_drop(&Event::Waiting { header: self.header(), blocker })
            {
                return output_failure;
            }
            time::sleep(LOOKUP_INTERVAL).await;
        }
    }

    fn key(&self) -> &str {
        &self.options.lock.key
    }

    fn header(&self) -> EventHeader {
        let engine = self.tenure.promises().engine;
        EventHeader { id: self.id.clone(), at: json::now(), key: self.key().to_owned(), engine }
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
            raw_token: held.fenced(self.key()).map(|lease| lease.raw_token().to_string()).unwrap_or_default(),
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

    /// Writes the last event. With `--many` it must not be dropped. For a single lock, the end of the output implies
    /// it.
    async fn emit_last(&self, event: Event) {
        let written = match self.id {
            Some(_) => emit(|| event).await,
            None => emit_or_drop(&event),
        };
        // The reader may be gone.
        drop(written);
    }

    /// Reports an acquisition that was cancelled, because with `--many` each request needs a last event.
    async fn cancelled(&self, exit: Exit) -> Exit {
        if self.id.is_some() {
            self.emit_last(Event::Released { header: self.header(), token: None }).await;
        }
        exit
    }

    async fn lost(&self, token: String, cause: LossCause, renewal_error: Option<String>) -> Exit {
        let cause = match cause {
            LossCause::Taken => "taken",
            LossCause::Expired => "expired",
            _ => "closed",
        };
        self.emit_last(Event::Lost { header: self.header(), token, cause, renewal_error }).await;
        Exit::Lost
    }

    /// Releases the locks and reports that. Returns `exit`, unless the lock had been lost.
    async fn release(&self, held: Held, exit: Exit) -> Result<Exit, Failure> {
        let token = self.token(&held);
        let cause = if held.remaining().is_zero() { LossCause::Expired } else { LossCause::Taken };
        let renewal_error = held.renewal_error();
        match held.release(RunResult::Succeeded).await {
            Ok(Released::Released) => {
                self.emit_last(Event::Released { header: self.header(), token: Some(token) }).await;
                Ok(exit)
            }
            Ok(Released::WasLost) => Ok(self.lost(token, cause, renewal_error).await),
            Err(error) => {
                let error = errors::describe(&error);
                Err(exit.because(format!("{error}; the lock may remain held until its TTL expires")))
            }
        }
    }
}
