//! An engine wrapper that injects network faults between a client and its store.
//!
//! The faults are seeded, so the same seed and the same sequence of requests cause the same faults. They are limited to what a
//! real network can do: a request is delayed, duplicated or dropped, and its reply is delayed or lost. Every engine, and the core
//! above it, must therefore stay correct under them.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::poll_immediate;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tenure::engine::redis::redlock::protocol::{Bid, Held, Listener, Removal, Return, Silent, Voter, Votes};
use tenure::engine::{
    Answer, Busy, Claim, Cursor, Doubt, Engine, Grant, Holder, Page, PrunePage, Record, Released, Renewed,
    Stake, View, Wake, Woken,
};
use tenure::{Error, ErrorKind, Guarantees, Key, Result};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

/// The faults to inject. Probabilities are in thousandths.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Faults {
    /// The usual longest delay in each direction.
    pub delay: Duration,
    /// A request or a reply is delayed by up to half the timeout.
    pub slow: u32,
    /// A request never arrives.
    pub lost_request: u32,
    /// A request is executed, but its reply never arrives.
    pub lost_reply: u32,
    /// The connection is cut soon after sending. The error comes early, and the request may still be executed after its
    /// undo.
    pub cut: u32,
    /// A request arrives twice; a renewal or release may arrive a second time much later.
    pub duplicate: u32,
    /// A notification is lost after the store counted it as delivered.
    pub lost_push: u32,
    /// A notification is late.
    pub late_push: u32,
    /// A waiter's subscription breaks: the store finds no listener.
    pub deaf: u32,
    /// Whether the run partitions clients temporarily ([`Chaos::cut_off`]).
    pub partitions: bool,
    /// The request timeout. After it, the request fails as `Unavailable` with an unknown outcome.
    pub limit: Duration,
}

impl Faults {
    /// Returns settings that inject no fault.
    #[must_use]
    pub fn none() -> Faults {
        Faults {
            delay: Duration::ZERO,
            slow: 0,
            lost_request: 0,
            lost_reply: 0,
            cut: 0,
            duplicate: 0,
            lost_push: 0,
            late_push: 0,
            deaf: 0,
            partitions: false,
            limit: Duration::from_secs(2),
        }
    }

    /// Draws random settings for swarm testing. Each fault is disabled in some runs, because a fault that is always
    /// present hides the executions that happen only without it.
    #[must_use]
    pub fn swarm(random: &mut impl Rng) -> Faults {
        let mut chance = |most: u32| if random.random_bool(0.5) { random.random_range(1..=most) } else { 0 };
        Faults {
            delay: Duration::from_micros(u64::from(chance(40_000))),
            slow: chance(200),
            lost_request: chance(80),
            lost_reply: chance(80),
            cut: chance(80),
            duplicate: chance(150),
            lost_push: chance(300),
            late_push: chance(400),
            deaf: chance(200),
            partitions: chance(1) > 0,
            limit: Duration::from_secs(2),
        }
    }
}

/// An engine wrapper that injects faults. It stands for one client's connection to the store, so each client needs its
/// own.
pub struct Chaos {
    inner: Arc<dyn Engine>,
    pub(crate) connection: Arc<Connection>,
}

/// What one client's requests and notifications go through.
pub(crate) struct Connection(Mutex<State>);

struct State {
    faults: Faults,
    random: StdRng,
    /// Cut off until then.
    off_until: Option<Instant>,
    /// Until then everything is held up, and comes later.
    held_until: Option<Instant>,
    dead: bool,
}

/// What happens to one request, drawn when it is sent.
struct Plan {
    before: Duration,
    after: Duration,
    lost_request: bool,
    lost_reply: bool,
    /// When the caller gets an error with an unknown outcome.
    limit: Duration,
    twice: bool,
    /// A second copy arrives as late as this.
    again: Option<Duration>,
}

/// Which copies of a request the network may make.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Copies {
    /// One right behind the first: a claim is undone when its time limit is over, so no copy of it
    /// may come later than that.
    Close,
    /// Also one that comes much later.
    Late,
}

impl Chaos {
    /// Wraps the engine of one client.
    #[must_use]
    pub fn new(inner: Arc<dyn Engine>, faults: Faults, seed: u64) -> Chaos {
        Chaos { inner, connection: Connection::new(faults, seed) }
    }

    /// Stops injecting faults and ends any partition. Delayed messages still arrive.
    pub fn calm(&self) {
        self.connection.calm();
    }

    /// Partitions the client for `span`, so that no request, reply or notification gets through.
    pub fn cut_off(&self, span: Duration) {
        self.connection.cut_off(span);
    }

    /// Partitions the client permanently, as if it had died. The store still counts its notifications as delivered.
    pub fn die(&self) {
        self.connection.die();
    }

    async fn pass<A, F>(
        &self,
        copies: Copies,
        request: A,
        work: fn(Arc<dyn Engine>, A) -> F,
    ) -> Result<F::Output>
    where
        A: Clone + Send + Sync + 'static,
        F: Future<Output: Send> + Send + 'static,
    {
        let inner = self.inner.clone();
        let answer = self.connection.pass(copies, move || work(inner.clone(), request.clone())).await;
        answer.map_err(|error| error.engine(self.inner.promises().engine))
    }
}

impl Connection {
    fn new(faults: Faults, seed: u64) -> Arc<Connection> {
        let random = StdRng::seed_from_u64(seed);
        let state = State { faults, random, off_until: None, held_until: None, dead: false };
        Arc::new(Connection(Mutex::new(state)))
    }

    pub(crate) fn calm(&self) {
        let mut state = self.lock();
        state.faults = Faults { limit: state.faults.limit, ..Faults::none() };
        (state.off_until, state.held_until) = (None, None);
    }

    pub(crate) fn cut_off(&self, span: Duration) {
        self.lock().off_until = Some(Instant::now() + span);
    }

    pub(crate) fn hold_up(&self, span: Duration) {
        self.lock().held_until = Some(Instant::now() + span);
    }

    pub(crate) fn die(&self) {
        self.lock().dead = true;
    }

    /// Sends a request and returns the reply; an error if none comes within the time limit. The request runs in a task of its own,
    /// so dropping the future does not cancel it.
    async fn pass<T, F>(
        self: &Arc<Self>,
        copies: Copies,
        work: impl Fn() -> F + Send + Sync + 'static,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send,
    {
        let plan = self.plan();
        let give_up = Instant::now() + plan.limit;
        let connection = self.clone();
        let request = tokio::spawn(async move {
            sleep(plan.before).await;
            connection.not_held().await;
            if plan.lost_request || connection.is_off() {
                return None;
            }
            let answer = work().await;
            if plan.twice {
                drop(work().await);
            }
            if let Some(later) = plan.again.filter(|_| copies == Copies::Late) {
                // A copy that was held up somewhere.
                tokio::spawn(async move {
                    sleep(later).await;
                    drop(work().await);
                });
            }
            sleep(plan.after).await;
            connection.not_held().await;
            (!plan.lost_reply && !connection.is_off()).then_some(answer)
        });
        match timeout_at(give_up, request).await {
            Ok(Ok(Some(answer))) => Ok(answer),
            Ok(Err(failed)) if failed.is_panic() => std::panic::resume_unwind(failed.into_panic()),
            _ => {
                sleep_until(give_up).await;
                Err(Error::new(ErrorKind::Unavailable, "no answer came within the time limit").maybe())
            }
        }
    }

    /// Waits until what is held up comes through.
    async fn not_held(&self) {
        loop {
            let until = self.lock().held_until.filter(|until| Instant::now() < *until);
            let Some(until) = until else { return };
            sleep_until(until).await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether nothing gets through now.
    fn is_off(&self) -> bool {
        let state = self.lock();
        state.dead || state.off_until.is_some_and(|until| Instant::now() < until)
    }

    fn plan(&self) -> Plan {
        let mut state = self.lock();
        let faults = state.faults.clone();
        let limit = faults.limit;
        let before = state.delay();
        let after = state.delay();
        let cut = state.chance(faults.cut);
        let early = state.span(limit / 20);
        Plan {
            before,
            after,
            lost_request: state.chance(faults.lost_request),
            lost_reply: state.chance(faults.lost_reply),
            limit: if cut { early } else { limit },
            twice: state.chance(faults.duplicate),
            again: state.chance(faults.duplicate).then(|| state.span(limit)),
        }
    }
}

impl State {
    fn chance(&mut self, thousandths: u32) -> bool {
        // Drawn in any case, so that one fault more or less does not shift all others.
        self.random.random_range(0..1000) < thousandths
    }

    fn span(&mut self, most: Duration) -> Duration {
        let most = u64::try_from(most.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(self.random.random_range(0..=most))
    }

    fn delay(&mut self) -> Duration {
        let slow = self.faults.slow;
        let most = if self.chance(slow) { self.faults.limit / 2 } else { self.faults.delay };
        self.span(most)
    }
}

impl fmt::Debug for Chaos {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Chaos({:?}, {:?})", self.connection.lock().faults, self.inner)
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Engine for Chaos {
    fn promises(&self) -> Guarantees {
        self.inner.promises()
    }

    async fn claim(&self, claim: &Claim) -> Result<Answer> {
        let request = (claim.clone(), self.connection.clone(), self.connection.draw_wake_fault());
        let answer = self.pass(Copies::Close, request, |inner, (claim, connection, fault)| async move {
            Ok(match inner.claim(&claim).await? {
                Answer::Busy(busy) => {
                    Answer::Busy(Busy { wake: through(connection, busy.wake, fault), ..busy })
                }
                granted => granted,
            })
        });
        answer.await?
    }

    async fn update_lock(&self, stake: &Stake, value: &[u8]) -> Result<Grant> {
        let update = |inner: Arc<dyn Engine>, (stake, value): (Stake, Vec<u8>)| async move {
            inner.update_lock(&stake, &value).await
        };
        self.pass(Copies::Close, (stake.clone(), value.to_vec()), update).await?
    }

    async fn renew(&self, stakes: &[Stake]) -> Vec<Renewed> {
        let answers = self
            .pass(Copies::Late, stakes.to_vec(), |inner, stakes| async move { inner.renew(&stakes).await });
        answers.await.unwrap_or_else(|error| stakes.iter().map(|_| Renewed::Unknown(error.clone())).collect())
    }

    async fn renew_once(&self, stakes: &[Stake]) -> Vec<Renewed> {
        let renew =
            |inner: Arc<dyn Engine>, stakes: Vec<Stake>| async move { inner.renew_once(&stakes).await };
        let answers = self.pass(Copies::Late, stakes.to_vec(), renew).await;
        answers.unwrap_or_else(|error| stakes.iter().map(|_| Renewed::Unknown(error.clone())).collect())
    }

    async fn release(&self, stake: &Stake) -> Result<Released> {
        self.pass(Copies::Late, stake.clone(), |inner, stake| async move { inner.release(&stake).await })
            .await?
    }

    async fn note(&self, stake: &Stake, record: &Record) -> Result<()> {
        let note = |inner: Arc<dyn Engine>, (stake, record)| async move { inner.note(&stake, &record).await };
        self.pass(Copies::Late, (stake.clone(), record.clone()), note).await?
    }

    async fn look(&self, key: &Key) -> Result<View> {
        self.pass(Copies::Late, key.clone(), |inner, key| async move { inner.look(&key).await }).await?
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        let request = (starts_with.to_owned(), after);
        self.pass(
            Copies::Late,
            request,
            |inner, (start, after)| async move { inner.list(&start, after).await },
        )
        .await?
    }

    async fn time(&self, key: &Key) -> Result<Duration> {
        self.pass(Copies::Late, key.clone(), |inner, key| async move { inner.time(&key).await }).await?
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

// Faults of notifications.

/// What happens to one waiter's notification, drawn when the claim is sent.
#[derive(Clone, Copy, Debug)]
enum WakeFault {
    /// It comes at once.
    Straight,
    /// The store counts it as delivered, and it never comes.
    Lost,
    /// It comes up to so much later.
    Late(Duration),
    /// After this long the store finds no listener.
    Deaf(Duration),
}

impl Connection {
    fn draw_wake_fault(&self) -> WakeFault {
        let mut state = self.lock();
        let faults = state.faults.clone();
        let (lost, late, deaf) =
            (state.chance(faults.lost_push), state.chance(faults.late_push), state.chance(faults.deaf));
        let span = state.span(faults.limit / 4);
        match (lost, late, deaf) {
            (true, _, _) => WakeFault::Lost,
            (_, true, _) => WakeFault::Late(span + Duration::from_millis(1)),
            (_, _, true) => WakeFault::Deaf(span),
            _ => WakeFault::Straight,
        }
    }
}

/// How long a subscription lives on whose client never learned that it waits.
const FORGOTTEN: Duration = Duration::from_secs(60);

/// The wake as it reaches the waiter. A waiter that is cut off when the notification comes misses it.
fn through(connection: Arc<Connection>, mut wake: Wake, fault: WakeFault) -> Wake {
    match fault {
        WakeFault::Straight => Wake::new(async move {
            let woken = wake.await;
            deliver(&connection, woken).await
        }),
        WakeFault::Lost => {
            // A task listens, so the notification counts as delivered: also if the reply that carries this wake is lost, or the
            // waiter stops listening.
            tokio::spawn(timeout(FORGOTTEN, wake));
            Wake::never()
        }
        WakeFault::Late(span) => Wake::new(late(connection, wake, span)),
        WakeFault::Deaf(span) => Wake::new(async move {
            match timeout(span, &mut wake).await {
                Ok(woken) => deliver(&connection, woken).await,
                Err(_) => {
                    drop(wake);
                    std::future::pending().await
                }
            }
        }),
    }
}

/// Polls the wake only once per `span`. Until then the notification is in flight: if the waiter stops listening meanwhile, the
/// store takes the grant back.
async fn late(connection: Arc<Connection>, mut wake: Wake, span: Duration) -> Woken {
    loop {
        if let Some(woken) = poll_immediate(&mut wake).await {
            return deliver(&connection, woken).await;
        }
        sleep(span).await;
    }
}

async fn deliver(connection: &Connection, woken: Woken) -> Woken {
    if connection.is_off() { std::future::pending().await } else { woken }
}

// The same chaos between a client and one of several servers that vote.

/// A Redlock voter behind a faulty connection. Each client has its own connection to each voter.
#[derive(Clone)]
pub struct ChaosVoter {
    inner: Arc<dyn Voter>,
    pub(crate) connection: Arc<Connection>,
}

impl ChaosVoter {
    /// Wraps one client's connection to a voter.
    #[must_use]
    pub fn new(inner: Arc<dyn Voter>, faults: Faults, seed: u64) -> ChaosVoter {
        ChaosVoter { inner, connection: Connection::new(faults, seed) }
    }

    /// As [`Chaos::calm`](Chaos::calm).
    pub fn calm(&self) {
        self.connection.calm();
    }

    /// As [`Chaos::cut_off`](Chaos::cut_off).
    pub fn cut_off(&self, span: Duration) {
        self.connection.cut_off(span);
    }

    /// Delays all messages for a while, as a paused process does.
    pub fn hold_up(&self, span: Duration) {
        self.connection.hold_up(span);
    }

    /// As [`Chaos::die`](Chaos::die).
    pub fn die(&self) {
        self.connection.die();
    }

    async fn pass<A, F>(&self, request: A, work: fn(Arc<dyn Voter>, A) -> F) -> Result<F::Output>
    where
        A: Clone + Send + Sync + 'static,
        F: Future<Output: Send> + Send + 'static,
    {
        let inner = self.inner.clone();
        // Every request may come again, much later: a ballot counts once.
        self.connection.pass(Copies::Late, move || work(inner.clone(), request.clone())).await
    }
}

impl fmt::Debug for ChaosVoter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ChaosVoter({:?})", self.inner)
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Voter for ChaosVoter {
    async fn bid(&self, bids: &[Bid]) -> Result<Votes> {
        self.pass(bids.to_vec(), |voter, bids| async move { voter.bid(&bids).await }).await?
    }

    async fn renew(&self, holds: &[Held]) -> Result<Vec<Option<Duration>>> {
        self.pass(holds.to_vec(), |voter, holds| async move { voter.renew(&holds).await }).await?
    }

    async fn release(&self, backs: &[Return]) -> Result<Vec<Option<bool>>> {
        self.pass(backs.to_vec(), |voter, backs| async move { voter.release(&backs).await }).await?
    }

    async fn release_and_announce(&self, releases: &[Return]) -> Result<Vec<Option<Removal>>> {
        self.pass(
            releases.to_vec(),
            |voter, releases| async move { voter.release_and_announce(&releases).await },
        )
        .await?
    }

    fn announces(&self) -> bool {
        self.inner.announces()
    }

    /// Subscribes immediately. The notices are delayed, reordered or lost.
    fn subscribe(&self, key: &Key, listener: Listener) {
        let connection = self.connection.clone();
        let runtime = tokio::runtime::Handle::current();
        let through_faults = Listener::new(move |notice| {
            let delay = match connection.draw_wake_fault() {
                WakeFault::Straight => connection.lock().delay(),
                WakeFault::Late(span) => span,
                WakeFault::Lost | WakeFault::Deaf(_) => return,
            };
            let connection = connection.clone();
            let listener = listener.clone();
            runtime.spawn(async move {
                sleep(delay).await;
                connection.not_held().await;
                if !connection.is_off() {
                    listener.tell(notice);
                }
            });
        });
        self.inner.subscribe(key, through_faults);
    }

    fn unsubscribe(&self, key: &Key) {
        self.inner.unsubscribe(key);
    }

    async fn silent(&self) -> Result<Option<Silent>> {
        self.pass((), |voter, ()| async move { voter.silent().await }).await?
    }

    async fn forgot(&self, mark: &[u8], age: Duration) -> Result<()> {
        let request = (mark.to_vec(), age);
        self.pass(request, |voter, (mark, age)| async move { voter.forgot(&mark, age).await }).await?
    }

    async fn look(&self, key: &Key) -> Result<Option<Holder>> {
        self.pass(key.clone(), |voter, key| async move { voter.look(&key).await }).await?
    }

    async fn list(&self, starts_with: &str, after: Option<&str>) -> Result<Page> {
        let request = (starts_with.to_owned(), after.map(str::to_owned));
        self.pass(request, |voter, (start, after)| async move { voter.list(&start, after.as_deref()).await })
            .await?
    }
}
