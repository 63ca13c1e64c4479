//! The cells that a client has used recently, each with what the client knows about it.

use std::collections::HashMap;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use super::knowledge::Knowledge;
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;

/// The number of cells below which none is evicted.
const MIN_SWEEP_SIZE: usize = 64;

#[derive(Debug)]
pub(super) struct KnownCell {
    pub(super) name: String,
    knowledge: Mutex<Knowledge>,
    /// Keeps the client's own writes from conflicting with each other. Safety does not depend on it.
    pub(super) write_turn: tokio::sync::Mutex<()>,
    /// How long the latest first attempt of a renewal waited for its slot. It is locked during that wait.
    pub(super) renewal_queue_time: tokio::sync::Mutex<Duration>,
}

impl KnownCell {
    pub(super) fn knowledge(&self) -> MutexGuard<'_, Knowledge> {
        self.knowledge.lock()
    }
}

#[derive(Debug, Default)]
pub(super) struct KnownCells {
    by_name: HashMap<String, Arc<KnownCell>>,
    /// The size at which the next sweep runs. It doubles, so that sweeping costs constant time per cell.
    sweep_at: usize,
}

impl KnownCells {
    pub(super) fn get(&mut self, name: String, now: Moment) -> Arc<KnownCell> {
        if self.by_name.len() >= self.sweep_at.max(MIN_SWEEP_SIZE) {
            self.by_name.retain(|_, cell| Arc::strong_count(cell) > 1 || cell.knowledge().is_useful(now));
            self.sweep_at = self.by_name.len() * 2;
        }
        let new = |name: &String| {
            let write_turn = tokio::sync::Mutex::default();
            Arc::new(KnownCell {
                name: name.clone(),
                knowledge: Mutex::default(),
                write_turn,
                renewal_queue_time: tokio::sync::Mutex::default(),
            })
        };
        self.by_name.entry(name).or_insert_with_key(new).clone()
    }
}
