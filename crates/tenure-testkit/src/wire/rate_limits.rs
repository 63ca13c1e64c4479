//! The workload of a run that tests rate limits instead of locks, and the check of their bounds.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tenure::engine::Moment;
use tenure_lab::sim::World;
use tokio::time::{Instant, sleep, timeout};

use super::Finding;
use super::plan::pick;

const SECOND: Duration = Duration::from_secs(1);
/// Name n has n + 1 times the count and the burst, so that no two names have the same arguments.
const NAMES: u32 = 5;
/// The count per second and the burst. Clients alternate between them, as during a deployment.
const SETTINGS: [(u32, u32); 2] = [(10, 3), (7, 4)];
const MAX_COUNT: f64 = 10.0;
const MAX_BURST: f64 = 4.0;
/// The store's clock may run this much faster than the clients'.
const MAX_CLOCK_RATE: f64 = 1.01;

/// A call that got its units. Their grant fell due during the call.
pub(super) struct Granted {
    name: u32,
    begun: Moment,
    ended: Moment,
    cost: u32,
}

/// Tries, waits and cancels until `ends`. Calls for several names start together, so that the engine merges them.
pub(super) async fn work(world: Arc<World>, client: u32, seed: u64, ends: Instant) -> Vec<Granted> {
    let random = &mut StdRng::seed_from_u64(seed);
    let mut grants = Vec::new();
    while Instant::now() < ends {
        let first = random.random_range(0..NAMES);
        let names = (first..first + pick(random, &[1, NAMES])).map(|name| name % NAMES);
        let calls = join_all(names.map(|name| call(&world, client, name, random.random())));
        grants.extend(calls.await.into_iter().flatten());
        sleep(pick(random, &[SECOND / 100, SECOND / 20, SECOND / 4])).await;
    }
    grants
}

async fn call(world: &World, client: u32, name: u32, seed: u64) -> Option<Granted> {
    let random = &mut StdRng::seed_from_u64(seed);
    let (count, burst) = SETTINGS[client as usize % SETTINGS.len()];
    let scale = name + 1;
    let tenure = &world.clients[client as usize].tenure;
    let limit =
        tenure.rate_limit(format!("rate/{name}"), (count * scale).into(), SECOND).burst(burst * scale);
    let cost = random.random_range(1..=2) * scale;
    let patience = pick(random, &[SECOND / 20, SECOND / 3, SECOND * 3]);
    let begun = world.recorder.now();
    let is_granted = match random.random_range(0..3) {
        0 => limit.try_take(cost).await.is_ok_and(|decision| decision.is_allowed()),
        1 => limit.take_within(cost, patience).await.is_ok(),
        _ => matches!(timeout(patience, limit.take(cost)).await, Ok(Ok(_))),
    };
    is_granted.then(|| Granted { name, begun, ended: world.recorder.now(), cost })
}

pub(super) fn check(grants: &mut [Granted]) -> Vec<Finding> {
    grants.sort_by_key(|grant| (grant.name, grant.ended));
    grants.chunk_by(|one, other| one.name == other.name).filter_map(check_name).collect()
}

/// Finds an interval that contains whole calls with more units than the bound allows.
fn check_name(grants: &[Granted]) -> Option<Finding> {
    grants.iter().find_map(|first| {
        let mut total = 0;
        grants.iter().filter(|grant| grant.begun >= first.begun).find_map(|grant| {
            total += grant.cost;
            let length = grant.ended.since(first.begun);
            // The servers' clocks have whole milliseconds.
            let seconds = (length + Duration::from_millis(1)).as_secs_f64() * MAX_CLOCK_RATE;
            (f64::from(total) > (MAX_BURST + MAX_COUNT * seconds) * f64::from(grant.name + 1)).then(|| {
                Finding {
                    kind: "rate",
                    at: grant.ended,
                    what: format!("{total} units of rate/{} were granted within {length:?}", grant.name),
                }
            })
        })
    })
}
