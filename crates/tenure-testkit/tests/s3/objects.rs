//! The objects in the bucket: their names, other data among them, and their deletion.

use tenure::engine::cas::{CellStore, Write, Written, cell_name};
use tenure::engine::s3::S3Store;
use tenure::{Background, ErrorKind, Released};
use tenure_lab::patience::HANG;
use tenure_testkit::harness::CasDeployment;

use crate::deployment::Minio;
use crate::front::{Front, Request, reply};
use crate::{HOUR, MIN_TTL, assert_explains, connect};

tests! {
    async fn similar_keys_are_different_objects() {
        let minio = Minio::shared();
        let tenure = connect(&minio.url(minio.address())).await;
        let long = "x".repeat(253);
        let keys = ["a-b", "a/b", "a", "A-b", "a%2Fb", "../a", "a?b#c", "_tenure-probe", "日本語", &long];
        let mut leases = Vec::new();
        for key in keys {
            leases.push(tenure.mutex(key).ttl(HOUR).try_acquire().await.unwrap().expect(key));
            let body: serde_json::Value = minio.get(&cell_name(key)).unwrap().body.unwrap().parse().unwrap();
            assert_eq!(body["key"], key);
        }
        assert_eq!(minio.list().len(), keys.len());
        assert_eq!(tenure.list_held("", 100).await.unwrap().keys.len(), keys.len());
    }

    async fn the_path_of_the_url_stays_text() {
        let minio = Minio::shared();
        let url = minio.server.url(&minio.object("a%20b+c%25d%3F%23%26/%C3%A4*"));
        let tenure = connect(&url).await;
        let _lease = tenure.mutex("key").ttl(HOUR).acquire().await.unwrap();
        assert!(minio.get("a b+c%d?#&/ä*/key").is_some());
        assert_eq!(tenure.list_held("", 10).await.unwrap().keys.len(), 1);
        let above = connect(&minio.url(minio.address())).await;
        assert_eq!(above.list_held("", 10).await.unwrap().keys.len(), 0);
    }

    async fn other_objects_are_never_overwritten_and_a_listing_skips_them() {
        let minio = Minio::shared();
        let tenure = connect(&minio.url(minio.address())).await;
        let large = "x".repeat(300 * 1024);
        for (name, content) in [("empty", ""), ("text", "hello"), ("json", r#"{"format":"csv"}"#), ("large", &large)] {
            assert!(minio.put(name, None, content, None));
            assert_eq!(tenure.mutex(name).try_acquire().await.unwrap_err().kind(), ErrorKind::NotALock, "{name}");
            assert_eq!(minio.get(name).unwrap().body.unwrap(), content);
        }
        let mut leases = Vec::new();
        for number in 0..120 {
            leases.push(tenure.mutex(format!("key-{number}")).ttl(HOUR).acquire().await.unwrap());
        }
        assert_eq!(tenure.list_held("", 1000).await.unwrap().keys.len(), leases.len());
    }

    async fn a_listing_ends_at_an_empty_token_and_explains_an_invalid_name() {
        let minio = Minio::shared();
        let list = async |content: &'static str| {
            let page = reply(200, "", &format!("<ListBucketResult>{content}</ListBucketResult>"));
            let is_listing = |request: &Request| request.target().contains("list-type=2");
            let front = Front::before(&minio, move |request| is_listing(request).then(|| page.clone()));
            let tenure = connect(&minio.url(front.address)).await;
            tokio::time::timeout(HANG, tenure.list_held("", 10)).await.expect("the listing ends")
        };
        assert!(list("<NextContinuationToken/>").await.unwrap().keys.is_empty());
        let invalid = "<Contents><Key>locks//x</Key><Size>1</Size>\
                       <LastModified>2026-01-01T00:00:00Z</LastModified></Contents>";
        assert_explains(&list(invalid).await.unwrap_err(), ErrorKind::Unavailable, "only Tenure stores objects");
    }

    /// Neither reply ever ends, so a client that tried to download it would time out.
    async fn a_huge_object_is_not_downloaded() {
        let minio = Minio::shared();
        let announced = reply(200, "ETag: \"1\"\r\n", "").replace("Content-Length: 0", "Content-Length: 5000000000000");
        let chunks = format!("10000\r\n{}\r\n", "x".repeat(0x10000)).repeat(5);
        let chunked = reply(200, "ETag: \"1\"\r\n", "").replace("Content-Length: 0", "Transfer-Encoding: chunked");
        for endless in [announced, chunked + &chunks] {
            let front = Front::before(&minio, move |request| request.reads_lock().then(|| endless.clone()));
            let error = connect(&minio.url(front.address)).await.mutex("huge").try_acquire().await.unwrap_err();
            assert_explains(&error, ErrorKind::NotALock, "is not a lock");
            assert!(!front.requests().iter().any(Request::writes_lock));
        }
    }

    async fn the_holder_of_a_deleted_object_loses_its_lock_and_tokens_still_grow() {
        let minio = Minio::shared();
        let front = Front::strict(&minio);
        let tenure = connect(&minio.url(front.address)).await;
        let lease = tenure.mutex("key").ttl(HOUR).acquire().await.unwrap();
        minio.delete("key");
        assert_eq!(lease.extend(HOUR * 2).await.unwrap_err().kind(), ErrorKind::Lost);
        assert!(!lease.is_held() && minio.get("key").is_none());
        // Tokens are guaranteed to grow only for an older object, but one tick suffices with a single clock.
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;
        assert!(tenure.mutex("key").try_acquire().await.unwrap().unwrap().token() > lease.token());
    }

    async fn a_read_reports_when_the_object_was_created() {
        let minio = Minio::shared();
        let url = minio.url(minio.address());
        let tenure = connect(&url).await;
        let background = Background::threads().unwrap();
        let store = S3Store::open(&crate::patient(&url), &background).await.unwrap();
        let before = store.read("key").await.unwrap().time;
        let _lease = tenure.mutex("key").ttl(HOUR).acquire().await.unwrap();
        let after = store.read("key").await.unwrap();
        let created_at = after.cell.unwrap().created_at.unwrap();
        assert!((before..=after.time).contains(&created_at), "{created_at:?}");
    }

    /// A restored object has a new date, so a restored first body looks like a late create.
    async fn a_deletion_right_after_a_restoration_leaves_a_margin_for_a_slower_clock() {
        const MAX_CLOCK_SPREAD_MICROS: u64 = 10_000_000;
        let minio = Minio::shared();
        let url = minio.url(minio.address());
        let next_token = async || {
            let tenure = connect(&url).await;
            let lease = tenure.mutex("key").ttl(HOUR).acquire().await.unwrap();
            let token = lease.token().raw();
            assert_eq!(lease.release().await.unwrap(), Released::Released);
            token
        };
        next_token().await;
        let object = minio.get("key").unwrap();
        let mut backup: serde_json::Value = object.body.as_ref().unwrap().parse().unwrap();
        backup["seq"] = 1.into();
        backup["last"] = 1.into();
        assert!(minio.put("key", Some(&object.version), &backup.to_string(), None));
        let after_restoration = next_token().await;
        minio.delete("key");
        assert!(next_token().await > after_restoration + MAX_CLOCK_SPREAD_MICROS);
    }

    async fn a_holder_does_not_overwrite_the_successor_of_its_deleted_object() {
        let minio = Minio::shared();
        let url = minio.url(minio.address());
        let first = connect(&url).await;
        let second = connect(&url).await;
        let old = first.mutex("key").ttl(MIN_TTL).acquire().await.unwrap();
        // A renewal may restore the object before the successor creates it.
        let new = loop {
            minio.delete("key");
            if let Some(lease) = second.mutex("key").ttl(HOUR).try_acquire().await.unwrap() {
                break lease;
            }
        };
        tokio::time::timeout(HANG, old.lost()).await.unwrap();
        assert_eq!(old.release().await.unwrap(), Released::WasLost);
        assert_eq!(new.release().await.unwrap(), Released::Released);
    }

    /// This is the flaw that `tenure doctor` reports. If the test fails on a newer MinIO, update the engine's page.
    async fn minio_accepts_the_replacement_of_a_deleted_object() {
        let minio = Minio::shared();
        let background = Background::threads().unwrap();
        let store = S3Store::open(&crate::patient(&minio.url(minio.address())), &background).await.unwrap();
        store.check().await.unwrap();
        let write = |expected| Write::new("cell".to_owned(), expected, "{}".to_owned());
        let Written::Done { version, time: Some(_) } = store.write(&write(None)).await.unwrap() else {
            panic!("the cell must be created")
        };
        store.delete("cell").await.unwrap();
        assert!(store.read("cell").await.unwrap().cell.is_none());
        assert!(matches!(store.write(&write(Some(version))).await.unwrap(), Written::Done { .. }));
    }
}
