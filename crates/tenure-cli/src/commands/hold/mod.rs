//! `tenure hold`: holds locks on behalf of a program in any language, and reports events as JSON.
//!
//! There are two wire formats. [`v1`] serves a single lock, and `--many` by default. [`v2`] serves `--protocol 2`.
//! They share these modules:
//!
//! - [`keep`] serves the client of a granted lock.
//! - [`watchdog`] stops the [`program`] of that lock in time.
//! - [`lookups`] finds the holder that a request waits for.
//! - [`ready`] describes this command to a client.

mod keep;
mod lookups;
mod program;
mod ready;
mod v1;
mod v2;
mod watchdog;

use clap::Args;
use rustix::process::Signal;
use tenure::Moment;

use crate::args::engine_url::EngineArgs;
use crate::exit::{Exit, Failure};
use crate::signals::Signals;

/// The end of `--help`.
pub(crate) const HELP: &str = "\
Examples:
  tenure hold nightly              # hold the lock until Ctrl-D or Ctrl-C
  tenure hold --no-wait nightly    # exit with 75 if the lock is busy
  coproc { tenure hold nightly; }  # in Bash; close its input to release
  tenure hold --many               # read JSON requests from standard input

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
    /// The request `{"id": 1, "hold": ["--wait", "5s", "jobs/nightly"]}` acquires a lock, with the same arguments as
    /// `tenure hold`. The request `{"id": 1, "release": true}` releases it. Each event carries the id of its request.
    #[arg(long, conflicts_with_all = ["ttl", "wait", "no_wait", "shared", "permits", "and", "key",
                                      "value", "renewals", "program"])]
    many: bool,

    /// Speak version N of the protocol with --many [default: 1]
    ///
    /// Use version 2 for new clients. It has structured requests and errors, elections, run-once jobs and inspection.
    /// The manual specifies it under "Helper protocol".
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
    options: v1::Options,
}

/// Runs `tenure hold`.
pub(crate) async fn hold(args: HoldArgs) -> Result<Exit, Failure> {
    if args.protocol == Some(2) {
        let settings = v2::Settings { test_store: args.test_store, exit_with_parent: args.exit_with_parent };
        return v2::serve(&args.engine, settings).await;
    }
    if args.test_store || args.exit_with_parent {
        return Err(Exit::Usage.because("--test-store and --exit-with-parent need --many --protocol 2"));
    }
    if args.many {
        v1::serve_many(&args.engine).await
    } else {
        v1::serve_one(&args.engine, &args.options).await
    }
}

/// Waits for a signal from the keyboard, and ignores all others. A service manager signals all processes of a service
/// together, and the locks must last until the program has exited.
async fn keyboard_signal(signals: &mut Signals) -> Signal {
    // Without a terminal, SIGINT and SIGQUIT also come from a service manager.
    let has_terminal = std::fs::File::open("/dev/tty").is_ok();
    loop {
        let signal = signals.next().await;
        if has_terminal && [Signal::INT, Signal::QUIT].contains(&signal) {
            return signal;
        }
    }
}

/// Milliseconds on the boot clock, which is that of [`Moment`] and which all processes of a machine share.
fn boot_millis(moment: Moment) -> u64 {
    moment.as_nanos() / 1_000_000
}
