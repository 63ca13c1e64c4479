//! Deliberately broken engines, which show that the tests can detect faults.
//!
//! Each engine makes one mistake that real lock libraries have made. Wrap the engines of all clients in a run with the same
//! [`Plot`], because a mistake may depend on what the other clients did.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt as _;
use tenure::engine::{
    Answer, Busy, Claim, Cursor, Doubt, Engine, Grant, Mode, Page, PrunePage, Record, Released, Renewed,
    Stake, View, Wake, Woken,
};
use tenure::{Error, Guarantees, Key, Owner, Result, pushed_term, refresh_interval};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Defines [`Broken`] from one row per mistake, with its name and its side.
macro_rules! mistakes {
    ($($(#[$doc:meta])+ $mistake:ident = $name:literal, $side:ident;)+) => {
        /// A deliberate mistake.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum Broken {
            $($(#[$doc])+ $mistake,)+
        }

        impl Broken {
            /// All mistakes.
            pub const ALL: [Broken; 21] = [$(Broken::$mistake),+];

            /// Returns the name that selects the mistake in `TENURE_SIM_BROKEN`.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Broken::$mistake => $name,)+
                }
            }

            /// Returns whether the client or the store makes the mistake.
            #[must_use]
            pub fn side(self) -> Side {
                match self {
                    $(Broken::$mistake => Side::$side,)+
                }
            }
        }
    };
}

mistakes! {
    /// A release deletes the key's holder without checking the owner.
    ReleaseWithoutOwnerCheck = "release_without_owner_check", Store;
    /// Validity counts from the reply, not from before the request was sent.
    ValidityAfterReply = "validity_after_reply", Client;
    /// A holder trusts its whole TTL, without a drift allowance.
    NoAllowance = "no_allowance", Client;
    /// The token counter restarts whenever the key is free.
    CounterRestarts = "counter_restarts", Store;
    /// Renewing a lock that is gone recreates it.
    RenewalRecreates = "renewal_recreates", Store;
    /// Renewing a lock that is gone reports success.
    RenewalAlwaysKept = "renewal_always_kept", Store;
    /// An acquire request that timed out is not undone.
    NoUndoAfterTimeout = "no_undo_after_timeout", Client;
    /// After an undo, the client acquires again with the same owner ID.
    OwnerReusedAfterUndo = "owner_reused_after_undo", Client;
    /// An acquire request is sent again after its owner was released.
    ClaimResentAfterRelease = "claim_resent_after_release", Store;
    /// The lock is handed off, but the waiter is not notified, even by a queue refresh.
    WaiterNotWoken = "waiter_not_woken", Store;
    /// A departure wakes all waiters.
    EveryoneWoken = "everyone_woken", Store;
    /// A waiter that comes later is served before the head of the queue.
    HeadIsSkipped = "head_is_skipped", Store;
    /// A handoff grants the full TTL before the new holder has shown that it is alive.
    PushedGrantWithoutShortTerm = "pushed_grant_without_short_term", Store;
    /// One notification wakes two waiters.
    PushCountedTwice = "push_counted_twice", Store;
    /// The fencing token is issued with the request instead of with the grant.
    TokenMintedBeforeTheGrant = "token_minted_before_the_grant", Client;
    /// A reader overtakes a waiting writer.
    ReadersPassWriter = "readers_pass_writer", Store;
    /// A semaphore counts its holders instead of their permits.
    PermitsWithoutWeight = "permits_without_weight", Store;
    /// The first reader that leaves frees the key.
    OneReaderFreesAll = "one_reader_frees_all", Store;
    /// A writer that becomes a reader releases the key first.
    DowngradeWithGap = "downgrade_with_gap", Store;
    /// The permits of a dead holder never expire.
    PermitsWithoutTerm = "permits_without_term", Store;
    /// One released permit wakes all waiters for permits.
    PermitWakesEveryone = "permit_wakes_everyone", Store;
}

/// The side of the simulated network on which a mistake is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The client makes the mistake, so its wrapper goes outside [`Chaos`](crate::chaos::Chaos).
    Client,
    /// The store makes the mistake, so its wrapper goes inside `Chaos`.
    Store,
}

impl Broken {
    /// The mistake with this name.
    #[must_use]
    pub fn by_name(name: &str) -> Option<Broken> {
        Broken::ALL.into_iter().find(|broken| broken.name() == name)
    }

    /// Creates the state with which all clients of one run make this mistake.
    #[must_use]
    pub fn plot(self) -> Plot {
        Plot { broken: self, state: Arc::default() }
    }
}

/// A mistake that the clients of one run make together.
pub struct Plot {
    broken: Broken,
    state: Arc<Mutex<State>>,
}

impl Plot {
    /// Wraps a client's engine so that it makes the mistake.
    #[must_use]
    pub fn wrap(&self, inner: Arc<dyn Engine>) -> Arc<dyn Engine> {
        Arc::new(Flawed { inner, broken: self.broken, state: self.state.clone() })
    }

    /// Like [`wrap`](Plot::wrap), but returns the engine unchanged if the mistake belongs to the other side.
    pub(crate) fn wrap_on(&self, side: Side, inner: Arc<dyn Engine>) -> Arc<dyn Engine> {
        if self.broken.side() == side { self.wrap(inner) } else { inner }
    }
}

impl fmt::Debug for Plot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Plot({})", self.broken.name())
    }
}

/// What a mistake remembers. All clients of a run share it, as if the store made the mistake.
#[derive(Default)]
struct State {
    /// The last claim of each owner.
    claims: HashMap<Owner, Claim>,
    /// The owners whose later requests the mistake changes.
    affected: HashSet<Owner>,
    /// The waiters that the mistake wakes itself, in order.
    waiters: HashMap<Key, Vec<Waiter>>,
    /// Wakes that were overtaken: kept, so that their queue entries can still be granted.
    overtaken: Vec<Wake>,
    /// What the store calls an owner of the core's.
    aliases: HashMap<Owner, Owner>,
    /// What the store calls the owners whose unknown claims were undone.
    undone: HashMap<Key, Vec<Owner>>,
    /// The number that each owner took before its claim.
    numbers: HashMap<Owner, u64>,
    counters: HashMap<Key, Counter>,
}

type Waiter = (Claim, oneshot::Sender<Woken>);

#[derive(Default)]
struct Counter {
    /// What was counted when the key was free for the last time.
    base: u64,
    last: u64,
}

/// An engine that makes one mistake, before a request or after its reply. All else goes through.
#[derive(Clone)]
struct Flawed {
    inner: Arc<dyn Engine>,
    broken: Broken,
    state: Arc<Mutex<State>>,
}

impl fmt::Debug for Flawed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Broken({}, {:?})", self.broken.name(), self.inner)
    }
}

#[async_trait]
// `update_lock` keeps its default, so that the mistakes in acquire requests also affect a holder's requests.
impl Engine for Flawed {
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
        let answer = self.inner.claim(&self.before_claim(claim)).await;
        if matches!(self.broken, Broken::NoUndoAfterTimeout | Broken::OwnerReusedAfterUndo)
            && answer.as_ref().is_err_and(Error::may_have_taken_effect)
        {
            self.state().affected.insert(claim.owner);
        }
        Ok(self.after_claim(claim, answer?, sent))
    }

    async fn renew(&self, stakes: &[Stake]) -> Vec<Renewed> {
        let mut answers = Vec::new();
        if self.broken == Broken::ReadersPassWriter {
            for stake in stakes {
                match self.is_waiter(stake) && self.admit_writer(&stake.key).await.is_ok() {
                    true => answers.push(still_waiting(stake)),
                    false => answers.extend(self.inner.renew(std::slice::from_ref(stake)).await),
                }
            }
            return answers;
        }
        let sent = Instant::now();
        let aliased: Vec<Stake> = stakes.iter().map(|stake| self.aliased(stake)).collect();
        for (stake, answer) in stakes.iter().zip(self.inner.renew(&aliased).await) {
            answers.push(self.after_renewal(stake, answer, sent).await);
        }
        answers
    }

    /// A mistake in renewals is made in these too, even if that gives a lock on SQLite a longer life.
    async fn renew_once(&self, stakes: &[Stake]) -> Vec<Renewed> {
        self.renew(stakes).await
    }

    async fn release(&self, stake: &Stake) -> Result<Released> {
        match self.broken {
            // A timeout was taken for a *no*.
            Broken::NoUndoAfterTimeout if self.is_affected(stake) => return Ok(Released::WasLost),
            Broken::ReadersPassWriter if self.remove_waiter(stake).is_some() => {
                return Ok(Released::Released);
            }
            _ => {}
        }
        for owner in self.victims(stake).await? {
            let _ = self.inner.release(&Stake { owner, ..stake.clone() }).await?;
        }
        let answer = self.inner.release(&self.aliased(stake)).await?;
        self.after_release(stake).await?;
        Ok(if self.broken == Broken::ReleaseWithoutOwnerCheck { Released::Released } else { answer })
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

    async fn time(&self, key: &Key) -> Result<Duration> {
        self.inner.time(key).await
    }

    async fn prune(&self, idle: Duration, after: Option<Cursor>) -> Result<PrunePage> {
        self.inner.prune(idle, after).await
    }

    fn renewal_group(&self, stake: &Stake) -> u64 {
        self.inner.renewal_group(stake)
    }

    fn takeover_delay(&self) -> Option<Duration> {
        self.inner.takeover_delay()
    }

    fn on_doubt(&self, doubt: Doubt) {
        self.inner.on_doubt(doubt);
    }
}

impl Flawed {
    /// The claim as the store gets it.
    fn before_claim(&self, claim: &Claim) -> Claim {
        let (mut claim, mut state) = (claim.clone(), self.state());
        match (self.broken, claim.mode) {
            (Broken::PushedGrantWithoutShortTerm | Broken::ClaimResentAfterRelease, _) => {
                state.claims.insert(claim.owner, claim.clone());
            }
            // Writers are not queued: each retries after a departure, and readers enter meanwhile.
            (Broken::ReadersPassWriter, Mode::Exclusive) => claim.join = false,
            (Broken::PermitsWithoutWeight, Mode::Permits { of, .. }) => {
                claim.mode = Mode::Permits { take: 1, of }
            }
            // Permits are counted down and up, so those of a dead taker never come back.
            (Broken::PermitsWithoutTerm, Mode::Permits { .. }) => claim.term = self.promises().longest_term,
            // One id for each client and key, not for each acquisition.
            (Broken::OwnerReusedAfterUndo, _) => {
                let undone = state.undone.get_mut(&claim.key).and_then(Vec::pop);
                let alias = state.aliases.entry(claim.owner).or_insert(claim.owner);
                *alias = undone.unwrap_or(*alias);
                claim.owner = *alias;
            }
            // The owner takes a number first, like at a bakery, and then asks to enter.
            (Broken::TokenMintedBeforeTheGrant, _) => {
                let next = state.numbers.len() as u64 + 1;
                state.numbers.entry(claim.owner).or_insert(next);
            }
            _ => {}
        }
        claim
    }

    /// The answer as the client gets it.
    fn after_claim(&self, claim: &Claim, answer: Answer, sent: Instant) -> Answer {
        let takes_permits = matches!(claim.mode, Mode::Permits { .. });
        match (self.broken, answer) {
            // The stopwatch starts when the answer is there: the term looks longer by the round trip.
            (Broken::ValidityAfterReply, Answer::Granted(grant)) => {
                Answer::Granted(Grant { term: grant.term + sent.elapsed(), ..grant })
            }
            (Broken::NoAllowance, answer) => {
                change_grants(answer, |grant| Grant { term: without_allowance(grant.term), ..grant })
            }
            (Broken::CounterRestarts, answer) => {
                let (flawed, key) = (self.clone(), claim.key.clone());
                change_grants(answer, move |grant| {
                    let mut state = flawed.state();
                    let counter = state.counters.entry(key).or_default();
                    counter.last = counter.last.max(grant.raw);
                    Grant { raw: grant.raw.saturating_sub(counter.base).max(1), ..grant }
                })
            }
            (Broken::TokenMintedBeforeTheGrant, answer) => {
                let raw = self.state().numbers[&claim.owner];
                change_grants(answer, move |grant| Grant { raw, ..grant })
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
            (Broken::PermitWakesEveryone, answer) if !takes_permits => answer,
            (_, Answer::Busy(busy)) if busy.ahead.is_some() => {
                Answer::Busy(Busy { wake: self.change_wake(claim, busy.wake), ..busy })
            }
            (_, answer) => answer,
        }
    }

    /// The wake of a queued owner, as its client gets it.
    fn change_wake(&self, claim: &Claim, mut wake: Wake) -> Wake {
        let (flawed, key, owner) = (self.clone(), claim.key.clone(), claim.owner);
        match self.broken {
            // The wake is received, and swallowed.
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
                            flawed.state().overtaken.push(wake);
                            woken
                        }
                    }
                })
            }
            // Two waiters share a channel, and neither checks whom a message is for.
            Broken::PushCountedTwice => {
                let overheard = self.add_waiter(claim);
                Wake::new(async move {
                    tokio::select! {
                        biased;
                        woken = &mut wake => {
                            if matches!(woken, Woken::Granted(_)) {
                                flawed.notify_another(&key, owner, woken);
                            }
                            woken
                        }
                        woken = overheard => woken,
                    }
                })
            }
            _ => wake,
        }
    }

    /// The answer to a renewal as the client gets it.
    async fn after_renewal(&self, stake: &Stake, answer: Renewed, sent: Instant) -> Renewed {
        match (self.broken, answer) {
            (Broken::ValidityAfterReply, Renewed::Kept(term)) => Renewed::Kept(term + sent.elapsed()),
            (Broken::NoAllowance, Renewed::Kept(term)) => Renewed::Kept(without_allowance(term)),
            (Broken::RenewalAlwaysKept, Renewed::Lost) => Renewed::Kept(stake.term),
            // `SET` where `PEXPIRE` would do.
            (Broken::RenewalRecreates, Renewed::Lost) => {
                let Stake { key, owner, mode, term, .. } = stake.clone();
                let claim = Claim { key, owner, mode, term, value: Vec::new(), join: false };
                match self.inner.claim(&claim).await {
                    Ok(Answer::Granted(grant)) => Renewed::Kept(grant.term),
                    _ => Renewed::Lost,
                }
            }
            (Broken::PermitsWithoutTerm, Renewed::Kept(_)) if self.is_affected(stake) => {
                Renewed::Kept(stake.term)
            }
            (Broken::WaiterNotWoken, Renewed::Kept(_)) if self.is_affected(stake) => still_waiting(stake),
            (_, answer) => answer,
        }
    }

    /// The owners that a release removes before its own.
    async fn victims(&self, stake: &Stake) -> Result<Vec<Owner>> {
        let holders = |view: View| view.holders.into_iter().filter_map(|holder| holder.owner);
        Ok(match self.broken {
            // `DEL key`, the oldest mistake of all.
            Broken::ReleaseWithoutOwnerCheck => holders(self.inner.look(&stake.key).await?).collect(),
            // `DEL readers`: the first reader to leave removes the others.
            Broken::OneReaderFreesAll => {
                let view = self.inner.look(&stake.key).await?;
                let reads = mode_of(stake.owner, &view) == Some(Mode::Shared);
                holders(view).filter(|owner| reads && *owner != stake.owner).collect()
            }
            // The head is taken out of the queue before the key goes on.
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
            // The hand-over gets the full term, so that a dead waiter costs all of it.
            Broken::PushedGrantWithoutShortTerm => {
                for holder in self.inner.look(&stake.key).await?.holders {
                    let Some(owner) = holder.owner else { continue };
                    let Some(term) = self.state().claims.get(&owner).map(|claim| claim.term) else {
                        continue;
                    };
                    self.inner.renew(&[Stake { owner, mode: holder.mode, term, ..stake.clone() }]).await;
                }
            }
            // A retry that does not know that its owner has left.
            Broken::ClaimResentAfterRelease => {
                let Some(claim) = self.state().claims.remove(&stake.owner) else { return Ok(()) };
                self.inner.claim(&Claim { join: false, ..claim }).await?;
            }
            Broken::OwnerReusedAfterUndo if self.state().affected.remove(&stake.owner) => {
                let Stake { key, owner, .. } = self.aliased(stake);
                self.state().undone.entry(key).or_default().push(owner);
            }
            // The counter lives with the lock, and goes with it.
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

    /// Releases the writer's hold, then claims a reader's.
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

    /// Claims the key for the first of the writers that wait outside the store's queue.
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

    /// The stake as the store knows it.
    fn aliased(&self, stake: &Stake) -> Stake {
        let owner = self.state().aliases.get(&stake.owner).copied().unwrap_or(stake.owner);
        Stake { owner, ..stake.clone() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The mode in which an owner holds a key, if it does.
fn mode_of(owner: Owner, view: &View) -> Option<Mode> {
    view.holders.iter().find(|holder| holder.owner == Some(owner)).map(|holder| holder.mode)
}

/// A term so much longer that nothing is left of the allowance for clocks: 2 % and 2 ms.
fn without_allowance(term: Duration) -> Duration {
    (term + Duration::from_millis(2)).mul_f64(1.0 / 0.98)
}

fn still_waiting(stake: &Stake) -> Renewed {
    let ask_within = refresh_interval(stake.term);
    Renewed::Waiting(Busy { ahead: Some(0), wake: Wake::never(), ask_within, holder: None })
}

/// Changes the grant of an answer, at once or pushed later.
fn change_grants(answer: Answer, change: impl FnOnce(Grant) -> Grant + Send + 'static) -> Answer {
    match answer {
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
