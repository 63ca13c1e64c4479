//! The engine wrapper that recognizes the subject's writes and holds one of them.
//!
//! Recognizing writes at the [`Engine`] interface needs no knowledge of a store's commands. While the chosen call runs,
//! the proxy stalls the connection that carries it. Without a proxy, the call itself is held.
//!
//! The scenario and the client's threads share one mutex, which is never held across an await. It is taken before the
//! proxy's locks.

use std::sync::{Arc, MutexGuard};

use async_trait::async_trait;
use tenure::engine::{
    AcquireRequest, Answer, Demand, Engine, Grant, Interest, LockEntry, Owner, Record, Released,
    RenewRequest, Renewed,
};
use tenure::internals::unpoisoned::Mutex;
use tenure::{Error, ErrorKind, Key, Result};
use tenure_lab::forward_to_inner;
use tenure_lab::proxy::{Direction, Proxy, Stall};
use tokio::sync::watch;
use tokio::time::sleep;

use super::TIMEOUT;
use super::case::{Call, Hold, MessageCounts, Step, Target, Write};

/// The subject's engine.
#[derive(Debug)]
pub(super) struct Tap {
    inner: Arc<dyn Engine>,
    /// The proxy that only this engine uses.
    proxy: Option<Proxy>,
    target: Option<Target>,
    /// Calls that concern only this key are never held or counted.
    ignored: Key,
    state: Mutex<State>,
    /// The owner whose release must wait before it starts.
    gate: watch::Sender<Option<Owner>>,
}

#[derive(Debug, Default)]
struct State {
    step: Option<Step>,
    calls_in_flight: usize,
    is_release_at_gate: bool,
    /// The messages of the first completed call of each write.
    counts: MessageCounts,
    stall: Option<Stall>,
}

/// A call in flight. Dropping it ends the call, even if the caller was cancelled.
struct InFlight<'a> {
    tap: &'a Tap,
    write: Write,
    requests_before: u64,
    stall: Option<Stall>,
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let holds_all = self.tap.target.is_some_and(|target| target.hold == Hold::AllRequests);
        if let Some(stall) = self.stall.as_ref().filter(|stall| !(holds_all && stall.has_chosen())) {
            stall.stop_choosing();
        }
        let messages = self.tap.proxy.as_ref().map_or(1, |proxy| proxy.requests() - self.requests_before);
        let mut state = self.tap.lock();
        state.calls_in_flight -= 1;
        state.counts.entry(self.write).or_insert(usize::try_from(messages).unwrap_or(usize::MAX));
    }
}

impl Tap {
    /// Without a target, the tap only counts messages.
    pub(super) fn new(
        inner: Arc<dyn Engine>,
        proxy: Option<Proxy>,
        target: Option<Target>,
        ignored: Key,
    ) -> Tap {
        Tap { inner, proxy, target, ignored, state: Mutex::default(), gate: watch::Sender::default() }
    }

    /// Attributes the calls that start from now on to `step`.
    pub(super) fn enter(&self, step: Option<Step>) {
        self.lock().step = step;
    }

    pub(super) fn proxy(&self) -> Option<&Proxy> {
        self.proxy.as_ref()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.lock().calls_in_flight == 0
    }

    pub(super) fn counts(&self) -> MessageCounts {
        self.lock().counts.clone()
    }

    /// The stall of the target, once its call has started.
    pub(super) fn stall(&self) -> Option<Stall> {
        self.lock().stall.clone()
    }

    /// Makes the release of `owner` wait until the gate is opened, as if the process had paused before it.
    pub(super) fn close_gate(&self, owner: Owner) {
        self.gate.send_replace(Some(owner));
    }

    pub(super) fn open_gate(&self) {
        self.gate.send_replace(None);
    }

    pub(super) fn is_release_at_gate(&self) -> bool {
        self.lock().is_release_at_gate
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn begin(&self, call: Call) -> Option<InFlight<'_>> {
        let mut state = self.lock();
        let write = Write { step: state.step?, call };
        state.calls_in_flight += 1;
        let is_due = !state.stall.as_ref().is_some_and(Stall::has_chosen);
        let stall =
            self.target.filter(|target| is_due && target.write == write).map(|target| self.arm(target));
        if stall.is_some() {
            state.stall.clone_from(&stall);
        }
        let requests_before = self.proxy.as_ref().map_or(0, Proxy::requests);
        Some(InFlight { tap: self, write, requests_before, stall })
    }

    fn arm(&self, target: Target) -> Stall {
        let Some(proxy) = &self.proxy else {
            let stall = Stall::new(target.hold.direction());
            stall.mark_chosen();
            return stall;
        };
        let end = match target.hold {
            // A write to several servers sends one request to each. Holding all from the chosen one on stalls every
            // server for the first message, and a single server for the last.
            Hold::Request | Hold::Reply => proxy.addresses().len().max(target.message + 1),
            Hold::AllRequests => usize::MAX,
        };
        let chosen = target.message..end;
        let mut requests = 0..;
        proxy.stall(target.hold.direction(), move |_| {
            requests.next().is_some_and(|index| chosen.contains(&index))
        })
    }

    /// Runs a call of the inner engine. The error is the timeout of a call that was held without a proxy. `work`
    /// learns whether that happens, because a request that is on its way cannot be withdrawn.
    async fn pass<F>(&self, call: Option<Call>, work: impl FnOnce(bool) -> F) -> Result<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let in_flight = call.and_then(|call| self.begin(call));
        let stall = in_flight.as_ref().and_then(|in_flight| in_flight.stall.clone());
        let Some(stall) = stall.filter(|_| self.proxy.is_none()) else { return Ok(work(false).await) };
        tokio::spawn(run_late(stall, work(true)));
        sleep(TIMEOUT).await;
        Err(Error::new(ErrorKind::Unavailable, "no reply arrived before the timeout").maybe())
    }

    fn unless_ignored(&self, key: &Key, call: Call) -> Option<Call> {
        (*key != self.ignored).then_some(call)
    }
}

/// Holds a call before or after the store executes it. Nobody receives its reply.
async fn run_late<T>(stall: Stall, work: impl Future<Output = T>) {
    let request = stall.hold(Direction::Request);
    if let Some(request) = &request {
        request.released().await;
        request.mark_sent();
    }
    let _reply = work.await;
    if let Some(request) = &request {
        request.mark_answered();
    }
    if let Some(reply) = stall.hold(Direction::Reply) {
        reply.released().await;
        reply.mark_sent();
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Engine for Tap {
    forward_to_inner!(guarantees, renewal_group, may_lack_clock, takeover_delay, subscribe);
    forward_to_inner!(records_complete_since);
    forward_to_inner!(inspect, inspect_holders, list, list_records, time, prune, rate_limit);

    async fn acquire(&self, request: &AcquireRequest) -> Result<Answer> {
        let call = self.unless_ignored(&request.key, Call::Acquire);
        let inner = self.inner.clone();
        let mut request = request.clone();
        self.pass(call, |is_held| async move {
            if is_held {
                request.demand = Demand::default();
            }
            inner.acquire(&request).await
        })
        .await?
    }

    async fn update_lock(&self, entry: &LockEntry, value: &[u8]) -> Result<Grant> {
        let call = self.unless_ignored(&entry.key, Call::Acquire);
        let inner = self.inner.clone();
        let entry = entry.clone();
        let value = value.to_vec();
        self.pass(call, |_| async move { inner.update_lock(&entry, &value).await }).await?
    }

    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        // The scenario's locks are renewed automatically, so any other renewal is not one of its writes.
        if !request.is_repeated {
            return self.inner.renew(request).await;
        }
        let call = request.entries.iter().find_map(|entry| {
            self.unless_ignored(&entry.key, if entry.raw.is_some() { Call::Renew } else { Call::Refresh })
        });
        let inner = self.inner.clone();
        let mut batch = request.clone();
        let replies = self
            .pass(call, |is_held| async move {
                if is_held {
                    batch.interest = Interest::default();
                }
                inner.renew(&batch).await
            })
            .await;
        replies.unwrap_or_else(|error| request.unknown(&error))
    }

    async fn release(&self, entry: &LockEntry) -> Result<Released> {
        let mut gate = self.gate.subscribe();
        if *gate.borrow() == Some(entry.owner) {
            self.lock().is_release_at_gate = true;
            // The wait cannot fail, because `self` keeps the sender alive.
            let _ = gate.wait_for(Option::is_none).await;
        }
        let call = self.unless_ignored(&entry.key, Call::Release);
        let inner = self.inner.clone();
        let entry = entry.clone();
        self.pass(call, |_| async move { inner.release(&entry).await }).await?
    }

    async fn write_record(&self, entry: &LockEntry, record: &Record) -> Result<()> {
        let inner = self.inner.clone();
        let entry = entry.clone();
        let record = record.clone();
        self.pass(Some(Call::Record), |_| async move { inner.write_record(&entry, &record).await }).await?
    }
}
