//! Renewing holders and refreshing waiters.
//!
//! A renewal does three things concurrently. It keeps the leases alive, checks that each holder's entry still exists,
//! and reads each queue in which the client waits. It also moves an entry to another lease if its lease is retired, too
//! short for a holder, or too long for a waiter.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all, poll_immediate, try_join_all};

use super::wait::WaitFor;
use super::{MAX_BATCH_REQUESTS, Store};
use crate::base::time::{Moment, handoff_ttl};
use crate::contract::{LockEntry, StoreEvent};
use crate::engine::etcd::client::proto::{KeyValue, Op, OpResult, RangeRequest, TxnRequest};
use crate::engine::etcd::client::{Connection, Failure};
use crate::engine::etcd::entries::OwnEntry;
use crate::engine::etcd::leases::{Lease, Place};
use crate::engine::etcd::queue::Queue;
use crate::engine_common::batch::RenewReply;
use crate::engine_common::ordered::Position;

/// Whether a renewal may move entries to other leases.
#[derive(Clone, Copy)]
pub(super) enum Moves {
    Allowed,
    Forbidden,
}

/// An entry that is being renewed.
struct Renewal {
    /// The entry's record just before the requests were sent.
    own: OwnEntry,
    /// The id of the lease that this renewal moves the entry to.
    moves_to: Option<i64>,
}

impl Store {
    /// Returns one reply for each entry, in order.
    pub(super) async fn renew_all(
        &self,
        entries: &[LockEntry],
        moves: Moves,
        connection: &Arc<Connection>,
    ) -> Result<Vec<RenewReply>, Failure> {
        let now = self.background.now();
        let mut renewals = Vec::new();
        let mut entry_ops = Vec::new();
        let mut leases = BTreeMap::new();
        let mut awaited_keys = BTreeSet::new();
        for entry in entries {
            let renewal = self.prepare_renewal(entry, now, moves, connection).await?;
            if let Some(Renewal { own, moves_to }) = &renewal {
                // The lease that an entry is leaving comes first, and needs no keep-alive.
                let needed = own.leases().skip(usize::from(moves_to.is_some()));
                leases.extend(needed.map(|lease| (lease.id, lease.clone())));
                if own.is_read_by_name() {
                    entry_ops.push(match *moves_to {
                        Some(target) => Op::move_entry(&own.name, own.create_revision, own.lease.id, target),
                        None => Op::read(RangeRequest::name(&own.name)),
                    });
                }
                if !own.holds {
                    awaited_keys.insert(own.key.clone());
                }
            }
            renewals.push(renewal);
        }
        let leases = Vec::from_iter(leases.into_values());
        // One read of a queue serves all of this client's waiters in it.
        let queue_ops = awaited_keys.iter().map(|key| self.read_queue_op(key)).collect();
        let ((), entry_results, queue_results) = tokio::try_join!(
            self.keep_alive(&leases, connection),
            execute_in_chunks(entry_ops, connection),
            execute_in_chunks(queue_ops, connection),
        )?;
        let mut entry_results = entry_results.into_iter();
        let mut queue_results = queue_results.into_iter();
        let queues: HashMap<_, _> =
            awaited_keys.iter().map(|key| (key, self.parse_queue(key, queue_results.next()))).collect();
        let replies = entries.iter().zip(renewals).map(|(entry, renewal)| {
            let Some(renewal) = renewal else { return RenewReply::Lost };
            let own = &renewal.own;
            let stored = if own.is_read_by_name() {
                entry_results.next().and_then(OpResult::into_key_value)
            } else {
                None
            };
            let was_found = self.record_read(entry, &renewal, stored);
            let reply = if !own.holds {
                self.waiter_reply(entry, own, &queues[&own.key], now)
            } else if was_found {
                self.holder_reply(entry, now)
            } else {
                RenewReply::Lost
            };
            if matches!(reply, RenewReply::Lost) {
                self.entries.remove(entry.owner);
            }
            reply
        });
        Ok(replies.collect())
    }

    /// Sends keep-alives. If a lease is gone, so are its entries, and their owners get a loss hint.
    pub(super) async fn keep_alive(
        &self,
        leases: &[Arc<Lease>],
        connection: &Arc<Connection>,
    ) -> Result<(), Failure> {
        let keep_alives = leases.iter().map(|lease| async move {
            if !lease.keep_alive(connection).await? && lease.mark_gone() {
                for owner in self.entries.owners_on(lease) {
                    self.events.send(StoreEvent::LossHint(owner));
                }
            }
            Ok(())
        });
        join_all(keep_alives).await.into_iter().collect()
    }

    /// Postpones an entry's expiry, and decides whether it moves. Returns `None` if the owner has no entry.
    async fn prepare_renewal(
        &self,
        entry: &LockEntry,
        now: Moment,
        moves: Moves,
        connection: &Arc<Connection>,
    ) -> Result<Option<Renewal>, Failure> {
        // Postpone the expiry first, so that the client cannot delete the entry within the validity that it will
        // report.
        let own = self.entries.update(entry.owner, |own| {
            let ttl = if own.holds { own.lease.ttl.max(entry.term) } else { handoff_ttl(entry.term) };
            own.expires_at = own.expires_at.max(now + ttl);
            own.clone()
        });
        let Some(own) = own else { return Ok(None) };
        let target = match moves {
            Moves::Allowed => {
                keeping_alive(&own, connection, self.choose_lease(entry, &own, connection)).await?
            }
            Moves::Forbidden => own.lease.clone(),
        };
        Ok(self.entries.update(entry.owner, |own| {
            // The entry may have been admitted in the meantime, and a holder must not move to a waiter's short lease.
            let is_long_enough = !own.holds || target.ttl >= own.lease.ttl;
            let must_move = target.id != own.lease.id && is_long_enough && own.may_move_to(&target);
            if must_move {
                own.begin_move(&target);
            }
            Renewal { own: own.clone(), moves_to: must_move.then_some(target.id) }
        }))
    }

    /// Chooses the lease that an entry should be on.
    ///
    /// A holder needs a lease with the entry's TTL, and never moves to a shorter one. A waiter gets a short lease, so
    /// that the entry of a dead client delays the waiters behind it only briefly.
    async fn choose_lease(
        &self,
        entry: &LockEntry,
        own: &OwnEntry,
        connection: &Arc<Connection>,
    ) -> Result<Place, Failure> {
        let waiter_ttl = handoff_ttl(entry.term);
        let is_suitable = if own.holds {
            own.lease.ttl >= entry.term
        } else {
            own.lease.ttl < waiter_ttl + Duration::from_secs(1)
        };
        if is_suitable && !own.lease.is_retired() {
            return Ok(own.lease.clone());
        }
        let ttl = if own.holds { entry.term.max(own.lease.ttl) } else { waiter_ttl };
        let lease = self.leases.for_ttl(ttl, self.background.now(), connection).await?;
        // The server's minimum TTL may exceed that of a waiter, and a move would then gain nothing.
        if !own.holds && !own.lease.is_retired() && lease.ttl >= own.lease.ttl {
            return Ok(own.lease.clone());
        }
        if lease.id == own.lease.id || own.may_move_to(&lease) {
            return Ok(lease);
        }
        // The entry must not return to this lease, so replace it with a new one.
        lease.retire();
        self.leases.for_ttl(ttl, self.background.now(), connection).await
    }

    /// Records what a renewal found under the entry's name. Returns whether it found this entry, and not a newer one.
    fn record_read(&self, entry: &LockEntry, renewal: &Renewal, stored: Option<KeyValue>) -> bool {
        let own = &renewal.own;
        if renewal.moves_to.is_some() {
            self.entries.update(entry.owner, |current| current.move_answered(own.lease.id));
        }
        let Some(stored) = stored else { return false };
        let is_same_entry = own.create_revision == 0 || stored.create_revision == own.create_revision;
        if is_same_entry {
            self.entries.update(entry.owner, |current| current.observe(&stored));
        }
        is_same_entry
    }

    /// The reply for an entry that was waiting when the renewal started at `sent`.
    fn waiter_reply(&self, entry: &LockEntry, own: &OwnEntry, queue: &Queue, sent: Moment) -> RenewReply {
        match queue.position(&own.name) {
            Position::Gone => RenewReply::Lost,
            Position::Holds => {
                self.entries.update(entry.owner, |own| own.holds = true);
                self.holder_reply(entry, sent)
            }
            Position::Waits(ahead) => {
                let exists = self.entries.update(entry.owner, |own| {
                    own.sent = own.sent.max(sent);
                    !own.is_gone()
                });
                self.start_wait_task(entry.owner, queue.predecessors(&own.name), WaitFor::Deletions);
                if exists == Some(true) {
                    RenewReply::Waits(queue.blocker(Some(ahead)))
                } else {
                    RenewReply::Lost
                }
            }
        }
    }

    /// The reply for a holder whose entry was found by the renewal that started at `sent`.
    fn holder_reply(&self, entry: &LockEntry, sent: Moment) -> RenewReply {
        let reply = self.entries.update(entry.owner, |own| {
            if own.is_gone() {
                RenewReply::Lost
            } else {
                RenewReply::Holds { ttl: own.validity_from(sent, own.lease.ttl), raw: None }
            }
        });
        reply.unwrap_or(RenewReply::Lost)
    }
}

/// Keeps a holder's lease alive if the choice of its next lease needs a round trip. The short lease of a handoff could
/// otherwise expire before the move arrives.
async fn keeping_alive<T>(
    own: &OwnEntry,
    connection: &Arc<Connection>,
    choice: impl Future<Output = T>,
) -> T {
    let mut choice = pin!(choice);
    match poll_immediate(&mut choice).await {
        Some(chosen) => chosen,
        // If the lease is gone, the move finds that out.
        None if own.holds && !own.lease.is_retired() => {
            join(choice, own.lease.keep_alive(connection)).await.0
        }
        None => choice.await,
    }
}

/// Executes operations in concurrent transactions that are small enough for the server. Returns the results in order.
async fn execute_in_chunks(
    operations: Vec<Op>,
    connection: &Arc<Connection>,
) -> Result<Vec<OpResult>, Failure> {
    let mut operations = operations.into_iter();
    let mut chunks = Vec::new();
    while operations.len() > 0 {
        let txn = TxnRequest::all(operations.by_ref().take(MAX_BATCH_REQUESTS).collect());
        chunks.push(async move { connection.send(&txn).await });
    }
    Ok(try_join_all(chunks).await?.into_iter().flat_map(|response| response.responses).collect())
}
