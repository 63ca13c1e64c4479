//! The waiters of one client do not all read their queues concurrently.

use std::time::Duration;

use futures_util::future::try_join_all;
use tenure_lab::patience::{HANG, until};
use tenure_lab::proxy::{Direction, Opaque, Proxy};
use tenure_lab::server::EtcdOptions;

use super::relay::Relay;
use crate::support::etcd::server;
use crate::support::{LONG, connect};

const KEYS: usize = 200;
/// The waiters' 16 reads, with room for batches, keep-alives and the watch stream.
const MAX_CALLS: usize = 32;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r23_the_reads_of_waiters_are_bounded() {
    let Some(server) = server(EtcdOptions::default()) else { return };
    let proxy = Proxy::start(server.address(), Opaque).unwrap();
    let relay = Relay::start(proxy.address()).await;
    let writer = connect(format!("etcd://{}?timeout=60s", server.address())).await;
    let reader = connect(format!("etcd://{}?timeout=60s", relay.address)).await;
    let keys: Vec<String> = (0..KEYS).map(|number| format!("key-{number}")).collect();
    let writes = try_join_all(keys.iter().map(|key| writer.mutex(key).ttl(LONG).acquire())).await.unwrap();

    // Slow replies keep each call open until the other waiters are ready to read too.
    proxy.delay(Direction::Reply, Duration::from_millis(100));
    let locks: Vec<_> = keys.iter().map(|key| reader.rw_lock(key).read_lock().ttl(LONG)).collect();
    let reads = tokio::spawn(try_join_all(locks.iter().map(|lock| lock.acquire())));
    until("all readers wait", HANG, async || locks.iter().all(|lock| lock.ahead().is_some())).await;
    // Each waiter first has its watch confirmed, and then reads. A few round trips cover both.
    for key in &keys[..5] {
        reader.inspect(key).await.unwrap();
    }
    assert!(relay.peak_calls() <= MAX_CALLS, "{} concurrent calls", relay.peak_calls());

    drop(writes);
    assert_eq!(reads.await.unwrap().unwrap().len(), KEYS);
}
