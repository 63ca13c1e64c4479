//! The entries of the renewer, ordered by the time at which each needs attention. This module does no I/O.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::attempts::Attempts;
use super::{OnLoss, Renewal, Ticket};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::{Key, Owner};
use crate::base::time::{Moment, refresh_interval};
use crate::contract::LockEntry;
use crate::contract::interest::Interest;
use crate::core::FastMap;
use crate::core::hold::{Hold, LossCause};
use crate::core::queue_entry::QueueEntry;

/// The shortest time between two checks of all holds. The connections to a server close one after another, and a server
/// that keeps closing them must not cause a flood of renewals.
const MIN_RECHECK_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct Schedule {
    pub(super) last_ticket: u64,
    pub(super) entries: FastMap<Ticket, Entry>,
    pub(super) by_owner: FastMap<Owner, Ticket>,
    pub(super) by_time: BTreeSet<(Moment, Ticket)>,
    /// When the loop wakes next. `None` while it is running.
    pub(super) sleeps_until: Option<Moment>,
    /// When the latest loss hint arrived for an owner that was not in the schedule. The hint may have overtaken that
    /// owner's grant, so every hold that was being acquired at that time is checked when it is added.
    pub(super) unmatched_loss_hint: Option<Moment>,
    /// When all holds are checked next, if the engine has asked for that.
    pub(super) next_recheck: Option<Moment>,
    /// When all holds were last checked. A hold that was being acquired at that time is checked when it is added.
    pub(super) last_recheck: Option<Moment>,
    /// How long the latest successful first attempt took.
    pub(super) latency: Duration,
    pub(super) closed: bool,
}

pub(super) struct Entry {
    pub(super) subject: Subject,
    /// The entry's key in `by_time`.
    due: Moment,
    /// When to send the next request, if ever.
    pub(super) send_at: Option<Moment>,
    pub(super) extension: Option<Extension>,
    /// How many hints have said that the lock entry may have changed.
    pub(super) hints: u64,
    /// How many of them had arrived when the latest request was sent.
    hints_sent: u64,
    /// Whether requests only verify the lock, because its holder has not asked for a renewal.
    only_verifies: bool,
}

impl Entry {
    pub(super) fn new(subject: Subject, send_at: Option<Moment>) -> Entry {
        let due = Moment::default();
        Entry { subject, due, send_at, extension: None, hints: 0, hints_sent: 0, only_verifies: false }
    }

    pub(super) fn is_hold(&self) -> bool {
        matches!(self.subject, Subject::Hold { .. })
    }

    /// Makes a hold due, because its server may have changed. A reply that is already in flight does not count.
    pub(super) fn recheck(&mut self, now: Moment) {
        self.send_at = Some(now);
        self.hints += 1;
        self.only_verifies = self.subject.renewal() == Renewal::Single;
    }

    /// Adds this entry's request to `due`, unless it can wait for the reply to an earlier one.
    fn send(&mut self, ticket: Ticket, now: Moment, latency: Duration, due: &mut Due) {
        let extension = self.extension.take();
        let is_retry = extension.is_none() && self.hints == self.hints_sent;
        let (lock_entry, attempt, interest) = match &mut self.subject {
            Subject::Hold { hold, attempts, .. } => {
                let mut lock_entry = hold.lock_entry();
                if self.only_verifies {
                    // A renewal never shortens a TTL, so this one changes nothing.
                    lock_entry.term = hold.valid_until().since(now);
                }
                if is_retry && let Some(since) = attempts.unanswered_since() {
                    let error = no_reply(now.since(since));
                    if hold.record_first_renewal_error(&error) {
                        due.overdue.push((lock_entry.key.clone(), error));
                    }
                    let expected_by = attempts.reply_expected_by(hold, latency);
                    if expected_by.is_some_and(|time| now < time) {
                        self.send_at = expected_by;
                        return;
                    }
                }
                let (attempt, interest) = match &extension {
                    Some(extension) => {
                        lock_entry.term = extension.ttl;
                        (attempts.begin_extension(now), Interest::default())
                    }
                    None => attempts.begin_renewal(now),
                };
                // The retry is scheduled now, so that a lost reply does not cost the lease.
                self.send_at = Some(attempts.retry_at(hold, now));
                (lock_entry, attempt, interest)
            }
            // A waiter must learn of an outage, so a refresh has the ordinary timeout.
            Subject::QueueEntry { queued, .. } => {
                self.send_at = Some(now + refresh_interval(queued.lock_entry.term));
                (queued.lock_entry.clone(), 0, Interest::default())
            }
        };
        self.hints_sent = self.hints;
        let renewal = self.subject.renewal();
        due.requests.push(Request {
            ticket,
            lock_entry,
            renewal,
            extension,
            hints: self.hints,
            attempt,
            interest,
        });
    }
}

pub(crate) fn no_reply(waited: Duration) -> Error {
    Error::new(ErrorKind::Unavailable, format!("the store has not replied for more than {waited:.1?}"))
        .request_timeout()
}

/// What an entry of the schedule keeps alive.
pub(super) enum Subject {
    Hold { hold: Arc<Hold>, attempts: Attempts, on_loss: OnLoss },
    QueueEntry { queued: Arc<QueueEntry>, last_reply_at: Moment, renewal: Renewal },
}

impl Subject {
    pub(super) fn owner(&self) -> Owner {
        match self {
            Subject::Hold { hold, .. } => hold.owner(),
            Subject::QueueEntry { queued, .. } => queued.lock_entry.owner,
        }
    }

    fn renewal(&self) -> Renewal {
        match self {
            Subject::Hold { hold, .. } => Renewal::of(&hold.settings),
            Subject::QueueEntry { renewal, .. } => *renewal,
        }
    }
}

/// The calls of [`Renewer::extend`](super::Renewer::extend) that share one request.
#[derive(Default)]
pub(super) struct Extension {
    pub(super) ttl: Duration,
    pub(super) callers: Vec<oneshot::Sender<Result<()>>>,
}

pub(super) struct Request {
    pub(super) ticket: Ticket,
    pub(super) lock_entry: LockEntry,
    pub(super) renewal: Renewal,
    pub(super) extension: Option<Extension>,
    /// The number of hints that this request settles.
    pub(super) hints: u64,
    /// The request's number among the [`Attempts`] of its hold.
    pub(super) attempt: u64,
    pub(super) interest: Interest,
}

/// The work that one pass over the schedule found.
#[derive(Default)]
pub(super) struct Due {
    pub(super) requests: Vec<Request>,
    pub(super) lost: Vec<OnLoss>,
    /// The renewals whose replies have just become overdue.
    pub(super) overdue: Vec<(Key, Error)>,
}

impl Schedule {
    pub(super) fn reschedule(&mut self, ticket: Ticket) -> Option<Moment> {
        let entry = self.entries.get_mut(&ticket)?;
        self.by_time.remove(&(entry.due, ticket));
        let (notify_at, second_expires_at) = match &entry.subject {
            Subject::Hold { hold, attempts, .. } => (Some(hold.notify_at()), attempts.second_expires_at()),
            Subject::QueueEntry { .. } => (None, None),
        };
        let due = [notify_at, second_expires_at, entry.send_at].into_iter().flatten().min()?;
        entry.due = due;
        self.by_time.insert((due, ticket));
        Some(due)
    }

    pub(super) fn request_recheck(&mut self, now: Moment) {
        self.next_recheck = Some(self.last_recheck.map_or(now, |last| last + MIN_RECHECK_INTERVAL));
    }

    pub(super) fn recheck_if_due(&mut self, now: Moment) {
        if self.next_recheck.take_if(|at| *at <= now).is_none() {
            return;
        }
        self.last_recheck = Some(now);
        let mut tickets = Vec::new();
        for (ticket, entry) in self.entries.iter_mut().filter(|(_, entry)| entry.is_hold()) {
            entry.recheck(now);
            tickets.push(*ticket);
        }
        for ticket in tickets {
            self.reschedule(ticket);
        }
    }

    pub(super) fn remove(&mut self, ticket: Ticket) -> Option<Entry> {
        let entry = self.entries.remove(&ticket)?;
        self.by_time.remove(&(entry.due, ticket));
        let owner = entry.subject.owner();
        // If a queue entry has become a hold, the owner already maps to the hold's newer ticket.
        if self.by_owner.get(&owner) == Some(&ticket) {
            self.by_owner.remove(&owner);
        }
        Some(entry)
    }

    /// Marks a hold as lost and removes it. The caller must unlock the schedule before it calls the returned callback.
    pub(super) fn lose(&mut self, ticket: Ticket, cause: LossCause) -> Option<OnLoss> {
        match self.remove(ticket)?.subject {
            Subject::Hold { hold, on_loss, .. } => {
                // The holder may already have detected the loss by the clock, but the queue has not, so always notify
                // it.
                hold.lose(cause);
                Some(on_loss)
            }
            Subject::QueueEntry { .. } => None,
        }
    }

    pub(super) fn process_due_entry(&mut self, ticket: Ticket, now: Moment, due: &mut Due) {
        let Some(entry) = self.entries.get_mut(&ticket) else { return };
        if let Subject::Hold { hold, attempts, .. } = &mut entry.subject {
            if hold.notify_at() <= now {
                due.lost.extend(self.lose(ticket, LossCause::Expired));
                return;
            }
            attempts.expire_second(now);
            if !hold.may_be_renewed() {
                entry.send_at = None;
                entry.extension = None;
            }
        }
        if entry.send_at.is_some_and(|at| at <= now) {
            entry.send(ticket, now, self.latency, due);
        }
        self.reschedule(ticket);
    }
}
