//! The subcommands. [`cli`] lists them, and each has a module with its options, help text and implementation.

#[cfg(lab)]
pub(crate) mod bench;
pub(crate) mod cli;
pub(crate) mod cron;
pub(crate) mod doctor;
pub(crate) mod elect;
pub(crate) mod engines;
pub(crate) mod fence;
pub(crate) mod hold;
pub(crate) mod init;
pub(crate) mod jobs;
pub(crate) mod manual;
pub(crate) mod observe;
pub(crate) mod prune;
pub(crate) mod release;
pub(crate) mod run;
mod tips;
#[cfg(lab)]
pub(crate) mod torture;
pub(crate) mod who;

use self::cli::Command;
use crate::cloud;
use crate::exit::{Exit, Failure};
use crate::output::stderr;

/// Whether a subcommand must continue while its log is blocked. The others wait for the reader, so that their messages
/// are complete, and in order with their results.
fn queues_messages(command: &Command) -> bool {
    match command {
        Command::Run(_)
        | Command::CronAttempt
        | Command::Elect(_)
        | Command::Observe(_)
        | Command::Hold(_) => true,
        Command::Cron(cron) => !cron.check,
        _ => false,
    }
}

/// Runs a subcommand on a single-threaded runtime.
pub(crate) fn execute(command: Command) -> Result<Exit, Failure> {
    if queues_messages(&command) {
        stderr::start_queue()
            .map_err(|error| Exit::Internal.because(format!("cannot start a thread: {error}")))?;
    }
    cloud::register()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime
        .map_err(|error| Exit::Internal.because(format!("cannot start the async runtime: {error}")))?;
    match command {
        Command::Run(run) => Ok(runtime.block_on(run::run(*run))),
        Command::Cron(cron) => runtime.block_on(cron::cron(cron)),
        Command::CronAttempt => runtime.block_on(cron::attempt::attempt()),
        Command::Elect(elect) => runtime.block_on(elect::elect(elect)),
        Command::Observe(observe) => runtime.block_on(observe::observe(observe)),
        Command::Hold(hold) => runtime.block_on(hold::hold(hold)),
        Command::Who(who) => runtime.block_on(who::who(who)),
        Command::Jobs(jobs) => runtime.block_on(jobs::jobs(jobs)),
        Command::Release(release) => runtime.block_on(release::release(release)),
        Command::Init(init) => runtime.block_on(init::init(init)),
        Command::Prune(prune) => runtime.block_on(prune::prune(prune)),
        Command::Fence(fence) => runtime.block_on(fence::fence(fence)),
        Command::Engines(engines) => engines::engines(&engines),
        Command::Completions(completions) => manual::completions(&completions),
        Command::Man(man) => manual::man(&man),
        #[cfg(lab)]
        Command::Bench(bench) => runtime.block_on(bench::run(bench)),
        #[cfg(lab)]
        Command::Torture(torture) => runtime.block_on(torture::torture(torture)),
        #[cfg(lab)]
        Command::Judge(judge) => torture::judge::judge(&judge),
        Command::Doctor(doctor) => runtime.block_on(doctor::doctor(doctor)),
        #[cfg(lab)]
        Command::TortureWorker(worker) => runtime.block_on(torture::worker::work(worker)),
    }
}
