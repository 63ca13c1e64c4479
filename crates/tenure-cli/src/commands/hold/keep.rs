//! Serves the client of a granted lock, until it ends the grant or the lock is lost.
//!
//! Both wire formats call [`keep`] after they have reported a grant. A loss takes precedence over a request, so if this
//! process was paused past the expiry, it reports the loss first.

use std::pin::pin;
use std::time::Duration;

use tenure::LossCause;
use tenure::engine::Moment;
use tokio::time;

use super::program::kill_margin;

/// How many times per TTL the lease is checked for a renewal. It is renewed three times per TTL.
pub(super) const CHECKS_PER_TTL: u32 = 12;
/// The library reports an ordinary expiry at most 1% of the TTL plus this long before the validity ends.
const EXPIRY_NOTICE: Duration = Duration::from_millis(5);

/// The part of keeping a lock that depends on the wire format.
pub(super) trait Protocol {
    /// Why the client no longer wants the lock to be kept.
    type End;

    /// The shortest TTL that the lease has had.
    fn ttl(&self) -> Duration;

    /// The end of validity on the library's clock. It changes only with a renewal.
    fn valid_until(&self) -> Moment;

    /// The end of validity on the boot clock. The clocks differ only with the test store.
    fn valid_until_on_boot_clock(&self) -> Moment;

    fn reports_renewals(&self) -> bool;

    /// Serves the client's next request. If `has_renewal` is true and the pipe has room first, reports the newest
    /// renewal instead.
    ///
    /// This must be cancel safe, and must not block the thread.
    async fn serve_next(&mut self, has_renewal: bool) -> Step<Self::End>;
}

/// What [`Protocol::serve_next`] has done.
pub(super) enum Step<End> {
    Served,
    /// The client has been told of all renewals up to this [`Protocol::valid_until`].
    Reported(Moment),
    Ended(End),
}

/// The loss of a lease.
pub(super) struct Loss {
    pub(super) cause: LossCause,
    /// The last known end of validity, on the boot clock.
    pub(super) valid_until: Moment,
    pub(super) ttl: Duration,
}

impl Loss {
    /// The remaining validity, if the lease has expired early enough to leave time before the kill deadline. That
    /// happens when the store does not confirm a proclamation.
    pub(super) fn validity_after_early_expiry(&self) -> Option<Duration> {
        let remaining = self.valid_until.since(Moment::now());
        let is_early = self.cause == LossCause::Expired && remaining > kill_margin(self.ttl) + EXPIRY_NOTICE;
        is_early.then_some(remaining)
    }
}

/// Serves the client until the protocol ends or `lost` completes.
pub(super) async fn keep<P: Protocol>(
    mut protocol: P,
    lost: impl Future<Output = LossCause>,
) -> Result<P::End, Loss> {
    let mut lost = pin!(lost);
    let mut reported = protocol.valid_until();
    let mut valid_until = protocol.valid_until_on_boot_clock();
    loop {
        let ttl = protocol.ttl();
        let has_renewal = protocol.reports_renewals() && protocol.valid_until() != reported;
        tokio::select! {
            biased;
            cause = &mut lost => return Err(Loss { cause, valid_until, ttl }),
            step = protocol.serve_next(has_renewal) => match step {
                Step::Served => {}
                Step::Reported(renewal) => reported = renewal,
                Step::Ended(end) => return Ok(end),
            },
            () = time::sleep(ttl / CHECKS_PER_TTL), if protocol.reports_renewals() => {}
        }
        // The test store derives this time from the remaining validity, which drops to zero at a loss.
        valid_until = valid_until.max(protocol.valid_until_on_boot_clock());
    }
}

/// The `cause` field of a `lost` event.
pub(super) fn cause_name(cause: LossCause) -> &'static str {
    match cause {
        LossCause::Taken => "taken",
        LossCause::Expired => "expired",
        _ => "closed",
    }
}
