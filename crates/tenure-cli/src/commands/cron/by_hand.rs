//! `tenure cron --run`: one forced attempt, without a runner.

use super::attempt::{self, Outcome, Request};
use super::crontab::Crontab;
use super::{Cron, store};
use crate::client::session::validate_key;
use crate::exit::{Exit, Failure};
use crate::output::names::quoted;

pub(super) async fn run(args: &Cron, key: &str) -> Result<Exit, Failure> {
    validate_key(key)?;
    store::resolve_named(&args.engine)?;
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
    let (exit, report) = attempt::execute(request, None).await?;
    match report.outcome {
        Outcome::Busy(reason) | Outcome::Unavailable(reason) | Outcome::Rejected(reason) => {
            Err(exit.because(reason))
        }
        Outcome::Cancelled | Outcome::Succeeded | Outcome::Failed | Outcome::Skipped => Ok(exit),
    }
}
