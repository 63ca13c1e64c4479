//! Stores that treat ETags or checksums differently from MinIO. A front imitates each of them.

use tenure::ErrorKind;
use tenure_testkit::harness::CasDeployment;

use crate::connecting::ignoring;
use crate::deployment::Minio;
use crate::front::{Front, Request, s3_error};
use crate::{assert_explains, assert_keeps_a_lock, rejection};

const CHECKSUM: &str = "x-amz-checksum-sha256";

/// Ceph RGW sends an ETag with quotes, but it matches only without them.
fn like_ceph(request: &Request) -> Option<String> {
    request.header("If-Match")?.contains('"').then(|| s3_error(412, "PreconditionFailed"))
}

tests! {
    async fn a_store_that_needs_unquoted_etags_keeps_locks() {
        let minio = Minio::shared();
        assert_keeps_a_lock(&minio.url(Front::before(&minio, like_ceph).address)).await;
    }

    async fn a_store_that_ignores_unquoted_etags_is_rejected() {
        let minio = Minio::shared();
        let server = minio.server.clone();
        let front = Front::before(&minio, move |request| like_ceph(request).or_else(|| ignoring(&server, request, "If-Match")));
        assert_explains(&rejection(&minio.url(front.address)).await, ErrorKind::Unsupported, "ignores If-Match");
    }

    async fn a_store_that_accepts_no_etag_is_rejected() {
        let minio = Minio::shared();
        let server = minio.address();
        let rejecting = Front::before(&minio, |request| request.header("If-Match").map(|_| s3_error(412, "PreconditionFailed")));
        // A proxy that compresses replies marks their ETags as weak.
        let weakening = Front::serve(move |request| request.forward(server).replace("ETag: ", "ETag: W/"));
        for front in [rejecting, weakening] {
            assert_explains(&rejection(&minio.url(front.address)).await, ErrorKind::Unsupported, "current ETag");
        }
    }

    /// Amazon demands a signed checksum in a bucket with Object Lock. MinIO verifies its value.
    async fn a_bucket_that_demands_a_checksum_keeps_locks() {
        let minio = Minio::shared();
        let front = Front::before(&minio, |request| {
            let has_checksum = request.header("authorization").unwrap().contains(CHECKSUM);
            (request.method() == "PUT" && !has_checksum).then(|| s3_error(400, "InvalidRequest"))
        });
        assert_keeps_a_lock(&minio.url(front.address)).await;
    }

    async fn a_store_that_rejects_checksums_keeps_locks() {
        for (status, code) in [(400, "InvalidArgument"), (501, "NotImplemented")] {
            let minio = Minio::shared();
            let front = Front::before(&minio, move |request| request.header(CHECKSUM).map(|_| s3_error(status, code)));
            assert_keeps_a_lock(&minio.url(front.address)).await;
        }
    }
}
