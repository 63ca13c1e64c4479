//! An engine whose next calls a test can delay or fail. Like an engine of another crate, it has the default
//! `update_lock`.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use tenure::engine::memory::Memory;
use tenure::engine::{
    AcquireRequest, Answer, Cursor, Engine, EventListener, LockEntry, Page, RateReply, RateRequest, Record,
    Released, RenewRequest, Renewed, View, Wake, Woken,
};
use tenure::{Background, Error, ErrorKind, Guarantees, Key, Result, Tenure};
use tokio::sync::oneshot;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Call {
    Acquire,
    Renew,
    Release,
    RateLimit,
}

#[derive(Debug)]
pub(crate) enum Fault {
    /// The request and its reply each take this long.
    Distance(Duration),
    /// The reply is held until the sender is dropped.
    HeldReply(oneshot::Receiver<()>),
    /// The request is executed, and the connection breaks before the reply.
    LostReply,
    /// The connection cannot be opened, so the request is not sent.
    NotSent,
    /// The request is not sent, and fails after this long.
    TimedOut(Duration),
}

#[derive(Debug)]
pub(crate) struct Scripted {
    store: Memory,
    faults: Mutex<HashMap<Call, VecDeque<Fault>>>,
    counts: Mutex<HashMap<Call, usize>>,
    next_wakeup: Mutex<Option<oneshot::Receiver<()>>>,
    pub(crate) listener: OnceLock<EventListener>,
}

impl Scripted {
    pub(crate) fn new(store: Memory) -> Arc<Scripted> {
        Arc::new(Scripted {
            store,
            faults: Mutex::default(),
            counts: Mutex::default(),
            next_wakeup: Mutex::default(),
            listener: OnceLock::new(),
        })
    }

    /// Returns a client of a store that runs on the test's runtime, and its engine.
    pub(crate) fn client(store: &Memory) -> (Tenure, Arc<Scripted>) {
        let background = Background::on_this_runtime(7);
        let engine = Scripted::new(store.client(&background));
        (Tenure::with_background(engine.clone(), background), engine)
    }

    /// Applies a fault to the next call of this kind that has none yet.
    pub(crate) fn next(&self, call: Call, fault: Fault) {
        self.faults.lock().unwrap().entry(call).or_default().push_back(fault);
    }

    /// Makes each of the next 10,000 calls of these kinds take `round_trip`.
    pub(crate) fn slow_down(&self, calls: &[Call], round_trip: Duration) {
        for call in calls.repeat(10_000) {
            self.next(call, Fault::Distance(round_trip / 2));
        }
    }

    /// Holds the reply to the next call of this kind until the result is dropped.
    pub(crate) fn hold_next_reply(&self, call: Call) -> oneshot::Sender<()> {
        let (held, released) = oneshot::channel();
        self.next(call, Fault::HeldReply(released));
        held
    }

    /// Gives the next waiter a wakeup that asks for a refresh when the result is dropped.
    pub(crate) fn control_next_wakeup(&self) -> oneshot::Sender<()> {
        let (trigger, triggered) = oneshot::channel();
        *self.next_wakeup.lock().unwrap() = Some(triggered);
        trigger
    }

    pub(crate) fn count(&self, call: Call) -> usize {
        self.counts.lock().unwrap().get(&call).copied().unwrap_or(0)
    }

    async fn send<T>(&self, call: Call, request: impl Future<Output = Result<T>>) -> Result<T> {
        *self.counts.lock().unwrap().entry(call).or_default() += 1;
        let fault = self.faults.lock().unwrap().entry(call).or_default().pop_front();
        match fault {
            None => request.await,
            Some(Fault::Distance(one_way)) => {
                tokio::time::sleep(one_way).await;
                let reply = request.await;
                tokio::time::sleep(one_way).await;
                reply
            }
            Some(Fault::HeldReply(released)) => {
                let reply = request.await;
                let _ = released.await;
                reply
            }
            Some(Fault::LostReply) => {
                let _ = request.await;
                Err(Error::new(ErrorKind::Unavailable, "the connection broke").maybe())
            }
            Some(Fault::NotSent) => Err(Error::new(ErrorKind::Unavailable, "the connection was refused")),
            Some(Fault::TimedOut(timeout)) => {
                tokio::time::sleep(timeout).await;
                Err(Error::new(ErrorKind::Unavailable, "the request timed out"))
            }
        }
    }
}

#[async_trait]
impl Engine for Scripted {
    fn guarantees(&self) -> Guarantees {
        self.store.guarantees()
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<Answer> {
        let answer = self.send(Call::Acquire, self.store.acquire(request)).await?;
        Ok(match (answer, self.next_wakeup.lock().unwrap().take()) {
            (Answer::Busy(mut busy), Some(triggered)) => {
                busy.wake = Wake::new(async move {
                    let _ = triggered.await;
                    Woken::Ask
                });
                Answer::Busy(busy)
            }
            (answer, _) => answer,
        })
    }

    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        let replies = self.send(Call::Renew, async { Ok(self.store.renew(request).await) }).await;
        replies.unwrap_or_else(|error| request.unknown(&error))
    }

    async fn release(&self, entry: &LockEntry) -> Result<Released> {
        self.send(Call::Release, self.store.release(entry)).await
    }

    async fn write_record(&self, entry: &LockEntry, record: &Record) -> Result<()> {
        self.store.write_record(entry, record).await
    }

    async fn inspect(&self, key: &Key) -> Result<View> {
        self.store.inspect(key).await
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        self.store.list(starts_with, after).await
    }

    async fn rate_limit(&self, request: &RateRequest) -> Result<Vec<RateReply>> {
        self.send(Call::RateLimit, self.store.rate_limit(request)).await
    }

    fn subscribe(&self, listener: EventListener) {
        self.listener.set(listener).unwrap();
    }
}
