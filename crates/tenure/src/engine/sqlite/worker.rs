//! The client's worker thread at the database, and its request queue. Requests that are ready together run in one transaction: a
//! batch (R16).

use std::collections::VecDeque;
use std::fs::File;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

use super::clients::{Turn, Wakes, notify};
use super::database::{Database, Step, StoreClock, Trouble, explain, is_busy};
use super::transaction::{Batched, Me, Notification, Swept, To, Transaction};
use crate::error::{Error, ErrorKind, Result};

/// Expired rows are swept once in this many transactions.
const SWEEP_EVERY: u64 = 16;
/// Requests that may wait.
const LONGEST: usize = 65_536;
/// The most requests in one batch: ordinary ones, and renewals.
const BATCH: usize = 512;
const RENEWALS: usize = 4;

pub(super) struct Worker {
    pub(super) queue: Arc<Queue>,
    pub(super) wakes: Arc<Wakes>,
    pub(super) me: Arc<Me>,
    pub(super) clock: StoreClock,
    pub(super) database: Database,
    pub(super) turnstile: File,
    pub(super) swept: Swept,
    pub(super) transactions: u64,
}

impl Worker {
    /// Works until the queue is closed and empty.
    pub(super) fn run(mut self) {
        self.bury_the_dead();
        while self.queue.wait() {
            let carried = std::panic::catch_unwind(AssertUnwindSafe(|| self.carry_batch()));
            if carried.is_err() {
                tracing::error!("a request at the database panicked; please report this");
                self.roll_back();
            }
        }
        self.leave();
    }

    fn roll_back(&self) {
        if !self.database.connection.is_autocommit()
            && let Err(error) = self.database.connection.execute_batch("ROLLBACK")
        {
            tracing::warn!(%error, "a transaction could not be rolled back");
        }
    }

    fn carry_batch(&mut self) {
        let queue = self.queue.clone();
        let turnstile = self.turnstile.try_clone();
        let turn = turnstile.as_ref().ok().map(Turn::wait);
        if let Err(error) = self.reopen_if_replaced() {
            drop(turn);
            return end_all(queue.take(), &error);
        }
        match self.database.connection.execute_batch("BEGIN IMMEDIATE") {
            Ok(()) => {}
            // The requests stay queued for the next round; each caller has a time limit of its own.
            Err(error) if is_busy(&error) => return,
            Err(error) => {
                drop(turn);
                let error = explain(error, &self.database.path);
                return end_all(queue.take(), &error);
            }
        }
        // Taken now, so that requests that arrived while we waited for the lock join the batch.
        let mut tasks = queue.take();
        match self.carry(&mut tasks) {
            Ok(notifications) => {
                drop(turn);
                tasks.into_iter().for_each(|task| task.end(None));
                self.notify(notifications);
            }
            Err(error) if tasks.len() <= 1 => {
                drop(turn);
                end_all(tasks, &error);
            }
            Err(error) => {
                tracing::debug!(%error, "a batch failed; its requests are retried one by one");
                let results: Vec<_> = tasks.into_iter().map(|task| self.carry_alone(task)).collect();
                drop(turn);
                for (task, result) in results {
                    let failure = result.map(|notifications| self.notify(notifications)).err();
                    task.end(failure);
                }
            }
        }
    }

    /// Runs one task in its own transaction. A failed batch changed nothing, and may have failed because of one member.
    fn carry_alone(&mut self, task: Box<dyn Task>) -> (Box<dyn Task>, Result<Vec<Notification>>) {
        let begun = self.database.connection.execute_batch("BEGIN IMMEDIATE");
        let mut one = vec![task];
        let result = match begun {
            Ok(()) => self.carry(&mut one),
            Err(error) => Err(explain(error, &self.database.path)),
        };
        (one.remove(0), result)
    }

    /// Does the tasks in the transaction that was begun, and commits it, or rolls it back.
    fn carry(&mut self, tasks: &mut [Box<dyn Task>]) -> Result<Vec<Notification>> {
        // Read after the requests were taken: a term must not count from before its request.
        let now = self.clock.now();
        self.transactions += 1;
        let me = self.me.clone();
        let mut transaction =
            Transaction::new(Batched(&self.database.connection), &me, &self.database.boot, now);
        let mut work = || -> Step<()> {
            for task in &mut *tasks {
                task.run(&mut transaction)?;
            }
            if self.transactions.is_multiple_of(SWEEP_EVERY) {
                transaction.sweep(&mut self.swept)?;
            }
            transaction.finish()
        };
        let done = work();
        let (notifications, buried) = (transaction.notifications, transaction.buried);
        let committed = done.and_then(|()| Ok(self.database.connection.execute_batch("COMMIT")?));
        match committed {
            Ok(()) => {
                buried.into_iter().for_each(|client| me.folder.remove(client));
                Ok(notifications)
            }
            Err(trouble) => {
                self.roll_back();
                Err(match trouble {
                    Trouble::Database(error) => explain(error, &self.database.path),
                    Trouble::Refused(error) => error,
                })
            }
        }
    }

    fn notify(&self, notifications: Vec<Notification>) {
        for Notification { to, key, owner, grant } in notifications {
            match to {
                To::Us => self.wakes.deliver(&key, owner, grant),
                To::Other(pipe) => notify(&pipe, &key, owner, grant),
            }
        }
    }

    /// Reopens the path if the file was deleted or replaced, since other clients see the new file. Holds in the old file are
    /// lost, which their next renewal reports.
    fn reopen_if_replaced(&mut self) -> Result<()> {
        if self.database.is_in_place() {
            return Ok(());
        }
        tracing::warn!(file = %self.database.path.display(), "the database was deleted or replaced; what was held in it is lost");
        let mut database = Database::open(&self.database.path, &self.database.boot)?;
        database.begin(&self.me.folder, self.me.id)?;
        self.database = database;
        Ok(())
    }

    /// Removes what dead clients left behind. Their holds would also expire with their terms, but later.
    fn bury_the_dead(&self) {
        for client in self.me.folder.dead() {
            // If the queue is already closed, the next client does this.
            let _ = self.queue.submit(false, move |transaction| transaction.bury_if_dead(client));
        }
    }

    /// Releases this client's holds and queue entries, unless a copy of its liveness file is open in another process.
    fn leave(&mut self) {
        let id = self.me.id;
        let knows = |database: &Database| Batched(&database.connection).has_client(id).unwrap_or(true);
        if knows(&self.database) {
            let turnstile = self.turnstile.try_clone();
            let _turn = turnstile.as_ref().ok().map(Turn::wait);
            let (_, left) = self.carry_alone(own(move |transaction| transaction.bury_if_dead(id)));
            match left {
                Ok(notifications) => self.notify(notifications),
                Err(error) => {
                    tracing::warn!(%error, "the client's locks could not be released; they end with their terms")
                }
            }
        }
        if !knows(&self.database) {
            self.me.folder.forget(id);
        }
    }
}

fn end_all(tasks: Vec<Box<dyn Task>>, error: &Error) {
    for task in tasks {
        task.end(Some(error.clone()));
    }
}

/// How far a request is.
#[derive(Debug, Default)]
pub(super) struct Stage(AtomicU8);

const QUEUED: u8 = 0;
const TAKEN: u8 = 1;
const ABANDONED: u8 = 2;

impl Stage {
    fn advance(&self, to: u8) -> bool {
        self.0.compare_exchange(QUEUED, to, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    /// Abandons a request. Returns true if it had not begun, and now never will.
    pub(super) fn abandon(&self) -> bool {
        self.advance(ABANDONED)
    }

    pub(super) fn was_begun(&self) -> bool {
        self.0.load(Ordering::Acquire) == TAKEN
    }
}

/// A request of whatever kind.
trait Task: Send {
    /// Runs the request in a transaction, perhaps not for the first time: a transaction that failed changed nothing.
    fn run(&mut self, transaction: &mut Transaction<'_>) -> rusqlite::Result<()>;

    /// Sends the reply, once the transaction has committed or failed.
    fn end(self: Box<Self>, failure: Option<Error>);
}

struct Job<T, F> {
    work: F,
    answer: Option<Result<T>>,
    to: oneshot::Sender<Result<T>>,
}

impl<T: Send, F: FnMut(&mut Transaction<'_>) -> Step<T> + Send> Task for Job<T, F> {
    fn run(&mut self, transaction: &mut Transaction<'_>) -> rusqlite::Result<()> {
        self.answer = Some(match (self.work)(transaction) {
            Ok(answer) => Ok(answer),
            Err(Trouble::Refused(error)) => Err(error),
            Err(Trouble::Database(error)) => return Err(error),
        });
        Ok(())
    }

    fn end(self: Box<Self>, failure: Option<Error>) {
        let answer = match (failure, self.answer) {
            (Some(error), _) => Err(error),
            (None, Some(answer)) => answer,
            (None, None) => Err(Error::new(ErrorKind::Internal, "the request was passed over")),
        };
        // The caller may have gone away.
        let _ = self.to.send(answer);
    }
}

/// A task whose reply has no receiver.
fn own(work: impl FnMut(&mut Transaction<'_>) -> Step<()> + Send + 'static) -> Box<dyn Task> {
    let (to, _) = oneshot::channel();
    Box::new(Job { work, answer: None, to })
}

struct Waiting {
    stage: Arc<Stage>,
    task: Box<dyn Task>,
}

/// Pending requests. Renewals are taken first, however many claims there are.
#[derive(Default)]
pub(super) struct Queue {
    inside: Mutex<Inside>,
    arrived: Condvar,
}

#[derive(Default)]
struct Inside {
    renewals: VecDeque<Waiting>,
    others: VecDeque<Waiting>,
    leaving: bool,
    closed: bool,
}

/// A request that was queued.
pub(super) struct Submitted<T> {
    pub(super) stage: Arc<Stage>,
    pub(super) answer: oneshot::Receiver<Result<T>>,
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, Inside> {
        self.inside.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a request. `first` is for renewals.
    pub(super) fn submit<T: Send + 'static>(
        &self,
        first: bool,
        work: impl FnMut(&mut Transaction<'_>) -> Step<T> + Send + 'static,
    ) -> Result<Submitted<T>> {
        let (to, answer) = oneshot::channel();
        let stage = Arc::new(Stage::default());
        let task = Box::new(Job { work, answer: None, to });
        let mut inside = self.lock();
        if inside.closed {
            return Err(Error::new(ErrorKind::Closed, "the client was closed"));
        }
        let queue = if first { &mut inside.renewals } else { &mut inside.others };
        if queue.len() >= LONGEST {
            // Abandoned requests are otherwise removed only when they reach the front.
            queue.retain(|waiting| waiting.stage.0.load(Ordering::Acquire) == QUEUED);
        }
        if queue.len() >= LONGEST {
            return Err(Error::new(
                ErrorKind::Full,
                format!("{LONGEST} requests wait for the database already"),
            )
            .advice("wait and try again"));
        }
        queue.push_back(Waiting { stage: stage.clone(), task });
        drop(inside);
        self.arrived.notify_one();
        Ok(Submitted { stage, answer })
    }

    /// Waits for a request. False at the end: closed, and empty.
    fn wait(&self) -> bool {
        let empty = |inside: &mut Inside| inside.renewals.is_empty() && inside.others.is_empty();
        let inside = self.arrived.wait_while(self.lock(), |inside| !inside.closed && empty(inside));
        let mut inside = inside.unwrap_or_else(PoisonError::into_inner);
        !empty(&mut inside)
    }

    /// Takes the next batch.
    fn take(&self) -> Vec<Box<dyn Task>> {
        let mut inside = self.lock();
        let mut taken = Vec::new();
        let Inside { renewals, others, .. } = &mut *inside;
        for (queue, most) in [(renewals, RENEWALS), (others, BATCH)] {
            let most = taken.len() + most;
            while taken.len() < most
                && let Some(waiting) = queue.pop_front()
            {
                if waiting.stage.advance(TAKEN) {
                    taken.push(waiting.task);
                }
            }
        }
        taken
    }

    /// From here on no new rows may be made for this client, not even by queued requests. Called before other clients see it as
    /// dead: once they have removed its rows, they never look for more.
    pub(super) fn leave(&self) {
        self.lock().leaving = true;
    }

    /// Fails if the client is leaving. Called within a transaction, so another client's cleanup runs before or after it.
    pub(super) fn refuse_if_leaving(&self) -> Result<()> {
        match self.lock().leaving {
            true => Err(Error::new(ErrorKind::Closed, "the client was closed")),
            false => Ok(()),
        }
    }

    /// Refuses further requests.
    pub(super) fn close(&self) {
        self.lock().closed = true;
        self.arrived.notify_one();
    }
}
