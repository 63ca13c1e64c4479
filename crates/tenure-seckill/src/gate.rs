//! A bounded queue and a circuit breaker in front of a backend.

use std::future::Future;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

/// After so many failures in a row the breaker opens for `PAUSE`.
const FAILURES: u32 = 5;
const PAUSE: Duration = Duration::from_secs(1);

/// Why the work was not started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shut {
    /// Too many wait already.
    Full,
    /// The breaker is open.
    Away,
}

/// A bounded queue and a breaker.
#[derive(Debug)]
pub(crate) struct Gate {
    inside: Semaphore,
    /// One permit for each task that waits or is inside.
    slots: Semaphore,
    patience: Duration,
    breaker: Mutex<Breaker>,
}

#[derive(Debug, Default)]
struct Breaker {
    failures: u32,
    shut_until: Option<Instant>,
}

impl Gate {
    /// Runs `inside` tasks at a time, and lets `waiting` more wait for at most `patience`.
    pub(crate) fn new(inside: usize, waiting: usize, patience: Duration) -> Gate {
        Gate {
            inside: Semaphore::new(inside),
            slots: Semaphore::new(inside + waiting),
            patience,
            breaker: Mutex::default(),
        }
    }

    /// Runs `work` unless the queue is full or the breaker is open. `failed` selects the errors that count for the breaker.
    pub(crate) async fn pass<T, E>(
        &self,
        work: impl Future<Output = Result<T, E>>,
        failed: impl Fn(&E) -> bool,
    ) -> Result<Result<T, E>, Shut> {
        if self.is_shut() {
            return Err(Shut::Away);
        }
        let Ok(_slot) = self.slots.try_acquire() else { return Err(Shut::Full) };
        let Ok(Ok(_inside)) = timeout(self.patience, self.inside.acquire()).await else {
            return Err(Shut::Full);
        };
        let done = work.await;
        self.learn(done.as_ref().err().is_some_and(failed));
        Ok(done)
    }

    /// After the pause one request is let through as a probe.
    fn is_shut(&self) -> bool {
        let (mut breaker, now) = (self.lock(), Instant::now());
        match breaker.shut_until {
            Some(until) if now < until => true,
            Some(_) => {
                breaker.shut_until = Some(now + PAUSE);
                false
            }
            None => false,
        }
    }

    fn learn(&self, failed: bool) {
        let mut breaker = self.lock();
        if !failed {
            *breaker = Breaker::default();
            return;
        }
        breaker.failures += 1;
        if breaker.failures >= FAILURES {
            breaker.shut_until = Some(Instant::now() + PAUSE);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Breaker> {
        self.breaker.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn what_fails_again_and_again_is_not_asked_for_a_while() {
        let gate = Gate::new(1, 0, PAUSE);
        let fail = || gate.pass(async { Err::<(), _>("no") }, |_| true);
        for _ in 0..FAILURES {
            assert_eq!(fail().await, Ok(Err("no")));
        }
        assert_eq!(fail().await, Err(Shut::Away));
    }

    #[tokio::test]
    async fn who_finds_no_place_is_turned_away_at_once() {
        let gate = Gate::new(1, 1, PAUSE);
        let long = || gate.pass(std::future::pending::<Result<(), ()>>(), |()| true);
        let (mut first, mut second) = (Box::pin(long()), Box::pin(long()));
        assert!(
            futures_util::poll!(&mut first).is_pending() && futures_util::poll!(&mut second).is_pending()
        );
        assert_eq!(gate.pass(async { Ok::<_, ()>(()) }, |()| true).await, Err(Shut::Full));
        drop((first, second));
        assert_eq!(gate.pass(async { Ok::<_, ()>(()) }, |()| true).await, Ok(Ok(())));
    }
}
