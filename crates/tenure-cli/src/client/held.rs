//! The leases that a subcommand holds: a set of locks, leadership, or the run of a run-once job.

use std::slice;
use std::time::Duration;

use tenure::engine::{Ends, Moment};
use tenure::{Key, Leadership, Lease, LeaseSet, LossCause, Released, Run};
use tokio::time;

/// How often to check whether a lease has been renewed.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The result that is recorded for a run-once job. Other kinds of leases ignore it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RunResult {
    Succeeded,
    Failed,
}

/// One or more leases. Losing any of them counts as losing all.
pub(crate) enum Held {
    Locks(LeaseSet),
    Leadership(Leadership),
    Run(Run),
}

impl Held {
    /// The leases, one per key.
    pub(crate) fn leases(&self) -> &[Lease] {
        match self {
            Held::Locks(leases) => leases.leases(),
            Held::Leadership(leadership) => slice::from_ref(leadership.lease()),
            Held::Run(run) => slice::from_ref(run.lease()),
        }
    }

    /// The lease of one key.
    pub(crate) fn of(&self, key: &str) -> Option<&Lease> {
        self.leases().iter().find(|lease| lease.key().as_str() == key)
    }

    /// The slot number, with its lease.
    pub(crate) fn slot(&self) -> Option<(u32, &Lease)> {
        match self {
            Held::Locks(leases) => leases.slot(),
            Held::Leadership(_) | Held::Run(_) => None,
        }
    }

    /// The lease whose fencing token a resource checks: the slot's if there is one, and otherwise the key's.
    pub(crate) fn fenced(&self, key: &str) -> Option<&Lease> {
        self.slot().map(|(_, lease)| lease).or_else(|| self.of(key))
    }

    /// The time at which the first of the leases expires.
    pub(crate) fn valid_until(&self) -> Moment {
        self.leases().iter().map(Lease::valid_until).min().unwrap_or_default()
    }

    /// How long all leases remain valid. Zero if any of them is lost.
    pub(crate) fn remaining(&self) -> Duration {
        self.leases().iter().map(Lease::remaining).min().unwrap_or_default()
    }

    /// Why the latest renewal of a lease failed, if it did.
    pub(crate) fn renewal_error(&self) -> Option<String> {
        self.leases().iter().find_map(Lease::renewal_error)
    }

    pub(crate) fn has_renewal_timed_out(&self) -> bool {
        self.leases().iter().any(Lease::has_renewal_timed_out)
    }

    /// Adds the last renewal error to the reason for a loss.
    pub(crate) fn explain_loss(&self, reason: &str) -> String {
        match self.renewal_error() {
            Some(error) => format!("{reason} (last renewal error: {error})"),
            None => reason.to_owned(),
        }
    }

    /// Completes when the first lease is lost, with its key and the cause.
    pub(crate) async fn lost(&self) -> (&Key, LossCause) {
        match self {
            Held::Locks(leases) => leases.lost().await,
            Held::Leadership(leadership) => (leadership.lease().key(), leadership.lost().await),
            Held::Run(run) => (run.lease().key(), run.lease().lost().await),
        }
    }

    /// Waits until the leases have their [full TTL](fill_ttl). Fails with the key and the cause if one is lost first.
    pub(crate) async fn wait_for_full_ttl(&self, ttl: Duration) -> Result<(), (&Key, LossCause)> {
        for lease in self.leases() {
            let before = lease.valid_until();
            if !fill_ttl(lease, ttl).await {
                // The reply to an automatic renewal counts after the timeout too.
                while lease.valid_until() == before && self.leases().iter().all(Lease::is_held) {
                    time::sleep(POLL_INTERVAL).await;
                }
            }
        }
        if self.leases().iter().all(Lease::is_held) { Ok(()) } else { Err(self.lost().await) }
    }

    /// Like [`wait_for_full_ttl`](Held::wait_for_full_ttl), for leases under which a command is about to start. A lock
    /// that ends with its process survives a suspension only after its first renewal, so that is sent now. A leader
    /// needs no such haste, because it campaigns again after a loss.
    pub(crate) async fn prepare_for_command(
        &self,
        ttl: Duration,
        ends: Ends,
    ) -> Result<(), (&Key, LossCause)> {
        if ends == Ends::Process && !matches!(self, Held::Leadership(_)) {
            for lease in self.leases() {
                // If this fails, the lease is renewed at its usual time.
                let _ = lease.extend(ttl).await;
            }
        }
        self.wait_for_full_ttl(ttl).await
    }

    /// Sets how a run has ended, for its record. Other kinds of leases ignore it.
    pub(crate) fn describe_end(&self, exit_status: Option<u8>, cause: Option<&str>) {
        let Held::Run(run) = self else { return };
        if let Some(status) = exit_status {
            run.set_exit_status(status);
        }
        if let Some(cause) = cause {
            run.set_cause(cause);
        }
    }

    /// Records the result of a run without releasing, and confirms with the store that all leases are still held.
    pub(crate) async fn settle(&self, result: RunResult, ttl: Duration) -> tenure::Result<()> {
        if let Held::Run(run) = self {
            if result == RunResult::Succeeded {
                run.record_success().await?;
            } else {
                run.record_failure().await?;
            }
        }
        for lease in self.leases() {
            lease.extend(ttl).await?;
        }
        Ok(())
    }

    /// Releases all leases, and records the result of a run.
    pub(crate) async fn release(self, result: RunResult) -> tenure::Result<Released> {
        match self {
            Held::Locks(leases) => leases.release().await,
            Held::Leadership(leadership) => leadership.resign().await,
            Held::Run(run) => {
                let ended =
                    if result == RunResult::Succeeded { run.succeed().await } else { run.fail().await };
                match ended {
                    Err(error) if error.is_lost() => Ok(Released::WasLost),
                    ended => ended,
                }
            }
        }
    }
}

/// Extends a lease that has aged by more than a fifth of its TTL, as the first lock of a set does during the wait for
/// the others. Returns false if that fails.
pub(crate) async fn fill_ttl(lease: &Lease, ttl: Duration) -> bool {
    lease.is_degraded() || lease.remaining() >= ttl - ttl / 5 || lease.extend(ttl).await.is_ok()
}
