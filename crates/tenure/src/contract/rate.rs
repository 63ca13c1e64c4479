//! The request and the reply of a rate limit. `docs/internals/rate-limits.md` has the arithmetic.

use std::time::Duration;

use super::Demand;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;

/// What a client asks of one rate limit, in one atomic step.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RateRequest {
    /// The name of the limit. It does not collide with a lock of the same key.
    pub name: Key,
    /// Whether the limit's state is deleted first.
    pub reset: bool,
    /// The takes, which are decided in this order and at the same time of the store.
    pub takes: Vec<RateTake>,
    /// Whether the callers still wait for this request.
    pub demand: Demand,
}

impl RateRequest {
    /// Creates a request that does not reset the limit.
    #[must_use]
    pub fn new(name: Key, takes: Vec<RateTake>) -> RateRequest {
        RateRequest { name, reset: false, takes, demand: Demand::default() }
    }

    /// Checks the takes. An engine calls this before it sends anything.
    ///
    /// # Errors
    /// `Invalid` if a take is outside the bounds that [`RateTake`] states.
    pub fn check(&self) -> Result<()> {
        self.takes.iter().try_for_each(RateTake::check)
    }
}

/// A request for units. It carries the limit's settings, because the store keeps none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RateTake {
    /// The time in which one unit is regained, which is at least a microsecond.
    pub interval: Duration,
    /// How many units may be in use. Times the interval, it is at most 2^52 ns.
    pub burst: u32,
    /// The number of units, from 1 to the burst.
    pub cost: u32,
    /// How far in the future the grant may be, which is at most a day.
    pub max_delay: Duration,
}

impl RateTake {
    /// The longest delay of a grant.
    pub(crate) const MAX_DELAY: Duration = Duration::from_secs(86_400);
    /// A double holds all integers up to twice this, so Lua computes exactly.
    const MAX_BURST_NANOS: u128 = 1 << 52;

    /// Rejects what the arithmetic cannot represent.
    pub(crate) fn check(&self) -> Result<()> {
        let RateTake { interval, burst, cost, max_delay } = *self;
        let (what, advice) = if interval < Duration::from_micros(1) {
            ("the rate must be at most 1,000,000 per second".to_owned(), "count larger units")
        } else if burst == 0 {
            ("the burst must be at least 1".to_owned(), "raise the burst")
        } else if interval.as_nanos().saturating_mul(burst.into()) > RateTake::MAX_BURST_NANOS {
            (format!("regaining the burst of {burst} must take at most 52 days"), "shorten the period")
        } else if cost == 0 {
            ("the cost must be at least 1".to_owned(), "do not call the limit for work that is free")
        } else if cost > burst {
            (format!("the cost of {cost} must not exceed the burst, which is {burst}"), "raise the burst")
        } else if max_delay > RateTake::MAX_DELAY {
            ("a grant must fall due within a day".to_owned(), "shorten the delay")
        } else {
            return Ok(());
        };
        Err(Error::new(ErrorKind::Invalid, what).advice(advice))
    }
}

/// The decision on a [`RateTake`]. An engine outside this crate sets the fields of the default reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RateReply {
    /// Whether the units were taken. A denial changes nothing.
    pub is_granted: bool,
    /// The time until the grant falls due, or until it would have.
    pub delay: Duration,
    /// The units that are free when the grant falls due. After a denial, those that are free now.
    pub remaining: u32,
}

pub(crate) fn no_rate_limits() -> Error {
    Error::new(ErrorKind::Unsupported, "this engine does not support rate limits")
        .advice("use Redis, Redis Cluster, PostgreSQL, MySQL or SQLite")
}
