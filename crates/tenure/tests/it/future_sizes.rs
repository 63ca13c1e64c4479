//! The future of a `run` does not grow with its work.

use std::hint::black_box;

use tenure::{Error, Tenure};

use crate::support::{client, ms};

async fn work<const BYTES: usize>(mut buffer: [u8; BYTES]) -> Result<(), Error> {
    tokio::task::yield_now().await;
    black_box(&mut buffer);
    Ok(())
}

/// Returns the size of each form's future, for work that captures and keeps so many bytes.
async fn sizes<const BYTES: usize>() -> Vec<usize> {
    let (tenure, _) = client();
    let buffer = [0; BYTES];
    let lock = tenure.mutex("lock");
    let set = tenure.lock_set([tenure.mutex("set")]);
    let election = tenure.election("leader");
    let job = tenure.once("job").tick("1");
    let lease = lock.acquire().await.unwrap();
    let leases = set.acquire().await.unwrap();
    let leadership = election.campaign("me").await.unwrap();
    let run = job.begin().await.unwrap().into_run().unwrap();
    vec![
        size_of_val(&lock.run(async move |_| work(buffer).await)),
        size_of_val(&lock.try_run(async move |_| work(buffer).await)),
        size_of_val(&lock.run_within(ms(1), async move |_| work(buffer).await)),
        size_of_val(&tenure.semaphore("permits", 2).run(async move |_| work(buffer).await)),
        size_of_val(&set.run(async move |_| work(buffer).await)),
        size_of_val(&election.run("me", async move |_| work(buffer).await)),
        size_of_val(&job.run(async move |_| work(buffer).await)),
        size_of_val(&job.run_blocking(move |_| Ok::<_, Error>(buffer.len()))),
        size_of_val(&lease.run(work(buffer))),
        size_of_val(&leases.run(work(buffer))),
        size_of_val(&leadership.run(work(buffer))),
        size_of_val(&run.run(work(buffer))),
    ]
}

#[tokio::test(start_paused = true)]
async fn no_form_of_run_stores_its_work_inline() {
    let large = Box::pin(sizes::<4096>()).await;
    assert_eq!(large, Box::pin(sizes::<1>()).await);
    assert!(large.iter().all(|size| *size < 8192), "{large:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[allow(clippy::large_stack_arrays, clippy::large_futures, reason = "the size is the subject")]
async fn large_work_does_not_overflow_the_stack() {
    async fn work() {
        let mut buffer = [0_u8; 65_536];
        tokio::task::yield_now().await;
        black_box(&mut buffer);
    }
    async fn locked(tenure: &Tenure) -> Result<(), Error> {
        tenure.mutex("k").run(async |_| work().await).await
    }
    let tenure = tenure::connect("memory:").await.unwrap();
    tokio::spawn(async move { locked(&tenure).await }).await.unwrap().unwrap();
}
