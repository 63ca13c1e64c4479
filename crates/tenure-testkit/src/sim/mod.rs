//! The deterministic simulator, which runs the real core and its renewer on a paused clock with seeded faults.
//!
//! Several clients, each with several tasks, compete for a few keys of an in-memory store through [`Chaos`]. Faults are injected
//! for a while and then stopped. The [history checker](crate::judge) verifies that safety always held, that the clients made
//! progress afterwards, and that nothing remains in the store. The seed determines every event of a run.
//!
//! ```no_run
//! use tenure_testkit::sim::Simulation;
//!
//! let report = Simulation::new(42).run();
//! assert!(report.verdict.is_sound(), "{report}");
//! ```
//!
//! # How nondeterminism is excluded
//!
//! - *Time*: tokio's clock is paused, and advances only when every task is waiting. The clients, the store and the recorder all
//!   use it. The seed makes the store's clock run slightly fast or slow.
//! - *Threads*: each run has its own current-thread runtime, which also replaces the two threads of each client.
//! - *Owners and jitter*: they come from the client's seeded `Background`.
//! - *Faults*: each client's `Chaos` has its own generator. It draws all of a request's random numbers when the request is sent,
//!   even those that it does not need, so disabling one fault does not shift the others.
//! - *The workload*: each task has its own generator.
//! - *`select!`*: it is always `biased`, both in the core and here.
//! - *Hash maps*: their order varies between runs, so no code iterates over one where the order has an effect. The store is
//!   ordered by key, and the renewer's schedule by time.
//! - *The process ID*: it appears only in a holder's display name, and in no event.

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tenure::engine::memory::{Census, Memory};
use tenure::engine::redis::Redis;
use tenure::engine::{Engine, Mode};
use tenure::fence::Mark;
use tenure::{Background, Clock, Key, Moment, Owner, Result, Tenure, refresh_interval};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::workload::{How, LeaseEnd, Mix, Times, work};
use crate::broken::{Broken, Plot, Side};
use crate::chaos::{Chaos, Connection, Faults};
use crate::judge::{Expectations, History, LeaseId, Recorder, Verdict, Watched, What, judge};

mod handle;
pub mod votes;
pub(crate) mod workload;

/// The configuration of one simulated run.
#[derive(Clone, Copy, Debug)]
pub struct Simulation {
    seed: u64,
    broken: Option<Broken>,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// The deliberate mistake, if any.
    pub broken: Option<Broken>,
    /// The setup that the seed selected.
    pub setup: Setup,
    /// The recorded events.
    pub history: History,
    /// The history checker's verdict.
    pub verdict: Verdict,
}

impl Simulation {
    /// Creates the run for a seed, on the unmodified memory engine.
    #[must_use]
    pub fn new(seed: u64) -> Simulation {
        Simulation { seed, broken: None }
    }

    /// Adds a deliberate mistake to the run.
    #[must_use]
    pub fn broken(self, broken: Broken) -> Simulation {
        Simulation { broken: Some(broken), ..self }
    }

    /// Executes the run on a new runtime in this thread, and checks its history.
    ///
    /// # Panics
    /// If the core or the kit panics; the seed is printed then. If called inside another runtime.
    #[must_use]
    pub fn run(self) -> Report {
        let setup = Setup::of(self.seed);
        let _names_the_seed = NamesTheSeed(self);
        let history = on_a_paused_clock(async {
            let store =
                Memory::new(&Background::on_this_runtime_with(self.seed, SimClock::new(setup.store_rate)));
            let mut world =
                World::new(self.seed, setup.clone(), self.broken, SimClock::new(1000), String::new());
            for _ in 0..setup.clients {
                let background = world.background(world.next_seed());
                world.add_behind_chaos(Arc::new(store.client(&background)), background);
            }
            run(world, Arc::new(store)).await
        });
        let verdict = judge(&history, &setup.expectations(true));
        Report { seed: self.seed, broken: self.broken, setup, history, verdict }
    }

    /// Returns the command that replays this run.
    #[must_use]
    pub fn replay(&self) -> String {
        let broken = self.broken.map(|broken| format!("TENURE_SIM_BROKEN={} ", broken.name()));
        format!(
            "TENURE_SIM_SEED={} {}cargo test -p tenure-testkit --test it sim::replay -- --nocapture",
            self.seed,
            broken.unwrap_or_default()
        )
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let simulation = Simulation { seed: self.seed, broken: self.broken };
        writeln!(f, "seed {}: {:?}", self.seed, self.setup)?;
        writeln!(f, "{}", self.verdict)?;
        write!(f, "replay: {}", simulation.replay())
    }
}

/// Runs it on a runtime of its own, whose clock moves only when every task waits.
pub(crate) fn on_a_paused_clock<T>(run: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.unwrap_or_else(|error| panic!("a runtime could not be made: {error}")).block_on(run)
}

/// A panic in a run would not say which run it was.
struct NamesTheSeed(Simulation);

impl Drop for NamesTheSeed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("a simulation panicked; replay: {}", self.0.replay());
        }
    }
}

// What a seed decides before a run begins.

/// The parameters of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setup {
    /// The number of clients.
    pub clients: u32,
    /// The number of tasks per client.
    pub tasks: u32,
    /// The number of keys for which they compete.
    pub keys: u32,
    /// The TTL of their locks.
    pub term: Duration,
    /// Whether leases are renewed.
    pub renewal: bool,
    /// How fast the store's clock runs, in thousandths of the clients' clocks.
    pub store_rate: u64,
    /// How long faults are injected.
    pub storm: Duration,
    /// The faults to inject.
    pub faults: Faults,
    /// The percentage of lock attempts that read.
    pub readers: u32,
    /// If set, the last key is a semaphore with this many permits.
    pub permits: Option<u32>,
}

impl Setup {
    /// The setup of a seed.
    #[must_use]
    pub fn of(seed: u64) -> Setup {
        let mut random = StdRng::seed_from_u64(seed ^ 0x5e70_9a11);
        let term = [300, 1_000, 3_000, 10_000][random.random_range(0..4)];
        Setup {
            clients: random.random_range(2..=4),
            tasks: random.random_range(1..=3),
            keys: random.random_range(1..=2),
            term: Duration::from_millis(term),
            renewal: random.random_bool(0.8),
            store_rate: [980, 1000, 1020][random.random_range(0..3)],
            storm: Duration::from_millis(random.random_range(4_000..12_000)),
            faults: Faults::swarm(&mut random),
            // Some runs have one mode only: what happens with it must not hide behind the others.
            readers: [0, 0, 30, 75][random.random_range(0..4)],
            permits: random.random_bool(0.4).then(|| random.random_range(2..=5)),
        }
    }

    /// Returns the longest TTL to which a lease is extended.
    #[must_use]
    pub fn longest_term(&self) -> Duration {
        self.term * 2
    }

    /// Returns how long the effects of a fault can last. An acquire with an unknown outcome is undone or expires after
    /// its TTL. A queue entry lasts three refresh intervals, and so does a handoff whose notification was lost.
    #[must_use]
    pub fn settling(&self) -> Duration {
        self.longest_term() + refresh_interval(self.term) * 6 + self.faults.limit * 4
    }

    /// Returns the expectations against which the run is checked.
    #[must_use]
    pub fn expectations(&self, fifo: bool) -> Expectations {
        let refresh = refresh_interval(self.term);
        Expectations {
            // A waiter that the store cannot notify is skipped; that is no breach of the promise.
            fifo: fifo && self.faults.deaf == 0,
            term: self.longest_term(),
            refresh,
            request_limit: self.faults.limit,
            slack: refresh / 10 + Duration::from_millis(50),
            patience: self.settling() + Duration::from_millis(500) * self.clients * self.tasks,
            woken_in_vain: 0,
        }
    }
}

// The clients of a run, and the store they share.

/// The runtime's clock, or one that is a little fast or slow.
#[derive(Debug)]
pub(crate) struct SimClock {
    start: Instant,
    rate: u64,
}

impl Clock for SimClock {
    fn now(&self) -> Moment {
        // Not from zero, so that spans before the beginning do not saturate.
        let elapsed = u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX);
        Moment::from_nanos(10_000_000_000 + elapsed / 1000 * self.rate)
    }
}

impl SimClock {
    /// `rate`: in thousandths of the runtime's clock.
    pub(crate) fn new(rate: u64) -> Arc<SimClock> {
        Arc::new(SimClock { start: Instant::now(), rate })
    }
}

pub(crate) struct Client {
    number: u32,
    pub(crate) tenure: Tenure,
    /// Whether the workload has closed the client.
    is_closed: AtomicBool,
    /// One to each server.
    connections: Vec<Arc<Connection>>,
}

impl Client {
    /// Cuts the client off for a while. A client of several servers is cut off from all or from some, or it pauses.
    fn cut_off(&self, span: Duration) {
        let chance = span.as_micros();
        for (number, connection) in self.connections.iter().enumerate() {
            match chance % 3 {
                _ if self.connections.len() == 1 => connection.cut_off(span),
                0 => connection.hold_up(span),
                1 if (chance >> (number + 2)) & 1 == 0 => {}
                _ => connection.cut_off(span),
            }
        }
    }
}

/// The store, read behind the clients' backs and without changing it.
#[async_trait]
trait Store: Send + Sync {
    /// Who holds a key.
    async fn holders(&self, key: &Key) -> Vec<Owner>;
    async fn census(&self) -> Census;
    /// From here on nothing of it breaks any more.
    fn calm(&self) {}
}

#[async_trait]
impl Store for Memory {
    async fn holders(&self, key: &Key) -> Vec<Owner> {
        self.peek(key).0
    }

    async fn census(&self) -> Census {
        Memory::census(self)
    }
}

pub(crate) struct World {
    seed: u64,
    setup: Setup,
    pub(crate) mix: Mix,
    /// What the clients do wrong, or their store.
    plot: Option<Plot>,
    /// The clock of all clients.
    clock: Arc<SimClock>,
    pub(crate) recorder: Recorder,
    pub(crate) clients: Vec<Client>,
    keys: Vec<Key>,
    /// The key of the run-once job.
    job: Key,
    /// What the names of all keys begin with, where others use the same store.
    prefix: String,
    /// What the keys protect: registers that compare tokens. What each has seen.
    registers: Mutex<HashMap<Key, Mark>>,
    /// What each holder knew when its lease ended, beyond the history's events.
    pub(crate) lease_ends: Mutex<HashMap<LeaseId, LeaseEnd>>,
}

impl World {
    /// A world without clients yet.
    pub(crate) fn new(
        seed: u64,
        setup: Setup,
        broken: Option<Broken>,
        clock: Arc<SimClock>,
        prefix: String,
    ) -> World {
        let keys =
            (0..setup.keys).filter_map(|number| Key::new(format!("{prefix}key/{number}")).ok()).collect();
        let (plot, recorder) = (broken.map(Broken::plot), Recorder::new(clock.clone()));
        World {
            seed,
            setup,
            mix: Mix::default(),
            plot,
            clock,
            recorder,
            clients: Vec::new(),
            keys,
            job: Key::new(format!("{prefix}job")).expect("the prefix is that of valid keys"),
            prefix,
            registers: Mutex::default(),
            lease_ends: Mutex::default(),
        }
    }

    /// Returns every key that the workload may use.
    pub(crate) fn all_keys(&self) -> Vec<Key> {
        self.keys.iter().chain([&self.job]).cloned().collect()
    }

    /// The seed of the client that is added next.
    pub(crate) fn next_seed(&self) -> u64 {
        self.seed.wrapping_mul(1_000_003).wrapping_add(self.clients.len() as u64)
    }

    fn background(&self, seed: u64) -> Background {
        Background::on_this_runtime_with(seed, self.clock.clone())
    }

    /// Adds a client that reaches its engine through chaos.
    fn add_behind_chaos(&mut self, engine: Arc<dyn Engine>, background: Background) {
        let engine = self.broken_on(Side::Store, engine);
        let chaos = Chaos::new(engine, self.setup.faults.clone(), self.next_seed() ^ 0xc4a0_5000);
        let connections = vec![chaos.connection.clone()];
        self.add(Arc::new(chaos), background, connections);
    }

    pub(crate) fn add(
        &mut self,
        engine: Arc<dyn Engine>,
        background: Background,
        connections: Vec<Arc<Connection>>,
    ) {
        let number = u32::try_from(self.clients.len()).expect("a setup counts its clients in 32 bits");
        let engine = Arc::new(Watched::new(self.broken_on(Side::Client, engine), &self.recorder, number));
        self.clients.push(Client {
            number,
            tenure: Tenure::with_background(engine, background),
            is_closed: AtomicBool::new(false),
            connections,
        });
    }

    pub(crate) fn broken_on(&self, side: Side, engine: Arc<dyn Engine>) -> Arc<dyn Engine> {
        match &self.plot {
            Some(plot) => plot.wrap_on(side, engine),
            None => engine,
        }
    }
}

// The course of a run: storm, settling, calm, a dead waiter, and the end.

/// How often the store is asked behind the clients' backs.
const AUDIT: Duration = Duration::from_millis(40);
/// How long tasks work when nothing is broken any more.
const CALM: Duration = Duration::from_secs(4);
/// The client number of events that belong to no client.
pub(crate) const NOBODY: u32 = u32::MAX;

async fn run(world: World, store: Arc<dyn Store>) -> History {
    let setup = world.setup.clone();
    let world = Arc::new(world);
    let times = Times::starting_now(setup.storm, setup.settling(), CALM);

    let auditor = tokio::spawn(audit(world.clone(), store.clone()));
    let weather = tokio::spawn(partition(world.clone()));
    let mut tasks = Vec::new();
    for client in 0..setup.clients {
        for task in 0..setup.tasks {
            tasks.push(tokio::spawn(work(world.clone(), client, task, times)));
        }
    }
    sleep_until(times.storm_ends).await;
    weather.abort();
    store.calm();
    for connection in world.clients.iter().flat_map(|client| &client.connections) {
        connection.calm();
    }
    sleep_until(times.calm_begins).await;
    world.recorder.record_plain(NOBODY, What::Calm);
    let patience = setup.expectations(true).patience + Duration::from_secs(1);
    sleep_until(times.ends).await;
    for mut task in tasks {
        // What does not end in time is an attempt without an end, which the judge finds.
        match timeout(patience, &mut task).await {
            Ok(Err(failed)) if failed.is_panic() => std::panic::resume_unwind(failed.into_panic()),
            Ok(_) => {}
            Err(_) => task.abort(),
        }
    }
    let left = finale(&world, patience).await;
    let at_rest = setup.settling() + setup.longest_term();
    // Twice: with the clients open, nothing may keep anything alive; closed, nothing may be left.
    sleep(at_rest).await;
    take_stock(&world, &*store).await;
    for client in world.clients.iter().filter(|client| Some(client.number) != left) {
        // An error means that a request was still in flight; the census shows whether that matters.
        let _ = client.tenure.clone().close().await;
    }
    take_stock(&world, &*store).await;
    auditor.abort();
    world.recorder.history()
}

async fn take_stock(world: &World, store: &dyn Store) {
    let Census { holders, waiters, listeners, .. } = store.census().await;
    world.recorder.record_plain(NOBODY, What::End { holders, waiters, listeners });
}

/// Records the holders of each key periodically.
async fn audit(world: Arc<World>, store: Arc<dyn Store>) {
    let mut last = vec![(Vec::new(), 0); world.keys.len()];
    loop {
        sleep(AUDIT).await;
        for (key, (seen, age)) in world.keys.iter().zip(&mut last) {
            let asked = world.recorder.now();
            let holders = store.holders(key).await;
            *age += 1;
            // Unchanged holders are recorded again only now and then.
            if !holders.is_empty() && (*seen != holders || *age >= 10) {
                *age = 0;
                world.recorder.record_since(asked, NOBODY, key, What::Seen { holders: holders.clone() });
            }
            *seen = holders;
        }
    }
}

/// Cuts clients off for a while, some for longer than their terms.
async fn partition(world: Arc<World>) {
    let mut random = StdRng::seed_from_u64(world.seed ^ 0x0b10_3000);
    let most = (world.setup.term * 3).min(Duration::from_secs(6));
    if !world.setup.faults.partitions {
        return;
    }
    loop {
        sleep(Duration::from_millis(random.random_range(200..3_000))).await;
        let client = random.random_range(0..world.clients.len());
        let span = most.mul_f64(random.random_range(0.0..1.0));
        world.clients[client].cut_off(span);
    }
}

/// A waiter dies at the head of a queue, and the next one must still be served. Returns the client that died.
async fn finale(world: &Arc<World>, patience: Duration) -> Option<u32> {
    let [holder, victim, next, ..] = world.clients.as_slice() else { return None };
    let key = Key::new(format!("{}finale", world.prefix)).ok()?;
    let held = world.acquire(holder, &key, Mode::Exclusive, How::Within(patience)).await?;
    let pause = refresh_interval(world.setup.term) / 4;
    let dying = wait_in_task(world, victim, &key);
    held.during(sleep(pause)).await;
    let mut waiting = wait_in_task(world, next, &key);
    held.during(sleep(pause)).await;
    victim.connections.iter().for_each(|connection| connection.die());
    world.recorder.record_plain(victim.number, What::Died);
    held.during(sleep(pause)).await;
    held.release().await;
    if timeout(patience, &mut waiting).await.is_err() {
        waiting.abort();
    }
    dying.abort();
    Some(victim.number)
}

fn wait_in_task(world: &Arc<World>, client: &Client, key: &Key) -> tokio::task::JoinHandle<()> {
    let (world, number, key) = (world.clone(), client.number as usize, key.clone());
    tokio::spawn(async move {
        let held = world.acquire(&world.clients[number], &key, Mode::Exclusive, How::Wait).await;
        if let Some(held) = held {
            held.during(sleep(Duration::from_millis(5))).await;
            held.release().await;
        }
    })
}

// The same on a real server, in real time: chance comes in, so a seed decides what is tried, and not what comes of it.

/// Shorter than in virtual time, where waiting costs nothing.
const TERM: Duration = Duration::from_secs(1);
const STORM: Duration = Duration::from_secs(4);
const REQUEST_LIMIT: Duration = Duration::from_millis(250);
/// The clients' clocks, in thousandths: to them the server's is a little fast, as far as is allowed for.
const RATE: u64 = 985;
/// How long the census is retried.
const PATIENCE: Duration = Duration::from_secs(5);

/// The server, asked by a client of its own.
struct Server {
    redis: Redis,
    /// What all keys of the run begin with.
    prefix: String,
}

#[async_trait]
impl Store for Server {
    async fn holders(&self, key: &Key) -> Vec<Owner> {
        let view = self.redis.look(key).await;
        view.map(|view| view.holders.iter().filter_map(|holder| holder.owner).collect()).unwrap_or_default()
    }

    async fn census(&self) -> Census {
        let asked = tokio::time::Instant::now();
        loop {
            match self.redis.list(&self.prefix, None).await {
                Ok(page) => return Census { holders: page.keys.len(), ..Census::default() },
                Err(error) => assert!(asked.elapsed() < PATIENCE, "what is left cannot be seen: {error}"),
            }
        }
    }
}

impl Setup {
    /// Returns the setup of a seed for a run on a real server. It is adapted to `broken`, because some mistakes show only
    /// under specific conditions.
    #[must_use]
    pub fn live(seed: u64, broken: Option<Broken>) -> Setup {
        let mut setup = Setup { term: TERM, storm: STORM, store_rate: 1000, ..Setup::of(seed) };
        setup.faults.limit = REQUEST_LIMIT;
        match broken {
            // What is allowed for grows with the term, and matters to those who hold until it is over.
            Some(Broken::NoAllowance) => {
                let (term, storm) = (TERM * 5, STORM * 5);
                Setup { term, storm, renewal: false, readers: 0, permits: None, ..setup }
            }
            // Replies must be in flight for long: for part of a term, or for more than one.
            Some(Broken::ValidityAfterReply | Broken::RenewalAlwaysKept) => {
                setup.faults.limit = Duration::from_secs(2);
                let is_late = broken == Some(Broken::ValidityAfterReply);
                let (term, renewal) = if is_late { (TERM, false) } else { (TERM * 3 / 10, setup.renewal) };
                Setup { term, storm: STORM * 3, renewal, ..setup }
            }
            // The order counts only if no notification is lost.
            Some(Broken::ReadersPassWriter) => {
                setup.faults.lost_push = 0;
                Setup { clients: 4, tasks: 3, readers: 50, permits: None, ..setup }
            }
            // A hand-over grants three seconds at most, so only longer terms are shortened.
            Some(Broken::PushedGrantWithoutShortTerm) => Setup { term: TERM * 5, storm: TERM, ..setup },
            _ => setup,
        }
    }
}

/// Runs clients against a Redis server, on dedicated keys, while their requests and replies are delayed, lost and
/// duplicated. `setup` must come from [`Setup::live`].
///
/// # Errors
/// If the server cannot be reached.
pub async fn on_redis(url: &str, seed: u64, setup: Setup, broken: Option<Broken>) -> Result<Report> {
    let prefix = format!("tenure-torture/{:08x}/", rand::rng().random::<u32>());
    let options = Redis::options(url)?;
    let mut world = World::new(seed, setup.clone(), broken, SimClock::new(RATE), prefix.clone());
    for _ in 0..setup.clients {
        // Other runs use the same server, perhaps with the same seed, so owners must not come from it.
        let background = world.background(rand::random());
        let engine = Arc::new(options.clone().connect(&background).await?);
        world.add_behind_chaos(engine, background);
    }
    let redis = options.connect(&Background::on_this_runtime(rand::random())).await?;
    let history = run(world, Arc::new(Server { redis, prefix })).await;
    // A notification that chaos loses, or that comes after its term, counts as one without a listener: the client releases such a
    // grant, and the next waiter gets it.
    let in_time = setup.faults.late_push == 0 || setup.faults.limit / 2 < refresh_interval(setup.term) * 3;
    let expected = setup.expectations(setup.faults.lost_push == 0 && in_time);
    // By the clients' clocks a little less of it passes.
    let expected = Expectations { request_limit: setup.faults.limit * 9 / 10, ..expected };
    let verdict = judge(&history, &expected);
    Ok(Report { seed, broken, setup, history, verdict })
}
