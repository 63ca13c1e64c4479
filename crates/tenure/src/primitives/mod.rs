//! The synchronization primitives that users call.
//!
//! [`lock`] acquires one key in one mode and returns a [`lease`]. Every other primitive is built on those two:
//!
//! | Module | Primitive |
//! | --- | --- |
//! | [`rw_lock`] | Read-write lock |
//! | [`semaphore`] | Counting semaphore |
//! | [`slot`] | Numbered permits, such as worker IDs |
//! | [`lock_set`] | Several locks, acquired all or none |
//! | [`election`] | Leader election |
//! | [`once`] | A job that runs once per period, tick or scheduled time |
//!
//! Three modules add the same methods to each primitive: [`run`] runs a closure under its lock, [`watch`] observes its
//! lease, and [`spawn_blocking`] keeps its lock for a thread. Both kinds of work go through [`guarded`], which reports
//! a loss, and [`nesting`], which warns of a deadlock.
//!
//! [`work_loop`] has what the loop of a job and the [`leader_loop`] share, and [`time_limit`] ends their leases.
//!
//! [`rate_limit`] holds no lock, and shares only the client, its policies and its errors.

pub(crate) mod election;
mod guarded;
mod leader_loop;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod lock_set;
mod nesting;
pub(crate) mod once;
pub(crate) mod rate_limit;
mod run;
pub(crate) mod rw_lock;
pub(crate) mod semaphore;
mod slot;
mod spawn_blocking;
mod time_limit;
pub(crate) mod watch;
pub(crate) mod work_loop;
