//! The lease: what a task holds.

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tracing::Instrument as _;

use crate::client::Tenure;
use crate::core::held::LossCause;
use crate::core::local_queue::Turn;
use crate::core::renewer;
use crate::engine::{Mode, Record, Released};
use crate::error::{Error, ErrorKind, Result};
use crate::key::{Key, Owner, Token};
use crate::time::{Moment, check_term};

/// A lock that is held. Renewed by itself (unless that was switched off) until it is released,
/// dropped or lost.
///
/// Dropping it releases it in the background. A lease can be lost at any time: when the store does
/// not answer, when somebody removes the key, when the process stands still for longer than the
/// term. So either work inside [`run`](Lease::run), or watch [`lost`](Lease::lost); and give
/// [`token`](Lease::token) to what the lock protects, because only that can refuse a holder who has
/// not noticed yet.
#[must_use = "dropping a lease releases the lock"]
pub struct Lease {
    // The turn goes first when the lease is dropped: the handle may be the last one, and waits then.
    // It is shared by those who entered through one another, and ends with the last of them.
    turn: Option<Arc<Turn>>,
    tenure: Tenure,
}

impl Lease {
    pub(crate) fn new(tenure: Tenure, turn: Turn) -> Lease {
        turn.hold.settings.meters.holders.increment(1.0);
        Lease { turn: Some(Arc::new(turn)), tenure }
    }

    fn turn(&self) -> &Turn {
        // Taken only by `release` and by drop, which consume the lease.
        self.turn.as_ref().unwrap_or_else(|| unreachable!("a lease has a turn until it ends"))
    }

    /// The fencing token: larger than that of every earlier lease of the key. 0 if the lease is
    /// [degraded](Lease::is_degraded).
    #[must_use]
    pub fn token(&self) -> Token {
        self.turn().token
    }

    /// The store's own number of the grant.
    #[must_use]
    pub fn raw_token(&self) -> u64 {
        self.turn().hold.raw
    }

    /// Whether there is **no lock** behind it: the engine did not answer, and the lock's
    /// [policy](crate::Outage::RunWithoutLock) says to go on without. Others may work at the same time.
    ///
    /// Its token is 0, which every [guard](crate::fence) refuses. It is never [held](Lease::is_held), and
    /// [`release`](Lease::release) answers `WasLost`. [`run`](Lease::run) and [`lost`](Lease::lost) work as always: it ends when the time
    /// that the policy allows is over.
    #[must_use]
    pub fn is_degraded(&self) -> bool {
        self.turn().hold.degraded
    }

    /// The key.
    #[must_use]
    pub fn key(&self) -> &Key {
        self.turn().key()
    }

    /// How the key is held.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.turn().mode()
    }

    /// The name of the engine that granted it, such as `redis`.
    #[must_use]
    pub fn engine(&self) -> &'static str {
        self.tenure.core().promises.engine
    }

    /// The id of the acquisition this lease belongs to, as the store shows it.
    #[must_use]
    pub fn owner(&self) -> Owner {
        self.turn().hold.stake().owner
    }

    /// Until when nobody else can hold the key, as far as is proved now; renewal moves it on.
    ///
    /// Counted from before the request that was answered was sent, less 2 % of the term and 2 ms (R1 of
    /// `DESIGN.md`). The clock's beginning if the lease is degraded: nothing is proved.
    #[must_use]
    pub fn valid_until(&self) -> Moment {
        if self.is_degraded() { Moment::default() } else { self.turn().hold.valid_until() }
    }

    /// [`valid_until`](Lease::valid_until) for `tokio::time::sleep_until`, time limits and logs: as it is now, since renewal moves
    /// it on. Now, if it is lost. An `Instant` stands still while the machine sleeps, so ask again after a wait.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        let until = if self.remaining().is_zero() { Moment::default() } else { self.valid_until() };
        self.tenure.core().background.instant(until)
    }

    /// How long it is still valid; zero if it is lost.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        match self.turn().hold.loss() {
            Some(_) => Duration::ZERO,
            None => self.valid_until().since(self.tenure.core().background.now()),
        }
    }

    /// Whether it is valid at this moment. It may end right after.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.turn().hold.is_held()
    }

    /// Resolves when the lease can no longer be proved. Where renewals are not answered, that is before its
    /// validity ends: by 1 % of the term and 5 ms, at most 250 ms. Where somebody took the key away, it is
    /// with the next renewal, which finds out.
    ///
    /// # Cancel safety
    /// It only waits; drop and call it as often as you like.
    pub async fn lost(&self) -> LossCause {
        let hold = &self.turn().hold;
        if hold.degraded {
            return hold.lost_without_renewer().await;
        }
        hold.lost().await
    }

    /// Runs work, and drops it when the lease is lost.
    ///
    /// # Errors
    /// `Lost` if the lease is lost before the work ends. Work that does not yield cannot be dropped.
    ///
    /// # Cancel safety
    /// Dropping the future drops the work; the lease stays.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        tokio::select! {
            biased;
            cause = self.lost() => {
                let what = match cause {
                    LossCause::Expired if self.is_degraded() => "the time for which it may go on without the lock is over",
                    LossCause::Taken => "the lease was lost: the store says that it is not ours any more",
                    LossCause::Expired => "the lease was lost: it was not renewed in time",
                    LossCause::Closed => "the lease was lost: the client was closed",
                };
                Err(self.complete("run", Error::new(ErrorKind::Lost, what).advice("the work was stopped")))
            }
            result = work => Ok(result),
        }
    }

    /// A new term from now on, for this lease and its renewals. It never shortens what the store has
    /// granted already.
    ///
    /// # Errors
    /// `Invalid` for a term out of bounds, `Lost`, or `Unavailable` if the store did not answer; then
    /// the lease stays as it was, or has the new term.
    ///
    /// # Cancel safety
    /// The request goes on; its effect, if any, counts.
    pub async fn extend(&self, term: Duration) -> Result<()> {
        let core = self.tenure.core();
        let result = async {
            let term = check_term(term, &core.promises)?;
            let ticket = self.turn().ticket().ok_or_else(renewer::lost)?;
            core.renewer.extend(ticket, term).instrument(self.span("extend", self.key())).await
        };
        result.await.map_err(|error| self.complete("extend", error))
    }

    /// Another lease of the same hold, with the same token, for a part of the work that would otherwise wait
    /// for itself. The lock is given back with the last of them. Asks nobody.
    ///
    /// This is the only way to enter twice: tasks that acquire a lock never share it. Passing the new lease
    /// to a task that works at the same time is sound only if the two may.
    ///
    /// # Errors
    /// `Lost` if the lease is lost.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
    /// # let tenure = tenure::connect("memory:").await?;
    /// let outer = tenure.mutex("orders/42").acquire().await?;
    /// let inner = outer.reenter()?;
    /// inner.release().await?;
    /// assert!(outer.is_held());
    /// # outer.release().await?; tenure.close().await }
    /// ```
    pub fn reenter(&self) -> Result<Lease> {
        let goes_on = self.is_held() || self.is_degraded() && self.turn().hold.loss().is_none();
        if !goes_on {
            return Err(self.complete("reenter", renewer::lost()));
        }
        Ok(Lease { turn: self.turn.clone(), tenure: self.tenure.clone() })
    }

    /// Makes a writer a reader, without a moment in between in which somebody else could write. Readers that
    /// wait at the head of the queue enter; writers wait on. The lease that it becomes has a greater token.
    ///
    /// There is no way back up: two readers who both wanted it would wait for each other.
    ///
    /// # Errors
    /// In each case this lease is given back. `Lost` if it was lost, `Invalid` if it is no writer's, or was entered
    /// more than once, `Unsupported` where the store's entries cannot change their mode, `Unavailable` if
    /// the store did not answer.
    ///
    /// # Cancel safety
    /// Dropping the future gives the lock back.
    pub async fn downgrade(mut self) -> Result<Lease> {
        let (tenure, key) = (self.tenure.clone(), self.key().clone());
        let converted = match self.may_become_a_reader() {
            Err(error) => Err(error),
            Ok(()) => match self.turn.take().and_then(Arc::into_inner) {
                None => Err(Error::new(ErrorKind::Invalid, "the lock was entered more than once")),
                Some(turn) => {
                    count_end(&tenure, &turn);
                    turn.convert(Mode::Shared).await
                }
            },
        };
        let engine = tenure.core().promises.engine;
        match converted {
            Ok(turn) => Ok(Lease::new(tenure, turn)),
            Err(error) => {
                Err(error.called("downgrade").key(&key).engine(engine).advice("this lease was given back"))
            }
        }
    }

    fn may_become_a_reader(&self) -> Result<()> {
        match self.mode() {
            Mode::Exclusive if self.tenure.core().promises.converts => Ok(()),
            Mode::Exclusive => {
                let what = "on this engine a hold cannot change its mode";
                Err(Error::new(ErrorKind::Unsupported, what))
            }
            _ => Err(Error::new(ErrorKind::Invalid, "only a writer can become a reader")),
        }
    }

    /// Gives the lock back. `WasLost` if it had been lost before: then the work may have overlapped
    /// with somebody else's.
    ///
    /// If another task of this client waits, its turn begins and nothing is sent. The same if another lease
    /// [entered](Lease::reenter) through this one, or this one through another, is still there.
    ///
    /// # Errors
    /// `Unavailable` if the store did not answer; it goes on trying in the background, and the key is
    /// free after the term at the latest.
    ///
    /// # Cancel safety
    /// The release goes on in the background.
    pub async fn release(mut self) -> Result<Released> {
        let Some(turn) = self.turn.take() else { return Ok(Released::WasLost) };
        let key = turn.key().clone();
        let was_lost = turn.hold.degraded || turn.hold.loss().is_some();
        let Some(turn) = Arc::into_inner(turn) else {
            return Ok(if was_lost { Released::WasLost } else { Released::Released });
        };
        count_end(&self.tenure, &turn);
        let span = self.span("release", &key);
        let answer = turn.end().instrument(span).await;
        let engine = self.tenure.core().promises.engine;
        match answer {
            Ok(_) if was_lost => Ok(Released::WasLost),
            other => other.map_err(|error| error.operation("release").key(&key).engine(engine)),
        }
    }

    /// Changes the value that others see beside the holder.
    pub(crate) async fn say(&self, value: &[u8]) -> Result<()> {
        self.turn().say(value.to_vec()).await
    }

    /// Stores a record beside the key, as long as it holds it.
    pub(crate) async fn note(&self, record: &Record) -> Result<()> {
        self.tenure.engine().note(&self.turn().hold.stake(), record).await
    }

    /// Now, by the client's clock.
    pub(crate) fn now(&self) -> Moment {
        self.tenure.core().background.now()
    }

    fn span(&self, operation: &'static str, key: &Key) -> tracing::Span {
        let engine = self.tenure.core().promises.engine;
        tracing::debug_span!("tenure", operation, key = key.as_str(), engine)
    }

    fn complete(&self, operation: &'static str, error: Error) -> Error {
        error.called(operation).key(self.key()).engine(self.tenure.core().promises.engine)
    }
}

fn count_end(tenure: &Tenure, turn: &Turn) {
    let meters = &turn.hold.settings.meters;
    meters.holders.decrement(1.0);
    meters.hold.record(tenure.core().background.now().since(turn.began).as_secs_f64());
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Some(turn) = self.turn.take().and_then(Arc::into_inner) {
            count_end(&self.tenure, &turn);
        }
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease")
            .field("key", self.key())
            .field("token", &self.token())
            .field("degraded", &self.is_degraded())
            .field("remaining", &self.remaining())
            .finish_non_exhaustive()
    }
}
