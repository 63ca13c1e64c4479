//! The worker thread, which is the only user of a client's database connection.
//!
//! Requests that are ready together run as a batch in one transaction (R16 in DESIGN.md).
//!
//! # States
//!
//! | State of the client | Entered when | Behavior |
//! | --- | --- | --- |
//! | Running | The database was opened | The worker waits for requests and runs them in batches. |
//! | Leaving | The engine's drop begins | Acquire requests fail, even those that are already queued. The liveness lock is released. |
//! | Closed | The engine's drop closes the queue | The worker drains the queue, removes the client's rows and files, and exits. |
//!
//! A request is first *queued*. It is then either *taken* by the worker or *abandoned* by a caller that timed out. One
//! atomic flag, [`Taken`](super::queue::Taken), decides which.
//!
//! # Threads
//!
//! - Callers add requests to the [`Queue`](super::queue::Queue) from any thread.
//! - `tenure-sqlite` is the worker. It runs transactions, sends replies and notifies waiters.
//! - `tenure-wakes` starts with the first waiter. It reads the client's pipe and watches for the death of holders (see
//!   [`Shared`]).
//!
//! # Lock order
//!
//! The worker takes its [`WriteTurn`] first, then SQLite's write lock, and then the mutex of the queue or of the
//! waiters. No thread holds two of the client's mutexes at once, or waits for the database while it holds one.
//!
//! # Invariants
//!
//! - Replies and notifications are sent only after their transaction has ended, so nobody sees a grant that is later
//!   rolled back.
//! - A failed transaction changes nothing. If it had several requests, each is retried once in its own transaction.
//! - The clock is read after the requests are taken, so a TTL never starts before its request was submitted.
//! - A client creates no rows once others can see it as dead, because they clean up after it only once.
//!
//! # Cancellation
//!
//! Dropping a caller's future does not cancel its request. A timeout abandons a request that is still queued, which
//! then definitely has no effect. If the worker has already taken the request, the error reports that it may have taken
//! effect.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::Arc;

use super::clients::{ClientDirectory, LocalClient, WriteTurn};
use super::clock::{Boot, StoreClock};
use super::database::Database;
use super::failure::{Failure, Step, explain_io, is_busy};
use super::options::IfMissing;
use super::queue::Task;
use super::shared::{Shared, notify};
use super::transaction::{Effects, Handoff, SweepCursor, Transaction};
use crate::base::background::{Background, log_off_renewal_thread};
use crate::base::error::Result;

/// The number of transactions between two sweeps for expired rows.
const SWEEP_INTERVAL: u64 = 16;

pub(super) struct Worker {
    pub(super) shared: Arc<Shared>,
    pub(super) database: Database,
    clock: StoreClock,
    /// The client directory, whose `flock(2)` lock gives writers their turns.
    turnstile: Arc<File>,
    sweep_cursor: SweepCursor,
    transactions: u64,
}

impl Worker {
    /// Opens the database and the client's files. Also returns the file whose lock shows that the client is alive.
    pub(super) fn open(
        path: &Path,
        if_missing: IfMissing,
        boot: &Boot,
        background: Background,
    ) -> Result<(Worker, OwnedFd)> {
        let mut database = Database::open(path, if_missing, boot)?;
        let files_error = |error| explain_io(error, "cannot create the client files next to", &database.path);
        let (folder, turnstile) = ClientDirectory::open(&database.path).map_err(files_error)?;
        let (id, liveness) = folder.register(&background).map_err(files_error)?;
        let me = LocalClient { id, folder, host: crate::base::process::label() };
        database.initialize(&me)?;
        let worker = Worker {
            shared: Arc::new(Shared::new(me)),
            database,
            clock: StoreClock::new(&background),
            turnstile: Arc::new(turnstile),
            sweep_cursor: SweepCursor::default(),
            transactions: 0,
        };
        Ok((worker, liveness))
    }

    /// Runs batches until the queue is closed and empty.
    pub(super) fn run(mut self) {
        // Clean up after dead clients now, instead of waiting for their locks to expire.
        for client in self.shared.me.folder.dead() {
            self.shared.remove_dead_client(client);
        }
        while self.shared.queue.wait() {
            let outcome = std::panic::catch_unwind(AssertUnwindSafe(|| self.run_batch()));
            if outcome.is_err() {
                log_off_renewal_thread(move || {
                    tracing::error!("a request panicked in the SQLite worker thread; please report this");
                });
                self.roll_back();
            }
        }
        self.leave();
    }

    fn roll_back(&self) {
        if !self.database.connection.is_autocommit()
            && let Err(error) = self.database.connection.execute_batch("ROLLBACK")
        {
            log_off_renewal_thread(move || {
                tracing::warn!(%error, "a transaction could not be rolled back");
            });
        }
    }

    fn run_batch(&mut self) {
        let turn = WriteTurn::wait(&self.turnstile);
        let begun = self.reopen_if_replaced().and_then(|()| self.database.begin());
        if matches!(&begun, Err(Failure::Database(error)) if is_busy(error)) {
            // The requests stay queued for the next round. Each caller applies its own timeout.
            return;
        }
        // Take the requests only now, so that those that arrived during the wait for the write lock join the batch.
        let mut tasks = self.shared.queue.take();
        // A failed batch changed nothing, and a single request may have caused the failure.
        let may_retry = begun.is_ok() && tasks.len() > 1;
        match self
            .run_transaction(begun, |transaction| tasks.iter_mut().try_for_each(|task| task.run(transaction)))
        {
            Err(error) if may_retry => {
                tracing::debug!(%error, "a batch failed; its requests are retried one by one");
                let run_alone = |task: &mut Box<dyn Task>| {
                    self.run_transaction(self.database.begin(), |transaction| task.run(transaction))
                };
                let outcomes: Vec<_> = tasks.iter_mut().map(run_alone).collect();
                drop(turn);
                for (task, outcome) in tasks.into_iter().zip(outcomes) {
                    self.complete([task], outcome);
                }
            }
            outcome => {
                drop(turn);
                self.complete(tasks, outcome);
            }
        }
    }

    /// Runs `work` in the transaction, if `begun` shows that one was started. Commits on success, and otherwise rolls
    /// back.
    fn run_transaction(
        &mut self,
        begun: Step<()>,
        work: impl FnOnce(&mut Transaction<'_>) -> Step<()>,
    ) -> Result<Effects> {
        let committed = begun.and_then(|()| {
            // The clock is read after the requests were taken, because a TTL must not start before its request.
            let mut transaction = Transaction::new(&self.database, &self.shared.me, self.clock.now());
            self.transactions += 1;
            work(&mut transaction)?;
            if self.transactions.is_multiple_of(SWEEP_INTERVAL) {
                transaction.sweep(&mut self.sweep_cursor)?;
            }
            transaction.commit()
        });
        match &committed {
            Ok(effects) => {
                for client in &effects.dead_clients {
                    self.shared.me.folder.remove(*client);
                }
            }
            Err(_) => self.roll_back(),
        }
        committed.map_err(|failure| failure.explain(&self.database.path))
    }

    /// Sends the replies and the notifications of a transaction that has ended.
    fn complete(&self, tasks: impl IntoIterator<Item = Box<dyn Task>>, outcome: Result<Effects>) {
        for task in tasks {
            task.complete(outcome.as_ref().err().cloned());
        }
        let Ok(Effects { handoffs, pipes, .. }) = outcome else { return };
        for Handoff { client, key, owner, grant } in handoffs {
            if client == self.shared.me.id {
                self.shared.deliver(&key, owner, grant);
            } else if let Some(pipe) = pipes.get(&client) {
                notify(pipe, &key, owner, grant);
            }
        }
    }

    /// Reopens the path if the file was deleted or replaced, because other clients see only the new file. Locks in the
    /// old file are lost, which their next renewal reports.
    fn reopen_if_replaced(&mut self) -> Step<()> {
        if self.database.is_in_place() {
            return Ok(());
        }
        let path = self.database.path.clone();
        log_off_renewal_thread(move || {
            tracing::warn!(
                file = %path.display(),
                "the database was deleted or replaced, so the locks that were held in it are lost"
            );
        });
        let mut database =
            Database::open(&self.database.path, self.database.if_missing, &self.database.boot)?;
        database.initialize(&self.shared.me)?;
        self.database = database;
        Ok(())
    }

    /// Removes this client's locks and queue entries, unless another process has a duplicate of its liveness
    /// descriptor.
    fn leave(&mut self) {
        let id = self.shared.me.id;
        if self.database.may_have_rows_of(id) {
            let _turn = WriteTurn::wait(&self.turnstile);
            let outcome = self
                .run_transaction(self.database.begin(), |transaction| transaction.remove_client_if_dead(id));
            if let Err(error) = &outcome {
                tracing::warn!(%error, "the client's locks could not be released; they remain until they expire or another client removes them");
            }
            self.complete([], outcome);
        }
        if !self.database.may_have_rows_of(id) {
            self.shared.me.folder.forget(id);
        }
    }
}
