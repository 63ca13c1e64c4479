//! Failures that users of other S3 locks have reported.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

use tenure::{Background, ErrorKind, Released};
use tenure_lab::patience::{HANG, until};
use tenure_lab::proxy::Direction;
use tenure_testkit::harness::CasDeployment;

use crate::child::{KEY, Machine};
use crate::deployment::Minio;
use crate::front::{Front, reply, s3_error};
use crate::{HOUR, MIN_TTL, assert_explains, connect, patient};

tests! {
    async fn a_killed_holders_lock_becomes_free_for_clients_that_only_try() {
        let minio = Minio::shared();
        let url = minio.url(minio.address());
        let begun = Instant::now();
        drop(Machine::with_root_keys(&minio).hold(&patient(&url)));
        // No client lives long enough to watch the lock for a TTL.
        let is_free = async || {
            let lease = connect(&url).await.mutex(KEY).try_acquire().await.unwrap();
            tokio::time::sleep(MIN_TTL / 20).await;
            lease.is_some()
        };
        until("a new client acquires the lock", HANG, is_free).await;
        assert!(begun.elapsed() >= MIN_TTL * 2, "the TTL and the default skew must pass first");
    }

    async fn a_write_whose_own_retry_is_rejected_still_counts() {
        let minio = Minio::shared();
        let server = minio.address();
        // Each write is delivered twice, and the client sees only the second reply.
        let front = Front::before(&minio, move |request| {
            request.writes_lock().then(|| request.forward(server))?;
            None
        });
        let lease = connect(&minio.url(front.address)).await.mutex("key").ttl(HOUR).try_acquire().await.unwrap().unwrap();
        lease.extend(HOUR * 2).await.unwrap();
        assert!(minio.get("key").unwrap().body.unwrap().contains(&lease.owner().to_string()));
        assert_eq!(lease.release().await.unwrap(), Released::Released);
        assert!(minio.get("key").unwrap().body.unwrap().contains(r#""holders":[]"#));
    }

    async fn a_create_without_a_useful_reply_leaves_no_lock_behind() {
        for lost in [String::new(), s3_error(500, "InternalError"), reply(504, "", "")] {
            let minio = Minio::shared();
            let server = minio.address();
            let is_first = AtomicBool::new(true);
            let front = Front::before(&minio, move |request| {
                (request.writes_lock() && is_first.swap(false, Ordering::Relaxed)).then(|| request.forward(server))?;
                Some(lost.clone())
            });
            let tenure = connect(&minio.url(front.address)).await;
            match tenure.mutex("key").ttl(HOUR).try_acquire().await {
                Ok(lease) => drop(lease.expect("its own entry must not make the key busy")),
                Err(error) => assert!(error.may_have_taken_effect(), "{error}"),
            }
            let is_free = async || minio.get("key").unwrap().body.unwrap().contains(r#""holders":[]"#);
            until("the entry is removed", HANG, is_free).await;
        }
    }

    async fn conflicts_and_throttling_are_retried() {
        for (status, code) in [(409, "ConditionalRequestConflict"), (429, "TooManyRequests"), (503, "SlowDown")] {
            let minio = Minio::shared();
            let count = AtomicUsize::new(0);
            let front = Front::before(&minio, move |request| {
                let is_rejected = request.writes_lock() && count.fetch_add(1, Ordering::Relaxed) % 3 != 2;
                is_rejected.then(|| s3_error(status, code))
            });
            let tenure = connect(&minio.url(front.address)).await;
            let lease = tenure.mutex("key").ttl(HOUR).try_acquire().await.unwrap().expect(code);
            lease.extend(HOUR * 2).await.unwrap();
            assert_eq!(lease.release().await.unwrap(), Released::Released);
        }
    }

    async fn a_throttled_read_is_an_outage_and_not_a_busy_lock() {
        let minio = Minio::shared();
        let front = Front::before(&minio, |request| request.reads_lock().then(|| s3_error(503, "SlowDown")));
        let error = connect(&minio.url(front.address)).await.mutex("key").try_acquire().await.unwrap_err();
        assert_explains(&error, ErrorKind::Unavailable, "throttling");
    }

    async fn a_late_release_does_not_free_the_successors_lock() {
        let minio = Minio::shared();
        let url = minio.url(minio.address());
        let late = connect(&url).await;
        let successor = connect(&url).await;
        let old = late.mutex("key").ttl(MIN_TTL).renewal(false).acquire().await.unwrap();
        let new = successor.mutex("key").ttl(HOUR).acquire_within(HANG).await.unwrap();
        let before = minio.get("key").unwrap().version;
        assert_eq!(old.release().await.unwrap(), Released::WasLost);
        late.close().await.unwrap();
        assert_eq!(minio.get("key").unwrap().version, before);
        assert_eq!(new.release().await.unwrap(), Released::Released);
    }

    async fn one_timeout_discards_every_half_open_connection() {
        let minio = Minio::shared();
        let proxy = minio.proxy();
        let background = Background::threads().unwrap();
        let engine = minio.open()(&format!("{}&timeout=5s", minio.url(proxy.address())), &background).await.unwrap();
        let key = tenure::Key::new("key").unwrap();
        proxy.hold(Direction::Reply, true);
        let release_replies = async {
            until("each read has its own connection", HANG, async || proxy.open() >= 8).await;
            proxy.hold(Direction::Reply, false);
        };
        tokio::join!(futures_util::future::join_all((0..8).map(|_| engine.inspect(&key))), release_replies);
        proxy.half_open();
        assert_eq!(engine.inspect(&key).await.unwrap_err().kind(), ErrorKind::Unavailable);
        engine.inspect(&key).await.unwrap();
    }
}
