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
    AcquireRequest, Answer, Busy, Demand, Engine, Grant, LockEntry, Mode, Owner, Released, RenewRequest,
    Renewed, View, Wake, Woken, handoff_ttl, refresh_interval,
};
use tenure::internals::unpoisoned::Mutex;
use tenure::{Error, Key, Result};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Broken;

/// The state that the mistakes need. All clients of a run share it, as if the store made the mistake.
#[derive(Default)]
pub(super) struct State {
    /// The last acquire request of each owner.
    requests: HashMap<Owner, AcquireRequest>,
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

type Waiter = (AcquireRequest, oneshot::Sender<Woken>);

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
    forward_to_inner!(guarantees, renewal_group, may_lack_clock, takeover_delay, subscribe);
    forward_to_inner!(records_complete_since);
    forward_to_inner!(write_record, inspect, inspect_holders, list, list_records, time, prune, rate_limit);

    async fn acquire(&self, request: &AcquireRequest) -> Result<Answer> {
        if self.broken == Broken::DowngradeWithGap
            && request.mode == Mode::Shared
            && mode_of(request.owner, &self.inner.inspect(&request.key).await?) == Some(Mode::Exclusive)
        {
            return self.release_and_claim(request).await;
        }
        let sent = Instant::now();
        let reply = self.inner.acquire(&self.before_claim(request)).await;
        if matches!(self.broken, Broken::NoUndoAfterTimeout | Broken::OwnerReusedAfterUndo)
            && reply.as_ref().is_err_and(Error::may_have_taken_effect)
        {
            self.state().affected.insert(request.owner);
        }
        Ok(self.after_claim(request, reply?, sent))
    }

    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        // The mistakes apply to a lock without automatic renewal too, even though it then lasts longer on SQLite.
        let renew = async |entries: &[LockEntry]| {
            let mut changed = RenewRequest::new(entries);
            changed.interest = request.interest.clone();
            self.inner.renew(&changed).await
        };
        let entries = &request.entries;
        let mut replies = Vec::new();
        if self.broken == Broken::ReadersPassWriter {
            for entry in entries {
                if self.is_waiter(entry) && self.admit_writer(&entry.key).await.is_ok() {
                    replies.push(still_waiting(entry));
                } else {
                    replies.extend(renew(std::slice::from_ref(entry)).await);
                }
            }
            return replies;
        }
        let sent = Instant::now();
        let aliased: Vec<LockEntry> = entries.iter().map(|entry| self.aliased(entry)).collect();
        for (entry, reply) in entries.iter().zip(renew(&aliased).await) {
            replies.push(self.after_renewal(entry, reply, sent).await);
        }
        replies
    }

    async fn release(&self, entry: &LockEntry) -> Result<Released> {
        match self.broken {
            // The client assumes that a request that timed out had no effect.
            Broken::NoUndoAfterTimeout if self.is_affected(entry) => return Ok(Released::WasLost),
            Broken::ReadersPassWriter if self.remove_waiter(entry).is_some() => {
                return Ok(Released::Released);
            }
            _ => {}
        }
        for owner in self.wrongly_released(entry).await? {
            let _ = self.inner.release(&LockEntry { owner, ..entry.clone() }).await?;
        }
        let reply = self.inner.release(&self.aliased(entry)).await?;
        self.after_release(entry).await?;
        Ok(if self.broken == Broken::ReleaseWithoutOwnerCheck { Released::Released } else { reply })
    }
}

impl BrokenEngine {
    /// Returns the acquire request that the store receives.
    fn before_claim(&self, request: &AcquireRequest) -> AcquireRequest {
        let mut request = request.clone();
        let mut state = self.state();
        match (self.broken, request.mode) {
            (Broken::PushedGrantWithoutShortTerm | Broken::ClaimResentAfterRelease, _) => {
                state.requests.insert(request.owner, without_demand(&request));
            }
            // Writers are not queued: each retries after a departure, and readers enter meanwhile.
            (Broken::ReadersPassWriter, Mode::Exclusive) => request.join = false,
            (Broken::PermitsWithoutWeight, Mode::Permits { of, .. }) => {
                request.mode = Mode::Permits { take: 1, of }
            }
            // This imitates a plain counter, to which the permits of a dead holder never return.
            (Broken::PermitsWithoutTerm, Mode::Permits { .. }) => {
                request.ttl = self.guarantees().longest_term
            }
            // The client uses one owner ID per key instead of one per acquisition.
            (Broken::OwnerReusedAfterUndo, _) => {
                let undone = state.undone.get_mut(&request.key).and_then(Vec::pop);
                let alias = state.aliases.entry(request.owner).or_insert(request.owner);
                *alias = undone.unwrap_or(*alias);
                request.owner = *alias;
            }
            // Tokens follow the order of the requests, which can differ from the order of the grants.
            (Broken::TokenMintedBeforeTheGrant, _) => {
                let next = state.tokens.len() as u64 + 1;
                state.tokens.entry(request.owner).or_insert(next);
            }
            _ => {}
        }
        request
    }

    /// Returns the reply that the client receives.
    fn after_claim(&self, request: &AcquireRequest, reply: Answer, sent: Instant) -> Answer {
        let takes_permits = matches!(request.mode, Mode::Permits { .. });
        match (self.broken, reply) {
            // Counting from the reply is equivalent to a TTL that is longer by the round trip.
            (Broken::ValidityAfterReply, Answer::Granted(grant)) => {
                Answer::Granted(with_ttl(grant, grant.ttl + sent.elapsed()))
            }
            (Broken::NoAllowance, reply) => {
                change_grants(reply, |grant| with_ttl(grant, without_allowance(grant.ttl)))
            }
            (Broken::CounterRestarts, reply) => {
                let engine = self.clone();
                let key = request.key.clone();
                change_grants(reply, move |mut grant| {
                    let mut state = engine.state();
                    let counter = state.counters.entry(key).or_default();
                    counter.last = counter.last.max(grant.raw);
                    grant.raw = grant.raw.saturating_sub(counter.base).max(1);
                    grant
                })
            }
            (Broken::TokenMintedBeforeTheGrant, reply) => {
                let raw = self.state().tokens[&request.owner];
                change_grants(reply, move |mut grant| {
                    grant.raw = raw;
                    grant
                })
            }
            (Broken::PermitsWithoutTerm, Answer::Granted(grant)) if takes_permits => {
                self.state().affected.insert(request.owner);
                Answer::Granted(with_ttl(grant, request.ttl))
            }
            (Broken::ReadersPassWriter, Answer::Busy(mut busy))
                if request.mode == Mode::Exclusive && request.join =>
            {
                busy.ahead = Some(0);
                busy.wake = self.add_waiter(request);
                Answer::Busy(busy)
            }
            (Broken::PermitWakesEveryone, reply) if !takes_permits => reply,
            (_, Answer::Busy(mut busy)) if busy.ahead.is_some() => {
                busy.wake = self.change_wake(request, busy.wake);
                Answer::Busy(busy)
            }
            (_, reply) => reply,
        }
    }

    /// Returns the wakeup that a waiter's client receives.
    fn change_wake(&self, request: &AcquireRequest, mut wake: Wake) -> Wake {
        let engine = self.clone();
        let key = request.key.clone();
        let owner = request.owner;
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
                let departure = self.add_waiter(request);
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
                let misdelivered = self.add_waiter(request);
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
    async fn after_renewal(&self, entry: &LockEntry, reply: Renewed, sent: Instant) -> Renewed {
        match (self.broken, reply) {
            (Broken::ValidityAfterReply, Renewed::Kept(ttl)) => Renewed::Kept(ttl + sent.elapsed()),
            (Broken::NoAllowance, Renewed::Kept(ttl)) => Renewed::Kept(without_allowance(ttl)),
            (Broken::RenewalAlwaysKept, Renewed::Lost) => Renewed::Kept(entry.term),
            // This imitates a renewal with `SET` instead of `PEXPIRE`.
            (Broken::RenewalRecreates, Renewed::Lost) => {
                let LockEntry { key, owner, mode, term: ttl, .. } = entry.clone();
                let request = AcquireRequest::new(key, owner, mode, ttl);
                match self.inner.acquire(&request).await {
                    Ok(Answer::Granted(grant)) => Renewed::Kept(grant.ttl),
                    _ => Renewed::Lost,
                }
            }
            (Broken::PermitsWithoutTerm, Renewed::Kept(_)) if self.is_affected(entry) => {
                Renewed::Kept(entry.term)
            }
            (Broken::WaiterNotWoken, Renewed::Kept(_)) if self.is_affected(entry) => still_waiting(entry),
            (_, reply) => reply,
        }
    }

    /// Returns the owners that a release wrongly removes before its own.
    async fn wrongly_released(&self, entry: &LockEntry) -> Result<Vec<Owner>> {
        let holders = |view: View| view.holders.into_iter().filter_map(|holder| holder.owner);
        Ok(match self.broken {
            // This imitates a release with a plain `DEL`.
            Broken::ReleaseWithoutOwnerCheck => holders(self.inner.inspect(&entry.key).await?).collect(),
            // The first reader that leaves deletes the whole set of readers.
            Broken::OneReaderFreesAll => {
                let view = self.inner.inspect(&entry.key).await?;
                let reads = mode_of(entry.owner, &view) == Some(Mode::Shared);
                holders(view).filter(|owner| reads && *owner != entry.owner).collect()
            }
            // The head is removed from the queue before the handoff.
            Broken::HeadIsSkipped => {
                let view = self.inner.inspect(&entry.key).await?;
                match view.waiters[..] {
                    [head, _, ..] if mode_of(entry.owner, &view).is_some() => vec![head],
                    _ => Vec::new(),
                }
            }
            _ => Vec::new(),
        })
    }

    async fn after_release(&self, entry: &LockEntry) -> Result<()> {
        match self.broken {
            // The handoff grants the full TTL, so a dead waiter blocks the key for all of it.
            Broken::PushedGrantWithoutShortTerm => {
                for holder in self.inner.inspect(&entry.key).await?.holders {
                    let Some(owner) = holder.owner else { continue };
                    let Some(ttl) = self.state().requests.get(&owner).map(|request| request.ttl) else {
                        continue;
                    };
                    self.inner
                        .renew(&RenewRequest::new(&[LockEntry {
                            owner,
                            mode: holder.mode,
                            term: ttl,
                            ..entry.clone()
                        }]))
                        .await;
                }
            }
            // This imitates a retry that is unaware of the release.
            Broken::ClaimResentAfterRelease => {
                let Some(request) = self.state().requests.remove(&entry.owner) else { return Ok(()) };
                self.inner.acquire(&request.with_join(false)).await?;
            }
            Broken::OwnerReusedAfterUndo if self.state().affected.remove(&entry.owner) => {
                let LockEntry { key, owner, .. } = self.aliased(entry);
                self.state().undone.entry(key).or_default().push(owner);
            }
            // The counter is stored in the lock, and is deleted with it.
            Broken::CounterRestarts if self.inner.inspect(&entry.key).await?.holders.is_empty() => {
                let mut state = self.state();
                let counter = state.counters.entry(entry.key.clone()).or_default();
                counter.base = counter.last;
            }
            Broken::EveryoneWoken | Broken::PermitWakesEveryone => {
                for (_, sender) in self.state().waiters.remove(&entry.key).unwrap_or_default() {
                    // The waiter may be gone.
                    let _ = sender.send(Woken::Ask);
                }
            }
            Broken::ReadersPassWriter => self.admit_writer(&entry.key).await?,
            _ => {}
        }
        Ok(())
    }

    /// Releases the write lock, and then acquires a read lock.
    async fn release_and_claim(&self, request: &AcquireRequest) -> Result<Answer> {
        let _ = self.inner.release(&request.lock_entry()).await?;
        let grant = match self.inner.acquire(&request.clone().with_join(true)).await? {
            Answer::Granted(grant) => grant,
            Answer::Busy(busy) => match busy.wake.await {
                Woken::Granted(grant) => grant,
                Woken::Ask => std::future::pending().await,
            },
        };
        Ok(Answer::Granted(Grant::found(grant.raw, grant.ttl)))
    }

    /// Tries to acquire the key for the first of the writers that wait outside the store's queue.
    async fn admit_writer(&self, key: &Key) -> Result<()> {
        let next = self.state().waiters.get(key).and_then(|waiters| Some(waiters.first()?.0.clone()));
        let Some(request) = next else { return Ok(()) };
        let ttl = handoff_ttl(request.ttl);
        let short = request.with_ttl(ttl).with_join(false);
        let Answer::Granted(grant) = self.inner.acquire(&short).await? else { return Ok(()) };
        let woken = Woken::Granted(Grant::found(grant.raw, grant.ttl));
        if self.remove_waiter(&short.lock_entry()).is_none_or(|(_, sender)| sender.send(woken).is_err()) {
            let _ = self.inner.release(&short.lock_entry()).await?;
        }
        Ok(())
    }

    fn notify_another(&self, key: &Key, owner: Owner, woken: Woken) {
        let mut state = self.state();
        let Some(waiters) = state.waiters.get_mut(key) else { return };
        waiters.retain(|(request, sender)| request.owner != owner && !sender.is_closed());
        if !waiters.is_empty() {
            let (_, sender) = waiters.remove(0);
            let _ = sender.send(woken);
        }
    }

    fn add_waiter(&self, request: &AcquireRequest) -> Wake {
        let (sender, receiver) = oneshot::channel();
        self.state().waiters.entry(request.key.clone()).or_default().push((without_demand(request), sender));
        Wake::new(async {
            match receiver.await {
                Ok(woken) => woken,
                Err(_) => std::future::pending().await,
            }
        })
    }

    fn remove_waiter(&self, entry: &LockEntry) -> Option<Waiter> {
        let mut state = self.state();
        let waiters = state.waiters.get_mut(&entry.key)?;
        let at = waiters.iter().position(|(request, _)| request.owner == entry.owner)?;
        Some(waiters.remove(at))
    }

    fn is_waiter(&self, entry: &LockEntry) -> bool {
        self.state()
            .waiters
            .get(&entry.key)
            .into_iter()
            .flatten()
            .any(|(request, _)| request.owner == entry.owner)
    }

    fn is_affected(&self, entry: &LockEntry) -> bool {
        self.state().affected.contains(&entry.owner)
    }

    /// Returns the lock entry with the owner ID that the store knows.
    fn aliased(&self, entry: &LockEntry) -> LockEntry {
        let owner = self.state().aliases.get(&entry.owner).copied().unwrap_or(entry.owner);
        LockEntry { owner, ..entry.clone() }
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

fn still_waiting(entry: &LockEntry) -> Renewed {
    let mut busy = Busy::new(Wake::never(), refresh_interval(entry.term));
    busy.ahead = Some(0);
    Renewed::Waiting(busy)
}

/// Returns a copy that can be sent again after its callers have left.
fn without_demand(request: &AcquireRequest) -> AcquireRequest {
    let mut copy = request.clone();
    copy.demand = Demand::default();
    copy
}

fn with_ttl(mut grant: Grant, ttl: Duration) -> Grant {
    grant.ttl = ttl;
    grant
}

/// Applies `change` to a grant, whether it is in the reply or arrives later with a wakeup.
fn change_grants(reply: Answer, change: impl FnOnce(Grant) -> Grant + Send + 'static) -> Answer {
    match reply {
        Answer::Granted(grant) => Answer::Granted(change(grant)),
        Answer::Busy(mut busy) => {
            busy.wake = Wake::new(busy.wake.map(|woken| match woken {
                Woken::Granted(grant) => Woken::Granted(change(grant)),
                Woken::Ask => Woken::Ask,
            }));
            Answer::Busy(busy)
        }
    }
}
