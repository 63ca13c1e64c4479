//! The kinds of network faults, and their probabilities.

use std::time::Duration;

use rand::{Rng, RngExt};

/// The faults to inject. Probabilities are in thousandths.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Faults {
    /// The usual longest delay in each direction.
    pub delay: Duration,
    /// A request or a reply is delayed by up to half the timeout.
    pub slow: u32,
    /// A request never arrives.
    pub lost_request: u32,
    /// A request is executed, but its reply never arrives.
    pub lost_reply: u32,
    /// The connection is cut soon after sending. The error comes early, and the request may still be executed after its
    /// undo.
    pub cut: u32,
    /// A request arrives twice; a renewal or release may arrive a second time much later.
    pub duplicate: u32,
    /// A notification is lost after the store counted it as delivered.
    pub lost_push: u32,
    /// A notification is late.
    pub late_push: u32,
    /// A waiter's subscription breaks: the store finds no listener.
    pub deaf: u32,
    /// Whether the run partitions clients temporarily, with [`Chaos::cut_off`](super::Chaos::cut_off).
    pub partitions: bool,
    /// The request timeout. After it, the request fails as `Unavailable` with an unknown outcome.
    pub limit: Duration,
}

impl Faults {
    /// Returns settings that inject no fault.
    #[must_use]
    pub fn none() -> Faults {
        Faults {
            delay: Duration::ZERO,
            slow: 0,
            lost_request: 0,
            lost_reply: 0,
            cut: 0,
            duplicate: 0,
            lost_push: 0,
            late_push: 0,
            deaf: 0,
            partitions: false,
            limit: Duration::from_secs(2),
        }
    }

    /// Draws random settings for swarm testing. Each fault is disabled in some runs, because a fault that is always
    /// present hides the executions that happen only without it.
    #[must_use]
    pub fn swarm(random: &mut impl Rng) -> Faults {
        let mut chance = |max: u32| if random.random_bool(0.5) { random.random_range(1..=max) } else { 0 };
        Faults {
            delay: Duration::from_micros(u64::from(chance(40_000))),
            slow: chance(200),
            lost_request: chance(80),
            lost_reply: chance(80),
            cut: chance(80),
            duplicate: chance(150),
            lost_push: chance(300),
            late_push: chance(400),
            deaf: chance(200),
            partitions: chance(1) > 0,
            limit: Duration::from_secs(2),
        }
    }
}
