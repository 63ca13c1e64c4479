//! Acquiring a lock, or joining its queue.
//!
//! Most requests are decided by one operation in a batch, [`Store::acquire_op`]. The others are completed alone, in
//! several steps: a repeated request of an owner that has an entry, a non-blocking attempt that found only compatible
//! holders, and a request whose position the batch's limited read did not show.

use std::collections::BTreeMap;
use std::time::Duration;

use super::batch::Planned;
use super::wait::WaitFor;
use super::{QUEUE_READ_LIMIT, Store};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::time::{Moment, handoff_ttl, since_1970};
use crate::contract::{AcquireRequest, Grant, Mode};
use crate::engine::etcd::client::Failure;
use crate::engine::etcd::client::proto::{Compare, Op, RangeRequest, TxnRequest, TxnResponse};
use crate::engine::etcd::entries::OwnEntry;
use crate::engine::etcd::leases::{Lease, Place};
use crate::engine::etcd::names::{self, Entry};
use crate::engine::etcd::queue::Queue;
use crate::engine::etcd::{ENGINE, MAX_WAITERS};
use crate::engine_common::batch::{Blocker, Reply, Request};
use crate::engine_common::ordered::Position;
use crate::engine_common::queue_limit::queue_full;

/// How often a request is attempted alone while other clients keep changing the queue.
const MAX_ATTEMPTS: usize = 16;

impl Store {
    /// Records a new entry before it is sent, so that it can be deleted even if the response is lost.
    pub(super) fn record_entry(&self, request: &AcquireRequest, lease: Place, sent: Moment) -> OwnEntry {
        let (name, header) = self.reserve_name(request, &lease);
        let has_listener =
            request.join && request.mode == Mode::Exclusive && self.listeners.is_listening(&name);
        let own = OwnEntry {
            key: request.key.clone(),
            name,
            header,
            mode: request.mode,
            lease,
            pending_leases: Vec::new(),
            unanswered_moves: BTreeMap::new(),
            mod_revision: 0,
            create_revision: 0,
            ttl: request.ttl,
            has_listener,
            successors: Vec::new(),
            queue_was_empty: false,
            holds: false,
            sent,
            // The entry must not expire before the response arrives: its deletion could overtake its creation.
            expires_at: sent + Duration::MAX,
            wait_task: None,
        };
        self.entries.insert(request.owner, own.clone());
        own
    }

    /// Reserves a name for a new entry. Returns the name, and the header of the entry's value.
    fn reserve_name(&self, request: &AcquireRequest, lease: &Lease) -> (Vec<u8>, Vec<u8>) {
        let directory = self.directory(&request.key);
        // The wall clock is used for display only.
        let since = u64::try_from(since_1970().as_millis()).unwrap_or(0);
        if request.value.is_empty() {
            let candidate =
                |number| names::reusable_name(&directory, lease.id, number, request.mode, &self.identity);
            return (
                self.entries.reserve_name(request.owner, candidate),
                names::header(request.owner, since),
            );
        }
        let candidate = |number| {
            let since = since + u64::from(number);
            names::unique_name(&directory, lease.id, request.owner, request.mode, since, &self.identity)
        };
        (self.entries.reserve_name(request.owner, candidate), Vec::new())
    }

    /// The operation that creates the entry if the queue is empty. Otherwise it joins the queue and reads it, or, for a
    /// non-blocking attempt, only reads it.
    pub(super) fn acquire_op(&self, request: &AcquireRequest, own: &OwnEntry) -> Op {
        let directory = self.directory(&request.key);
        let put = Op::put(&own.name, own.stored_value(&request.value), own.lease.id);
        let read = Op::read(match request.mode {
            Mode::Shared => RangeRequest::directory(&directory),
            Mode::Exclusive => RangeRequest::oldest(QUEUE_READ_LIMIT, &directory),
            Mode::Permits { of, .. } => RangeRequest::oldest(QUEUE_READ_LIMIT + i64::from(of), &directory),
        });
        Op::nested(if !request.join {
            TxnRequest::conditional(vec![Compare::empty(&directory)], vec![put], vec![read])
        } else if own.has_listener {
            // This client waited for the key recently, so it is probably busy. The comparison would cost as much as the
            // read.
            TxnRequest::all(vec![put, read])
        } else {
            TxnRequest::conditional(vec![Compare::empty(&directory)], vec![put.clone()], vec![put, read])
        })
    }

    /// Interprets the result of an [`acquire_op`](Store::acquire_op) that was executed at `revision`. Returns `None` if
    /// the request must be completed alone.
    pub(super) fn acquire_reply(
        &self,
        request: &AcquireRequest,
        own: &OwnEntry,
        revision: i64,
        mut txn: TxnResponse,
    ) -> Option<Reply> {
        let queue_was_empty = txn.succeeded && txn.responses.len() == 1;
        if queue_was_empty {
            return self.grant_in_empty_queue(request, own, revision);
        }
        let queue = self.parse_queue(&request.key, txn.responses.pop());
        if request.join {
            let position = queue.position_of_newest(&own.name);
            return self.reply_for_position(request, &own.name, revision, position, &queue, own.sent);
        }
        self.entries.remove(request.owner);
        match queue.order.admits(request.mode) {
            Err(error) => Some(Reply::Refused(error)),
            // The directory contains only compatible holders, or keys that are not entries of this lock.
            Ok(true) => None,
            Ok(false) => Some(Reply::Busy(queue.blocker(None))),
        }
    }

    /// Records that an entry was created in an empty queue at `revision`, and so holds the lock.
    pub(super) fn grant_in_empty_queue(
        &self,
        request: &AcquireRequest,
        own: &OwnEntry,
        revision: i64,
    ) -> Option<Reply> {
        self.entries.update(request.owner, |own| own.queue_was_empty = true);
        self.record_grant(request, revision, own.sent)
    }

    /// Records that the owner's entry holds the lock. Returns `None` if its record has been removed in the meantime.
    fn record_grant(&self, request: &AcquireRequest, create_revision: i64, sent: Moment) -> Option<Reply> {
        let (is_new, validity) = self.entries.update(request.owner, |own| {
            own.create_revision = create_revision;
            let is_new = !own.holds;
            own.holds = true;
            if is_new {
                own.expires_at = sent + request.ttl;
            }
            (is_new, own.validity_from(sent, request.ttl))
        })?;
        Some(Reply::Granted(Grant {
            made: is_new,
            ..Grant::new(u64::try_from(create_revision).ok()?, validity)
        }))
    }

    /// Records the position of the owner's entry, and starts waiting if necessary. Returns `None` if the entry is gone,
    /// its mode conflicts with the queue's, or the queue is full.
    fn reply_for_position(
        &self,
        request: &AcquireRequest,
        name: &[u8],
        create_revision: i64,
        position: Position,
        queue: &Queue,
        sent: Moment,
    ) -> Option<Reply> {
        self.entries.update(request.owner, |own| own.create_revision = create_revision)?;
        queue.order.check_mode(request.mode, queue.index_of(name)).ok()?;
        match position {
            Position::Holds => self.record_grant(request, create_revision, sent),
            Position::Waits(ahead) if ahead < MAX_WAITERS => {
                self.entries.update(request.owner, |own| {
                    // A notification may have overtaken this response and handed the lock over already.
                    if !own.holds {
                        own.sent = own.sent.max(sent);
                        own.expires_at = sent + handoff_ttl(request.ttl);
                    }
                });
                if request.mode == Mode::Exclusive {
                    self.start_listener(name);
                }
                let predecessors = queue.predecessors(name);
                let has_listener = self.entries.get(request.owner).is_some_and(|own| own.has_listener);
                // With a single predecessor the queue may be quiet, and then a watch is as fast as a notification.
                let expects_notification = has_listener
                    && predecessors.len() > 1
                    && predecessors.iter().all(Entry::uses_notifications);
                let wait_for = if expects_notification { WaitFor::Notification } else { WaitFor::Deletions };
                self.start_wait_task(request.owner, predecessors, wait_for);
                Some(Reply::Busy(queue.blocker(Some(ahead))))
            }
            Position::Waits(_) | Position::Gone => None,
        }
    }

    /// Executes an acquire request outside a batch.
    pub(super) async fn acquire_alone(&self, request: &AcquireRequest) -> Result<Reply> {
        let had_entry = self.entries.get(request.owner).is_some();
        self.acquire_in_steps(request).await.map_err(|error| {
            // A step that failed without effect may have followed one that created the entry.
            if !had_entry && self.entries.get(request.owner).is_some() { error.maybe() } else { error }
        })
    }

    async fn acquire_in_steps(&self, request: &AcquireRequest) -> Result<Reply> {
        for _ in 0..MAX_ATTEMPTS {
            let reply = match self.entries.get(request.owner) {
                Some(own) => self.acquire_with_entry(request, &own).await?,
                None if request.join => self.execute_batch(&[Request::Acquire(request.clone())]).await?.pop(),
                None => self.try_acquire(request).await?,
            };
            match reply {
                None | Some(Reply::Alone | Reply::Unfinished) => {}
                Some(reply) => return Ok(reply),
            }
        }
        let what = "the lock was not acquired, because the keys below it kept changing";
        Err(Error::new(ErrorKind::Unavailable, what).advice("try again, or wait for the lock").inconclusive())
    }

    /// Makes a non-blocking attempt by compare-and-swap. It reads the queue, and creates the entry only if the queue
    /// admits it and nothing has been added since. Returns `None` if the attempt must be repeated.
    async fn try_acquire(&self, request: &AcquireRequest) -> Result<Option<Reply>> {
        let now = self.background.now();
        let directory = self.directory(&request.key);
        let queue = self.read_queue(&request.key, RangeRequest::directory(&directory)).await?;
        if !queue.order.admits(request.mode)? {
            return Ok(Some(Reply::Busy(queue.blocker(None))));
        }
        let lease = self.leases.for_ttl(request.ttl, self.background.now(), &self.requests).await?;
        let own = self.record_entry(request, lease.clone(), now);
        let put = Op::put(&own.name, own.stored_value(&request.value), lease.id);
        let read_back = Op::read(RangeRequest::name(&own.name));
        let nothing_added = Compare::nothing_created_after(&directory, queue.revision);
        let txn = TxnRequest::conditional(vec![nothing_added], vec![put, read_back], Vec::new());
        match self.requests.send(&txn).await {
            Ok(txn) if txn.succeeded => {
                // The read returns only the new entry. The older entries are already known to admit it.
                let queue = self.parse_queue(&request.key, txn.responses.into_iter().last());
                Ok(queue
                    .create_revision(&own.name)
                    .and_then(|revision| self.record_grant(request, revision, now)))
            }
            Ok(_) => {
                self.entries.remove(request.owner);
                Ok(None)
            }
            Err(failure) => Err(self.handle_failure(
                failure,
                &[Planned::Acquire(request, own)],
                std::slice::from_ref(&*lease),
            )),
        }
    }

    /// Changes the value of an entry that holds the lock. It never creates an entry.
    pub(super) async fn update_entry(&self, request: &AcquireRequest) -> Result<Reply> {
        let reply = match self.entries.get(request.owner) {
            Some(own) => self.acquire_with_entry(request, &own).await?,
            None => None,
        };
        Ok(reply.unwrap_or_else(|| Reply::Busy(Blocker::default())))
    }

    /// Handles a request of an owner that already has an entry. The entry's value changes, but its lease and position
    /// do not. Returns `None` if the entry is gone.
    async fn acquire_with_entry(&self, request: &AcquireRequest, own: &OwnEntry) -> Result<Option<Reply>> {
        if own.mode != request.mode {
            let what = format!("{ENGINE} cannot change the mode of a lock that is held");
            let error = Error::new(ErrorKind::Unsupported, what);
            return Ok(Some(Reply::Refused(error.advice("release it, and acquire it in the other mode"))));
        }
        let now = self.background.now();
        let Some(queue) = self.update_value(request, own).await? else {
            self.entries.remove(request.owner);
            return Ok(None);
        };
        let create_revision = queue.create_revision(&own.name).unwrap_or(own.create_revision);
        let position = queue.position(&own.name);
        if let Some(reply) =
            self.reply_for_position(request, &own.name, create_revision, position, &queue, now)
        {
            return Ok(Some(reply));
        }
        if self.entries.get(request.owner).is_none() {
            // The entry has expired in the meantime.
            return Ok(None);
        }
        // The entry's mode conflicts with the queue's, or the queue is full.
        self.release_alone(&request.lock_entry()).await?;
        if let Err(error) = queue.order.check_mode(request.mode, queue.index_of(&own.name)) {
            return Ok(Some(Reply::Refused(error)));
        }
        Ok(Some(Reply::Refused(queue_full(MAX_WAITERS))))
    }

    /// Stores the request's value in its entry, and reads the whole queue. Returns `None` if the entry is gone.
    async fn update_value(&self, request: &AcquireRequest, own: &OwnEntry) -> Result<Option<Queue>, Failure> {
        let update = Op::set_value(&own.name, own.stored_value(&request.value));
        let same_entry = Compare::same_entry(&own.name, own.create_revision);
        let read = self.read_queue_op(&request.key);
        let txn = TxnRequest::conditional(vec![same_entry], vec![update, read], Vec::new());
        match self.requests.send(&txn).await {
            Ok(mut txn) => Ok(txn.succeeded.then(|| self.parse_queue(&request.key, txn.responses.pop()))),
            // A full store rejects the write, but the entry usually has this value already.
            Err(failure) if failure.is_full() => {
                let queue = self.scan_queue(&request.key).await?;
                let Some(index) = queue.index_of(&own.name) else { return Ok(None) };
                if queue.order.entries[index].value == request.value { Ok(Some(queue)) } else { Err(failure) }
            }
            Err(failure) => {
                own.guard_against_late_write(&failure);
                Err(failure)
            }
        }
    }
}
