//! What a request holds: one lock, several locks, leadership or the run of a job.

use std::slice;
use std::time::Duration;

use tenure::engine::Moment;
use tenure::{Leadership, Lease, LeaseSet, LossCause, Released, Run};

use super::event::{Granted, Validity};
use super::request::JobResult;
use super::store::Store;
use crate::commands::hold::boot_millis;
use crate::output::{holder, json};

/// One or more leases. Losing any of them counts as losing all.
pub(super) enum Grant {
    Lock(Lease),
    Set(LeaseSet),
    Leadership(Leadership),
    Run(Box<Run>),
}

impl Grant {
    pub(super) fn leases(&self) -> &[Lease] {
        match self {
            Grant::Lock(lease) => slice::from_ref(lease),
            Grant::Set(leases) => leases.leases(),
            Grant::Leadership(leadership) => slice::from_ref(leadership.lease()),
            Grant::Run(run) => slice::from_ref(run.lease()),
        }
    }

    pub(super) fn is_degraded(&self) -> bool {
        self.leases().iter().any(Lease::is_degraded)
    }

    /// The end of validity by the client's clock. It changes with each renewal.
    pub(super) fn valid_until(&self) -> Moment {
        self.leases().iter().map(Lease::valid_until).min().unwrap_or_default()
    }

    pub(super) fn valid_until_on_boot_clock(&self, store: &Store) -> Moment {
        store.on_boot_clock(self.valid_until(), || self.remaining())
    }

    pub(super) fn remaining(&self) -> Duration {
        self.leases().iter().map(Lease::remaining).min().unwrap_or_default()
    }

    pub(super) fn validity(&self, store: &Store) -> Validity {
        Validity {
            valid_ms: json::millis(self.remaining()),
            valid_until_boot_ms: boot_millis(self.valid_until_on_boot_clock(store)),
        }
    }

    pub(super) fn renewal_error(&self) -> Option<String> {
        self.leases().iter().find_map(Lease::renewal_error)
    }

    pub(super) async fn lost(&self) -> LossCause {
        match self {
            Grant::Set(leases) => leases.lost().await.1,
            _ => self.leases()[0].lost().await,
        }
    }

    /// Describes the grant of a request for `key`.
    pub(super) fn describe(
        &self,
        key: &str,
        ttl: Duration,
        held_until: Option<Moment>,
        store: &Store,
    ) -> Granted<'_> {
        let leases = self.leases();
        let main = leases.iter().find(|lease| lease.key().as_str() == key).unwrap_or(&leases[0]);
        let slot = if let Grant::Set(leases) = self { leases.slot() } else { None };
        let each = leases.iter().map(|lease| (lease.key().as_str(), lease.token().to_string()));
        let Validity { valid_ms, valid_until_boot_ms } = self.validity(store);
        Granted {
            engine: main.engine(),
            mode: holder::mode(main.mode()),
            // A resource checks the slot's token, if there is one.
            token: slot.map_or(main, |(_, lease)| lease).token().to_string(),
            owner: main.owner().to_string(),
            ttl_ms: json::millis(ttl),
            valid_ms,
            valid_until_boot_ms,
            held_until_boot_ms: held_until.map(boot_millis),
            tokens: if leases.len() > 1 { each.collect() } else { Default::default() },
            slot: slot.map(|(number, _)| number),
            slot_key: slot.map(|(_, lease)| lease.key().as_str()),
            scheduled_at: main.scheduled_at().map(ToString::to_string),
            degraded: main.is_degraded(),
        }
    }

    /// Ends a grant that the client was never told of. A run is withdrawn, and locks are released in the background.
    pub(super) async fn discard(self) {
        if let Grant::Run(run) = self {
            // If this fails, the library still does not count the run for this client.
            let _ = Box::pin(run.abandon()).await;
        }
    }

    /// Releases all leases. A run first records its result.
    pub(super) async fn release(self, result: JobResult) -> tenure::Result<Released> {
        match self {
            Grant::Lock(lease) => lease.release().await,
            Grant::Set(leases) => Box::pin(leases.release()).await,
            Grant::Leadership(leadership) => Box::pin(leadership.resign()).await,
            Grant::Run(run) => match Box::pin(end_run(*run, result)).await {
                Err(error) if error.is_lost() => Ok(Released::WasLost),
                ended => ended,
            },
        }
    }
}

async fn end_run(run: Run, result: JobResult) -> tenure::Result<Released> {
    match result {
        JobResult::Succeeded => run.succeed().await,
        JobResult::Failed { cause } => {
            if let Some(cause) = cause {
                run.set_cause(&cause);
            }
            run.fail().await
        }
        JobResult::NotStarted => run.abandon().await,
        JobResult::HandedBack => run.hand_back().await,
    }
}
