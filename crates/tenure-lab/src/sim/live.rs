//! Runs the simulator's workload against a real Redis server, in real time.
//!
//! The seed selects the setup and the faults. The timing varies, so a run cannot be replayed exactly.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use rand::RngExt;
use tenure::engine::memory::Census;
use tenure::engine::redis::Redis;
use tenure::engine::{Engine, Owner, refresh_interval};
use tenure::{Background, Key, Result};
use tokio::task::JoinSet;

use super::clock::SimClock;
use super::phases::run;
use super::world::{Store, World};
use super::{Report, Setup};
use crate::broken::Broken;
use crate::chaos::{Connection, Faults};
use crate::judge::{Expectations, judge, judge_only};
use crate::patience::HANG;
use crate::stalls;

/// The durations are shorter than in virtual time, where waiting costs nothing.
const TTL: Duration = Duration::from_secs(1);
const FAULT_DURATION: Duration = Duration::from_secs(4);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(250);
/// The rate of the clients' clocks, in thousandths. The server's clock appears fast to them, but within the
/// drift allowance.
const CLIENT_CLOCK_RATE: u64 = 985;
/// A busy machine can delay the handoff of a correct engine by this much, so such a delay shows no mistake.
const SCHEDULING_DELAY: Duration = Duration::from_millis(500);
/// How long the census is retried.
const CENSUS_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads the ground truth from the server through a dedicated client.
struct Server {
    redis: Redis,
    /// The prefix of the run's keys.
    prefix: String,
    /// The connections whose requests stop timing out when the faults end.
    patient_connections: Vec<Arc<Connection>>,
}

#[async_trait]
impl Store for Server {
    fn calm(&self) {
        for connection in &self.patient_connections {
            connection.set_timeout(HANG);
        }
    }

    async fn holders(&self, key: &Key) -> Vec<Owner> {
        let view = self.redis.inspect(key).await;
        view.map(|view| view.holders.iter().filter_map(|holder| holder.owner).collect()).unwrap_or_default()
    }

    async fn census(&self) -> Census {
        let started = tokio::time::Instant::now();
        loop {
            match self.redis.list(&self.prefix, None).await {
                Ok(page) => return Census { holders: page.keys.len(), ..Census::default() },
                Err(error) => {
                    assert!(started.elapsed() < CENSUS_TIMEOUT, "failed to list the remaining keys: {error}")
                }
            }
        }
    }
}

impl Setup {
    /// Returns the setup of a seed for a run on a real server. It is adapted to `broken`, because some mistakes show
    /// only under specific conditions.
    #[must_use]
    pub fn live(seed: u64, broken: Option<Broken>) -> Setup {
        let mut setup = Setup { term: TTL, storm: FAULT_DURATION, store_rate: 1000, ..Setup::of(seed) };
        setup.faults.limit = REQUEST_TIMEOUT;
        match broken {
            // The drift allowance grows with the TTL, and matters only if a lease is used until it expires.
            Some(Broken::NoAllowance) => Setup {
                term: TTL * 5,
                storm: FAULT_DURATION * 5,
                renewal: false,
                readers: 0,
                permits: None,
                ..setup
            },
            // This mistake shows only if a reply is delayed by much of the TTL.
            Some(Broken::ValidityAfterReply) => {
                setup.faults.limit = Duration::from_secs(2);
                Setup { storm: FAULT_DURATION * 3, renewal: false, ..setup }
            }
            // This one shows only if a waiter learns of its handoff after another has received the lock.
            Some(Broken::RenewalAlwaysKept) => Setup {
                clients: 4,
                keys: 1,
                term: TTL * 3 / 10,
                storm: FAULT_DURATION * 3,
                faults: Faults { slow: 200, late_push: 200, ..Faults::none() },
                readers: 0,
                permits: None,
                ..setup
            },
            // FIFO order is checked only if no notification is lost.
            Some(Broken::ReadersPassWriter) => {
                setup.faults.lost_push = 0;
                Setup { clients: 4, tasks: 3, readers: 50, permits: None, ..setup }
            }
            // A handoff grants at most three seconds, so it shortens only a longer TTL.
            Some(Broken::PushedGrantWithoutShortTerm) => Setup { term: TTL * 5, storm: TTL, ..setup },
            _ => setup,
        }
    }
}

/// Runs clients against a Redis server, on dedicated keys, while their requests and replies are delayed, lost and
/// duplicated. `setup` must come from [`Setup::live`]. With `broken`, only the invariants that the mistake breaks are
/// checked.
///
/// # Errors
/// If the server cannot be reached.
pub async fn on_redis(url: &str, seed: u64, setup: Setup, broken: Option<Broken>) -> Result<Report> {
    let prefix = format!("tenure-torture/{:08x}/", rand::rng().random::<u32>());
    let options = Redis::options(url)?;
    let mut world = World::new(seed, setup.clone(), broken, SimClock::new(CLIENT_CLOCK_RATE), prefix.clone());
    for _ in 0..setup.clients {
        // Other runs use the same server, perhaps with the same seed, so owners must not come from it.
        let background = world.background(rand::random());
        let engine = Arc::new(options.clone().connect(&background).await?);
        world.add_behind_chaos(engine, background);
    }
    let redis = options.connect(&Background::on_this_runtime(rand::random())).await?;
    // On a busy machine, a request can time out without any fault. That breaks `served`, and would pass for a mistake.
    let patient_clients = if broken.is_some() { &world.clients[..] } else { &[] };
    let patient_connections = patient_clients.iter().flat_map(|client| client.connections.clone()).collect();
    // Dropping the set ends the measurement.
    let mut probe = JoinSet::new();
    if broken.is_none() {
        probe.spawn(stalls::record(world.recorder.clone(), 0..setup.clients));
    }
    let history = run(world, Arc::new(Server { redis, prefix, patient_connections })).await;
    // A notification that is lost, or that arrives after its grant has expired, acts like one without a
    // listener. The client releases the grant and the next waiter receives it, so FIFO order cannot be
    // expected.
    let in_time = setup.faults.late_push == 0 || setup.faults.limit / 2 < refresh_interval(setup.term) * 3;
    let expected = setup.expectations(setup.faults.lost_push == 0 && in_time);
    // The timeout appears slightly shorter on the clients' slow clocks.
    let expected = Expectations { request_limit: setup.faults.limit * 9 / 10, ..expected };
    let verdict = match broken {
        None => judge(&history, &expected),
        Some(broken) => {
            let expected = Expectations { slack: expected.slack + SCHEDULING_DELAY, ..expected };
            judge_only(&history, &expected, |name| broken.invariants().contains(&name))
        }
    };
    Ok(Report { seed, broken, setup, history, verdict })
}
