//! The subcommands, and what they share.

pub(crate) mod audit;
pub(crate) mod bench;
mod blocklist;
mod client;
mod listen;
pub(crate) mod load;
pub(crate) mod log_queue;
pub(crate) mod output;
mod plot;
pub(crate) mod process;
mod schema;
mod secrets;
pub(crate) mod serve;
mod shop;
mod socket;
pub(crate) mod threads;
