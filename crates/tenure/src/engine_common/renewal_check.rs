//! Keeps a client from acquiring locks that its account may not renew.
//!
//! An engine sends a *probe* while it connects, which needs the permissions of a renewal but changes nothing. A failure
//! does not prevent connecting, because the client may only want to inspect. Until a probe has succeeded, the engine
//! sends another before it acquires, so a permission that is granted later takes effect without a restart.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::base::error::{ErrorKind, Result};

/// Whether a probe has succeeded. The flag is never cleared, so a race costs only a further probe.
#[derive(Debug, Default)]
pub(crate) struct RenewalCheck(AtomicBool);

impl RenewalCheck {
    /// Sends the probe unless an earlier one has succeeded. It is cancel safe.
    pub(crate) async fn require<T, F>(&self, probe: impl FnOnce() -> F) -> Result<()>
    where
        F: Future<Output = Result<T>>,
    {
        if self.0.load(Ordering::Relaxed) {
            return Ok(());
        }
        // Boxing keeps this rare path out of the future of every acquire.
        let Err(error) = Box::pin(probe()).await else {
            self.0.store(true, Ordering::Relaxed);
            return Ok(());
        };
        // The acquire request has not been sent.
        let error = error.surely();
        if error.kind() == ErrorKind::Denied {
            return Err(error.prefixed("this account could not renew the lock: "));
        }
        Err(error)
    }
}
