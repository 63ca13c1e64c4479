//! Extracts the leases from a history, each with the interval in which it counts as held.

use std::collections::HashMap;

use tenure::Key;
use tenure::engine::{Mode, Moment, Owner};

use super::history::{Attempt, History, LeaseId, What};

/// One task's lease, as the history shows it.
#[derive(Clone, Debug)]
pub struct Lease {
    /// The lease's ID.
    pub id: LeaseId,
    /// The client that holds the lease.
    pub client: u32,
    /// The key.
    pub key: Key,
    /// The mode in which the key is held.
    pub mode: Mode,
    /// The acquisition it belongs to.
    pub owner: Owner,
    /// The fencing token.
    pub token: u64,
    /// The index of the event that began the attempt.
    pub asked_at: usize,
    /// The index of the event that granted the lease, or that began the conversion that produced it.
    pub acquired_at: usize,
    /// When it was granted.
    pub acquired: Moment,
    /// The last validity that was stated.
    pub valid_until: Moment,
    /// When the holder was notified of the loss.
    pub told: Option<Moment>,
    /// When the holder began to release it.
    pub given_back: Option<Moment>,
}

impl Lease {
    /// Returns when the lease stops counting as held: at its release, its reported loss, or the end of its
    /// stated validity.
    #[must_use]
    pub fn end(&self) -> Moment {
        [self.told, self.given_back].into_iter().flatten().fold(self.valid_until, Moment::min)
    }
}

/// Returns all leases of a history, in the order in which they were granted.
#[must_use]
pub fn leases(history: &History) -> Vec<Lease> {
    let mut attempts: HashMap<Attempt, (usize, Mode)> = HashMap::new();
    // The start of each conversion, from which the resulting lease counts as held.
    let mut converted: HashMap<Attempt, (usize, Moment)> = HashMap::new();
    let mut index: HashMap<LeaseId, usize> = HashMap::new();
    let mut leases: Vec<Lease> = Vec::new();
    for (at, event) in history.events().iter().enumerate() {
        let Some(key) = &event.key else { continue };
        let mut change = |lease: &LeaseId, change: &dyn Fn(&mut Lease)| {
            if let Some(lease) = index.get(lease).and_then(|at| leases.get_mut(*at)) {
                change(lease);
            }
        };
        match &event.what {
            What::AcquireBegins { attempt, mode } => {
                attempts.insert(*attempt, (at, *mode));
            }
            What::ConversionBegins { attempt, lease, mode } => {
                attempts.insert(*attempt, (at, *mode));
                converted.insert(*attempt, (at, event.at));
                change(lease, &|lease| {
                    lease.given_back.get_or_insert(event.at);
                });
            }
            What::Stated { lease, valid_until } => {
                change(lease, &|lease| lease.valid_until = lease.valid_until.max(*valid_until));
            }
            What::ToldLost { lease } => change(lease, &|lease| {
                lease.told.get_or_insert(event.at);
            }),
            What::ReleaseBegins { lease } => change(lease, &|lease| {
                lease.given_back.get_or_insert(event.at);
            }),
            What::Acquired { attempt, lease, owner, token, valid_until } => {
                let (asked_at, mode) = attempts.get(attempt).copied().unwrap_or((at, Mode::Exclusive));
                let (acquired_at, acquired) = converted.remove(attempt).unwrap_or((at, event.at));
                index.insert(*lease, leases.len());
                leases.push(Lease {
                    id: *lease,
                    client: event.client,
                    key: key.clone(),
                    mode,
                    owner: *owner,
                    token: *token,
                    asked_at,
                    acquired_at,
                    acquired,
                    valid_until: *valid_until,
                    told: None,
                    given_back: None,
                });
            }
            _ => {}
        }
    }
    leases.sort_by_key(|lease| lease.acquired_at);
    leases
}
