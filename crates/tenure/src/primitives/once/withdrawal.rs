//! Withdraws a run whose job has not started, by writing the previous record again.
//!
//! Until a run is delivered, its record belongs to the acquisition and is undone like the lock. The store may be
//! unreachable by then. The client therefore also remembers the run, and reads the previous record in its place, so
//! that a caller that tries again does not skip a job that never ran. No other lock is taken under this module's mutex.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::LOG_TARGET;
use super::record::StoredRun;
use super::recorder::{self, Previous};
use super::run::Run;
use crate::base::error::Result;
use crate::base::key::Owner;
use crate::base::unpoisoned::Mutex;
use crate::contract::Released;
use crate::core::work::WorkGuard;

/// How many withdrawn runs a client remembers.
const MAX_REMEMBERED: usize = 4096;

/// The runs that a client has withdrawn.
#[derive(Default)]
pub(crate) struct WithdrawnRuns {
    /// Their owners, each with the record before its run, oldest first. An entry stays after the store has confirmed
    /// the withdrawal, because the reply to an earlier read may still arrive.
    runs: Mutex<VecDeque<(Owner, Box<Previous>)>>,
    /// How many withdrawals in the background have failed or are in progress.
    unconfirmed: Arc<AtomicUsize>,
}

impl WithdrawnRuns {
    pub(crate) fn has_unconfirmed(&self) -> bool {
        self.unconfirmed.load(Ordering::SeqCst) > 0
    }

    fn remember(&self, owner: Owner, previous: &Previous) {
        let mut runs = self.runs.lock();
        if runs.len() == MAX_REMEMBERED {
            runs.pop_front();
        }
        runs.push_back((owner, Box::new(previous.clone())));
    }

    /// Returns the record before a stored run, if this client has withdrawn that run.
    pub(super) fn before(&self, stored: &StoredRun) -> Option<Previous> {
        let owner = stored.unfinished_owner()?;
        self.runs
            .lock()
            .iter()
            .find(|(withdrawn, _)| *withdrawn == owner)
            .map(|(_, previous)| (**previous).clone())
    }
}

/// A run whose job has not started. Dropping it withdraws the run in the background.
pub(super) struct Unstarted {
    /// The guard makes a closing client keep the lock for the withdrawal. It must be dropped before the run, whose
    /// lease may be the client's last handle.
    guarded: Option<(WorkGuard, Run)>,
}

impl Unstarted {
    pub(super) fn new(run: Run) -> Unstarted {
        Unstarted { guarded: Some((run.lease().guard_work(), run)) }
    }

    pub(super) fn run(&self) -> &Run {
        // Only methods that consume this value take the run.
        self.guarded.as_ref().map_or_else(|| unreachable!("the run has not been taken"), |(_, run)| run)
    }

    /// Returns the run, which counts from now on.
    pub(super) fn into_run(mut self) -> Run {
        self.guarded.take().map_or_else(|| unreachable!("the run has not been taken"), |(_, run)| run)
    }

    /// Withdraws the run, and releases the lock.
    pub(super) async fn withdraw(self) -> Result<Released> {
        let run = self.run();
        remember(run);
        let restored = run.recorder.restore(&run.previous).await;
        let run = self.into_run();
        restored?;
        run.recorder.lease.release().await
    }
}

impl Drop for Unstarted {
    fn drop(&mut self) {
        let Some((guard, mut run)) = self.guarded.take() else { return };
        remember(&run);
        let background = run.lease().tenure().core().background.clone();
        let unconfirmed = run.lease().tenure().withdrawn_runs().unconfirmed.clone();
        unconfirmed.fetch_add(1, Ordering::SeqCst);
        let record = run.previous.record(background.now());
        let number = run.recorder.next_number();
        // The task gets only the lease's turn. With a handle of the client, it would keep the program's last handle
        // from waiting for it.
        let Some((turn, event)) = run.recorder.lease.take_turn() else { return drop(guard) };
        background.spawn(async move {
            let written = recorder::write(&turn, number, &record).await;
            if written.is_ok() {
                unconfirmed.fetch_sub(1, Ordering::SeqCst);
            }
            let key = turn.key().clone();
            // The release needs this thread, which the log may block. If it fails, it is retried in the background.
            let _ = turn.end().await;
            drop(guard);
            drop(event);
            if let Err(error) = written {
                tracing::warn!(target: LOG_TARGET, %key, %error, "a run that never started could not be withdrawn, so other clients may see a failed run");
            }
        });
    }
}

fn remember(run: &Run) {
    run.lease().tenure().withdrawn_runs().remember(run.lease().owner(), &run.previous);
}
