//! The closures that a loop calls, and what they may return.

use std::any::type_name;
use std::fmt::Display;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use crate::base::callback_text::panicked;

/// An async closure or function that a loop can call on any thread, any number of times. It is implemented
/// automatically, for those that are `Clone`, `Send`, `Sync` and `'static`, and whose future is `Send`.
///
/// Rust cannot require the future of an `AsyncFn` to be `Send`, so each call consumes a clone. `start` also requires
/// `AsyncFn`, so that a closure that would change only its clone does not compile:
///
/// ```compile_fail,E0596
/// # fn example(job: tenure::Once) {
/// let mut runs = 0;
/// job.start(async move |_| runs += 1);
/// # }
/// ```
///
/// Keep such state in an `Arc`:
///
/// ```
/// # fn example(job: tenure::Once) {
/// let runs = std::sync::Arc::new(tokio::sync::Mutex::new(0));
/// job.start(async move |_| *runs.lock().await += 1);
/// # }
/// ```
pub trait Work<Argument, Output>: Send + Sync + 'static {
    /// Calls a clone of the closure.
    fn begin(&self, argument: Argument) -> BoxFuture<'static, Output>;
}

impl<Argument, F, Fut> Work<Argument, Fut::Output> for F
where
    F: FnOnce(Argument) -> Fut + Clone + Send + Sync + 'static,
    Fut: Future + Send + 'static,
{
    fn begin(&self, argument: Argument) -> BoxFuture<'static, Fut::Output> {
        Box::pin(self.clone()(argument))
    }
}

/// What the work of a job or a leader may return: `()`, or a `Result` of such a type whose error can be displayed.
///
/// An error at any depth is a failure, such as the `Ok(Err(…))` of
/// [`spawn_blocking`](crate::Lease::spawn_blocking). Other values are rejected, because they could hide a failure.
#[diagnostic::on_unimplemented(
    message = "the work must return `()` or `Result<(), E>`, and not `{Self}`",
    note = "discard the value, as in `query.await.map(drop)`"
)]
pub trait WorkResult: 'static {
    #[doc(hidden)]
    fn into_result(self) -> Result<(), Failure>;
}

impl WorkResult for () {
    fn into_result(self) -> Result<(), Failure> {
        Ok(())
    }
}

impl WorkResult for ! {
    fn into_result(self) -> Result<(), Failure> {
        self
    }
}

impl<T: WorkResult, E: Display + 'static> WorkResult for Result<T, E> {
    fn into_result(self) -> Result<(), Failure> {
        let failure = |error| Failure { cause: type_name::<E>().to_owned(), message: format!("{error:#}") };
        self.map_err(failure)?.into_result()
    }
}

/// Why work has failed. Every user of the store can read the cause, so the text of an error goes only to the log.
#[derive(Debug)]
pub struct Failure {
    /// The text for a run record.
    pub(crate) cause: String,
    /// The text for the log.
    pub(crate) message: String,
}

/// Work that starts when its future is first polled, and that returns a panic as a failure.
pub(crate) type BoxedWork<Argument> =
    Box<dyn Fn(Argument) -> BoxFuture<'static, Result<(), Failure>> + Send + Sync>;

pub(crate) fn boxed<Argument: Send + 'static, R: WorkResult>(
    work: impl Work<Argument, R>,
) -> BoxedWork<Argument> {
    let work = Arc::new(work);
    Box::new(move |argument| {
        let work = work.clone();
        let working = AssertUnwindSafe(async move { work.begin(argument).await.into_result() });
        Box::pin(working.catch_unwind().map(|caught| {
            caught.unwrap_or_else(|panic| {
                Err(Failure { cause: "panic".to_owned(), message: panicked(&*panic) })
            })
        }))
    })
}
