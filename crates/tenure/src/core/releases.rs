//! The releases of a client that are in flight.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use super::Core;
use super::local_queue::LocalQueue;
use crate::key::Key;

/// Releases in flight, by key: a try must not find the key blocked by its own client's release.
#[derive(Default)]
pub(crate) struct Releases {
    queues: Mutex<HashMap<Key, Vec<Arc<LocalQueue>>>>,
    ended: Notify,
}

/// One release in flight.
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

    /// Waits until no release of `key` is in flight.
    pub(crate) async fn ended(&self, core: &Core, key: &Key) {
        loop {
            let ended = self.ended.notified();
            let Some(queues) = self.lock().get(key).cloned() else { return };
            // The releasing task may never be polled again.
            queues.iter().for_each(|queue| queue.move_job(core));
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
