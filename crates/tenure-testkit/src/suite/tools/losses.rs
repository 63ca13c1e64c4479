//! Judges the time of a loss notification. The simulator does that exactly, in virtual time.

use std::ops::Range;
use std::time::Duration;

use tenure::engine::Moment;
use tenure::{Lease, LossCause};
use tenure_lab::patience::{HANG, deadlines_count, miss_bound};
use tenure_lab::stalls;

use super::clients::within;

/// When a holder learned of its loss, and when it could not run.
#[derive(Debug)]
pub(crate) struct Notification {
    cause: LossCause,
    valid_until: Moment,
    received: Moment,
    stalls: Vec<Range<Moment>>,
}

impl Notification {
    pub(crate) async fn receive(lease: &Lease) -> Notification {
        // The holder did not listen until now.
        let before = Moment::from_nanos(0)..Moment::now();
        let mut stalls = vec![before];
        let (cause, received) = tokio::select! {
            biased;
            never = stalls::measure(Moment::now, |stall| stalls.push(stall)) => match never {},
            cause = lease.lost() => (cause, Moment::now()),
        };
        Notification { cause, valid_until: lease.valid_until(), received, stalls }
    }

    /// A late notification misses a time bound. It fails the case if the store could have granted the lock again by
    /// then, and no stall explains that.
    #[track_caller]
    pub(crate) fn assert_in_time(&self, ttl: Duration) {
        if self.received <= self.valid_until || !deadlines_count() {
            return;
        }
        stalls::keep_history(&format!("{self:#?}"));
        let delay = stalls::unexplained(self.valid_until, self.received, self.stalls.clone());
        let drift_allowance = ttl / 50 + Duration::from_millis(2);
        assert!(
            delay <= drift_allowance,
            "the loss was reported after the lock could have expired, and no stall explains {delay:?} of the delay"
        );
        miss_bound(format!("the loss was reported {:?} late", self.received.since(self.valid_until)));
    }
}

/// Asserts that the loss is reported while the lease is still valid, and returns its cause.
pub async fn assert_loss_reported_in_time(lease: &Lease) -> LossCause {
    // A lease does not state its TTL, which is at least this long.
    let ttl = lease.remaining();
    let notification = within(HANG, "the loss", Notification::receive(lease)).await;
    notification.assert_in_time(ttl);
    assert!(!lease.is_held());
    notification.cause
}
