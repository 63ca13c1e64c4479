//! `tenure hold KEY`: holds the lock that the command line names.
//!
//! # States
//!
//! The lock goes through these states ([`lock`]), and writes an event on the transitions:
//!
//! - *Acquiring* writes `waiting` whenever the holder or the queue position changes. It ends with `granted` or with an
//!   error, or the program cancels it.
//! - *Held* writes `renewed`, if requested. It ends with `released` when the program asks for that, and with `lost`
//!   otherwise.
//!
//! # Threads
//!
//! The lock runs in one task on the main thread. Another thread detects closed streams. The library renews leases on
//! its own threads.
//!
//! # Invariants
//!
//! - A program that does not read its pipe delays neither renewal nor the handling of a loss. `waiting` events are
//!   dropped instead ([`event`]), and the newest `renewed` event is written when there is room again.
//! - `granted` is written only once the lease has its full TTL.
//! - With `--program`, the program is killed before the lease expires, unless it has released the lock
//!   ([`keep`](super::keep)).

mod event;
mod lock;

use std::time::Duration;

use clap::Args;
use rustix::fs::{FileType, Stat, fstat, stat};

use self::lock::LockRequest;
use super::program::ProgramArgs;
use crate::args::engine_url::EngineArgs;
use crate::args::heading;
use crate::args::lock::LockArgs;
use crate::client::retry::RetryBudget;
use crate::client::session::Session;
use crate::exit::{Exit, Failure};
use crate::output::log;
use crate::output::streams::{self, Watched};

/// The options of the lock.
#[derive(Args)]
pub(super) struct Options {
    #[command(flatten)]
    lock: LockArgs,

    /// Publish TEXT with the lock, for `tenure who --json`. Other clients can read it.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true, help_heading = heading::LOCK)]
    value: String,

    /// Also print an event for each renewal, with the remaining validity.
    #[arg(long, help_heading = heading::OUTPUT)]
    renewals: bool,

    #[command(flatten)]
    program: ProgramArgs,
}

/// Connects to the store, holds the lock, and disconnects.
pub(super) async fn serve(engine: &EngineArgs, options: &Options) -> Result<Exit, Failure> {
    let lock = &options.lock;
    let mut session = Session::open(engine, lock.keys(), RetryBudget::for_lock(lock, Duration::ZERO)).await?;
    let outcome = hold_one(options, &mut session).await;
    Ok(session.close(outcome).await)
}

/// Holds one lock until a signal arrives or a stream is closed.
async fn hold_one(options: &Options, session: &mut Session) -> Result<Exit, Failure> {
    let closed = streams::closed(Watched::InputAndOutput)?;
    let end = async {
        match session.signals.interrupt(closed).await {
            Ok(Exit::OK) if is_input_null() => log::explain(
                Exit::OK,
                "the lock is not kept, because standard input is /dev/null, as it is for a background job in a \
                 script; keep a pipe open, or use `tenure run`",
            ),
            Ok(exit) => exit,
            Err(signal) => Exit::of_signal(signal.as_raw()),
        }
    };
    let request = LockRequest { tenure: &session.tenure, options };
    request.hold_until(end, session.retries).await
}

fn is_input_null() -> bool {
    let device = |file: Stat| (FileType::from_raw_mode(file.st_mode), file.st_rdev);
    stat("/dev/null").is_ok_and(|null| fstat(std::io::stdin()).map(device) == Ok(device(null)))
}
