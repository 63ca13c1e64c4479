//! The warning about work that waits for the lock under which it runs.

use tenure::{Error, Lock, Tenure};
use tokio::time::{sleep, timeout};

use crate::logging::warnings_about;
use crate::support::{client, ms, two_clients};

/// Waits for `inner` under `outer`, and returns the number of warnings. Each key must be used by one call only.
async fn warnings_of_nesting(outer: Lock, inner: Lock) -> usize {
    let warnings = warnings_about(outer.key().unwrap().as_str());
    outer.run(async |_| drop(timeout(ms(100), inner.run(async |_| ())).await)).await.unwrap();
    warnings.count("deadlock")
}

#[tokio::test(start_paused = true)]
async fn a_wait_that_cannot_end_is_logged() {
    let (tenure, _) = client();
    assert_eq!(warnings_of_nesting(tenure.mutex("nested/1"), tenure.mutex("nested/1")).await, 1);
    let lock = tenure.rw_lock("nested/2");
    assert_eq!(warnings_of_nesting(lock.read_lock(), lock.write_lock()).await, 1);
    let lock = tenure.rw_lock("nested/3");
    assert_eq!(warnings_of_nesting(lock.write_lock(), lock.read_lock()).await, 1);
    let semaphore = tenure.semaphore("nested/4", 3);
    assert_eq!(warnings_of_nesting(semaphore.permits(2), semaphore.permits(2)).await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_wait_that_can_end_is_not_logged() {
    let (tenure, _) = client();
    let (unrelated, ..) = two_clients();
    assert_eq!(warnings_of_nesting(tenure.mutex("apart/1"), unrelated.mutex("apart/1")).await, 0);
    let lock = tenure.rw_lock("apart/2");
    assert_eq!(warnings_of_nesting(lock.read_lock(), lock.read_lock()).await, 0);
    let semaphore = tenure.semaphore("apart/3", 3);
    assert_eq!(warnings_of_nesting(semaphore.permits(2), semaphore.permits(1)).await, 0);

    let warnings = warnings_about("apart/4");
    let lock = tenure.mutex("apart/4");
    let concurrent = async {
        sleep(ms(10)).await;
        lock.run(async |_| ()).await
    };
    tokio::try_join!(lock.run(async |_| sleep(ms(100)).await), concurrent).unwrap();
    let spawned = lock.run(async |_| Some(tokio::spawn(lock.acquire()))).await.unwrap();
    drop(spawned.unwrap().await.unwrap().unwrap());
    assert_eq!(warnings.count("deadlock"), 0);
}

async fn wait_for_key(tenure: &Tenure, key: &str) -> Result<(), Error> {
    assert!(timeout(ms(100), tenure.mutex(key).acquire()).await.is_err());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn every_enclosing_run_counts() {
    let (tenure, _) = client();
    let key = "enclosing";
    let warnings = warnings_about(key);
    let inner = async || tenure.mutex("between").run(async |_| wait_for_key(&tenure, key).await).await?;
    tenure.election(key).run("me", async |_| inner().await).await.unwrap().unwrap();
    let set = tenure.lock_set([tenure.mutex("a"), tenure.mutex(key)]);
    set.run(async |_| inner().await).await.unwrap().unwrap();
    tenure.once(key).tick("1").run(async |_| inner().await).await.unwrap().into_result().unwrap();
    assert_eq!(warnings.count("deadlock"), 3);
}
