//! Protocol 1 of `tenure hold`, for a [`single`] lock and for `--many`.
//!
//! # States
//!
//! Each lock goes through these states ([`lock`]), and writes an event on the transitions:
//!
//! - *Acquiring* writes `waiting` whenever the holder or the queue position changes. It ends with `granted` or with an
//!   error, or the program cancels it.
//! - *Held* writes `renewed`, if requested. It ends with `released` when the program asks for that, and with `lost`
//!   otherwise.
//!
//! # Threads
//!
//! A single lock runs in one task on the main thread. With `--many`, each lock is a task on that thread, and a
//! dedicated thread reads requests ([`many`]). Another thread detects closed streams. The library renews
//! leases on its own threads.
//!
//! # Invariants
//!
//! - A program that does not read its pipe delays neither renewal nor the handling of a loss. `waiting` events are
//!   dropped instead ([`event`]), and the newest `renewed` event is written when there is room again.
//! - `granted` is written only once the lease has its full TTL.
//! - With `--many`, every accepted request gets exactly one final event: `released`, `lost` or `failed`.
//! - With `--program`, the program is killed before the lease expires, unless it has released the lock
//!   ([`keep`](super::keep)).
//!
//! The mutexes around standard output and the lookups are never held together.

mod event;
mod lock;
mod many;
mod request;
mod single;

use clap::Args;

pub(super) use self::many::serve_many;
pub(super) use self::single::serve_one;
use super::program::ProgramArgs;
use crate::args::heading;
use crate::args::lock::LockArgs;

/// The options of one lock, from the command line or from a request.
#[derive(Args)]
pub(super) struct Options {
    #[command(flatten)]
    lock: LockArgs,

    /// Publish TEXT with the lock, for `tenure who --json`. Other clients can read it.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true, help_heading = heading::LOCK)]
    value: String,

    /// Also print an event for each renewal, with the remaining validity.
    #[arg(long, help_heading = heading::OUTPUT)]
    renewals: bool,

    #[command(flatten)]
    program: ProgramArgs,
}
