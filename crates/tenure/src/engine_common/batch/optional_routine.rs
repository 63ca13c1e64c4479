//! Calls a stored routine that an outdated schema lacks.

use std::time::Duration;

use crate::base::background::Background;
use crate::base::error::{ErrorKind, Result};
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;

/// How long a routine is not called after it was found missing. A failed call would otherwise delay every handoff.
const MISSING_ROUTINE_DELAY: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct OptionalRoutine {
    callable_from: Mutex<Moment>,
    background: Background,
}

impl OptionalRoutine {
    pub(crate) fn new(background: &Background) -> OptionalRoutine {
        OptionalRoutine { callable_from: Mutex::default(), background: background.clone() }
    }

    /// Runs `call`, which returns `None` if the routine is missing. Skips it if that happened a short time ago.
    pub(crate) async fn call<T>(&self, call: impl Future<Output = Result<Option<T>>>) -> Result<Option<T>> {
        let now = self.background.now();
        if now < *self.callable_from.lock() {
            return Ok(None);
        }
        let reply = call.await?;
        if reply.is_none() {
            *self.callable_from.lock() = now + MISSING_ROUTINE_DELAY;
        }
        Ok(reply)
    }
}

/// Returns `None` if the database lacks the routine that was called, or if the user's permissions were granted before
/// it existed.
pub(crate) fn optional<T>(reply: Result<T>) -> Result<Option<T>> {
    match reply {
        Err(error) if error.is_schema_missing() || error.kind() == ErrorKind::Denied => Ok(None),
        reply => reply.map(Some),
    }
}
