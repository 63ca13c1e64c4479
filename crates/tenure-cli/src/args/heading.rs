//! The headings under which `--help` groups options.

pub(crate) const CONNECTION: &str = "Connection";
pub(crate) const LOCK: &str = "Lock";
pub(crate) const WAITING: &str = "Waiting";
pub(crate) const RUN_ONCE: &str = "Run-once jobs";
pub(crate) const SUPERVISION: &str = "Supervision";
pub(crate) const ELECTION: &str = "Election";
pub(crate) const FILTERS: &str = "Filters";
pub(crate) const OUTPUT: &str = "Output";
#[cfg(lab)]
pub(crate) const WORKLOAD: &str = "Workload";
#[cfg(lab)]
pub(crate) const FAULTS: &str = "Faults";
