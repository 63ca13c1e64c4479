//! Carries a renewal's [`Interest`] from a built-in engine's `renew` down to its connections.
//!
//! A renewal can cause further requests, such as a login or a read, and none of them may time out while a lease waits.
//! The interest is therefore a task-local value below `renew`. An engine must read it before it hands a request to
//! another task.

use crate::base::error::Result;
use crate::contract::{Engine, Interest, RenewRequest, Renewed};

tokio::task_local! {
    static CURRENT: Interest;
}

impl Interest {
    /// Returns the interest in the requests of the current task.
    pub(crate) fn current() -> Interest {
        CURRENT.try_get().unwrap_or_default()
    }

    /// Makes this the current interest while `requests` runs.
    pub(crate) fn scope<F: Future>(self, requests: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, requests)
    }
}

/// Runs `renewal` under the request's interest. An error applies to every entry.
///
/// A request has several groups if a wrapper does not forward `renewal_group`. It then gets the ordinary timeout,
/// because one unanswered group would otherwise withhold the replies of all others.
pub(crate) async fn run(
    engine: &impl Engine,
    request: &RenewRequest,
    renewal: impl Future<Output = Result<Vec<Renewed>>>,
) -> Vec<Renewed> {
    let mut groups = request.entries.iter().map(|entry| engine.renewal_group(entry));
    let Some(first) = groups.next() else { return Vec::new() };
    let is_one_group = groups.all(|group| group == first);
    let interest = if is_one_group { request.interest.clone() } else { Interest::default() };
    interest.scope(renewal).await.unwrap_or_else(|error| request.unknown(&error))
}

/// Returns the renewal group for a server or a key. It is the same in every run, so that a simulation can be replayed.
pub(crate) fn group_of(subject: impl std::hash::Hash) -> u64 {
    std::hash::BuildHasher::hash_one(&foldhash::quality::FixedState::default(), subject)
}
