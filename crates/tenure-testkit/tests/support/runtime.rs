//! The check of `current_runtime` that every engine with a server must pass.

use tenure::engine::Ends;
use tenure::{Builder, Error, ErrorKind};
use tenure_lab::patience::HANG;
use tokio::runtime::{self, Runtime};

use crate::support::in_time;

fn new_runtime() -> Runtime {
    runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

#[track_caller]
fn assert_shut_down(error: Option<Error>) {
    let error = error.expect("the call must fail");
    assert_eq!(error.kind(), ErrorKind::Closed, "{error}");
    assert!(error.to_string().contains("`current_runtime` has shut down"), "{error}");
}

/// Shuts down the runtime of three clients: one that is idle, one that holds locks, and one that waits.
pub(crate) fn calls_fail_after_the_shutdown(store: Builder) {
    let first = new_runtime();
    let second = new_runtime();
    let connect = || first.block_on(store.clone().current_runtime().connect()).unwrap();
    let [idle, holding, waiting] = [connect(), connect(), connect()];
    let acquire = |key| first.block_on(holding.mutex(key).acquire()).unwrap();
    let [released, kept] = [acquire("runtime/released"), acquire("runtime/kept")];
    let mut waiter = Box::pin(waiting.election("runtime/kept").campaign("me"));
    let brief = std::time::Duration::from_millis(200);
    second.block_on(async { tokio::time::timeout(brief, &mut waiter).await }).unwrap_err();
    drop(first);

    second.block_on(in_time(async {
        assert_shut_down(waiter.await.err());
        let lock = idle.mutex("runtime/free");
        assert_shut_down(lock.try_acquire().await.err());
        assert_shut_down(lock.acquire().await.err());
        assert_shut_down(lock.acquire_within(HANG).await.err());
        assert_shut_down(lock.try_run(async |_| ()).await.err());
        assert_shut_down(idle.inspect("runtime/free").await.err());
        assert_shut_down(idle.list_held("", 1).await.err());
        if idle.guarantees().run_records {
            assert_shut_down(idle.once("runtime/job").tick("1").begin().await.err());
        }
        idle.close().await.unwrap();

        // A lock that ends with its connection has ended with the runtime.
        if holding.guarantees().ends == Ends::Connection {
            kept.lost().await;
            return;
        }
        assert_shut_down(kept.extend(HANG).await.err());
        assert_shut_down(released.release().await.err());
        assert_shut_down(holding.close().await.err());
    }));
}
