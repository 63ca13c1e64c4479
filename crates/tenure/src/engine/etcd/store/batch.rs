//! Executes a batch of acquire and release requests as one transaction, with one operation for each request.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use super::release::Deletion;
use super::{LOG_TARGET, Store};
use crate::base::error::{Error, Result};
use crate::base::key::Owner;
use crate::base::time::Moment;
use crate::contract::{AcquireRequest, LockEntry, StoreEvent};
use crate::engine::etcd::client::Failure;
use crate::engine::etcd::client::proto::{Op, OpResult, RangeRequest, TxnRequest, TxnResponse};
use crate::engine::etcd::entries::OwnEntry;
use crate::engine::etcd::leases::{Lease, Place};
use crate::engine::etcd::queue::Queue;
use crate::engine_common::batch::{Reply, Request};

/// The total size of the values in a batch. Each value is sent twice, and the server accepts 1.5 MiB by default.
const MAX_BATCH_VALUE_BYTES: usize = 512 << 10;

/// What the transaction does for one request of a batch.
pub(super) enum Planned<'a> {
    Acquire(&'a AcquireRequest, OwnEntry),
    Release(&'a LockEntry, OwnEntry),
    /// Checks whether an owner without a local record has an entry. Usually it has none, because acquire requests that
    /// were never sent are released too.
    FindEntry {
        lock_entry: &'a LockEntry,
        /// Whether the request uses the read of the previous request, and has no operation of its own.
        shares_read: bool,
    },
    /// The request is not part of the transaction, and must be sent alone.
    Alone,
    /// The request is not part of the transaction, because the store granted no lease for it.
    Rejected(Error),
}

/// The form in which a batch was executed.
enum Executed {
    /// Every request was [uncontended](super::uncontended).
    Flat {
        revision: i64,
    },
    Nested(TxnResponse),
}

/// The place on a lease for each acquire request, or the error with which a full store has rejected a new lease.
type PlacesByOwner = HashMap<Owner, Result<Place>>;

impl Store {
    /// Executes `requests` in one transaction, and returns one reply for each.
    pub(super) async fn execute_batch(&self, requests: &[Request]) -> Result<Vec<Reply>> {
        let now = self.background.now();
        let places = self.places_for(requests, now).await?;
        let planned = self.plan(requests, &places, now);
        if planned.iter().all(|planned| matches!(planned, Planned::Alone | Planned::Rejected(_))) {
            return Ok(self.read_replies(planned, TxnResponse::default()));
        }
        let leases: BTreeMap<i64, Arc<Lease>> =
            places.into_values().flatten().map(|place| (place.id, Arc::clone(&place))).collect();
        let leases = Vec::from_iter(leases.into_values());
        let (response, kept_alive) =
            tokio::join!(self.send_batch(requests, &planned), self.keep_alive(&leases, &self.requests));
        if let Err(failure) = kept_alive {
            // The validity that earlier keep-alives have established still holds.
            tracing::debug!(target: LOG_TARGET, error = %Error::from(failure), "an etcd lease keep-alive failed");
        }
        match response {
            Ok(Executed::Flat { revision }) => Ok(self.flat_replies(planned, revision)),
            Ok(Executed::Nested(response)) => Ok(self.read_replies(planned, response)),
            // A full store rejects the whole batch because of its acquire requests. The releases can succeed alone.
            Err(failure) if failure.is_full() => {
                let error = self.handle_failure(failure, &planned, &leases);
                let reply = |planned: &Planned<'_>| match planned {
                    Planned::Acquire(..) => Reply::Refused(error.clone()),
                    _ => Reply::Alone,
                };
                Ok(planned.iter().map(reply).collect())
            }
            Err(failure) => Err(self.handle_failure(failure, &planned, &leases)),
        }
    }

    async fn send_batch(&self, requests: &[Request], planned: &[Planned<'_>]) -> Result<Executed, Failure> {
        if let Some(flat) = self.flat_txn(requests, planned) {
            let response = self.requests.send(&flat).await?;
            if response.succeeded {
                return Ok(Executed::Flat { revision: response.header.map_or(0, |header| header.revision) });
            }
            self.uncontended.record(false);
            for request in requests {
                if let Request::Acquire(acquire) = request {
                    self.events.send(StoreEvent::StepAnswered(acquire.owner));
                }
            }
        }
        let response = self.requests.send(&self.nested_txn(requests, planned)).await?;
        let has_succeeded = |result: &OpResult| result.txn.as_ref().is_none_or(|txn| txn.succeeded);
        self.uncontended.record(response.responses.iter().all(has_succeeded));
        Ok(Executed::Nested(response))
    }

    /// The transaction with one operation for each request that needs one.
    fn nested_txn(&self, requests: &[Request], planned: &[Planned<'_>]) -> TxnRequest {
        let operations = planned.iter().enumerate().filter_map(|(index, planned)| match planned {
            Planned::Acquire(request, own) => Some(self.acquire_op(request, own)),
            Planned::Release(_, own) => {
                // A transaction must not write an entry twice, and another request for the same key might notify or
                // delete the same successor.
                let deletion = if is_only_request_for_key(requests, index) {
                    Deletion::with_successors(own)
                } else {
                    Deletion::without_successors(own)
                };
                Some(Op::nested(self.deletion_txn(deletion)))
            }
            Planned::FindEntry { lock_entry, shares_read: false } => Some(self.find_entry_op(lock_entry)),
            Planned::FindEntry { shares_read: true, .. } | Planned::Alone | Planned::Rejected(_) => None,
        });
        // Older servers do not check permissions inside nested transactions, so they would grant a lock that can be
        // neither renewed nor released. They do check the failure branch, although it is never taken.
        let permission_checks = planned.iter().filter_map(|planned| match planned {
            Planned::Acquire(_, own) => Some(Op::read_and_delete(&own.name)),
            _ => None,
        });
        TxnRequest::conditional(Vec::new(), operations.collect(), permission_checks.collect())
    }

    /// Obtains a place for each acquire request. A full store fails only the requests that need a new lease.
    async fn places_for(&self, requests: &[Request], now: Moment) -> Result<PlacesByOwner, Failure> {
        let mut places = HashMap::new();
        let mut rejected_ttls = HashMap::<Duration, Error>::new();
        for request in requests {
            let Request::Acquire(AcquireRequest { ttl, owner, .. }) = request else { continue };
            let place = match rejected_ttls.get(ttl) {
                Some(error) => Err(error.clone()),
                None => {
                    match self.events.step(*owner, self.leases.for_ttl(*ttl, now, &self.requests)).await {
                        Err(failure) if failure.is_full() => {
                            Err(rejected_ttls.entry(*ttl).or_insert(failure.into()).clone())
                        }
                        granted => Ok(granted?),
                    }
                }
            };
            places.insert(*owner, place);
        }
        Ok(places)
    }

    /// Returns what is done for each request. Records the new entries.
    fn plan<'a>(&self, requests: &'a [Request], places: &PlacesByOwner, now: Moment) -> Vec<Planned<'a>> {
        let mut planned = Vec::new();
        let mut free_bytes = MAX_BATCH_VALUE_BYTES;
        for request in requests {
            planned.push(match request {
                Request::Acquire(acquire) if acquire.value.len() > free_bytes => Planned::Alone,
                // An owner must not get a second entry.
                Request::Acquire(acquire) if self.entries.get(acquire.owner).is_some() => Planned::Alone,
                Request::Acquire(acquire) => match &places[&acquire.owner] {
                    Ok(lease) => {
                        free_bytes -= acquire.value.len();
                        Planned::Acquire(acquire, self.record_entry(acquire, lease.clone(), now))
                    }
                    Err(error) => Planned::Rejected(error.clone()),
                },
                Request::Release(lock_entry) => match self.entries.get(lock_entry.owner) {
                    Some(own) => Planned::Release(lock_entry, own),
                    None => {
                        let shares_read = matches!(
                            planned.last(),
                            Some(Planned::FindEntry { lock_entry: previous, .. })
                                if previous.key == lock_entry.key && previous.raw == lock_entry.raw
                        );
                        Planned::FindEntry { lock_entry, shares_read }
                    }
                },
            });
        }
        planned
    }

    /// The read that finds an entry's entry. If the token is known, filtering by that create revision keeps other keys
    /// out of the response.
    fn find_entry_op(&self, lock_entry: &LockEntry) -> Op {
        let revision = lock_entry.raw.and_then(|raw| i64::try_from(raw).ok()).unwrap_or(0);
        let queue = RangeRequest::directory(&self.directory(&lock_entry.key));
        Op::read(RangeRequest { min_create_revision: revision, max_create_revision: revision, ..queue })
    }

    /// Matches the results of a transaction with its plan, and updates the records of the entries.
    fn read_replies(&self, planned: Vec<Planned<'_>>, response: TxnResponse) -> Vec<Reply> {
        let revision = response.header.map_or(0, |header| header.revision);
        let mut results = response.responses.into_iter();
        let mut last_read: Option<Queue> = None;
        let reply = |planned| match planned {
            Planned::Alone => Reply::Alone,
            Planned::Rejected(error) => Reply::Refused(error),
            Planned::Acquire(request, own) => {
                let txn = results.next().and_then(|result| result.txn);
                txn.and_then(|txn| self.acquire_reply(request, &own, revision, txn))
                    .unwrap_or_else(|| self.undecided_reply(request))
            }
            Planned::Release(lock_entry, own) => {
                self.entries.remove(lock_entry.owner);
                let txn = results.next().and_then(|result| result.txn).unwrap_or_default();
                Reply::Released(self.finish_deletion(Deletion::without_successors(&own), txn))
            }
            Planned::FindEntry { lock_entry, shares_read } => {
                if !shares_read {
                    last_read = Some(self.parse_queue(&lock_entry.key, results.next()));
                }
                let exists =
                    last_read.as_ref().is_some_and(|queue| queue.entry_of(lock_entry.owner).is_some());
                if exists { Reply::Alone } else { Reply::Released(false) }
            }
        };
        planned.into_iter().map(reply).collect()
    }

    /// The reply to an acquire request that the transaction did not decide. If it has left an entry, that entry expires
    /// after one TTL unless the request is completed.
    pub(super) fn undecided_reply(&self, request: &AcquireRequest) -> Reply {
        let expires_at = self.background.now() + request.ttl;
        match self.entries.update(request.owner, |own| own.expires_at = expires_at) {
            Some(()) => Reply::Unfinished,
            None => Reply::Alone,
        }
    }

    /// Updates the entries and leases of a transaction that has failed.
    pub(super) fn handle_failure(
        &self,
        failure: Failure,
        planned: &[Planned<'_>],
        leases: &[Arc<Lease>],
    ) -> Error {
        // The server does not say which lease is gone, so all of them are replaced before the requests are retried.
        if failure.may_arrive_late() || failure.is_lease_gone() {
            leases.iter().for_each(|lease| lease.retire());
        }
        for planned in planned {
            match planned {
                Planned::Acquire(request, own) if failure.may_have_taken_effect => {
                    self.entries.update(request.owner, |current| current.expires_at = own.sent + request.ttl);
                }
                Planned::Acquire(request, _) => {
                    self.entries.remove(request.owner);
                }
                Planned::Release(_, own) => own.guard_against_late_write(&failure),
                Planned::FindEntry { .. } | Planned::Alone | Planned::Rejected(_) => {}
            }
        }
        failure.into()
    }
}

/// Whether no other request has the same key. A batch is sorted by key, so it is enough to check the neighbors.
fn is_only_request_for_key(requests: &[Request], index: usize) -> bool {
    let key = requests[index].key();
    let neighbors = [requests.get(index.wrapping_sub(1)), requests.get(index + 1)];
    neighbors.into_iter().flatten().all(|other| other.key() != key)
}
