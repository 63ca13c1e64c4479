//! The client deletes its own expired entries, because their session keeps them alive.

use std::time::Duration;

use tenure::engine::{AcquireRequest, Mode, RenewRequest, Renewed};
use tenure::internals::open_engine;
use tenure::{Background, Key};
use tenure_lab::patience::{HANG, until};
use tenure_lab::proxy::{Direction, Jute, Proxy};
use tenure_lab::server::{ZookeeperOptions, ZookeeperServer};

use crate::support::*;

/// A renewal waits for such a deletion for a quarter of the request timeout.
#[tokio::test]
async fn a_deletion_is_retried_after_the_renewal_that_began_it_has_returned() {
    let server = ZookeeperServer::start(ZookeeperOptions::default()).unwrap();
    let holder = connect(format!("zk://{}/locks?timeout=60s", server.address())).await;
    let _lease = holder.mutex("k").ttl(Duration::from_secs(3600)).acquire().await.unwrap();
    let proxy = Proxy::start(server.address(), Jute).unwrap();
    let background = Background::current_runtime().unwrap();
    let engine =
        open_engine(&format!("zk://{}/locks?timeout=8s", proxy.address()), &background).await.unwrap();
    let waiter = AcquireRequest::new(
        Key::new("k").unwrap(),
        background.owner(),
        Mode::Exclusive,
        Duration::from_secs(3600),
    )
    .with_join(true);
    let _busy = busy_of(engine.acquire(&waiter).await);

    // The queue entry expires while the expiry task cannot run, so the renewal finds it first.
    proxy.hold(Direction::Request, true);
    std::thread::sleep(Duration::from_millis(3200));
    assert!(matches!(engine.renew(&RenewRequest::new(&[waiter.lock_entry()])).await[..], [Renewed::Lost]));
    proxy.cut();
    proxy.heal();
    until("the entry is deleted", HANG, async || holder.inspect("k").await.unwrap().waiters.is_empty()).await;
}
