//! Ends false alerts: a record that has vanished, or one that is overdue under a schedule that was rolled back.
//!
//! A job may have its next attempt only in weeks. The runner therefore connects every few minutes, and lets the library
//! repair each registration. That never starts a run.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tenure::Once;

use super::crontab::Job;
use super::store;
use crate::args::engine_url::EngineArgs;
use crate::exit::Failure;
use crate::output::log;
use crate::output::names::quoted;

/// Even if one round fails, the next is within ten minutes.
pub(super) const INTERVAL: Duration = Duration::from_secs(4 * 60);
const CONCURRENT_REPAIRS: usize = 16;

/// Returns the causes of the failures.
pub(super) async fn repair_all(engine: &EngineArgs, jobs: Vec<Job>) -> Vec<String> {
    let repairs = store::with_client(engine, async |tenure| {
        let repair_one = |job: &Job| {
            let once = tenure.once(&job.key).schedule(job.schedule.to_string()).catch_up(job.catch_up);
            let key = job.key.clone();
            async move { repair(&once, &key).await }
        };
        let mut repairs = stream::iter(&jobs).map(repair_one).buffer_unordered(CONCURRENT_REPAIRS);
        let mut failures = Vec::new();
        while let Some(repaired) = repairs.next().await {
            match repaired {
                Ok(()) => {}
                Err(error) if error.is_unavailable() => return Err(error.into()),
                Err(error) => failures.push(Failure::from(error)),
            }
        }
        Ok(failures)
    });
    let failures = repairs.await.unwrap_or_else(|failure| vec![failure]);
    failures.into_iter().filter_map(|failure| failure.reason).collect()
}

pub(super) async fn repair(once: &Once, key: &str) -> tenure::Result<()> {
    if once.repair_registration().await? {
        let key = quoted(key);
        log::message(&format!(
            "{key} was registered again: its record was missing, or overdue under another schedule"
        ));
    }
    Ok(())
}
