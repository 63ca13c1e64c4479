//! The tests that need the whole machine. Each has its own server.

use std::sync::Arc;
use std::time::Instant;

use futures_util::{StreamExt, stream};
use tenure::{DEFAULT_TTL, Lease};
use tenure_lab::server::MinioOptions;
use tenure_testkit::harness::{CasDeployment, CasHarness};
use tenure_testkit::late::Sweep;

use crate::deployment::Minio;

const DEFAULT_KEYS: usize = 500;
const CONCURRENT_ACQUIRES: usize = 8;

tests! {
    async fn late_requests() {
        let harness = Arc::new(CasHarness::new(Minio::dedicated(MinioOptions::default())));
        let sweep = Sweep::from_env().replayed_by("-p tenure-testkit --features s3 --test s3 late_requests");
        let report = harness.sweep(sweep).await;
        println!("{report}");
        assert!(report.passed(), "the report is above");
    }

    /// `TENURE_S3_KEYS` sets the number of keys. The client has the default TTL and timeout.
    async fn one_client_holds_many_keys() {
        let count = std::env::var("TENURE_S3_KEYS").map_or(DEFAULT_KEYS, |count| count.parse().unwrap());
        let minio = Minio::dedicated(MinioOptions::default());
        let tenure = tenure::connect(minio.url(minio.address())).await.unwrap();
        let begun = Instant::now();
        let acquires = stream::iter(0..count).map(|number| tenure.mutex(format!("key-{number}")).acquire());
        let leases: Vec<Lease> = acquires.buffer_unordered(CONCURRENT_ACQUIRES).map(Result::unwrap).collect().await;
        println!("{count} keys were acquired in {:?}", begun.elapsed());
        tokio::time::sleep(DEFAULT_TTL * 3 / 2).await;
        assert_eq!(leases.iter().filter(|lease| lease.is_held()).count(), count);
    }
}
