//! The state of a local queue, and the rules that derive its acquisitions from its tasks.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use super::LocalQueue;
use super::holds::{ActiveHold, MAX_TURNS_PER_GRANT};
use super::outage::Outage;
use super::progress::{Place, Progress, Stage};
use super::registry::QueueId;
use super::tasks::Tasks;
use super::timeout::Replies;
use crate::base::error::{Error, ErrorKind};
use crate::base::key::Owner;
use crate::base::time::{DEFAULT_TIMEOUT, Moment};
use crate::contract::Mode;
use crate::core::Core;
use crate::core::arrivals::Arrivals;
use crate::core::hold::Hold;
use crate::core::queue_entry::{Blocker, QueueEntry};
use crate::core::releases::PendingRelease;

/// The maximum number of acquisitions of one queue.
const MAX_WINDOW: usize = 32;

#[derive(Default)]
pub(super) struct State {
    /// How many waiting tasks one grant serves immediately.
    pub(super) tasks_per_grant: usize,
    /// How many holds of the queue's mode the store can grant at a time.
    max_holds: usize,
    pub(super) tasks: Tasks,
    /// The oldest comes first, unless a later one has been handed the lock.
    pub(super) acquisitions: Vec<Progress>,
    pub(super) window: Window,
    pub(super) holds: BTreeMap<Owner, ActiveHold>,
    /// The hold that was delivered last, which a reader may still join.
    pub(super) latest_hold: Option<Owner>,
    pub(super) releases: Arrivals<Release>,
    /// The hold of a degraded lease, which is the only use of its private queue.
    pub(super) degraded: Option<Arc<Hold>>,
    /// The number of acquisitions and releases so far, which gives each its ID.
    operations_begun: u64,
    /// The tasks up to this ID had joined before a request was sent that found the lock busy.
    pub(super) busy_up_to: u64,
    /// What blocked that request.
    pub(super) blocker: Blocker,
    pub(super) replies: Replies,
    pub(super) place: Place,
    pub(super) outage: Outage,
}

/// A release that the store has not answered yet.
pub(super) struct Release {
    pub(super) began: Moment,
    _cleanup: PendingRelease,
}

/// How many acquisitions may be in flight. Several pay off only while the store grants them immediately. Further
/// entries in its queue would take the turns of other clients, and each would be slow to pass on.
pub(super) struct Window(usize);

impl Default for Window {
    fn default() -> Window {
        Window(MAX_WINDOW)
    }
}

impl Window {
    pub(super) fn grow(&mut self) {
        self.0 = (self.0 + 1).min(MAX_WINDOW);
    }

    pub(super) fn shrink_to_one(&mut self) {
        self.0 = 1;
    }
}

impl State {
    pub(super) fn new(id: &QueueId) -> State {
        let tasks_per_grant = if id.shares_holds() { MAX_TURNS_PER_GRANT } else { 1 };
        let max_holds = match id.mode {
            Mode::Exclusive => 1,
            Mode::Shared => usize::MAX,
            Mode::Permits { take, of } => (of / take) as usize,
        };
        State { tasks_per_grant, max_holds, ..State::default() }
    }

    /// Derives what follows from a transition. Returns the IDs of the acquisitions that the caller must start.
    pub(super) fn settle(&mut self, core: &Core, queue: &Arc<LocalQueue>) -> Range<u64> {
        self.dismiss_busy_attempts();
        let needed = self.tasks.len().div_ceil(self.tasks_per_grant);
        let room = self.max_holds.saturating_sub(self.holds.len() + self.releases.len());
        let window = self.window.0 + self.extension_count();
        let first_new = self.operations_begun;
        while self.acquisitions.len() < needed.min(room).min(window) {
            let id = self.next_operation_id();
            self.acquisitions.push(Progress::new(id));
        }
        // No acquire request is left whose reply would end an outage. An entry keeps track of its own.
        if self.acquisitions.iter().all(|progress| progress.entry().is_some()) {
            self.outage.end();
            self.replies.forget_failure();
        }
        self.mark_surplus(queue, needed);
        self.mark_cleanups(core, queue);
        first_new..self.operations_begun
    }

    fn dismiss_busy_attempts(&mut self) {
        if self.tasks.has_single_attempts() {
            let busy_up_to = if self.is_known_to_be_busy() { u64::MAX } else { self.busy_up_to };
            self.tasks.dismiss_single_attempts(
                self.tasks_with_a_request(),
                |id, _| id <= busy_up_to,
                || Ok(None),
            );
        }
    }

    /// Returns whether an entry of this queue waits in the store, or the queue has all the holds that its mode allows.
    pub(super) fn is_known_to_be_busy(&self) -> bool {
        self.holds.len() + self.extension_count() >= self.max_holds
            || self.acquisitions.iter().any(|progress| matches!(progress.stage, Stage::Queued(_)))
    }

    /// Returns how many of the oldest tasks the requests in flight may still serve. The outcome of another request does
    /// not end their single attempts.
    pub(super) fn tasks_with_a_request(&self) -> usize {
        self.acquisitions.iter().filter(|progress| progress.may_be_granted_soon()).count()
            * self.tasks_per_grant
    }

    fn extension_count(&self) -> usize {
        self.acquisitions.iter().filter(|progress| matches!(progress.stage, Stage::Extending(_))).count()
    }

    /// Decides which acquisitions end without a grant: the newest of those that no task needs, and those beyond the
    /// window that would keep asking the store.
    fn mark_surplus(&mut self, queue: &LocalQueue, needed: usize) {
        let has_unanswered_attempt = self.has_unanswered_attempt();
        let staying = self.acquisitions.iter_mut().filter(|progress| !progress.is_leaving());
        let mut must_act = false;
        for (rank, progress) in staying.enumerate() {
            let polls = matches!(progress.stage, Stage::Polling);
            let is_surplus = rank >= needed || (polls && rank >= self.window.0);
            must_act |= (is_surplus && !progress.is_surplus) || (polls && has_unanswered_attempt);
            progress.is_surplus = is_surplus;
        }
        if must_act {
            queue.demand_changed.notify_waiters();
        }
    }

    /// Counts an acquisition as a [release in flight](crate::core::releases) while it is surplus or leaving. During an
    /// outage, it counts only if it has an entry, because single attempts must not have to wait for that outage.
    fn mark_cleanups(&mut self, core: &Core, queue: &Arc<LocalQueue>) {
        let is_outage = self.outage.error().is_some();
        for progress in &mut self.acquisitions {
            if progress.is_leaving() || (progress.is_surplus && (!is_outage || progress.entry().is_some())) {
                progress.cleanup.get_or_insert_with(|| core.releases.begin(queue));
            } else {
                progress.cleanup = None;
            }
        }
    }

    /// Fails the single attempts that have waited for a request timeout and still have no request. They never leave by
    /// themselves, so their backlog would grow for as long as they arrive faster than the store grants them.
    pub(super) fn fail_stalled_attempts(&mut self, core: &Core, now: Moment) {
        let spared = (self.acquisitions.len() + 1) * self.tasks_per_grant;
        let is_stalled = |_, began| now.since(core.start_of_limit(began)) >= DEFAULT_TIMEOUT;
        self.tasks.dismiss_single_attempts(spared, is_stalled, || Err(stalled_error()));
    }

    /// Registers a release, and returns the ID of its operation.
    pub(super) fn begin_release(&mut self, now: Moment, cleanup: PendingRelease) -> u64 {
        let id = self.next_operation_id();
        self.releases.push_back(id, Release { began: now, _cleanup: cleanup });
        id
    }

    fn next_operation_id(&mut self) -> u64 {
        self.operations_begun += 1;
        self.operations_begun - 1
    }

    /// The result must be dropped outside the lock if it still has an entry, which may own a wakeup of the engine.
    pub(super) fn end_acquisition(&mut self, id: u64) -> Option<Progress> {
        let index = self.acquisitions.iter().position(|progress| progress.id == id)?;
        let progress = self.acquisitions.remove(index);
        self.replies.note_failure(progress.unanswered);
        Some(progress)
    }

    pub(super) fn has_operations(&self) -> bool {
        !self.acquisitions.is_empty() || !self.releases.is_empty()
    }

    /// Returns whether the queue has as many holds as its mode allows at a time.
    pub(super) fn has_all_holds(&self) -> bool {
        self.holds.len() >= self.max_holds
    }

    /// Returns whether a single attempt has joined since the last request that found the lock busy.
    pub(super) fn has_unanswered_attempt(&self) -> bool {
        self.tasks.has_single_attempt_after(self.busy_up_to)
    }

    /// Returns the oldest entry in the store's queue.
    pub(super) fn entry(&self) -> Option<&QueueEntry> {
        self.acquisitions.iter().find_map(Progress::entry)
    }

    pub(super) fn current_blocker(&self) -> Blocker {
        self.entry().map_or_else(|| self.blocker.clone(), QueueEntry::blocker)
    }

    /// Returns the error of a server that grants no lock yet.
    pub(super) fn delay(&self) -> Option<&Error> {
        self.acquisitions.iter().find_map(|progress| progress.delay.as_ref())
    }
}

fn stalled_error() -> Error {
    let what = "this client's attempts for the key arrive faster than the store grants them";
    Error::new(ErrorKind::Unavailable, what).advice("try again").contended()
}
