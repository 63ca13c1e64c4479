//! The operation `prune`, which is the same for every deployment.

use std::io;
use std::time::Duration;

use tenure::Retry;

use super::operator::Workload;

/// How often one operation prunes. The workers' keys are idle only for moments, which a single prune would rarely meet.
const PRUNES: u32 = 100;

/// Prunes with an idle time of zero, for at least one TTL.
pub(super) fn repeatedly(url: &str, workload: &Workload) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let tenure = runtime
        .block_on(tenure::Tenure::builder().url(url).retry(Retry::default()).connect())
        .map_err(io::Error::other)?;
    let mut failures = 0;
    for _ in 0..PRUNES {
        if let Err(error) = runtime.block_on(tenure.prune(Duration::ZERO)) {
            failures += 1;
            // A paused worker can block an SQLite file, and a store may still be recovering from the last operation.
            if !error.is_unavailable() || failures == PRUNES {
                return Err(io::Error::other(error));
            }
        }
        workload.run_for_ttls(1.0 / f64::from(PRUNES));
    }
    Ok(())
}
