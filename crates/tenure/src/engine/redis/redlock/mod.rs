//! Several independent Redis servers that vote on who has a key: Redlock, with tokens that fence.
//!
//! See `protocol.rs` for the requests, and `docs/engines/redlock.md` for why the algorithm is safe.

pub mod protocol;
mod server;
mod silence;
mod voters;

use std::collections::HashMap;
use std::fmt;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::net::TcpStream;

use self::protocol::{Bid, Held, Return, Voter};
use self::server::Server;
use self::voters::{Ballots, Tally, Voters, no_majority};
use super::lock::{self, no_cursor};
use super::options::{Options as ServerOptions, invalid};
use crate::background::Background;
use crate::engine::driver;
use crate::engine::{
    Answer, Busy, Claim, Credentials, Cursor, Engine, Grant, Holder, Mode, Page, REQUEST_LIMIT, Record,
    Released, Renewed, Stake, View, Wake,
};
use crate::error::{Error, ErrorKind, Result};
use crate::key::{Key, Owner};
use crate::promises::{Ends, Promises, Wakes};
use crate::time::Moment;

const ENGINE: &str = "redlock";
/// The shortest term: a vote among several servers takes longer than a request to one.
const SHORTEST_TERM: Duration = Duration::from_millis(200);
/// The default longest term: a server that lost its data is silent for as long.
const LONGEST_TERM: Duration = Duration::from_secs(60);
/// The interval between a waiter's attempts. Random, so that two waiters do not keep splitting the vote.
const TRY_AGAIN: std::ops::Range<Duration> = Duration::from_millis(30)..Duration::from_millis(120);
/// How often a waiter polls silent servers: another client may have shortened the silence.
const SILENCE_POLL: Duration = Duration::from_secs(1);
/// How often a bid is repeated because its ballot was too old or too far ahead.
const TRIES: usize = 8;
/// The pause before such a repeat. Random, since another client may be bidding at the same moment.
const PAUSE: std::ops::Range<Duration> = Duration::from_millis(0)..Duration::from_millis(4);
/// How many servers may vote. With two, each would be needed; many cost more than they add.
const VOTERS: std::ops::RangeInclusive<usize> = 3..=9;

/// The engine's URL forms.
pub(in crate::engine) const URLS: &[&str] =
    &["redlock://[user:password@]host[:port],host[:port],host[:port]", "redlocks://…"];

/// Connects to the 3 to 9 servers of a URL: `redlock://` or `redlocks://[user:password@]host[:port],host[:port],host[:port]…`,
/// with `?prefix=…`, `max_ttl=…` and, for a private certificate authority, `ca=PATH`.
///
/// # Errors
/// `Invalid` for a bad URL, or if two of the hosts are one server; `Denied` for a wrong password or a missing right;
/// `Unavailable` if no majority can be reached.
pub async fn open(url: &str, background: &Background) -> Result<Arc<dyn Engine>> {
    Ok(Arc::new(Redlock::options(url)?.connect(background).await?))
}

pub(in crate::engine) fn promises() -> Promises {
    Promises {
        engine: ENGINE,
        shared: false,
        converts: false,
        permits: false,
        fifo: false,
        wakes: Wakes::Poll,
        notes: false,
        ends: Ends::Term,
        token: "the clocks of a majority of the servers, which agree to 10 s and do not step. Servers that lose their data may lose it",
        exclusion: "clocks of servers that step forward",
        shortest_term: SHORTEST_TERM,
        longest_term: LONGEST_TERM,
        longest_queue: 0,
    }
}

/// How to reach the servers. Made by [`Redlock::options`].
#[derive(Clone, Debug)]
#[must_use]
pub struct Options {
    servers: Vec<ServerOptions>,
    longest_term: Duration,
}

impl Options {
    /// Reads `redlock://[user:password@]host[:port],host[:port],host[:port]…[/database][?prefix=…&ttl=…&max_ttl=…]`, or the same
    /// with `redlocks:` and `ca=…`.
    fn from_url(text: &str) -> Result<Options> {
        let url = ServerOptions::url(text, &["redlock", "redlocks"])?;
        let servers = ServerOptions::each(&url)?;
        if !VOTERS.contains(&servers.len()) {
            let what = format!("the URL names {} servers: 3 to 9 can vote", servers.len());
            return Err(invalid(what).advice("an odd number is best: 3 outlive the loss of one, 5 of two"));
        }
        if servers[0].min_replicas > 0 {
            return Err(invalid("servers that vote have no replicas: min_replicas is for redis:"));
        }
        let mut addresses: Vec<String> = servers.iter().map(ServerOptions::address).collect();
        addresses.sort_unstable();
        if let Some(twice) = addresses.windows(2).find(|two| two[0] == two[1]) {
            return Err(invalid(format!("the URL names {} twice: it would vote twice", twice[0])));
        }
        // A single server's longest term would be far too long a silence for a voter.
        let is_set = url.parameter("max_ttl").is_some();
        let longest_term = if is_set { servers[0].longest_term } else { LONGEST_TERM };
        Options { servers, longest_term }.longest_term(longest_term)
    }

    /// The longest term that is accepted: 60 s by default. A server that lost its data does not vote for as long. All clients of
    /// these servers must use the same value.
    ///
    /// # Errors
    /// `Invalid` if it is shorter than the shortest term.
    pub fn longest_term(mut self, term: Duration) -> Result<Options> {
        if term < SHORTEST_TERM {
            return Err(invalid(format!("the longest term must be at least {SHORTEST_TERM:?}")));
        }
        self.longest_term = term;
        Ok(self)
    }

    /// Calls `ask` for user and password at each connect, so that they may change.
    pub fn credentials(
        mut self,
        ask: impl Fn() -> Option<Credentials> + Clone + Send + Sync + 'static,
    ) -> Options {
        self.servers = self.servers.into_iter().map(|server| server.credentials(ask.clone())).collect();
        self
    }

    /// Opens each socket with `dial`, given a server's host and port. See [`dialer`](ServerOptions::dialer) of one server.
    pub fn dialer<F>(mut self, dial: impl Fn(String, u16) -> F + Clone + Send + Sync + 'static) -> Options
    where
        F: Future<Output = io::Result<TcpStream>> + Send + 'static,
    {
        self.servers = self.servers.into_iter().map(|server| server.dialer(dial.clone())).collect();
        self
    }

    /// How long a request to one server, or a connect, may take: two seconds by default.
    pub fn request_limit(mut self, limit: Duration) -> Options {
        self.servers = self.servers.into_iter().map(|server| server.request_limit(limit)).collect();
        self
    }

    /// Connects to a majority at least; to the others as soon as they can be reached.
    ///
    /// # Errors
    /// As [`open`].
    pub async fn connect(self, background: &Background) -> Result<Redlock> {
        // Each server's connection enforces a shorter limit itself.
        let limit = self.servers.iter().map(|server| server.limit).fold(REQUEST_LIMIT, Duration::max);
        let (voters, ballots) = Server::connect_all(self.servers, self.longest_term, background).await?;
        Ok(Redlock::of(Voters::new(voters, ballots, limit, background), self.longest_term))
    }

    /// The individual servers, to be called without a vote: for tests of the rule that they follow.
    ///
    /// # Errors
    /// As [`open`].
    pub async fn voters(self, background: &Background) -> Result<Vec<Arc<dyn Voter>>> {
        Ok(Server::connect_all(self.servers, self.longest_term, background).await?.0)
    }
}

/// The engine for several independent Redis servers.
pub struct Redlock {
    voters: Arc<Voters>,
    longest_term: Duration,
    background: Background,
    /// Whether the warning about silent servers was logged.
    warned: AtomicBool,
    /// This client's bids, for as long as they may be held.
    sent: Mutex<HashMap<Owner, Sent>>,
}

/// The last bid of an owner.
#[derive(Clone, Copy)]
struct Sent {
    ballot: u64,
    /// When the hold expires at the latest.
    until: Moment,
    /// Whether it was granted, and not released.
    held: bool,
}

enum Outcome {
    /// A majority voted yes.
    Elected { ballot: u64, asked: Moment },
    /// Another owner holds the key, or is bidding for it.
    Taken { remaining: Duration, holder: Option<String> },
    /// So many voters are silent that the others are no majority.
    Silent { remaining: Duration },
}

impl fmt::Debug for Redlock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Redlock").field("voters", &self.voters.all.len()).finish_non_exhaustive()
    }
}

impl Redlock {
    /// Reads a URL, to change or add what it cannot say, and then connect.
    ///
    /// # Errors
    /// `Invalid` if the URL cannot be read.
    pub fn options(url: &str) -> Result<Options> {
        Options::from_url(url)
    }

    /// The engine over voters that are there already: for simulation.
    #[must_use]
    pub fn over(voters: Vec<Arc<dyn Voter>>, longest_term: Duration, background: &Background) -> Redlock {
        let ballots = Ballots::new(voters.len());
        Redlock::of(Voters::new(voters, ballots, REQUEST_LIMIT, background), longest_term)
    }

    fn of(voters: Voters, longest_term: Duration) -> Redlock {
        let (background, voters) = (voters.background.clone(), Arc::new(voters));
        Redlock { voters, longest_term, background, warned: AtomicBool::new(false), sent: Mutex::default() }
    }

    /// Declares that nothing was ever locked on these servers, so that they vote at once instead of waiting out their silence. If
    /// a key is held all the same, a second owner may get it. If one of the servers votes already, nothing changes.
    ///
    /// # Errors
    /// `Unavailable` if no majority votes then: some do not answer, or only some are new.
    ///
    /// # Cancel safety
    /// Some of them may vote already.
    pub async fn are_new(&self) -> Result<()> {
        if self.voters.are_new().await || self.voters.votes().await {
            return Ok(());
        }
        let what = "some of the servers do not answer, or have voted before: the others go on being silent";
        Err(Error::new(ErrorKind::Unavailable, what)
            .advice("see that all of them run, or wait")
            .engine(ENGINE))
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Owner, Sent>> {
        self.sent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The ballot with which an owner has its key.
    fn held_by(&self, owner: Owner) -> Option<u64> {
        let now = self.background.now();
        self.lock().get(&owner).filter(|sent| sent.held && sent.until > now).map(|sent| sent.ballot)
    }

    /// An owner's greatest ballot that may be in flight.
    fn sent(&self, owner: Owner) -> Option<u64> {
        self.lock().get(&owner).map(|sent| sent.ballot)
    }

    fn keep(&self, owner: Owner, sent: Sent) {
        let now = self.background.now();
        let mut all = self.lock();
        // Expired entries are removed when the map is full.
        if all.len() == all.capacity() {
            all.retain(|_, sent| sent.until > now);
        }
        let ballot = all.get(&owner).map_or(0, |before| before.ballot).max(sent.ballot);
        all.insert(owner, Sent { ballot, ..sent });
    }

    fn forget(&self, owner: Owner) {
        self.lock().remove(&owner);
    }

    /// The silent servers may have forgotten a holder of the key.
    fn wait_for_votes(&self, claim: &Claim, remaining: Duration) -> Result<Answer> {
        let error = silent(remaining);
        if !claim.join {
            return Err(error);
        }
        if !self.warned.swap(true, Ordering::Relaxed) {
            tracing::warn!("waiting: {error}");
        }
        let holder = format!("somebody, maybe: the servers were started lately, and vote in {remaining:.0?}");
        let ask_within = remaining.min(SILENCE_POLL);
        Ok(Answer::Busy(Busy { ahead: None, wake: Wake::never(), ask_within, holder: Some(holder) }))
    }

    /// Bids until a ballot is accepted or the key is blocked. A failed bid is undone here, except after an error that may have
    /// taken effect: then the caller releases it.
    async fn bid(&self, claim: &Claim, again: bool) -> Result<Outcome> {
        // The greatest ballot that each voter has seen for this key.
        let mut last = vec![self.held_by(claim.owner); self.voters.all.len()];
        let mut before = self.sent(claim.owner).unwrap_or(0);
        // A grant that arrives after half of its term is not worth having.
        let until = self.background.now() + (claim.term / 2).min(self.voters.limit);
        for attempt in 0..TRIES {
            if attempt > 0 {
                let pause = self.background.jitter(PAUSE);
                self.background.sleep_until(self.background.now() + pause).await;
            }
            let asked = self.background.now();
            // Ballots must grow: undoing a bid removes the ballots up to it, and renewals match those from it on.
            let ballot = self.voters.ballots.next(asked, &last).max(before + 1);
            before = ballot;
            let (key, owner, term) = (claim.key.clone(), claim.owner, claim.term);
            let (value, since_unix_ms) = (claim.value.clone(), lock::unix_ms());
            let bid = Bid { key: key.clone(), owner, ballot, term, value, since_unix_ms, again };
            if !again {
                self.keep(claim.owner, Sent { ballot, until: asked + claim.term, held: false });
            }
            let mut tally = self.voters.vote(bid, until).await?;
            if tally.yes >= self.voters.majority() {
                return Ok(Outcome::Elected { ballot, asked });
            }
            tally.seen.iter().for_each(|(voter, seen)| last[*voter] = last[*voter].max(Some(*seen)));
            // A voter on which the bid is undone refuses all ballots up to it.
            last.iter_mut().for_each(|last| *last = (*last).max(Some(ballot)));
            // An owner that holds the key has lost it only if no majority can still have its hold.
            let taken = tally.taken.take().filter(|_| !again || tally.held > self.voters.minority());
            let is_mute = tally.mute > self.voters.minority();
            // With the silent voters there would be a majority.
            let is_silence = !again && is_mute && tally.mute - tally.silent.0 <= self.voters.minority();
            let unclear = !is_silence && (is_mute || (again && taken.is_none() && tally.mute > 0));
            let vote_error = unclear.then(|| self.vote_error(&tally));
            let caller_releases = vote_error.as_ref().is_some_and(Error::may_have_taken_effect);
            if !again && !caller_releases {
                // On all voters, also those that did not reply. The release continues in the background.
                let held = Held { key, owner, ballot: Some(ballot), term };
                drop(self.voters.release_everywhere([Return { held, last: ballot }].into()));
            }
            match (vote_error, taken) {
                (Some(error), _) => return Err(error),
                (None, _) if is_silence => return Ok(Outcome::Silent { remaining: tally.silent.1 }),
                (None, Some((remaining, holder))) => return Ok(Outcome::Taken { remaining, holder }),
                (None, None) => {}
            }
        }
        let what = "the clocks of the servers disagree too much: no ballot was taken by a majority";
        Err(Error::new(ErrorKind::Unavailable, what).advice("compare the clocks of the servers"))
    }

    fn vote_error(&self, tally: &Tally) -> Error {
        let error = match &tally.trouble {
            _ if tally.silent.0 > 0 => silent(tally.silent.1),
            Some(error) if error.kind() != ErrorKind::Unavailable => error.clone(),
            trouble => no_majority(tally.yes + tally.no, trouble.clone()),
        };
        // A voter that had not replied when the vote was decided may have voted yes too.
        let all_replied = tally.yes + tally.no + tally.mute == self.voters.all.len();
        if tally.yes + tally.unknown > 0 || !all_replied { error.maybe() } else { error }
    }

    /// One round of renewals: a hold is kept if a majority of all voters extended it in this round.
    async fn renew_round(&self, holds: Arc<[Held]>) -> Vec<Renewed> {
        let shortest = holds.iter().map(|held| held.term).min().unwrap_or_default();
        let until = self.background.now() + (shortest / 2).min(self.voters.limit / 2);
        // For each hold: its remaining term on the voters that have it, and how many do not have it.
        let (mut yes, mut no, mut trouble) = (vec![Vec::new(); holds.len()], vec![0; holds.len()], None);
        let mut answers =
            self.voters.broadcast(holds.clone(), |voter, holds| async move { voter.renew(&holds).await });
        let (majority, minority) = (self.voters.majority(), self.voters.minority());
        while let Some((_, answer)) = answers.next(until).await {
            match answer {
                Ok(there) => {
                    for (hold, there) in there.into_iter().enumerate().take(holds.len()) {
                        match there {
                            Some(left) => yes[hold].push(left),
                            None => no[hold] += 1,
                        }
                    }
                }
                Err(error) => trouble = Some(error),
            }
            if yes.iter().zip(&no).all(|(yes, no)| yes.len() >= majority || *no > minority) {
                break;
            }
        }
        yes.iter_mut().for_each(|left| left.sort_unstable_by(|one, other| other.cmp(one)));
        let judge = |hold: usize| match (yes[hold].len(), no[hold]) {
            // The hold lasts as long as a majority has it.
            (yes_of_all, _) if yes_of_all >= majority => Renewed::Kept(yes[hold][majority - 1]),
            (_, no) if no > minority => Renewed::Lost,
            (yes, no) => Renewed::Unknown(no_majority(yes + no, trouble.clone())),
        };
        (0..holds.len()).map(judge).collect()
    }

    /// The holder that a majority of the voters reports.
    async fn seen(&self, key: &Key) -> Result<Option<Holder>> {
        let answers = self.voters.broadcast(key.clone(), |voter, key| async move { voter.look(&key).await });
        let found: Vec<Holder> = answers.all().await?.into_iter().flatten().collect();
        Ok(holder_of(&found, self.voters.majority()))
    }
}

/// The holder that a majority reports. A voter may still show an earlier ballot of the same owner, which others refused: the
/// greatest is that of the grant. The hold ends when no majority has it any more.
fn holder_of(found: &[Holder], majority: usize) -> Option<Holder> {
    let count = |holder: &Holder| found.iter().filter(|other| other.owner == holder.owner).count();
    let mut named: Vec<Holder> = found.iter().filter(|holder| count(holder) >= majority).cloned().collect();
    named.sort_by_key(|holder| std::cmp::Reverse(holder.remaining));
    let remaining = named.get(majority - 1)?.remaining;
    named.into_iter().max_by_key(|holder| holder.raw).map(|holder| Holder { remaining, ..holder })
}

fn held(stake: &Stake, ballot: Option<u64>) -> Held {
    Held { key: stake.key.clone(), owner: stake.owner, ballot, term: stake.term }
}

fn silent(remaining: Duration) -> Error {
    let what = format!(
        "the servers were started or emptied lately, and may have lost grants: they vote again in {remaining:.0?}"
    );
    Error::new(ErrorKind::Unavailable, what)
        .advice("wait, or, if nothing was ever locked on them, run tenure init URL")
}

impl driver::Driver for Redlock {
    fn promises(&self) -> Promises {
        Promises { longest_term: self.longest_term, ..promises() }
    }

    async fn claim(&self, claim: &Claim) -> Result<Answer> {
        if claim.mode != Mode::Exclusive {
            let what =
                "counts and readers cannot be agreed on by a majority: this engine has exclusive locks only";
            return Err(Error::new(ErrorKind::Unsupported, what));
        }
        driver::check_value(claim)?;
        let again = self.held_by(claim.owner).is_some();
        let mut outcome = self.bid(claim, again).await?;
        if matches!(outcome, Outcome::Silent { .. }) && self.voters.shorten_silence().await {
            outcome = self.bid(claim, again).await?;
        }
        match outcome {
            Outcome::Elected { ballot, asked } => {
                // A repeated claim changes the ballot, not the term.
                if !again {
                    self.keep(claim.owner, Sent { ballot, until: asked + claim.term, held: true });
                } else if let Some(sent) = self.lock().get_mut(&claim.owner) {
                    sent.ballot = ballot;
                }
                Ok(Answer::Granted(Grant { raw: ballot, term: claim.term, made: !again }))
            }
            Outcome::Taken { remaining, holder } => {
                self.forget(claim.owner);
                let ask_within = self.background.jitter(TRY_AGAIN).min(remaining + Duration::from_millis(2));
                Ok(Answer::Busy(Busy { ahead: None, wake: Wake::never(), ask_within, holder }))
            }
            Outcome::Silent { remaining } => {
                self.forget(claim.owner);
                self.wait_for_votes(claim, remaining)
            }
        }
    }

    async fn renew(&self, stakes: &[Stake]) -> Result<Vec<Renewed>> {
        let holds =
            stakes.iter().map(|stake| held(stake, stake.raw.or_else(|| self.held_by(stake.owner)))).collect();
        let asked = self.background.now();
        let renewed = self.renew_round(holds).await;
        for (stake, renewed) in stakes.iter().zip(&renewed) {
            match renewed {
                Renewed::Kept(term) => {
                    if let Some(ballot) = self.held_by(stake.owner) {
                        self.keep(stake.owner, Sent { ballot, until: asked + *term, held: true });
                    }
                }
                Renewed::Lost => self.forget(stake.owner),
                Renewed::Waiting(_) | Renewed::Unknown(_) => {}
            }
        }
        Ok(renewed)
    }

    async fn release(&self, stake: &Stake) -> Result<Released> {
        if let Some(sent) = self.lock().get_mut(&stake.owner) {
            sent.held = false;
        }
        let last = self.sent(stake.owner).or(stake.raw).unwrap_or(0);
        // Any ballot: the owner may have got a newer one since.
        let released = self.voters.release(held(stake, None), last).await?;
        // After an error the entry stays, because the release is retried.
        self.forget(stake.owner);
        Ok(released)
    }

    async fn note(&self, _: &Stake, _: &Record) -> Result<()> {
        let what = "a majority of servers keeps no record beside a key";
        Err(Error::new(ErrorKind::Unsupported, what))
    }

    async fn time(&self, _: &Key) -> Result<Duration> {
        Err(Error::new(ErrorKind::Unsupported, "a majority of servers has no one time of day"))
    }

    async fn look(&self, key: &Key) -> Result<View> {
        let holders = self.seen(key).await?.into_iter().collect();
        let wake = crate::engine::look_again(&self.background);
        let physical = self.voters.all.iter().map(|voter| format!("{voter:?} {key}")).collect();
        Ok(View { holders, waiters: Vec::new(), note: None, physical, wake })
    }

    /// Lists the voters one after another. A held key is on a majority, so it suffices to list enough voters to include one of
    /// every majority.
    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        let after = after.as_ref().map_or("0:", |cursor| &cursor.0);
        let (number, cursor) = after.split_once(':').ok_or_else(no_cursor)?;
        let mut number: usize = number.parse().map_err(|_| no_cursor())?;
        let mut cursor = Some(cursor).filter(|cursor| !cursor.is_empty());
        let last = self.voters.minority();
        let page = loop {
            let Some(voter) = self.voters.all.get(number) else { return Err(no_majority(0, None)) };
            match voter.list(starts_with, cursor).await {
                Ok(page) => break page,
                // A key that a majority holds is on another voter too.
                Err(error) if number + 1 == self.voters.all.len() => return Err(error),
                Err(_) => (number, cursor) = (number + 1, None),
            }
        };
        let mut keys = Vec::new();
        for key in page.keys {
            if self.seen(&key).await?.is_some() {
                keys.push(key);
            }
        }
        let next = match page.next {
            Some(next) => Some(Cursor(format!("{number}:{}", next.0))),
            None if number < last => Some(Cursor(format!("{}:", number + 1))),
            None => None,
        };
        Ok(Page { keys, next })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_read() {
        let options =
            Options::from_url("redlock://u:p%2Cw@a,b:7000,[::1]:7001/2?prefix=app:&ttl=5s").unwrap();
        let addresses: Vec<String> = options.servers.iter().map(ServerOptions::address).collect();
        assert_eq!(addresses, ["a:6379", "b:7000", "::1:7001"]);
        for server in &options.servers {
            assert_eq!((server.database, server.prefix.as_str()), (2, "app:"));
            assert_eq!((server.credentials)().unwrap().password, "p,w");
        }
        assert_eq!(options.longest_term, LONGEST_TERM);
        let options = Options::from_url("redlock://a,b,c?max_ttl=5m").unwrap();
        assert_eq!(options.longest_term, Duration::from_secs(300));
    }

    #[test]
    fn bad_urls_are_refused_without_showing_a_password() {
        for (url, part) in [
            ("redis://:secret@a,b,c", "redlock"),
            ("redlock://:secret@a,b", "names 2 servers"),
            ("redlock://:secret@a,b,c,d,e,f,g,h,i,j", "names 10 servers"),
            ("redlock://:secret@a,b,a:6379", "a:6379 twice"),
            ("redlock://:secret@a,,b", "host"),
            ("redlock://:secret@a,b,c?max_ttl=100ms", "200ms"),
            ("redlock://:secret@a,b,c?ca=/x", "redlocks"),
            ("redlock://:secret@a,b,c?min_replicas=1", "min_replicas"),
        ] {
            let error = Options::from_url(url).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid, "{url}");
            let message = format!("{error} {error:?}");
            assert!(message.contains(part) && !message.contains("secret"), "{message}");
        }
    }

    fn holder(owner: u128, raw: u64, seconds: u64) -> Holder {
        Holder {
            owner: Some(Owner::from_id(owner)),
            mode: Mode::Exclusive,
            remaining: Duration::from_secs(seconds),
            raw: Some(raw),
            host: None,
            since_unix_ms: None,
            value: Vec::new(),
        }
    }

    #[test]
    fn a_majority_has_one_holder_with_its_last_ballot() {
        let (old, new) = (holder(1, 7, 9), holder(1, 8, 10));
        assert_eq!(holder_of(std::slice::from_ref(&old), 2), None);
        assert_eq!(holder_of(&[old.clone(), holder(2, 8, 9)], 2), None);
        for found in [[old.clone(), new.clone(), new.clone()], [new.clone(), old.clone(), new.clone()]] {
            assert_eq!(holder_of(&found, 2), Some(new.clone()), "whichever says it");
        }
        // The majority ends with the second of these, and not with the last.
        let found = [holder(1, 8, 3), holder(1, 8, 1), holder(1, 8, 2)];
        assert_eq!(holder_of(&found, 2), Some(holder(1, 8, 2)));
    }
}
