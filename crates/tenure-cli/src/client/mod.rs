//! Access to the store: connecting, retrying, and the leases that a subcommand holds.

pub(crate) mod acquire;
pub(crate) mod ancestors;
pub(crate) mod database;
pub(crate) mod election;
pub(crate) mod held;
pub(crate) mod retry;
pub(crate) mod seen_errors;
pub(crate) mod session;
