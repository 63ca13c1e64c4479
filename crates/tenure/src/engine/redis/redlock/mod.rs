//! The Redlock engine: a quorum of independent Redis servers, extended with fencing tokens.
//!
//! A client holds a lock while a majority of 3 to 9 servers has granted it. The engine supports only exclusive locks,
//! and has no queue: a release wakes the waiters with a hint, and they bid again.
//!
//! Most programs pass a `redlock://` URL to [`connect`](crate::connect). Use [`Options`] for settings that a URL
//! cannot express. The manual's page `docs/internals/redlock.md` has the safety argument.

// Concurrency: `Redlock` keeps the last bid of each owner, in a map that acquire requests, renewals and releases
// share across threads. Its mutex is never held across an `await` or together with another mutex. An entry is created
// before the first bid is sent, becomes `held` when a majority grants it, and is removed when the key is busy, lost
// or released. Expired entries are removed lazily.
//
// Invariants:
// - Each bid's ballot is greater than the owner's recorded ballot, and than the earlier bids of the same request.
// - A first bid is recorded before it is sent, so a release can make the voters reject it even if it arrives later.
// - A first bid that fails is undone on all voters. If its error may have taken effect, or if it was cancelled, the
//   caller's release does that.
// - A repeated bid is undone only if a majority can no longer have the owner's lock, because the undo removes it.
// - Hints decide only when a bid is sent, and never whether it is granted.

mod answers;
mod ballots;
mod batch_queue;
mod bid_delay;
mod inspect;
mod options;
pub(crate) mod protocol;
mod server;
mod silence;
mod subscriber;
mod tally;
mod voters;
mod waiters;

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;

use self::answers::no_majority;
use self::ballots::Ballots;
pub use self::options::Options;
use self::protocol::{Bid, Held, Release, Voter};
use self::tally::{OtherHolder, Tally};
use self::voters::{VoteLimits, Voters};
use self::waiters::{POLL_INTERVAL, Waiters, Waiting};
use super::lock::value;
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::guarantees::{Ends, Guarantees, Wakes};
use crate::base::key::{Key, Owner};
use crate::base::time::{DEFAULT_TIMEOUT, Moment};
use crate::base::unpoisoned::Mutex;
use crate::contract::interest::Interest;
use crate::contract::{
    AcquireRequest, Answer, Busy, Cursor, Engine, EventListener, Grant, LockEntry, Page, PrunePage, Released,
    RenewRequest, Renewed, StoreEvent, View, Wake, update,
};
use crate::engine_common::events::EventSender;
use crate::engine_common::renewal;
use crate::engine_common::requests::check_value;

const ENGINE: &str = "redlock";
/// The minimum TTL. A vote among several servers takes longer than a request to one.
const MIN_TTL: Duration = Duration::from_millis(200);
/// The default maximum TTL. A server that has lost its data is silent for about this long.
const DEFAULT_MAX_TTL: Duration = Duration::from_secs(60);
/// How long the first contested vote of a wait waits for the voters that have not replied.
const FIRST_STRAGGLER_TIMEOUT: Duration = Duration::from_millis(250);
/// The interval at which a waiter polls silent servers, because another client may have shortened the silence.
const SILENCE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How many bids one acquire request makes if their ballots are too old or too far ahead.
const MAX_BIDS: usize = 8;
/// The delay between those bids. It is random, because another client may be bidding at the same moment.
const REBID_DELAY: std::ops::Range<Duration> = Duration::from_millis(0)..Duration::from_millis(4);

/// The engine's URL forms.
pub(crate) const URLS: &[&str] =
    &["redlock://[user:password@]host[:port],host[:port],host[:port]", "redlocks://…"];

pub(crate) fn guarantees() -> Guarantees {
    Guarantees {
        engine: ENGINE,
        shared: false,
        converts: false,
        permits: false,
        fifo: false,
        wakes: Wakes::Push,
        run_records: false,
        rate_limits: false,
        ends: Ends::Ttl,
        token: "the clocks of a majority of the servers agree to within 10 s, and do not step; no server evicts \
                keys (a restart without data does no harm, unless `tenure init` follows it); no majority of \
                the servers is replaced within twice `max_ttl` (a replacement is a server that was already \
                running before it took over, unlike a recreated container); the clock of a replacement lags \
                that of its predecessor by less than the downtime, and by less than a third of `max_ttl`",
        exclusion: "server clocks that step forward; eviction or DEL of a held key on a server that granted \
                    it; a loss of data whose quarantine is cut short, by `tenure init` or by a client with a \
                    smaller `max_ttl`; the replacement of a majority of the servers within one TTL",
        shortest_term: MIN_TTL,
        longest_term: DEFAULT_MAX_TTL,
        longest_queue: 0,
    }
}

/// The engine for a quorum of independent Redis servers. See [`Options`] for an example.
#[doc(alias = "quorum")]
pub struct Redlock {
    voters: Arc<Voters>,
    waiters: Arc<Waiters>,
    max_ttl: Duration,
    background: Background,
    /// Whether the warning about silent servers was logged.
    warned: AtomicBool,
    /// The last bid of each of this client's owners, for as long as its lock may exist.
    bids: Mutex<HashMap<Owner, LastBid>>,
    events: EventSender,
}

/// The last bid of an owner.
#[derive(Clone, Copy)]
struct LastBid {
    ballot: u64,
    /// When the lock expires at the latest.
    until: Moment,
    /// Whether the bid was granted and has not been released.
    held: bool,
}

/// Whether the owner of an acquire request already holds the key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BidKind {
    First,
    /// The owner holds the key, and needs a new token or value.
    Repeated,
}

/// The result of bidding.
enum Outcome {
    /// A majority voted yes.
    Granted { ballot: u64, sent_at: Moment },
    /// Another owner holds the key, or is bidding for it.
    Taken {
        other: OtherHolder,
        /// Whether some voters voted yes.
        was_split: bool,
    },
    /// Too many voters are silent for the others to form a majority.
    Silent { remaining: Duration },
}

impl fmt::Debug for Redlock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Redlock").field("voters", &self.voters.all.len()).finish_non_exhaustive()
    }
}

impl Redlock {
    /// Parses a URL into [`Options`], which can be adjusted before connecting. [`connect`](crate::connect()) documents
    /// the syntax.
    ///
    /// # Errors
    /// `Invalid` if the URL is malformed.
    pub fn options(url: &str) -> Result<Options> {
        Options::from_url(url)
    }

    /// Creates the engine from existing voters, such as simulated ones. `max_ttl` is the maximum TTL.
    #[doc(hidden)]
    #[must_use]
    pub fn over(voters: Vec<Arc<dyn Voter>>, max_ttl: Duration, background: &Background) -> Redlock {
        let ballots = Ballots::new(voters.len());
        Redlock::new(Voters::new(voters, ballots, DEFAULT_TIMEOUT, background), max_ttl)
    }

    fn new(voters: Voters, max_ttl: Duration) -> Redlock {
        let background = voters.background.clone();
        let voters = Arc::new(voters);
        let waiters = Waiters::new(voters.clone());
        Redlock {
            voters,
            waiters,
            max_ttl,
            background,
            warned: AtomicBool::new(false),
            bids: Mutex::default(),
            events: EventSender::default(),
        }
    }

    /// Declares that nothing was ever locked on these servers, so that they vote immediately instead of waiting for
    /// their silence to end.
    ///
    /// If the declaration is false and a key is still held, a second owner may acquire it. If any server is already
    /// voting, nothing changes.
    ///
    /// # Errors
    /// `Unavailable` if a majority is still not voting afterwards, because some servers do not reply or only some are
    /// new.
    ///
    /// # Cancel safety
    /// If the future is dropped, some of the servers may already have started to vote.
    #[doc(alias = "init", alias = "bootstrap")]
    pub async fn declare_new(&self) -> Result<()> {
        if self.voters.are_new().await || self.voters.majority_votes().await {
            return Ok(());
        }
        let what = "some servers do not reply or are already voting, so the others stay in quarantine";
        Err(Error::new(ErrorKind::Unavailable, what)
            .advice("make sure that all servers are running, or wait")
            .engine(ENGINE))
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Owner, LastBid>> {
        self.bids.lock()
    }

    /// Returns the ballot with which an owner holds its key.
    fn held_ballot(&self, owner: Owner) -> Option<u64> {
        let now = self.background.now();
        self.lock().get(&owner).filter(|bid| bid.held && bid.until > now).map(|bid| bid.ballot)
    }

    /// Returns an owner's greatest ballot that may be in flight.
    fn last_ballot(&self, owner: Owner) -> Option<u64> {
        self.lock().get(&owner).map(|bid| bid.ballot)
    }

    fn record_bid(&self, owner: Owner, bid: LastBid) {
        let now = self.background.now();
        let mut all = self.lock();
        // Expired entries are removed only when the map would otherwise grow.
        if all.len() == all.capacity() {
            all.retain(|_, bid| bid.until > now);
        }
        let ballot = all.get(&owner).map_or(0, |before| before.ballot).max(bid.ballot);
        all.insert(owner, LastBid { ballot, ..bid });
    }

    fn forget(&self, owner: Owner) {
        self.lock().remove(&owner);
    }

    /// Bids for a key, and turns the outcome into the reply to an acquire request.
    async fn bid_and_answer(&self, request: &AcquireRequest, kind: BidKind) -> Result<Answer> {
        check_value(request)?;
        let waits = request.join && kind == BidKind::First;
        let mut waiting = if waits { self.waiters.resume(&request.key) } else { None };
        if let Some(deferral) = waiting.as_ref().and_then(Waiting::deferral)
            && let Some(waiting) = waiting.take()
        {
            let holder = "a client that has waited longer".to_owned();
            return Ok(Answer::Busy(waiting.into_busy(deferral, Some(holder))));
        }
        let straggler_timeout = match &waiting {
            Some(waiting) => Some(waiting.bid_delay().begin_bid()),
            None => waits.then_some(FIRST_STRAGGLER_TIMEOUT),
        };
        let mut outcome = self.bid(request, kind, straggler_timeout).await?;
        if matches!(outcome, Outcome::Silent { .. }) && self.voters.shorten_silence().await {
            outcome = self.bid(request, kind, straggler_timeout).await?;
        }
        match outcome {
            Outcome::Granted { ballot, sent_at } => {
                if let Some(waiting) = waiting {
                    waiting.granted();
                }
                // A repeated request changes the ballot, but not the TTL.
                if kind == BidKind::First {
                    self.record_bid(
                        request.owner,
                        LastBid { ballot, until: sent_at + request.ttl, held: true },
                    );
                } else if let Some(bid) = self.lock().get_mut(&request.owner) {
                    bid.ballot = ballot;
                }
                Ok(Answer::Granted(Grant { made: kind == BidKind::First, ..Grant::new(ballot, request.ttl) }))
            }
            Outcome::Taken { other, was_split } => {
                self.forget(request.owner);
                let waiting = waiting.or_else(|| waits.then(|| self.waiters.wait_for(&request.key)));
                Ok(Answer::Busy(self.wait_for_release(waiting, other, was_split)))
            }
            Outcome::Silent { remaining } => {
                self.forget(request.owner);
                self.wait_for_votes(request, remaining)
            }
        }
    }

    /// Answers an acquire request while the servers are silent. They may have lost a grant, so a waiter treats the
    /// key as busy.
    fn wait_for_votes(&self, request: &AcquireRequest, remaining: Duration) -> Result<Answer> {
        let error = silence_error(remaining);
        if !request.join {
            return Err(error);
        }
        if !self.warned.swap(true, Ordering::Relaxed) {
            tracing::warn!("waiting: {error}");
        }
        let holder = format!(
            "possibly an earlier holder: the servers started recently, and will vote in {remaining:.0?}"
        );
        let ask_within = remaining.min(SILENCE_POLL_INTERVAL);
        Ok(Answer::Busy(Busy { ahead: None, wake: Wake::never(), ask_within, holder: Some(holder) }))
    }

    /// Answers an acquire request that lost to another owner. A waiter bids again in its turn, at its next poll, or
    /// when that owner's lock expires.
    fn wait_for_release(&self, waiting: Option<Waiting>, other: OtherHolder, was_split: bool) -> Busy {
        let OtherHolder { remaining, holder } = other;
        let expiry = remaining + Duration::from_millis(2);
        let Some(waiting) = waiting else {
            let ask_within = self.background.jitter(POLL_INTERVAL).min(expiry);
            return Busy { ahead: None, wake: Wake::never(), ask_within, holder };
        };
        if was_split {
            let jitter = |longest| self.background.jitter(Duration::ZERO..longest);
            waiting.bid_delay().vote_was_split(self.background.now(), jitter);
        } else {
            waiting.reserve_if_overtaken();
        }
        let ask_within = waiting.poll_interval().min(expiry);
        waiting.into_busy(ask_within, holder)
    }

    /// Bids until a majority accepts a ballot, or until the key turns out to be unavailable.
    ///
    /// A failed first bid is undone here, except after an error that may have taken effect. In that case the caller
    /// releases it. See [`VoteLimits`] for `straggler_timeout`.
    async fn bid(
        &self,
        request: &AcquireRequest,
        kind: BidKind,
        mut straggler_timeout: Option<Duration>,
    ) -> Result<Outcome> {
        let is_repeated = kind == BidKind::Repeated;
        // The greatest ballot that each voter is known to have seen for this key.
        let mut last_seen = vec![self.held_ballot(request.owner); self.voters.all.len()];
        let mut previous_ballot = self.last_ballot(request.owner).unwrap_or(0);
        // A grant that arrives after half of its TTL is not worth having.
        let timeout = (request.ttl / 2).min(self.voters.timeout);
        let mut deadline = self.background.now() + timeout;
        for attempt in 0..MAX_BIDS {
            if attempt > 0 {
                self.events.send(StoreEvent::StepAnswered(request.owner));
                let delay = self.background.jitter(REBID_DELAY);
                self.background.sleep_until(self.background.now() + delay).await;
            }
            let sent_at = self.background.now();
            // Ballots must increase: an undo removes the ballots up to its own, and a renewal matches those from its
            // own onward.
            let ballot = self.voters.ballots.next(sent_at, &last_seen).max(previous_ballot + 1);
            previous_ballot = ballot;
            let bid = Bid {
                key: request.key.clone(),
                owner: request.owner,
                ballot,
                ttl: request.ttl,
                value: request.value.clone(),
                since_unix_ms: value::unix_ms(),
                again: is_repeated,
            };
            if !is_repeated {
                self.record_bid(request.owner, LastBid { ballot, until: sent_at + request.ttl, held: false });
            }
            let tally = self.voters.vote(bid, VoteLimits { deadline, straggler_timeout }).await?;
            if tally.yes >= self.voters.majority() {
                return Ok(Outcome::Granted { ballot, sent_at });
            }
            // On distant servers, the end of a silence would otherwise leave no time for a bid that counts.
            if tally.has_early_vote {
                deadline = self.background.now() + timeout;
            }
            for (voter, seen) in &tally.greater_ballots {
                last_seen[*voter] = last_seen[*voter].max(Some(*seen));
            }
            // After an undo, a voter rejects all ballots up to this one.
            for last in &mut last_seen {
                *last = (*last).max(Some(ballot));
            }
            // The next bid may need a slow voter.
            straggler_timeout = straggler_timeout.map(|timeout| timeout.saturating_mul(4));
            let outcome = self.outcome_without_majority(&tally, kind);
            let needs_undo = match kind {
                BidKind::First => !outcome.as_ref().is_err_and(Error::may_have_taken_effect),
                BidKind::Repeated => matches!(outcome, Ok(Some(Outcome::Taken { .. }))),
            };
            if needs_undo {
                // The undo goes to all voters, including those that did not reply, and continues in the background.
                let held = Held {
                    key: request.key.clone(),
                    owner: request.owner,
                    ballot: Some(ballot),
                    ttl: request.ttl,
                };
                drop(self.voters.release_everywhere([Release { held, last: ballot }].into()));
            }
            if let Some(outcome) = outcome? {
                return Ok(outcome);
            }
        }
        let what = "the clocks of the servers disagree too much: no majority accepted a fencing token";
        Err(Error::new(ErrorKind::Unavailable, what)
            .advice("compare the clocks of the servers")
            .inconclusive())
    }

    /// Interprets a vote that the bid did not win. Returns `None` if a bid with another ballot may succeed.
    fn outcome_without_majority(&self, tally: &Tally, kind: BidKind) -> Result<Option<Outcome>> {
        let is_repeated = kind == BidKind::Repeated;
        let minority = self.voters.minority();
        // An owner that holds the key has lost it only if no majority can still have its lock.
        let other_holder =
            if !is_repeated || tally.held > minority { tally.other_holder.clone() } else { None };
        let lacks_quorum = tally.abstained > minority;
        // If the silent voters had voted, there would have been a quorum.
        if !is_repeated && lacks_quorum && tally.abstained - tally.silent <= minority {
            return Ok(Some(Outcome::Silent { remaining: tally.longest_silence }));
        }
        if lacks_quorum || (is_repeated && other_holder.is_none() && tally.abstained > 0) {
            return Err(self.vote_error(tally));
        }
        Ok(other_holder.map(|other| Outcome::Taken { other, was_split: tally.yes > 0 }))
    }

    fn vote_error(&self, tally: &Tally) -> Error {
        let error = match &tally.last_error {
            _ if tally.silent > 0 => silence_error(tally.longest_silence),
            Some(error) if error.kind() != ErrorKind::Unavailable => error.clone(),
            last_error => no_majority(tally.yes + tally.no, last_error.clone()),
        };
        // A voter that had not replied when the vote was decided may also have voted yes.
        let all_replied = tally.yes + tally.no + tally.abstained == self.voters.all.len();
        if tally.yes + tally.unknown > 0 || !all_replied { error.maybe() } else { error }
    }

    /// Runs one round of renewals. A lock is kept if a majority of all voters has extended it in this round.
    async fn renew_round(&self, holds: Arc<[Held]>) -> Vec<Renewed> {
        let shortest = holds.iter().map(|held| held.ttl).min().unwrap_or_default();
        let timeout = (shortest / 2).min(self.voters.timeout / 2);
        let sent = self.background.now();
        let mut deadline = sent + timeout;
        let mut interest = Interest::current();
        let mut tallies = vec![RenewalTally::default(); holds.len()];
        let mut last_error = None;
        let mut answers =
            self.voters.broadcast(holds.clone(), |voter, holds| async move { voter.renew(&holds).await });
        let majority = self.voters.majority();
        let minority = self.voters.minority();
        let is_decided = |tally: &RenewalTally| tally.remaining.len() >= majority || tally.missing > minority;
        let mut failures = 0;
        while let Some((voter, answer)) = answers.next_with_interest(deadline, &interest).await {
            let was_voting = self.voters.was_voting_at(voter, sent);
            match answer.and_then(|replies| if was_voting { Ok(replies) } else { Err(was_silent()) }) {
                Ok(replies) => {
                    for (tally, reply) in tallies.iter_mut().zip(replies) {
                        match reply {
                            Some(remaining) => tally.remaining.push(remaining),
                            None => tally.missing += 1,
                        }
                    }
                }
                Err(error) => {
                    failures += 1;
                    last_error = Some(error);
                }
            }
            if tallies.iter().all(is_decided) || failures > minority {
                break;
            }
            // A lock that needs a slow voter must not withhold the replies for the others.
            if interest.is_active() && tallies.iter().any(is_decided) {
                interest = Interest::default();
                deadline = self.background.now() + timeout;
            }
        }
        let decide = |RenewalTally { mut remaining, missing }| {
            if remaining.len() >= majority {
                // The lock lasts as long as a majority has it.
                remaining.sort_unstable_by(|one, other| other.cmp(one));
                Renewed::Kept(remaining[majority - 1])
            } else if missing > minority {
                Renewed::Lost
            } else {
                Renewed::Unknown(no_majority(remaining.len() + missing, last_error.clone()))
            }
        };
        tallies.into_iter().map(decide).collect()
    }

    async fn renew_entries(&self, entries: &[LockEntry]) -> Result<Vec<Renewed>> {
        let holds = entries
            .iter()
            .map(|entry| held(entry, entry.raw.or_else(|| self.held_ballot(entry.owner))))
            .collect();
        let sent_at = self.background.now();
        let renewed = self.renew_round(holds).await;
        for (entry, renewed) in entries.iter().zip(&renewed) {
            match renewed {
                Renewed::Kept(ttl) => {
                    if let Some(bid) = self.lock().get_mut(&entry.owner) {
                        bid.until = bid.until.max(sent_at + *ttl);
                    }
                }
                Renewed::Lost => self.forget(entry.owner),
                Renewed::Waiting(_) | Renewed::Unknown(_) => {}
            }
        }
        Ok(renewed)
    }
}

fn was_silent() -> Error {
    Error::new(
        ErrorKind::Unavailable,
        "the server may still have been in quarantine when the renewal was sent",
    )
}

/// The replies to the renewal of one lock.
#[derive(Clone, Default)]
struct RenewalTally {
    /// The remaining TTL on each voter that has the lock.
    remaining: Vec<Duration>,
    /// How many voters do not have the lock.
    missing: usize,
}

fn held(entry: &LockEntry, ballot: Option<u64>) -> Held {
    Held { key: entry.key.clone(), owner: entry.owner, ballot, ttl: entry.term }
}

fn silence_error(remaining: Duration) -> Error {
    let what = format!(
        "the servers were started or flushed recently, and may have lost locks: they will vote again in {remaining:.0?}"
    );
    Error::new(ErrorKind::Unavailable, what)
        .advice("wait, or, if nothing was ever locked on them, run tenure init URL")
}

#[async_trait]
impl Engine for Redlock {
    fn guarantees(&self) -> Guarantees {
        let announcing = self.voters.all.iter().filter(|voter| voter.announces()).count();
        let wakes = if announcing >= self.voters.majority() { Wakes::Push } else { Wakes::Poll };
        Guarantees { longest_term: self.max_ttl, wakes, ..guarantees() }
    }

    fn subscribe(&self, listener: EventListener) {
        self.events.register(listener);
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<Answer> {
        request.check(&self.guarantees())?;
        let kind = if self.held_ballot(request.owner).is_some() { BidKind::Repeated } else { BidKind::First };
        self.bid_and_answer(request, kind).await
    }

    /// A voter accepts a repeated bid only if it has the owner's lock. The recorded bid cannot tell, because it may
    /// have expired while the reply to a renewal was late.
    async fn update_lock(&self, entry: &LockEntry, value: &[u8]) -> Result<Grant> {
        update::grant_of(
            self.bid_and_answer(&update::as_request(self, entry, value)?, BidKind::Repeated).await?,
        )
    }

    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        renewal::run(self, request, self.renew_entries(&request.entries)).await
    }

    async fn release(&self, entry: &LockEntry) -> Result<Released> {
        if let Some(bid) = self.lock().get_mut(&entry.owner) {
            bid.held = false;
        }
        let last = self.last_ballot(entry.owner).or(entry.raw).unwrap_or(0);
        // The release matches any ballot, because the owner may have obtained a newer one since the grant.
        let outcome = self.voters.release(held(entry, None), last).await?;
        // After an error the entry is kept, because the release is retried.
        self.forget(entry.owner);
        if outcome.waiters > 0 {
            self.waiters.announced(&entry.key, outcome.waiters, outcome.reserved);
        }
        Ok(outcome.released)
    }

    /// The servers keep neither run records nor unused keys.
    async fn prune(&self, _idle: Duration, _after: Option<Cursor>) -> Result<PrunePage> {
        Ok(PrunePage::default())
    }

    async fn time(&self, _: &Key) -> Result<Duration> {
        Err(Error::new(
            ErrorKind::Unsupported,
            "Redlock cannot report the time of day, because its servers have no common clock",
        ))
    }

    async fn inspect(&self, key: &Key) -> Result<View> {
        let holders = self.voters.majority_holder(key).await?.into_iter().collect();
        let wake = crate::engine_common::polling::poll_again(&self.background);
        let physical = self.voters.all.iter().map(|voter| format!("{voter:?} {key}")).collect();
        Ok(View { holders, waiters: Vec::new(), record: None, physical, wake })
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        self.voters.list(starts_with, after).await
    }
}
