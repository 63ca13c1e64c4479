//! The time limits of a login: a timeout bounds one step, and not their sum (slow stores, R22 in `DESIGN.md`).
//!
//! A login takes up to ten round trips, most of them inside a driver or a TLS library that does not report them. A
//! step therefore counts as answered when the login's future is woken, which its socket does when a reply arrives.
//!
//! The futures are boxed, because their nesting would otherwise exceed the recursion limit of a program's compiler.

#![allow(
    clippy::disallowed_methods,
    reason = "request timeouts use the clock of the runtime that runs their timers"
)]

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::unpoisoned::Mutex;

/// How many timeouts a login may take in all, and so may a client's first connection with all its logins.
pub(crate) const MAX_TIMEOUTS: u32 = 10;

/// Runs a login for as long as each of its steps is answered within `timeout`. Otherwise it fails with `no_reply`.
pub(crate) fn while_answered<'a, T: Send>(
    timeout: Duration,
    login: impl Future<Output = Result<T>> + Send + 'a,
    no_reply: impl FnOnce() -> Error + Send + 'a,
) -> BoxFuture<'a, Result<T>> {
    Box::pin(async move {
        let steps = Steps::new();
        steps.limit(timeout, steps.observe(login), no_reply).await
    })
}

/// Ends the first connection of a client after `limit`.
pub(crate) fn connect_within<'a, T: Send>(
    limit: Duration,
    background: &'a Background,
    connecting: impl Future<Output = Result<T>> + Send + 'a,
) -> BoxFuture<'a, Result<T>> {
    Box::pin(async move {
        // The caller's executor may have no timers. Dropping the set aborts the task.
        let mut timer = JoinSet::new();
        timer.spawn_on(async move { tokio::time::sleep(limit).await }, background.renewals());
        tokio::select! {
            biased;
            connected = connecting => connected,
            Some(Ok(())) = timer.join_next() => Err(too_slow(limit)),
        }
    })
}

fn too_slow(limit: Duration) -> Error {
    Error::new(
        ErrorKind::Unavailable,
        format!("the server replies, but all steps together took more than {limit:?}"),
    )
    .advice("raise timeout in the URL, or find out why the server is so slow")
}

/// The steps of a login that may be spread over several concurrent attempts.
pub(crate) struct Steps {
    began: Instant,
    last_answer: Mutex<Instant>,
}

impl Steps {
    pub(crate) fn new() -> Steps {
        let began = Instant::now();
        Steps { began, last_answer: Mutex::new(began) }
    }

    /// Runs `work`, and counts each of its wakeups as an answered step.
    pub(crate) async fn observe<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let relay = Arc::new(Relay::default());
        let waker = Waker::from(relay.clone());
        poll_fn(|context| {
            relay.task.register(context.waker());
            if relay.was_woken.swap(false, Ordering::AcqRel) {
                *self.last_answer.lock() = Instant::now();
            }
            let polled = work.as_mut().poll(&mut Context::from_waker(&waker));
            // A future that wakes itself has received nothing.
            relay.was_woken.store(false, Ordering::Release);
            polled
        })
        .await
    }

    /// Like [`while_answered`], for a login of which only some parts are [observed](Steps::observe).
    pub(crate) async fn limit<T>(
        &self,
        timeout: Duration,
        login: impl Future<Output = Result<T>>,
        no_reply: impl FnOnce() -> Error,
    ) -> Result<T> {
        let silence = async {
            let deadline = || *self.last_answer.lock() + timeout;
            while Instant::now() < deadline() {
                sleep_until(deadline()).await;
            }
        };
        let limit = timeout * MAX_TIMEOUTS;
        tokio::select! {
            biased;
            done = login => done,
            () = silence => Err(no_reply()),
            () = sleep_until(self.began + limit) => Err(too_slow(limit)),
        }
    }
}

/// Passes a wakeup on to the task. The task is also woken for other reasons, so the relay remembers its own.
#[derive(Default)]
struct Relay {
    was_woken: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.was_woken.store(true, Ordering::Release);
        self.task.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(2);

    /// Returns the outcome of a login whose steps take these times, and when it ended.
    async fn log_in(step_millis: &[u64]) -> (Result<()>, u128) {
        let began = Instant::now();
        let login = async {
            for millis in step_millis {
                tokio::time::sleep(Duration::from_millis(*millis)).await;
            }
            Ok(())
        };
        let outcome = while_answered(TIMEOUT, login, || Error::new(ErrorKind::Unavailable, "no reply"));
        let other_wakeups = async {
            loop {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::select! {
            outcome = outcome => (outcome, began.elapsed().as_millis()),
            never = other_wakeups => never,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_login_continues_while_its_steps_are_answered() {
        let (outcome, millis) = log_in(&[1900; 10]).await;
        assert_eq!((outcome.is_ok(), millis), (true, 19_000));
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_step_fails_after_one_timeout() {
        for (steps, expected) in [(&[2100][..], 2000), (&[700, 700, 2100], 3400)] {
            let (outcome, millis) = log_in(steps).await;
            assert_eq!((outcome.unwrap_err().what(), millis), ("no reply", expected));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_login_ends_after_ten_timeouts() {
        let (outcome, millis) = log_in(&[1900; 11]).await;
        assert!(outcome.unwrap_err().to_string().contains("more than 20s"));
        assert_eq!(millis, 20_000);
    }
}
