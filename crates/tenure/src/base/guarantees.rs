//! The guarantees and capabilities of an engine, as data.

use std::ops::RangeInclusive;
use std::time::Duration;

/// How an engine wakes a waiter when the lock becomes free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Wakes {
    /// The releasing client notifies the waiter. If the engine has a queue, it also hands the lock off.
    Push,
    /// The store notifies the waiter of a change.
    Watch,
    /// The waiter polls the store.
    Poll,
}

/// What ends a lock that is not released.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ends {
    /// The lock expires with its TTL by the store's clock, whatever happens to its client. It survives a broken
    /// connection.
    Ttl,
    /// The lock ends with its connection, and so immediately when the process dies. If the connection breaks, the
    /// holder is notified immediately. While the client runs, the lock also expires with its TTL.
    Connection,
    /// The lock ends immediately when its client's process exits. It expires with its TTL only if it was never renewed,
    /// so a suspended machine or a stopped process keeps its locks.
    Process,
}

/// The guarantees and capabilities of an engine. They are constant for the engine's lifetime.
///
/// The test suite selects its cases by these fields. It also tests that an engine rejects what it does not support.
///
/// # Examples
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
/// let tenure = tenure::connect("memory:").await?;
/// assert!(tenure.guarantees().fifo, "this service needs fair locks");
/// # tenure.close().await }
/// ```
#[doc(alias = "Capabilities")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Guarantees {
    /// The engine's name, such as `redis`.
    pub engine: &'static str,
    /// Whether the engine supports shared (read) locks. Every engine supports exclusive locks.
    pub shared: bool,
    /// Whether the engine supports the permits of a semaphore.
    pub permits: bool,
    /// Whether a holder can change its mode atomically ([`Lease::downgrade`](crate::Lease::downgrade)).
    pub converts: bool,
    /// Whether waiting Tenure clients acquire the lock in order of arrival.
    pub fifo: bool,
    /// How waiters are woken.
    pub wakes: Wakes,
    /// Whether the engine can store a run record with a key, which run-once jobs need.
    pub run_records: bool,
    /// Whether the engine supports [rate limits](crate::RateLimit).
    pub rate_limits: bool,
    /// What ends a lock that is not released.
    pub ends: Ends,
    /// The assumptions under which fencing tokens increase, in prose and separated by semicolons.
    pub token: &'static str,
    /// The conditions under which mutual exclusion can fail, in the same form. It is empty if there are none.
    pub exclusion: &'static str,
    /// The minimum TTL.
    pub shortest_term: Duration,
    /// The maximum TTL.
    pub longest_term: Duration,
    /// The maximum number of waiters in the queue of one key.
    pub longest_queue: usize,
}

impl Guarantees {
    /// Describes an engine that has only exclusive locks, which expire with their TTL and whose waiters poll. An engine
    /// sets the other fields to what it supports.
    #[must_use]
    pub fn new(engine: &'static str, ttls: RangeInclusive<Duration>) -> Guarantees {
        Guarantees {
            engine,
            shared: false,
            permits: false,
            converts: false,
            fifo: false,
            wakes: Wakes::Poll,
            run_records: false,
            rate_limits: false,
            ends: Ends::Ttl,
            token: "",
            exclusion: "",
            shortest_term: *ttls.start(),
            longest_term: *ttls.end(),
            longest_queue: 0,
        }
    }
}
