//! The S3 engine on MinIO, apart from the conformance suite.
//!
//! The program has its own `main`, because it must isolate its environment before any client reads it. It also serves
//! as the [`child`] of the tests that need another environment.

/// Defines the tests of a module, each as an async function without arguments.
macro_rules! tests {
    ($($(#[$attribute:meta])* async fn $name:ident() $body:block)+) => {
        $($(#[$attribute])* async fn $name() $body)+

        pub(crate) const TESTS: &[crate::Test] =
            &[$((concat!(module_path!(), "::", stringify!($name)), || Box::pin($name()))),+];
    };
}

mod child;
mod connecting;
mod credentials;
mod deployment;
mod dialects;
mod encryption;
mod faults;
mod front;
mod issuer;
mod load;
mod objects;
mod requests;
mod settings;

use std::process::ExitCode;
use std::sync::RwLock;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use libtest_mimic::{Arguments, Failed, Trial};
use tenure::internals::unpoisoned::ignore_poison;
use tenure::{Error, ErrorKind, Released, Tenure};
use tenure_lab::server::MinioServer;

/// A test's path and its function.
type Test = (&'static str, fn() -> LocalBoxFuture<'static, ()>);

/// A TTL that does not run out, and that causes no renewal during a test.
const HOUR: Duration = Duration::from_secs(3600);
const MIN_TTL: Duration = Duration::from_secs(10);
const TEST_LIMIT: Duration = Duration::from_secs(600);
/// The number of tests that run concurrently. They spend most of their time waiting.
const CONCURRENT_TESTS: usize = 8;

fn main() -> ExitCode {
    MinioServer::rerun_isolated();
    if let Ok(url) = std::env::var(child::URL) {
        return runtime().block_on(child::main(&url));
    }
    let mut arguments = Arguments::from_args();
    arguments.test_threads.get_or_insert(CONCURRENT_TESTS);
    let light = [
        connecting::TESTS,
        credentials::TESTS,
        dialects::TESTS,
        encryption::TESTS,
        faults::TESTS,
        objects::TESTS,
        requests::TESTS,
        settings::TESTS,
    ];
    let light = light.into_iter().flatten().map(|test| trial(*test, false));
    let heavy = load::TESTS.iter().map(|test| trial(*test, true));
    libtest_mimic::run(&arguments, light.chain(heavy).collect()).exit_code()
}

fn trial((path, test): Test, is_heavy: bool) -> Trial {
    /// A heavy test runs alone, because it would starve the others.
    static MACHINE: RwLock<()> = RwLock::new(());
    Trial::test(path.trim_start_matches("s3::"), move || {
        MinioServer::missing().map_or(Ok(()), |reason| Err(Failed::from(reason)))?;
        let _alone = is_heavy.then(|| ignore_poison(MACHINE.write()));
        let _shared = (!is_heavy).then(|| ignore_poison(MACHINE.read()));
        Ok(runtime().block_on(async { tokio::time::timeout(TEST_LIMIT, test()).await })?)
    })
}

fn runtime() -> tokio::runtime::Runtime {
    // The harness blocks a thread while it asks the store.
    tokio::runtime::Builder::new_multi_thread().worker_threads(6).enable_all().build().unwrap()
}

/// Adds a timeout to a URL that only a hang exceeds.
fn patient(url: &str) -> String {
    format!("{url}&timeout=60s")
}

async fn connect(url: &str) -> Tenure {
    tenure::connect(patient(url)).await.unwrap()
}

/// Checks that a new client can create a lock, renew it and release it, and that it excludes another client meanwhile.
async fn assert_keeps_a_lock(url: &str) {
    let holder = connect(url).await;
    let rival = connect(url).await;
    let lease = holder.mutex("key").ttl(HOUR).try_acquire().await.unwrap().unwrap();
    lease.extend(HOUR * 2).await.unwrap();
    assert!(rival.mutex("key").try_acquire().await.unwrap().is_none());
    assert_eq!(lease.release().await.unwrap(), Released::Released);
    rival.mutex("key").try_acquire().await.unwrap().unwrap().release().await.unwrap();
}

/// Returns the error with which connecting fails.
async fn rejection(url: &str) -> Error {
    tenure::connect(patient(url)).await.expect_err("the client must not connect")
}

#[track_caller]
fn assert_explains(error: &Error, kind: ErrorKind, text: &str) {
    assert!(
        error.kind() == kind && error.to_string().contains(text),
        "expected {kind:?} with {text:?}: {error:?}"
    );
}
