//! Runs that are written by hand, with which the checks themselves are tested.

use std::collections::HashMap;
use std::time::Duration;

use tenure::Key;
use tenure::engine::{Mode, Moment, Owner, Released};
use tenure_lab::judge::leases::leases;
use tenure_lab::judge::{Event, History, LeaseId, What};
use tenure_lab::sim::workload::LeaseEnd;

use super::{CHECKS, Evidence};
use crate::wire::Deployment;
use crate::wire::ledger::{Cause, Ledger};
use crate::wire::plan::Plan;
use crate::wire::store::{EntryId, Role};

/// The client whose acquisition a script follows.
const CLIENT: u32 = 0;
/// The time at which every lease and every entry expires.
const EXPIRY_MS: u64 = 60_000;

/// One acquisition on Redis Cluster. Its steps must be added in order of time, which is given in milliseconds.
#[derive(Debug)]
pub struct Script {
    key: Key,
    events: Vec<Event>,
    ledger: Ledger,
    lease_ends: HashMap<LeaseId, LeaseEnd>,
    noticed_server_changes: Vec<(u32, Moment)>,
    /// The latest lease, which is also the number of its attempt.
    lease: LeaseId,
}

fn moment(ms: u64) -> Moment {
    Moment::default() + Duration::from_millis(ms)
}

fn owner() -> Owner {
    Owner::from_id(1)
}

impl Script {
    /// Starts a run, in which the client sends its acquire request at time 0.
    #[must_use]
    pub fn begin() -> Script {
        let mut script = Script {
            key: Key::new("k").expect("the key is valid"),
            events: Vec::new(),
            ledger: Ledger::new(Deployment::Cluster.quorum()),
            lease_ends: HashMap::new(),
            noticed_server_changes: Vec::new(),
            lease: 1,
        };
        script.record(0, What::AcquireBegins { attempt: script.lease, mode: Mode::Exclusive });
        script.record(0, What::ClaimBegins { owner: owner(), mode: Mode::Exclusive });
        script.connection_names_owner(0, CLIENT, 0);
        script
    }

    fn record(&mut self, ms: u64, what: What) {
        self.events.push(Event { at: moment(ms), client: CLIENT, key: Some(self.key.clone()), what });
    }

    /// The owner has this entry in the store from now on, or none.
    pub fn store_has(&mut self, ms: u64, role: Option<Role>, cause: Cause) {
        let id = role.map(|role| EntryId { key: self.key.clone(), role, owner: owner(), voter: 0 });
        self.ledger.observe(moment(ms), id.into_iter().map(|id| (id, moment(EXPIRY_MS))).collect(), cause);
        if cause == Cause::DataLoss {
            self.ledger.data_losses.push(moment(ms));
        }
    }

    /// A connection of a client carries its first request that names the owner. The owner's own client is number 0.
    pub fn connection_names_owner(&mut self, ms: u64, client: u32, connection: usize) {
        self.ledger.first_requests.insert((owner(), client, connection), moment(ms));
    }

    /// A replica takes over.
    pub fn server_changes(&mut self, ms: u64) {
        self.ledger.server_changes.push(moment(ms));
    }

    /// The client notices that it talks to another server.
    pub fn client_notices_change(&mut self, ms: u64) {
        self.noticed_server_changes.push((CLIENT, moment(ms)));
    }

    /// The acquire request ends with an unknown outcome.
    pub fn acquire_fails(&mut self, ms: u64) {
        self.record(ms, What::ClaimUnknown { owner: owner(), sent: moment(0) });
    }

    /// The task receives its lease.
    pub fn acquired(&mut self, ms: u64) {
        let lease = self.lease;
        let valid_until = moment(EXPIRY_MS);
        self.record(ms, What::Acquired { attempt: lease, lease, owner: owner(), token: 1, valid_until });
    }

    /// The holder downgrades its lease, and gets the new one immediately.
    pub fn downgrades(&mut self, ms: u64) {
        self.record(
            ms,
            What::ConversionBegins { attempt: self.lease + 1, lease: self.lease, mode: Mode::Shared },
        );
        self.lease += 1;
        self.acquired(ms);
    }

    /// The holder begins to release a lease that it still holds.
    pub fn release_begins(&mut self, ms: u64) {
        self.lease_ends.insert(self.lease, LeaseEnd::Held);
        self.record(ms, What::ReleaseBegins { lease: self.lease });
        self.sends_release(ms);
    }

    /// The client sends the release request, or repeats it.
    pub fn sends_release(&mut self, ms: u64) {
        self.record(ms, What::GiveBegins { owner: owner() });
    }

    /// The release returns its result.
    pub fn release_ends(&mut self, ms: u64, result: Released) {
        self.record(ms, What::ReleaseEnds { lease: self.lease, answer: Some(result) });
    }

    /// Returns the kinds of the findings. The history checker's invariants are left out.
    #[must_use]
    pub fn findings(&self) -> Vec<&'static str> {
        let history = History::new(self.events.clone());
        let evidence = Evidence {
            plan: &Plan::of(Deployment::Cluster, 1),
            history: &history,
            ledger: &self.ledger,
            leases: leases(&history),
            lease_ends: &self.lease_ends,
            hidden_failure: None,
            renewals: Vec::new(),
            noticed_server_changes: self.noticed_server_changes.clone(),
        };
        CHECKS.iter().filter(|(_, check)| check(&evidence).is_some()).map(|(kind, _)| *kind).collect()
    }
}
