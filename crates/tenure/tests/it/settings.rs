//! The TTL and the policy of each primitive.

use tenure::testing::Store;
use tenure::{Error, ErrorKind, JobOutcome, Outage, Policy};
use tokio::time::{Instant, sleep};

use crate::support::{Lossy, assert_error, client, ms};

const WAIT: Policy = Policy::new().outage(Outage::Wait(std::time::Duration::from_secs(60)));
const DEGRADE: Policy = Policy::new().outage(Outage::RunWithoutLock(std::time::Duration::from_secs(60)));

#[tokio::test(start_paused = true)]
async fn every_lock_of_a_primitive_gets_its_ttl() {
    let (tenure, _) = client();
    let ttl = ms(7000);
    let semaphore = tenure.semaphore("permits", 4).ttl(ttl);
    let _one = semaphore.acquire().await.unwrap();
    let _numbered = semaphore.permits(2).numbered().acquire().await.unwrap();
    let _reader = tenure.rw_lock("read").ttl(ttl).read_lock().acquire().await.unwrap();
    let _writer = tenure.rw_lock("write").ttl(ttl).write_lock().acquire().await.unwrap();
    let _set = tenure
        .lock_set([tenure.mutex("a"), tenure.mutex("b").ttl(ms(500))])
        .ttl(ttl)
        .acquire()
        .await
        .unwrap();
    for key in ["permits", "permits (slot 0)", "read", "write", "a", "b"] {
        let holders = tenure.inspect(key).await.unwrap().holders;
        assert!(
            !holders.is_empty() && holders.iter().all(|holder| holder.remaining == ttl),
            "{key}: {holders:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn every_primitive_waits_through_an_outage_with_that_policy() {
    let store = Store::new();
    let tenure = store.client();
    store.set_available(false);
    let recover = async {
        sleep(ms(20_000)).await;
        store.set_available(true);
        Ok(())
    };
    let job = tenure.once("job").tick("1").policy(WAIT);
    let (.., outcome) = tokio::try_join!(
        recover,
        tenure.semaphore("permits", 2).policy(WAIT).acquire(),
        tenure.rw_lock("read").policy(WAIT).read_lock().acquire(),
        tenure.rw_lock("write").policy(WAIT).write_lock().acquire(),
        tenure.lock_set([tenure.mutex("a"), tenure.mutex("b")]).policy(WAIT).acquire(),
        job.run(async |_| Ok::<_, ()>(7)),
    )
    .unwrap();
    assert_eq!(outcome, JobOutcome::Succeeded(7));
}

#[tokio::test(start_paused = true)]
async fn a_job_waits_for_the_store_no_longer_than_it_was_told() {
    let store = Store::new();
    let job = store.client().once("job").tick("1");
    store.set_available(false);
    let began = Instant::now();
    assert!(job.begin().await.unwrap_err().is_unavailable());
    assert!(began.elapsed() < ms(3000));

    let job = job.policy(WAIT);
    let began = Instant::now();
    assert!(job.begin_within(ms(10_000)).await.unwrap_err().is_unavailable());
    assert!((ms(10_000)..ms(13_000)).contains(&began.elapsed()));
    let began = Instant::now();
    assert!(job.begin().await.unwrap_err().is_unavailable());
    assert!((ms(60_000)..ms(65_000)).contains(&began.elapsed()));
}

#[tokio::test(start_paused = true)]
async fn a_job_whose_record_cannot_be_written_fails_instead_of_being_skipped() {
    let (_, memory) = client();
    let (tenure, connection) = Lossy::client(&memory, 7);
    connection.fill_the_store();
    let outcome = tenure.once("job").tick("1").policy(WAIT).run(async |_| Ok::<_, Error>(())).await;
    assert!(outcome.unwrap_err().is_unavailable());
    assert_eq!(connection.claims(), 1);
}

#[tokio::test(start_paused = true)]
async fn jobs_and_sets_reject_a_policy_that_runs_without_the_lock() {
    let (tenure, _) = client();
    let error = tenure.once("job").tick("1").policy(DEGRADE).begin().await.unwrap_err();
    assert_error(&error, ErrorKind::Invalid, "RunWithoutLock");
    let error = tenure.lock_set([tenure.mutex("a")]).policy(DEGRADE).acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Invalid, "RunWithoutLock");
}
