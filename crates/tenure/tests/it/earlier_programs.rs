//! Correct programs of 0.1.1 that 0.1.2 broke. The nightly run also compiles this file against 0.1.1.

use std::time::Duration;

use tenure::{Error, JobOutcome, Released, Result, Tenure};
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
        // Version 0.1.1 releases the lock meanwhile.
        std::thread::sleep(Duration::from_millis(500));
        Ok::<_, Error>(())
    });
    assert!(stopped.await.unwrap_err().is_lost());
    closing.unwrap().await.unwrap().unwrap();
    let next = job(&tenure::connect(sqlite(&folder)).await.unwrap());
    assert!(matches!(next.run(async |_| Ok::<_, Error>(())).await, Ok(JobOutcome::Succeeded(()))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[allow(clippy::large_stack_arrays, clippy::large_futures, reason = "the size is the subject")]
async fn large_work_does_not_overflow_the_stack() {
    async fn work() {
        let mut buffer = [0_u8; 65_536];
        tokio::task::yield_now().await;
        std::hint::black_box(&mut buffer);
    }
    async fn locked(tenure: &Tenure) -> Result<()> {
        tenure.mutex("k").run(async |_| work().await).await
    }
    let tenure = tenure::connect("memory:").await.unwrap();
    tokio::spawn(async move { locked(&tenure).await }).await.unwrap().unwrap();
}
