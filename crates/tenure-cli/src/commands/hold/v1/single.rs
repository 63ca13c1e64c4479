//! `tenure hold KEY`: holds the lock that the command line names.

use std::time::Duration;

use rustix::fs::{FileType, Stat, fstat, stat};

use super::Options;
use super::lock::LockRequest;
use crate::args::engine_url::EngineArgs;
use crate::client::retry::RetryBudget;
use crate::client::session::Session;
use crate::commands::hold::lookups::Lookups;
use crate::exit::{Exit, Failure};
use crate::output::log;
use crate::output::streams::{self, Watched};

/// Connects to the store, holds the lock, and disconnects.
pub(in crate::commands::hold) async fn serve_one(
    engine: &EngineArgs,
    options: &Options,
) -> Result<Exit, Failure> {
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
    let request = LockRequest { tenure: &session.tenure, lookups: &Lookups::default(), id: None, options };
    request.hold_until(end, session.retries).await
}

fn is_input_null() -> bool {
    let device = |file: Stat| (FileType::from_raw_mode(file.st_mode), file.st_rdev);
    stat("/dev/null").is_ok_and(|null| fstat(std::io::stdin()).map(device) == Ok(device(null)))
}
