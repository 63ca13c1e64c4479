//! What the reply to a renewal means for a hold or a queue entry.

use std::time::Duration;

use super::attempts::Attempts;
use super::schedule::Request;
use super::{lost, retry_interval};
use crate::base::error::Result;
use crate::base::time::{DEFAULT_TIMEOUT, Moment, refresh_interval};
use crate::contract::Renewed;
use crate::core::hold::Hold;
use crate::core::queue_entry::{EntryEvent, QueueEntry};
use crate::policy::QUEUE_OUTAGE_TIMEOUT;

/// The maximum retry interval of a renewal that found the store at its connection limit or the key contended.
const CONTENDED_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The state of a hold after a reply to its renewal.
#[derive(Clone, Copy)]
pub(super) enum HoldStatus {
    /// The hold is not known to be lost. `renew_at` is `None` if no further renewal is wanted.
    Alive {
        renew_at: Option<Moment>,
    },
    /// Another attempt has superseded this one, and decides when the next is due.
    Superseded,
    Lost,
}

pub(super) fn apply_to_hold(
    hold: &Hold,
    attempts: &mut Attempts,
    request: &Request,
    answer: &Renewed,
    sent: Moment,
    now: Moment,
) -> HoldStatus {
    match answer {
        // Nobody uses this lock any more, so a longer validity would only delay its release.
        Renewed::Kept(_) if !hold.may_be_renewed() => HoldStatus::Alive { renew_at: None },
        Renewed::Kept(granted) => {
            let is_stale = sent < hold.confirmed_at();
            hold.extend_validity(sent, *granted);
            if let Some(extension) = &request.extension {
                hold.set_ttl(extension.ttl);
            }
            if is_stale || !attempts.succeed(request.attempt) {
                return HoldStatus::Superseded;
            }
            hold.set_renewal_error(None);
            let renew_at = hold.settings.renewal.then(|| sent + hold.renewal_interval(*granted));
            HoldStatus::Alive { renew_at }
        }
        // An owner that is back in the queue no longer holds the key.
        Renewed::Lost | Renewed::Waiting(_) => HoldStatus::Lost,
        Renewed::Unknown(error) => {
            if !attempts.fail(request.attempt) {
                return HoldStatus::Superseded;
            }
            hold.set_renewal_error(Some(error));
            let should_retry = request.extension.is_none() || hold.settings.renewal;
            let mut delay = retry_interval(hold.ttl());
            // Connections and rows can become free at any moment, and other clients compete for them.
            if error.is_at_connection_limit() || error.is_contended() {
                delay = delay.min(CONTENDED_RETRY_INTERVAL);
            }
            HoldStatus::Alive { renew_at: should_retry.then(|| now + delay) }
        }
    }
}

/// Applies the reply for a queue entry. Returns when to refresh next, or `None` if the wait is over.
pub(super) fn apply_to_queue_entry(
    queued: &QueueEntry,
    last_reply_at: &mut Moment,
    answer: Renewed,
    sent: Moment,
    now: Moment,
    was_paused: bool,
) -> Option<Moment> {
    let interval = refresh_interval(queued.lock_entry.term);
    match answer {
        Renewed::Waiting(busy) => {
            *last_reply_at = now;
            let send_at = now + busy.ask_within.min(interval);
            queued.still_waiting(sent, now, busy);
            Some(send_at)
        }
        Renewed::Kept(granted) => {
            queued.notify(EntryEvent::Granted { sent, granted });
            None
        }
        Renewed::Lost => {
            queued.notify(EntryEvent::Gone);
            None
        }
        Renewed::Unknown(error) if error.is_contended() => {
            *last_reply_at = now;
            // All other waiters wait for the head of the queue, so the head retries sooner.
            let is_near_head = queued.blocker().ahead.is_some_and(|ahead| ahead < 2);
            Some(now + if is_near_head { retry_interval(interval) } else { interval / 2 })
        }
        Renewed::Unknown(error) => {
            let silence = now.since(*last_reply_at);
            // A pause of this process can fail the refresh in flight, which proves no outage.
            let error = if was_paused { error.inconclusive() } else { error };
            // One broken connection is not an outage.
            if silence >= interval + DEFAULT_TIMEOUT / 2 {
                queued.record_outage(&error);
            }
            if was_paused || silence < QUEUE_OUTAGE_TIMEOUT.max(interval * 3) {
                return Some(now + retry_interval(interval));
            }
            queued.notify(EntryEvent::Failed(error));
            None
        }
    }
}

pub(super) fn extension_result(hold: &Hold, answer: Renewed) -> Result<()> {
    match answer {
        Renewed::Kept(_) if hold.may_be_renewed() => Ok(()),
        Renewed::Kept(_) | Renewed::Lost | Renewed::Waiting(_) => Err(lost()),
        Renewed::Unknown(error) => Err(error),
    }
}
