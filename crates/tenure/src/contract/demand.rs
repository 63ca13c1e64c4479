//! Connects an acquire request, or the request of a rate limit, with its callers while an engine queues it.
//!
//! The core cannot cancel a request by dropping it, because it does not know whether the request has been sent. It
//! would then miss grants, reservations and timeouts. Like an [`Interest`](super::interest::Interest), the demand is a
//! task-local value, so that it passes through the wrappers that programs put around an engine.

use std::sync::{Arc, Weak};

tokio::task_local! {
    static CURRENT: Demand;
}

/// The callers of one request. An engine may hold its own locks while it calls these methods.
pub(crate) trait Callers: Send + Sync {
    /// Returns whether the request may be sent now. Otherwise the engine must fail it, and the core builds another for
    /// the callers that remain.
    fn confirm(&self) -> bool;

    /// Reports that the server is busy with other requests, so the callers' deadlines apply.
    fn passed_over(&self) {}
}

/// A request that a program gives directly to an engine has no callers, and is always sent.
#[derive(Clone, Default)]
pub(crate) struct Demand(Option<Weak<dyn Callers>>);

impl Demand {
    pub(crate) fn current() -> Demand {
        CURRENT.try_get().unwrap_or_default()
    }

    pub(crate) fn scope<F: Future>(
        callers: Weak<dyn Callers>,
        request: F,
    ) -> impl Future<Output = F::Output> {
        CURRENT.scope(Demand(Some(callers)), request)
    }

    fn callers(&self) -> Option<Arc<dyn Callers>> {
        self.0.as_ref()?.upgrade()
    }

    pub(crate) fn confirm(&self) -> bool {
        self.callers().is_none_or(|callers| callers.confirm())
    }

    pub(crate) fn passed_over(&self) {
        if let Some(callers) = self.callers() {
            callers.passed_over();
        }
    }
}
