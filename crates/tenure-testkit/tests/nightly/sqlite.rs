//! Many clients of one file.

use std::time::Instant;

use tenure_testkit::harness::{Harness as _, SqliteHarness};

use crate::support::{LONG, take_a_turn};

/// A thousand short-lived clients leave nothing but the database.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_clients_leave_no_file() {
    let file = SqliteHarness::default();
    let begun = Instant::now();
    for number in 0..1000 {
        let tenure = file.tenure().await;
        take_a_turn(tenure.mutex(format!("short/{}", number % 7)).ttl(LONG)).await;
        tenure.close().await.unwrap();
    }
    println!("a thousand clients in {:?}", begun.elapsed());
    assert_eq!(file.files(), ["locks.sqlite"]);
}
