//! Warns when work waits for a lock that its own caller holds.
//!
//! The locks of a `run` are visible only while its work is polled, so concurrent futures of the same task do not count.
//! The wait is not rejected, because the program may bound it with a `timeout` or a `select!`.

use std::sync::Arc;

use crate::base::key::Key;
use crate::client::Tenure;
use crate::contract::Mode;
use crate::primitives::lease::Lease;

/// Users filter logs by target, so it does not follow the module path.
const LOG_TARGET: &str = "tenure::lock";

tokio::task_local! {
    /// The locks under which the current work runs.
    static ENCLOSING: Vec<Enclosing>;
}

#[derive(Clone)]
struct Enclosing {
    client: ClientId,
    key: Key,
    mode: Mode,
}

/// Identifies a client without keeping it alive. The enclosing lease does that, so the address cannot be reused.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ClientId(usize);

impl ClientId {
    fn of(tenure: &Tenure) -> ClientId {
        ClientId(Arc::as_ptr(tenure.core()).addr())
    }
}

/// Makes the locks of `leases` visible to `work`.
pub(super) fn under<F: Future>(leases: &[Lease], work: F) -> impl Future<Output = F::Output> + use<F> {
    ENCLOSING.scope(enclosing_and(leases), work)
}

/// Like [`under`], for a blocking thread.
pub(super) fn blocking_under<T>(leases: &[Lease], work: impl FnOnce() -> T) -> T {
    ENCLOSING.sync_scope(enclosing_and(leases), work)
}

fn enclosing_and(leases: &[Lease]) -> Vec<Enclosing> {
    let mut locks = ENCLOSING.try_with(Vec::clone).unwrap_or_default();
    locks.extend(leases.iter().filter(|lease| !lease.is_degraded()).map(|lease| Enclosing {
        client: ClientId::of(lease.tenure()),
        key: lease.key().clone(),
        mode: lease.mode(),
    }));
    locks
}

/// Logs a warning if the locks under which the caller runs exclude the one that it is about to wait for.
pub(super) fn warn_of_deadlock(tenure: &Tenure, key: &Key, wanted: Mode) {
    let is_excluded = ENCLOSING.try_with(|locks| {
        let same_key = locks.iter().filter(|lock| lock.client == ClientId::of(tenure) && lock.key == *key);
        excludes(same_key.map(|lock| lock.mode), wanted)
    });
    if is_excluded.unwrap_or(false) {
        tracing::warn!(target: LOG_TARGET, %key, "deadlock: the work waits for a lock that it runs under; pass the lease down, or use `Lease::reenter`");
    }
}

fn excludes(held: impl Iterator<Item = Mode>, wanted: Mode) -> bool {
    let mut taken: u32 = 0;
    for held in held {
        match (held, wanted) {
            (Mode::Shared, Mode::Shared) => {}
            (Mode::Permits { take, .. }, Mode::Permits { take: more, of }) => {
                taken = taken.saturating_add(take);
                if taken.saturating_add(more) > of {
                    return true;
                }
            }
            _ => return true,
        }
    }
    false
}
