//! Many leases of one client.
//!
//! Their renewals take a quarter of a core in an unoptimized build, which a burst of other processes would not leave.

use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use tenure::LossCause;
use tenure_lab::server::{RedisOptions, RedisServer};

use crate::support::{acquiring, lost_in_time};

const LEASES: usize = 10_000;
const TASKS: usize = 50;
const TTL: Duration = Duration::from_secs(6);

/// Ten thousand leases are renewed for several TTLs. One of them is lost, and its holder is notified in time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r2_ten_thousand_leases_are_kept_while_one_is_lost() {
    let server = RedisServer::start(RedisOptions { append_only: false, ..RedisOptions::default() }).unwrap();
    let tenure = tenure::connect(format!("redis://{}?restart_wait=0", server.address())).await.unwrap();
    let locks = (0..LEASES).map(|number| tenure.mutex(format!("many/{number}")).ttl(TTL));
    let tasks = stream::iter(locks).map(acquiring).buffer_unordered(TASKS);
    let mut leases: Vec<_> = tasks.map(Result::unwrap).collect().await;
    let lost = leases.swap_remove(LEASES / 2);
    let mut raw = server.raw(0).unwrap();
    assert_eq!(raw.demand(&["DEL", lost.key().as_str()]).unwrap().int(), Some(1));
    assert_eq!(lost_in_time(&lost, TTL).await, LossCause::Taken);
    // All others stay held for two more TTLs, and the server has each lock.
    let until = Instant::now() + TTL * 2;
    while Instant::now() < until {
        let gone: Vec<_> = leases.iter().filter(|lease| !lease.is_held()).map(|lease| lease.key()).collect();
        assert!(gone.is_empty(), "{} were lost, the first is {}", gone.len(), gone[0]);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // The server also has the counter, its run ID and its start.
    let there = raw.demand(&["DBSIZE"]).unwrap().int().unwrap();
    assert_eq!(usize::try_from(there).unwrap(), LEASES - 1 + 3);
    tenure.close().await.unwrap();
    assert_eq!(raw.demand(&["DBSIZE"]).unwrap().int(), Some(3), "close left something behind");
}
