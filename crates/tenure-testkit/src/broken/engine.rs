//! The engine wrapper that makes the mistakes.
//!
//! It wraps a correct engine, and alters a request before it is sent or a reply before it is returned. All
//! clients of a run share one [`State`], whose mutex is never held across an `await`.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt as _;
use tenure::engine::{
    Answer, Busy, Claim, Cursor, Doubt, Engine, Grant, Mode, Page, PrunePage, RateReply, RateRequest, Record,
    RecordPage, Released, Renewed, Stake, View, Wake, Woken,
};
use tenure::unpoisoned::Mutex;
use tenure::{Error, Guarantees, Key, Owner, Result, pushed_term, refresh_interval};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Broken;

/// The state that the mistakes need. All clients of a run share it, as if the store made the mistake.
#[derive(Default)]
pub(super) struct State {
    /// The last acquire request of each owner.
    claims: HashMap<Owner, Claim>,
    /// The owners whose later requests the mistake changes.
    affected: HashSet<Owner>,
    /// The waiters that the mistake wakes itself, in order.
    waiters: HashMap<Key, Vec<Waiter>>,
    /// Wakeups that a spurious one has overtaken. They are kept so that their queue entries can still be
    /// granted.
    overtaken: Vec<Wake>,
    /// The owner ID that the store sees, for each owner ID of the core.
    aliases: HashMap<Owner, Owner>,
    /// The store's owner IDs of the requests that were undone after an unknown outcome.
    undone: HashMap<Key, Vec<Owner>>,
    /// The token that each owner was issued before its acquire request.
    tokens: HashMap<Owner, u64>,
    counters: HashMap<Key, Counter>,
}

type Waiter = (Claim, oneshot::Sender<Woken>);

#[derive(Default)]
struct Counter {
    /// The counter's value when the key was last free.
    base: u64,
    last: u64,
}

/// An engine wrapper that makes one mistake, before a request or after its reply. It forwards everything
/// else.
#[derive(Clone)]
pub(super) struct BrokenEngine {
    pub(super) inner: Arc<dyn Engine>,
    pub(super) broken: Broken,
    pub(super) state: Arc<Mutex<State>>,
}

impl fmt::Debug for BrokenEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Broken({}, {:?})", self.broken.name(), self.inner)
    }
}

#[async_trait]
// `update_lock` keeps its default, so that the mistakes in acquire requests also affect a holder's requests.
impl Engine for BrokenEngine {
    fn promises(&self) -> Guarantees {
        self.inner.promises()
    }

    async fn claim(&self, claim: &Claim) -> Result<Answer> {
        if self.broken == Broken::DowngradeWithGap
            && claim.mode == Mode::Shared
            && mode_of(claim.owner, &self.inner.look(&claim.key).await?) == Some(Mode::Exclusive)
        {
            return self.release_and_claim(claim).await;
        }
        let sent = Instant::now();
        let reply = self.inner.claim(&self.before_claim(claim)).await;
        if matches!(self.broken, Broken::NoUndoAfterTimeout | Broken::OwnerReusedAfterUndo)
            && reply.as_ref().is_err_and(Error::may_have_taken_effect)
        {
            self.state().affected.insert(claim.owner);
        }
        Ok(self.after_claim(claim, reply?, sent))
    }

    async fn renew(&self, stakes: &[Stake]) -> Vec<Renewed> {
        let mut replies = Vec::new();
        if self.broken == Broken::ReadersPassWriter {
            for stake in stakes {
                if self.is_waiter(stake) && self.admit_writer(&stake.key).await.is_ok() {
                    replies.push(still_waiting(stake));
                } else {
                    replies.extend(self.inner.renew(std::slice::from_ref(stake)).await);
                }
            }
            return replies;
        }
        let sent = Instant::now();
        let aliased: Vec<Stake> = stakes.iter().map(|stake| self.aliased(stake)).collect();
        for (stake, reply) in stakes.iter().zip(self.inner.renew(&aliased).await) {
            replies.push(self.after_renewal(stake, reply, sent).await);
        }
        replies
    }

    /// The mistakes in renewals apply here too, even though `renew` makes a lock on SQLite last longer.
    async fn renew_once(&self, stakes: &[Stake]) -> Vec<Renewed> {
        self.renew(stakes).await
    }

    async fn release(&self, stake: &Stake) -> Result<Released> {
        match self.broken {
            // The client assumes that a request that timed out had no effect.
            Broken::NoUndoAfterTimeout if self.is_affected(stake) => return Ok(Released::WasLost),
            Broken::ReadersPassWriter if self.remove_waiter(stake).is_some() => {
                return Ok(Released::Released);
            }
            _ => {}
        }
        for owner in self.wrongly_released(stake).await? {
            let _ = self.inner.release(&Stake { owner, ..stake.clone() }).await?;
        }
        let reply = self.inner.release(&self.aliased(stake)).await?;
        self.after_release(stake).await?;
        Ok(if self.broken == Broken::ReleaseWithoutOwnerCheck { Released::Released } else { reply })
    }

    async fn note(&self, stake: &Stake, record: &Record) -> Result<()> {
        self.inner.note(stake, record).await
    }

    async fn look(&self, key: &Key) -> Result<View> {
        self.inner.look(key).await
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        self.inner.list(starts_with, after).await
    }

    async fn list_records(&self, starts_with: &str, after: Option<Cursor>) -> Result<RecordPage> {
        self.inner.list_records(starts_with, after).await
    }

    async fn time(&self, key: &Key) -> Result<Duration> {
        self.inner.time(key).await
    }

    async fn prune(&self, idle: Duration, after: Option<Cursor>) -> Result<PrunePage> {
        self.inner.prune(idle, after).await
    }

    fn renewal_group(&self, stake: &Stake) -> u64 {
        self.inner.renewal_group(stake)
    }

    async fn rate_limit(&self, request: &RateRequest) -> Result<Vec<RateReply>> {
        self.inner.rate_limit(request).await
    }

    fn may_lack_clock(&self) -> bool {
        self.inner.may_lack_clock()
    }

    fn takeover_delay(&self) -> Option<Duration> {
        self.inner.takeover_delay()
    }

    fn on_doubt(&self, doubt: Doubt) {
        self.inner.on_doubt(doubt);
    }
}

impl BrokenEngine {
    /// Returns the acquire request that the store receives.
    fn before_claim(&self, claim: &Claim) -> Claim {
        let mut claim = claim.clone();
        let mut state = self.state();
        match (self.broken, claim.mode) {
            (Broken::PushedGrantWithoutShortTerm | Broken::ClaimResentAfterRelease, _) => {
                state.claims.insert(claim.owner, claim.clone());
            }
            // Writers are not queued: each retries after a departure, and readers enter meanwhile.
            (Broken::ReadersPassWriter, Mode::Exclusive) => claim.join = false,
            (Broken::PermitsWithoutWeight, Mode::Permits { of, .. }) => {
                claim.mode = Mode::Permits { take: 1, of }
            }
            // This imitates a plain counter, to which the permits of a dead holder never return.
            (Broken::PermitsWithoutTerm, Mode::Permits { .. }) => claim.term = self.promises().longest_term,
            // The client uses one owner ID per key instead of one per acquisition.
            (Broken::OwnerReusedAfterUndo, _) => {
                let undone = state.undone.get_mut(&claim.key).and_then(Vec::pop);
                let alias = state.aliases.entry(claim.owner).or_insert(claim.owner);
                *alias = undone.unwrap_or(*alias);
                claim.owner = *alias;
            }
            // Tokens follow the order of the requests, which can differ from the order of the grants.
            (Broken::TokenMintedBeforeTheGrant, _) => {
                let next = state.tokens.len() as u64 + 1;
                state.tokens.entry(claim.owner).or_insert(next);
            }
            _ => {}
        }
        claim
    }

    /// Returns the reply that the client receives.
    fn after_claim(&self, claim: &Claim, reply: Answer, sent: Instant) -> Answer {
        let takes_permits = matches!(claim.mode, Mode::Permits { .. });
        match (self.broken, reply) {
            // Counting from the reply is equivalent to a TTL that is longer by the round trip.
            (Broken::ValidityAfterReply, Answer::Granted(grant)) => {
                Answer::Granted(Grant { term: grant.term + sent.elapsed(), ..grant })
            }
            (Broken::NoAllowance, reply) => {
                change_grants(reply, |grant| Grant { term: without_allowance(grant.term), ..grant })
            }
            (Broken::CounterRestarts, reply) => {
                let engine = self.clone();
                let key = claim.key.clone();
                change_grants(reply, move |grant| {
                    let mut state = engine.state();
                    let counter = state.counters.entry(key).or_default();
                    counter.last = counter.last.max(grant.raw);
                    Grant { raw: grant.raw.saturating_sub(counter.base).max(1), ..grant }
                })
            }
            (Broken::TokenMintedBeforeTheGrant, reply) => {
                let raw = self.state().tokens[&claim.owner];
                change_grants(reply, move |grant| Grant { raw, ..grant })
            }
            (Broken::PermitsWithoutTerm, Answer::Granted(grant)) if takes_permits => {
                self.state().affected.insert(claim.owner);
                Answer::Granted(Grant { term: claim.term, ..grant })
            }
            (Broken::ReadersPassWriter, Answer::Busy(busy))
                if claim.mode == Mode::Exclusive && claim.join =>
            {
                Answer::Busy(Busy { ahead: Some(0), wake: self.add_waiter(claim), ..busy })
            }
            (Broken::PermitWakesEveryone, reply) if !takes_permits => reply,
            (_, Answer::Busy(busy)) if busy.ahead.is_some() => {
                Answer::Busy(Busy { wake: self.change_wake(claim, busy.wake), ..busy })
            }
            (_, reply) => reply,
        }
    }

    /// Returns the wakeup that a waiter's client receives.
    fn change_wake(&self, claim: &Claim, mut wake: Wake) -> Wake {
        let engine = self.clone();
        let key = claim.key.clone();
        let owner = claim.owner;
        match self.broken {
            // The wakeup is received but not passed on.
            Broken::WaiterNotWoken => {
                self.state().affected.insert(owner);
                Wake::new(async {
                    wake.await;
                    std::future::pending().await
                })
            }
            Broken::EveryoneWoken | Broken::PermitWakesEveryone => {
                let departure = self.add_waiter(claim);
                Wake::new(async move {
                    tokio::select! {
                        biased;
                        woken = &mut wake => woken,
                        woken = departure => {
                            engine.state().overtaken.push(wake);
                            woken
                        }
                    }
                })
            }
            // Two waiters share a channel, and neither checks whom a message is for.
            Broken::PushCountedTwice => {
                let misdelivered = self.add_waiter(claim);
                Wake::new(async move {
                    tokio::select! {
                        biased;
                        woken = &mut wake => {
                            if matches!(woken, Woken::Granted(_)) {
                                engine.notify_another(&key, owner, woken);
                            }
                            woken
                        }
                        woken = misdelivered => woken,
                    }
                })
            }
            _ => wake,
        }
    }

    /// Returns the renewal's reply that the client receives.
    async fn after_renewal(&self, stake: &Stake, reply: Renewed, sent: Instant) -> Renewed {
        match (self.broken, reply) {
            (Broken::ValidityAfterReply, Renewed::Kept(ttl)) => Renewed::Kept(ttl + sent.elapsed()),
            (Broken::NoAllowance, Renewed::Kept(ttl)) => Renewed::Kept(without_allowance(ttl)),
            (Broken::RenewalAlwaysKept, Renewed::Lost) => Renewed::Kept(stake.term),
            // This imitates a renewal with `SET` instead of `PEXPIRE`.
            (Broken::RenewalRecreates, Renewed::Lost) => {
                let Stake { key, owner, mode, term: ttl, .. } = stake.clone();
                let claim = Claim { key, owner, mode, term: ttl, value: Vec::new(), join: false };
                match self.inner.claim(&claim).await {
                    Ok(Answer::Granted(grant)) => Renewed::Kept(grant.term),
                    _ => Renewed::Lost,
                }
            }
            (Broken::PermitsWithoutTerm, Renewed::Kept(_)) if self.is_affected(stake) => {
                Renewed::Kept(stake.term)
            }
            (Broken::WaiterNotWoken, Renewed::Kept(_)) if self.is_affected(stake) => still_waiting(stake),
            (_, reply) => reply,
        }
    }

    /// Returns the owners that a release wrongly removes before its own.
    async fn wrongly_released(&self, stake: &Stake) -> Result<Vec<Owner>> {
        let holders = |view: View| view.holders.into_iter().filter_map(|holder| holder.owner);
        Ok(match self.broken {
            // This imitates a release with a plain `DEL`.
            Broken::ReleaseWithoutOwnerCheck => holders(self.inner.look(&stake.key).await?).collect(),
            // The first reader that leaves deletes the whole set of readers.
            Broken::OneReaderFreesAll => {
                let view = self.inner.look(&stake.key).await?;
                let reads = mode_of(stake.owner, &view) == Some(Mode::Shared);
                holders(view).filter(|owner| reads && *owner != stake.owner).collect()
            }
            // The head is removed from the queue before the handoff.
            Broken::HeadIsSkipped => {
                let view = self.inner.look(&stake.key).await?;
                match view.waiters[..] {
                    [head, _, ..] if mode_of(stake.owner, &view).is_some() => vec![head],
                    _ => Vec::new(),
                }
            }
            _ => Vec::new(),
        })
    }

    async fn after_release(&self, stake: &Stake) -> Result<()> {
        match self.broken {
            // The handoff grants the full TTL, so a dead waiter blocks the key for all of it.
            Broken::PushedGrantWithoutShortTerm => {
                for holder in self.inner.look(&stake.key).await?.holders {
                    let Some(owner) = holder.owner else { continue };
                    let Some(ttl) = self.state().claims.get(&owner).map(|claim| claim.term) else {
                        continue;
                    };
                    self.inner.renew(&[Stake { owner, mode: holder.mode, term: ttl, ..stake.clone() }]).await;
                }
            }
            // This imitates a retry that is unaware of the release.
            Broken::ClaimResentAfterRelease => {
                let Some(claim) = self.state().claims.remove(&stake.owner) else { return Ok(()) };
                self.inner.claim(&Claim { join: false, ..claim }).await?;
            }
            Broken::OwnerReusedAfterUndo if self.state().affected.remove(&stake.owner) => {
                let Stake { key, owner, .. } = self.aliased(stake);
                self.state().undone.entry(key).or_default().push(owner);
            }
            // The counter is stored in the lock, and is deleted with it.
            Broken::CounterRestarts if self.inner.look(&stake.key).await?.holders.is_empty() => {
                let mut state = self.state();
                let counter = state.counters.entry(stake.key.clone()).or_default();
                counter.base = counter.last;
            }
            Broken::EveryoneWoken | Broken::PermitWakesEveryone => {
                for (_, sender) in self.state().waiters.remove(&stake.key).unwrap_or_default() {
                    // The waiter may be gone.
                    let _ = sender.send(Woken::Ask);
                }
            }
            Broken::ReadersPassWriter => self.admit_writer(&stake.key).await?,
            _ => {}
        }
        Ok(())
    }

    /// Releases the write lock, and then acquires a read lock.
    async fn release_and_claim(&self, claim: &Claim) -> Result<Answer> {
        let _ = self.inner.release(&claim.stake()).await?;
        let grant = match self.inner.claim(&Claim { join: true, ..claim.clone() }).await? {
            Answer::Granted(grant) => grant,
            Answer::Busy(busy) => match busy.wake.await {
                Woken::Granted(grant) => grant,
                Woken::Ask => std::future::pending().await,
            },
        };
        Ok(Answer::Granted(Grant { made: false, ..grant }))
    }

    /// Tries to acquire the key for the first of the writers that wait outside the store's queue.
    async fn admit_writer(&self, key: &Key) -> Result<()> {
        let next = self.state().waiters.get(key).and_then(|waiters| Some(waiters.first()?.0.clone()));
        let Some(claim) = next else { return Ok(()) };
        let short = Claim { term: pushed_term(claim.term), join: false, ..claim };
        let Answer::Granted(grant) = self.inner.claim(&short).await? else { return Ok(()) };
        let woken = Woken::Granted(Grant { made: false, ..grant });
        if self.remove_waiter(&short.stake()).is_none_or(|(_, sender)| sender.send(woken).is_err()) {
            let _ = self.inner.release(&short.stake()).await?;
        }
        Ok(())
    }

    fn notify_another(&self, key: &Key, owner: Owner, woken: Woken) {
        let mut state = self.state();
        let Some(waiters) = state.waiters.get_mut(key) else { return };
        waiters.retain(|(claim, sender)| claim.owner != owner && !sender.is_closed());
        if !waiters.is_empty() {
            let (_, sender) = waiters.remove(0);
            let _ = sender.send(woken);
        }
    }

    fn add_waiter(&self, claim: &Claim) -> Wake {
        let (sender, receiver) = oneshot::channel();
        self.state().waiters.entry(claim.key.clone()).or_default().push((claim.clone(), sender));
        Wake::new(async {
            match receiver.await {
                Ok(woken) => woken,
                Err(_) => std::future::pending().await,
            }
        })
    }

    fn remove_waiter(&self, stake: &Stake) -> Option<Waiter> {
        let mut state = self.state();
        let waiters = state.waiters.get_mut(&stake.key)?;
        let at = waiters.iter().position(|(claim, _)| claim.owner == stake.owner)?;
        Some(waiters.remove(at))
    }

    fn is_waiter(&self, stake: &Stake) -> bool {
        self.state()
            .waiters
            .get(&stake.key)
            .into_iter()
            .flatten()
            .any(|(claim, _)| claim.owner == stake.owner)
    }

    fn is_affected(&self, stake: &Stake) -> bool {
        self.state().affected.contains(&stake.owner)
    }

    /// Returns the lock entry with the owner ID that the store knows.
    fn aliased(&self, stake: &Stake) -> Stake {
        let owner = self.state().aliases.get(&stake.owner).copied().unwrap_or(stake.owner);
        Stake { owner, ..stake.clone() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Returns the mode in which an owner holds a key, if it does.
fn mode_of(owner: Owner, view: &View) -> Option<Mode> {
    view.holders.iter().find(|holder| holder.owner == Some(owner)).map(|holder| holder.mode)
}

/// Lengthens a TTL by just enough to cancel the drift allowance of 2% and 2 ms.
fn without_allowance(ttl: Duration) -> Duration {
    (ttl + Duration::from_millis(2)).mul_f64(1.0 / 0.98)
}

fn still_waiting(stake: &Stake) -> Renewed {
    let ask_within = refresh_interval(stake.term);
    Renewed::Waiting(Busy { ahead: Some(0), wake: Wake::never(), ask_within, holder: None })
}

/// Applies `change` to a grant, whether it is in the reply or arrives later with a wakeup.
fn change_grants(reply: Answer, change: impl FnOnce(Grant) -> Grant + Send + 'static) -> Answer {
    match reply {
        Answer::Granted(grant) => Answer::Granted(change(grant)),
        Answer::Busy(busy) => {
            let wake = Wake::new(busy.wake.map(|woken| match woken {
                Woken::Granted(grant) => Woken::Granted(change(grant)),
                Woken::Ask => Woken::Ask,
            }));
            Answer::Busy(Busy { wake, ..busy })
        }
    }
}
