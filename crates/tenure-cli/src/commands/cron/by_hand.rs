//! `tenure cron --run`: one forced attempt, without a runner.

use rustix::process::Signal;

use super::Cron;
use super::attempt::{self, Outcome, Request, Verdict};
use super::crontab::Crontab;
use super::notices::Notices;
use crate::client::session::validate_key;
use crate::exit::{Exit, Failure};
use crate::output::names::quoted;
use crate::output::{log, stderr};
use crate::signals::Signals;

pub(super) async fn run(args: &Cron, key: &str) -> Result<Exit, Failure> {
    validate_key(key)?;
    let url = args.engine.resolve_for_library()?;
    let crontab = Crontab::read(&args.file)?;
    if !crontab.report_problems(&args.file) {
        return Ok(Exit::Usage);
    }
    let Some(job) = crontab.jobs.iter().find(|job| job.key == key) else {
        let file = args.file.display();
        return Err(
            Exit::Usage.because(format!("{file} has no job {}; pass --check to list its keys", quoted(key)))
        );
    };
    let mut request = Request::new(job, args);
    request.arguments.insert(0, "--force".to_owned());
    let mut verdict = Verdict::default();
    // The first poll of the attempt catches the signals, so it misses none that the second listener gets.
    let (executed, signals) =
        tokio::join!(biased; attempt::execute(request, None, &mut verdict), async { Signals::catch() });
    let (exit, report) = executed?;
    let mut notices = Notices::new(args.on_failure.as_deref(), &url);
    notices.record_forced(job, &report, verdict.failure);
    let exit = match report.outcome {
        Outcome::Busy(reason)
        | Outcome::Unknown(reason)
        | Outcome::Unavailable(reason)
        | Outcome::Rejected(reason) => log::report(exit.because(reason)),
        Outcome::Cancelled | Outcome::Succeeded | Outcome::Failed | Outcome::Skipped => exit,
    };
    if !notices.is_empty() {
        stderr::flush().await;
        finish(notices, signals?).await;
    }
    Ok(exit)
}

async fn finish(mut notices: Notices<'_>, mut signals: Signals) {
    while !notices.is_empty() {
        tokio::select! {
            () = notices.advance() => {}
            signal = signals.next() => if matches!(signal, Signal::INT | Signal::QUIT) {
                notices.hurry();
            },
        }
    }
}
