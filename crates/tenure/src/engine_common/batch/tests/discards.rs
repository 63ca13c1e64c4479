//! The requests of callers that have left, from a client through the batcher to a scripted database.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::time::{sleep, timeout};

use crate::base::background::Background;
use crate::base::unpoisoned::Mutex;
use crate::contract::{
    AcquireRequest, Answer, Cursor, Engine, EventListener, Grant, LockEntry, Page, Record, Released,
    RenewRequest, Renewed, View,
};
use crate::engine_common::batch::{Batched, Capacity, Database, RenewReply, Reply, Request, Snapshot};
use crate::{Error, ErrorKind, Guarantees, Key, Lock, Policy, Result, Tenure};

const CALL_TIME: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(2);
/// This is too late for the retry after a broken connection, which would hide an error.
const ERROR_DELAY: Duration = Duration::from_secs(2);
/// Every queued request has ended after this time.
const SETTLING: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug)]
enum Fault {
    Unanswered,
    Alone,
    Unfinished,
}

/// Executes one request at a time, and grants every lock.
#[derive(Debug, Default)]
struct Scripted {
    /// The faults of the next calls, one each.
    faults: Mutex<VecDeque<Fault>>,
    requests: Mutex<Vec<String>>,
}

#[async_trait]
impl Database for Scripted {
    fn guarantees(&self) -> Guarantees {
        crate::engine::memory::guarantees()
    }

    fn capacity(&self) -> Capacity {
        Capacity {
            timeout: TIMEOUT,
            batches: 1,
            queries: 1,
            is_pipelined: true,
            requests: 1,
            min_concurrent_requests: 1,
            of_a_key: 1,
            ends_with_an_acquire: false,
        }
    }

    async fn execute(&self, requests: &[Request], _: bool) -> Result<Vec<Reply>> {
        let (verb, reply) = match &requests[0] {
            Request::Acquire(request) => ("acquire", Reply::Granted(Grant::new(1, request.ttl))),
            Request::Release(_) => ("release", Reply::Released(true)),
        };
        self.requests.lock().push(format!("{verb} {}", requests[0].key().as_str()));
        let fault = self.faults.lock().pop_front();
        let reply = match fault {
            None => reply,
            Some(Fault::Alone) => Reply::Alone,
            Some(Fault::Unfinished) => Reply::Unfinished,
            Some(Fault::Unanswered) => {
                sleep(TIMEOUT).await;
                return Err(Error::new(ErrorKind::Unavailable, "no reply").maybe());
            }
        };
        sleep(CALL_TIME).await;
        Ok(vec![reply])
    }

    async fn renew(&self, entries: &[LockEntry]) -> Result<Vec<RenewReply>> {
        Ok(entries.iter().map(|entry| RenewReply::Holds { ttl: entry.term, raw: None }).collect())
    }

    async fn update_lock(&self, _: &AcquireRequest) -> Result<Option<Reply>> {
        unreachable!()
    }

    async fn write_record(&self, _: &LockEntry, _: &Record) -> Result<bool> {
        unreachable!()
    }

    async fn inspect(&self, _: &Key) -> Result<Snapshot> {
        unreachable!()
    }

    async fn list(&self, _: &str, _: Option<&Cursor>) -> Result<Page> {
        unreachable!()
    }

    async fn time(&self) -> Result<Duration> {
        unreachable!()
    }

    fn subscribe(&self, _: EventListener) {}
}

/// Passes an acquire request's error on late, so that a task can join between a discard and the end of its acquisition.
#[derive(Debug)]
struct LateErrors(Arc<dyn Engine>);

#[async_trait]
impl Engine for LateErrors {
    fn guarantees(&self) -> Guarantees {
        self.0.guarantees()
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<Answer> {
        let answer = self.0.acquire(request).await;
        if answer.is_err() {
            sleep(ERROR_DELAY).await;
        }
        answer
    }

    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        self.0.renew(request).await
    }

    async fn release(&self, entry: &LockEntry) -> Result<Released> {
        self.0.release(entry).await
    }

    async fn write_record(&self, entry: &LockEntry, record: &Record) -> Result<()> {
        self.0.write_record(entry, record).await
    }

    async fn inspect(&self, key: &Key) -> Result<View> {
        self.0.inspect(key).await
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        self.0.list(starts_with, after).await
    }

    fn subscribe(&self, listener: EventListener) {
        self.0.subscribe(listener);
    }
}

/// Starts to acquire a lock, and leaves before the store can answer.
async fn abandon(lock: Lock) {
    assert!(timeout(Duration::from_millis(1), lock.acquire()).await.is_err(), "the caller was answered");
}

fn guarded(tenure: &Tenure, key: &str, failures: u32) -> Lock {
    tenure.mutex(key).policy(Policy::new().breaker(failures, Duration::from_secs(3600)))
}

async fn assert_breaker_is_open(tenure: &Tenure, failures: u32) {
    let error = guarded(tenure, "later", failures).try_acquire().await.expect_err("the breaker is closed");
    assert!(error.to_string().contains("the circuit breaker is open"), "{error}");
}

fn client(faults: &[Fault]) -> (Tenure, Arc<Scripted>) {
    client_with(faults, |engine| engine)
}

fn client_with(faults: &[Fault], wrap: fn(Arc<dyn Engine>) -> Arc<dyn Engine>) -> (Tenure, Arc<Scripted>) {
    let database = Arc::new(Scripted::default());
    database.faults.lock().extend(faults);
    let background = Background::on_this_runtime(1);
    let engine = wrap(Arc::new(Batched::new(database.clone(), "", &background)));
    (Tenure::with_background(engine, background), database)
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_acquire_is_not_sent() {
    let (tenure, database) = client(&[]);
    for key in ["first", "first", "other", "wanted"] {
        abandon(tenure.semaphore(key, 10).permits(1)).await;
    }
    let _lease = tenure.semaphore("wanted", 10).acquire().await.unwrap();
    sleep(SETTLING).await;
    assert_eq!(*database.requests.lock(), ["acquire first", "release first", "acquire wanted"]);
}

/// The last request is queued for ten times the TTL.
#[tokio::test(start_paused = true)]
async fn a_backlog_of_acquires_neither_delays_a_release_nor_shortens_a_grant() {
    let (tenure, database) = client(&[]);
    let ttl = CALL_TIME * 5;
    let cycle = async |number: u32| {
        let lease = tenure.mutex(number.to_string()).ttl(ttl).renewal(false).acquire().await?;
        let remaining = lease.remaining();
        lease.release().await?.or_lost().map(|()| remaining)
    };
    let remaining = futures_util::future::try_join_all((0..25).map(cycle)).await.unwrap();
    assert!(remaining.iter().all(|remaining| *remaining > ttl - CALL_TIME * 2), "{remaining:?}");
    let requests = database.requests.lock();
    assert_eq!(requests.len(), 50);
    assert!(requests[..4].contains(&"release 0".to_owned()), "{requests:?}");
}

#[tokio::test(start_paused = true)]
async fn a_task_that_joins_a_discarded_acquisition_is_served() {
    let (tenure, database) = client_with(&[], |engine| Arc::new(LateErrors(engine)));
    abandon(tenure.mutex("first")).await;
    abandon(tenure.mutex("joined")).await;
    sleep(ERROR_DELAY / 2).await;
    let _lease = tenure.mutex("joined").acquire().await.unwrap();
    assert_eq!(*database.requests.lock(), ["acquire first", "release first", "acquire joined"]);
}

#[tokio::test(start_paused = true)]
async fn abandoned_acquires_open_the_breaker_while_the_store_is_silent() {
    let (tenure, database) = client(&[]);
    let _lease = tenure.mutex("answered").acquire().await.unwrap();
    database.faults.lock().extend([Fault::Unanswered; 10]);
    for key in ["first", "second", "third"] {
        abandon(guarded(&tenure, key, 3)).await;
    }
    sleep(SETTLING).await;
    assert_breaker_is_open(&tenure, 3).await;
}

#[tokio::test(start_paused = true)]
async fn a_discard_does_not_close_the_breaker() {
    let (tenure, database) = client(&[Fault::Unanswered]);
    abandon(guarded(&tenure, "unanswered", 1)).await;
    abandon(tenure.mutex("answered")).await;
    abandon(guarded(&tenure, "discarded", 1)).await;
    sleep(SETTLING).await;
    assert!(!database.requests.lock().contains(&"acquire discarded".to_owned()));
    assert_breaker_is_open(&tenure, 1).await;
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_acquire_is_released_if_it_may_have_written() {
    for (fault, expected) in [
        (Fault::Alone, &["acquire key"][..]),
        (Fault::Unfinished, &["acquire key", "acquire key", "release key"]),
        (Fault::Unanswered, &["acquire key", "release key"]),
    ] {
        let (tenure, database) = client(&[fault]);
        abandon(tenure.mutex("key")).await;
        sleep(TIMEOUT + CALL_TIME * 2).await;
        assert_eq!(*database.requests.lock(), expected, "{fault:?}");
    }
}

/// Queues the releases of the owners 1 and 2, and notifies `owner` of a handoff after `delay`. Returns how many
/// releases the database gets.
#[cfg(any(feature = "etcd", feature = "postgres"))]
async fn releases_with_a_handoff(owner: u128, delay: Duration) -> usize {
    use crate::engine::{Mode, Owner};

    let database = Arc::new(Scripted::default());
    let engine = Batched::new(database.clone(), "", &Background::on_this_runtime(1));
    let [first, second] = [1, 2].map(Owner::from_id).map(|owner| LockEntry {
        key: Key::new("key").unwrap(),
        owner,
        mode: Mode::Exclusive,
        term: TIMEOUT,
        raw: None,
    });
    let handoff = async {
        sleep(delay).await;
        engine.mailboxes().deliver(format!("g1:{}:1:3000:key", Owner::from_id(owner)).as_bytes(), 0);
    };
    let (first, second, ()) = tokio::join!(biased; engine.release(&first), engine.release(&second), handoff);
    first.and(second).unwrap();
    sleep(SETTLING).await;
    database.requests.lock().len()
}

#[cfg(any(feature = "etcd", feature = "postgres"))]
#[tokio::test(start_paused = true)]
async fn an_unwanted_handoff_gets_its_own_release_only_if_none_is_queued() {
    assert_eq!(releases_with_a_handoff(2, CALL_TIME / 2).await, 2);
    assert_eq!(
        releases_with_a_handoff(3, CALL_TIME / 2).await,
        3,
        "the release of another owner has counted"
    );
    // A release that has been sent may precede a delayed acquire request.
    assert_eq!(releases_with_a_handoff(2, CALL_TIME * 3 / 2).await, 3, "a release in flight has counted");
}
