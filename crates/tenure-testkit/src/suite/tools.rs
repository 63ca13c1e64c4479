//! Helpers that many cases share.

use std::fmt::Debug;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use rand::Rng;
use tenure::engine::cas::cell_name;
use tenure::engine::{Busy, Claim, Engine, Grant, Mode, Released, Renewed, Stake, Woken};
use tenure::{Error, ErrorKind, Guarantees, Key, Lease, Lock, Moment, Owner, Tenure, Wakes};
use tokio::task::{JoinHandle, JoinSet};

use crate::harness::{Harness, IS_ANSWERED, Need};
use crate::proxy::Proxy;

mod clients;

pub(super) use self::clients::*;
pub(super) use crate::patience::{HANG, figures_count, pause, promised, rounds};

/// A term that does not end during a case.
pub(super) const LONG: Duration = Duration::from_secs(3600);

/// A term that is over soon, and that renewals keep on a busy machine, too.
pub(super) const SHORT: Duration = Duration::from_secs(3);

/// Returns [`SHORT`], or the engine's minimum TTL if that is longer.
pub(super) fn short(h: &dyn Harness) -> Duration {
    allowed(&h.promises(), SHORT)
}

/// Returns `ttl`, or the minimum TTL if that is longer.
pub(super) fn allowed(promises: &Guarantees, ttl: Duration) -> Duration {
    ttl.max(promises.shortest_term)
}

/// Returns the text by which the store's names and messages refer to a key.
pub(super) fn stored_name(h: &dyn Harness, key: &Key) -> String {
    if h.is_cas() { cell_name(key.as_str()) } else { key.as_str().to_owned() }
}

/// How many requests are in flight at once in a case that needs many.
const AT_A_TIME: usize = 32;

/// A key that no other case uses.
pub(super) fn key(name: &str) -> Key {
    Key::new(format!("suite-{:016x}/{name}", rand::rng().random::<u64>())).expect("a good key")
}

/// A claim by a new owner, which joins the queue.
pub(super) fn claim(key: &Key, term: Duration) -> Claim {
    let owner = Owner::from_id(rand::rng().random());
    Claim { key: key.clone(), owner, mode: Mode::Exclusive, term, value: Vec::new(), join: true }
}

/// A claim by a new owner, which does not wait.
pub(super) fn attempt(key: &Key, term: Duration) -> Claim {
    Claim { join: false, ..claim(key, term) }
}

/// Asserts that an error leaves the outcome of its request unknown.
#[track_caller]
pub(super) fn assert_unknown(error: &Error) {
    assert!(error.kind() == ErrorKind::Unavailable && error.may_have_taken_effect(), "{error}");
}

/// Asserts that an acquire failed because its first request got no reply. That request is a write with an unknown outcome,
/// except on a compare-and-swap store, where it is a read and must be reported as having had no effect.
#[track_caller]
pub(super) fn assert_first_request_unanswered(h: &dyn Harness, error: &Error) {
    if h.is_cas() {
        assert_refused(error, ErrorKind::Unavailable, "");
    } else {
        assert_unknown(error);
    }
}

pub(super) fn proxy(h: &dyn Harness) -> &Proxy {
    h.faults().expect("the case needs faults").line()
}

/// A client of a slow server. It has the usual time limits where figures count, and long ones elsewhere.
pub(super) async fn of_a_slow_server(h: &dyn Harness) -> Tenure {
    IS_ANSWERED.scope(!figures_count(), h.tenure()).await
}

/// Acquires a free key for a term so short that a stall can outlast it. A grant that came too late is requested again.
pub(super) async fn acquire_for(lock: Lock, term: Duration) -> Lease {
    let lock = lock.ttl(term);
    loop {
        let begun = Instant::now();
        match lock.acquire().await {
            Ok(lease) => return lease,
            Err(error) => {
                assert!(error.kind() == ErrorKind::Unavailable && begun.elapsed() > term / 2, "{error}");
            }
        }
    }
}

/// Claims a key that must be free.
pub(super) async fn take(engine: &dyn Engine, key: &Key, term: Duration) -> Stake {
    let claim = claim(key, term);
    let grant = grant_of(engine.claim(&claim).await);
    Stake { raw: Some(grant.raw), ..claim.stake() }
}

/// Waits until a hold that was just granted for the harness's `ttl` has expired, even for a client that has not watched it.
pub(super) async fn let_expire(h: &dyn Harness, engine: &dyn Engine, key: &Key) {
    h.spread(key).await;
    let takeover_delay = engine.takeover_delay().expect("the suite needs locks that end by themselves");
    tokio::time::sleep(h.ttl() + takeover_delay + Duration::from_millis(20)).await;
    // There the client ends the hold, by a request that takes its time.
    if h.name() == "postgres-session" {
        eventually(HANG, "the expired hold", Vec::new(), || h.truth(key)).await;
    }
}

/// Claims many free keys concurrently: one after the other they take a busy machine longer than a term.
pub(super) async fn take_all(
    engine: &dyn Engine,
    keys: impl IntoIterator<Item = Key>,
    term: Duration,
) -> Vec<Stake> {
    let takes = keys.into_iter().map(|key| async move { take(engine, &key, term).await });
    stream::iter(takes).buffered(AT_A_TIME).collect().await
}

/// Joins the queue of a key that must be busy.
pub(super) async fn wait_for(engine: &dyn Engine, key: &Key, term: Duration) -> (Stake, Busy) {
    let claim = claim(key, term);
    (claim.stake(), busy_of(engine.claim(&claim).await))
}

/// A client that acquires and dies: it sends nothing more, and the store does not notice.
pub(super) async fn dies_inside(h: &dyn Harness, key: &Key, mode: Mode, term: Duration) -> Arc<dyn Engine> {
    let engine = h.engine().await;
    grant_of(engine.claim(&Claim { mode, ..claim(key, term) }).await);
    engine
}

/// Waits until the key has `many` waiters; where the store has no queue, only for a moment.
pub(super) async fn queued(tenure: &Tenure, key: &Key, many: usize) {
    if tenure.promises().fifo {
        has_waiters(tenure, key, many).await;
    }
    // The store has written the entry; its reply may still be in flight.
    settle().await;
}

pub(super) async fn has_waiters(tenure: &Tenure, key: &Key, many: usize) {
    let waiting = || async { tenure.look(key).await.expect("a view").waiters.len() };
    eventually(HANG, "the waiters", many, waiting).await;
}

/// A holder, and a task that is queued behind it.
pub(super) async fn held_and_awaited(
    observer: &Tenure,
    held: Lock,
    awaited: Lock,
) -> (Lease, JoinHandle<Lease>) {
    let lease = held.acquire().await.expect("acquired");
    let awaited = Arc::new(awaited);
    let lock = awaited.clone();
    let waiting = tokio::spawn(async move { lock.acquire().await.expect("acquired") });
    queued(observer, lease.key(), 1).await;
    if observer.promises().fifo {
        // A connection that breaks before the reply has arrived fails the acquire.
        eventually(HANG, "the waiter knows its position", true, || async { awaited.ahead().is_some() }).await;
    } else if observer.promises().wakes == Wakes::Poll {
        // A second task shares the waiter's requests, and can name the holder only after the store has answered one.
        let wait = || awaited.acquire_within(Duration::from_millis(50));
        let is_answered = || async { wait().await.is_err_and(|error| error.what().contains("held by")) };
        eventually(HANG, "the waiter has had a reply", true, is_answered).await;
    }
    (lease, waiting)
}

/// Renews one stake.
pub(super) async fn renew(engine: &dyn Engine, stake: &Stake) -> Renewed {
    let mut answers = engine.renew(std::slice::from_ref(stake)).await;
    assert_eq!(answers.len(), 1, "{answers:?}");
    answers.remove(0)
}

/// Renews a stake that must hold, and returns for how long it does.
pub(super) async fn kept(engine: &dyn Engine, stake: &Stake) -> Duration {
    match renew(engine, stake).await {
        Renewed::Kept(term) => term,
        other => panic!("should have been kept: {other:?}"),
    }
}

/// Renews a stake that must be gone.
pub(super) async fn is_lost(engine: &dyn Engine, stake: &Stake) {
    let answer = renew(engine, stake).await;
    assert!(matches!(answer, Renewed::Lost), "should have been lost: {answer:?}");
}

/// Releases a stake that must still exist.
pub(super) async fn release(engine: &dyn Engine, stake: &Stake) {
    assert_eq!(engine.release(stake).await.expect("released"), Released::Released);
}

/// Waits for the hand-over: by the wake or, where the store cannot notify, by polling.
pub(super) async fn handed(engine: &dyn Engine, stake: &Stake, busy: Busy) -> Grant {
    if engine.promises().wakes == Wakes::Poll {
        return within(HANG, "the hand-over", found(engine, stake)).await;
    }
    match within(HANG, "the hand-over", busy.wake).await {
        Woken::Granted(grant) => grant,
        Woken::Ask => panic!("a waiter was told to ask, not that it holds the key"),
    }
}

/// Refreshes a queue entry until it has become a hold, then claims again to get its number.
pub(super) async fn found(engine: &dyn Engine, stake: &Stake) -> Grant {
    loop {
        match renew(engine, stake).await {
            Renewed::Kept(_) => break,
            Renewed::Waiting(_) => tokio::time::sleep(Duration::from_millis(10)).await,
            other => panic!("a place was lost: {other:?}"),
        }
    }
    let (key, owner, mode, term) = (stake.key.clone(), stake.owner, stake.mode, stake.term);
    grant_of(engine.claim(&Claim { key, owner, mode, term, value: Vec::new(), join: false }).await)
}

/// Polls a future once; true if it is ready.
pub(super) async fn poll_once<F: Future + ?Sized>(mut future: Pin<&mut F>) -> bool {
    std::future::poll_fn(|context| Poll::Ready(future.as_mut().poll(context).is_ready())).await
}

/// Returns the error of a wait for a key that is held. A wait in which the store did not reply is an outage, not a timeout, so
/// the wait is doubled until the store replies within it.
pub(super) async fn timed_out<T: Debug, F>(mut acquire_within: impl FnMut(Duration) -> F) -> Error
where
    F: Future<Output = tenure::Result<T>>,
{
    let mut wait = Duration::from_secs(1);
    loop {
        let begun = Instant::now();
        let error =
            within(wait + HANG, "the end of the wait", acquire_within(wait)).await.expect_err("it is held");
        assert!(begun.elapsed() >= wait, "after {:?}: {error}", begun.elapsed());
        if error.is_timed_out() {
            return error;
        }
        assert!(error.kind() == ErrorKind::Unavailable && wait < HANG, "{error}");
        wait *= 2;
    }
}

/// Polls until the result equals `wanted`.
pub(super) async fn eventually<T, F>(limit: Duration, what: &str, wanted: T, mut poll: impl FnMut() -> F)
where
    T: PartialEq + Debug,
    F: Future<Output = T>,
{
    let begun = Instant::now();
    loop {
        let answer = poll().await;
        if answer == wanted {
            return;
        }
        assert!(begun.elapsed() < limit, "{what}: still {answer:?} after {limit:?}, not {wanted:?}");
        tokio::time::sleep(pause(begun)).await;
    }
}

/// Asserts that this owner is the only holder.
pub(super) async fn held_by(harness: &dyn Harness, stake: &Stake) {
    assert_eq!(harness.truth(&stake.key).await, [stake.owner.to_string()]);
}

pub(super) async fn is_free(harness: &dyn Harness, key: &Key) {
    assert_eq!(harness.truth(key).await, [""; 0]);
}

/// The store is empty, or soon becomes so. An entry that is only left to expire is caught if its term is `LONG`.
pub(super) async fn nothing_is_left(harness: &dyn Harness) {
    eventually(HANG, "left behind", Vec::<String>::new(), || harness.leftovers()).await;
}

/// Releases the last lease of a case, after which the store must be empty.
pub(super) async fn leaves_nothing(harness: &dyn Harness, lease: Lease) {
    let _ = lease.release().await.expect("released");
    nothing_is_left(harness).await;
}

/// Long enough for a request that was begun to have arrived.
pub(super) async fn settle() {
    tokio::time::sleep(Duration::from_millis(60)).await;
}

/// Asserts that a loss reported just now came within the lease's validity. A busy machine reports late, so this counts only with
/// figures; the simulator checks it in virtual time.
#[track_caller]
pub(super) fn is_in_time(valid_until: Moment) {
    assert!(!figures_count() || Moment::now() <= valid_until, "the loss was told after validity ended");
}

/// How many messages clients have sent, once none is in flight any more. Mere acknowledgements count too.
pub(super) async fn sent_at_rest(h: &dyn Harness) -> Option<u64> {
    let proxy = h.faults()?.line();
    loop {
        let before = proxy.requests();
        tokio::time::sleep(Duration::from_millis(250)).await;
        if proxy.requests() == before {
            return Some(before);
        }
    }
}

/// What an engine does not promise is refused by name, and before anything is sent.
pub(super) async fn refuses(h: &dyn Harness, need: Need) {
    let (tenure, key) = (h.tenure().await, key("refused"));
    let before = sent_at_rest(h).await;
    let answers = match need {
        Need::Shared => tries(tenure.rw_lock(&key).read()).await,
        Need::Permits => tries(tenure.semaphore(&key, 3).permits(1)).await,
        Need::Queue => return waits_without_a_queue(h, &tenure, &key).await,
        Need::Converts => return cannot_become_a_reader(h, &tenure, &key).await,
        Need::Notes => vec![tenure.once(&key).tick("1").begin().await.map(drop)],
        _ => panic!("{} has no {need:?}: put it on the list of what it lacks", h.name()),
    };
    for result in answers {
        assert_refused(&result.expect_err("not promised"), ErrorKind::Unsupported, tenure.promises().engine);
    }
    assert_eq!(sent_at_rest(h).await, before, "something was sent");
    is_free(h, &key).await;
    nothing_is_left(h).await;
}

/// Without a queue no position is reported, and a waiter still gets the key.
async fn waits_without_a_queue(h: &dyn Harness, tenure: &Tenure, key: &Key) {
    let (engine, other) = (h.engine().await, h.tenure().await);
    let lease = tenure.mutex(key).ttl(LONG).acquire().await.expect("acquired");
    assert_eq!(busy_of(engine.claim(&claim(key, LONG)).await).ahead, None);
    let waiting = acquiring(other.mutex(key).ttl(LONG));
    settle().await;
    assert_eq!(tenure.look(key).await.expect("a view").waiters, []);
    leaves_nothing(h, pass_on(lease, waiting).await).await;
}

async fn cannot_become_a_reader(h: &dyn Harness, tenure: &Tenure, key: &Key) {
    if !tenure.promises().shared {
        return;
    }
    let writer = tenure.rw_lock(key).write().acquire().await.expect("acquired");
    let error = writer.downgrade().await.expect_err("not promised");
    assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
    // The lease is released in the background.
    nothing_is_left(h).await;
}

/// Whether a grant's number is that of its queue entry: then claiming again mints none.
pub(super) fn has_numbered_entries(promises: &Guarantees) -> bool {
    promises.wakes == tenure::Wakes::Watch
}

/// Tasks that acquire and release their locks until they are stopped.
pub(super) struct Rivals {
    stop: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Rivals {
    /// Each of their requests must succeed.
    pub(super) fn start(locks: impl IntoIterator<Item = Lock>) -> Rivals {
        Rivals::tolerating(|_| false, locks)
    }

    /// They go on after an error that is tolerated. Any other error, or a lost lease, is a panic.
    pub(super) fn tolerating(
        is_tolerated: fn(&Error) -> bool,
        locks: impl IntoIterator<Item = Lock>,
    ) -> Rivals {
        let (stop, mut tasks) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
        for lock in locks {
            let (lock, stop) = (lock.ttl(LONG), stop.clone());
            tasks.spawn(async move {
                while !stop.load(Ordering::SeqCst) {
                    let acquired = lock.acquire().await;
                    // Also after an error, which may come without a wait.
                    tokio::time::sleep(Duration::from_millis(1)).await;
                    match async { acquired?.release().await }.await {
                        Ok(released) => assert_eq!(released, Released::Released),
                        Err(error) => assert!(is_tolerated(&error), "{error}"),
                    }
                }
            });
        }
        Rivals { stop, tasks }
    }

    /// The tasks end after their current turn.
    pub(super) fn stop(self) -> JoinSet<()> {
        self.stop.store(true, Ordering::SeqCst);
        self.tasks
    }
}

/// The store ends up empty and stays so. A claim in flight may be carried out late, and is undone after that.
pub(super) async fn ends_empty(h: &dyn Harness) {
    let is_empty_for_long = || async {
        let empty_since = Instant::now();
        while h.leftovers().await.is_empty() {
            if empty_since.elapsed() > Duration::from_millis(300) {
                return true;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        false
    };
    eventually(HANG, "nothing left behind", true, is_empty_for_long).await;
}

/// No holder or waiter is left, now or a little later. Records beside keys are meant to stay.
pub(super) async fn nothing_but_records(h: &dyn Harness) {
    let left = || async {
        let left = h.leftovers().await;
        // Where a record has a name of its own.
        let is_record = |name: &str| name.contains("}:note") || name.contains("tenure.run.");
        left.into_iter().filter(|name| !is_record(name)).collect::<Vec<_>>()
    };
    eventually(HANG, "left behind", Vec::new(), left).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(left().await, [""; 0]);
}

// A sweep: a request is started and dropped at each instant of its first milliseconds.

/// The sweep covers the first instants of a request ...
const SWEPT: Duration = Duration::from_millis(5);
/// ... in steps of this size, on each of
const STEP: Duration = Duration::from_micros(10);
/// so many workers at once.
pub(super) const WORKERS: u32 = 6;

/// Starts a request. Dropping its output releases what was acquired.
pub(super) type Request = Box<dyn Fn() -> BoxFuture<'static, Box<dyn Send>> + Send + Sync>;

/// Makes a new future for each attempt, and retries while the store is overloaded.
pub(super) fn request<S, T, F>(subject: S, begin: fn(S) -> F) -> Request
where
    S: Clone + Send + Sync + 'static,
    T: Send + 'static,
    F: Future<Output = tenure::Result<T>> + Send + 'static,
{
    Box::new(move || {
        let subject = subject.clone();
        Box::pin(async move {
            loop {
                match begin(subject.clone()).await {
                    Ok(granted) => return Box::new(granted) as Box<dyn Send>,
                    Err(error) => assert!(cannot_keep_up(&error), "{error}"),
                }
            }
        })
    })
}

/// Whether the store is so busy with earlier dropped requests that it refuses more, or replies late.
fn cannot_keep_up(error: &Error) -> bool {
    const OVERLOAD_MESSAGES: [&str; 4] = [
        "was queued for more than",    // The batcher of the SQL engines.
        "did not reply in time",       // PostgreSQL session locks.
        "did not answer in time",      // etcd and ZooKeeper.
        "could not be written within", // SQLite.
    ];
    let message = error.to_string();
    error.kind() == ErrorKind::Unavailable && OVERLOAD_MESSAGES.iter().any(|part| message.contains(part))
}

pub(super) fn request_for(lock: Lock) -> Request {
    request(lock.ttl(LONG), |lock| async move { lock.acquire().await })
}

/// Sweeps each request on a worker of its own, and asserts that this covered both sides of the instant of success, thousands of
/// times.
pub(super) async fn sweep(requests: Vec<Request>) {
    let (mut workers, least) = (JoinSet::new(), 400 * requests.len());
    for (number, request) in (0..).zip(requests) {
        workers.spawn_blocking(move || sweep_from(STEP / WORKERS * number, &request));
    }
    let outcomes = workers.join_all().await.concat();
    assert!(outcomes.len() >= least, "only {} requests", outcomes.len());
    assert!(outcomes.contains(&false), "none was cancelled");
    assert!(outcomes.contains(&true), "none was granted");
}

/// Repeats a request, and drops it a step later each time. Returns for each attempt whether it had been granted.
fn sweep_from(mut instant: Duration, request: &Request) -> Vec<bool> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
    let mut outcomes = Vec::new();
    while instant < SWEPT || (!outcomes.contains(&true) && instant < HANG) {
        // Another thread polls it, so that it can be dropped at any instant of its own.
        outcomes.push(std::thread::scope(|scope| {
            let (drop_it, dropped) = tokio::sync::oneshot::channel::<()>();
            let polling = scope.spawn(|| {
                runtime.block_on(async {
                    tokio::select! {
                        biased;
                        _ = dropped => None,
                        held = request() => Some(held),
                    }
                })
            });
            std::thread::sleep(instant);
            drop(drop_it);
            polling.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).is_some()
        }));
        // A store that is slower than the sweep needs time to carry out the dropped requests first.
        instant += if instant < SWEPT { STEP } else { instant };
    }
    outcomes
}
