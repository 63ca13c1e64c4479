//! The same runs, with several servers that vote instead of one store: the real bids and rounds of
//! [`Redlock`] over servers in memory.
//!
//! Besides the faults of connections, servers crash and come back with all, old or no data, are emptied, or are replaced; their
//! clocks run a little fast or slow and disagree by seconds, one of them sometimes by an hour; and clients pause, so that what
//! they send and receive comes late.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tenure::engine::memory::Census;
use tenure::engine::redis::redlock::Redlock;
use tenure::engine::redis::redlock::protocol::{
    AHEAD, Bid, Held, REMEMBERED, Return, Says, Silent, Voter, Votes, silence,
};
use tenure::engine::{Engine, Holder, Mode, Page};
use tenure::{Background, Error, ErrorKind, Key, Owner, Result, Tenure};
use tokio::time::{Instant, sleep, timeout};

use super::{Client, Setup, SimClock, Store, Weather, World, on_a_paused_clock, run};
use crate::broken::Broken;
use crate::chaos::ChaosVoter;
use crate::judge::{Expectations, History, Recorder, Verdict, Watched, judge};

/// One run, to be made.
#[derive(Clone, Copy, Debug)]
pub struct Voting {
    seed: u64,
    wrong: Option<Wrong>,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    voting: Voting,
    setup: VoteSetup,
    /// What happened.
    pub history: History,
    /// Whether it was sound.
    pub verdict: Verdict,
}

/// One of the simulated servers by itself, to be compared with a real one.
#[must_use]
pub fn voter(longest_term: Duration) -> Arc<dyn Voter> {
    Arc::new(Node::new(Duration::ZERO, 1000, longest_term, REMEMBERED, None))
}

impl Voting {
    /// The run of a seed, with the rule as it is.
    #[must_use]
    pub fn new(seed: u64) -> Voting {
        Voting { seed, wrong: None }
    }

    /// The same with a mistake.
    #[must_use]
    pub fn wrong(self, wrong: Wrong) -> Voting {
        Voting { wrong: Some(wrong), ..self }
    }

    /// Runs it, on a runtime of its own in this thread, and judges it.
    ///
    /// # Panics
    /// If the core or the kit panics. If called inside another runtime.
    #[must_use]
    pub fn run(self) -> Report {
        let setup = VoteSetup::of(self.seed);
        let expectations = setup.expectations();
        let world = setup.clone();
        let history =
            on_a_paused_clock(async move { run(self.seed, world.build(self.seed, self.wrong)).await });
        let verdict = judge(&history, &expectations);
        Report { voting: self, setup, history, verdict }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Voting { seed, wrong } = self.voting;
        writeln!(f, "seed {seed}: {:?}", self.setup)?;
        writeln!(f, "{}", self.verdict)?;
        let wrong = wrong.map(|wrong| format!("TENURE_SIM_BROKEN={wrong:?} ")).unwrap_or_default();
        write!(
            f,
            "replay: TENURE_SIM_SEED={seed} {wrong}cargo test -p tenure-testkit --test it votes::replay -- --nocapture"
        )
    }
}

// The servers that vote, the connections to them, and the faults of both.

/// What a seed decides before a run begins.
#[derive(Clone, Debug)]
struct VoteSetup {
    common: Setup,
    /// The clock of each server: how far it is ahead, and how fast it runs, in thousandths.
    clocks: Vec<(Duration, u64)>,
    /// For how long they remember the last ballot of a key.
    remembered: Duration,
    /// What they know after a crash; `None`: none crashes.
    crash: Option<Crash>,
    /// For how long they have been up when they are first asked; `None`: they vote from the beginning.
    up: Option<Duration>,
}

impl VoteSetup {
    fn of(seed: u64) -> VoteSetup {
        let mut common = Setup::of(seed);
        (common.readers, common.permits) = (0, None);
        // Waiters poll, which makes long runs expensive.
        common.term = common.term.min(Duration::from_secs(3));
        common.storm = common.storm.min(Duration::from_secs(7));
        let mut random = StdRng::seed_from_u64(seed ^ 0x0b01_7e50);
        let count = if random.random_bool(0.6) { 3 } else { 5 };
        let apart = [0, 500, 8_000][random.random_range(0..3)];
        // All alike, as fast or slow as is allowed for, or each its own.
        let rates = [980..=980, 1020..=1020, 980..=1020][random.random_range(0..3)].clone();
        let clock = |_| {
            let ahead = Duration::from_millis(random.random_range(0..=apart));
            (ahead, random.random_range(rates.clone()))
        };
        let mut clocks: Vec<(Duration, u64)> = (0..count).map(clock).collect();
        if random.random_bool(0.1) {
            clocks[0].0 += Duration::from_secs(3600);
        }
        let crashes = [None, None, Some(Crash::Kept), Some(Crash::Old), Some(Crash::Wiped)];
        // So short that it ends within a run, and above what the clocks may disagree by.
        let remembered = Duration::from_secs([11, 3600][random.random_range(0..2)]);
        let mut crash = crashes[random.random_range(0..crashes.len())];
        if random.random_bool(0.4) {
            crash = Some([Crash::Emptied, Crash::Replaced][random.random_range(0..2)]);
        }
        let up = [None, Some(1), Some(25), Some(3600)][random.random_range(0..4)];
        VoteSetup { common, clocks, remembered, crash, up: up.map(Duration::from_secs) }
    }

    fn expectations(&self) -> Expectations {
        let common = self.common.expectations(false);
        // A client that died during its claim blocks the key for a term.
        let patience = self.common.term + Duration::from_secs(6);
        Expectations { patience, ..common }
    }

    fn build(self, seed: u64, wrong: Option<Wrong>) -> World {
        let VoteSetup { mut common, clocks, remembered, crash, up } = self;
        // These show only where a hold lasts to the end of its term.
        common.renewal &= !matches!(wrong, Some(Wrong::ValidityAfterReply | Wrong::NoAllowance));
        let longest_term = common.longest_term();
        let node = |(ahead, rate)| Arc::new(Node::new(ahead, rate, longest_term, remembered, wrong));
        let nodes: Arc<[Arc<Node>]> = clocks.into_iter().map(node).collect();
        up.into_iter().for_each(|up| nodes.iter().for_each(|node| node.is_new(up)));
        let clock = SimClock::of_clients();
        let recorder = Recorder::new(clock.clone());
        let clients = (0..common.clients).map(|number| {
            let own_seed = seed.wrapping_mul(1_000_003).wrapping_add(u64::from(number));
            let background = Background::on_this_runtime_with(own_seed, clock.clone());
            let connection = |(number, node): (usize, &Arc<Node>)| {
                let seed = own_seed ^ 0xc4a0_5000 ^ ((number as u64) << 40);
                ChaosVoter::new(node.clone(), common.faults.clone(), seed)
            };
            let connections = Connections(nodes.iter().enumerate().map(connection).collect());
            let voter = |connection: &ChaosVoter| as_seen_by(connection.clone(), wrong);
            let voters = connections.0.iter().map(voter).collect();
            let engine: Arc<dyn Engine> = Arc::new(Redlock::over(voters, longest_term, &background));
            let engine = match wrong {
                Some(Wrong::ValidityAfterReply) => Broken::ValidityAfterReply.plot().wrap(engine),
                Some(Wrong::NoAllowance) => Broken::NoAllowance.plot().wrap(engine),
                _ => engine,
            };
            let engine = Arc::new(Watched::new(engine, &recorder, number));
            Client {
                number,
                tenure: Tenure::with_background(engine, background),
                chaos: Arc::new(connections),
            }
        });
        let clients = clients.collect();
        let breaking = tokio::spawn(break_servers(nodes.clone(), crash, wrong, common.term, seed));
        let store = Servers { nodes, crash, breaking: Mutex::new(Some(breaking.abort_handle())) };
        World::of(common, recorder, Arc::new(store), clients)
    }
}

fn as_seen_by(connection: ChaosVoter, wrong: Option<Wrong>) -> Arc<dyn Voter> {
    match wrong {
        Some(wrong) => Arc::new(WrongVoter { inner: Arc::new(connection), wrong, rounds: Mutex::default() }),
        None => Arc::new(connection),
    }
}

/// One client's connections to all servers.
struct Connections(Vec<ChaosVoter>);

impl Weather for Connections {
    fn calm(&self) {
        self.0.iter().for_each(ChaosVoter::calm);
    }

    /// The client is cut off from all servers or from some, or it pauses.
    fn cut_off(&self, span: Duration) {
        let chance = span.as_micros();
        for (number, connection) in self.0.iter().enumerate() {
            match chance % 3 {
                0 => connection.hold_up(span),
                1 if (chance >> (number + 2)) & 1 == 1 => connection.cut_off(span),
                1 => {}
                _ => connection.cut_off(span),
            }
        }
    }

    fn die(&self) {
        self.0.iter().for_each(ChaosVoter::die);
    }
}

struct Servers {
    nodes: Arc<[Arc<Node>]>,
    crash: Option<Crash>,
    breaking: Mutex<Option<tokio::task::AbortHandle>>,
}

#[async_trait]
impl Store for Servers {
    /// The owner that holds the key on a majority; and any owner that a server has again after its final release there.
    async fn holders(&self, key: &Key) -> Vec<Owner> {
        let all: Vec<Option<Owner>> = self.nodes.iter().map(|node| node.holder(key)).collect();
        let mut holders = Vec::new();
        for (node, owner) in self.nodes.iter().zip(&all) {
            let Some(owner) = *owner else { continue };
            let on = all.iter().flatten().filter(|other| **other == owner).count();
            if (on > self.nodes.len() / 2 || node.has_released(owner)) && !holders.contains(&owner) {
                holders.push(owner);
            }
        }
        holders
    }

    async fn census(&self) -> Census {
        Census { holders: self.nodes.iter().map(|node| node.held()).sum(), ..Census::default() }
    }

    fn calm(&self) {
        let breaking = self.breaking.lock().unwrap_or_else(std::sync::PoisonError::into_inner).take();
        breaking.into_iter().for_each(|breaking| breaking.abort());
        for node in self.nodes.iter().filter(|node| node.is_down()) {
            node.start(self.crash.unwrap_or(Crash::Kept));
        }
    }
}

/// Servers crash and start again. With [`Wrong::ClocksStep`] their clocks are set forward instead.
async fn break_servers(
    nodes: Arc<[Arc<Node>]>,
    crash: Option<Crash>,
    wrong: Option<Wrong>,
    term: Duration,
    seed: u64,
) {
    let mut random = StdRng::seed_from_u64(seed ^ 0x00c4_a540);
    let mut replaced = None::<Instant>;
    loop {
        sleep(Duration::from_millis(random.random_range(300..3_000))).await;
        // From one to a majority, at once; or all.
        let most = if random.random_bool(0.3) { nodes.len() } else { nodes.len() / 2 + 1 };
        let (first, mut count) = (random.random_range(0..nodes.len()), random.random_range(1..=most));
        let crash = match crash {
            // No more than a minority within a term; the others are started again meanwhile.
            Some(Crash::Replaced) if replaced.is_some_and(|at| at.elapsed() < term * 3) => Some(Crash::Wiped),
            Some(Crash::Replaced) => {
                replaced = Some(Instant::now());
                count = count.min(nodes.len() / 2);
                crash
            }
            crash => crash,
        };
        let hit: Vec<&Arc<Node>> = nodes.iter().cycle().skip(first).take(count).collect();
        let span = random.random_range(0.0..1.0);
        match (crash, wrong) {
            (_, Some(Wrong::ClocksStep)) => hit.iter().for_each(|node| node.step(term.mul_f64(span * 2.0))),
            (Some(crash), _) => {
                hit.iter().for_each(|node| node.stop());
                sleep(Duration::from_secs(1).mul_f64(span * span)).await;
                hit.iter().for_each(|node| node.start(crash));
            }
            (None, _) => return,
        }
        nodes.iter().for_each(|node| node.save());
    }
}

// One of several servers that vote, in memory: the rule of `lua/vote*.lua`, step by step.

/// What every clock shows about when a run begins, in microseconds.
const EPOCH: u64 = 1_700_000_000_000_000;

/// What a server still knows when it starts again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Crash {
    /// All.
    Kept,
    /// What it knew a while ago.
    Old,
    /// Nothing.
    Wiped,
    /// Nothing, and without a restart: it was flushed.
    Emptied,
    /// Nothing: it is another server, which has been up for long.
    Replaced,
}

struct Node {
    started: Instant,
    /// How fast its clock runs, in thousandths.
    rate: u64,
    longest_term: Duration,
    /// For how long it keeps the last ballot of a key.
    remembered: Duration,
    wrong: Option<Wrong>,
    state: Mutex<State>,
}

struct State {
    /// How far its clock is ahead, in microseconds.
    ahead: u64,
    down: bool,
    data: Data,
    /// What it knew a while ago.
    saved: Data,
    /// When it was started, and whether `INFO` tells that it has lost something since.
    born: u64,
    lost: bool,
    /// Since when it knows which run it is; `None`: it was not asked yet.
    mark: Option<u64>,
    /// It takes no ballot up to this one, and does not vote before that time.
    minimum: u64,
    ready: u64,
    /// Owners whose final release came here: none of them may be granted anything again.
    gone: BTreeSet<Owner>,
}

#[derive(Clone, Default)]
struct Data {
    locks: BTreeMap<Key, Lock>,
    /// The greatest ballot of each key, and when that is forgotten.
    last: BTreeMap<Key, (u64, u64)>,
}

#[derive(Clone)]
struct Lock {
    owner: Owner,
    ballot: u64,
    until: u64,
}

impl Node {
    fn new(
        ahead: Duration,
        rate: u64,
        longest_term: Duration,
        remembered: Duration,
        wrong: Option<Wrong>,
    ) -> Node {
        let state = State {
            ahead: micros(ahead),
            down: false,
            data: Data::default(),
            saved: Data::default(),
            born: EPOCH,
            lost: false,
            mark: Some(0),
            minimum: 0,
            ready: 0,
            gone: BTreeSet::new(),
        };
        Node { started: Instant::now(), rate, longest_term, remembered, wrong, state: Mutex::new(state) }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn clock(&self, state: &State) -> u64 {
        EPOCH + state.ahead + micros(self.started.elapsed()) / 1000 * self.rate
    }

    fn is(&self, wrong: Wrong) -> bool {
        self.wrong == Some(wrong)
    }

    /// Remembers what it knows now, for a crash that loses the rest.
    fn save(&self) {
        let mut state = self.lock();
        state.saved = state.data.clone();
    }

    fn stop(&self) {
        self.lock().down = true;
    }

    fn is_down(&self) -> bool {
        self.lock().down
    }

    /// Makes it a server that has been up for this long and has had no request yet.
    fn is_new(&self, up: Duration) {
        let mut state = self.lock();
        (state.born, state.mark) = (self.clock(&state) - micros(up), None);
    }

    /// It starts again, as another run: it may have forgotten what it granted.
    fn start(&self, crash: Crash) {
        let mut state = self.lock();
        let now = self.clock(&state);
        match crash {
            Crash::Kept => {}
            Crash::Old => state.data = state.saved.clone(),
            Crash::Wiped | Crash::Emptied | Crash::Replaced => state.data = Data::default(),
        }
        match crash {
            Crash::Emptied => state.lost = true,
            Crash::Replaced => (state.born, state.lost) = (now - micros(Duration::from_secs(3600)), false),
            _ => (state.born, state.lost) = (now, false),
        }
        (state.down, state.mark) = (false, None);
    }

    /// On the first request after a start, the server begins its silence.
    fn begin(&self, state: &mut State, now: u64) {
        let silence = match self.wrong {
            Some(Wrong::NoSilence) => Duration::ZERO,
            Some(Wrong::ShortSilence) => self.longest_term / 8,
            _ => silence(self.longest_term),
        };
        (state.mark, state.minimum, state.ready) = (Some(now), now + micros(AHEAD), now + micros(silence));
    }

    /// Its clock is set forward.
    fn step(&self, span: Duration) {
        self.lock().ahead += micros(span);
    }

    /// The holder of a key on this server.
    fn holder(&self, key: &Key) -> Option<Owner> {
        let state = self.lock();
        let now = self.clock(&state);
        let votes = !state.down && state.mark.is_some() && now >= state.ready;
        state.data.locks.get(key).filter(|lock| votes && lock.until > now).map(|lock| lock.owner)
    }

    /// Whether an owner's final release came here.
    fn has_released(&self, owner: Owner) -> bool {
        self.lock().gone.contains(&owner)
    }

    /// How many holds this server has.
    fn held(&self) -> usize {
        let state = self.lock();
        let now = self.clock(&state);
        state.data.locks.values().filter(|lock| lock.until > now).count()
    }

    /// The state, if it runs, and the time.
    fn awake(&self) -> Result<(MutexGuard<'_, State>, u64)> {
        let mut state = self.lock();
        if state.down {
            return Err(Error::new(ErrorKind::Unavailable, "the server does not run"));
        }
        let now = self.clock(&state);
        if state.mark.is_none() {
            self.begin(&mut state, now);
        }
        Ok((state, now))
    }

    /// The greatest ballot of a key. What was forgotten is older than all that it stands for.
    fn last_of(&self, state: &State, key: &Key, now: u64) -> u64 {
        let known = state.data.last.get(key).filter(|(_, until)| *until > now).map_or(0, |(last, _)| *last);
        known.max(state.minimum).max(now - micros(self.remembered) + micros(AHEAD))
    }

    fn vote(&self, state: &mut State, now: u64, bid: &Bid) -> Says {
        if now < state.ready {
            return Says::Silent { remaining: Duration::from_micros(state.ready - now) };
        }
        let held = state.data.locks.get(&bid.key).filter(|lock| lock.until > now).cloned();
        let mine = held.as_ref().filter(|lock| lock.owner == bid.owner);
        match (&held, mine) {
            (Some(other), None) => {
                let (remaining, holder) = (Duration::from_micros(other.until - now), None);
                return Says::Held { remaining, holder };
            }
            (None, None) if bid.again => return Says::Held { remaining: Duration::ZERO, holder: None },
            _ => {}
        }
        if mine.is_some_and(|lock| lock.ballot == bid.ballot) {
            return Says::Yes;
        }
        let last = self.last_of(state, &bid.key, now);
        if bid.ballot < last || (bid.ballot == last && !self.is(Wrong::SameBallotTwice)) {
            return Says::Old { last };
        }
        if bid.ballot > now + micros(AHEAD) {
            return Says::Far;
        }
        let until = mine.filter(|_| bid.again).map_or(now + micros(bid.term), |lock| lock.until);
        state.data.locks.insert(bid.key.clone(), Lock { owner: bid.owner, ballot: bid.ballot, until });
        if !self.is(Wrong::BallotForgotten) {
            let forgotten = now + micros(self.remembered);
            state.data.last.insert(bid.key.clone(), (bid.ballot, forgotten));
        }
        Says::Yes
    }

    fn renew_one(&self, state: &mut State, now: u64, held: &Held) -> Option<Duration> {
        let (ballot, until) = (held.ballot.unwrap_or(0), now + micros(held.term));
        let there = state.data.locks.get_mut(&held.key).filter(|lock| lock.until > now);
        if self.is(Wrong::RenewalOverwrites) || (there.is_none() && self.is(Wrong::RenewalRecreates)) {
            state.data.locks.insert(held.key.clone(), Lock { owner: held.owner, ballot, until });
            return Some(held.term);
        }
        let lock = there.filter(|lock| lock.owner == held.owner && lock.ballot >= ballot)?;
        lock.until = lock.until.max(until);
        Some(Duration::from_micros(lock.until - now))
    }

    fn release_one(&self, state: &mut State, now: u64, held: &Held, last: u64) -> bool {
        let any = held.ballot.is_none() || self.is(Wrong::ReleaseOfLaterBids);
        let is_own = |lock: &Lock| {
            lock.owner == held.owner && (any || held.ballot.is_some_and(|ballot| lock.ballot <= ballot))
        };
        let there = state.data.locks.get(&held.key).filter(|lock| lock.until > now);
        let there = there.is_some_and(|lock| is_own(lock) || self.is(Wrong::ReleaseOfAnybody));
        if there {
            state.data.locks.remove(&held.key);
        }
        if held.ballot.is_none() {
            state.gone.insert(held.owner);
        }
        if self.is(Wrong::ReleaseForgets) {
            state.data.last.remove(&held.key);
        } else if last <= now + micros(AHEAD)
            && last > self.last_of(state, &held.key, now)
            && !self.is(Wrong::ReleaseRaisesNothing)
        {
            state.data.last.insert(held.key.clone(), (last, now + micros(self.remembered)));
        }
        there
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Node({} ahead)", self.lock().ahead)
    }
}

#[async_trait]
impl Voter for Node {
    async fn bid(&self, bids: &[Bid]) -> Result<Votes> {
        let (mut state, clock) = self.awake()?;
        Ok(Votes { clock, says: bids.iter().map(|bid| self.vote(&mut state, clock, bid)).collect() })
    }

    async fn renew(&self, holds: &[Held]) -> Result<Vec<Option<Duration>>> {
        let (mut state, now) = self.awake()?;
        if now < state.ready {
            return Err(Error::new(ErrorKind::Unavailable, "it does not vote yet"));
        }
        Ok(holds.iter().map(|held| self.renew_one(&mut state, now, held)).collect())
    }

    async fn release(&self, backs: &[Return]) -> Result<Vec<Option<bool>>> {
        let (mut state, now) = self.awake()?;
        let mut there = |back: &Return| Some(self.release_one(&mut state, now, &back.held, back.last));
        Ok(backs.iter().map(&mut there).collect())
    }

    async fn silent(&self) -> Result<Option<Silent>> {
        let (state, now) = self.awake()?;
        let mark = state.mark.unwrap_or_default().to_be_bytes().to_vec();
        let remembers =
            (!state.lost || self.is(Wrong::LossUnseen)).then(|| Duration::from_micros(now - state.born));
        Ok((now < state.ready).then_some(Silent { mark, remembers }))
    }

    async fn forgot(&self, mark: &[u8], age: Duration) -> Result<()> {
        let (mut state, now) = self.awake()?;
        if state.mark.is_some_and(|own| own.to_be_bytes() == mark) {
            let (since, apart) = (now - micros(age), 2 * micros(AHEAD));
            let silence = micros(silence(self.longest_term)).max(apart);
            (state.minimum, state.ready) =
                (state.minimum.min(since + apart), state.ready.min(since + silence));
        }
        Ok(())
    }

    async fn look(&self, key: &Key) -> Result<Option<Holder>> {
        let (state, now) = self.awake()?;
        let lock = state.data.locks.get(key).filter(|lock| lock.until > now);
        Ok(lock.map(|lock| Holder {
            owner: Some(lock.owner),
            mode: Mode::Exclusive,
            remaining: Duration::from_micros(lock.until - now),
            raw: Some(lock.ballot),
            host: None,
            since_unix_ms: None,
            value: Vec::new(),
        }))
    }

    async fn list(&self, starts_with: &str, _: Option<&str>) -> Result<Page> {
        let (state, _) = self.awake()?;
        let keys = state.data.locks.keys().filter(|key| key.as_str().starts_with(starts_with));
        Ok(Page { keys: keys.cloned().collect(), next: None })
    }
}

fn micros(span: Duration) -> u64 {
    u64::try_from(span.as_micros()).unwrap_or(u64::MAX)
}

// Mistakes in voting, each of which must be caught: those of a server are made above, those of a client here.

/// A mistake in the rule, by a server or by a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Wrong {
    /// A client does not take back a bid that was not granted.
    NoTakingBack,
    /// A majority of the servers that reply is enough for a grant.
    SilenceVotes,
    /// A majority of the servers that reply is enough for a renewal.
    SilenceRenews,
    /// Renewals of different rounds are counted together.
    RoundsMixed,
    /// A client does not learn from a refusal which ballot was seen.
    OldIgnored,
    /// A client believes in its whole term, whatever the clocks do.
    NoAllowance,
    /// Validity counts from the answer.
    ValidityAfterReply,
    /// A ballot is taken that was seen before.
    SameBallotTwice,
    /// A ballot that was taken is not remembered.
    BallotForgotten,
    /// Renewing what is gone creates it again.
    RenewalRecreates,
    /// A renewal writes the hold, whatever is there.
    RenewalOverwrites,
    /// A release removes any holder.
    ReleaseOfAnybody,
    /// Taking a bid back removes a later one of the same owner.
    ReleaseOfLaterBids,
    /// A release forgets the last ballot.
    ReleaseForgets,
    /// A release does not keep a late bid of the owner out.
    ReleaseRaisesNothing,
    /// A server that lost its data votes at once.
    NoSilence,
    /// A server is silent for only an eighth of the longest term.
    ShortSilence,
    /// A server does not notice that it was emptied.
    LossUnseen,
    /// No mistake in the rule: the clocks of servers are set forward, which it cannot bear.
    ClocksStep,
}

impl Wrong {
    /// All of them.
    pub const ALL: [Wrong; 19] = [
        Wrong::NoTakingBack,
        Wrong::SilenceVotes,
        Wrong::SilenceRenews,
        Wrong::RoundsMixed,
        Wrong::OldIgnored,
        Wrong::NoAllowance,
        Wrong::ValidityAfterReply,
        Wrong::SameBallotTwice,
        Wrong::BallotForgotten,
        Wrong::RenewalRecreates,
        Wrong::RenewalOverwrites,
        Wrong::ReleaseOfAnybody,
        Wrong::ReleaseOfLaterBids,
        Wrong::ReleaseForgets,
        Wrong::ReleaseRaisesNothing,
        Wrong::NoSilence,
        Wrong::ShortSilence,
        Wrong::LossUnseen,
        Wrong::ClocksStep,
    ];
}

/// When a client with a mistake stops waiting for a reply.
const IMPATIENCE: Duration = Duration::from_millis(80);

/// A connection to a voter, as a client with a mistake sees it.
struct WrongVoter {
    inner: Arc<dyn Voter>,
    wrong: Wrong,
    /// How long each hold lasted after the last round of renewals that was answered.
    rounds: Mutex<HashMap<Owner, Option<Duration>>>,
}

impl fmt::Debug for WrongVoter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}({:?})", self.wrong, self.inner)
    }
}

#[async_trait]
impl Voter for WrongVoter {
    async fn bid(&self, bids: &[Bid]) -> Result<Votes> {
        let votes = self.inner.bid(bids);
        match self.wrong {
            Wrong::SilenceVotes => match timeout(IMPATIENCE, votes).await {
                Ok(Ok(votes)) if !votes.says.iter().any(|says| matches!(says, Says::Silent { .. })) => {
                    Ok(votes)
                }
                _ => Ok(Votes { clock: bids[0].ballot, says: vec![Says::Yes; bids.len()] }),
            },
            Wrong::OldIgnored => {
                let mut votes = votes.await?;
                for says in &mut votes.says {
                    if let Says::Old { last } = says {
                        *last = 0;
                    }
                }
                Ok(votes)
            }
            _ => votes.await,
        }
    }

    async fn renew(&self, holds: &[Held]) -> Result<Vec<Option<Duration>>> {
        let asked = self.inner.renew(holds);
        if !matches!(self.wrong, Wrong::SilenceRenews | Wrong::RoundsMixed) {
            return asked.await;
        }
        let there = timeout(IMPATIENCE, asked).await.ok().and_then(Result::ok);
        let mut rounds = self.rounds.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(there) = there {
            rounds.extend(holds.iter().zip(&there).map(|(held, left)| (held.owner, *left)));
            return Ok(there);
        }
        let before = |held: &Held| match self.wrong {
            Wrong::SilenceRenews => Some(held.term),
            _ => rounds.get(&held.owner).copied().flatten(),
        };
        Ok(holds.iter().map(before).collect())
    }

    async fn release(&self, backs: &[Return]) -> Result<Vec<Option<bool>>> {
        if self.wrong == Wrong::NoTakingBack && backs.iter().all(|back| back.held.ballot.is_some()) {
            return Ok(vec![Some(true); backs.len()]);
        }
        self.inner.release(backs).await
    }

    async fn silent(&self) -> Result<Option<Silent>> {
        self.inner.silent().await
    }

    async fn forgot(&self, mark: &[u8], age: Duration) -> Result<()> {
        self.inner.forgot(mark, age).await
    }

    async fn look(&self, key: &Key) -> Result<Option<Holder>> {
        self.inner.look(key).await
    }

    async fn list(&self, starts_with: &str, after: Option<&str>) -> Result<Page> {
        self.inner.list(starts_with, after).await
    }
}
