//! Acquire requests, from the first attempt to the grant or the queue entry.
//!
//! A request stays in [`Lock::acquires`](super::Lock::acquires) until [`Worker::finish_acquire`] removes it. In between
//! it may be sent several times: once more right after it joins the queue, and again after each raise of the token
//! counter.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::lock_state::{Held, PendingAcquire, Waiter};
use super::{AnswerSender, Command, Worker, queue_entry_ttl, session_gone, unusable};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Owner;
use crate::contract::update::not_held;
use crate::contract::{AcquireRequest, Answer, Busy, Grant, StoreEvent, Wake, Woken};
use crate::engine::postgres::failure::is_read_only;
use crate::engine::postgres::session::backend::{AcquireReply, Attempt, EntryKind, Session};
use crate::engine::postgres::session::reply_overdue;
use crate::engine_common::batch::Blocker;

/// The delay after which the first waiter retries without a notification, because a client that dies sends none.
const HEAD_RETRY_DELAY: Range<Duration> = Duration::from_millis(50)..Duration::from_millis(150);
/// How many times an acquire request is retried after it got a token that was not above the minimum.
const MAX_RAISES: u8 = 3;

impl Worker {
    /// Starts an acquire request. An owner that already holds the lock gets a new token but keeps its expiry.
    pub(super) fn acquire(&mut self, lock: i64, request: AcquireRequest, done: AnswerSender) {
        let owner = request.owner;
        if self.hold(lock, owner).is_some() {
            return self.update_lock(lock, request, done);
        }
        if self.is_stalled() {
            let _ = done.send(Err(reply_overdue()));
            return;
        }
        let attempt = if request.join { Attempt::Join } else { Attempt::Try };
        let entry = self.locks.entry(lock).or_default();
        entry.acquires.insert(owner, PendingAcquire::new(request, attempt, Some(done)));
        self.send_acquire(lock, owner);
    }

    /// Gives the holder a new value and a new token.
    pub(super) fn update_lock(&mut self, lock: i64, request: AcquireRequest, done: AnswerSender) {
        let owner = request.owner;
        if self.hold(lock, owner).is_none() {
            let _ = done.send(Err(not_held()));
            return;
        }
        if self.is_stalled() {
            let _ = done.send(Err(reply_overdue()));
            return;
        }
        let reissue = |session: Arc<Session>| session.reissue_token(lock, request);
        self.send(reissue, move |worker, reply| {
            let now = worker.now();
            let _ = done.send(match (reply, worker.hold(lock, owner)) {
                (Ok(Some(raw)), Some(held)) => Ok(Answer::Granted(Grant::found(raw, held.until.since(now)))),
                (Ok(_), _) => Err(not_held()),
                (Err(error), _) => Err(error),
            });
            Ok(())
        });
    }

    /// Retries a waiter's acquire request. Does nothing if the owner is not waiting or already has a request pending.
    pub(super) fn retry_acquire(&mut self, lock: i64, owner: Owner) {
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        if entry.acquires.contains_key(&owner) {
            return;
        }
        let Some(waiter) = entry.waiting.get(&owner) else { return };
        entry.acquires.insert(owner, PendingAcquire::new(waiter.request.clone(), Attempt::Retry, None));
        entry.cancel_head_retry(owner);
        self.send_acquire(lock, owner);
    }

    /// Sends an owner's pending acquire request, for the first time or again.
    fn send_acquire(&mut self, lock: i64, owner: Owner) {
        if self.connection.is_none() {
            return self.finish_acquire(lock, owner, Err(session_gone()));
        }
        if let Some(error) = self.unusable_reason() {
            return self.finish_acquire(lock, owner, Err(unusable(&error)));
        }
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        let Some(pending) = entry.acquires.get_mut(&owner) else { return };
        pending.sent = self.shared.background.now();
        let request = pending.request.clone();
        let attempt = pending.attempt;
        let ttl = pending.ttl();
        // The owner becomes the lock's taker, unless another owner of this client already is.
        let may_take = *entry.taker.get_or_insert(owner) == owner;
        self.extend_idle_timeout(request.ttl);
        let request = |session: Arc<Session>| session.acquire(lock, request, attempt, may_take, ttl);
        self.send(request, move |worker, reply| match reply {
            Ok(reply) => {
                worker.on_acquire_reply(lock, owner, reply);
                Ok(())
            }
            Err(error) => worker.on_acquire_failure(lock, owner, error),
        });
    }

    fn on_acquire_reply(&mut self, lock: i64, owner: Owner, reply: AcquireReply) {
        let now = self.now();
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        let Some(pending) = entry.acquires.get_mut(&owner) else { return };
        let answer = match reply {
            // The lock was released when its session ended.
            AcquireReply::Granted { .. } if self.connection.is_none() => Err(session_gone()),
            AcquireReply::Granted { raw } => {
                let grant = Grant { made: pending.reply.is_some(), ..Grant::new(raw, pending.ttl()) };
                entry.held = Some(Held { owner, key: pending.request.key.clone(), until: now + grant.ttl });
                let wake = entry.waiting.remove(&owner).and_then(|waiter| waiter.wake);
                if !grant.made && wake.is_some_and(|wake| wake.send(Woken::Granted(grant)).is_err()) {
                    pending.undo();
                }
                Ok(Answer::Granted(grant))
            }
            AcquireReply::Busy(blocker) if pending.attempt == Attempt::Try => {
                Ok(Answer::Busy(busy_not_queued(blocker)))
            }
            AcquireReply::Busy(blocker) => return self.on_queued(lock, owner, blocker),
            AcquireReply::Full => Err(Error::new(ErrorKind::Full, "the queue of this key is full")),
            // The queue entry has expired, or another client removed it because this one appeared dead.
            AcquireReply::EntryGone => {
                entry.dismiss(owner);
                let wake = Wake::new(std::future::ready(Woken::Ask));
                Ok(Answer::Busy(Busy { ahead: None, wake, ask_within: HEAD_RETRY_DELAY.start, holder: None }))
            }
            // Without a session the counter cannot be raised, and no later reply would complete the request.
            AcquireReply::TokenTooLow if self.connection.is_none() => Err(session_gone()),
            AcquireReply::TokenTooLow if pending.raises < MAX_RAISES => {
                pending.raises += 1;
                return self.send(Session::raise, move |worker, reply| {
                    match reply {
                        Ok(()) => worker.send_acquire(lock, owner),
                        Err(error) => worker.finish_acquire(lock, owner, Err(error)),
                    }
                    Ok(())
                });
            }
            AcquireReply::TokenTooLow => Err(tokens_went_back()),
        };
        self.finish_acquire(lock, owner, answer);
    }

    /// Records the queue entry of a blocked acquire request, and replies to the caller.
    fn on_queued(&mut self, lock: i64, owner: Owner, blocker: Blocker) {
        let head_retry = self.now() + self.shared.background.jitter(HEAD_RETRY_DELAY);
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        match blocker.ahead {
            Some(0) => entry.head_retry = Some((head_retry, owner)),
            _ => entry.cancel_head_retry(owner),
        }
        let Some(pending) = entry.acquires.get_mut(&owner) else { return };
        let joined = pending.attempt == Attempt::Join;
        let expires_at = pending.sent + queue_entry_ttl(pending.request.ttl);
        let new = || Waiter { request: pending.request.clone(), wake: None, expires_at };
        let waiter = entry.waiting.entry(owner).or_insert_with(new);
        if joined {
            waiter.expires_at = expires_at;
        }
        entry.earliest_expiry =
            Some(waiter.expires_at.min(entry.earliest_expiry.unwrap_or(waiter.expires_at)));
        // Any later release sees the new queue entry, but an earlier one did not. Retry once to avoid a lost wakeup.
        if joined && !pending.is_unwanted() {
            pending.attempt = Attempt::Retry;
            self.shared.events.send(StoreEvent::StepAnswered(owner));
            return self.send_acquire(lock, owner);
        }
        let wake = if pending.reply.is_some() { waiter.new_wake() } else { Wake::never() };
        let busy = waiter.busy(blocker, wake);
        self.finish_acquire(lock, owner, Ok(Answer::Busy(busy)));
    }

    /// Handles a failed acquire request. It may have acquired the lock, so the lock is released before any other
    /// request for it is sent.
    fn on_acquire_failure(&mut self, lock: i64, owner: Owner, error: Error) -> Result<()> {
        let entry = self.locks.get(&lock).filter(|entry| entry.taker == Some(owner));
        let taken =
            entry.and_then(|entry| entry.acquires.get(&owner)).map(|pending| pending.request.key.clone());
        if error.kind() == ErrorKind::Unsupported {
            self.finish_acquire(lock, owner, Err(error.clone()));
            return Err(error);
        }
        if is_read_only(&error) {
            self.retire(error.clone())?;
        }
        match (&self.connection, taken) {
            (Some(_), Some(key)) => {
                let release = |session: Arc<Session>| session.release(lock, key, owner, EntryKind::Held);
                self.send(release, move |worker, reply| {
                    worker.finish_acquire(lock, owner, Err(error));
                    reply.map(drop)
                });
            }
            (Some(_), None) => self.finish_acquire(lock, owner, Err(error)),
            (None, _) => self.finish_acquire(lock, owner, Err(error.maybe())),
        }
        Ok(())
    }

    /// Completes an acquire request, and executes the requests that were deferred behind it. If the caller is gone, its
    /// lock or queue entry is released first.
    fn finish_acquire(&mut self, lock: i64, owner: Owner, answer: Result<Answer>) {
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        let Some(mut pending) = entry.acquires.remove(&owner) else { return };
        if entry.taker == Some(owner) && entry.held.is_none() {
            entry.taker = None;
        }
        // A request that was retried from the queue has left an entry there, so the caller must undo it after any
        // failure.
        let answer = if pending.attempt == Attempt::Retry { answer.map_err(Error::maybe) } else { answer };
        if pending.reply.take().is_some_and(|done| done.send(answer).is_err()) {
            pending.undo();
        }
        for request in pending.deferred {
            self.execute(Command::For(lock, owner, request));
        }
        self.schedule_check(lock);
    }
}

/// Builds the reply to a blocked request that did not join the queue.
fn busy_not_queued(blocker: Blocker) -> Busy {
    let ask_within = blocker
        .ends_in
        .map_or(HEAD_RETRY_DELAY.end, |left| left.clamp(HEAD_RETRY_DELAY.start, HEAD_RETRY_DELAY.end * 2));
    Busy { ahead: None, wake: Wake::never(), ask_within, holder: blocker.holder }
}

fn tokens_went_back() -> Error {
    Error::new(ErrorKind::Internal, "the database's token counter went backward during an open connection")
        .advice("check whether a backup was restored, and correct the server's clock if it is behind")
}

#[cfg(test)]
mod tests {
    use tokio::sync::{mpsc, oneshot};

    use super::*;
    use crate::base::background::Background;
    use crate::base::key::Key;
    use crate::contract::Mode;
    use crate::engine::postgres::Options;
    use crate::engine::postgres::session::Shared;

    /// Returns the result of an acquire request whose reply is handled after the session has ended.
    fn result_without_session(reply: AcquireReply) -> Result<Answer> {
        let options = Options::from_config(tokio_postgres::Config::new());
        let shared = Shared::new(options, &Background::on_this_runtime(1), mpsc::unbounded_channel().0);
        let mut worker = Worker::new(Arc::new(shared), mpsc::unbounded_channel().1, None);
        let key = Key::new("k").unwrap();
        let owner = Owner::from_id(7);
        let ttl = Duration::from_secs(30);
        let request = AcquireRequest::new(key, owner, Mode::Exclusive, ttl).with_join(true);
        let (done, mut answer) = oneshot::channel();
        worker
            .locks
            .entry(1)
            .or_default()
            .acquires
            .insert(owner, PendingAcquire::new(request, Attempt::Join, Some(done)));
        worker.on_acquire_reply(1, owner, reply);
        answer.try_recv().expect("the acquire has ended")
    }

    #[tokio::test]
    async fn a_low_token_completes_its_request_after_the_session_has_ended() {
        assert_eq!(
            result_without_session(AcquireReply::TokenTooLow).unwrap_err().kind(),
            ErrorKind::Unavailable
        );
    }

    #[tokio::test]
    async fn an_acquire_that_fails_after_it_has_joined_may_have_taken_effect() {
        let busy = AcquireReply::Busy(Blocker { ahead: None, ends_in: None, holder: None });
        assert!(result_without_session(busy).unwrap_err().may_have_taken_effect());
    }
}
