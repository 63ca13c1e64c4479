//! The lease: a task's handle to a lock that it holds.

use std::fmt;
use std::future::Future;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use tracing::Instrument as _;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::{Key, Owner, Token};
use crate::base::time::{Moment, check_ttl};
use crate::client::Tenure;
use crate::contract::{Mode, Released};
use crate::core::hold::{Hold, LossCause};
use crate::core::local_queue::Turn;
use crate::core::renewer;
use crate::core::work::WorkGuard;
use crate::primitives::guarded;
use crate::primitives::once::ScheduledTime;
use crate::primitives::watch::{EndSignal, LeaseWatch};
use crate::primitives::work_loop::LoopLink;

/// Users filter logs by target, so it does not follow the module path.
const LOG_TARGET: &str = "tenure::lease";

/// A held lock. The client renews it, unless renewal is off, until it is released, dropped or lost.
///
/// Dropping a lease releases the lock in the background. Work on another thread or task does not stop with it, so start
/// blocking work with [`spawn_blocking`](Lease::spawn_blocking), and give other tasks a [`watch`](Lease::watch).
///
/// A lease can be lost at any time: the store may be unavailable, the key may be removed, or the process may pause for
/// longer than the TTL. Do the work inside [`run`](Lease::run), or watch [`lost`](Lease::lost). Also pass the [fencing
/// token](Lease::token) to the protected resource, because only the resource can reject a holder that has not noticed
/// its loss yet.
///
/// # Examples
/// ```
/// # async fn write_report(token: tenure::Token) {}
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
/// # let tenure = tenure::connect("memory:").await?;
/// let lease = tenure.mutex("reports/daily").acquire().await?;
/// lease.run(write_report(lease.token())).await?;
/// lease.release().await?;
/// # tenure.close().await }
/// ```
#[doc(alias("Guard", "LockGuard", "MutexGuard", "Permit"))]
#[must_use = "dropping a lease releases the lock"]
pub struct Lease {
    // The turn must be dropped first, because `tenure` may be the last handle, whose drop waits for the release.
    shared: Option<Arc<Shared>>,
    tenure: Tenure,
    user: User,
}

/// On whose behalf a lease keeps the lock.
#[derive(Clone, Copy, PartialEq, Eq)]
enum User {
    Caller,
    BlockingWork,
}

/// What reentered leases have in common. The turn ends with the last of them.
struct Shared {
    turn: Turn,
    /// The number of leases that belong to a caller. Once it is zero, it stays zero.
    callers: AtomicUsize,
    /// Created with the first watch, so that a lease without one pays nothing for it.
    end_signal: OnceLock<EndSignal>,
    /// Set only for the run of a daily or cron job.
    scheduled_at: OnceLock<Box<ScheduledTime>>,
    /// Set only for the work of a job or a leader that `start` runs.
    work_loop: OnceLock<LoopLink>,
    role: Role,
}

/// Selects how the start and the end of a lease are logged.
#[derive(Clone, Copy)]
pub(crate) enum Role {
    Holder,
    Leader,
}

impl Role {
    fn log_start(self, turn: &Turn) {
        let Turn { token, hold, .. } = turn;
        match self {
            // A warning has announced a degraded lease.
            _ if hold.degraded => {}
            Role::Holder => {
                tracing::debug!(target: LOG_TARGET, key = %turn.key(), %token, "the lock was acquired")
            }
            Role::Leader => {
                tracing::info!(target: LOG_TARGET, key = %turn.key(), %token, "this candidate was elected leader")
            }
        }
    }
}

/// Logs the end of a lease when it is dropped. It must outlive the turn, so that the release does not wait for the log.
pub(crate) struct EndEvent {
    role: Role,
    key: Key,
    token: Token,
    loss: Option<LossCause>,
    is_degraded: bool,
}

impl Drop for EndEvent {
    fn drop(&mut self) {
        let EndEvent { key, token, .. } = &*self;
        let loss = self.loss.map(tracing::field::display);
        match self.role {
            _ if self.is_degraded => {}
            Role::Holder => tracing::debug!(target: LOG_TARGET, %key, %token, loss, "the lease was released"),
            Role::Leader => {
                tracing::info!(target: LOG_TARGET, %key, %token, loss, "this leader has resigned")
            }
        }
    }
}

impl Lease {
    pub(crate) fn new(tenure: Tenure, turn: Turn, role: Role) -> Lease {
        role.log_start(&turn);
        turn.settings.meters.holders.increment(1.0);
        let shared = Shared {
            turn,
            callers: AtomicUsize::new(1),
            end_signal: OnceLock::new(),
            scheduled_at: OnceLock::new(),
            work_loop: OnceLock::new(),
            role,
        };
        Lease { shared: Some(Arc::new(shared)), tenure, user: User::Caller }
    }

    pub(crate) fn tenure(&self) -> &Tenure {
        &self.tenure
    }

    fn shared(&self) -> &Shared {
        // Only methods that consume the lease take the turn.
        self.shared.as_ref().unwrap_or_else(|| unreachable!("a lease has a turn until it ends"))
    }

    pub(crate) fn turn(&self) -> &Turn {
        &self.shared().turn
    }

    /// Gives up this lease's share of the turn. If it was the last one, returns the turn, which the caller must end.
    ///
    /// The watches are notified here, so none of them reports the lock as held once the next holder has it.
    pub(crate) fn take_turn(&mut self) -> Option<(Turn, EndEvent)> {
        let shared = self.shared.take()?;
        if self.user == User::Caller {
            shared.callers.fetch_sub(1, Ordering::Relaxed);
        }
        let Shared { turn, end_signal, role, .. } = Arc::into_inner(shared)?;
        let now = self.now();
        let meters = &turn.settings.meters;
        meters.holders.decrement(1.0);
        meters.hold.record(now.since(turn.began).as_secs_f64());
        if let Some(end_signal) = end_signal.into_inner() {
            end_signal.send(&turn.hold, now);
        }
        let event = EndEvent {
            role,
            key: turn.key().clone(),
            token: turn.token,
            loss: loss_at(&turn.hold, now),
            is_degraded: turn.hold.degraded,
        };
        Some((turn, event))
    }

    /// Returns the fencing token, which is greater than that of every earlier lease of the key that conflicts with this
    /// one. It is 0 if the lease is [degraded](Lease::is_degraded).
    #[doc(alias("fencing_token", "sequencer"))]
    #[must_use]
    pub fn token(&self) -> Token {
        self.turn().token
    }

    /// Returns whether **no lock** backs this lease, because the store was unavailable and the lock's
    /// [policy](crate::Outage::RunWithoutLock) allows running without it. Other clients may be working at the same
    /// time.
    ///
    /// A degraded lease has token 0, which every [fence](crate::fence) rejects. It is never [held](Lease::is_held), and
    /// [`release`](Lease::release) returns `WasLost`. [`run`](Lease::run) and [`lost`](Lease::lost) work as usual: the
    /// lease is lost when the time that the policy allows has passed.
    #[must_use]
    pub fn is_degraded(&self) -> bool {
        self.turn().hold.degraded
    }

    /// Returns the key.
    #[must_use]
    pub fn key(&self) -> &Key {
        self.turn().key()
    }

    /// Returns the mode in which the key is held.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.turn().mode()
    }

    /// Returns the name of the engine that granted the lease, such as `redis`.
    #[must_use]
    pub fn engine(&self) -> &'static str {
        self.tenure.core().guarantees.engine
    }

    /// Returns the owner ID under which the store lists this holder. Leases that use the same grant have the same one.
    #[must_use]
    pub fn owner(&self) -> Owner {
        self.turn().hold.owner()
    }

    /// Returns the scheduled time that a run serves, if this is the lease of a daily or cron [job](crate::Once).
    /// Without `catch_up`, the run may have started before that time.
    #[doc(alias("logical_date", "fire_time"))]
    #[must_use]
    pub fn scheduled_at(&self) -> Option<&ScheduledTime> {
        self.shared().scheduled_at.get().map(AsRef::as_ref)
    }

    /// Like [`deadline`](Lease::deadline), on the client's clock. For a degraded lease, this returns the clock's
    /// origin.
    #[doc(hidden)]
    #[must_use]
    pub fn valid_until(&self) -> Moment {
        if self.is_degraded() { Moment::default() } else { self.turn().hold.valid_until() }
    }

    /// Returns the time until which the lease is known to be valid, or the current time if it is lost.
    ///
    /// Validity starts just before the last confirmed request was sent, and lasts for the TTL minus a drift allowance
    /// of 2% plus 2 ms. **On a contended key, a lease with [renewal](crate::Lock::renewal) may start with 3 s or
    /// less**, until its first renewal a few milliseconds later. A lease without renewal starts with its full TTL.
    ///
    /// Call it again after every wait, because renewal moves the deadline and `Instant` stops while the machine is
    /// suspended.
    #[doc(alias("expires_at", "valid_until"))]
    #[must_use]
    pub fn deadline(&self) -> Instant {
        let until = if self.remaining().is_zero() { Moment::default() } else { self.valid_until() };
        self.tenure.core().background.instant(until)
    }

    /// Returns how long the lease remains valid, or zero if it is lost. On a contended key, this may [start
    /// short](Lease::deadline).
    #[must_use]
    pub fn remaining(&self) -> Duration {
        let remaining = self.remaining_unreported();
        if remaining.is_zero() {
            self.turn().hold.report_loss();
        }
        remaining
    }

    fn remaining_unreported(&self) -> Duration {
        match self.turn().hold.loss() {
            Some(_) => Duration::ZERO,
            None => self.valid_until().since(self.now()),
        }
    }

    /// Returns whether the lease is valid at this moment. It may be lost immediately afterwards. To decide whether
    /// blocking work continues, call [`should_stop`](Lease::should_stop) instead.
    #[doc(alias("is_locked", "is_valid"))]
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.turn().hold.report_is_held()
    }

    /// Returns whether work that cannot be cancelled should end. Call it between the steps of such work.
    ///
    /// It returns `true` in two cases, and keeps doing so:
    ///
    /// - The lease is lost, which includes that the client was closed. A [degraded](Lease::is_degraded) lease is lost
    ///   only when the time that its policy allows has passed.
    /// - Only work from [`spawn_blocking`](Lease::spawn_blocking) still keeps the lock, because the caller has released
    ///   it, has resigned or was cancelled.
    ///
    /// See [`spawn_blocking`](Lease::spawn_blocking) for an example.
    #[doc(alias("is_cancelled", "should_continue"))]
    #[must_use]
    pub fn should_stop(&self) -> bool {
        self.loss().is_some() || self.shared().callers.load(Ordering::Relaxed) == 0
    }

    /// Returns whether the service is stopping, because [`JobHandle::stop`](crate::JobHandle::stop) has been called for
    /// the job or the leader that has this lease. It is always `false` for a lease that `start` has not acquired.
    ///
    /// The signal is separate from a loss: the lease stays valid, and work that ignores the signal still finishes.
    #[doc(alias("is_shutting_down", "stop_requested"))]
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.shared().work_loop.get().is_some_and(|link| link.stop.is_raised())
    }

    /// Resolves when the service [is stopping](Lease::is_stopping).
    ///
    /// # Cancel safety
    /// This method only waits.
    pub async fn stopping(&self) {
        match self.shared().work_loop.get() {
            Some(link) => link.stop.raised().await,
            None => std::future::pending().await,
        }
    }

    /// Resolves when the lease is lost. The future borrows the lease, so use [`watch`](Lease::watch) in another task.
    ///
    /// If renewals go unanswered, this resolves before the validity ends, by 1% of the TTL plus 5 ms and at most 250
    /// ms. If the key was removed from the store, it resolves when the next renewal detects that. Another client may
    /// already hold the lock by then.
    ///
    /// # Examples
    /// ```
    /// # async fn process_orders() {}
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
    /// # let tenure = tenure::connect("memory:").await?;
    /// let lease = tenure.mutex("orders").acquire().await?;
    /// tokio::select! {
    ///     biased;
    ///     cause = lease.lost() => eprintln!("stopping, because the lease was lost: {cause}"),
    ///     () = process_orders() => {}
    /// }
    /// # drop(lease); tenure.close().await }
    /// ```
    ///
    /// # Cancel safety
    /// This method only waits. The future may be dropped and recreated at any time.
    #[doc(alias("on_lost", "expired"))]
    pub async fn lost(&self) -> LossCause {
        wait_for_loss(&self.turn().hold).await
    }

    /// Returns a handle that observes this lease without keeping the lock. It can be cloned and sent to other tasks and
    /// threads. See [`LeaseWatch`] for an example.
    #[doc(alias("subscribe", "cancellation_token", "handle_lost_token"))]
    pub fn watch(&self) -> LeaseWatch {
        let Shared { turn, end_signal, .. } = self.shared();
        LeaseWatch::new(turn, end_signal.get_or_init(EndSignal::new), &self.tenure.core().background)
    }

    /// Runs `work`, and cancels it if the lease is lost. See [`Lease`] for an example.
    ///
    /// Work can be cancelled only at an `.await`, and cancelling it does not stop the tasks and threads that it has
    /// started. See [`spawn_blocking`](Lease::spawn_blocking) and [`watch`](Lease::watch) for those.
    ///
    /// [`Tenure::close`] cancels the work too, and releases the lock only after the work's future has been dropped.
    ///
    /// # Errors
    /// `Lost` if the client knows of a loss by the time that the work ends. Every form of `run` and `spawn_blocking`
    /// has this rule. If the work has still run to its end, because its last step did not yield, **its result is
    /// discarded** and a warning is logged. [`may_have_taken_effect`](Error::may_have_taken_effect) is `false` only if
    /// the work did not start.
    ///
    /// # Cancel safety
    /// Dropping the future drops the work. The lease stays held.
    pub fn run<T>(&self, work: impl Future<Output = T>) -> impl Future<Output = Result<T>> {
        guarded::run(std::slice::from_ref(self), Box::pin(work)).map(|(result, _event)| result)
    }

    /// Keeps a closing client from releasing the lock until the guard is dropped. Check for a loss after this call.
    pub(crate) fn guard_work(&self) -> WorkGuard {
        WorkGuard::new(self.tenure.core(), self.owner())
    }

    /// Renews the lease immediately with a new TTL, which later renewals also use. A TTL that the store has already
    /// granted is never shortened. Readers that share a lock all keep the longest TTL that one of them has asked
    /// for, even after that one has left.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
    /// # let tenure = tenure::connect("memory:").await?;
    /// use std::time::Duration;
    ///
    /// let lease = tenure.mutex("import").ttl(Duration::from_secs(10)).renewal(false).acquire().await?;
    /// lease.extend(Duration::from_secs(60)).await?;
    /// assert!(lease.remaining() > Duration::from_secs(10));
    /// # drop(lease); tenure.close().await }
    /// ```
    ///
    /// # Errors
    /// `Invalid` for a TTL that is out of bounds. `Lost` if the lease is lost. `Unavailable` if the store did not
    /// reply, in which case the lease has either the old or the new TTL.
    ///
    /// # Cancel safety
    /// The request continues in the background and may still take effect.
    #[doc(alias("renew", "refresh"))]
    pub async fn extend(&self, ttl: Duration) -> Result<()> {
        let core = self.tenure.core();
        let result = async {
            let ttl = check_ttl(ttl, &core.guarantees)?;
            self.turn().extend(ttl).instrument(self.span("extend", self.key())).await
        };
        result.await.map_err(|error| self.with_context("extend", error))
    }

    /// Returns another lease on the same lock, with the same token, for nested code that would otherwise wait for its
    /// own caller. The lock is released with the last of these leases. No request is sent.
    ///
    /// This is the only form of reentrancy. Pass the new lease to a concurrent task only if both tasks may safely work
    /// at the same time. Do not use it to watch for a loss, because it keeps the lock held. Use
    /// [`watch`](Lease::watch).
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
    /// # let tenure = tenure::connect("memory:").await?;
    /// let outer = tenure.mutex("orders/42").acquire().await?;
    /// let inner = outer.reenter()?;
    /// inner.release().await?;
    /// assert!(outer.is_held());
    /// # outer.release().await?; tenure.close().await }
    /// ```
    ///
    /// # Errors
    /// `Lost` if the lease is lost.
    #[doc(alias("reentrant", "recursive"))]
    pub fn reenter(&self) -> Result<Lease> {
        if self.loss().is_some() {
            return Err(self.with_context("reenter", renewer::lost()));
        }
        Ok(self.share(self.user))
    }

    /// Returns a lease that keeps the lock for blocking work, even if this one is lost.
    pub(crate) fn share_with_work(&self) -> Lease {
        self.share(User::BlockingWork)
    }

    fn share(&self, user: User) -> Lease {
        if user == User::Caller {
            self.shared().callers.fetch_add(1, Ordering::Relaxed);
        }
        Lease { shared: self.shared.clone(), tenure: self.tenure.clone(), user }
    }

    /// Describes why the latest renewal failed, unless one has succeeded since. The command adds this to its messages.
    #[doc(hidden)]
    #[must_use]
    pub fn renewal_error(&self) -> Option<String> {
        self.turn().hold.renewal_error()
    }

    /// Returns whether that renewal failed because it took too long.
    #[doc(hidden)]
    #[must_use]
    pub fn has_renewal_timed_out(&self) -> bool {
        self.turn().hold.has_renewal_timed_out()
    }

    /// Returns why the lease is lost, if it is. The loss then counts as reported to the holder.
    pub(crate) fn loss(&self) -> Option<LossCause> {
        let hold = &self.turn().hold;
        hold.check_loss().inspect(|_| hold.report_loss())
    }

    /// Converts a write lease into a read lease atomically, so that no other writer gets in between. Readers at the
    /// head of the queue are admitted, and writers keep waiting. The new lease has a greater token, and the watches of
    /// this lease end. See [`RwLock`](crate::RwLock) for an example.
    ///
    /// There is no upgrade, because two readers that both requested one would deadlock.
    ///
    /// # Errors
    /// Every error releases this lease.
    ///
    /// - `Lost` if the lease was lost.
    /// - `Invalid` if it is not exclusive, if it was reentered, or if blocking work still uses it.
    /// - `Unsupported` if the engine cannot change the mode of a held lock.
    /// - `Unavailable` if the store did not reply.
    ///
    /// # Cancel safety
    /// Dropping the future releases the lock.
    pub async fn downgrade(mut self) -> Result<Lease> {
        let tenure = self.tenure.clone();
        let key = self.key().clone();
        let converted = match self.check_can_downgrade() {
            Err(error) => Err(error),
            Ok(()) => match self.take_turn() {
                None => Err(Error::new(ErrorKind::Invalid, "a reentered lease cannot be downgraded")),
                Some((turn, _event)) => turn.convert(Mode::Shared).await,
            },
        };
        let engine = tenure.core().guarantees.engine;
        match converted {
            Ok(turn) => Ok(Lease::new(tenure, turn, Role::Holder)),
            Err(error) => {
                Err(error.called("downgrade").key(&key).engine(engine).advice("this lease was released"))
            }
        }
    }

    fn check_can_downgrade(&self) -> Result<()> {
        match self.mode() {
            Mode::Exclusive if self.tenure.core().guarantees.converts => Ok(()),
            Mode::Exclusive => {
                let what = "this engine cannot change the mode of a held lock";
                Err(Error::new(ErrorKind::Unsupported, what))
            }
            _ => Err(Error::new(ErrorKind::Invalid, "the lease must be exclusive to be downgraded")),
        }
    }

    /// Releases the lock. Returns `WasLost` if the lease had already been lost, in which case the work may have
    /// overlapped with another holder's.
    ///
    /// If another task of this client is waiting, the lock is usually handed to it without a request.
    ///
    /// While a lease from [`reenter`](Lease::reenter) or work from [`spawn_blocking`](Lease::spawn_blocking) remains,
    /// this gives up only this lease. It returns `Released` immediately, although **the lock stays held** until the
    /// last of them ends. Await [`LeaseWatch::ended`] to wait for that.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
    /// # let tenure = tenure::connect("memory:").await?;
    /// let lease = tenure.mutex("orders/42").acquire().await?;
    /// lease.release().await?.or_lost()?; // Treat a lost lease as an error.
    /// # tenure.close().await }
    /// ```
    ///
    /// # Errors
    /// `Unavailable` if the store did not reply. The client keeps retrying in the background. If it never succeeds, the
    /// lock ends as the engine's [`Ends`](crate::engine::Ends) describes, usually after its TTL.
    ///
    /// # Cancel safety
    /// The release continues in the background.
    #[doc(alias = "unlock")]
    pub async fn release(mut self) -> Result<Released> {
        let was_lost = self.is_degraded() || self.turn().hold.loss().is_some();
        let Some((turn, event)) = self.take_turn() else {
            return Ok(if was_lost { Released::WasLost } else { Released::Released });
        };
        let span = self.span("release", &event.key);
        let answer = turn.end().instrument(span).await;
        let engine = self.tenure.core().guarantees.engine;
        match answer {
            Ok(_) if was_lost => Ok(Released::WasLost),
            other => other.map_err(|error| error.operation("release").key(&event.key).engine(engine)),
        }
    }

    pub(crate) fn set_scheduled_at(&self, time: ScheduledTime) {
        self.shared().scheduled_at.get_or_init(|| Box::new(time));
    }

    pub(crate) fn link_to_loop(&self, link: LoopLink) {
        self.shared().work_loop.get_or_init(|| link);
    }

    /// Returns the current time by the client's clock.
    pub(crate) fn now(&self) -> Moment {
        self.tenure.core().background.now()
    }

    fn span(&self, operation: &'static str, key: &Key) -> tracing::Span {
        let engine = self.tenure.core().guarantees.engine;
        tracing::debug_span!(target: LOG_TARGET, "tenure", operation, key = key.as_str(), engine)
    }

    pub(crate) fn with_context(&self, operation: &'static str, mut error: Error) -> Error {
        if error.is_lost() {
            self.turn().hold.report_loss();
            if let Some(cause) = self.renewal_error() {
                error = error.suffixed(&format!(" (last renewal error: {cause})"));
            }
        }
        self.tenure.with_context(operation, error).key(self.key())
    }
}

/// Returns why a hold is lost at `now`, if it is. After a pause, the clock shows an expiry before the renewer reports
/// it.
pub(crate) fn loss_at(hold: &Hold, now: Moment) -> Option<LossCause> {
    hold.loss().or_else(|| (now >= hold.valid_until()).then_some(LossCause::Expired))
}

/// Resolves when a hold is lost, whether it is degraded or not.
pub(crate) async fn wait_for_loss(hold: &Hold) -> LossCause {
    let cause = if hold.degraded { hold.lost_without_renewer().await } else { hold.lost().await };
    hold.report_loss();
    cause
}

impl fmt::Display for LossCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LossCause::Taken => "the store no longer lists this holder",
            LossCause::Expired => "the lease was not renewed in time",
            LossCause::Closed => "the client was closed",
            LossCause::MaxHold => "max_hold was reached",
            LossCause::Stopped => "the deadline of the stop has passed",
        })
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        drop(self.take_turn());
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease")
            .field("key", self.key())
            .field("token", &self.token())
            .field("degraded", &self.is_degraded())
            .field("remaining", &self.remaining_unreported())
            .finish_non_exhaustive()
    }
}
