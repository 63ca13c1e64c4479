//! The parts of [`Engine::update_lock`] that engines share.

use super::{AcquireRequest, Answer, Engine, Grant, LockEntry, check_mode};
use crate::base::error::{Error, ErrorKind, Result};

/// Returns the acquire request that describes an update. It does not join the queue.
pub(crate) fn as_request(
    engine: &(impl Engine + ?Sized),
    entry: &LockEntry,
    value: &[u8],
) -> Result<AcquireRequest> {
    check_mode(entry.mode, &engine.guarantees())?;
    let LockEntry { key, owner, mode, term: ttl, .. } = entry.clone();
    Ok(AcquireRequest::new(key, owner, mode, ttl).with_value(value))
}

/// Interprets the reply to an acquire request of an owner that is known to hold the key.
pub(crate) fn grant_of(answer: Answer) -> Result<Grant> {
    match answer {
        Answer::Granted(grant) => Ok(Grant { made: false, ..grant }),
        Answer::Busy(_) => Err(not_held()),
    }
}

/// Updates a lock with an ordinary acquire request, for a store that has no request that is limited to the holder.
pub(crate) async fn by_acquire(
    engine: &(impl Engine + ?Sized),
    entry: &LockEntry,
    value: &[u8],
) -> Result<Grant> {
    match engine.acquire(&as_request(engine, entry, value)?).await {
        // The old lock was gone, so another client may have held the key in between.
        Ok(Answer::Granted(grant)) if grant.made => {
            // The caller releases the owner too, so a failure here only frees the key later.
            let _ = engine.release(&LockEntry { raw: Some(grant.raw), ..entry.clone() }).await;
            Err(not_held())
        }
        // An engine may report contention as a busy key, so the owner may still have the lock.
        Ok(Answer::Busy(busy)) if busy.holder.is_none() => Err(unconfirmed("the key is busy")),
        Ok(answer) => grant_of(answer),
        // If the request has created a lock, every later renewal would succeed and hide the loss of the old one.
        Err(error) if error.may_have_taken_effect() => Err(unconfirmed(error.what()).source_error(error)),
        Err(error) => Err(error),
    }
}

/// Returns the error for a lease that must be given up although the store may still have its lock.
fn unconfirmed(reason: &str) -> Error {
    let what = format!("the lease was given up, because the store did not confirm it: {reason}");
    Error::new(ErrorKind::Lost, what).maybe()
}

/// Returns the error for a request that only the holder may make.
pub(crate) fn not_held() -> Error {
    Error::new(ErrorKind::Lost, "this owner no longer holds the lock")
}
