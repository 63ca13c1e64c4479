//! How much of the service may wait for one thing behind it, and what happens when that does not answer.

use std::future::Future;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

/// So many failures in a row, and nobody asks for a while.
const FAILURES: u32 = 5;
const PAUSE: Duration = Duration::from_secs(1);

/// Why nothing was asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shut {
    /// Too many wait already.
    Full,
    /// It has not answered for some time.
    Away,
}

/// A bounded queue and a breaker.
#[derive(Debug)]
pub(crate) struct Gate {
    inside: Semaphore,
    /// Those who wait, and those inside.
    places: Semaphore,
    patience: Duration,
    breaker: Mutex<Breaker>,
}

#[derive(Debug, Default)]
struct Breaker {
    failures: u32,
    shut_until: Option<Instant>,
}

impl Gate {
    /// So many inside at a time, and so many more who wait, for so long at most.
    pub(crate) fn new(inside: usize, waiting: usize, patience: Duration) -> Gate {
        Gate {
            inside: Semaphore::new(inside),
            places: Semaphore::new(inside + waiting),
            patience,
            breaker: Mutex::default(),
        }
    }

    /// Does it, unless too many want to, or it would fail anyway. `failed` tells what counts as no answer.
    pub(crate) async fn pass<T, E>(
        &self,
        work: impl Future<Output = Result<T, E>>,
        failed: impl Fn(&E) -> bool,
    ) -> Result<Result<T, E>, Shut> {
        if self.is_shut() {
            return Err(Shut::Away);
        }
        let Ok(_place) = self.places.try_acquire() else { return Err(Shut::Full) };
        let Ok(Ok(_inside)) = timeout(self.patience, self.inside.acquire()).await else {
            return Err(Shut::Full);
        };
        let done = work.await;
        self.learn(done.as_ref().err().is_some_and(failed));
        Ok(done)
    }

    /// One is let in when the pause is over, to find out.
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
