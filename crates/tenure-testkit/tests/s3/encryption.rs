//! Server-side encryption. MinIO encrypts the objects, and a front imitates Amazon's rules for the headers.

use std::sync::atomic::{AtomicUsize, Ordering};

use tenure::ErrorKind;
use tenure_lab::server::MinioOptions;
use tenure_testkit::harness::CasDeployment;

use crate::deployment::Minio;
use crate::front::{Front, s3_error};
use crate::{assert_explains, assert_keeps_a_lock, connect, rejection};

const ALGORITHM: &str = "x-amz-server-side-encryption";
const KEY_ID: &str = "x-amz-server-side-encryption-aws-kms-key-id";

fn with_kms() -> Minio {
    let options = MinioOptions { kms_key: Some("locks".to_owned()), ..MinioOptions::default() };
    Minio::dedicated(options)
}

tests! {
    async fn a_policy_that_demands_encryption_is_explained_and_can_be_met() {
        let minio = with_kms();
        for (parameters, demanded) in [
            ("sse=AES256", [Some("AES256"), None]),
            ("sse=aws:kms", [Some("aws:kms"), None]),
            ("sse=aws:kms&sse_kms_key_id=arn:aws:kms:locks", [Some("aws:kms"), Some("arn:aws:kms:locks")]),
        ] {
            let front = Front::before(&minio, move |request| {
                let sent = [ALGORITHM, KEY_ID].map(|name| request.header(name));
                match request.method() {
                    "PUT" => (sent != demanded).then(|| s3_error(403, "AccessDenied")),
                    _ => (sent != [None, None]).then(|| s3_error(400, "InvalidArgument")),
                }
            });
            let url = minio.url(front.address);
            let error = connect(&url).await.mutex("key").try_acquire().await.unwrap_err();
            assert_explains(&error, ErrorKind::Denied, "set sse in the URL");
            assert_keeps_a_lock(&format!("{url}&{parameters}")).await;
        }
    }

    /// With KMS, each write of a probe changes its ETag, so a true condition can become false on its way.
    async fn a_concurrent_check_with_kms_is_not_taken_for_a_broken_store() {
        let minio = with_kms();
        let server = minio.address();
        let replaces = AtomicUsize::new(0);
        let front = Front::before(&minio, move |request| {
            request.header("If-Match")?;
            (replaces.fetch_add(1, Ordering::Relaxed) < 4).then(|| request.forward(server))?;
            None
        });
        assert_keeps_a_lock(&format!("{}&sse=aws:kms", minio.url(front.address))).await;
    }

    async fn a_store_that_does_not_encrypt_is_rejected() {
        let unable = Minio::shared();
        let able = with_kms();
        let server = able.address();
        let silent = Front::serve(move |request| request.forward(server).replace("X-Amz-Server-Side-", "X-"));
        for url in [unable.url(unable.address()), able.url(silent.address)] {
            assert_explains(&rejection(&format!("{url}&sse=AES256")).await, ErrorKind::Unsupported, "sse ");
        }
    }

    async fn malformed_parameters_are_explained() {
        let minio = Minio::shared();
        for (parameters, explanation) in [
            ("sse=true", "must be AES256"),
            ("sse=", "is empty"),
            ("sse_kms_key_id=locks", "requires sse=aws:kms"),
            ("sse=AES256&sse_kms_key_id=locks", "requires sse=aws:kms"),
            ("sse=aws:kms&sse_kms_key_id=%C3%A4", "printable ASCII"),
        ] {
            let url = format!("{}&{parameters}", minio.url(minio.address()));
            assert_explains(&rejection(&url).await, ErrorKind::Invalid, explanation);
        }
    }
}
