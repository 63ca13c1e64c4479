//! A server answers reads from its own copy, which may lag. Results must nevertheless include every completed write.

use std::time::{Duration, Instant};

use tenure::{Begun, Tenure};
use tenure_lab::proxy::Direction;

use super::ensemble::Ensemble;
use super::{client, server};
use crate::support::*;

const HOUR: Duration = Duration::from_secs(3600);

impl Ensemble {
    /// Completes `write` while the observer receives nothing, and then starts `read` before the observer catches up.
    async fn read_after<T>(&self, write: impl Future<Output = ()>, read: impl Future<Output = T>) -> T {
        self.link.hold(Direction::Reply, true);
        in_time(write).await;
        let catch_up = async {
            tokio::time::sleep(Duration::from_millis(300)).await;
            self.link.hold(Direction::Reply, false);
        };
        tokio::join!(in_time(read), catch_up).0
    }
}

async fn run_job(tenure: &Tenure) {
    let Begun::Now(run) = tenure.once("job").every(HOUR).begin().await.unwrap() else { panic!("it has run") };
    let _ = run.succeed().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lagging_server_shows_every_completed_write() {
    let ensemble = Ensemble::start(&[]);
    let writer = client(&ensemble.leader, "/locks").await;
    let reader = client(&ensemble.observer, "/locks").await;
    let mut stale = Vec::new();

    // A run-once job decides by this read whether it has run.
    let view = ensemble.read_after(run_job(&writer), reader.inspect("job")).await.unwrap();
    stale.extend(view.record.is_none().then_some("the run record"));

    let mut lease = None;
    let acquire = async { lease = Some(writer.mutex("k").acquire().await.unwrap()) };
    let listing = ensemble.read_after(acquire, reader.list_held("", 10)).await.unwrap();
    stale.extend(listing.keys.is_empty().then_some("the listing"));

    let lock = reader.mutex("k");
    while reader.inspect("k").await.unwrap().holders.is_empty() {}
    let tried = ensemble.read_after(release_all(lease), lock.try_acquire()).await.unwrap();
    stale.extend(tried.is_none().then_some("the queue of a try"));

    assert!(stale.is_empty(), "these reads were stale: {stale:?}");
}

/// A client reads the server's clock rarely, so another client may have written the record since.
#[tokio::test(flavor = "multi_thread")]
async fn a_run_record_is_no_older_than_its_run() {
    let server = server();
    let writer = client(&server, "/locks").await;
    let reader = client(&server, "/locks").await;
    reader.engine().time(&tenure::Key::new("job").unwrap()).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let before = Instant::now();
    run_job(&writer).await;
    let (_, age) = reader.inspect("job").await.unwrap().record.unwrap();
    // The server's clock counts whole milliseconds.
    assert!(age <= before.elapsed() + Duration::from_millis(2), "{age:?} after {:?}", before.elapsed());
}
