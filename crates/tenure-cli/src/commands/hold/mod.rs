//! `tenure hold`: holds locks on behalf of a program in any language, and reports events as JSON.
//!
//! This overview covers a single lock and protocol 1 of `--many`. Protocol 2 is in [`v2`].
//!
//! # States
//!
//! Each lock goes through these states ([`holding`]), and writes an event on the transitions:
//!
//! - *Acquiring* writes `waiting` whenever the holder or the queue position changes. It ends with `granted` or with an
//!   error, or the program cancels it.
//! - *Held* writes `renewed`, if requested. It ends with `released` when the program asks for that, and with `lost`
//!   otherwise.
//!
//! # Threads
//!
//! A single lock runs in one task on the main thread. With `--many`, each lock is a task on that thread, and a
//! dedicated thread reads requests ([`many`](mod@many)). Another thread detects closed streams. The library renews
//! leases on its own threads.
//!
//! # Invariants
//!
//! - A program that does not read its pipe delays neither renewal nor the handling of a loss. `waiting` events are
//!   dropped instead ([`event`]), and the newest `renewed` event is written when there is room again.
//! - `granted` is written only once the lease has its full TTL.
//! - With `--many`, every accepted request gets exactly one final event: `released`, `lost` or `failed`.
//! - With `--program`, the program is killed before the lease expires, unless it has released the lock ([`program`]).
//!
//! The mutexes around standard output and the lookups are never held together.

mod event;
mod holding;
mod lookups;
mod many;
mod program;
mod ready;
mod request;
mod v2;

use std::time::Duration;

use clap::Args;
use tenure::Moment;

use crate::args::engine_url::EngineArgs;
use crate::client::retry::RetryBudget;
use crate::client::session::Session;
use crate::commands::hold::holding::{Holding, Options};
use crate::commands::hold::lookups::Lookups;
use crate::exit::{Exit, Failure};
use crate::output::log;
use crate::output::streams::{self, Watched};

/// The end of `--help`.
pub(crate) const HELP: &str = "\
Examples:
  tenure hold jobs/nightly                   # hold the lock until Ctrl-D or Ctrl-C
  tenure hold --no-wait jobs/nightly         # exit with 75 if the lock is busy
  coproc LOCK { tenure hold jobs/nightly; }  # in Bash; close its input to release
  tenure hold --many                         # read JSON requests from standard input

The output is one JSON object per line. The event is `waiting`, `granted`, `renewed` (with --renewals), `lost` or \
`released`. Every object has the fields `v`, `event`, `at`, `key` and `engine`.

The lock is released when standard input or standard output is closed, or when a signal arrives. If the release \
fails, the failure is reported and the lock expires with its TTL.

Exit statuses:
  0      standard input was closed
  64     invalid usage or input
  69     the store is unavailable or rejected the request, or the key is not a lock
  75     the lock was not acquired in time
  76     the lock was lost
  141    standard output was closed
  128+N  interrupted by signal N";

/// `tenure hold`.
#[derive(Args)]
// The key is optional with `--many`, where each request names its own.
#[command(mut_arg("key", |key| {
    key.required(false).required_unless_present("many").default_value("").hide_default_value(true)
}))]
pub(crate) struct Hold {
    #[command(flatten)]
    engine: EngineArgs,

    /// Hold many locks for one program, which sends JSON requests on standard input, one per line.
    ///
    /// The request `{"id": 1, "hold": ["--wait", "5s", "jobs/nightly"]}` acquires a lock, with the same arguments as
    /// `tenure hold`. The request `{"id": 1, "release": true}` releases it. Each event carries the id of its request.
    #[arg(long, conflicts_with_all = ["ttl", "wait", "no_wait", "shared", "permits", "and", "key",
                                      "value", "renewals", "program"])]
    many: bool,

    /// Speak version N of the protocol with --many [default: 1]
    ///
    /// Use version 2 for new clients. It has structured requests and errors, elections, run-once jobs and inspection.
    /// docs/reference/protocol.md specifies it.
    #[arg(long, value_name = "N", requires = "many", conflicts_with = "key",
          value_parser = clap::value_parser!(u32).range(1..=2))]
    protocol: Option<u32>,

    /// With --protocol 2, release all locks when the parent process exits, even if its forks keep the input open.
    #[arg(long, requires = "protocol")]
    exit_with_parent: bool,

    /// With --protocol 2, use an in-memory store in which requests can take locks away and start outages.
    #[arg(long, requires = "protocol", conflicts_with = "engine")]
    test_store: bool,

    #[command(flatten)]
    options: Options,
}

/// Runs `tenure hold`.
pub(crate) async fn hold(args: Hold) -> Result<Exit, Failure> {
    if args.protocol == Some(2) {
        let settings = v2::Settings { test_store: args.test_store, exit_with_parent: args.exit_with_parent };
        return v2::serve(&args.engine, settings).await;
    }
    if args.test_store || args.exit_with_parent {
        return Err(Exit::Usage.because("--test-store and --exit-with-parent need --many --protocol 2"));
    }
    if args.many {
        return many::many(&args.engine).await;
    }
    let lock = &args.options.lock;
    let mut session =
        Session::open(&args.engine, lock.keys(), RetryBudget::for_lock(lock, Duration::ZERO)).await?;
    let outcome = hold_one(&args.options, &mut session).await;
    Ok(session.close(outcome).await)
}

/// Holds one lock until a signal arrives or a stream is closed.
async fn hold_one(options: &Options, session: &mut Session) -> Result<Exit, Failure> {
    let closed = streams::closed(Watched::InputAndOutput)?;
    let end = async {
        match session.signals.interrupt(closed).await {
            Ok(Exit::OK) if is_input_null() => log::explain(
                Exit::OK,
                "no lock is held, because standard input is /dev/null, as it is for a background job in a \
                 script; keep a pipe open, or use `tenure run`",
            ),
            Ok(exit) => exit,
            Err(signal) => Exit::of_signal(signal.as_raw()),
        }
    };
    let holding = Holding { tenure: &session.tenure, lookups: &Lookups::default(), id: None, options };
    holding.until(end, session.retries).await
}

fn is_input_null() -> bool {
    std::fs::read_link("/proc/self/fd/0").is_ok_and(|input| input == *"/dev/null")
}

/// Milliseconds on `CLOCK_BOOTTIME`, which all processes of a machine share.
fn boot_millis(moment: Moment) -> u64 {
    moment.as_nanos() / 1_000_000
}
