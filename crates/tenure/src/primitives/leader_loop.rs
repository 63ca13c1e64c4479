//! The [loop](super::work_loop) in which a service campaigns, leads, and campaigns again.

use std::panic::AssertUnwindSafe;

use futures_util::FutureExt as _;

use super::election::{Election, Leadership};
use super::lease::Lease;
use super::lock::Lock;
use super::once::backoff::SHORT_DELAY;
use super::work_loop::{BoxedWork, JobHandle, Status, Work, WorkLoop, WorkResult, boxed};
use crate::base::callback_text::panicked;
use crate::base::error::{Error, ErrorKind, Result};

/// Users filter logs by target, so it does not follow the module path.
const LOG_TARGET: &str = "tenure::election";

impl Election {
    /// Runs `work` in a new task whenever this process is elected, until the handle [stops](JobHandle::stop) it or the
    /// client is closed. Every replica of a service calls this once. Other clients can read `value`.
    ///
    /// A loss of the leadership cancels the work. A stop does not: the work should finish its step when it sees
    /// [the signal](Leadership::is_stopping), and return. The leader resigns when the work returns.
    ///
    /// The loop campaigns again after a loss, an error of the store, and the end, error or panic of the work. It first
    /// waits for all earlier work, including that of [`spawn_blocking`](Lease::spawn_blocking), and then pauses. The
    /// pause grows from 1 s to 10 s, until a leadership has lasted that long. Errors are logged through `tracing`.
    ///
    /// # Examples
    /// ```
    /// # async fn send_pending_messages(_: tenure::Token) -> std::io::Result<()> { Ok(()) }
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
    /// # let tenure = tenure::connect("memory:").await?;
    /// use std::time::Duration;
    ///
    /// let outbox = tenure.election("outbox").start("http://10.0.0.7:8080", async |leadership| {
    ///     while !leadership.is_stopping() {
    ///         send_pending_messages(leadership.token()).await?;
    ///         tokio::time::sleep(Duration::from_millis(200)).await;
    ///     }
    ///     std::io::Result::Ok(())
    /// })?;
    ///
    /// // At the shutdown:
    /// outbox.stop_within(Duration::from_secs(20)).await;
    /// # tenure.close().await }
    /// ```
    ///
    /// # Errors
    /// `Invalid` for a wrong key, value or TTL, if this client already has a loop for the key, and outside a Tokio
    /// runtime. `Closed` if the client is closed. The call does not ask the store.
    #[doc(alias("spawn", "lead", "serve"))]
    pub fn start<R: WorkResult>(
        &self,
        value: impl AsRef<[u8]>,
        work: impl AsyncFn(Leadership) -> R + Work<Leadership, R>,
    ) -> Result<JobHandle> {
        start(self.candidate_for_loop(value), boxed(work))
            .map_err(|error| self.lock().with_context("start", error))
    }
}

fn start(candidate: Lock, work: BoxedWork<Leadership>) -> Result<JobHandle> {
    candidate.validate()?;
    WorkLoop::spawn(&candidate.clone(), |work_loop| keep_campaigning(work_loop, candidate, work))
}

async fn keep_campaigning(mut work_loop: WorkLoop, candidate: Lock, work: BoxedWork<Leadership>) {
    while let Some(elected) = work_loop.unless_stopped(campaign(&candidate, &work_loop.status)).await {
        match elected {
            Ok(lease) => lead(&mut work_loop, lease, &work).await,
            Err(error) => {
                work_loop.status.set_store_error(Some(&error));
                if work_loop.should_log(&error) {
                    tracing::warn!(target: LOG_TARGET, key = %work_loop.key, %error, "the campaign has failed; retrying");
                }
            }
        }
        work_loop.back_off().await;
    }
}

async fn campaign(candidate: &Lock, status: &Status) -> Result<Lease> {
    // A follower may never be elected, so only a read can show that the store is back.
    if status.has_store_error() {
        candidate.inspect_holders("campaign").await?;
        status.set_store_error(None);
    }
    candidate.acquire().await.map_err(|error| error.called("campaign"))
}

/// Runs the work, resigns, and waits until no thread uses the leadership any more.
async fn lead(work_loop: &mut WorkLoop, lease: Lease, work: &BoxedWork<Leadership>) {
    let began = lease.now();
    let unused = work_loop.begin_work(&lease);
    let working = lease.run(work(Leadership::new(lease.share_with_work())));
    let failed = |what| lease.with_context("start", Error::new(ErrorKind::RunFailed, what));
    // Work can also panic while it is being cancelled.
    let error = match AssertUnwindSafe(working).catch_unwind().await {
        Ok(Ok(Ok(()))) => None,
        Ok(Ok(Err(failure))) => Some(failed(failure.message)),
        Ok(Err(loss)) => Some(loss.called("start")),
        Err(panic) => Some(failed(panicked(&*panic))),
    };
    work_loop.status.end_work();
    match &error {
        Some(loss) if loss.is_lost() => work_loop.status.set_store_error(Some(loss)),
        Some(failure) => work_loop.status.set_work_failure(failure),
        None => {}
    }
    if lease.now().since(began) >= SHORT_DELAY {
        work_loop.reset_backoff();
    }
    if let Err(error) = lease.release().await {
        tracing::warn!(target: LOG_TARGET, key = %work_loop.key, %error, "the resignation failed, and is retried in the background");
    }
    if let Some(error) = error.filter(|error| work_loop.should_log(error)) {
        tracing::error!(target: LOG_TARGET, key = %work_loop.key, %error, "the leader's work was not completed");
    }
    work_loop.until_unused(unused).await;
}
