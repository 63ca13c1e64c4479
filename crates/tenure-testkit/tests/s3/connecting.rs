//! The checks that a client makes when it connects.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tenure::ErrorKind;
use tenure_lab::server::{MinioServer, free_port};
use tenure_testkit::harness::CasDeployment;

use crate::deployment::{Minio, PROBE};
use crate::front::{Front, Request, reply, s3_error};
use crate::{HOUR, assert_explains, connect, rejection};

/// Executes a write without its condition if it has the header `ignored`, as a store does that does not know it.
pub(crate) fn ignoring(server: &MinioServer, request: &Request, ignored: &str) -> Option<String> {
    request.header(ignored)?;
    let stored = server.request("PUT", request.target(), &[], request.body().as_bytes()).unwrap();
    Some(reply(200, &format!("ETag: {}\r\n", stored.etag), ""))
}

fn deny_random_probes(request: &Request) -> Option<String> {
    request.target().contains(&format!("{PROBE}-")).then(|| s3_error(403, "AccessDenied"))
}

tests! {
    async fn a_store_that_ignores_a_condition_is_rejected() {
        for header in ["If-None-Match", "If-Match"] {
            let minio = Minio::shared();
            let server = minio.server.clone();
            let front = Front::before(&minio, move |request| ignoring(&server, request, header));
            let shared_only = Front::serve(move |request| {
                deny_random_probes(request).unwrap_or_else(|| request.forward(front.address))
            });
            // The second client creates the shared probe, and the third finds it.
            for address in [front.address, shared_only.address, shared_only.address] {
                let error = rejection(&minio.url(address)).await;
                assert_explains(&error, ErrorKind::Unsupported, &format!("ignores {header},"));
            }
        }
    }

    async fn a_store_that_does_not_implement_conditions_is_rejected() {
        let minio = Minio::shared();
        let front = Front::before(&minio, |_| Some(s3_error(501, "NotImplemented")));
        assert_explains(&rejection(&minio.url(front.address)).await, ErrorKind::Unsupported, "conditional writes");
    }

    async fn a_store_without_a_clock_is_rejected() {
        let minio = Minio::shared();
        let server = minio.address();
        for replacement in ["\r\nX-Date: ", "\r\nDate: not "] {
            let front = Front::serve(move |request| request.forward(server).replace("\r\nDate: ", replacement));
            assert_explains(&rejection(&minio.url(front.address)).await, ErrorKind::Unsupported, "Date header");
        }
    }

    async fn many_clients_can_start_on_an_empty_prefix() {
        let minio = Minio::shared();
        let url = minio.url(minio.address());
        let clients = join_all((0..24).map(|_| connect(&url))).await;
        let leases = join_all(clients.iter().map(|tenure| tenure.mutex("key").ttl(HOUR).try_acquire())).await;
        let leases: Vec<_> = leases.into_iter().filter_map(Result::unwrap).collect();
        assert_eq!(leases.len(), 1);
        assert_eq!(minio.list(), ["key"]);
    }

    async fn conflicts_and_throttling_prove_nothing() {
        let minio = Minio::shared();
        let count = AtomicUsize::new(0);
        let front = Front::before(&minio, move |_| match count.fetch_add(1, Ordering::Relaxed) {
            0 | 3 => Some(s3_error(409, "ConditionalRequestConflict")),
            1 | 6 => Some(s3_error(503, "SlowDown")),
            _ => None,
        });
        connect(&minio.url(front.address)).await;
        assert_eq!(front.requests().len(), 9);
        let front = Front::before(&minio, |_| Some(s3_error(409, "ConditionalRequestConflict")));
        assert_explains(&rejection(&minio.url(front.address)).await, ErrorKind::Unavailable, "conditional writes");
    }

    async fn one_transient_error_is_survived_at_every_request() {
        for fault in [String::new(), s3_error(500, "InternalError"), s3_error(503, "SlowDown"), reply(502, "", "")] {
            for (position, is_executed) in (0..5).flat_map(|position| [(position, false), (position, true)]) {
                let minio = Minio::shared();
                let server = minio.address();
                let fault = fault.clone();
                let count = AtomicUsize::new(0);
                let front = Front::before(&minio, move |request| {
                    let is_hit = count.fetch_add(1, Ordering::Relaxed) == position;
                    if is_hit && is_executed {
                        request.forward(server);
                    }
                    is_hit.then(|| fault.clone())
                });
                connect(&minio.url(front.address)).await;
            }
        }
    }

    async fn a_reader_survives_a_transient_error_and_can_inspect_a_full_store() {
        for rejected in [s3_error(403, "AccessDenied"), s3_error(507, "XMinioStorageFull")] {
            let minio = Minio::shared();
            let is_first = AtomicBool::new(true);
            let front = Front::before(&minio, move |request| match request.method() {
                "PUT" => Some(rejected.clone()),
                _ => is_first.swap(false, Ordering::Relaxed).then(String::new),
            });
            connect(&minio.url(front.address)).await.inspect("key").await.unwrap();
        }
    }

    async fn many_clients_can_start_with_one_write_per_second_and_object() {
        let minio = Minio::shared();
        let last_writes = Mutex::new(HashMap::<String, Instant>::new());
        let front = Front::before(&minio, move |request| {
            if request.method() != "PUT" {
                return None;
            }
            let mut last_writes = last_writes.lock().unwrap();
            if last_writes.get(request.target()).is_some_and(|last| last.elapsed() < Duration::from_secs(1)) {
                return Some(s3_error(429, "TooManyRequests"));
            }
            last_writes.insert(request.target().to_owned(), Instant::now());
            None
        });
        let url = minio.url(front.address);
        join_all((0..16).map(|_| connect(&url))).await;
    }

    async fn a_policy_may_name_only_the_shared_probe() {
        let minio = Minio::shared();
        let front = Front::before(&minio, deny_random_probes);
        crate::assert_keeps_a_lock(&minio.url(front.address)).await;
    }

    /// A store may evaluate the condition first, so that only a true one reveals the denial.
    async fn a_bucket_that_denies_overwrites_grants_no_lock() {
        let minio = Minio::shared();
        let server = minio.server.clone();
        let front = Front::before(&minio, move |request| {
            let is_true = request.header("If-Match")? == server.request("GET", request.target(), &[], b"").unwrap().etag;
            is_true.then(|| s3_error(403, "AccessDenied"))
        });
        let tenure = connect(&minio.url(front.address)).await;
        tenure.inspect("key").await.unwrap();
        assert_explains(&tenure.mutex("key").try_acquire().await.unwrap_err(), ErrorKind::Denied, "renew");
        assert!(!front.requests().iter().any(Request::writes_lock));
    }

    async fn a_client_that_could_only_read_checks_before_its_first_write() {
        let minio = Minio::shared();
        let _lease = connect(&minio.url(minio.address())).await.mutex("held").ttl(HOUR).acquire().await.unwrap();
        let may_write = Arc::new(AtomicBool::new(false));
        let server = minio.server.clone();
        let allowed = may_write.clone();
        let front = Front::before(&minio, move |request| {
            if request.method() == "PUT" && !allowed.load(Ordering::Relaxed) {
                return Some(s3_error(403, "AccessDenied"));
            }
            ignoring(&server, request, "If-None-Match")
        });
        let reader = connect(&minio.url(front.address)).await;
        assert_eq!(reader.inspect("held").await.unwrap().holders.len(), 1);
        assert_eq!(reader.list_held("", 10).await.unwrap().keys.len(), 1);

        may_write.store(true, Ordering::Relaxed);
        let error = reader.mutex("free").try_acquire().await.unwrap_err();
        assert_explains(&error, ErrorKind::Unsupported, "ignores If-None-Match");
        assert!(!front.requests().iter().any(Request::writes_lock));
    }

    async fn a_missing_bucket_is_not_a_missing_lock() {
        let minio = Minio::shared();
        let url = format!("s3://short-lived?endpoint=http://{}", minio.address());
        assert_explains(&rejection(&url).await, ErrorKind::Invalid, "the bucket short-lived does not exist");
        minio.server.create_bucket("short-lived").unwrap();
        let tenure = connect(&url).await;
        let _lease = tenure.mutex("key").ttl(HOUR).acquire().await.unwrap();
        assert_eq!(tenure.list_held("", 10).await.unwrap().keys.len(), 1);
        let deleted = minio.server.request("DELETE", "/short-lived", &[("x-minio-force-delete", "true")], b"");
        assert_eq!(deleted.unwrap().status, 204);
        assert_explains(&tenure.inspect("key").await.unwrap_err(), ErrorKind::Invalid, "does not exist");
    }

    async fn a_redirect_is_explained_and_not_followed() {
        let minio = Minio::shared();
        let target = Front::before(&minio, |_| None);
        let headers = format!("Location: {}/\r\nx-amz-bucket-region: ap-south-1\r\n", target.endpoint());
        let front = Front::serve(move |_| reply(307, &headers, ""));
        assert_explains(&rejection(&minio.url(front.address)).await, ErrorKind::Invalid, "set region=ap-south-1");
        assert_eq!(target.requests().len(), 0);
    }

    async fn a_skewed_clock_is_explained() {
        let minio = Minio::shared();
        // The signed time is moved into the past, as if the client's clock were years behind.
        let server = minio.address();
        let front = Front::serve(move |request| request.edited(request.header("x-amz-date").unwrap(), "20010101T000000Z").forward(server));
        assert_explains(&rejection(&minio.url(front.address)).await, ErrorKind::Denied, "synchronize the clocks");
    }

    async fn another_kind_of_server_is_recognized() {
        let minio = Minio::shared();
        let missing = Front::serve(|_| reply(404, "", "<html>Not found</html>"));
        assert_explains(&rejection(&minio.url(missing.address)).await, ErrorKind::Unavailable, "not an S3 reply");
        let agreeable = Front::serve(|_| reply(200, "", "<html>Welcome</html>"));
        assert_explains(&rejection(&minio.url(agreeable.address)).await, ErrorKind::Unavailable, "an S3 API");
        let closed = ([127, 0, 0, 1], free_port().unwrap()).into();
        let error = rejection(&minio.url(closed)).await;
        assert_explains(&error, ErrorKind::Unavailable, &format!("cannot connect to {closed}"));
    }
}
