//! Tracks the holds under which the library runs a caller's work: the future of `run`, or a blocking thread.
//!
//! Such work does not stop when it is told to. A thread cannot be cancelled, and a future ends only when its task
//! yields and its destructors have run. If closing the client released the lock, the work would continue while another
//! client holds that lock. Closing therefore only marks such a hold as lost. The renewer keeps renewing it, and the
//! last work to end releases it.
//!
//! Work is registered before it checks the hold for a loss, and closing marks the loss before it looks for work. So
//! either the work never starts, or the release is deferred. No other lock is taken while this module's mutex is held.

use std::collections::hash_map::Entry;
use std::sync::{Arc, MutexGuard};

use super::hold::Hold;
use super::local_queue::LocalQueue;
use super::undo::ReleaseTime;
use super::{Core, FastMap};
use crate::base::background::Owed;
use crate::base::key::Owner;
use crate::base::unpoisoned::Mutex;

/// The work of a client, by the owner of the hold that it uses.
#[derive(Default)]
pub(crate) struct RunningWork(Mutex<FastMap<Owner, Users>>);

/// The work that uses one hold.
#[derive(Default)]
struct Users {
    count: usize,
    /// The release that closing the client has deferred.
    deferred: Option<(Arc<LocalQueue>, Arc<Hold>)>,
}

/// Marks a hold as used by work until it is dropped.
pub(crate) struct WorkGuard {
    core: Arc<Core>,
    owner: Owner,
    /// Makes `close` wait for the work. It is dropped after the deferred release has become pending work itself.
    _pending: Owed,
}

impl RunningWork {
    fn lock(&self) -> MutexGuard<'_, FastMap<Owner, Users>> {
        self.0.lock()
    }

    /// Returns whether any work has not ended yet.
    pub(crate) fn is_running(&self) -> bool {
        !self.lock().is_empty()
    }

    /// Leaves the release of `hold` to the work that uses it. Returns false if there is no such work.
    pub(super) fn defer_release(&self, queue: &Arc<LocalQueue>, hold: &Arc<Hold>) -> bool {
        let owner = hold.owner();
        let mut work = self.lock();
        let Some(users) = work.get_mut(&owner) else { return false };
        users.deferred = Some((queue.clone(), hold.clone()));
        true
    }
}

impl WorkGuard {
    pub(crate) fn new(core: &Arc<Core>, owner: Owner) -> WorkGuard {
        let pending = core.background.owe();
        core.running_work.lock().entry(owner).or_default().count += 1;
        WorkGuard { core: core.clone(), owner, _pending: pending }
    }
}

impl Drop for WorkGuard {
    fn drop(&mut self) {
        let mut work = self.core.running_work.lock();
        let Entry::Occupied(mut users) = work.entry(self.owner) else { return };
        users.get_mut().count -= 1;
        if users.get().count > 0 {
            return;
        }
        let deferred = users.remove().deferred;
        drop(work);
        if let Some((queue, hold)) = deferred {
            queue.hold_lost(&self.core, &hold, ReleaseTime::Now);
        }
    }
}
