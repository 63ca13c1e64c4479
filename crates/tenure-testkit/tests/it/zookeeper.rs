//! The behavior that is specific to ZooKeeper: tokens, logins and the bounds of a TTL.

mod acls;
mod current_reads;
mod denied_deletions;
mod deployments;
mod ensemble;
mod entries;
mod full_or_shared;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tenure::engine::{AcquireRequest, Answer, Engine, LockEntry, Mode, Renewed};
use tenure::internals::open_engine;
use tenure::{Background, ErrorKind, Key, Tenure};
use tenure_lab::patience::{HANG, check_bound, miss_bound, until};
use tenure_lab::proxy::{Direction, Jute, Proxy, Verdict};
use tenure_lab::raw::zookeeper::{Lives, Zk};
use tenure_lab::server::{ZookeeperOptions, ZookeeperServer};

use crate::support::*;

fn server() -> ZookeeperServer {
    ZookeeperServer::start(ZookeeperOptions::default()).unwrap()
}

/// A client with its locks below a path, which waits for its replies.
async fn client(server: &ZookeeperServer, path: &str) -> Tenure {
    connect(format!("zk://{}{path}?timeout=60s", server.address())).await
}

/// Like [`client`], but returns only the engine.
async fn engine(address: SocketAddr) -> (Arc<dyn Engine>, impl Fn(&str) -> AcquireRequest) {
    let background = Background::threads().unwrap();
    let engine = open_engine(&format!("zk://{address}/locks?timeout=60s"), &background).await.unwrap();
    (engine, move |key: &str| new_request(&background, key))
}

fn new_request(background: &Background, key: &str) -> AcquireRequest {
    AcquireRequest::new(
        Key::new(key).unwrap(),
        background.owner(),
        Mode::Exclusive,
        Duration::from_secs(3600),
    )
    .with_join(true)
}

/// Returns a proxy for losing replies about the key `a`. The key's directory is created here, because the server would
/// remove an empty one that the client had created, and that reply would be lost too.
fn lossy_proxy(server: &ZookeeperServer) -> (Proxy, Zk) {
    let mut raw = server.raw().unwrap();
    for directory in ["/locks", "/locks/a"] {
        raw.create(directory, &[], Lives::On).unwrap();
    }
    (Proxy::start(server.address(), Jute).unwrap(), raw)
}

/// Cuts the connection in place of the first reply to a request with this text.
fn lose_the_reply(proxy: &Proxy, text: &'static str) {
    let mut is_lost = false;
    proxy.rule(move |message| {
        let cuts = !is_lost && message.answers(text);
        is_lost |= cuts;
        if cuts { Verdict::Cut } else { Verdict::Pass }
    });
}

/// Creates another program's entry in the queue of a key. The server may remove the empty directory just before that.
async fn create_foreign_entry(tenure: &Tenure, key: &str, entry: &str, raw: &mut Zk, lives: Lives) -> String {
    for _ in 0..20 {
        take_a_turn(tenure.mutex(key)).await;
        if let Ok(path) = raw.create(&format!("/locks/{key}/{entry}"), b"", lives) {
            return path;
        }
    }
    panic!("{key}: its directory is removed again and again");
}

/// The transactions that made the entries of a key, in the order of its queue.
fn transactions(raw: &mut Zk, key: &str) -> Vec<u64> {
    let mut names = raw.children(&format!("/locks/{key}")).unwrap();
    names.sort_by_key(|name| name[name.len() - 10..].to_owned());
    let nodes = names.iter().map(|name| raw.node(&format!("/locks/{key}/{name}")).unwrap().unwrap());
    nodes.map(|node| node.made_by.unsigned_abs()).collect()
}

/// The token is the transaction that made the entry, counted from the time at which the server was first used.
#[tokio::test(flavor = "multi_thread")]
async fn r6_the_token_is_that_of_the_queue_entry() {
    let server = server();
    let one = client(&server, "/locks").await;
    let other = client(&server, "/locks").await;
    let lease = one.mutex("a").acquire().await.unwrap();
    let waiting = acquiring(other.mutex("a"));
    let mut raw = server.raw().unwrap();
    until("it waits", HANG, async || raw.children("/locks/a").unwrap().len() >= 2).await;
    let made = transactions(&mut raw, "a");
    let first_used = lease.token().raw() - made[0];
    let next = pass_on(lease, waiting).await;
    assert_eq!(next.token().raw() - made[1], first_used);
    let years_since_1970 = first_used / 1_000_000 / 86_400 / 365;
    assert!((50..200).contains(&years_since_1970), "{first_used}");
    // An extension creates another node. The token stays the same, also when the key is inspected.
    next.extend(Duration::from_secs(50)).await.unwrap();
    let seen = one.inspect("a").await.unwrap();
    assert_eq!(seen.holders[0].raw, Some(next.token().raw()));
}

/// With `acl=creator` another user can neither see nor delete the entries.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_can_be_restricted_to_their_creator() {
    let server = server();
    let url = |login, acl| format!("zk://{login}{}/app/locks?{acl}timeout=60s", server.address());
    let mine = url("one:p%40w@", "acl=creator&");
    let one = connect(&mine).await;
    let again = connect(&mine).await;
    let lease = one.mutex("a").acquire().await.unwrap();
    assert!(again.mutex("a").try_acquire().await.unwrap().is_none());
    for login in ["one:wrong-S3cret@", "two:wrong-S3cret@", ""] {
        let refused = tenure::connect(url(login, "")).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Denied, "{refused}");
        assert!(!format!("{refused} {refused:?}").contains("S3cret"));
    }
    let _ = lease.release().await.unwrap();
}

/// The default TTL is one that the server allows. An explicit TTL outside its bounds is rejected.
#[tokio::test(flavor = "multi_thread")]
async fn r5_the_default_ttl_fits_the_server() {
    let tick = Duration::from_millis(500);
    let server = ZookeeperServer::start(ZookeeperOptions { tick, tls: false, extra: Vec::new() }).unwrap();
    let tenure = client(&server, "/locks").await;
    assert_eq!(tenure.default_ttl(), tick * 18);
    take_a_turn(tenure.mutex("a")).await;
    let named = tenure.mutex("a").ttl(tenure::DEFAULT_TTL).acquire().await.unwrap_err();
    let in_url =
        tenure::connect(format!("zk://{}/locks?ttl=30s&timeout=60s", server.address())).await.unwrap_err();
    for error in [named, in_url] {
        assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    }
}

/// The error for a wrong scheme or login names the right one, and does not say that the request may have taken effect.
#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_scheme_or_login_is_reported_with_advice() {
    let secure = ZookeeperServer::start(ZookeeperOptions { tls: true, ..Default::default() }).unwrap();
    let provider = "authProvider.digest=org.apache.zookeeper.server.auth.DigestAuthenticationProvider";
    let extra = ["enforce.auth.enabled=true", "enforce.auth.schemes=digest", provider];
    let extra = extra.map(str::to_owned).to_vec();
    let users = ZookeeperServer::start(ZookeeperOptions { extra, ..Default::default() }).unwrap();
    let closed = format!("{}/closed?timeout=60s", users.address());
    connect(format!("zk://one:secret@{closed}&acl=creator")).await;
    let plain_port = secure.address();
    let tls_port = secure.tls_address().unwrap();
    for (url, kind, advice) in [
        (format!("zk://{tls_port}?timeout=60s"), ErrorKind::Denied, "use the TLS form of the scheme"),
        (format!("zks://{plain_port}"), ErrorKind::Unavailable, "write zk://"),
        (format!("zks://{tls_port}?timeout=60s"), ErrorKind::Denied, "ca=PATH"),
        (format!("zk://{}?timeout=60s", users.address()), ErrorKind::Denied, "write user:password@"),
        (format!("zk://two:secret@{closed}"), ErrorKind::Denied, "the permissions cdrwa"),
    ] {
        let error = tenure::connect(&url).await.expect_err(&url);
        assert_refused(&error, kind, advice);
        assert!(error.to_string().matches("TLS failed").count() < 2, "{url}: {error}");
    }
}

/// A key is rejected if it has entries of a recipe that would ignore Tenure's, or if its sequence numbers are almost
/// exhausted.
#[tokio::test(flavor = "multi_thread")]
async fn r10_incompatible_recipes_and_exhausted_sequences_are_rejected() {
    let server = server();
    let tenure = client(&server, "/locks").await;
    let mut raw = server.raw().unwrap();
    for (entry, kind) in [
        ("x-__WRIT__0000000001", ErrorKind::NotALock),
        ("x-latch-0000000001", ErrorKind::NotALock),
        ("lock-2000000001", ErrorKind::Full),
    ] {
        let path = create_foreign_entry(&tenure, "a", entry, &mut raw, Lives::WithSession).await;
        for result in tries(tenure.mutex("a")).await {
            assert_refused(&result.expect_err(entry), kind, "");
        }
        assert_eq!(raw.children("/locks/a").unwrap(), [entry], "something of ours was left");
        assert!(raw.delete(&path).unwrap());
    }
    let latch = connect(format!("zk://{}/locks?layout=latch&timeout=60s", server.address())).await;
    let path = create_foreign_entry(&latch, "a", "x-latch-", &mut raw, Lives::WithSessionNumbered).await;
    assert!(latch.mutex("a").try_acquire().await.unwrap().is_none());
    assert!(raw.delete(&path).unwrap());
    take_a_turn(latch.mutex("a")).await;
}
