//! Deliberately broken engines: the net that does not catch them has a hole.
//!
//! Each makes one mistake that real lock libraries have made. Wrap the engines of all clients of one
//! run with one [`Plot`], since the mistake may need to know what the others did.

use std::collections::{HashMap, HashSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tenure::engine::{
    Answer, Busy, Claim, Cursor, Doubt, Engine, Grant, Mode, Page, Record, Released, Renewed, Stake, View,
    Wake, Woken,
};
use tenure::{Key, Owner, Promises, Result, pushed_term, refresh_interval};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// One row for each mistake: its name, who makes it, and what it does.
macro_rules! mistakes {
    ($($(#[$doc:meta])+ $mistake:ident = $name:literal, $side:ident, $flaw:expr;)+) => {
        /// A mistake.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum Broken {
            $($(#[$doc])+ $mistake,)+
        }

        impl Broken {
            /// All of them.
            pub const ALL: [Broken; 21] = [$(Broken::$mistake),+];

            /// Its name, as in `TENURE_SIM_BROKEN`.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Broken::$mistake => $name,)+
                }
            }

            /// Who makes it.
            #[must_use]
            pub fn side(self) -> Side {
                match self {
                    $(Broken::$mistake => Side::$side,)+
                }
            }

            /// The mistake, ready to be made by all clients of one run.
            #[must_use]
            pub fn plot(self) -> Plot {
                let flaw: Arc<dyn Flaw> = match self {
                    $(Broken::$mistake => Arc::new($flaw),)+
                };
                Plot { broken: self, flaw }
            }
        }
    };
}

mistakes! {
    /// A release deletes whatever holder the key has.
    ReleaseWithoutOwnerCheck = "release_without_owner_check", Store, WithoutOwnerCheck;
    /// Validity counts from the reply, not from before the request was sent.
    ValidityAfterReply = "validity_after_reply", Client, AfterReply;
    /// A holder believes in its whole term, however fast the store's clock is.
    NoAllowance = "no_allowance", Client, NoAllowance;
    /// The counter starts again when the key was free.
    CounterRestarts = "counter_restarts", Store, Restarts::default();
    /// Renewing what is gone creates it again.
    RenewalRecreates = "renewal_recreates", Store, Recreates;
    /// Renewing what is gone is answered *kept*.
    RenewalAlwaysKept = "renewal_always_kept", Store, AlwaysKept;
    /// A claim that timed out is not undone.
    NoUndoAfterTimeout = "no_undo_after_timeout", Client, NoUndo::default();
    /// After an undo the client claims again as the same owner.
    OwnerReusedAfterUndo = "owner_reused_after_undo", Client, OwnerReused::default();
    /// A claim is sent again, although its owner was released meanwhile.
    ClaimResentAfterRelease = "claim_resent_after_release", Store, ClaimResent::default();
    /// The key is handed over, and the waiter is not notified, not even by a refresh.
    WaiterNotWoken = "waiter_not_woken", Store, NotWoken::default();
    /// A departure wakes all waiters.
    EveryoneWoken = "everyone_woken", Store, Everyone::default();
    /// A waiter that comes later is served before the head of the queue.
    HeadIsSkipped = "head_is_skipped", Store, HeadSkipped;
    /// A grant by hand-over gets its full term before its owner has shown that it is alive.
    PushedGrantWithoutShortTerm = "pushed_grant_without_short_term", Store, FullTerm::default();
    /// One notification wakes two waiters.
    PushCountedTwice = "push_counted_twice", Store, CountedTwice::default();
    /// The number is minted with the claim, not with the grant.
    TokenMintedBeforeTheGrant = "token_minted_before_the_grant", Client, MintedBefore::default();
    /// A reader passes a writer that waits.
    ReadersPassWriter = "readers_pass_writer", Store, ReadersPass::default();
    /// Takers of permits are counted, not their permits.
    PermitsWithoutWeight = "permits_without_weight", Store, Weightless;
    /// The first reader that leaves frees the key.
    OneReaderFreesAll = "one_reader_frees_all", Store, OneReaderFreesAll;
    /// A writer that becomes a reader releases the key first.
    DowngradeWithGap = "downgrade_with_gap", Store, DowngradeWithGap;
    /// The permits of a taker that died never come back.
    PermitsWithoutTerm = "permits_without_term", Store, PermitsWithoutTerm::default();
    /// One released permit wakes all waiters for permits.
    PermitWakesEveryone = "permit_wakes_everyone", Store, Everyone::of_permits();
}

/// On which side of what delays and loses requests a mistake is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The client makes it: outside of [`Chaos`](crate::chaos::Chaos).
    Client,
    /// The store makes it: inside.
    Store,
}

impl Broken {
    /// The mistake with this name.
    #[must_use]
    pub fn by_name(name: &str) -> Option<Broken> {
        Broken::ALL.into_iter().find(|broken| broken.name() == name)
    }
}

/// A mistake that the clients of one run make together.
pub struct Plot {
    broken: Broken,
    flaw: Arc<dyn Flaw>,
}

impl Plot {
    /// The engine of one more client, broken.
    #[must_use]
    pub fn wrap(&self, inner: Arc<dyn Engine>) -> Arc<dyn Engine> {
        Arc::new(Flawed { inner, flaw: self.flaw.clone(), name: self.broken.name() })
    }
}

impl std::fmt::Debug for Plot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Plot({})", self.broken.name())
    }
}

/// A value that all clients of a run share.
#[derive(Debug, Default)]
struct Shared<T>(std::sync::Mutex<T>);

impl<T> Shared<T> {
    fn lock(&self) -> std::sync::MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

// What a flaw is: the requests that it carries out wrongly; the others go through.

/// One deliberate mistake. Its state is shared by all clients of a run, as if the store made it.
#[async_trait]
trait Flaw: Send + Sync + 'static {
    async fn claim(&self, inner: &Arc<dyn Engine>, claim: &Claim) -> Result<Answer> {
        inner.claim(claim).await
    }

    async fn renew(&self, inner: &Arc<dyn Engine>, stakes: &[Stake]) -> Vec<Renewed> {
        inner.renew(stakes).await
    }

    async fn release(&self, inner: &Arc<dyn Engine>, stake: &Stake) -> Result<Released> {
        inner.release(stake).await
    }
}

/// An engine with a flaw.
struct Flawed {
    inner: Arc<dyn Engine>,
    flaw: Arc<dyn Flaw>,
    name: &'static str,
}

impl std::fmt::Debug for Flawed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Broken({}, {:?})", self.name, self.inner)
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Engine for Flawed {
    fn promises(&self) -> Promises {
        self.inner.promises()
    }

    async fn claim(&self, claim: &Claim) -> Result<Answer> {
        self.flaw.claim(&self.inner, claim).await
    }

    async fn renew(&self, stakes: &[Stake]) -> Vec<Renewed> {
        self.flaw.renew(&self.inner, stakes).await
    }

    async fn release(&self, stake: &Stake) -> Result<Released> {
        self.flaw.release(&self.inner, stake).await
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

    fn on_doubt(&self, doubt: Doubt) {
        self.inner.on_doubt(doubt);
    }
}

/// Changes every grant of an answer, at once or pushed later.
fn change_grants(answer: Answer, change: impl Fn(Grant) -> Grant + Clone + Send + 'static) -> Answer {
    match answer {
        Answer::Granted(grant) => Answer::Granted(change(grant)),
        Answer::Busy(busy) => Answer::Busy(change_wake(busy, |wake| async move {
            match wake.await {
                Woken::Granted(grant) => Woken::Granted(change(grant)),
                Woken::Ask => Woken::Ask,
            }
        })),
    }
}

/// Replaces the wake of a busy answer.
fn change_wake<F>(busy: Busy, change: impl FnOnce(Wake) -> F) -> Busy
where
    F: Future<Output = Woken> + Send + 'static,
{
    Busy { wake: Wake::new(change(busy.wake)), ..busy }
}

// Mistakes with how long a hold lasts.

/// Starts its stopwatch when the answer is there: the term looks longer by the round trip.
struct AfterReply;

#[async_trait]
impl Flaw for AfterReply {
    async fn claim(&self, inner: &Arc<dyn Engine>, claim: &Claim) -> Result<Answer> {
        let sent = Instant::now();
        match inner.claim(claim).await? {
            Answer::Granted(grant) => {
                Ok(Answer::Granted(Grant { term: grant.term + sent.elapsed(), ..grant }))
            }
            busy @ Answer::Busy(_) => Ok(busy),
        }
    }

    async fn renew(&self, inner: &Arc<dyn Engine>, stakes: &[Stake]) -> Vec<Renewed> {
        let sent = Instant::now();
        let answers = inner.renew(stakes).await;
        let late = |answer| match answer {
            Renewed::Kept(term) => Renewed::Kept(term + sent.elapsed()),
            other => other,
        };
        answers.into_iter().map(late).collect()
    }
}

/// Reports a term so much longer that nothing is left of the allowance for clocks: 2 % and 2 ms.
struct NoAllowance;

fn without_allowance(term: Duration) -> Duration {
    (term + Duration::from_millis(2)).mul_f64(1.0 / 0.98)
}

#[async_trait]
impl Flaw for NoAllowance {
    async fn claim(&self, inner: &Arc<dyn Engine>, claim: &Claim) -> Result<Answer> {
        let longer = |grant: Grant| Grant { term: without_allowance(grant.term), ..grant };
        Ok(change_grants(inner.claim(claim).await?, longer))
    }

    async fn renew(&self, inner: &Arc<dyn Engine>, stakes: &[Stake]) -> Vec<Renewed> {
        let longer = |answer| match answer {
            Renewed::Kept(term) => Renewed::Kept(without_allowance(term)),
            other => other,
        };
        inner.renew(stakes).await.into_iter().map(longer).collect()
    }
}

/// `SET` where `PEXPIRE` would do.
struct Recreates;

#[async_trait]
impl Flaw for Recreates {
    async fn renew(&self, inner: &Arc<dyn Engine>, stakes: &[Stake]) -> Vec<Renewed> {
        let mut answers = inner.renew(stakes).await;
        for (stake, answer) in stakes.iter().zip(&mut answers) {
            if !matches!(answer, Renewed::Lost) {
                continue;
            }
            let claim = Claim {
                key: stake.key.clone(),
                owner: stake.owner,
                mode: stake.mode,
                term: stake.term,
                value: Vec::new(),
                join: false,
            };
            if let Ok(Answer::Granted(grant)) = inner.claim(&claim).await {
                *answer = Renewed::Kept(grant.term);
            }
        }
        answers
    }
}

/// Ignores that the store reports a loss.
struct AlwaysKept;

#[async_trait]
impl Flaw for AlwaysKept {
    async fn renew(&self, inner: &Arc<dyn Engine>, stakes: &[Stake]) -> Vec<Renewed> {
        let answers = inner.renew(stakes).await;
        let kept = |(stake, answer): (&Stake, Renewed)| match answer {
            Renewed::Lost => Renewed::Kept(stake.term),
            other => other,
        };
        stakes.iter().zip(answers).map(kept).collect()
    }
}

/// Hands over with the full term, so that a dead waiter costs all of it.
#[derive(Default)]
struct FullTerm(Shared<HashMap<Owner, Duration>>);

#[async_trait]
impl Flaw for FullTerm {
    async fn claim(&self, inner: &Arc<dyn Engine>, claim: &Claim) -> Result<Answer> {
        self.0.lock().insert(claim.owner, claim.term);
        inner.claim(claim).await
    }

    async fn release(&self, inner: &Arc<dyn Engine>, stake: &Stake) -> Result<Released> {
        let answer = inner.release(stake).await?;
        for holder in inner.look(&stake.key).await?.holders {
            let Some(owner) = holder.owner else { continue };
            let term = self.0.lock().get(&owner).copied();
            if let Some(term) = term {
                inner.renew(&[Stake { owner, mode: holder.mode, term, ..stake.clone() }]).await;
            }
        }
        Ok(answer)
    }
}

// Mistakes with readers and permits.

/// Writers are not queued: each retries after a departure, and readers enter meanwhile.
#[derive(Default)]
struct ReadersPass(Shared<HashMap<Key, Vec<Waiter>>>);

type Waiter = (Claim, oneshot::Sender<Grant>);

impl ReadersPass {
    fn wait(&self, claim: &Claim, busy: Busy) -> Busy {
        let (sender, receiver) = oneshot::channel();
        self.0.lock().entry(claim.key.clone()).or_default().push((claim.clone(), sender));
        let wake = Wake::new(async {
            match receiver.await {
                Ok(grant) => Woken::Granted(grant),
                Err(_) => std::future::pending().await,
            }
        });
        Busy { ahead: Some(0), wake, ..busy }
    }

    fn leave(&self, stake: &Stake) -> Option<Waiter> {
        let mut waiting = self.0.lock();
        let waiting = waiting.get_mut(&stake.key)?;
        let at = waiting.iter().position(|(claim, _)| claim.owner == stake.owner)?;
        Some(waiting.remove(at))
    }

    async fn let_in(&self, inner: &Arc<dyn Engine>, key: &Key) -> Result<()> {
        let next = self.0.lock().get(key).and_then(|waiting| waiting.first().map(|(claim, _)| claim.clone()));
        let Some(claim) = next else { return Ok(()) };
        let short = Claim { term: pushed_term(claim.term), join: false, ..claim };
        if let Answer::Granted(grant) = inner.claim(&short).await? {
            let sent =
                self.leave(&short.stake()).map(|(_, sender)| sender.send(Grant { made: false, ..grant }));
            if !matches!(sent, Some(Ok(()))) {
                let _ = inner.release(&short.stake()).await?;
            }
        }
        Ok(())
    }
}

#[async_trait]
impl Flaw for ReadersPass {
    async fn claim(&self, inner: &Arc<dyn Engine>, claim: &Claim) -> Result<Answer> {
        if claim.mode != Mode::Exclusive || !claim.join {
            return inner.claim(claim).await;
        }
        match inner.claim(&Claim { join: false, ..claim.clone() }).await? {
            Answer::Busy(busy) => Ok(Answer::Busy(self.wait(claim, busy))),
            granted @ Answer::Granted(_) => Ok(granted),
        }
    }

    async fn renew(&self, inner: &Arc<dyn Engine>, stakes: &[Stake]) -> Vec<Renewed> {
        let mut answers = Vec::with_capacity(stakes.len());
        for stake in stakes {
            let waits = self
                .0
                .lock()
                .get(&stake.key)
                .is_some_and(|waiting| waiting.iter().any(|(claim, _)| claim.owner == stake.owner));
            if waits && self.let_in(inner, &stake.key).await.is_ok() {
                let ask_within = refresh_interval(stake.term);
                let busy = Busy { ahead: Some(0), wake: Wake::never(), ask_within, holder: None };
                answers.push(Renewed::Waiting(busy));
            } else {
                answers.extend(inner.renew(std::slice::from_ref(stake)).await);
            }
        }
        answers
    }

    async fn release(&self, inner: &Arc<dyn Engine>, stake: &Stake) -> Result<Released> {
        if self.leave(stake).is_some() {
            return Ok(Released::Released);
        }
        let answer = inner.release(stake).await?;
        self.let_in(inner, &stake.key).await?;
        Ok(answer)
    }
}

/// Each taker counts as one, whatever it takes.
struct Weightless;

#[async_trait]
impl Flaw for Weightless {
    async fn claim(&self, inner: &Arc<dyn Engine>, claim: &Claim) -> Result<Answer> {
        let mode = match claim.mode {
            Mode::Permits { of, .. } => Mode::Permits { take: 1, of },
            other => other,
        };
        inner.claim(&Claim { mode, ..claim.clone() }).await
    }
}

/// `DEL readers`: the first reader to leave removes the others.
struct OneReaderFreesAll;

#[async_trait]
impl Flaw for OneReaderFreesAll {
    async fn release(&self, inner: &Arc<dyn Engine>, stake: &Stake) -> Result<Released> {
        let holders = inner.look(&stake.key).await?.holders;
        let reads = holders.iter().any(|one| one.owner == Some(stake.owner) && one.mode == Mode::Shared);
        for owner in holders.into_iter().filter(|_| reads).filter_map(|one| one.owner) {
            if owner != stake.owner {
                let _ = inner.release(&Stake { owner, ..stake.clone() }).await?;
            }
        }
        inner.release(stake).await
    }
}

/// Releases the writer's hold, then claims a reader's.
struct DowngradeWithGap;

#[async_trait]
impl Flaw for DowngradeWithGap {
    async fn claim(&self, inner: &Arc<dyn Engine>, claim: &Claim) -> Result<Answer> {
        let holders =
            if claim.mode == Mode::Shared { inner.look(&claim.key).await?.holders } else { Vec::new() };
        let writes =
            |one: &tenure::engine::Holder| one.owner == Some(claim.owner) && one.mode == Mode::Exclusive;
        if !holders.iter().any(writes) {
            return inner.claim(claim).await;
        }
        let _ = inner.release(&claim.stake()).await?;
        let grant = match inner.claim(&Claim { join: true, ..claim.clone() }).await? {
            Answer::Granted(grant) => grant,
            Answer::Busy(busy) => match busy.wake.await {
                Woken::Granted(grant) => grant,
                Woken::Ask => std::future::pending().await,
            },
        };
        Ok(Answer::Granted(Grant { made: false, ..grant }))
    }
}

/// Counts permits down and up, so those of a dead taker never come back.
#[derive(Default)]
struct PermitsWithoutTerm(Shared<HashSet<Owner>>);

#[async_trait]
impl Flaw for PermitsWithoutTerm {
    async fn claim(&self, inner: &Arc<dyn Engine>, claim: &Claim) -> Result<Answer> {
        if !matches!(claim.mode, Mode::Permits { .. }) {
            return inner.claim(claim).await;
        }
        let term = inner.promises().longest_term;
        match inner.claim(&Claim { term, ..claim.clone() }).await? {
            Answer::Granted(grant) => {
                self.0.lock().insert(claim.owner);
                Ok(Answer::Granted(Grant { term: claim.term, ..grant }))
            }
            busy @ Answer::Busy(_) => Ok(busy),
        }
    }

    async fn renew(&self, inner: &Arc<dyn Engine>, stakes: &[Stake]) -> Vec<Renewed> {
        let answers = inner.renew(stakes).await;
        let said = |(stake, answer): (&Stake, Renewed)| match answer {
            Renewed::Kept(_) if self.0.lock().contains(&stake.owner) => Renewed::Kept(stake.term),
            other => other,
        };
        stakes.iter().zip(answers).map(said).collect()
    }
}

// Mistakes with releases and undoing.

/// `DEL key`, the oldest mistake of all.
struct WithoutOwnerCheck;

#[async_trait]
impl Flaw for WithoutOwnerCheck {
    async fn release(&self, inner: &Arc<dyn Engine>, stake: &Stake) -> Result<Released> {
        for holder in inner.look(&stake.key).await?.holders {
            if let Some(owner) = holder.owner {
                let _ = inner.release(&Stake { owner, ..stake.clone() }).await?;
            }
        }
        let _ = inner.release(stake).await?;
        Ok(Released::Released)
    }
}

/// Takes a timeout for a *no*.
#[derive(Default)]
struct NoUndo(Shared<HashSet<Owner>>);

#[async_trait]
impl Flaw for NoUndo {
    async fn claim(&self, inner: &Arc<dyn Engine>, claim: &Claim) -> Result<Answer> {
        let answer = inner.claim(claim).await;
        if answer.as_ref().is_err_and(tenure::Error::may_have_taken_effect) {
            self.0.lock().insert(claim.owner);
        }
        answer
    }

    async fn release(&self, inner: &Arc<dyn Engine>, stake: &Stake) -> Result<Released> {
        if self.0.lock().contains(&stake.owner) {
            return Ok(Released::WasLost);
        }
        inner.release(stake).await
    }
}

/// One id for each client and key, not for each acquisition.
#[derive(Default)]
struct OwnerReused(Shared<Reused>);

#[derive(Default)]
struct Reused {
    /// Claims that are unknown, and what the store calls their owner.
    undone: HashMap<Key, Vec<Owner>>,
    unknown: HashSet<Owner>,
    /// What the store calls an owner of the core's.
    names: HashMap<Owner, Owner>,
}

impl OwnerReused {
    fn name(&self, owner: Owner) -> Owner {
        self.0.lock().names.get(&owner).copied().unwrap_or(owner)
    }

    fn stake(&self, stake: &Stake) -> Stake {
        Stake { owner: self.name(stake.owner), ..stake.clone() }
    }
}

#[async_trait]
impl Flaw for OwnerReused {
    async fn claim(&self, inner: &Arc<dyn Engine>, claim: &Claim) -> Result<Answer> {
        let owner = {
            let mut state = self.0.lock();
            let undone = state.undone.get_mut(&claim.key).and_then(Vec::pop);
            let owner = undone.or(state.names.get(&claim.owner).copied()).unwrap_or(claim.owner);
            state.names.insert(claim.owner, owner);
            owner
        };
        let answer = inner.claim(&Claim { owner, ..claim.clone() }).await;
        if answer.as_ref().is_err_and(tenure::Error::may_have_taken_effect) {
            self.0.lock().unknown.insert(claim.owner);
        }
        answer
    }

    async fn renew(&self, inner: &Arc<dyn Engine>, stakes: &[Stake]) -> Vec<Renewed> {
        let stakes: Vec<Stake> = stakes.iter().map(|stake| self.stake(stake)).collect();
        inner.renew(&stakes).await
    }

    async fn release(&self, inner: &Arc<dyn Engine>, stake: &Stake) -> Result<Released> {
        let named = self.stake(stake);
        let answer = inner.release(&named).await?;
        let mut state = self.0.lock();
        if state.unknown.remove(&stake.owner) {
            state.undone.entry(stake.key.clone()).or_default().push(named.owner);
        }
        Ok(answer)
    }
}

/// A retry that does not know that its owner has left.
#[derive(Default)]
struct ClaimResent(Shared<HashMap<Owner, Claim>>);

#[async_trait]
impl Flaw for ClaimResent {
    async fn claim(&self, inner: &Arc<dyn Engine>, claim: &Claim) -> Result<Answer> {
        self.0.lock().insert(claim.owner, Claim { join: false, ..claim.clone() });
        inner.claim(claim).await
    }

    async fn release(&self, inner: &Arc<dyn Engine>, stake: &Stake) -> Result<Released> {
        let answer = inner.release(stake).await?;
        let claim = self.0.lock().remove(&stake.owner);
        if let Some(claim) = claim {
            inner.claim(&claim).await?;
        }
        Ok(answer)
    }
}

/// Takes the head out of the queue before the key goes on.
struct HeadSkipped;

#[async_trait]
impl Flaw for HeadSkipped {
    async fn release(&self, inner: &Arc<dyn Engine>, stake: &Stake) -> Result<Released> {
        let view = inner.look(&stake.key).await?;
        let holds = view.holders.iter().any(|holder| holder.owner == Some(stake.owner));
        if let (true, [head, _, ..]) = (holds, view.waiters.as_slice()) {
            let _ = inner.release(&Stake { owner: *head, ..stake.clone() }).await?;
        }
        inner.release(stake).await
    }
}

// Mistakes with numbers.

/// The counter lives with the lock, and goes with it.
#[derive(Default)]
struct Restarts(Arc<Shared<HashMap<Key, Counter>>>);

#[derive(Default)]
struct Counter {
    /// What was counted when the key was free for the last time.
    base: u64,
    last: u64,
}

#[async_trait]
impl Flaw for Restarts {
    async fn claim(&self, inner: &Arc<dyn Engine>, claim: &Claim) -> Result<Answer> {
        let (counters, key) = (self.0.clone(), claim.key.clone());
        let change = move |grant: Grant| {
            let mut counters = counters.lock();
            let counter = counters.entry(key.clone()).or_default();
            counter.last = counter.last.max(grant.raw);
            Grant { raw: grant.raw.saturating_sub(counter.base).max(1), ..grant }
        };
        Ok(change_grants(inner.claim(claim).await?, change))
    }

    async fn release(&self, inner: &Arc<dyn Engine>, stake: &Stake) -> Result<Released> {
        let answer = inner.release(stake).await?;
        if inner.look(&stake.key).await?.holders.is_empty() {
            let mut counters = self.0.lock();
            let counter = counters.entry(stake.key.clone()).or_default();
            counter.base = counter.last;
        }
        Ok(answer)
    }
}

/// Takes a number first, like at a bakery, and then asks to enter.
#[derive(Default)]
struct MintedBefore(Shared<Bakery>);

#[derive(Default)]
struct Bakery {
    last: u64,
    taken: HashMap<Owner, u64>,
}

#[async_trait]
impl Flaw for MintedBefore {
    async fn claim(&self, inner: &Arc<dyn Engine>, claim: &Claim) -> Result<Answer> {
        let raw = {
            let mut bakery = self.0.lock();
            let Bakery { last, taken } = &mut *bakery;
            *taken.entry(claim.owner).or_insert_with(|| {
                *last += 1;
                *last
            })
        };
        Ok(change_grants(inner.claim(claim).await?, move |grant| Grant { raw, ..grant }))
    }
}

// Mistakes with waking.

/// Hands over without notifying.
#[derive(Default)]
struct NotWoken(Shared<HashSet<Owner>>);

#[async_trait]
impl Flaw for NotWoken {
    async fn claim(&self, inner: &Arc<dyn Engine>, claim: &Claim) -> Result<Answer> {
        match inner.claim(claim).await? {
            Answer::Busy(busy) if busy.ahead.is_some() => {
                self.0.lock().insert(claim.owner);
                // Receives the wake and swallows it.
                Ok(Answer::Busy(change_wake(busy, |wake| async {
                    wake.await;
                    std::future::pending().await
                })))
            }
            other => Ok(other),
        }
    }

    async fn renew(&self, inner: &Arc<dyn Engine>, stakes: &[Stake]) -> Vec<Renewed> {
        let answers = inner.renew(stakes).await;
        let silent = |(stake, answer): (&Stake, Renewed)| match answer {
            Renewed::Kept(_) if self.0.lock().contains(&stake.owner) => Renewed::Waiting(Busy {
                ahead: Some(0),
                wake: Wake::never(),
                ask_within: refresh_interval(stake.term),
                holder: None,
            }),
            other => other,
        };
        stakes.iter().zip(answers).map(silent).collect()
    }
}

/// Wakes all waiters at each release.
#[derive(Default)]
struct Everyone {
    /// Only waiters for permits.
    of_permits: bool,
    waiting: Shared<HashMap<Key, Vec<oneshot::Sender<()>>>>,
    /// Wakes that were overtaken: kept, so that their queue entries can still be granted.
    kept: Arc<Shared<Vec<Wake>>>,
}

impl Everyone {
    fn of_permits() -> Everyone {
        Everyone { of_permits: true, ..Everyone::default() }
    }
}

#[async_trait]
impl Flaw for Everyone {
    async fn claim(&self, inner: &Arc<dyn Engine>, claim: &Claim) -> Result<Answer> {
        let answer = inner.claim(claim).await?;
        let Answer::Busy(busy) = answer else { return Ok(answer) };
        if busy.ahead.is_none() || (self.of_permits && !matches!(claim.mode, Mode::Permits { .. })) {
            return Ok(Answer::Busy(busy));
        }
        let (sender, receiver) = oneshot::channel();
        self.waiting.lock().entry(claim.key.clone()).or_default().push(sender);
        let kept = self.kept.clone();
        Ok(Answer::Busy(change_wake(busy, |mut wake| async move {
            tokio::select! {
                biased;
                woken = &mut wake => woken,
                Ok(()) = receiver => {
                    kept.lock().push(wake);
                    Woken::Ask
                }
            }
        })))
    }

    async fn release(&self, inner: &Arc<dyn Engine>, stake: &Stake) -> Result<Released> {
        let answer = inner.release(stake).await?;
        for sender in self.waiting.lock().remove(&stake.key).unwrap_or_default() {
            // The waiter may be gone.
            let _ = sender.send(());
        }
        Ok(answer)
    }
}

/// Two waiters share a channel, and neither checks whom a message is for.
#[derive(Default)]
struct CountedTwice(Arc<Shared<Listeners>>);

type Listeners = HashMap<Key, Vec<(Owner, oneshot::Sender<Grant>)>>;

#[async_trait]
impl Flaw for CountedTwice {
    async fn claim(&self, inner: &Arc<dyn Engine>, claim: &Claim) -> Result<Answer> {
        let answer = inner.claim(claim).await?;
        let Answer::Busy(busy) = answer else { return Ok(answer) };
        if busy.ahead.is_none() {
            return Ok(Answer::Busy(busy));
        }
        let (sender, receiver) = oneshot::channel();
        self.0.lock().entry(claim.key.clone()).or_default().push((claim.owner, sender));
        let (listeners, key, owner) = (self.0.clone(), claim.key.clone(), claim.owner);
        Ok(Answer::Busy(change_wake(busy, |mut wake| async move {
            tokio::select! {
                biased;
                woken = &mut wake => {
                    if let Woken::Granted(grant) = woken {
                        notify_another(&listeners, &key, owner, grant);
                    }
                    woken
                }
                Ok(grant) = receiver => Woken::Granted(grant),
            }
        })))
    }
}

fn notify_another(listeners: &Shared<Listeners>, key: &Key, owner: Owner, grant: Grant) {
    let mut listeners = listeners.lock();
    let Some(waiting) = listeners.get_mut(key) else { return };
    waiting.retain(|(other, sender)| *other != owner && !sender.is_closed());
    if !waiting.is_empty() {
        let (_, sender) = waiting.remove(0);
        let _ = sender.send(grant);
    }
}
