//! Chooses faults from the seed, injects them and heals them. Each worker and server has at most one fault at a time.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use std::{fmt, io};

use clap::ValueEnum;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tenure_lab::judge::What;
use tenure_lab::proxy::Direction;
use tenure_lab::server::Data;

use super::deployment::Server;
use super::pool::WorkerPool;
use super::{STEP, name_of};

/// A kind of fault. The variants before `All` are chosen at random. Those after it are routine operations, which are
/// performed in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Fault {
    /// Processes are paused for longer than their TTLs.
    Pause,
    /// Processes are killed and replaced.
    Kill,
    /// Connections are cut.
    Cut,
    /// Requests and replies are delayed.
    Delay,
    /// Requests are executed, but their replies are dropped.
    Swallow,
    /// Wall clocks are shifted by one hour.
    Clock,
    /// A Redis server restarts without its data, or a cluster promotes replicas that lack the last writes. This is part
    /// of `all` only on Redlock.
    Wipe,
    /// All faults above.
    All,
    /// A Redis primary is replaced in a planned failover, and then restored. Old connections stay open.
    Failover,
    /// The keys' slots migrate to other nodes of a Redis Cluster, for longer than a TTL.
    SlotMigration,
    /// Redis has no memory left.
    MemoryFull,
    /// The servers are restarted one after the other.
    RollingRestart,
    /// Each follower, or each Redlock server, is paused in turn.
    PausedNode,
    /// Each follower in turn receives the leader's writes late.
    LaggingFollower,
    /// Another server becomes the leader.
    LeaderChange,
    /// etcd reaches its storage quota, and is compacted and defragmented.
    Quota,
    /// A database and its replica swap roles, and swap back.
    Switchover,
    /// `tenure init` runs again.
    Init,
    /// The database is backed up.
    Backup,
    /// Another program keeps a write transaction open on the SQLite file.
    ForeignWrite,
    /// The workers cannot write to the SQLite file.
    DiskFull,
    /// `tenure prune --idle 0s` runs repeatedly.
    Prune,
    /// All operations that the store of --local has, from failover to prune.
    Operations,
}

impl Fault {
    /// The selected random faults, with `All` expanded.
    pub(super) fn chosen(wanted: &[Fault]) -> Vec<Fault> {
        let is_meant = |kind: &Fault| wanted.contains(kind) || wanted.contains(&Fault::All);
        Fault::value_variants().iter().copied().filter(|kind| *kind < Fault::All && is_meant(kind)).collect()
    }

    pub(super) fn is_operation(self) -> bool {
        self > Fault::All
    }

    pub(super) fn needs_proxy(self) -> bool {
        matches!(self, Fault::Cut | Fault::Delay | Fault::Swallow)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&name_of(self))
    }
}

/// The target of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    Worker(usize),
    Server(usize),
}

/// A fault that is currently in effect.
struct ActiveFault {
    kind: Fault,
    victim: Victim,
    until: Instant,
}

/// Injects random faults.
pub(super) struct Injector<'a> {
    servers: Vec<&'a dyn Server>,
    kinds: Vec<Fault>,
    random: StdRng,
    pub(super) ttl: Duration,
    restart_wait: Duration,
    active: Vec<ActiveFault>,
    next: Instant,
    /// When the restart wait after the last fault of a server ends. A further fault before then would meet no holder.
    next_on_server: Instant,
    /// How many times each fault was injected.
    pub(super) injected: BTreeMap<Fault, usize>,
}

impl<'a> Injector<'a> {
    pub(super) fn new(
        kinds: Vec<Fault>,
        seed: u64,
        ttl: Duration,
        restart_wait: Duration,
        servers: Vec<&'a dyn Server>,
    ) -> Injector<'a> {
        let random = StdRng::seed_from_u64(seed);
        let injected = kinds.iter().map(|kind| (*kind, 0)).collect();
        let next = Instant::now() + ttl / 2;
        Injector {
            servers,
            kinds,
            random,
            ttl,
            restart_wait,
            active: Vec::new(),
            next,
            next_on_server: next,
            injected,
        }
    }

    /// Heals the faults that have expired, and injects a new one if it is due.
    pub(super) fn step(&mut self, pool: &mut WorkerPool) -> io::Result<()> {
        let now = Instant::now();
        self.heal_expired(pool, now)?;
        if now < self.next {
            return Ok(());
        }
        self.next = now + self.random.random_range(self.ttl / 20..self.ttl / 4);
        let Some(kind) = self.kinds.choose(&mut self.random).copied() else { return Ok(()) };
        let is_rare = self.random.random_bool(0.1);
        let hits_server = matches!(kind, Fault::Pause | Fault::Kill | Fault::Wipe) && is_rare;
        if kind == Fault::Wipe && !is_rare {
            return Ok(());
        }
        let victim = if hits_server && !self.servers.is_empty() {
            Victim::Server(self.random.random_range(0..self.servers.len()))
        } else {
            Victim::Worker(self.worker(kind, pool))
        };
        // At most one server is faulty at a time, and no victim gets two faults.
        let is_server = |victim: Victim| matches!(victim, Victim::Server(_));
        let conflicts =
            |fault: &ActiveFault| fault.victim == victim || (is_server(victim) && is_server(fault.victim));
        // If most workers are stalled, too little happens to expose a bug.
        if self.active.iter().any(conflicts) || self.active.len() > pool.members.len() / 3 {
            return Ok(());
        }
        if is_server(victim) && now < self.next_on_server {
            return Ok(());
        }
        let duration = self.inject(kind, victim, pool)?;
        if is_server(victim) {
            self.next_on_server = now + duration + self.restart_wait;
        }
        *self.injected.entry(kind).or_default() += 1;
        self.active.push(ActiveFault { kind, victim, until: now + duration });
        Ok(())
    }

    /// Picks a worker. Pauses mostly hit a holder, because only a holder can become stale.
    fn worker(&mut self, kind: Fault, pool: &WorkerPool) -> usize {
        let any = self.random.random_range(0..pool.members.len());
        if kind != Fault::Pause || self.random.random_bool(0.2) {
            return any;
        }
        let begun = Instant::now();
        while begun.elapsed() < STEP {
            let mut from_there = (any..pool.members.len()).chain(0..any);
            if let Some(holder) = from_there.find(|worker| pool.is_holding(*worker)) {
                return holder;
            }
        }
        any
    }

    /// Injects a fault, and returns its duration.
    fn inject(&mut self, kind: Fault, victim: Victim, pool: &mut WorkerPool) -> io::Result<Duration> {
        let mut within = |from: f64, to: f64| self.ttl.mul_f64(self.random.random_range(from..to));
        let duration = match (kind, victim) {
            (Fault::Pause, Victim::Worker(_)) => within(1.05, 1.6),
            (Fault::Pause, Victim::Server(_)) => within(0.05, 0.7),
            (Fault::Kill | Fault::Wipe, Victim::Server(_)) => within(0.0, 0.5),
            (Fault::Kill, Victim::Worker(_)) => Duration::ZERO,
            _ => within(0.05, 0.7),
        };
        let record = |pool: &WorkerPool, what: String| pool.record(u32::MAX, What::Fault(what));
        match victim {
            Victim::Server(server) => {
                record(pool, format!("server {server}: {kind} for {duration:?}"));
                match kind {
                    Fault::Pause => self.servers[server].freeze()?,
                    _ => self.servers[server].crash(),
                }
            }
            Victim::Worker(worker) => {
                let number = pool.members[worker].number;
                record(pool, format!("worker {number}: {kind} for {duration:?}"));
                match (kind, &pool.members[worker].proxy) {
                    (Fault::Pause, _) => pool.pause(worker)?,
                    (Fault::Kill, _) => pool.replace(worker)?,
                    (Fault::Clock, _) => {
                        let ahead = if self.random.random_bool(0.5) { 3600 } else { -3600 };
                        pool.set_clock(worker, ahead)?;
                    }
                    (Fault::Cut, Some(proxy)) => proxy.cut(),
                    (Fault::Delay, Some(proxy)) => {
                        let late = self.ttl.mul_f64(self.random.random_range(0.0..0.1));
                        proxy.delay(Direction::Request, late);
                        proxy.delay(Direction::Reply, late);
                    }
                    (Fault::Swallow, Some(proxy)) => proxy.hold(Direction::Reply, true),
                    _ => {}
                }
            }
        }
        Ok(duration)
    }

    fn heal_expired(&mut self, pool: &WorkerPool, now: Instant) -> io::Result<()> {
        for ActiveFault { kind, victim, .. } in self.active.extract_if(.., |fault| fault.until <= now) {
            match (kind, victim) {
                (Fault::Pause, Victim::Worker(worker)) => pool.resume(worker)?,
                (Fault::Pause, Victim::Server(server)) => self.servers[server].thaw()?,
                (Fault::Kill, Victim::Server(server)) => self.servers[server].start_again(Data::Kept)?,
                (Fault::Wipe, Victim::Server(server)) => self.servers[server].start_again(Data::Dropped)?,
                (Fault::Clock, Victim::Worker(worker)) => pool.set_clock(worker, 0)?,
                (_, Victim::Worker(worker)) => {
                    if let Some(proxy) = &pool.members[worker].proxy {
                        // The withheld replies are dropped with the connection, and never arrive.
                        if kind == Fault::Swallow {
                            proxy.cut();
                        }
                        proxy.heal();
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Heals all remaining faults.
    pub(super) fn end(&mut self, pool: &WorkerPool) -> io::Result<()> {
        let last = self.active.iter().map(|fault| fault.until).max();
        last.map_or(Ok(()), |last| self.heal_expired(pool, last))
    }
}
