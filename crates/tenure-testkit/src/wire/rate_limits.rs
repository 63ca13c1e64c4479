//! The workload of a run that tests a rate limit instead of locks, and the check of its bound.

use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tenure::Moment;
use tokio::time::{Instant, sleep, timeout};

use super::Finding;
use super::plan::pick;
use crate::sim::World;

const SECOND: Duration = Duration::from_secs(1);
/// The count per second and the burst. Clients alternate between them, as during a deployment.
const SETTINGS: [(u32, u32); 2] = [(10, 3), (7, 4)];
const MAX_COUNT: f64 = 10.0;
const MAX_BURST: f64 = 4.0;
/// The store's clock may run this much faster than the clients'.
const MAX_CLOCK_RATE: f64 = 1.01;

/// A call that got its units. Their grant fell due during the call.
pub(super) struct Granted {
    begun: Moment,
    ended: Moment,
    cost: u32,
}

/// Tries, waits and cancels until `ends`.
pub(super) async fn work(world: Arc<World>, client: u32, seed: u64, ends: Instant) -> Vec<Granted> {
    let random = &mut StdRng::seed_from_u64(seed);
    let (count, burst) = SETTINGS[client as usize % SETTINGS.len()];
    let limit = world.clients[client as usize].tenure.rate_limit("rate", count.into(), SECOND).burst(burst);
    let mut grants = Vec::new();
    while Instant::now() < ends {
        let cost = random.random_range(1..=2);
        let patience = pick(random, &[SECOND / 20, SECOND / 3, SECOND * 3]);
        let begun = world.recorder.now();
        let is_granted = match random.random_range(0..3) {
            0 => limit.try_take(cost).await.is_ok_and(|decision| decision.is_allowed()),
            1 => limit.take_within(cost, patience).await.is_ok(),
            _ => matches!(timeout(patience, limit.take(cost)).await, Ok(Ok(_))),
        };
        if is_granted {
            grants.push(Granted { begun, ended: world.recorder.now(), cost });
        }
        sleep(pick(random, &[SECOND / 100, SECOND / 20, SECOND / 4])).await;
    }
    grants
}

/// Finds an interval that contains whole calls with more units than the bound allows.
pub(super) fn check(grants: &mut [Granted]) -> Option<Finding> {
    grants.sort_by_key(|grant| grant.ended);
    grants.iter().find_map(|first| {
        let mut total = 0;
        grants.iter().filter(|grant| grant.begun >= first.begun).find_map(|grant| {
            total += grant.cost;
            let length = grant.ended.since(first.begun);
            // The servers' clocks have whole milliseconds.
            let seconds = (length + Duration::from_millis(1)).as_secs_f64() * MAX_CLOCK_RATE;
            (f64::from(total) > MAX_BURST + MAX_COUNT * seconds).then(|| Finding {
                kind: "rate",
                at: grant.ended,
                what: format!("{total} units were granted within {length:?}"),
            })
        })
    })
}
