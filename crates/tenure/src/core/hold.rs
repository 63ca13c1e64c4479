//! The client's record of a granted lock, shared by the renewer, the local queue and the leases.
//!
//! A [`Hold`] is in one of three states:
//!
//! | State | Condition | Next state |
//! | --- | --- | --- |
//! | Usable | Before [`notify_at`](Hold::notify_at) | Usable for longer after a renewal, or expiring |
//! | Expiring | From `notify_at` until [`valid_until`](Hold::valid_until) | Usable if a renewal is applied first, or lost |
//! | Lost | A [`LossCause`] is set | None |
//!
//! The renewer's thread extends the validity and normally declares the loss. A caller's task declares it when it
//! notices the expiry first, when an update does not confirm the lock, or when it closes the client. All of this state
//! is atomic. Only the last renewal error has a mutex, under which no other lock is taken.
//!
//! # Invariants
//!
//! - Validity only grows. It counts from before the request that proves it was sent, minus the drift allowance (lease
//!   validity, R1).
//! - A loss is final. The first cause is kept, and a late reply to a renewal does not restore the lease.
//! - [`is_held`](Hold::is_held) reads the clock, so it is correct even if the renewer has not run since a pause.
//! - A degraded hold is never held.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard, OnceLock};
use std::task::Poll;
use std::time::Duration;

use tokio::sync::Notify;

use crate::base::background::Background;
use crate::base::error::Error;
use crate::base::key::Owner;
use crate::base::lookup;
use crate::base::observe::ClassMeters;
use crate::base::time::{Moment, drift};
use crate::base::unpoisoned::Mutex;
use crate::contract::{LockEntry, Mode};
use crate::policy::PolicyState;

/// The reason why a lease was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum LossCause {
    /// The store no longer has this holder. The lock expired there or was removed.
    Taken,
    /// The lease could not be renewed or confirmed in time, or renewal was off. The lock ends with its validity.
    Expired,
    /// The client was closed.
    Closed,
    /// The run of a job has reached its [time limit](crate::Once::max_hold). The lock ends with its validity.
    MaxHold,
    /// The work has outlasted the [deadline of a stop](crate::JobHandle::stop_within). The lock ends with its validity.
    Stopped,
}

/// The user's settings for a lock. A hold is handed off locally only between equal settings.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) ttl: Duration,
    pub(crate) renewal: bool,
    pub(crate) value: Arc<[u8]>,
    pub(crate) meters: Arc<ClassMeters>,
    pub(crate) policy_state: Option<Arc<PolicyState>>,
}

impl Settings {
    /// Returns how long a waiter keeps trying during an outage, or `None` if it fails immediately.
    pub(crate) fn outage_wait(&self) -> Option<Duration> {
        self.policy_state.as_ref()?.policy.outage_wait()
    }

    /// Returns whether a task with these settings can use a grant that was made with `granted`.
    pub(crate) fn can_use_grant(&self, granted: &Settings) -> bool {
        self.ttl == granted.ttl && self.renewal == granted.renewal && self.value == granted.value
    }
}

/// One grant of a lock. Several tasks may use it in turn, and readers concurrently.
#[derive(Debug)]
pub(crate) struct Hold {
    /// The lock entry, with the TTL that it was acquired for.
    lock_entry: LockEntry,
    /// The current TTL.
    ttl_nanos: AtomicU64,
    pub(crate) raw: u64,
    /// Whether the store has no entry for this hold, so that it excludes no other holder.
    pub(crate) degraded: bool,
    pub(crate) settings: Arc<Settings>,
    /// When the request that proves the grant was sent.
    pub(crate) since: Moment,
    /// The TTL of that grant.
    granted: Duration,
    /// How long the store took for the latest request before the delivery.
    pub(crate) round_trip: Duration,
    /// Whether the hold must be renewed soon. A handoff grants only a short TTL.
    needs_early_renewal: AtomicBool,
    /// Whether a task has asked for another TTL than that of the settings. The store may have granted it.
    has_other_ttl: AtomicBool,
    /// Whether several readers have used the hold at a time. Its TTL then only grows, so that none shortens another's.
    is_shared: AtomicBool,
    background: Background,
    /// When the latest request that has confirmed the lock was sent.
    confirmed_at: AtomicU64,
    valid_until: AtomicU64,
    loss: OnceLock<LossCause>,
    lost: Notify,
    /// Whether a lease or a watch has told its caller that the hold is no longer valid.
    was_loss_reported: AtomicBool,
    /// Why the hold has not been renewed since its last confirmation.
    renewal_error: Mutex<Option<Error>>,
}

impl Hold {
    /// Creates a hold whose validity counts from `since`, the moment just before the request that proves it was sent.
    pub(crate) fn new(
        lock_entry: LockEntry,
        raw: u64,
        settings: Arc<Settings>,
        background: Background,
        since: Moment,
        granted: Duration,
    ) -> Hold {
        Hold {
            ttl_nanos: AtomicU64::new(nanos(lock_entry.term)),
            lock_entry: LockEntry { raw: Some(raw), ..lock_entry },
            raw,
            degraded: false,
            settings,
            since,
            granted,
            needs_early_renewal: AtomicBool::new(false),
            has_other_ttl: AtomicBool::new(false),
            is_shared: AtomicBool::new(false),
            round_trip: Duration::ZERO,
            background,
            confirmed_at: AtomicU64::new(since.as_nanos()),
            valid_until: AtomicU64::new(validity(since, granted).as_nanos()),
            loss: OnceLock::new(),
            lost: Notify::new(),
            was_loss_reported: AtomicBool::new(false),
            renewal_error: Mutex::default(),
        }
    }

    pub(crate) fn with_round_trip(self, round_trip: Duration) -> Hold {
        Hold { round_trip, ..self }
    }

    /// Marks a new hold as the result of a handoff.
    pub(crate) fn handed_off(self) -> Hold {
        Hold { needs_early_renewal: AtomicBool::new(true), ..self }
    }

    /// Returns the hold that results from a renewal before the first turn, whether or not this one is still valid.
    pub(crate) fn renewed(&self, sent: Moment, granted: Duration) -> Hold {
        Hold::new(self.lock_entry(), self.raw, self.settings.clone(), self.background.clone(), sent, granted)
    }

    /// Creates the hold of a task that continues without the lock for at most `limit`.
    pub(crate) fn degraded(
        lock_entry: LockEntry,
        settings: Arc<Settings>,
        background: Background,
        limit: Duration,
    ) -> Hold {
        let now = background.now();
        Hold { degraded: true, ..Hold::new(lock_entry, 0, settings, background, now, limit) }
    }

    /// Returns the hold that results from a mode conversion. It has a new raw token and the same validity.
    pub(crate) fn converted(&self, mode: Mode, raw: u64) -> Hold {
        let settings = self.settings.clone();
        let background = self.background.clone();
        let lock_entry = LockEntry { mode, ..self.lock_entry() };
        // The renewal that the old hold has scheduled ends with that hold.
        let needs_early_renewal = settings.renewal;
        let now = self.background.now();
        Hold {
            needs_early_renewal: AtomicBool::new(needs_early_renewal),
            confirmed_at: AtomicU64::new(self.confirmed_at().as_nanos()),
            valid_until: AtomicU64::new(self.valid_until().as_nanos()),
            ..Hold::new(lock_entry, raw, settings, background, now, self.valid_until().since(now))
        }
    }

    /// Returns when a new hold is first renewed, if ever. Like the validity, this counts from the request, because a
    /// slow reply may have used up most of the TTL.
    pub(crate) fn first_renewal_at(&self, now: Moment) -> Option<Moment> {
        let regular = self.since + self.renewal_interval(self.granted);
        if self.needs_early_renewal.load(Ordering::Acquire) {
            return Some(regular.min(now + early_renewal_delay(self.ttl())));
        }
        self.settings.renewal.then_some(regular)
    }

    pub(crate) fn lock_entry(&self) -> LockEntry {
        LockEntry { term: self.ttl(), ..self.lock_entry.clone() }
    }

    pub(crate) fn owner(&self) -> Owner {
        self.lock_entry.owner
    }

    pub(crate) fn ttl(&self) -> Duration {
        Duration::from_nanos(self.ttl_nanos.load(Ordering::Acquire))
    }

    pub(crate) fn set_ttl(&self, ttl: Duration) {
        if self.is_shared.load(Ordering::Acquire) {
            self.ttl_nanos.fetch_max(nanos(ttl), Ordering::AcqRel);
        } else {
            self.ttl_nanos.store(nanos(ttl), Ordering::Release);
        }
    }

    /// Returns the time between two renewals. A reader must not learn of a loss later because another has extended the
    /// hold.
    pub(crate) fn renewal_interval(&self, granted: Duration) -> Duration {
        let ttl = if self.is_shared.load(Ordering::Acquire) { self.settings.ttl } else { self.ttl() };
        ttl.min(granted) / 3
    }

    pub(crate) fn mark_as_shared(&self) {
        self.is_shared.store(true, Ordering::Release);
    }

    /// Records that a task asks for `ttl`, and returns the TTL to request.
    pub(crate) fn request_ttl(&self, ttl: Duration) -> Duration {
        let ttl = if self.is_shared.load(Ordering::Acquire) { ttl.max(self.ttl()) } else { ttl };
        self.has_other_ttl.fetch_or(ttl != self.settings.ttl, Ordering::AcqRel);
        ttl
    }

    /// Returns whether the store may keep the lock for another TTL than that of the settings.
    pub(crate) fn has_other_ttl(&self) -> bool {
        self.has_other_ttl.load(Ordering::Acquire)
    }

    pub(crate) fn confirmed_at(&self) -> Moment {
        Moment::from_nanos(self.confirmed_at.load(Ordering::Acquire))
    }

    pub(crate) fn valid_until(&self) -> Moment {
        Moment::from_nanos(self.valid_until.load(Ordering::Acquire))
    }

    /// Records that the request sent at `sent` was granted a TTL of `granted`. Validity never shrinks, because no
    /// request shortens a TTL at the store.
    pub(crate) fn extend_validity(&self, sent: Moment, granted: Duration) {
        self.valid_until.fetch_max(validity(sent, granted).as_nanos(), Ordering::AcqRel);
        self.confirmed_at.fetch_max(sent.as_nanos(), Ordering::AcqRel);
        self.needs_early_renewal.store(false, Ordering::Release);
    }

    fn lock_renewal_error(&self) -> MutexGuard<'_, Option<Error>> {
        self.renewal_error.lock()
    }

    pub(crate) fn set_renewal_error(&self, error: Option<&Error>) {
        *self.lock_renewal_error() = error.cloned();
    }

    /// Records an error unless there is one already, which is probably more specific. Returns whether it did.
    pub(crate) fn record_first_renewal_error(&self, error: &Error) -> bool {
        let mut recorded = self.lock_renewal_error();
        let is_first = recorded.is_none();
        recorded.get_or_insert_with(|| error.clone());
        is_first
    }

    /// Describes why the renewals since the last confirmation have failed, with the remedy if there is one.
    pub(crate) fn renewal_error(&self) -> Option<String> {
        let error = self.lock_renewal_error().clone()?;
        let error = lookup::explained(error, &self.background);
        Some(match error.get_advice() {
            Some(advice) => format!("{}; {advice}", error.what()),
            None => error.what().to_owned(),
        })
    }

    pub(crate) fn has_renewal_timed_out(&self) -> bool {
        self.lock_renewal_error().as_ref().is_some_and(Error::is_request_timeout)
    }

    /// Returns when the holder must be notified of expiry unless the hold is renewed first. This is shortly before its
    /// validity ends.
    pub(crate) fn notify_at(&self) -> Moment {
        self.valid_until() - notice_period(self.ttl())
    }

    pub(crate) fn is_held(&self) -> bool {
        !self.degraded && self.loss().is_none() && self.background.now() < self.valid_until()
    }

    /// Returns whether the hold is valid and would not be reported lost immediately.
    pub(crate) fn is_usable_at(&self, now: Moment) -> bool {
        !self.degraded && self.loss().is_none() && now < self.notify_at()
    }

    pub(crate) fn loss(&self) -> Option<LossCause> {
        self.loss.get().copied()
    }

    /// Returns whether the lock is still worth keeping. After the client was closed, it is kept for the work that has
    /// not stopped yet.
    pub(crate) fn may_be_renewed(&self) -> bool {
        self.loss().is_none_or(|cause| cause == LossCause::Closed)
    }

    /// Marks the hold as lost and wakes all listeners. Returns true if this call was the first to do so.
    pub(crate) fn lose(&self, cause: LossCause) -> bool {
        let first = self.loss.set(cause).is_ok();
        if first && !self.degraded {
            let meters = &self.settings.meters;
            let counter = match cause {
                LossCause::Taken => &meters.lost_taken,
                LossCause::Expired | LossCause::MaxHold => &meters.lost_expired,
                LossCause::Closed | LossCause::Stopped => &meters.lost_closed,
            };
            counter.increment(1);
        }
        if first {
            self.lost.notify_waiters();
        }
        first
    }

    /// Returns why the hold is lost, if it is.
    ///
    /// The renewer reports a loss before the validity ends, unless the process is paused. After a pause, the caller may
    /// run before the renewer, so this method also checks the clock.
    pub(crate) fn check_loss(&self) -> Option<LossCause> {
        if self.background.now() >= self.valid_until() {
            self.lose(LossCause::Expired);
        }
        self.loss()
    }

    /// Notes that a caller is being told that the hold is no longer valid.
    pub(crate) fn report_loss(&self) {
        self.was_loss_reported.store(true, Ordering::Release);
    }

    /// Like [`is_held`](Hold::is_held), for an answer that goes to a caller.
    pub(crate) fn report_is_held(&self) -> bool {
        let is_held = self.is_held();
        if !is_held {
            self.report_loss();
        }
        is_held
    }

    /// Returns whether the work under this hold had a reason to end early. If so, the hold is lost.
    pub(crate) fn was_asked_to_stop(&self) -> bool {
        if self.was_loss_reported.load(Ordering::Acquire) {
            // A late renewal may have restored a validity whose end only the clock had shown.
            self.lose(LossCause::Expired);
            return true;
        }
        matches!(self.loss(), Some(LossCause::Closed | LossCause::MaxHold | LossCause::Stopped))
    }

    /// Resolves when [`check_loss`](Hold::check_loss) reports a loss.
    pub(crate) async fn lost(&self) -> LossCause {
        let notified = self.lost.notified();
        tokio::pin!(notified);
        // Register before checking, so that a loss in between is not missed.
        notified.as_mut().enable();
        poll_fn(|cx| {
            let _ = notified.as_mut().poll(cx);
            self.check_loss().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Like [`lost`](Hold::lost), for a hold that the renewer does not watch.
    pub(crate) async fn lost_without_renewer(&self) -> LossCause {
        let end = self.background.sleep_until(self.valid_until());
        tokio::select! {
            biased;
            cause = self.lost() => cause,
            () = end => self.lost().await,
        }
    }
}

fn nanos(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_nanos()).unwrap_or(u64::MAX)
}

fn validity(since: Moment, granted: Duration) -> Moment {
    since + granted.saturating_sub(drift(granted))
}

/// Returns the delay before the first renewal after a handoff: 1% of the TTL, at most 5 ms.
///
/// The TTL of the handoff is far longer. The delay lets the notified task run first, and a lock that is released within
/// it needs no renewal.
fn early_renewal_delay(ttl: Duration) -> Duration {
    (ttl / 100).min(Duration::from_millis(5))
}

/// Returns how long before its validity ends a holder is notified: 1% of the TTL plus 5 ms, at most 250 ms.
fn notice_period(ttl: Duration) -> Duration {
    (ttl / 100 + Duration::from_millis(5)).min(Duration::from_millis(250))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::key::Key;

    #[tokio::test(start_paused = true)]
    async fn a_late_reply_does_not_restore_a_lost_lease() {
        let background = Background::on_this_runtime(1);
        let ttl = Duration::from_millis(900);
        let lock_entry = LockEntry {
            key: Key::new("k").unwrap(),
            owner: Owner::from_id(1),
            mode: Mode::Exclusive,
            term: ttl,
            raw: None,
        };
        let meters = Arc::new(ClassMeters::new("memory", "default"));
        let settings =
            Arc::new(Settings { ttl, renewal: true, value: Arc::default(), meters, policy_state: None });
        let hold = Hold::new(lock_entry, 1, settings, background.clone(), background.now(), ttl);
        tokio::time::sleep(Duration::from_millis(300)).await;
        let sent = background.now();
        tokio::time::sleep(Duration::from_millis(700)).await;
        assert_eq!(hold.lost().await, LossCause::Expired);
        hold.extend_validity(sent, ttl);
        assert!(!hold.is_held());
        assert_eq!(hold.loss(), Some(LossCause::Expired));
    }
}
