//! Connects an acquire request, or the request of a rate limit, with its callers while an engine queues it.
//!
//! The core cannot cancel a request by dropping it, because it does not know whether the request has been sent. It
//! would then miss grants, reservations and timeouts.

use std::sync::{Arc, Weak};

use crate::base::error::{Result, discarded};

/// The callers of one request. An engine may hold its own locks while it calls these methods.
pub(crate) trait Callers: Send + Sync {
    /// Returns whether the request may be sent now. Otherwise the engine must fail it, and the core builds another for
    /// the callers that remain.
    fn confirm(&self) -> bool;

    /// Reports that the server is busy with other requests, so the callers' deadlines apply.
    fn passed_over(&self) {}
}

/// Tells an engine that queues requests whether a caller still waits for this one.
///
/// An engine that sends every request immediately can ignore it. The default has no callers, and is always confirmed.
#[derive(Clone, Debug, Default)]
pub struct Demand(Option<Weak<dyn Callers>>);

impl Demand {
    pub(crate) fn of(callers: Weak<dyn Callers>) -> Demand {
        Demand(Some(callers))
    }

    fn callers(&self) -> Option<Arc<dyn Callers>> {
        self.0.as_ref()?.upgrade()
    }

    /// Asks whether the request may be sent now. Call this at the request's turn, and only while it has had no effect.
    ///
    /// # Errors
    /// If a caller has left, the engine must return this error instead of sending the request.
    pub fn confirm(&self) -> Result<()> {
        if self.is_confirmed() { Ok(()) } else { Err(discarded()) }
    }

    /// Like [`confirm`](Demand::confirm), but builds no error.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.callers().is_none_or(|callers| callers.confirm())
    }

    /// Reports that the request still waits for its turn although the store answers others. Callers whose deadline has
    /// passed then leave.
    pub fn passed_over(&self) {
        if let Some(callers) = self.callers() {
            callers.passed_over();
        }
    }
}
