//! The client's worker thread at the database, and its request queue. Requests that are ready together run in one transaction: a
//! batch (R16).

use std::collections::VecDeque;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

use super::clients::{Folder, Me, Turn, Wakes, notify};
use super::database::{Boot, Database, Step, StoreClock, Trouble, explain_io, is_busy};
use super::transaction::{Effects, Swept, Transaction};
use crate::background::Background;
use crate::error::{Error, ErrorKind, Result, closed};

/// Expired rows are swept once in this many transactions.
const SWEEP_EVERY: u64 = 16;
/// Requests that may wait.
const LONGEST: usize = 65_536;
/// The most requests in one batch: ordinary ones, and renewals.
const BATCH: usize = 512;
const RENEWALS: usize = 4;

pub(super) struct Worker {
    pub(super) wakes: Arc<Wakes>,
    pub(super) database: Database,
    clock: StoreClock,
    turnstile: Arc<File>,
    swept: Swept,
    transactions: u64,
}

impl Worker {
    /// Opens the database and the client's files. Also returns the file whose lock shows that the client is alive.
    pub(super) fn open(path: &Path, boot: &Boot, background: Background) -> Result<(Worker, OwnedFd)> {
        let mut database = Database::open(path, boot)?;
        let beside = |error| explain_io(error, "no files of clients can be made beside", &database.path);
        let (folder, turnstile) = Folder::open(&database.path).map_err(beside)?;
        let (id, liveness) = folder.register(&background).map_err(beside)?;
        let me = Me { id, folder, host: crate::engine::host() };
        database.begin(&me)?;
        let (wakes, clock) = (Arc::new(Wakes::new(me)), StoreClock::new(&background));
        let turnstile = Arc::new(turnstile);
        Ok((Worker { wakes, database, clock, turnstile, swept: Swept::default(), transactions: 0 }, liveness))
    }

    /// Works until the queue is closed and empty.
    pub(super) fn run(mut self) {
        // The holds of dead clients would also expire with their terms, but later.
        for client in self.wakes.me.folder.dead() {
            self.wakes.bury(client);
        }
        while self.wakes.queue.wait() {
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
        let turn = Turn::wait(&self.turnstile);
        let begun = self.reopen_if_replaced().and_then(|()| self.begin());
        if matches!(&begun, Err(Trouble::Database(error)) if is_busy(error)) {
            // The requests stay queued for the next round; each caller has a time limit of its own.
            return;
        }
        // Taken now, so that requests that arrived while we waited for the lock join the batch.
        let mut tasks = self.wakes.queue.take();
        // A failed batch changed nothing, and may have failed because of one member.
        let may_retry = begun.is_ok() && tasks.len() > 1;
        match self.carry(begun, |transaction| tasks.iter_mut().try_for_each(|task| task.run(transaction))) {
            Err(error) if may_retry => {
                tracing::debug!(%error, "a batch failed; its requests are retried one by one");
                let alone = |task: &mut Box<dyn Task>| self.carry(self.begin(), |alone| task.run(alone));
                let outcomes: Vec<_> = tasks.iter_mut().map(alone).collect();
                drop(turn);
                tasks.into_iter().zip(outcomes).for_each(|(task, outcome)| self.end([task], outcome));
            }
            outcome => {
                drop(turn);
                self.end(tasks, outcome);
            }
        }
    }

    fn begin(&self) -> Step<()> {
        Ok(self.database.connection.execute_batch("BEGIN IMMEDIATE")?)
    }

    /// Does the work if a transaction was begun, and commits it, or rolls it back.
    fn carry(
        &mut self,
        begun: Step<()>,
        work: impl FnOnce(&mut Transaction<'_>) -> Step<()>,
    ) -> Result<Effects> {
        let committed = begun.and_then(|()| {
            // The clock is read after the requests were taken: a term must not count from before its request.
            let mut transaction = Transaction::new(&self.database, &self.wakes.me, self.clock.now());
            self.transactions += 1;
            work(&mut transaction)?;
            if self.transactions.is_multiple_of(SWEEP_EVERY) {
                transaction.sweep(&mut self.swept)?;
            }
            transaction.commit()
        });
        match &committed {
            Ok(effects) => effects.buried.iter().for_each(|client| self.wakes.me.folder.remove(*client)),
            Err(_) => self.roll_back(),
        }
        committed.map_err(|trouble| trouble.explain(&self.database.path))
    }

    /// Sends the replies and the notifications of a transaction.
    fn end(&self, tasks: impl IntoIterator<Item = Box<dyn Task>>, outcome: Result<Effects>) {
        tasks.into_iter().for_each(|task| task.end(outcome.as_ref().err().cloned()));
        let Ok(Effects { hand_overs, pipes, .. }) = outcome else { return };
        for (client, key, owner, grant) in hand_overs {
            if client == self.wakes.me.id {
                self.wakes.deliver(&key, owner, grant);
            } else if let Some(pipe) = pipes.get(&client) {
                notify(pipe, &key, owner, grant);
            }
        }
    }

    /// Reopens the path if the file was deleted or replaced, since other clients see the new file. Holds in the old file are
    /// lost, which their next renewal reports.
    fn reopen_if_replaced(&mut self) -> Step<()> {
        if self.database.is_in_place() {
            return Ok(());
        }
        tracing::warn!(file = %self.database.path.display(), "the database was deleted or replaced; what was held in it is lost");
        let mut database = Database::open(&self.database.path, &self.database.boot)?;
        database.begin(&self.wakes.me)?;
        self.database = database;
        Ok(())
    }

    /// Releases this client's holds and queue entries, unless a copy of its liveness file is open in another process.
    fn leave(&mut self) {
        let id = self.wakes.me.id;
        if self.database.may_have_rows_of(id) {
            let _turn = Turn::wait(&self.turnstile);
            let outcome = self.carry(self.begin(), |transaction| transaction.bury_if_dead(id));
            if let Err(error) = &outcome {
                tracing::warn!(%error, "the client's locks could not be released; they end with their terms");
            }
            self.end([], outcome);
        }
        if !self.database.may_have_rows_of(id) {
            self.wakes.me.folder.forget(id);
        }
    }
}

/// A request of whatever kind.
trait Task: Send {
    /// Runs the request in a transaction, perhaps not for the first time: a transaction that failed changed nothing.
    fn run(&mut self, transaction: &mut Transaction<'_>) -> Step<()>;

    /// Sends the reply, once the transaction has committed or failed.
    fn end(self: Box<Self>, failure: Option<Error>);
}

struct Job<T, F> {
    work: F,
    answer: Option<Result<T>>,
    to: oneshot::Sender<Result<T>>,
}

impl<T: Send, F: FnMut(&mut Transaction<'_>) -> Step<T> + Send> Task for Job<T, F> {
    fn run(&mut self, transaction: &mut Transaction<'_>) -> Step<()> {
        self.answer = Some(match (self.work)(transaction) {
            Ok(answer) => Ok(answer),
            Err(Trouble::Refused(error)) => Err(error),
            Err(failure) => return Err(failure),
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

/// Set by whichever comes first: the worker that begins a request, or the caller that abandons it.
pub(super) type Taken = Arc<AtomicBool>;

/// Pending requests. Renewals are taken first, however many claims there are.
#[derive(Default)]
pub(super) struct Queue {
    inside: Mutex<Inside>,
    arrived: Condvar,
}

#[derive(Default)]
struct Inside {
    renewals: VecDeque<(Taken, Box<dyn Task>)>,
    others: VecDeque<(Taken, Box<dyn Task>)>,
    leaving: bool,
    closed: bool,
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
    ) -> Result<(Taken, oneshot::Receiver<Result<T>>)> {
        let (to, answer) = oneshot::channel();
        let taken = Taken::default();
        let task = Box::new(Job { work, answer: None, to });
        let mut inside = self.lock();
        if inside.closed {
            return Err(closed());
        }
        let queue = if first { &mut inside.renewals } else { &mut inside.others };
        if queue.len() >= LONGEST {
            // Abandoned requests are otherwise removed only when they reach the front.
            queue.retain(|(taken, _)| !taken.load(Ordering::Acquire));
        }
        if queue.len() >= LONGEST {
            let what = format!("{LONGEST} requests wait for the database already");
            return Err(Error::new(ErrorKind::Full, what).advice("wait and try again"));
        }
        queue.push_back((taken.clone(), task));
        drop(inside);
        self.arrived.notify_one();
        Ok((taken, answer))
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
        let Inside { renewals, others, .. } = &mut *inside;
        let mut batch = Vec::new();
        for (queue, most) in [(renewals, RENEWALS), (others, BATCH)] {
            let wanted = std::iter::from_fn(|| queue.pop_front())
                .filter_map(|(taken, task)| (!taken.swap(true, Ordering::AcqRel)).then_some(task));
            batch.extend(wanted.take(most));
        }
        batch
    }

    /// From here on no new rows may be made for this client, not even by queued requests. Called before other clients see it as
    /// dead: once they have removed its rows, they never look for more.
    pub(super) fn leave(&self) {
        self.lock().leaving = true;
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.lock().leaving
    }

    /// Refuses further requests.
    pub(super) fn close(&self) {
        self.lock().closed = true;
        self.arrived.notify_one();
    }
}
