//! The command `seckill`, which serves a flash sale, puts load on it, measures it and audits it.

mod command;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use tokio::runtime::{Builder, Runtime};

use self::command::{audit, bench, load, log_queue, output, process, serve, threads};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The exit status if an audit has findings.
const UNSOUND: u8 = 1;
/// The exit status if the command could not do its work.
const FAILED: u8 = 69;

/// A flash sale that never oversells.
#[derive(Parser)]
#[command(name = "seckill", version, max_term_width = 80)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Serve sales over HTTP.
    Serve(serve::Serve),
    /// Send many buyers to a running service, and report the outcomes.
    Load(load::Load),
    /// Measure latency, throughput and overload. This saturates the servers, so do not use those of a live shop.
    Bench(bench::Bench),
    /// Check the stock, orders and ledger of a sale, while it runs or afterwards.
    Audit(audit::Audit),
    /// Internal to `cargo xtask sale`.
    #[command(hide = true)]
    Demo,
}

/// The system's allocator takes a fifth of the CPU time of a rejected request.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

impl Command {
    /// Returns whether all audits have passed.
    fn run(self) -> Result<bool> {
        match self {
            Command::Serve(serve) => threads::backend()?.block_on(serve.run()).map(|()| true),
            Command::Load(load) => threads::generator()?.block_on(load.run()),
            // One thread leaves the most CPU time to what is being measured.
            Command::Bench(bench) => {
                Builder::new_current_thread().enable_all().build()?.block_on(bench.run()).map(|()| true)
            }
            Command::Demo => threads::generator()?.block_on(load::demo::run()).map(|()| true),
            Command::Audit(audit) => Runtime::new()?.block_on(audit.run()),
        }
    }
}

fn main() -> ExitCode {
    output::start_log();
    let command = output::parse_arguments::<Cli>().command;
    process::raise_open_file_limit();
    let status = match command.run() {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(UNSOUND),
        Err(error) => {
            output::report(&*error);
            ExitCode::from(FAILED)
        }
    };
    log_queue::flush_at_exit();
    status
}
