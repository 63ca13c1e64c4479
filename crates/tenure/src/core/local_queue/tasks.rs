//! The tasks that wait in a local queue.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::oneshot;

use super::turn::Turn;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::time::Moment;
use crate::core::acquire::WaitMode;
use crate::core::arrivals::Arrivals;
use crate::core::hold::Settings;

/// The maximum number of tasks that wait in one local queue.
const MAX_TASKS: usize = 100_000;

/// The reply to a task. `None` means that a single attempt found the lock held.
pub(crate) type Reply = Result<Option<Turn>>;

/// IDs grow in order of arrival.
#[derive(Default)]
pub(super) struct Tasks {
    waiting: Arrivals<Task>,
    /// The tasks among them that try only once, and when each began to.
    single_attempts: BTreeMap<u64, Moment>,
    last_id: u64,
    /// A dismissed task may try again immediately, so it gets its reply only after the state has settled.
    dismissed: Vec<(Task, Reply)>,
}

pub(super) struct Task {
    pub(super) settings: Arc<Settings>,
    pub(super) reply: oneshot::Sender<Reply>,
}

impl Tasks {
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns the ID of the task that has joined last, even if it has left.
    pub(super) fn last_id(&self) -> u64 {
        self.last_id
    }

    /// Appends a task, and returns its ID.
    pub(super) fn push(&mut self, task: Task) -> Result<u64> {
        if self.len() >= MAX_TASKS {
            let what = format!("{MAX_TASKS} tasks of this client are already waiting for this key");
            return Err(Error::new(ErrorKind::Full, what));
        }
        self.last_id += 1;
        self.waiting.push_back(self.last_id, task);
        Ok(self.last_id)
    }

    pub(super) fn limit_to_single_attempt(&mut self, id: u64, now: Moment) {
        self.single_attempts.entry(id).or_insert(now);
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<Task> {
        self.single_attempts.remove(&id);
        self.waiting.remove(id)
    }

    /// Returns what the oldest task asks for.
    pub(super) fn first(&self) -> Option<(Arc<Settings>, WaitMode)> {
        let is_single_attempt = self.single_attempts.contains_key(&self.waiting.front_id()?);
        let wait_mode = if is_single_attempt { WaitMode::TryOnce } else { WaitMode::Wait };
        Some((self.waiting.front()?.settings.clone(), wait_mode))
    }

    /// Removes the oldest task, if it can use a grant that was made with these settings.
    pub(super) fn pop_for(&mut self, granted: &Settings) -> Option<Task> {
        self.waiting.front().filter(|first| first.settings.can_use_grant(granted))?;
        self.remove(self.waiting.front_id()?)
    }

    pub(super) fn is_among_first(&self, count: usize, id: u64) -> bool {
        self.waiting.ids().take(count).any(|waiting| waiting == id)
    }

    pub(super) fn has_single_attempts(&self) -> bool {
        !self.single_attempts.is_empty()
    }

    pub(super) fn has_single_attempt_after(&self, id: u64) -> bool {
        self.single_attempts.last_key_value().is_some_and(|(last, _)| *last > id)
    }

    /// Dismisses the single attempts behind the first `spared` tasks, from the oldest on, for as long as `matches`
    /// accepts their ID and start.
    pub(super) fn dismiss_single_attempts(
        &mut self,
        spared: usize,
        matches: impl Fn(u64, Moment) -> bool,
        reply: impl Fn() -> Reply,
    ) {
        // Finding the first task that is not spared takes time, and most transitions dismiss none.
        let has_match =
            self.single_attempts.first_key_value().is_some_and(|(id, began)| matches(*id, *began));
        if !has_match || spared >= self.len() {
            return;
        }
        let Some(first) = self.waiting.ids().nth(spared) else { return };
        while let Some((&id, &began)) = self.single_attempts.range(first..).next()
            && matches(id, began)
        {
            self.dismiss(id, reply());
        }
    }

    pub(super) fn fail_single_attempts(&mut self, error: &Error) {
        self.dismiss_single_attempts(0, |_, _| true, || Err(error.clone()));
    }

    /// Fails the task with this ID and all older ones.
    pub(super) fn fail_up_to(&mut self, last_id: u64, error: &Error) {
        while let Some(id) = self.waiting.front_id().filter(|id| *id <= last_id) {
            self.dismiss(id, Err(error.clone()));
        }
    }

    pub(super) fn fail_all(&mut self, error: &Error) {
        self.fail_up_to(self.last_id, error);
    }

    fn dismiss(&mut self, id: u64, reply: Reply) {
        if let Some(task) = self.remove(id) {
            self.dismissed.push((task, reply));
        }
    }

    pub(super) fn take_dismissed(&mut self) -> Option<Vec<(Task, Reply)>> {
        (!self.dismissed.is_empty()).then(|| std::mem::take(&mut self.dismissed))
    }
}
