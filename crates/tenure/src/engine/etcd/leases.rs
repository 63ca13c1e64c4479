//! The etcd leases that make this client's entries expire if the client dies.
//!
//! Entries with the same TTL share a lease, so one keep-alive renews many of them. A keep-alive is sent only as part
//! of a request for one of those entries. An idle client therefore sends nothing, and a stalled one loses its locks.
//!
//! # States
//!
//! | state | takes new entries | entered when |
//! | --- | --- | --- |
//! | active | yes, while it has a free [`Place`] | the server grants the lease |
//! | retired | no; its entries move to another lease at their next renewal | it may carry an entry that must expire |
//! | gone | no; its entries are lost | a keep-alive finds that the server no longer has it |
//!
//! A lease never returns to an earlier state. Leases are shared between the request and renewal threads, and their
//! state is atomic.

use std::collections::HashMap;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use super::client::proto::{GrantRequest, KeepAliveRequest};
use super::client::{Connection, Failure};
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::contract::interest::{AttemptKind, Interest};

/// For each put, current servers check the user's permission for every key that is already on its lease, and all other
/// writes wait meanwhile.
const MAX_ENTRIES_PER_LEASE: usize = 100;

/// An etcd lease.
#[derive(Debug)]
pub(super) struct Lease {
    pub(super) id: i64,
    /// The granted TTL, which is a whole number of seconds and at least the server's minimum.
    pub(super) ttl: Duration,
    valid_until: AtomicU64,
    places_taken: AtomicUsize,
    retired: AtomicBool,
    gone: AtomicBool,
    /// The latest [turn](Lease::keep_alive_turn), and when it began.
    turn: Mutex<(Moment, Arc<tokio::sync::Mutex<()>>)>,
}

impl Lease {
    /// Requests a new lease. If the response is lost, the lease has no entries and expires by itself.
    pub(super) async fn grant(seconds: u64, connection: &Arc<Connection>) -> Result<Lease, Failure> {
        let sent = connection.background.now();
        let reply = connection.send(&GrantRequest { ttl: i64::try_from(seconds).unwrap_or(i64::MAX) }).await;
        let reply =
            reply.map_err(|failure| if failure.is_full() { failure.without_effect() } else { failure })?;
        let lease = Lease {
            id: reply.id,
            ttl: from_seconds(reply.ttl),
            valid_until: AtomicU64::default(),
            places_taken: AtomicUsize::default(),
            retired: AtomicBool::default(),
            gone: AtomicBool::default(),
            turn: Mutex::default(),
        };
        lease.extend_validity(sent, reply.ttl);
        Ok(lease)
    }

    /// The earliest time at which the lease can expire: its TTL, counted from when the last successful request was
    /// sent.
    pub(super) fn valid_until(&self) -> Moment {
        Moment::from_nanos(self.valid_until.load(Ordering::Acquire))
    }

    fn extend_validity(&self, sent: Moment, seconds: i64) {
        let until = sent + from_seconds(seconds);
        self.valid_until.fetch_max(until.as_nanos(), Ordering::AcqRel);
    }

    pub(super) fn is_gone(&self) -> bool {
        self.gone.load(Ordering::Acquire)
    }

    /// Records that the server no longer has the lease. Returns true for the first caller only.
    pub(super) fn mark_gone(&self) -> bool {
        self.retire();
        !self.gone.swap(true, Ordering::AcqRel)
    }

    fn is_active_at(&self, now: Moment) -> bool {
        !self.is_retired() && now < self.valid_until()
    }

    pub(super) fn is_retired(&self) -> bool {
        self.retired.load(Ordering::Acquire)
    }

    /// Lets the lease expire once its known entries have moved to another one.
    ///
    /// An acquire request with an unknown outcome may still attach an entry to the lease. That entry would block its
    /// lock for as long as the lease is kept alive for other entries.
    pub(super) fn retire(&self) {
        self.retired.store(true, Ordering::Release);
    }

    /// The age up to which a keep-alive is so recent that another would gain almost nothing.
    fn max_keep_alive_age(&self) -> Duration {
        (self.ttl / 30).min(Duration::from_secs(1))
    }

    /// Sends a keep-alive unless a recent one has succeeded. Returns whether the lease still exists.
    ///
    /// First attempts of renewals share a recent keep-alive that is in flight, because a slow cluster would otherwise
    /// get one for each entry. Other callers send their own, because that one's connection may be hung.
    pub(super) async fn keep_alive(&self, connection: &Arc<Connection>) -> Result<bool, Failure> {
        let asked = connection.background.now();
        let is_settled =
            || self.is_gone() || self.valid_until() > asked + (self.ttl - self.max_keep_alive_age());
        if is_settled() {
            return Ok(!self.is_gone());
        }
        let is_first_attempt = Interest::current().kind() == Some(AttemptKind::First);
        let turn = if is_first_attempt { self.keep_alive_turn(asked) } else { Arc::default() };
        let _turn = turn.lock().await;
        if is_settled() {
            return Ok(!self.is_gone());
        }
        let sent = connection.background.now();
        match connection.send(&KeepAliveRequest { id: self.id }).await?.ttl {
            seconds @ 1.. => {
                self.extend_validity(sent, seconds);
                Ok(true)
            }
            _ => Ok(false),
        }
    }

    /// Returns a mutex that is shared by the renewals that one keep-alive can serve.
    fn keep_alive_turn(&self, now: Moment) -> Arc<tokio::sync::Mutex<()>> {
        let (since, turn) = &mut *self.turn.lock();
        if now.since(*since) >= self.max_keep_alive_age() {
            *since = now;
            *turn = Arc::default();
        }
        turn.clone()
    }
}

/// The place of one entry on a lease. It is free again when its last clone is dropped.
#[derive(Clone, Debug)]
pub(super) struct Place(Arc<TakenPlace>);

#[derive(Debug)]
struct TakenPlace(Arc<Lease>);

impl Place {
    fn take(lease: &Arc<Lease>) -> Place {
        lease.places_taken.fetch_add(1, Ordering::AcqRel);
        Place(Arc::new(TakenPlace(lease.clone())))
    }
}

impl Deref for Place {
    type Target = Arc<Lease>;

    fn deref(&self) -> &Arc<Lease> {
        &self.0.0
    }
}

impl Drop for TakenPlace {
    fn drop(&mut self) {
        self.0.places_taken.fetch_sub(1, Ordering::AcqRel);
    }
}

/// The leases for each TTL in seconds, in the order of their grants.
#[derive(Default)]
pub(super) struct Leases(Mutex<HashMap<u64, Vec<Arc<Lease>>>>);

impl Leases {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Vec<Arc<Lease>>>> {
        self.0.lock()
    }

    /// Returns a place on an active lease for an entry with this TTL. It renews or replaces a lease that has less than
    /// two thirds of its TTL left at `now`, which all requests of a batch share.
    pub(super) async fn for_ttl(
        &self,
        ttl: Duration,
        now: Moment,
        connection: &Arc<Connection>,
    ) -> Result<Place, Failure> {
        let seconds = ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0);
        if let Some(place) = self.take_free_place(seconds, now) {
            if place.valid_until().since(now) >= place.ttl / 3 * 2 || place.keep_alive(connection).await? {
                return Ok(place);
            }
            place.retire();
        }
        let lease = Arc::new(Lease::grant(seconds, connection).await?);
        let place = Place::take(&lease);
        let mut by_ttl = self.lock();
        let leases = by_ttl.entry(seconds).or_default();
        leases.retain(|lease| lease.is_active_at(now));
        leases.push(lease);
        Ok(place)
    }

    /// The newest lease is preferred, so that a contended key keeps its entry's name, and older leases can run out.
    fn take_free_place(&self, seconds: u64, now: Moment) -> Option<Place> {
        let has_room = |lease: &&Arc<Lease>| {
            lease.places_taken.load(Ordering::Acquire) < MAX_ENTRIES_PER_LEASE && lease.is_active_at(now)
        };
        self.lock().get(&seconds)?.iter().rfind(has_room).map(Place::take)
    }
}

fn from_seconds(seconds: i64) -> Duration {
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}
