//! Everything that `tenure` prints. Results go to standard output, and messages go to standard error.

pub(crate) mod columns;
pub(crate) mod duration;
pub(crate) mod holder;
pub(crate) mod json;
pub(crate) mod last_run;
pub(crate) mod latency;
pub(crate) mod log;
pub(crate) mod names;
pub(crate) mod progress;
pub(crate) mod prompt;
pub(crate) mod stderr;
pub(crate) mod streams;
pub(crate) mod waiting;
