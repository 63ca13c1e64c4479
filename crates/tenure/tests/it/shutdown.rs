//! What remains after a client or its runtime has shut down.

use std::time::Duration;

use tenure::{Error, JobOutcome, Released, Tenure};
use tokio::runtime::{Builder, Runtime};

fn new_runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

fn sqlite(folder: &tempfile::TempDir) -> String {
    format!("sqlite:{}/locks?ttl=1h", folder.path().display())
}

#[test]
fn a_client_without_a_server_outlives_its_runtime() {
    let folder = tempfile::tempdir().unwrap();
    for url in ["memory:?ttl=1h".to_owned(), sqlite(&folder)] {
        let tenure = new_runtime().block_on(Tenure::builder().url(url).current_runtime().connect()).unwrap();
        new_runtime().block_on(async {
            for _ in 0..2 {
                let lease = tenure.mutex("k").acquire().await.unwrap();
                lease.extend(Duration::from_secs(3600)).await.unwrap();
                assert_eq!(tenure.inspect("k").await.unwrap().holders.len(), 1);
                assert_eq!(lease.release().await.unwrap(), Released::Released);
            }
            let held = tenure.mutex("k").acquire().await.unwrap();
            let waiter = tokio::spawn(tenure.rw_lock("k").read_lock().acquire());
            tokio::time::sleep(Duration::from_millis(50)).await;
            drop(held);
            assert_eq!(waiter.await.unwrap().unwrap().release().await.unwrap(), Released::Released);
            tenure.close().await.unwrap();
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_stops_early_at_close_runs_again() {
    let folder = tempfile::tempdir().unwrap();
    let job = |tenure: &Tenure| tenure.once("job").tick("1").retry_failed(true);
    let tenure = tenure::connect(sqlite(&folder)).await.unwrap();
    let mut closing = None;
    let first = job(&tenure);
    let stopped = first.run(async |lease| {
        closing = Some(tokio::spawn(tenure.clone().close()));
        while lease.is_held() {
            std::thread::sleep(Duration::from_millis(1));
        }
        // `close` continues meanwhile, and must not take this early return for a success.
        std::thread::sleep(Duration::from_millis(500));
        Ok::<_, Error>(())
    });
    assert!(stopped.await.unwrap_err().is_lost());
    closing.unwrap().await.unwrap().unwrap();
    let next = job(&tenure::connect(sqlite(&folder)).await.unwrap());
    assert!(matches!(next.run(async |_| Ok::<_, Error>(())).await, Ok(JobOutcome::Succeeded(()))));
}
