//! Outage policies: how a lock behaves while its store is unavailable.

use std::time::{Duration, Instant};

use tenure::{Outage, Policy, Released};
use tenure_lab::patience::{HANG, check_bound};

use super::tools::assertions::assert_stays_empty;
use super::tools::clients::{acquiring, within};
use super::tools::keys::{LONG_TTL, key};
use super::tools::polling::eventually;

cases! { outages:

/// While the server is paused, one acquire waits and another gets a degraded lease. A third is degraded
/// immediately, because the circuit breaker is open. After the server resumes, acquires get real locks again,
/// and the degraded leases leave nothing behind.
async fn r13_the_outage_policy_applies_to_a_paused_server(h) needs [Faults] is [Disruptive] {
    let faults = h.faults().expect("the case needs faults");
    let tenure = h.tenure().await;
    let base = key("outage");
    let lock = |name: &str, policy| tenure.mutex(format!("{base}/{name}")).ttl(LONG_TTL).policy(policy);
    let without =
        Policy::new().outage(Outage::RunWithoutLock(LONG_TTL)).breaker(1, Duration::from_millis(500));
    let first = lock("without", without).acquire().await.expect("acquired");
    assert!(first.is_held() && !first.is_degraded());
    let _ = first.release().await.expect("released");

    faults.pause().await;
    let waiting = acquiring(lock("waits", Policy::new().outage(Outage::Wait(LONG_TTL))));
    let degraded = within(HANG, "a lease", lock("without", without).acquire()).await.expect("without a lock");
    assert!(degraded.is_degraded() && !degraded.is_held() && degraded.token().get() == 0);
    let start = Instant::now();
    let next =
        lock("next", without).try_acquire().await.expect("without a lock").expect("no holder blocks it");
    assert!(next.is_degraded());
    check_bound(start.elapsed(), Duration::from_millis(400));
    assert!(!waiting.is_finished());
    faults.resume().await;

    let lease = within(HANG, "the lock", waiting).await.expect("no panic");
    assert!(lease.is_held() && !lease.is_degraded());
    let _ = lease.release().await.expect("released");
    let lock = lock("next", without);
    let is_a_lock = || async { lock.acquire().await.is_ok_and(|lease| lease.is_held()) };
    eventually(HANG, "a lock", true, is_a_lock).await;
    assert_eq!(degraded.release().await.expect("a reply"), Released::WasLost);
    drop(next);
    assert_stays_empty(h).await;
}

}
