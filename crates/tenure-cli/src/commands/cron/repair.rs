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

/// The result of one round.
#[derive(Default)]
pub(super) struct Repairs {
    pub(super) failures: Vec<String>,
    /// The jobs with an unserved time that have had a run since, such as one by hand.
    pub(super) served: Vec<String>,
}

/// Each job comes with its first unserved time.
pub(super) async fn repair_all(engine: &EngineArgs, jobs: Vec<(Job, Option<Duration>)>) -> Repairs {
    let repairs = store::with_client(engine, async |tenure| {
        let repair_one = |(job, unserved): &(Job, Option<Duration>)| {
            let once = tenure.once(&job.key).schedule(job.schedule.to_string()).catch_up(job.catch_up);
            let (tenure, key, unserved) = (tenure.clone(), job.key.clone(), *unserved);
            async move {
                repair(&once.unserved(unserved), &key).await?;
                let status = if unserved.is_some() { tenure.job_status(&key).await? } else { None };
                Ok::<_, tenure::Error>(
                    status.filter(|status| status.has_run && !status.is_overdue).map(|_| key),
                )
            }
        };
        let mut repairs = stream::iter(&jobs).map(repair_one).buffer_unordered(CONCURRENT_REPAIRS);
        let mut round = Repairs::default();
        while let Some(repaired) = repairs.next().await {
            match repaired {
                Ok(served) => round.served.extend(served),
                Err(error) if error.is_unavailable() => return Err(error.into()),
                Err(error) => round.failures.extend(Failure::from(error).reason),
            }
        }
        Ok(round)
    });
    let failed = |failure: Failure| Repairs { failures: Vec::from_iter(failure.reason), served: Vec::new() };
    repairs.await.unwrap_or_else(failed)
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
