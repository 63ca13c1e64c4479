//! The workload of the simulators: what tasks acquire, and what they do with a lease.
//!
//! A call that the run's [`Mix`] leaves out draws no random number, so adding a call does not change the runs without
//! it.

mod jobs;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt, SeedableRng};
use tenure::engine::{Mode, Released};
use tenure::fence::FenceError;
use tenure::{Error, ErrorKind, Key, Lease, Lock, LossCause};
use tokio::time::{Instant, sleep};

pub use self::jobs::JobRuns;
pub(super) use super::handle::How;
use super::handle::{Attempted, Handle, Primitive};
use super::world::{Client, World};
use crate::judge::{Annotation, Attempt, LeaseId, Outcome, What};

/// The longest step of work under a lease, unless the [`Mix`] or a storm makes it longer.
const SHORT_WORK: Duration = Duration::from_millis(60);

/// The pace of the tasks, and the calls that they make in addition to those of locks. Shares are percentages.
#[derive(Clone, Debug)]
pub struct Mix {
    /// The longest pause between two attempts of a task.
    pub pause: Duration,
    /// The longest pause in the settling phase, in which attempts reveal little.
    pub settling_pause: Duration,
    /// The longest usual step of work under a lease while faults are injected.
    pub work: Duration,
    /// The probability that a lease is used for longer than its TTL instead.
    pub long_work: f64,
    /// The share of attempts that are turned into tries.
    pub tries: u32,
    /// The share of exclusive attempts that campaign in an election.
    pub elections: u32,
    /// The share of attempts that acquire all keys as a lock set.
    pub sets: u32,
    /// The share of attempts that run a job once per tick.
    pub jobs: u32,
    /// Whether the job repeats a run that failed.
    pub retry_failed: bool,
    /// The TTLs from which each attempt chooses. If there are none, it has the TTL of the run.
    pub ttls: Vec<Duration>,
}

impl Default for Mix {
    fn default() -> Mix {
        Mix {
            pause: Duration::from_millis(150),
            settling_pause: Duration::from_secs(2),
            work: SHORT_WORK,
            long_work: 0.3,
            tries: 0,
            elections: 0,
            sets: 0,
            jobs: 0,
            retry_failed: false,
            ttls: Vec::new(),
        }
    }
}

fn happens(percent: u32, random: &mut StdRng) -> bool {
    percent > 0 && random.random_range(0..100) < percent
}

fn part_of(whole: Duration, random: &mut StdRng) -> Duration {
    whole.mul_f64(random.random_range(0.0..1.0))
}

/// The phases of a run: faults are injected, their effects end, and the tasks work undisturbed.
#[derive(Clone, Copy)]
pub struct Times {
    /// When the faults stop.
    pub storm_ends: Instant,
    /// When their effects have ended.
    pub calm_begins: Instant,
    /// When the tasks stop.
    pub ends: Instant,
}

impl Times {
    /// Returns the times of phases that have these lengths.
    pub fn starting_now(storm: Duration, settling: Duration, calm: Duration) -> Times {
        let storm_ends = Instant::now() + storm;
        let calm_begins = storm_ends + settling;
        Times { storm_ends, calm_begins, ends: calm_begins + calm }
    }

    fn storm(&self) -> bool {
        Instant::now() < self.storm_ends
    }

    fn pause(&self, mix: &Mix, random: &mut StdRng) -> Duration {
        let settling = !self.storm() && Instant::now() < self.calm_begins;
        let longest = if settling { mix.settling_pause } else { mix.pause };
        Duration::from_micros(random.random_range(0..u64::try_from(longest.as_micros()).unwrap_or(u64::MAX)))
    }
}

/// What a holder knew when its lease ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseEnd {
    /// It was notified of a loss.
    Lost(LossCause),
    /// The lease was held when its release began.
    Held,
}

impl World {
    /// Chooses the mode for a key. It draws a random number only if there is a choice.
    fn mode(&self, key: usize, random: &mut StdRng) -> Mode {
        match self.setup.permits.filter(|_| key + 1 == self.keys.len()) {
            Some(of) => Mode::Permits { take: random.random_range(1..=of), of },
            None if happens(self.setup.readers, random) => Mode::Shared,
            None => Mode::Exclusive,
        }
    }

    /// Chooses the TTL of an attempt. It draws a random number only if the run mixes TTLs.
    fn ttl(&self, random: &mut StdRng) -> Duration {
        self.mix.ttls.choose(random).copied().unwrap_or(self.setup.term)
    }

    fn lock(&self, client: &Client, key: &Key, mode: Mode, ttl: Duration) -> Lock {
        let lock = match mode {
            Mode::Exclusive => client.tenure.mutex(key),
            Mode::Shared => client.tenure.rw_lock(key).read_lock(),
            Mode::Permits { take, of } => client.tenure.semaphore(key, of).permits(take),
        };
        lock.ttl(ttl).renewal(self.setup.renewal)
    }

    /// Acquires a key as `how` says, and records the outcome.
    pub(super) async fn acquire(
        &self,
        client: &Client,
        key: &Key,
        mode: Mode,
        ttl: Duration,
        how: How,
    ) -> Option<Held<'_>> {
        let entry = self.begin_attempt(client, key, mode);
        let attempted = Primitive::Lock(self.lock(client, key, mode, ttl)).acquire(how).await;
        entry.end_attempt(attempted)
    }

    async fn campaign(&self, client: &Client, key: &Key, ttl: Duration, how: How) -> Option<Held<'_>> {
        let entry = self.begin_attempt(client, key, Mode::Exclusive);
        let election = client.tenure.election(key).ttl(ttl);
        entry.end_attempt(Primitive::Election(election).acquire(how).await)
    }

    fn begin_attempt(&self, client: &Client, key: &Key, mode: Mode) -> Entry<'_> {
        let entry =
            Entry { world: self, client: client.number, key: key.clone(), id: self.recorder.next_id() };
        entry.record(What::AcquireBegins { attempt: entry.id, mode });
        entry
    }

    fn outcome(&self, attempt: Attempt, error: &Error) -> Outcome {
        use ErrorKind::{Closed, Lost, TimedOut, Unavailable};
        if !matches!(error.kind(), Unavailable | TimedOut | Lost | Closed)
            && self.recorder.reports_permanent_errors()
        {
            self.recorder.annotate(Annotation::PermanentError { attempt });
        }
        if error.is_timed_out() {
            Outcome::TimedOut
        } else if error.may_have_taken_effect() {
            Outcome::Unknown(error.to_string())
        } else {
            Outcome::Failed(error.to_string())
        }
    }

    /// Acquires all keys as one lock set, works, and releases them.
    async fn use_set(&self, client: &Client, random: &mut StdRng) {
        let modes: Vec<Mode> = (0..self.keys.len()).map(|number| self.mode(number, random)).collect();
        let wanted = || self.keys.iter().zip(modes.iter().copied());
        let attempts: Vec<_> = wanted().map(|(key, mode)| self.begin_attempt(client, key, mode)).collect();
        let locks = client
            .tenure
            .lock_set(wanted().map(|(key, mode)| self.lock(client, key, mode, self.ttl(random))));
        let set = match locks.acquire_within(part_of(self.setup.term * 3, random)).await {
            Ok(set) => set,
            Err(error) => {
                for attempt in attempts {
                    attempt.end_attempt(Err(error.clone()));
                }
                return;
            }
        };
        // The keys are sorted, like the leases of a set.
        let held: Vec<_> = attempts
            .into_iter()
            .zip(set.leases())
            .map(|(attempt, lease)| (attempt.acquired(lease), lease))
            .collect();
        let span = part_of(self.mix.work, random);
        futures_util::future::join_all(held.iter().map(|(entry, lease)| entry.during(lease, sleep(span))))
            .await;
        for (entry, lease) in &held {
            entry.begin_release(lease);
        }
        let entries: Vec<_> = held.into_iter().map(|(entry, _)| entry).collect();
        // `WasLost` does not say which of the leases was lost.
        let answer = set.release().await.ok().filter(|answer| *answer == Released::Released);
        for entry in entries {
            entry.record(What::ReleaseEnds { lease: entry.id, answer });
        }
    }
}

/// Records the events of one attempt or one lease.
struct Entry<'a> {
    world: &'a World,
    client: u32,
    key: Key,
    /// The [`Attempt`] or the [`LeaseId`].
    id: LeaseId,
}

impl<'a> Entry<'a> {
    fn record(&self, what: What) {
        self.world.recorder.record(self.client, &self.key, what);
    }

    fn end_attempt(self, attempted: Attempted) -> Option<Held<'a>> {
        match attempted.unwrap_or_else(|error| Err(self.world.outcome(self.id, &error))) {
            Ok(handle) => Some(Held { entry: self.acquired(handle.lease()), handle }),
            Err(outcome) => {
                self.record(What::AcquireEnds { attempt: self.id, outcome });
                None
            }
        }
    }

    /// Turns the entry of an attempt into that of its lease.
    fn acquired(self, lease: &Lease) -> Entry<'a> {
        let id = self.world.recorder.next_id();
        self.record(What::Acquired {
            attempt: self.id,
            lease: id,
            owner: lease.owner(),
            token: lease.token().get(),
            valid_until: lease.valid_until(),
        });
        Entry { id, ..self }
    }

    fn state_validity(&self, lease: &Lease) {
        self.record(What::Stated { lease: self.id, valid_until: lease.valid_until() });
    }

    fn note_end(&self, end: LeaseEnd) {
        self.world.lease_ends.lock().entry(self.id).or_insert(end);
    }

    /// Awaits `work`, and then records the lease's validity. Returns false if the lease was lost meanwhile.
    async fn during(&self, lease: &Lease, work: impl Future) -> bool {
        let loss = tokio::select! {
            biased;
            cause = lease.lost() => Some(cause),
            _ = work => None,
        };
        self.state_validity(lease);
        if let Some(cause) = loss {
            self.note_end(LeaseEnd::Lost(cause));
            self.record(What::ToldLost { lease: self.id });
        }
        loss.is_none()
    }

    /// The lease no longer counts, because it is about to be released or dropped.
    fn begin_release(&self, lease: &Lease) {
        if lease.is_held() {
            self.note_end(LeaseEnd::Held);
        }
        self.state_validity(lease);
        self.record(What::ReleaseBegins { lease: self.id });
    }
}

/// A lease that a task holds.
pub(super) struct Held<'a> {
    entry: Entry<'a>,
    handle: Handle,
}

impl Held<'_> {
    fn lease(&self) -> &Lease {
        self.handle.lease()
    }

    pub(super) async fn during(&self, work: impl Future) -> bool {
        self.entry.during(self.lease(), work).await
    }

    /// Writes to the protected resource with the lease's fencing token.
    fn write(&self) {
        let Entry { world, key, id, .. } = &self.entry;
        let mut registers = world.registers.lock();
        let mark = registers.entry(key.clone()).or_default();
        let token = self.lease().token();
        let entered = match mark.enter(self.lease().mode(), token) {
            // A high-water mark cannot tell which of several permit holders is stale.
            Err(FenceError::Unsupported { .. }) => return,
            entered => entered,
        };
        self.entry.record(What::Wrote { lease: *id, token: token.get(), accepted: entered.is_ok() });
        *mark = entered.unwrap_or(*mark);
    }

    /// A writer becomes a reader. `None` if that failed, in which case the key is released.
    async fn downgrade(self) -> Option<Self> {
        let Held { entry, handle: Handle::Lease(lease) } = self else { return Some(self) };
        entry.state_validity(&lease);
        let attempt = entry.world.recorder.next_id();
        entry.record(What::ConversionBegins { attempt, lease: entry.id, mode: Mode::Shared });
        let attempted = lease.downgrade().await.map(|lease| Ok(Handle::Lease(lease)));
        Entry { id: attempt, ..entry }.end_attempt(attempted)
    }

    fn begin_release(&self) {
        self.entry.begin_release(self.lease());
    }

    pub(super) async fn release(self) -> Option<Released> {
        self.begin_release();
        let answer = self.handle.release().await.ok();
        self.entry.record(What::ReleaseEnds { lease: self.entry.id, answer });
        answer
    }
}

/// Runs one task of a client, which acquires, works, writes and releases until the run ends.
pub async fn work(world: Arc<World>, client: u32, task: u32, times: Times) {
    let seed = world.seed.wrapping_mul(7919).wrapping_add(u64::from(client * 64 + task));
    let random = &mut StdRng::seed_from_u64(seed);
    let client = &world.clients[client as usize];
    let mix = &world.mix;
    while Instant::now() < times.ends {
        sleep(times.pause(mix, random)).await;
        if client.is_closed.load(Ordering::Relaxed) {
            return;
        }
        if happens(mix.jobs, random) {
            world.run_job(client, random).await;
            continue;
        }
        if happens(mix.sets, random) {
            world.use_set(client, random).await;
            continue;
        }
        let number = random.random_range(0..world.keys.len());
        let key = &world.keys[number];
        let mode = world.mode(number, random);
        let how = if happens(mix.tries, random) { How::Try } else { How::draw(random) };
        let held = if mode == Mode::Exclusive && happens(mix.elections, random) {
            world.campaign(client, key, world.ttl(random), how).await
        } else {
            world.acquire(client, key, mode, world.ttl(random), how).await
        };
        if let Some(held) = held {
            use_lease(&world, held, random, times.storm()).await;
        }
    }
}

async fn use_lease(world: &World, mut held: Held<'_>, random: &mut StdRng, stormy: bool) {
    let setup = &world.setup;
    let longest_work = if !stormy {
        SHORT_WORK
    } else if random.random_bool(world.mix.long_work) {
        // Some leases must be lost while they are in use, or their validity would not be tested.
        (setup.term * 2).min(Duration::from_secs(5))
    } else {
        world.mix.work
    };
    for _ in 0..random.random_range(1..=3) {
        let span = part_of(longest_work, random);
        let kept = if stormy && random.random_bool(0.1) {
            held.during(held.lease().extend(setup.term.mul_f64(random.random_range(0.5..2.0)))).await
        } else {
            held.during(sleep(span)).await && proclaim_sometimes(&held, random).await
        };
        if !kept {
            // A holder that ignores its loss writes late, with its old token.
            if random.random_bool(0.5) {
                sleep(part_of(setup.term, random)).await;
                held.write();
            }
            break;
        }
        if random.random_bool(0.7) {
            held.write();
        }
        // The writer continues as a reader.
        if setup.readers > 0 && held.lease().mode() == Mode::Exclusive && random.random_bool(0.3) {
            let Some(reader) = held.downgrade().await else { return };
            held = reader;
        }
    }
    if random.random_bool(0.7) {
        held.release().await;
    } else {
        held.begin_release();
    }
}

/// Lets a leader change its value. False if the lease was lost meanwhile.
async fn proclaim_sometimes(held: &Held<'_>, random: &mut StdRng) -> bool {
    match &held.handle {
        Handle::Leader(leader) if random.random_bool(0.7) => held.during(leader.proclaim("elected")).await,
        _ => true,
    }
}

/// An operator that removes the holders of a key now and then, while faults are injected.
pub async fn force_releases(world: Arc<World>, client: u32, times: Times) {
    let random = &mut StdRng::seed_from_u64(world.seed ^ 0x0f0c_ed00);
    let tenure = &world.clients[client as usize].tenure;
    let keys = world.all_keys();
    loop {
        sleep(part_of(world.setup.storm / 4, random)).await;
        if !times.storm() {
            return;
        }
        let key = &keys[random.random_range(0..keys.len())];
        if let Ok(view) = tenure.inspect(key).await {
            // After an error, the holders may or may not have been removed. The store shows which.
            let _ = tenure.force_release(key, &view.holders).await;
        }
    }
}

/// Closes a client after a delay, whatever its tasks hold or wait for.
pub async fn close_after(world: Arc<World>, client: u32, delay: Duration) {
    sleep(delay).await;
    let client = &world.clients[client as usize];
    client.is_closed.store(true, Ordering::Relaxed);
    world.recorder.record_plain(client.number, What::Fault("the client is closed".to_owned()));
    // An error means that a release was still in flight, which faults explain.
    let _ = client.tenure.clone().close().await;
}
