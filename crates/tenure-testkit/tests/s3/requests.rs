//! What each operation costs, as the engine's page states it.

use std::collections::HashSet;
use std::time::Duration;

use tenure::ErrorKind;
use tenure_lab::patience::{HANG, until};
use tenure_testkit::harness::CasDeployment;

use crate::deployment::Minio;
use crate::front::{Front, s3_error};
use crate::{HOUR, MIN_TTL, connect};

tests! {
    async fn connecting_acquiring_and_releasing_have_a_fixed_cost() {
        let minio = Minio::shared();
        let front = Front::before(&minio, |_| None);
        let mut probes = HashSet::new();
        for _ in 0..2 {
            let tenure = connect(&minio.url(front.address)).await;
            // Only the first client that chooses a probe creates it.
            let creates = if probes.insert(front.requests()[0].target().to_owned()) { 2 } else { 1 };
            assert_eq!(front.take_methods(), [vec!["PUT"; creates], vec!["GET", "PUT", "PUT"]].concat());
            let lease = tenure.mutex("key").ttl(HOUR).acquire().await.unwrap();
            assert_eq!(front.take_methods(), ["GET", "PUT"]);
            lease.release().await.unwrap();
            tenure.close().await.unwrap();
            assert_eq!(front.take_methods(), ["PUT"]);
        }
    }

    async fn a_renewal_is_one_write_and_a_waiter_writes_nothing() {
        let minio = Minio::shared();
        let holding = Front::before(&minio, |_| None);
        let waiting = Front::before(&minio, |_| None);
        let holder = connect(&minio.url(holding.address)).await;
        let waiter = connect(&minio.url(waiting.address)).await;
        let lease = holder.mutex("key").ttl(MIN_TTL).acquire().await.unwrap();
        holding.take_methods();
        waiting.take_methods();

        let begun = std::time::Instant::now();
        let wait = tokio::spawn(waiter.mutex("key").acquire());
        until("the lock has outlived its TTL", HANG, async || holding.requests().len() >= 4).await;
        let renewals = holding.take_methods();
        let polls = waiting.take_methods();
        let elapsed = begun.elapsed();
        assert!(renewals.iter().all(|method| method == "PUT"), "{renewals:?}");
        assert!(renewals.len() as u128 <= elapsed.as_millis() / (MIN_TTL / 3).as_millis() + 1, "{elapsed:?}");
        assert!(!polls.is_empty() && polls.iter().all(|method| method == "GET"), "{polls:?}");
        let shortest_poll = Duration::from_millis(750);
        assert!(polls.len() as u128 <= elapsed.as_millis() / shortest_poll.as_millis() + 2, "{polls:?}");

        lease.release().await.unwrap();
        wait.await.unwrap().unwrap().release().await.unwrap();
    }

    async fn the_library_repeats_no_request() {
        let minio = Minio::shared();
        let front = Front::before(&minio, |request| request.reads_lock().then(|| s3_error(500, "InternalError")));
        let background = tenure::Background::threads().unwrap();
        let engine = minio.open()(&crate::patient(&minio.url(front.address)), &background).await.unwrap();
        front.take_methods();
        let error = engine.inspect(&tenure::Key::new("key").unwrap()).await.unwrap_err();
        assert_eq!((error.kind(), front.take_methods().len()), (ErrorKind::Unavailable, 1));
    }
}
