//! The logins that a pool has in progress. Each outlives the call that began it, and serves the next call instead.
//!
//! A login is awaited by at most one call at a time. The mutex is never held across an `await`.

use std::collections::BTreeMap;

use tokio::sync::oneshot;

use crate::base::error::{Result, closed};
use crate::base::unpoisoned::Mutex;

type Recipient<C> = oneshot::Sender<Result<C>>;

/// The logins in progress, each with the channel to the call that has awaited it last.
pub(super) struct Logins<C>(Mutex<BTreeMap<u64, Recipient<C>>>);

/// Identifies a login until it ends.
pub(super) struct Login(u64);

/// A call's right to the outcome of a login. Dropping it leaves the login to the next call.
pub(super) struct PendingLogin<C>(oneshot::Receiver<Result<C>>);

impl<C> Default for Logins<C> {
    fn default() -> Logins<C> {
        Logins(Mutex::default())
    }
}

impl<C> Logins<C> {
    /// Records a new login, which the caller awaits.
    pub(super) fn begin(&self) -> (Login, PendingLogin<C>) {
        let (recipient, outcome) = oneshot::channel();
        let mut logins = self.0.lock();
        let number = logins.last_key_value().map_or(0, |(number, _)| number + 1);
        logins.insert(number, recipient);
        (Login(number), PendingLogin(outcome))
    }

    pub(super) fn has_abandoned(&self) -> bool {
        self.0.lock().values().any(Recipient::is_closed)
    }

    /// Takes over the oldest login for which no call waits.
    pub(super) fn take_over(&self) -> Option<PendingLogin<C>> {
        let mut logins = self.0.lock();
        let abandoned = logins.values_mut().find(|recipient| recipient.is_closed())?;
        let (recipient, outcome) = oneshot::channel();
        *abandoned = recipient;
        Some(PendingLogin(outcome))
    }

    /// Passes the outcome of a login to its call. Returns the outcome if no call waits for it.
    pub(super) fn end(&self, Login(number): Login, outcome: Result<C>) -> Option<Result<C>> {
        let recipient = self.0.lock().remove(&number)?;
        recipient.send(outcome).err()
    }
}

impl<C> PendingLogin<C> {
    pub(super) async fn outcome(self) -> Result<C> {
        self.0.await.unwrap_or_else(|_| Err(closed()))
    }
}
