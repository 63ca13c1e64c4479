//! The tasks of one client that want one key in one mode. They share an acquisition and take turns.
//!
//! While a queue claims or releases, one job works for it; a held key costs no task. A task that alone depends on the job polls
//! it itself, so that no other thread has to be woken. When the task goes away, others come to depend on the job, or it waits
//! in the store's queue, the job moves to the client's thread; it is never dropped (R3).

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::sync::{Notify, oneshot};

use super::Core;
use super::acquire::{self, Acquisition, Entered, InTheWay, Place};
use super::held::{Hold, LossCause, Settings};
use super::jobs::Job;
use super::renewer::{self, Ticket};
use crate::engine::{Answer, Claim, Mode, REQUEST_LIMIT, Released, Stake};
use crate::error::{Error, ErrorKind, Result};
use crate::key::{Key, Token};
use crate::policy::Gate;
use crate::time::Moment;

/// The most turns of one grant, so that other processes come to their turn.
const MAX_TURNS: u64 = 1000;
/// No turn begins later than this after the grant.
const MAX_TURN_TIME: Duration = Duration::from_millis(50);
/// A wait that ends sooner says nothing about the engine.
const SILENCE: Duration = Duration::from_millis(100);
/// The most tasks of one client that wait for one key in one mode.
const MAX_WAITING: usize = 100_000;

/// What a queue is for. The number is 0 where all of a client that want the same wait together, or that of the gate
/// before them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct QueueId {
    pub(crate) key: Key,
    pub(crate) mode: Mode,
    number: u64,
}

/// The local queues of a client. A queue lives as long as a lock, a lease or its job uses it.
#[derive(Default)]
pub(super) struct LocalQueues {
    by_id: Mutex<HashMap<QueueId, Weak<LocalQueue>>>,
    /// How many were made for one task alone.
    alone: AtomicU64,
}

impl LocalQueues {
    pub(super) fn lock(&self) -> MutexGuard<'_, HashMap<QueueId, Weak<LocalQueue>>> {
        self.by_id.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Core {
    /// The queue of a key, for all behind the same gate who take turns on one hold.
    pub(crate) fn queue(self: &Arc<Self>, key: &Key, mode: Mode, gate: Option<&Gate>) -> Arc<LocalQueue> {
        self.queue_of(QueueId { key: key.clone(), mode, number: gate.map_or(0, |gate| gate.number) })
    }

    /// A new queue, for one who needs a hold of its own.
    pub(crate) fn queue_alone(self: &Arc<Self>, key: &Key, mode: Mode) -> Arc<LocalQueue> {
        let number = self.queues.alone.fetch_add(1, Ordering::Relaxed) + 1;
        self.queue_of(QueueId { key: key.clone(), mode, number })
    }

    fn queue_of(self: &Arc<Self>, id: QueueId) -> Arc<LocalQueue> {
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get(&id).and_then(Weak::upgrade) {
            return queue;
        }
        let queue = Arc::new(LocalQueue::new(self, id.clone()));
        queues.insert(id, Arc::downgrade(&queue));
        queue
    }

    /// Whether this client itself holds a key, in whatever mode. It looks at all queues.
    fn holds(&self, key: &Key) -> bool {
        let queues = self.queues.lock();
        let of_key = queues.iter().filter(|(id, _)| id.key == *key);
        let of_key: Vec<_> = of_key.filter_map(|(_, queue)| queue.upgrade()).collect();
        drop(queues);
        of_key.iter().any(|queue| queue.is_held())
    }

    /// Forgets a queue that has ended, unless there is another for the same.
    fn forget_queue(&self, id: &QueueId) {
        let mut queues = self.queues.lock();
        if queues.get(id).is_some_and(|queue| queue.strong_count() == 0) {
            queues.remove(id);
        }
    }
}

pub(crate) struct LocalQueue {
    pub(crate) id: QueueId,
    core: Weak<Core>,
    desk: Desk,
    state: Mutex<State>,
    left: Notify,
}

#[derive(Default)]
struct State {
    phase: Phase,
    waiting: VecDeque<Waiter>,
    last_number: u64,
    in_the_way: InTheWay,
    place: Option<Arc<Place>>,
    /// What the engine's silence came to, while it lasts and somebody goes on waiting.
    outage: Option<Error>,
    /// When the claim was sent to which the engine has not answered yet.
    asked: Option<Moment>,
}

#[derive(Default)]
enum Phase {
    /// Nobody wants it.
    #[default]
    Idle,
    /// A task claims or releases.
    Working,
    Held(Held),
    /// One task goes on without the lock.
    Without(Arc<Hold>),
}

/// A hold, with what counts its turns.
#[derive(Clone)]
struct Held {
    hold: Arc<Hold>,
    ticket: Ticket,
    since: Moment,
    turns: u64,
}

struct Waiter {
    number: u64,
    settings: Arc<Settings>,
    joins: bool,
    /// When it waits no longer for an engine that does not answer.
    gives_up: Option<Moment>,
    reply: oneshot::Sender<Reply>,
}

/// What a waiting task is told.
pub(crate) type Reply = Result<Option<Turn>>;

/// A task that waits in a queue; leaves it when dropped.
pub(crate) struct Waiting {
    number: u64,
    reply: oneshot::Receiver<Reply>,
    worker: Worker,
}

impl Waiting {
    /// Waits for its turn.
    pub(crate) async fn turn(&mut self) -> Reply {
        self.worker.until(&mut self.reply).await.unwrap_or_else(|| Err(closed()))
    }

    /// What it comes to where it is not granted `within` a time.
    pub(crate) fn in_vain(&self, within: Duration) -> Error {
        let state = self.worker.queue.lock();
        let now = self.worker.core.background.now();
        if state.asked.is_some_and(|asked| now.since(asked) >= SILENCE) {
            let what = format!("the engine did not answer within {within:?}");
            return Error::new(ErrorKind::Unavailable, what).advice("see whether the server runs");
        }
        let (in_the_way, outage) = (state.in_the_way(), state.outage.clone());
        drop(state);
        let mut what = format!("not granted within {within:?}");
        if self.worker.queue.is_held_here(in_the_way.holder.as_deref()) {
            what.push_str("; held by this client");
        } else if let Some(holder) = &in_the_way.holder {
            what.push_str("; held by ");
            what.push_str(holder);
        }
        if let Some(ahead) = in_the_way.ahead.filter(|ahead| *ahead > 0) {
            what.push_str(&format!("; {ahead} waited before us"));
        }
        let late = Error::new(ErrorKind::TimedOut, what);
        match &outage {
            Some(error) => late.advice("the engine does not answer").source_error(error.clone()),
            None => late,
        }
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        // Before the worker passes its work on: that finds out then that nobody waits.
        self.worker.queue.abandon(self.number);
    }
}

impl LocalQueue {
    fn new(core: &Arc<Core>, id: QueueId) -> LocalQueue {
        let (state, left) = (Mutex::default(), Notify::new());
        LocalQueue { id, core: Arc::downgrade(core), desk: Desk::default(), state, left }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gets into the queue. `None`: it is not free at once, and the caller does not wait.
    pub(crate) fn join(
        self: &Arc<Self>,
        core: &Arc<Core>,
        settings: &Arc<Settings>,
        joins: bool,
    ) -> Result<Option<Waiting>> {
        let (reply, answer) = oneshot::channel();
        let mut state = self.lock();
        // Looked at under the lock that closing takes: nobody joins behind its back.
        if core.is_closed() {
            return Err(closed());
        }
        let begin = matches!(state.phase, Phase::Idle);
        if !begin && !joins {
            return Ok(None);
        }
        if state.waiting.len() >= MAX_WAITING {
            let what = format!("{MAX_WAITING} tasks of this client wait for this key already");
            return Err(Error::new(ErrorKind::Full, what));
        }
        state.last_number += 1;
        let number = state.last_number;
        state.waiting.push_back(Waiter { number, settings: settings.clone(), joins, gives_up: None, reply });
        if begin {
            state.phase = Phase::Working;
        }
        drop(state);
        match begin {
            true => self.desk.lay(job(core, serve(core.clone(), self.clone()))),
            // Now there are two who depend on it.
            false => self.desk.clear_if_left_alone(core),
        }
        let worker = Worker { core: core.clone(), queue: self.clone(), own: begin, waiters: 1 };
        Ok(Some(Waiting { number, reply: answer, worker }))
    }

    /// Whether its job is nothing for a task of the user: it waits for others, or others wait for it.
    fn is_patient(&self, waiters: usize) -> bool {
        let state = self.lock();
        state.waiting.len() > waiters || state.place.is_some()
    }

    pub(crate) fn is_held(&self) -> bool {
        matches!(self.lock().phase, Phase::Held(_))
    }

    /// Whether this client itself is in the way, as `holder` may say.
    fn is_held_here(&self, holder: Option<&str>) -> bool {
        // All queues are looked at only if it may well be so.
        let us = format!("{}@", std::process::id());
        self.is_held()
            || holder.is_none_or(|holder| holder.starts_with(&us))
                && self.core.upgrade().is_some_and(|core| core.holds(&self.id.key))
    }

    fn abandon(&self, number: u64) {
        let mut state = self.lock();
        // Numbers grow towards the end.
        if let Ok(index) = state.waiting.binary_search_by_key(&number, |waiter| waiter.number) {
            state.waiting.remove(index);
            if state.waiting.is_empty() {
                drop(state);
                self.left.notify_one();
            }
        }
    }

    pub(crate) fn is_deserted(&self) -> bool {
        self.lock().waiting.is_empty()
    }

    /// Resolves when no task waits in this queue.
    pub(crate) async fn deserted(&self) {
        while !self.is_deserted() {
            self.left.notified().await;
        }
    }

    pub(crate) fn note_in_the_way(&self, in_the_way: InTheWay) {
        self.lock().in_the_way = in_the_way;
    }

    /// A claim is sent; the first of those that are not answered counts.
    pub(crate) fn asks(&self, now: Moment) {
        self.lock().asked.get_or_insert(now);
    }

    pub(crate) fn is_answered(&self) {
        self.lock().asked = None;
    }

    pub(crate) fn set_place(&self, place: Option<Arc<Place>>) {
        self.lock().place = place;
    }

    /// How many others wait for the key at the store before this queue, if that is known.
    pub(crate) fn ahead(&self) -> Option<usize> {
        self.lock().in_the_way().ahead
    }

    /// The settings to claim with and whether to queue, or `None` if nobody waits any more.
    fn next(&self) -> Option<(Arc<Settings>, bool)> {
        let mut state = self.lock();
        state.waiting.retain(|waiter| !waiter.reply.is_closed());
        let first = state.waiting.front().map(|first| (first.settings.clone(), first.joins));
        if first.is_none() {
            state.phase = Phase::Idle;
        }
        first
    }

    /// Gives a fresh hold to the first task that can use it; if there is none, gives it back.
    fn hand_out(self: &Arc<Self>, core: &Arc<Core>, hold: Arc<Hold>, urgent: bool) -> Option<Arc<Hold>> {
        let ticket = {
            let (queue, client, lost) = (self.clone(), core.clone(), hold.clone());
            let on_loss = Box::new(move || {
                queue.hold_lost(&client, &lost);
                let (stake, cause) = (lost.stake(), lost.loss());
                tracing::warn!(key = %stake.key, owner = %stake.owner, ?cause, "lease lost");
            });
            core.renewer.keep(hold.clone(), urgent, on_loss)
        };
        let mut state = self.lock();
        // Should the renewer have told of a loss already, it found no one here to tell.
        let usable = hold.loss().is_none();
        let since = core.background.now();
        let held = Held { hold: hold.clone(), ticket, since, turns: 0 };
        if usable && state.give_turn(core, self, &held) {
            state.in_the_way = InTheWay::default();
            state.phase = Phase::Held(Held { turns: 1, ..held });
            return None;
        }
        drop(state);
        core.renewer.forget(ticket);
        Some(hold)
    }

    /// The renewer tells that a hold is lost: whoever waits here claims anew, and need not wait until
    /// the one who lost it notices.
    pub(crate) fn hold_lost(self: &Arc<Self>, core: &Arc<Core>, hold: &Arc<Hold>) {
        if self.go_on_without(core, hold) {
            // Something of it may still be there at the store.
            acquire::undo(core, hold.stake(), core.background.now());
        }
    }

    /// Lets a hold go, if it is here. Whoever waits claims anew.
    pub(crate) fn go_on_without(self: &Arc<Self>, core: &Arc<Core>, hold: &Arc<Hold>) -> bool {
        let mut state = self.lock();
        if !matches!(&state.phase, Phase::Held(held) if Arc::ptr_eq(&held.hold, hold)) {
            return false;
        }
        let Phase::Held(held) = std::mem::replace(&mut state.phase, Phase::Working) else { return false };
        drop(state);
        core.renewer.forget(held.ticket);
        core.hand_over(job(core, serve(core.clone(), self.clone())));
        true
    }

    /// A turn ends: the next task's turn begins, or the hold is given back to the store, which is a job
    /// to be carried out. What that came to is sent to `result`.
    pub(crate) fn end_turn(
        self: &Arc<Self>,
        core: &Arc<Core>,
        hold: &Arc<Hold>,
        result: oneshot::Sender<Result<Released>>,
    ) -> Option<Job> {
        let mut state = self.lock();
        let held = match &state.phase {
            Phase::Held(held) if Arc::ptr_eq(&held.hold, hold) => held.clone(),
            // Lost, and told so; the queue went on without it.
            _ => {
                let _ = result.send(Ok(Released::WasLost));
                return None;
            }
        };
        if held.may_pass_on(core.background.now()) && state.give_turn(core, self, &held) {
            state.phase = Phase::Held(Held { turns: held.turns + 1, ..held });
            let _ = result.send(Ok(Released::Released));
            return None;
        }
        state.phase = Phase::Working;
        drop(state);
        let release = core.releases.begin(core, self);
        Some(job(core, give_back(core.clone(), self.clone(), held, release, result)))
    }

    /// Takes in a hold that went on from another queue, for one task.
    pub(crate) fn adopt(self: &Arc<Self>, core: &Arc<Core>, hold: Arc<Hold>) -> Option<Turn> {
        let (reply, mut answer) = oneshot::channel();
        let settings = hold.settings.clone();
        // The renewal that was due for it there may have been missed.
        let urgent = settings.renewal;
        {
            let mut state = self.lock();
            state.phase = Phase::Working;
            state.waiting.push_back(Waiter { number: 0, settings, joins: true, gives_up: None, reply });
        }
        let unusable = self.hand_out(core, hold, urgent);
        if unusable.is_some() {
            self.lock().waiting.clear();
            return None;
        }
        answer.try_recv().ok()?.ok()?
    }

    /// The renewer's ticket of a hold, while it is held.
    pub(crate) fn ticket_of(&self, hold: &Arc<Hold>) -> Option<Ticket> {
        match &self.lock().phase {
            Phase::Held(held) if Arc::ptr_eq(&held.hold, hold) => Some(held.ticket),
            _ => None,
        }
    }

    /// Tells every waiting task the same, and hands over the hold, if there is one.
    pub(crate) fn close(&self, core: &Core) -> Option<Arc<Hold>> {
        let state = self.lock();
        let held = match &state.phase {
            Phase::Held(held) => Some(held.hold.clone()),
            Phase::Without(hold) => Some(hold.clone()),
            _ => None,
        };
        self.dismiss(state, |_| true, || Err(closed()));
        self.left.notify_one();
        // Whoever works on it may not be polled any more.
        self.desk.clear(core);
        held
    }

    /// The engine does not answer: who only tries is told so, the others give up at `end`, or when they said before.
    pub(crate) fn meet_outage(&self, error: &Error, end: Moment) {
        let mut state = self.lock();
        state.outage = Some(error.clone());
        for waiter in &mut state.waiting {
            waiter.gives_up.get_or_insert(if waiter.joins { end } else { Moment::default() });
        }
        drop(state);
        self.tell_those_until(Moment::default());
    }

    /// The engine answers: the next outage is another one.
    pub(crate) fn end_outage(&self) {
        let mut state = self.lock();
        if state.outage.take().is_some() {
            for waiter in &mut state.waiting {
                waiter.gives_up = None;
            }
        }
    }

    /// Tells each one whose patience ends that it does.
    pub(crate) async fn tell_the_impatient(&self, core: &Core) -> Infallible {
        loop {
            let next = {
                let state = self.lock();
                let ends = state.waiting.iter().filter_map(|waiter| waiter.gives_up);
                state.outage.as_ref().and(ends.min())
            };
            // Whoever comes now has the next failure before it.
            let Some(next) = next else { return std::future::pending().await };
            core.background.sleep_until(next).await;
            self.tell_those_until(core.background.now());
        }
    }

    fn tell_those_until(&self, now: Moment) {
        let state = self.lock();
        let Some(error) = state.outage.clone() else { return };
        let is_over = |waiter: &Waiter| waiter.gives_up.is_some_and(|end| end <= now);
        self.dismiss(state, is_over, || Err(error.clone()));
        self.left.notify_one();
    }

    /// A turn without a hold, on a queue that nobody else uses. Nothing is asked, then or at its end.
    pub(crate) fn go_without(
        self: &Arc<Self>,
        core: &Arc<Core>,
        settings: &Arc<Settings>,
        limit: Duration,
    ) -> Option<Turn> {
        let stake = Stake {
            key: self.id.key.clone(),
            owner: core.background.owner(),
            mode: self.id.mode,
            term: limit,
            raw: None,
        };
        let hold = Arc::new(Hold::degraded(stake, settings.clone(), core.background.clone(), limit));
        let mut state = self.lock();
        // Looked at under the lock that closing takes.
        if core.is_closed() {
            return None;
        }
        state.phase = Phase::Without(hold.clone());
        drop(state);
        Some(Turn::new(core, self, &hold, Token::DEGRADED))
    }

    fn answer_tries(&self, in_the_way: InTheWay) {
        let mut state = self.lock();
        state.in_the_way = in_the_way;
        self.dismiss(state, |waiter| !waiter.joins, || Ok(None));
    }

    fn fail_all(&self, error: &Error) {
        self.dismiss(self.lock(), |_| true, || Err(error.clone()));
    }

    /// Lets some of those who wait go. They are told when the lock is free again.
    fn dismiss(
        &self,
        mut state: MutexGuard<'_, State>,
        whom: impl Fn(&Waiter) -> bool,
        reply: impl Fn() -> Reply,
    ) {
        let (told, others): (VecDeque<_>, VecDeque<_>) = state.waiting.drain(..).partition(whom);
        state.waiting = others;
        drop(state);
        for waiter in told {
            let _ = waiter.reply.send(reply());
        }
    }
}

impl State {
    fn in_the_way(&self) -> InTheWay {
        self.place.as_ref().map_or_else(|| self.in_the_way.clone(), |place| place.in_the_way())
    }

    /// Gives the next turn of a hold to the first waiting task, if its settings are the hold's.
    fn give_turn(&mut self, core: &Arc<Core>, queue: &Arc<LocalQueue>, held: &Held) -> bool {
        while let Some(first) = self.waiting.front() {
            let fits = first.settings.fit(&held.hold.settings, held.turns);
            let Some(token) = Token::new(held.hold.raw, held.turns).filter(|_| fits) else { return false };
            let Some(waiter) = self.waiting.pop_front() else { return false };
            let turn = Turn::new(core, queue, &held.hold, token);
            match waiter.reply.send(Ok(Some(turn))) {
                Ok(()) => return true,
                // It went away: the turn never began. Its end would lock this queue again.
                Err(Ok(Some(turn))) => turn.disarm(),
                Err(_) => {}
            }
        }
        false
    }
}

impl Held {
    fn may_pass_on(&self, now: Moment) -> bool {
        let term = self.hold.settings.term;
        self.turns < MAX_TURNS
            && now.since(self.since) < MAX_TURN_TIME
            && self.hold.is_held()
            && self.hold.valid_until().since(now) > term / 3
    }
}

/// Makes a job. It is owed until it has ended: closing and the last handle wait for it.
fn job(core: &Core, work: impl Future<Output = ()> + Send + 'static) -> Job {
    let owed = core.background.owe();
    Box::pin(async move {
        work.await;
        drop(owed);
    })
}

/// Where a queue's job lies while a task of the user carries it out.
#[derive(Default)]
struct Desk(Mutex<Option<Job>>);

impl Desk {
    fn lay(&self, job: Job) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(job);
    }

    /// Passes the job on to the client's thread, if one lies here.
    fn clear(&self, core: &Core) {
        let job = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        job.into_iter().for_each(|job| core.hand_over(job));
    }

    /// The same, unless it is being polled at this moment: then its poller passes it on.
    fn clear_if_left_alone(&self, core: &Core) {
        let job = match self.0.try_lock() {
            Ok(mut desk) => desk.take(),
            Err(TryLockError::Poisoned(broken)) => broken.into_inner().take(),
            Err(TryLockError::WouldBlock) => None,
        };
        job.into_iter().for_each(|job| core.hand_over(job));
    }

    /// Polls the job. Ready when it is not ours any more: it has ended, or was passed on.
    fn poll(&self, core: &Core, queue: &LocalQueue, waiters: usize, cx: &mut Context<'_>) -> Poll<()> {
        let mut desk = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(job) = desk.as_mut() else { return Poll::Ready(()) };
        // Timers and tasks that it makes belong to the client's runtime, where it may end up.
        let _runtime = core.background.requests().enter();
        if job.as_mut().poll(cx).is_ready() {
            *desk = None;
            return Poll::Ready(());
        }
        if queue.is_patient(waiters) {
            desk.take().into_iter().for_each(|job| core.hand_over(job));
            return Poll::Ready(());
        }
        Poll::Pending
    }
}

/// A task that waits for an answer, and carries out the work for it if that is its own.
struct Worker {
    core: Arc<Core>,
    queue: Arc<LocalQueue>,
    /// Whether the job on the queue's desk was laid there by this one.
    own: bool,
    /// How many wait in the queue on behalf of this one.
    waiters: usize,
}

impl Worker {
    async fn until<T>(&mut self, answer: &mut oneshot::Receiver<T>) -> Option<T> {
        poll_fn(|cx| {
            if let Poll::Ready(answer) = answer.poll_unpin(cx) {
                return Poll::Ready(answer.ok());
            }
            if !self.own || self.queue.desk.poll(&self.core, &self.queue, self.waiters, cx).is_pending() {
                return Poll::Pending;
            }
            self.own = false;
            answer.poll_unpin(cx).map(Result::ok)
        })
        .await
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        if self.own {
            self.queue.desk.clear(&self.core);
        }
    }
}

/// Works for a queue until it holds the key or nobody waits: the one task that claims for it.
async fn serve(core: Arc<Core>, queue: Arc<LocalQueue>) {
    while let Some((settings, join)) = queue.next() {
        let acquisition = Acquisition { core: &core, queue: &queue, settings: &settings, join };
        match acquisition.run().await {
            Ok(Entered::Held { hold, urgent }) => match queue.hand_out(&core, hold, urgent) {
                None => return,
                Some(unwanted) => {
                    let _ = release(&core, &unwanted).await;
                }
            },
            Ok(Entered::Busy(in_the_way)) => queue.answer_tries(in_the_way),
            Ok(Entered::Deserted) => {}
            Err(error) => queue.fail_all(&error),
        }
    }
}

/// Releases a hold; asks once more if the answer was lost, and goes on in the background if that is, too.
async fn release(core: &Arc<Core>, hold: &Arc<Hold>) -> Result<Released> {
    let stake = hold.stake();
    let began = core.background.now();
    match core.engine.release(&stake).await {
        // A connection that was found cut, not a store that does not answer.
        Err(error)
            if error.kind() == ErrorKind::Unavailable
                && hold.is_held()
                && core.background.now().since(began) < REQUEST_LIMIT / 2 => {}
        Err(error) => {
            acquire::undo(core, stake, core.background.now());
            return Err(error);
        }
        done => return done,
    }
    match core.engine.release(&stake).await {
        // Nobody else can have taken it from a valid lease: it was the first try that released it.
        Ok(Released::WasLost) if hold.is_held() => Ok(Released::Released),
        Err(error) => {
            acquire::undo(core, stake, core.background.now());
            Err(error)
        }
        done => done,
    }
}

/// Gives a hold back, tells what that came to, and goes on serving the queue.
async fn give_back(
    core: Arc<Core>,
    queue: Arc<LocalQueue>,
    held: Held,
    under_way: Release,
    result: oneshot::Sender<Result<Released>>,
) {
    core.renewer.forget(held.ticket);
    let answer = release(&core, &held.hold).await;
    drop(held);
    // Serve first: the one who is told may come back at once, and finds the queue idle then.
    let idle = queue.next().is_none();
    drop(under_way);
    let _ = result.send(answer);
    if !idle {
        serve(core, queue).await;
    }
}

impl Drop for LocalQueue {
    fn drop(&mut self) {
        if let Some(core) = self.core.upgrade() {
            core.forget_queue(&self.id);
        }
    }
}

pub(crate) fn closed() -> Error {
    Error::new(ErrorKind::Closed, "the client was closed")
}

/// One task's use of a hold. Ends when dropped.
pub(crate) struct Turn {
    core: Arc<Core>,
    queue: Arc<LocalQueue>,
    pub(crate) hold: Arc<Hold>,
    pub(crate) token: Token,
    pub(crate) began: Moment,
    armed: bool,
}

impl Turn {
    pub(crate) fn new(core: &Arc<Core>, queue: &Arc<LocalQueue>, hold: &Arc<Hold>, token: Token) -> Turn {
        let began = core.background.now();
        Turn { core: core.clone(), queue: queue.clone(), hold: hold.clone(), token, began, armed: true }
    }

    pub(crate) fn key(&self) -> &Key {
        &self.queue.id.key
    }

    pub(crate) fn mode(&self) -> Mode {
        self.queue.id.mode
    }

    pub(crate) fn ticket(&self) -> Option<Ticket> {
        self.queue.ticket_of(&self.hold)
    }

    /// Drops a turn without ending it: it never began, or its hold goes on elsewhere.
    pub(crate) fn disarm(mut self) {
        self.armed = false;
    }

    /// Ends the turn, and tells what the store said.
    ///
    /// Dropping the future passes the work on to the client's thread.
    pub(crate) async fn end(mut self) -> Result<Released> {
        self.armed = false;
        let (result, mut answer) = oneshot::channel();
        let job = self.queue.end_turn(&self.core, &self.hold, result);
        let own = job.is_some();
        job.into_iter().for_each(|job| self.queue.desk.lay(job));
        let mut worker = Worker { core: self.core.clone(), queue: self.queue.clone(), own, waiters: 0 };
        worker.until(&mut answer).await.unwrap_or(Ok(Released::WasLost))
    }

    /// Holds the key in another mode from now on, without a gap. On an error the hold is given back.
    ///
    /// It goes on in the background if the future is dropped, and gives the hold back then.
    pub(crate) async fn convert(self, mode: Mode) -> Result<Turn> {
        let core = self.core.clone();
        in_background(&core, self.become_one_of(mode)).await
    }

    async fn become_one_of(self, mode: Mode) -> Result<Turn> {
        let converted = self.converted(mode).await;
        if converted.is_err() {
            // Which mode it has now is unclear, so nobody goes on with it, not even the next task of this queue.
            self.queue.hold_lost(&self.core, &self.hold);
        }
        self.disarm();
        converted
    }

    async fn converted(&self, mode: Mode) -> Result<Turn> {
        let Turn { core, queue, hold, .. } = self;
        let raw = claim_again(core, queue, hold, mode, hold.settings.value.to_vec()).await?;
        let converted = Arc::new(hold.converted(mode, raw));
        let turn = core.queue_alone(self.key(), mode).adopt(core, converted).ok_or_else(renewer::lost)?;
        // The loss of the old hold may have been told meanwhile.
        if queue.go_on_without(core, hold) { Ok(turn) } else { Err(renewer::lost()) }
    }

    /// Changes the value that others see.
    ///
    /// It goes on in the background if the future is dropped.
    pub(crate) async fn say(&self, value: Vec<u8>) -> Result<()> {
        let (core, queue, hold) = (self.core.clone(), self.queue.clone(), self.hold.clone());
        let mode = self.mode();
        let claiming = async move { claim_again(&core, &queue, &hold, mode, value).await.map(drop) };
        in_background(&self.core, claiming).await
    }
}

/// Carries out work on the client's thread, also if the future is dropped.
async fn in_background<T: Send + 'static>(
    core: &Arc<Core>,
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let (done, answer) = oneshot::channel();
    core.hand_over(job(core, async move {
        // A turn that nobody takes ends here.
        let _ = done.send(work.await);
    }));
    answer.await.unwrap_or_else(|_| Err(closed()))
}

/// Claims as the holder that it is: that changes mode and value, never the term, and mints a number.
async fn claim_again(
    core: &Arc<Core>,
    queue: &Arc<LocalQueue>,
    hold: &Arc<Hold>,
    mode: Mode,
    value: Vec<u8>,
) -> Result<u64> {
    if !hold.is_held() {
        return Err(renewer::lost());
    }
    let Stake { key, owner, term, .. } = hold.stake();
    let claim = Claim { key, owner, mode, term, value, join: false };
    let sent = core.background.now();
    match core.engine.claim(&claim).await? {
        Answer::Granted(grant) if !grant.made => return Ok(grant.raw),
        // It was gone, and this is another hold: somebody may have been in between.
        Answer::Granted(_) => acquire::undo(core, claim.stake(), sent),
        Answer::Busy(_) => {}
    }
    hold.lose(LossCause::Taken);
    queue.go_on_without(core, hold);
    Err(renewer::lost())
}

impl Drop for Turn {
    fn drop(&mut self) {
        if self.armed {
            let (result, _) = oneshot::channel();
            let job = self.queue.end_turn(&self.core, &self.hold, result);
            job.into_iter().for_each(|job| self.core.hand_over(job));
        }
    }
}

/// Releases that are under way, by key: a client must not stand in its own way.
#[derive(Default)]
pub(crate) struct Releases {
    queues: Mutex<HashMap<Key, Vec<Arc<LocalQueue>>>>,
    ended: Notify,
}

/// One release, until it was answered.
pub(crate) struct Release {
    core: Arc<Core>,
    queue: Arc<LocalQueue>,
}

impl Releases {
    fn lock(&self) -> MutexGuard<'_, HashMap<Key, Vec<Arc<LocalQueue>>>> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn begin(&self, core: &Arc<Core>, queue: &Arc<LocalQueue>) -> Release {
        self.lock().entry(queue.id.key.clone()).or_default().push(queue.clone());
        Release { core: core.clone(), queue: queue.clone() }
    }

    /// Waits until nothing of a key is being given back.
    pub(crate) async fn ended(&self, core: &Core, key: &Key) {
        loop {
            let ended = self.ended.notified();
            let Some(queues) = self.lock().get(key).cloned() else { return };
            // The task that releases may not be polled any more.
            queues.iter().for_each(|queue| queue.desk.clear(core));
            ended.await;
        }
    }
}

impl Drop for Release {
    fn drop(&mut self) {
        let releases = &self.core.releases;
        let mut all = releases.lock();
        if let Some(queues) = all.get_mut(&self.queue.id.key) {
            queues.retain(|queue| !Arc::ptr_eq(queue, &self.queue));
            if queues.is_empty() {
                all.remove(&self.queue.id.key);
            }
        }
        drop(all);
        releases.ended.notify_waiters();
    }
}
