//! Shares the lookup of a key's holder among the waiters of one process.
//!
//! A lookup lists all holders of the key. One lookup per waiter could saturate the store when a large semaphore has
//! many waiters.

use std::collections::HashMap;
use std::ptr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use serde::Serialize;
use tenure::engine::{Holder, Moment};
use tenure::internals::unpoisoned::Mutex;
use tenure::{Key, Lock, Tenure};
use tokio::time;

use crate::output::holder::Host;
use crate::output::json;

/// A lock that is granted within this time causes no `waiting` event.
const FIRST_WAITING_DELAY: Duration = Duration::from_millis(100);
/// How long the result of a lookup is reused.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);

/// The current holder, the time of its acquisition, and the number of waiters ahead, as far as they are known.
#[derive(Clone, Default, PartialEq, Serialize)]
pub(super) struct Blocker {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) host: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) pid: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) since: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) ahead: Option<usize>,
}

/// The lookups that waiters currently use, by key.
#[derive(Default)]
pub(super) struct Lookups {
    by_key: Mutex<HashMap<String, Weak<Lookup>>>,
}

/// The holder of one key. It lasts as long as a waiter keeps it.
pub(super) struct Lookup {
    key: String,
    latest: tokio::sync::Mutex<Option<Seen>>,
}

struct Seen {
    at: Moment,
    holder: Option<Holder>,
}

impl Lookups {
    /// Periodically passes the blocker of the lock that `awaited` returns to `report`, until that fails.
    pub(super) async fn watch<'a, E>(
        &self,
        tenure: &Tenure,
        awaited: impl Fn() -> Option<&'a Lock>,
        mut report: impl FnMut(Blocker) -> Result<(), E>,
    ) -> E {
        time::sleep(FIRST_WAITING_DELAY).await;
        let mut lookup = None;
        loop {
            let lock = awaited();
            let mut blocker = self.blocker(tenure, lock, &mut lookup).await;
            // A set that has acquired this lock meanwhile may have found itself as the holder.
            if awaited().map(ptr::from_ref) != lock.map(ptr::from_ref) {
                blocker = Blocker::default();
            }
            if let Err(error) = report(blocker) {
                return error;
            }
            time::sleep(LOOKUP_INTERVAL).await;
        }
    }

    /// The holder that `lock` waits for. `lookup` keeps the shared lookup alive between calls.
    pub(super) async fn blocker(
        &self,
        tenure: &Tenure,
        lock: Option<&Lock>,
        lookup: &mut Option<Arc<Lookup>>,
    ) -> Blocker {
        let Some((lock, Ok(key))) = lock.map(|lock| (lock, lock.key())) else { return Blocker::default() };
        let holder = lookup.insert(self.of(key.as_str())).holder(tenure).await;
        let ahead = lock.ahead();
        let Some(holder) = holder else { return Blocker { ahead, ..Blocker::default() } };
        let Host { host, pid } = Host::parse(holder.host.as_deref());
        Blocker { host, pid, since: holder.since_unix_ms.and_then(json::timestamp), ahead }
    }

    fn of(&self, key: &str) -> Arc<Lookup> {
        let mut by_key = self.by_key.lock();
        if let Some(lookup) = by_key.get(key).and_then(Weak::upgrade) {
            return lookup;
        }
        // Unused entries are removed only when the map is full. Half of it is free afterwards, which keeps the cost per
        // waiter constant.
        if by_key.len() == by_key.capacity() {
            by_key.retain(|_, lookup| lookup.strong_count() > 0);
            let in_use = by_key.len();
            by_key.reserve(in_use);
        }
        let lookup = Arc::new(Lookup { key: key.to_owned(), latest: tokio::sync::Mutex::default() });
        by_key.insert(key.to_owned(), Arc::downgrade(&lookup));
        lookup
    }
}

impl Lookup {
    /// The first holder of the key. `None` if the key is free or the store is unavailable.
    async fn holder(&self, tenure: &Tenure) -> Option<Holder> {
        let mut latest = self.latest.lock().await;
        if latest.as_ref().is_none_or(|seen| Moment::now() >= seen.at + LOOKUP_INTERVAL) {
            let holders = tenure.blocking_holders(&Key::new(&self.key).ok()?).await;
            let holder = holders.unwrap_or_default().into_iter().next();
            *latest = Some(Seen { at: Moment::now(), holder });
        }
        latest.as_ref()?.holder.clone()
    }
}
