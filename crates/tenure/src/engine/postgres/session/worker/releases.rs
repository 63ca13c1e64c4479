//! Releases locks and removes queue entries.

use std::sync::Arc;

use super::{ReleaseSender, Worker};
use crate::base::error::Error;
use crate::base::key::Owner;
use crate::contract::Released;
use crate::engine::postgres::session::backend::{EntryKind, Session};
use crate::engine::postgres::session::report_missing_lock;

impl Worker {
    /// Forgets an owner's lock or queue entry, and tells the server. A release is sent even if the session is stalled
    /// or retired. If the release of a lock fails, the session is retired.
    pub(super) fn release(&mut self, lock: i64, owner: Owner, done: ReleaseSender) {
        let Some((key, kind)) = self.locks.get_mut(&lock).and_then(|entry| entry.remove(owner)) else {
            if let Some(done) = done {
                let _ = done.send(Ok(None));
            }
            return;
        };
        let release = |session: Arc<Session>| session.release(lock, key, owner, kind);
        self.send(release, move |_, reply| {
            let held = kind == EntryKind::Held;
            let failed = if held { reply.as_ref().err().cloned() } else { None };
            if held && matches!(reply, Ok(false)) {
                report_missing_lock();
            }
            if let Some(done) = done {
                let outcome = |existed| Some(if existed { Released::Released } else { Released::WasLost });
                let _ = done.send(reply.map(outcome).map_err(Error::maybe));
            }
            // After a failure the session may still hold the lock, so it must be retired.
            failed.map_or(Ok(()), Err)
        });
    }
}
