//! One hold from its claim to its end, and the events that report it.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use serde_json::Value;
use tenure::{LockSet, LossCause, Moment, Released, Tenure};
use tokio::sync::oneshot;
use tokio::time;

use super::event::{About, Blocker, Event};
use super::output::Output;
use super::program::{Program, ProgramArgs};
use crate::exit::Exit;
use crate::held::Held;
use crate::host::Host;
use crate::session::Patience;
use crate::wanted::Wanted;
use crate::{json, say, streams};

/// A lock that is granted within this time causes no `waiting` event.
const SOON: Duration = Duration::from_millis(100);
/// How often a waiter looks up the holder.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// What is asked of a hold.
#[derive(Args)]
pub(super) struct Options {
    #[command(flatten)]
    wanted: Wanted,

    /// What `tenure who` shows beside the holder; others can read it.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    value: String,

    /// Also write a line for each renewal, with what is left then.
    #[arg(long)]
    pub(super) renewals: bool,

    #[command(flatten)]
    program: ProgramArgs,
}

impl Options {
    pub(super) fn keys(&self) -> impl Iterator<Item = &String> {
        self.wanted.keys()
    }

    /// How long failed requests are retried.
    pub(super) fn patience(&self) -> Patience {
        self.wanted.patience(Duration::ZERO)
    }
}

/// How a hold ended.
pub(super) enum End {
    /// The last event has reported the outcome.
    Reported(Exit),
    /// The hold was cancelled before it was granted.
    Before(Exit),
    /// The lock could not be acquired or released, for this reason.
    Failed(Exit, String),
}

impl End {
    /// Prints a failure that no event has reported, and returns the exit code.
    pub(super) fn report(self) -> Exit {
        match self {
            End::Reported(exit) | End::Before(exit) => exit,
            End::Failed(exit, why) => say::because(exit, &why),
        }
    }
}

/// A hold, and the output for its events.
pub(super) struct Holding<'a> {
    tenure: &'a Tenure,
    id: Option<Value>,
    options: &'a Options,
    output: Output,
}

impl<'a> Holding<'a> {
    pub(super) fn new(tenure: &'a Tenure, id: Option<Value>, options: &'a Options, output: Output) -> Self {
        Holding { tenure, id, options, output }
    }

    /// Acquires the locks, and releases them when `end` delivers an exit code.
    pub(super) async fn until_the_end(
        &self,
        mut patience: Patience,
        mut end: oneshot::Receiver<Exit>,
    ) -> End {
        let (wanted, term) = (&self.options.wanted, self.options.wanted.term(self.tenure));
        let program = match Program::named(&self.options.program, term) {
            Ok(program) => program,
            Err(what) => return End::Failed(Exit::Usage, what),
        };
        let locks = wanted.locks(self.tenure, "hold", &self.options.value);
        if let Some(what) = wanted.held_by_caller(self.tenure).await {
            return End::Failed(Exit::Usage, what);
        }
        let held = tokio::select! {
            // Dropping the other branch leaves the queue.
            exit = ended(&mut end) => return End::Before(exit),
            acquired = self.reporting(&locks, patience.retry(|left| wanted.acquire(&locks, left))) => match acquired {
                Err(error) => return End::Reported(streams::failed(&error)),
                Ok(Err(error)) => return End::Failed(Exit::of_error(&error), error.to_string()),
                Ok(Ok(None)) => {
                    let busy = wanted.busy(&locks, self.tenure.promises().engine);
                    return End::Failed(Exit::NotAcquired, busy);
                }
                Ok(Ok(Some(leases))) => Held::Locks(leases),
            },
        };
        let kept = tokio::select! {
            exit = ended(&mut end) => return self.release(held, exit).await,
            kept = self.granted_in_full(&held, term) => kept,
        };
        match kept {
            Ok(Ok(())) => self.keep(held, term, program, end).await,
            Ok(Err(error)) => self.release(held, streams::failed(&error)).await,
            Err(cause) => self.lost(&held, cause).await,
        }
    }

    /// Reports the grant once it has its full term: a grant that was handed over starts with a short term, and the program should
    /// get a whole one.
    async fn granted_in_full(&self, held: &Held, term: Duration) -> Result<io::Result<()>, LossCause> {
        held.full_term(term).await.map_err(|(_, cause)| cause)?;
        tokio::select! {
            (_, cause) = held.lost() => Err(cause),
            written = self.output.emit(|| self.granted(held, term)) => Ok(written),
        }
    }

    /// Holds the locks until they are lost or the hold is ended.
    async fn keep(
        &self,
        held: Held,
        term: Duration,
        mut program: Option<Program>,
        mut end: oneshot::Receiver<Exit>,
    ) -> End {
        let mut valid_until = held.valid_until();
        loop {
            let due = program.as_ref().map_or(Duration::MAX, |program| program.pause(valid_until));
            tokio::select! {
                biased;
                (_, cause) = held.lost() => {
                    let ending = async {
                        let Some(mut program) = program else { return };
                        // The program was signalled already, unless the lock was taken away.
                        let grace = if cause == LossCause::Taken { program.ask() } else { Duration::ZERO };
                        if time::timeout(grace, ended(&mut end)).await.is_err() {
                            program.kill();
                        }
                    };
                    // A stalled program may not read its pipe, which would block the event.
                    let ((), written) = tokio::join!(ending, self.lost(&held, cause));
                    return written;
                }
                exit = ended(&mut end) => return self.release(held, exit).await,
                () = time::sleep(due.min(term / 12)), if self.options.renewals || program.is_some() => {}
            }
            if held.valid_until() != valid_until {
                valid_until = held.valid_until();
                if self.options.renewals
                    && let Err(error) = self.output.offer(&self.renewed(&held))
                {
                    return self.release(held, streams::failed(&error)).await;
                }
            }
            if let Some(program) = &mut program {
                program.look_at_the_clock(valid_until);
            }
        }
    }

    /// Drives `acquiring`, and writes a `waiting` event whenever the blocker changes.
    async fn reporting<T>(&self, locks: &LockSet, acquiring: impl Future<Output = T>) -> io::Result<T> {
        let mut acquiring = pin!(acquiring);
        let mut last = None;
        let mut pause = SOON;
        loop {
            let looking = async {
                time::sleep(pause).await;
                self.blocker(locks).await
            };
            let blocker = tokio::select! {
                biased;
                acquired = &mut acquiring => return Ok(acquired),
                blocker = looking => blocker,
            };
            if last.as_ref() != Some(&blocker) {
                let about = self.about();
                self.output.offer(&Event::Waiting { about, blocker: blocker.clone() })?;
                last = Some(blocker);
            }
            pause = LOOK_AGAIN;
        }
    }

    fn key(&self) -> &str {
        &self.options.wanted.key
    }

    fn about(&self) -> About {
        let engine = self.tenure.promises().engine;
        About { id: self.id.clone(), at: json::now(), key: self.key().to_owned(), engine }
    }

    /// The holder of the key that is currently waited for.
    async fn blocker(&self, locks: &LockSet) -> Blocker {
        let Some((lock, Ok(key))) = locks.waits_for().map(|lock| (lock, lock.key())) else {
            return Blocker::default();
        };
        let view = self.tenure.look(key).await.ok();
        let holder = view.and_then(|view| view.holders.into_iter().next());
        let ahead = lock.ahead();
        let Some(holder) = holder else { return Blocker { ahead, ..Blocker::default() } };
        let Host { host, pid } = Host::of_holder(&holder);
        Blocker { host, pid, since: holder.since_unix_ms.and_then(json::stamp), ahead }
    }

    /// The token that a resource checks.
    fn token(&self, held: &Held) -> String {
        held.fenced(self.key()).map(|lease| lease.token().to_string()).unwrap_or_default()
    }

    fn granted(&self, held: &Held, term: Duration) -> Event {
        let all =
            held.leases().iter().map(|lease| (lease.key().as_str().to_owned(), lease.token().to_string()));
        Event::Granted {
            about: self.about(),
            token: self.token(held),
            raw_token: held.fenced(self.key()).map(|lease| lease.raw_token().to_string()).unwrap_or_default(),
            owner: held.of(self.key()).map(|lease| lease.owner().to_string()).unwrap_or_default(),
            term_ms: json::millis(term),
            valid_ms: json::millis(held.remaining()),
            valid_until_boot_ms: by_the_clock(held.valid_until()),
            slot: held.slot().map(|(number, _)| number),
            tokens: if all.len() > 1 { all.collect() } else { BTreeMap::new() },
        }
    }

    fn renewed(&self, held: &Held) -> Event {
        Event::Renewed {
            about: self.about(),
            token: self.token(held),
            valid_ms: json::millis(held.remaining()),
            valid_until_boot_ms: by_the_clock(held.valid_until()),
        }
    }

    /// Writes the last event. With `--many` it must not be dropped. For a single hold, the end of the output implies it.
    async fn last(&self, event: Event) {
        let written = match self.id {
            Some(_) => self.output.emit(|| event).await,
            None => self.output.offer(&event),
        };
        // The reader may be gone.
        drop(written);
    }

    async fn lost(&self, held: &Held, cause: LossCause) -> End {
        let cause = match cause {
            LossCause::Taken => "taken",
            LossCause::Expired => "expired",
            _ => "closed",
        };
        self.last(Event::Lost { about: self.about(), token: self.token(held), cause }).await;
        End::Reported(Exit::Lost)
    }

    /// Releases and reports it. The result has the code `exit`, unless the lock had been lost.
    async fn release(&self, held: Held, exit: Exit) -> End {
        let token = self.token(&held);
        let cause = if held.remaining().is_zero() { "expired" } else { "taken" };
        match held.release(true).await {
            Ok(Released::Released) => {
                self.last(Event::Released { about: self.about(), token: Some(token) }).await;
                End::Reported(exit)
            }
            Ok(Released::WasLost) => {
                self.last(Event::Lost { about: self.about(), token, cause }).await;
                End::Reported(Exit::Lost)
            }
            Err(error) => End::Failed(exit, format!("{error}; the lock may stay until its term is over")),
        }
    }
}

/// By CLOCK_BOOTTIME, which all processes of a machine share.
fn by_the_clock(moment: Moment) -> u64 {
    moment.as_nanos() / 1_000_000
}

/// Waits for the request to end the hold. Dropping the sender is such a request, too.
async fn ended(end: &mut oneshot::Receiver<Exit>) -> Exit {
    end.await.unwrap_or(Exit::Own(0))
}
