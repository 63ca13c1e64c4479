//! Random operations in all modes, with holders that die, against a model that can be read at a glance.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use tenure::engine::{Answer, Busy, Claim, Engine, Grant, Mode, Released, Renewed, Stake, Woken};
use tenure::{ErrorKind, Key, Owner, Wakes};
use tokio::time::{Instant, sleep_until};

use super::tools::{found, handed, has_numbered_entries, key, nothing_is_left};
use crate::judge::fits;

/// How often a game is restarted after a stall, which makes it unknown which parties had expired.
const AGAIN: u32 = 8;

cases! { model:

/// What a store answers, whom it lets in and whom it wakes is what the model says, operation by operation.
async fn random_operations_follow_the_model(h) needs [Queue, Processors] {
    let clients = [h.engine().await, h.engine().await, h.engine().await];
    let begun = Instant::now();
    for seed in 0..SEEDS {
        play(&clients, seed, STEPS).await;
        nothing_is_left(h).await;
        if begun.elapsed() > ENOUGH {
            break;
        }
    }
}

}

/// On real stores, and by the real clock: as many games as there is time for. `tests/it/model.rs` plays a hundred times
/// as much.
const SEEDS: u64 = 8;
const STEPS: u32 = 80;
const ENOUGH: Duration = Duration::from_secs(4);

/// Plays the game of a seed with clients of one store, and releases everything. The same seed makes the same requests.
///
/// # Panics
/// If the store does anything else than the model, with the operations before it.
pub async fn play(clients: &[Arc<dyn Engine>], seed: u64, steps: u32) -> Played {
    let _names_the_seed = NamesTheSeed(seed);
    for _ in 0..AGAIN {
        let mut game = Play::new(clients, seed);
        let stalled = game.run(steps).await.is_err();
        game.clear().await;
        if !stalled {
            return game.played();
        }
    }
    panic!("this machine keeps stalling: the game was begun {AGAIN} times")
}

struct NamesTheSeed(u64);

impl Drop for NamesTheSeed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let replay = "cargo test -p tenure-testkit --test it model::replay";
            eprintln!("the game of seed {0} was lost; on memory: TENURE_MODEL_SEED={0} {replay}", self.0);
        }
    }
}

// The model: who is in, who waits, and who may enter.

/// One key, as it should be. `T` is what else is known of a party.
#[derive(Debug)]
pub(super) struct KeyState<T> {
    pub(super) inside: Vec<(Mode, T)>,
    pub(super) waiting: VecDeque<(Mode, T)>,
}

impl<T> KeyState<T> {
    pub(super) fn new() -> KeyState<T> {
        KeyState { inside: Vec::new(), waiting: VecDeque::new() }
    }

    /// Whether a new claim enters: it never passes a waiter.
    pub(super) fn lets_in(&self, mode: Mode) -> bool {
        let waiting = self.waiting.iter().map(|(mode, _)| *mode);
        fits(mode, self.inside.iter().map(|(mode, _)| *mode).chain(waiting))
    }

    /// Removes the waiters that can enter now from the queue, in order.
    pub(super) fn admit(&mut self) -> Vec<(Mode, T)> {
        let mut admitted: Vec<(Mode, T)> = Vec::new();
        while let Some((mode, _)) = self.waiting.front() {
            let inside = self.inside.iter().chain(&admitted).map(|(mode, _)| *mode);
            if !fits(*mode, inside) {
                break;
            }
            admitted.extend(self.waiting.pop_front());
        }
        admitted
    }
}

// A game: a random operation, what the model says to it, and what the store says.

/// The term of parties that live: longer than a game.
const LONG: Duration = Duration::from_secs(30);
/// The term of parties that die right after their claim. Their queue entries last as long.
const SHORT: Duration = Duration::from_secs(1);
/// No request is sent when a party may expire within this time, since a request may take that long.
const GUARD: Duration = Duration::from_millis(250);
/// How long after its term an entry has surely expired.
const AFTER: Duration = Duration::from_millis(25);
/// How often living parties renew. A queue entry lasts for three seconds.
const REFRESH: Duration = Duration::from_millis(900);
const LONGEST_SILENCE: Duration = Duration::from_millis(2_700);
/// How soon a waiter must learn that it was admitted.
const PATIENCE: Duration = Duration::from_millis(600);
/// How many permits there are.
const TOTAL: u32 = 5;

/// The machine stalled, so it is unknown which parties had expired when.
pub(super) struct Stalled;

type Sure = Result<(), Stalled>;

/// What a game was made of.
#[derive(Clone, Copy, Debug, Default)]
pub struct Played {
    /// Operations.
    pub steps: u32,
    /// Grants at once.
    pub entered: u32,
    /// Grants after a wait.
    pub handed: u32,
    /// Holds and queue entries that expired.
    pub died: u32,
    /// Changes of the mode of a hold.
    pub converted: u32,
}

/// A holder or a waiter.
#[derive(Debug)]
struct Party {
    owner: Owner,
    client: usize,
    busy: Option<Busy>,
    /// Its number, once known.
    raw: u64,
    /// Whether it learned of its grant by a refresh.
    found: bool,
    /// If it dies: when it expires, at the earliest and at the latest.
    ends: Option<(Instant, Instant)>,
}

struct Table {
    key: Key,
    /// Whether its holders take permits.
    permits: bool,
    state: KeyState<Party>,
    last: u64,
    /// A party that left.
    gone: Option<Stake>,
}

pub(super) struct Play<'a> {
    clients: &'a [Arc<dyn Engine>],
    random: StdRng,
    tables: Vec<Table>,
    /// Every claim that was sent, and by which client.
    asked: Vec<(usize, Stake)>,
    refreshed: Instant,
    log: Vec<String>,
    played: Played,
}

impl<'a> Play<'a> {
    pub(super) fn new(clients: &'a [Arc<dyn Engine>], seed: u64) -> Play<'a> {
        let promises = clients[0].promises();
        let mut tables = Vec::new();
        for (name, permits) in [("one", false), ("two", promises.permits), ("three", false)] {
            tables.push(Table { key: key(name), permits, state: KeyState::new(), last: 0, gone: None });
        }
        let random = StdRng::seed_from_u64(seed);
        let (refreshed, played) = (Instant::now(), Played::default());
        Play { clients, random, tables, asked: Vec::new(), refreshed, log: Vec::new(), played }
    }

    pub(super) fn played(&self) -> Played {
        self.played
    }

    pub(super) async fn run(&mut self, steps: u32) -> Sure {
        for _ in 0..steps {
            let at = self.random.random_range(0..self.tables.len());
            self.let_die(false).await?;
            self.refresh(REFRESH).await?;
            let begun = Instant::now();
            match self.random.random_range(0..100) {
                0..45 => self.claim(at, begun).await?,
                45..75 => self.release(at).await?,
                75..83 => self.convert(at).await?,
                83..88 => self.claim_amiss(at).await?,
                88..96 => self.renew(at).await?,
                _ => self.let_die(true).await?,
            }
            self.hand_over(at, begun).await?;
            self.compare(at).await?;
            self.played.steps += 1;
        }
        Ok(())
    }

    /// Releases every stake, the last first.
    pub(super) async fn clear(&mut self) {
        for (client, stake) in self.asked.drain(..).rev() {
            // A hold that cannot be released is found by the check after the game.
            let _ = self.clients[client].release(&stake).await;
        }
    }

    fn mode(&mut self, at: usize) -> Mode {
        let shared = self.clients[0].promises().shared;
        match self.tables[at].permits {
            true => Mode::Permits { take: self.random.random_range(1..=TOTAL), of: TOTAL },
            false if shared && self.random.random_bool(0.65) => Mode::Shared,
            false => Mode::Exclusive,
        }
    }

    /// A new party claims. Some die right after that.
    async fn claim(&mut self, at: usize, begun: Instant) -> Sure {
        let (mode, owner) = (self.mode(at), Owner::from_id(self.random.random()));
        let client = self.random.random_range(0..self.clients.len());
        let (dies, join) = (self.random.random_bool(0.1), self.random.random_bool(0.75));
        let table = &mut self.tables[at];
        let term = if dies { SHORT } else { LONG };
        let claim = Claim { key: table.key.clone(), owner, mode, term, value: Vec::new(), join };
        let (enters, waiting) = (table.state.lets_in(mode), table.state.waiting.len());
        // Expired queue entries may still be counted.
        let is_position =
            |ahead: Option<usize>| ahead.is_some() == join && ahead.is_none_or(|ahead| ahead >= waiting);
        self.asked.push((client, claim.stake()));
        let answer = self.clients[client].claim(&claim).await;
        self.log.push(format!("{at}: claim {owner} {mode:?} dies: {dies} join: {join} -> {answer:?}"));
        let ends = dies.then(|| (begun + SHORT, Instant::now() + SHORT));
        let mut party = Party { owner, client, busy: None, raw: 0, found: false, ends };
        match answer {
            Ok(Answer::Granted(grant)) if enters && grant.made => {
                party.raw = grant.raw;
                self.tables[at].state.inside.push((mode, party));
                self.played.entered += 1;
                self.counts(at, grant, self.tables[at].last)
            }
            Ok(Answer::Busy(busy)) if !enters && is_position(busy.ahead) => {
                if join {
                    party.busy = Some(busy);
                    table.state.waiting.push_back((mode, party));
                }
                Ok(())
            }
            _ => self.lost("the model says otherwise"),
        }
    }

    /// A party leaves or is removed by another client; or one that has left releases again.
    async fn release(&mut self, at: usize) -> Sure {
        let inside = self.random.random_bool(0.7);
        let table = &mut self.tables[at];
        let (many, waiting) = (table.state.inside.len(), table.state.waiting.len());
        let left = match (inside, many, waiting) {
            (true, 1.., _) => Some(table.state.inside.remove(self.random.random_range(0..many))),
            (_, _, 1..) => table.state.waiting.remove(self.random.random_range(0..waiting)),
            _ => None,
        };
        let ends = left.as_ref().and_then(|(_, party)| party.ends);
        let (mine, stake, expected) = match left {
            Some((mode, party)) => (party.client, stake(&table.key, mode, &party), Released::Released),
            None => match table.gone.clone() {
                Some(gone) => (0, gone, Released::WasLost),
                None => return Ok(()),
            },
        };
        // An operator can do that to a holder.
        let client = if self.random.random_bool(0.8) || !inside || many == 0 { mine } else { 0 };
        let answer = self.clients[client].release(&stake).await;
        self.log.push(format!("{at}: release {} by {client} -> {answer:?}", stake.owner));
        self.tables[at].gone = Some(stake);
        in_time(ends)?;
        match answer {
            Ok(released) if released == expected => Ok(()),
            _ => self.lost("the model says otherwise"),
        }
    }

    /// A holder asks for another mode: it gets it without a gap, or keeps what it has.
    async fn convert(&mut self, at: usize) -> Sure {
        let (mode, promises) = (self.mode(at), self.clients[0].promises());
        let table = &mut self.tables[at];
        if table.permits || table.state.inside.is_empty() {
            return Ok(());
        }
        let holder = self.random.random_range(0..table.state.inside.len());
        let mode = if promises.converts { mode } else { table.state.inside[holder].0 };
        let others = table.state.inside.iter().enumerate().filter(|(other, _)| *other != holder);
        let enters = fits(mode, others.map(|(_, (mode, _))| *mode));
        let (had, party) = &mut table.state.inside[holder];
        let (key, owner) = (table.key.clone(), party.owner);
        let claim = Claim { key, owner, mode, term: LONG, value: b"converted".to_vec(), join: false };
        let Ok(answer) = tokio::time::timeout(PATIENCE, self.clients[party.client].claim(&claim)).await
        else {
            return self.lost("a holder waits for another mode");
        };
        self.log.push(format!("{at}: convert {owner} from {had:?} to {mode:?} -> {answer:?}"));
        match answer {
            Ok(Answer::Granted(grant)) if enters && !grant.made => {
                *had = mode;
                self.played.converted += 1;
                if has_numbered_entries(&promises) && grant.raw == party.raw {
                    return Ok(());
                }
                party.raw = grant.raw;
                self.counts(at, grant, self.tables[at].last)
            }
            Ok(Answer::Busy(busy)) if !enters && busy.ahead.is_none() => Ok(()),
            _ => self.lost("the model says otherwise"),
        }
    }

    /// Another total, or another use: refused, and nothing changes.
    async fn claim_amiss(&mut self, at: usize) -> Sure {
        let table = &self.tables[at];
        if table.state.inside.is_empty() && table.state.waiting.is_empty() {
            return Ok(());
        }
        let promises = self.clients[0].promises();
        let other_total = Mode::Permits { take: 1, of: TOTAL + 1 };
        let amiss =
            [other_total, if table.permits { Mode::Exclusive } else { Mode::Permits { take: 1, of: TOTAL } }];
        let mode = *amiss.choose(&mut self.random).expect("two");
        if !promises.permits {
            return Ok(());
        }
        let owner = Owner::from_id(self.random.random());
        let claim = Claim { key: table.key.clone(), owner, mode, term: LONG, value: Vec::new(), join: true };
        let answer = self.clients[0].claim(&claim).await;
        self.log.push(format!("{at}: claim {owner} {mode:?}, amiss -> {answer:?}"));
        let refused = |error: &tenure::Error| {
            matches!(error.kind(), ErrorKind::Invalid | ErrorKind::NotALock) && !error.may_have_taken_effect()
        };
        if answer.as_ref().is_err_and(refused) { Ok(()) } else { self.lost("it should have been refused") }
    }

    /// All living parties of a key are renewed, and one that left is not.
    async fn renew(&mut self, at: usize) -> Sure {
        if let Some(gone) = self.tables[at].gone.clone() {
            let answer = self.clients[0].renew(std::slice::from_ref(&gone)).await;
            self.log.push(format!("{at}: renew {}, who left -> {answer:?}", gone.owner));
            if !matches!(answer[..], [Renewed::Lost]) {
                return self.lost("it should be lost");
            }
        }
        self.renew_all(at, false).await
    }

    /// Renews the living parties and, if `all`, also the queue entries of the dying ones.
    async fn renew_all(&mut self, at: usize, all: bool) -> Sure {
        for waits in [false, true] {
            let table = &self.tables[at];
            let parties: Vec<_> = if waits {
                table.state.waiting.iter().collect()
            } else {
                table.state.inside.iter().collect()
            };
            let asked: Vec<(usize, Stake)> = parties
                .into_iter()
                .filter(|(_, party)| party.ends.is_none() || (all && waits))
                .map(|(mode, party)| (party.client, stake(&table.key, *mode, party)))
                .collect();
            for (client, stake) in asked {
                let begun = Instant::now();
                let answer = self.clients[client].renew(std::slice::from_ref(&stake)).await.remove(0);
                match answer {
                    Renewed::Kept(term) if !waits && term > LONG - GUARD * 4 => {}
                    // At an expiry it may have been let in by this very request.
                    Renewed::Kept(_) if waits && all => self.finds(at, stake.owner),
                    Renewed::Waiting(busy) if waits => self.waits_on(at, &stake, busy, begun),
                    answer => {
                        self.log.push(format!("{at}: renew {} -> {answer:?}", stake.owner));
                        return self.lost("the model says otherwise");
                    }
                }
            }
        }
        Ok(())
    }

    fn finds(&mut self, at: usize, owner: Owner) {
        let mut waiting = self.tables[at].state.waiting.iter_mut();
        if let Some((_, party)) = waiting.find(|(_, party)| party.owner == owner) {
            party.found = true;
        }
    }

    fn waits_on(&mut self, at: usize, stake: &Stake, busy: Busy, begun: Instant) {
        let mut waiting = self.tables[at].state.waiting.iter_mut();
        if let Some((_, party)) = waiting.find(|(_, party)| party.owner == stake.owner) {
            party.ends = party.ends.map(|_| (begun + SHORT, Instant::now() + SHORT));
            if party.busy.is_none() {
                party.busy = Some(busy);
            }
        }
    }

    fn ends(&self) -> impl Iterator<Item = (Instant, Instant)> {
        let parties =
            self.tables.iter().flat_map(|table| table.state.inside.iter().chain(&table.state.waiting));
        parties.filter_map(|(_, party)| party.ends)
    }

    /// Waits until no party is about to expire; if `now`, until all dying parties have expired. Then the remaining waiters
    /// refresh their entries, as the contract demands.
    async fn let_die(&mut self, now: bool) -> Sure {
        loop {
            let soon = Instant::now() + if now { SHORT * 2 } else { GUARD };
            let due = self.ends().filter(|(earliest, _)| *earliest < soon);
            let Some(mut over) = due.map(|(_, latest)| latest + AFTER).max() else { return Ok(()) };
            // Also wait for those that may expire meanwhile.
            while let Some(later) = self
                .ends()
                .map(|(earliest, latest)| (earliest, latest + AFTER))
                .filter(|(earliest, latest)| *earliest <= over && *latest > over)
                .map(|(_, latest)| latest)
                .max()
            {
                over = later;
            }
            self.refresh(Duration::ZERO).await?;
            sleep_until(over).await;
            for at in self.bury(over) {
                let begun = Instant::now();
                self.renew_all(at, true).await?;
                self.hand_over(at, begun).await?;
                self.compare(at).await?;
            }
        }
    }

    /// Removes the expired parties, and returns the tables that had any.
    fn bury(&mut self, over: Instant) -> Vec<usize> {
        let lives = |(_, party): &(Mode, Party)| party.ends.is_none_or(|(earliest, _)| earliest > over);
        let mut tables = Vec::new();
        for (at, Table { state, .. }) in self.tables.iter_mut().enumerate() {
            let before = state.inside.len() + state.waiting.len();
            state.inside.retain(lives);
            state.waiting.retain(lives);
            let died = before - state.inside.len() - state.waiting.len();
            if died > 0 {
                self.played.died += u32::try_from(died).expect("a few");
                self.log.push(format!("{at}: {died} ran out"));
                tables.push(at);
            }
        }
        tables
    }

    /// The waiters that can enter now get the key and are notified; no other waiter is woken.
    async fn hand_over(&mut self, at: usize, begun: Instant) -> Sure {
        let (admitted, before) = (self.tables[at].state.admit(), self.tables[at].last);
        for (mode, mut party) in admitted {
            let table = &self.tables[at];
            let (client, stake) = (&self.clients[party.client], stake(&table.key, mode, &party));
            self.log.push(format!("{at}: {} is let in", party.owner));
            let (busy, was_found) = (party.busy.take(), party.found);
            let told = async {
                match busy {
                    Some(busy) if !was_found => handed(&**client, &stake, busy).await,
                    // Keep the unread wake: dropping it earlier would release the grant.
                    _unread => found(&**client, &stake).await,
                }
            };
            let told = tokio::time::timeout(PATIENCE, told).await;
            in_time(party.ends)?;
            let Ok(grant) = told else {
                return self.lost("it could enter, and sleeps");
            };
            party.ends = party.ends.map(|_| (begun + SHORT, Instant::now() + SHORT));
            if party.ends.is_none() {
                let answer = client.renew(std::slice::from_ref(&stake)).await;
                if !matches!(answer[..], [Renewed::Kept(_)]) {
                    return self.lost("it was let in, and cannot be renewed");
                }
            }
            self.counts(at, grant, before)?;
            party.raw = grant.raw;
            self.tables[at].state.inside.push((mode, party));
            self.played.handed += 1;
        }
        self.nobody_else_is_woken(at).await
    }

    async fn nobody_else_is_woken(&mut self, at: usize) -> Sure {
        let polls = self.clients[0].promises().wakes == Wakes::Poll;
        let mut woken = None;
        for (_, party) in &mut self.tables[at].state.waiting {
            let Some(busy) = &mut party.busy else { continue };
            let now = std::future::poll_fn(|cx| {
                std::task::Poll::Ready(std::pin::Pin::new(&mut busy.wake).poll(cx))
            });
            if let std::task::Poll::Ready(told) = now.await {
                party.busy = None;
                // Where waiters poll, a timer wakes them.
                if !(polls && told == Woken::Ask) {
                    woken = Some((party.owner, told));
                }
            }
        }
        if let Some((owner, told)) = woken {
            self.log.push(format!("{at}: {owner} was told {told:?}"));
            return self.lost("it was woken, and cannot enter");
        }
        Ok(())
    }

    fn counts(&mut self, at: usize, grant: Grant, before: u64) -> Sure {
        if grant.raw <= before {
            self.log.push(format!("{at}: number {} after {before}", grant.raw));
            return self.lost("numbers do not grow");
        }
        self.tables[at].last = self.tables[at].last.max(grant.raw);
        Ok(())
    }

    /// Checks that a random client's view equals the model.
    async fn compare(&mut self, at: usize) -> Sure {
        let (key, client) = (self.tables[at].key.clone(), self.random.random_range(0..self.clients.len()));
        let Ok(view) = self.clients[client].look(&key).await else {
            return self.lost("it cannot be looked at");
        };
        let table = &self.tables[at];
        let mut seen: Vec<_> =
            view.holders.iter().filter_map(|holder| Some((holder.owner?, holder.mode))).collect();
        let mut inside: Vec<_> =
            table.state.inside.iter().map(|(mode, party)| (party.owner, *mode)).collect();
        seen.sort_unstable();
        inside.sort_unstable();
        let waiting: Vec<Owner> = table.state.waiting.iter().map(|(_, party)| party.owner).collect();
        if seen != inside || view.waiters != waiting {
            self.log.push(format!("{at}: {view:#?}\nshould be {inside:?}, then {waiting:?}"));
            return self.lost("the store holds something else than the model");
        }
        Ok(())
    }

    /// Renews the living parties if the last renewal was at least `ago` ago.
    async fn refresh(&mut self, ago: Duration) -> Sure {
        if self.refreshed.elapsed() >= ago {
            let begun = Instant::now();
            for at in 0..self.tables.len() {
                self.renew_all(at, false).await?;
            }
            self.refreshed = begun;
        }
        Ok(())
    }

    fn still_certain(&self) -> Sure {
        self.ends().try_for_each(|ends| in_time(Some(ends)))?;
        if self.refreshed.elapsed() > LONGEST_SILENCE { Err(Stalled) } else { Ok(()) }
    }

    /// Panics, unless a party may have expired meanwhile.
    #[track_caller]
    fn lost(&self, what: &str) -> Sure {
        self.still_certain()?;
        let last = &self.log[self.log.len().saturating_sub(25)..];
        panic!("{what}, after {} operations. The last:\n{}", self.played.steps, last.join("\n"));
    }
}

/// Fails if the party may have expired.
fn in_time(ends: Option<(Instant, Instant)>) -> Sure {
    match ends {
        Some((earliest, _)) if earliest <= Instant::now() => Err(Stalled),
        _ => Ok(()),
    }
}

fn stake(key: &Key, mode: Mode, party: &Party) -> Stake {
    let term = if party.ends.is_some() { SHORT } else { LONG };
    Stake { key: key.clone(), owner: party.owner, mode, term, raw: None }
}
