//! Ends a lease at a limit that its user has chosen.

use super::lease::Lease;
use crate::base::background::log_off_renewal_thread;
use crate::base::key::Key;
use crate::core::hold::LossCause;

/// Marks a lease as lost when `limit` resolves, which ends its renewals, and then calls `log`. The limit is polled on
/// the renewal thread, because the work may block the caller's.
pub(crate) fn lose_when(
    lease: &Lease,
    cause: LossCause,
    limit: impl Future<Output = ()> + Send + 'static,
    log: fn(Key),
) {
    let hold = lease.turn().hold.clone();
    let ended = lease.watch().ended();
    lease.tenure().core().background.renewals().spawn(async move {
        tokio::select! {
            biased;
            _ = ended => {}
            () = limit => if hold.lose(cause) {
                let key = hold.lock_entry().key;
                log_off_renewal_thread(move || log(key));
            },
        }
    });
}
