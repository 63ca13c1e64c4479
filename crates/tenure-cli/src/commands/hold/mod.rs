//! `tenure hold`: holds locks on behalf of a program in any language, and reports events as JSON.
//!
//! There are two wire formats. [`single`] serves one lock, and [`many`] serves `--many`. They share these modules:
//!
//! - [`keep`] serves the client of a granted lock.
//! - [`watchdog`] stops the [`program`] of that lock in time.
//! - [`lookups`] finds the holder that a request waits for.

mod keep;
mod lookups;
mod many;
mod program;
mod single;
mod watchdog;

use clap::Args;
use tenure::engine::Moment;

use crate::args::engine_url::EngineArgs;
use crate::exit::{Exit, Failure};

/// The end of `--help`.
pub(crate) const HELP: &str = "\
Examples:
  tenure hold nightly              # hold the lock until Ctrl-D or Ctrl-C
  tenure hold --no-wait nightly    # exit with 75 if the lock is busy
  coproc { tenure hold nightly; }  # in Bash; close its input to release
  tenure hold --many --protocol 2  # read JSON requests from standard input

The output is one JSON object per line. The event is `waiting`, `granted`, `renewed` (with --renewals), `lost` or \
`released`. Every object has the fields `v`, `event`, `at`, `key` and `engine`.

The lock is released when standard input or standard output is closed, or when a signal arrives. If the release \
fails, the failure is reported and the lock expires with its TTL.

Exit statuses:
  0      standard input was closed
  64     invalid usage or input
  69     the store is unavailable or rejected the request, or the key is not a
         lock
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
pub(crate) struct HoldArgs {
    #[command(flatten)]
    engine: EngineArgs,

    /// Hold many locks for one program, which sends JSON requests on standard input, one per line.
    ///
    /// It requires --protocol 2, and also serves elections, run-once jobs and inspection. The manual specifies the
    /// requests under "Helper protocol".
    #[arg(long, conflicts_with_all = ["ttl", "wait", "no_wait", "shared", "permits", "and", "key",
                                      "value", "renewals", "program"])]
    many: bool,

    /// Speak version N of the protocol with --many. N must be 2.
    #[arg(long, value_name = "N", requires = "many", conflicts_with = "key")]
    protocol: Option<u32>,

    /// With --many, release all locks when the parent process exits, even if its forks keep the input open.
    #[arg(long, requires = "many", conflicts_with = "key")]
    exit_with_parent: bool,

    /// With --many, use an in-memory store in which requests can take locks away and start outages.
    #[arg(long, requires = "many", conflicts_with_all = ["engine", "key"])]
    test_store: bool,

    #[command(flatten)]
    options: single::Options,
}

/// Runs `tenure hold`.
pub(crate) async fn hold(args: HoldArgs) -> Result<Exit, Failure> {
    if !args.many {
        return single::serve(&args.engine, &args.options).await;
    }
    // With a default, a client of protocol 1 would receive events that it does not understand.
    if args.protocol != Some(many::PROTOCOL) {
        return Err(Exit::Usage.because(
            "--many speaks only protocol 2; pass --protocol 2 and send its requests, which the manual specifies \
             under \"Helper protocol\"",
        ));
    }
    let settings = many::Settings { test_store: args.test_store, exit_with_parent: args.exit_with_parent };
    many::serve(&args.engine, settings).await
}

/// Milliseconds on the boot clock, which is that of [`Moment`] and which all processes of a machine share.
fn boot_millis(moment: Moment) -> u64 {
    moment.as_nanos() / 1_000_000
}
