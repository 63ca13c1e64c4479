//! Runs one test of the suite, with a dedicated thread, runtime and deployment.

use std::any::Any;
use std::cell::Cell;
use std::fmt::Display;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt;
use libtest_mimic::{Completion, Failed};
use tenure::Error;
use tenure::internals::unpoisoned::Mutex;
use tenure_lab::patience::{figures_count, miss_bound};
use tenure_lab::server::tail;

use super::unsupported::assert_unsupported;
use crate::guise::{Disguised, Guise};
use crate::harness::{Harness, IS_ANSWERED, Need};
use crate::suite::{Case, Contender, DISRUPTS_SERVER, Mark};

/// The timeout of a case. Each wait inside a case has a shorter one.
const CASE_TIMEOUT: Duration = Duration::from_secs(180);

thread_local! {
    /// Why the case that runs on this thread was omitted.
    static OMISSION: Cell<Option<Completion>> = const { Cell::new(None) };
}

/// Reports the current case as omitted instead of passed. The case must then return.
pub(crate) fn omit(reason: &str) {
    OMISSION.set(Some(omitted(reason)));
}

pub(crate) fn omitted(reason: &str) -> Completion {
    Completion::ignored_with(format!("omitted: {reason}"))
}

/// The panic payload of a case that has only missed a time bound.
struct MissedBound;

/// Ends a case whose requests have missed the default timeout under load. See [`end_after_miss`].
#[track_caller]
pub(crate) fn end_after_timeout(error: &Error) -> ! {
    assert!(error.is_unavailable() && !error.is_at_connection_limit(), "{error}");
    end_after_miss(error)
}

/// Ends a case that cannot continue after a missed time bound. It fails unless the nightly run repeats it.
#[track_caller]
pub(crate) fn end_after_miss(what: impl Display) -> ! {
    assert!(figures_count(), "{what}");
    miss_bound(what);
    std::panic::resume_unwind(Box::new(MissedBound))
}

/// Runs a test on a thread named after it, so that a panic message names the test.
pub(crate) fn run_on_named_thread(
    name: String,
    run: impl FnOnce() -> Result<Completion, Failed> + Send + 'static,
) -> Result<Completion, Failed> {
    let thread = std::thread::Builder::new().name(name).spawn(run)?;
    thread.join().unwrap_or_else(|panic| Err(panic_message(&*panic).into()))
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic").to_owned()
}

fn runtime() -> Result<tokio::runtime::Runtime, Failed> {
    Ok(tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?)
}

pub(crate) fn run_case(
    contender: Contender,
    case: &'static Case,
    guise: Guise,
) -> Result<Completion, Failed> {
    // Processor-bound cases take the longest, so soon only they would run, and starve each other.
    static PROCESSORS: Mutex<()> = Mutex::new(());
    let _one_at_a_time = case.needs.contains(&Need::Processors).then(|| PROCESSORS.lock());
    let runtime = runtime()?;
    let result = runtime.block_on(async {
        let inner = DISRUPTS_SERVER.sync_scope(case.marks.contains(&Mark::Disruptive), contender.start);
        let harness = Disguised { inner, guise };
        let mut needs = case.needs.iter().copied().chain(guise.need());
        // Cases whose needs the contender lacks were not scheduled, so an unmet need must be a missing
        // guarantee.
        let unmet = needs.find(|need| !need.met_by(&harness));
        let run = async {
            match unmet {
                Some(need) => {
                    assert_unsupported(&harness, need).await;
                    omit(&format!("the engine does not offer {need:?}"));
                }
                None => case.run(&harness).await,
            }
        };
        let injects_faults = [Need::Faults, Need::Words].iter().any(|need| case.needs.contains(need));
        let run = IS_ANSWERED.scope(!injects_faults || case.marks.contains(&Mark::LongTimeout), run);
        let failure = match tokio::time::timeout(CASE_TIMEOUT, AssertUnwindSafe(run).catch_unwind()).await {
            Ok(Ok(())) => {
                harness.passed();
                return Ok(OMISSION.take().unwrap_or(Completion::Completed));
            }
            Ok(Err(panic)) if panic.is::<MissedBound>() => return Ok(Completion::Completed),
            Ok(Err(panic)) => panic_message(&*panic),
            Err(_) => format!("the case did not end within {CASE_TIMEOUT:?}"),
        };
        Err(Failed::from(format!("{failure}\n{}", diagnostics(&harness))))
    });
    runtime.shutdown_timeout(Duration::from_secs(1));
    result
}

/// Returns the diagnostics for a failure: the last messages on the wire, and the end of the server's log.
fn diagnostics(harness: &dyn Harness) -> String {
    let messages = harness.faults().map(|faults| faults.line().last()).unwrap_or_default();
    format!("--- the last messages:\n{messages}--- the log of the server ends:\n{}", tail(&harness.log()))
}

pub(crate) fn check_need_is_unmet(contender: Contender, need: Need) -> Result<Completion, Failed> {
    let runtime = runtime()?;
    let _entered = runtime.enter();
    if need.met_by(&*(contender.start)()) {
        let name = contender.name;
        return Err(format!("{name} now meets {need:?}: remove it from `Contender::lacks`").into());
    }
    Ok(Completion::Completed)
}
