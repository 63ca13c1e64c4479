//! A cheaper transaction for a batch in which no request meets another client.
//!
//! The general form has one nested transaction for each request. The flat form makes all their comparisons at the top
//! level, which costs the server a quarter to a half less. If any comparison fails, it changes nothing, and the batch
//! is sent again in the general form. That wastes a round trip, so the flat form is tried only after a series of
//! batches for which it would have succeeded.

use std::sync::atomic::{AtomicU32, Ordering};

use super::Store;
use super::batch::Planned;
use crate::engine::etcd::client::proto::{Compare, Op, TxnRequest};
use crate::engine_common::batch::{Reply, Request};

/// A smaller batch saves too little to risk a second round trip.
const MIN_REQUESTS: usize = 8;
/// The number of consecutive uncontended batches after which the flat form is tried.
const MIN_STREAK: u32 = 8;

/// Counts the most recent batches that were uncontended. It only selects a form, so races are harmless.
#[derive(Default)]
pub(super) struct Streak(AtomicU32);

impl Streak {
    pub(super) fn record(&self, was_uncontended: bool) {
        let length = if was_uncontended { self.0.load(Ordering::Relaxed).saturating_add(1) } else { 0 };
        self.0.store(length, Ordering::Relaxed);
    }
}

impl Store {
    /// The flat transaction for a batch, if there is one and it is likely to succeed.
    pub(super) fn flat_txn(&self, requests: &[Request], planned: &[Planned<'_>]) -> Option<TxnRequest> {
        if planned.len() < MIN_REQUESTS || self.uncontended.0.load(Ordering::Relaxed) < MIN_STREAK {
            return None;
        }
        // A second request for a key would depend on the first one.
        if requests.windows(2).any(|pair| pair[0].key() == pair[1].key()) {
            return None;
        }
        let parts = planned.iter().map(|planned| match planned {
            // An entry has a listener if the key was busy recently.
            Planned::Acquire(request, own) if !own.has_listener => {
                let put = Op::put(&own.name, own.stored_value(&request.value), own.lease.id);
                Some((Compare::empty(&self.directory(&request.key)), put))
            }
            // An entry that was created in an empty queue notifies nobody.
            Planned::Release(_, own) if own.queue_was_empty => {
                Some((Compare::same_entry(&own.name, own.create_revision), Op::delete(&own.name)))
            }
            _ => None,
        });
        let (comparisons, writes) = parts.collect::<Option<(Vec<_>, Vec<_>)>>()?;
        Some(TxnRequest::conditional(comparisons, writes, Vec::new()))
    }

    /// The replies to a batch whose flat transaction has succeeded at `revision`.
    pub(super) fn flat_replies(&self, planned: Vec<Planned<'_>>, revision: i64) -> Vec<Reply> {
        let reply = |planned| match planned {
            Planned::Acquire(request, own) => self
                .grant_in_empty_queue(request, &own, revision)
                .unwrap_or_else(|| self.undecided_reply(request)),
            Planned::Release(entry, _) => {
                self.entries.remove(entry.owner);
                Reply::Released(true)
            }
            Planned::FindEntry { .. } | Planned::Alone | Planned::Rejected(_) => Reply::Alone,
        };
        planned.into_iter().map(reply).collect()
    }
}
