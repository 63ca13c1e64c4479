//! A client that may no longer delete its entries can remove them only by closing their session.

use std::time::Duration;

use tenure::engine::{RenewRequest, Renewed};
use tenure::{ErrorKind, Tenure};
use tenure_lab::patience::{HANG, until};
use tenure_lab::proxy::{Jute, Proxy, Verdict};
use tenure_lab::raw::zookeeper::Lives;
use tenure_lab::server::ZookeeperServer;

use super::{client, engine, server};
use crate::requests::Requests as _;
use crate::support::*;

const TTL: Duration = Duration::from_secs(3);

/// Returns a server on which entries of the key `stuck` can be created, but not deleted.
fn server_that_denies_deletions() -> ZookeeperServer {
    let server = server();
    let mut raw = server.raw().unwrap();
    for directory in ["/locks", "/locks/stuck"] {
        raw.create(directory, &[], Lives::On).unwrap();
    }
    raw.set_permissions("/locks/stuck", "rwca").unwrap();
    server
}

async fn is_held(tenure: &Tenure, key: &str) -> bool {
    !tenure.inspect(key).await.unwrap().holders.is_empty()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_session_ends_after_its_last_lease_even_if_it_has_a_waiter() {
    let server = server_that_denies_deletions();
    let holder = client(&server, "/locks").await;
    let observer = client(&server, "/locks").await;
    let kept = holder.mutex("kept").ttl(TTL).acquire().await.unwrap();
    let lock = holder.mutex("stuck").ttl(TTL);
    let stuck = lock.acquire().await.unwrap();
    let token = stuck.token();
    assert_eq!(stuck.release().await.unwrap_err().kind(), ErrorKind::Denied);
    let waiter = tokio::spawn(async move { lock.acquire().await });

    tokio::time::sleep(TTL + Duration::from_millis(500)).await;
    assert!(kept.is_held() && is_held(&observer, "kept").await, "the lock was freed under its holder");
    assert!(!waiter.is_finished());

    release_all([kept]).await;
    assert!(in_time(waiter).await.unwrap().unwrap().token() > token);
}

/// If the request that closes the session is lost, its entries remain until the server expires it.
#[tokio::test(flavor = "multi_thread")]
async fn an_owner_does_not_adopt_its_entry_on_a_closed_session() {
    const CLOSE_SESSION: [u8; 4] = (-11_i32).to_be_bytes();
    let server = server_that_denies_deletions();
    let proxy = Proxy::start(server.address(), Jute).unwrap();
    let (engine, new_request) = engine(proxy.address()).await;
    let (closed, mut is_closed) = tokio::sync::watch::channel(false);
    proxy.rule(move |message| {
        // The operation follows the length and the xid.
        if message.bytes.len() == 12 && message.bytes[8..] == CLOSE_SESSION {
            closed.send_replace(true);
            return Verdict::Drop;
        }
        Verdict::Pass
    });
    let mut request = new_request("stuck");
    request.ttl = TTL;
    engine.granted(&request).await;
    in_time(is_closed.wait_for(|is_closed| *is_closed)).await.unwrap();
    // This cannot delete the entry, but the client has forgotten it afterwards.
    let _ = engine.release(&request.lock_entry()).await;

    request.ttl = LONG;
    let _waiting = engine.busy(&request).await;
    until("the server has expired the closed session", HANG, async || {
        matches!(engine.renew(&RenewRequest::new(&[request.lock_entry()])).await[..], [Renewed::Kept(_)])
    })
    .await;
}

/// Its session is closed as soon as the other lease ends, which would free a lock that had been granted on the entry.
#[tokio::test(flavor = "multi_thread")]
async fn a_waiter_does_not_adopt_an_expired_entry_that_it_may_not_delete() {
    let server = server_that_denies_deletions();
    let (engine, new_request) = engine(server.address()).await;
    let [mut kept, blocker, mut waiter] = ["kept", "stuck", "stuck"].map(&new_request);
    kept.ttl = LONG;
    waiter.ttl = LONG;
    engine.granted(&kept).await;
    engine.granted(&blocker).await;
    let _waiting = engine.busy(&waiter).await;
    // A queue entry expires 3 s after its last refresh.
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert!(matches!(engine.renew(&RenewRequest::new(&[waiter.lock_entry()])).await[..], [Renewed::Lost]));
    assert_eq!(engine.fails(&waiter).await.kind(), ErrorKind::Denied);
}
