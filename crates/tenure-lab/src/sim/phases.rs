//! Drives a run through its phases.
//!
//! 1. *Storm*: the tasks work while faults are injected.
//! 2. *Settling*: no new faults occur, and the effects of earlier ones end.
//! 3. *Calm*: the tasks must make progress.
//! 4. A waiter dies at the head of a queue, and the next waiter must be served.
//! 5. The clients become idle and close, and the store must be empty.
//!
//! An auditor records the store's holders throughout the run.

use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tenure::Key;
use tenure::engine::memory::Census;
use tenure::engine::{Mode, refresh_interval};
use tokio::time::{sleep, sleep_until, timeout};

use super::workload::{How, Times, work};
use super::world::{Client, Store, World};
use crate::judge::{History, What};

/// The interval between two reads of the ground truth.
const AUDIT_INTERVAL: Duration = Duration::from_millis(40);
/// How long the tasks work after the effects of all faults have ended.
const CALM_DURATION: Duration = Duration::from_secs(4);
/// The client number of events that belong to no client.
pub const NOBODY: u32 = u32::MAX;

pub(super) async fn run(world: World, store: Arc<dyn Store>) -> History {
    let setup = world.setup.clone();
    let world = Arc::new(world);
    let times = Times::starting_now(setup.storm, setup.settling(), CALM_DURATION);

    let auditor = tokio::spawn(audit(world.clone(), store.clone()));
    let partitioner = tokio::spawn(partition(world.clone()));
    let mut tasks = Vec::new();
    for client in 0..setup.clients {
        for task in 0..setup.tasks {
            tasks.push(tokio::spawn(work(world.clone(), client, task, times)));
        }
    }
    sleep_until(times.storm_ends).await;
    partitioner.abort();
    store.calm();
    for connection in world.clients.iter().flat_map(|client| &client.connections) {
        connection.calm();
    }
    sleep_until(times.calm_begins).await;
    world.recorder.record_plain(NOBODY, What::Calm);
    let max_wait = setup.expectations(true).patience + Duration::from_secs(1);
    sleep_until(times.ends).await;
    for mut task in tasks {
        // An aborted task leaves an unfinished attempt in the history, which the checker reports.
        match timeout(max_wait, &mut task).await {
            Ok(Err(failed)) if failed.is_panic() => std::panic::resume_unwind(failed.into_panic()),
            Ok(_) => {}
            Err(_) => task.abort(),
        }
    }
    let dead_client = kill_first_waiter(&world, max_wait).await;
    let expiry_time = setup.settling() + setup.longest_term();
    // The store must be empty both while the idle clients are open and after they are closed.
    sleep(expiry_time).await;
    record_census(&world, &*store).await;
    for client in world.clients.iter().filter(|client| Some(client.number) != dead_client) {
        // An error means that a request was still in flight; the census shows whether that matters.
        let _ = client.tenure.clone().close().await;
    }
    record_census(&world, &*store).await;
    auditor.abort();
    world.recorder.history()
}

async fn record_census(world: &World, store: &dyn Store) {
    let Census { holders, waiters, listeners, .. } = store.census().await;
    world.recorder.record_plain(NOBODY, What::End { holders, waiters, listeners });
}

/// Records the holders of each key periodically.
async fn audit(world: Arc<World>, store: Arc<dyn Store>) {
    let mut last = vec![(Vec::new(), 0); world.keys.len()];
    loop {
        sleep(AUDIT_INTERVAL).await;
        for (key, (seen, age)) in world.keys.iter().zip(&mut last) {
            let started = world.recorder.now();
            let holders = store.holders(key).await;
            *age += 1;
            // Unchanged holders are recorded only at every tenth read.
            if !holders.is_empty() && (*seen != holders || *age >= 10) {
                *age = 0;
                world.recorder.record_since(started, NOBODY, key, What::Seen { holders: holders.clone() });
            }
            *seen = holders;
        }
    }
}

/// Partitions random clients temporarily, sometimes for longer than the TTL.
async fn partition(world: Arc<World>) {
    let mut random = StdRng::seed_from_u64(world.seed ^ 0x0b10_3000);
    let max_duration = (world.setup.term * 3).min(Duration::from_secs(6));
    if !world.setup.faults.partitions {
        return;
    }
    loop {
        sleep(Duration::from_millis(random.random_range(200..3_000))).await;
        let client = random.random_range(0..world.clients.len());
        let span = max_duration.mul_f64(random.random_range(0.0..1.0));
        world.clients[client].cut_off(span);
    }
}

/// A waiter dies at the head of a queue, and the next one must still be served. Returns the client that died.
async fn kill_first_waiter(world: &Arc<World>, max_wait: Duration) -> Option<u32> {
    let [holder, victim, next, ..] = world.clients.as_slice() else { return None };
    let key = Key::new(format!("{}finale", world.prefix)).ok()?;
    let held = world.acquire(holder, &key, Mode::Exclusive, world.setup.term, How::Within(max_wait)).await?;
    let pause = refresh_interval(world.setup.term) / 4;
    let dying = wait_in_task(world, victim, &key);
    held.during(sleep(pause)).await;
    let mut waiting = wait_in_task(world, next, &key);
    held.during(sleep(pause)).await;
    victim.connections.iter().for_each(|connection| connection.die());
    world.recorder.record_plain(victim.number, What::Died);
    held.during(sleep(pause)).await;
    held.release().await;
    if timeout(max_wait, &mut waiting).await.is_err() {
        waiting.abort();
    }
    dying.abort();
    Some(victim.number)
}

fn wait_in_task(world: &Arc<World>, client: &Client, key: &Key) -> tokio::task::JoinHandle<()> {
    let world = world.clone();
    let number = client.number as usize;
    let key = key.clone();
    tokio::spawn(async move {
        let held =
            world.acquire(&world.clients[number], &key, Mode::Exclusive, world.setup.term, How::Wait).await;
        if let Some(held) = held {
            held.during(sleep(Duration::from_millis(5))).await;
            held.release().await;
        }
    })
}
