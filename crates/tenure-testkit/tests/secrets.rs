//! R12: no password appears in what is traced, at any level, whatever goes wrong.
//!
//! A test binary of its own: clients work on threads of their own, so the collector is the process's.

use std::sync::Arc;
use std::time::Duration;

use tenure::ErrorKind;
use tenure_testkit::patience::{HANG, until};
use tenure_testkit::proxy::{Opaque, Proxy};
use tenure_testkit::server::{Data, RedisOptions, RedisServer};

const PASSWORD: &str = "open-sesame-4711";
const WRONG: &str = "wrong-sesame-0815";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r12_no_password_is_traced() {
    let captured = tempfile::NamedTempFile::new().unwrap();
    tracing_subscriber::fmt()
        .with_max_level(tracing_subscriber::filter::LevelFilter::TRACE)
        .with_span_events(tracing_subscriber::fmt::format::FmtSpan::FULL)
        .with_ansi(false)
        .with_writer(Arc::new(captured.reopen().unwrap()))
        .init();
    let options = RedisOptions { password: Some(PASSWORD.to_owned()), ..RedisOptions::default() };
    let server = RedisServer::start(options).unwrap();
    let proxy = Proxy::start(server.address(), Opaque).unwrap();
    let url = |password: &str| format!("redis://:{password}@{}", proxy.address());

    // Connects, works, is refused.
    let tenure = tenure::connect(url(PASSWORD)).await.unwrap();
    let lock = tenure.mutex("secret").ttl(Duration::from_secs(30));
    let _ = lock.acquire().await.unwrap().release().await.unwrap();
    let error = tenure::connect(url(WRONG)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
    assert!(tenure::connect(format!("nope://app:{PASSWORD}@h")).await.is_err());
    let error = tenure::connect(format!("{PASSWORD}@h:1")).await.unwrap_err();
    assert!(!format!("{error:?}").contains(PASSWORD), "{error:?}");

    // Connects again, after a cut, and to a server that has another password by then.
    let lease = lock.acquire().await.unwrap();
    proxy.cut();
    tokio::time::sleep(Duration::from_millis(200)).await;
    let _ = lease.release().await;
    let _ = lock.acquire().await.unwrap().release().await.unwrap();
    server.raw(0).unwrap().demand(&["CONFIG", "SET", "requirepass", WRONG]).unwrap();
    proxy.cut();
    let is_denied = async || lock.acquire().await.is_err_and(|error| error.kind() == ErrorKind::Denied);
    until("it is refused", HANG, is_denied).await;

    // The server is gone, and back.
    server.kill();
    assert!(lock.acquire().await.is_err());
    server.restart(Data::Dropped).unwrap();
    let takes_a_turn = async || match lock.acquire().await {
        Ok(lease) => lease.release().await.is_ok(),
        Err(_) => false,
    };
    until("it works again", HANG, takes_a_turn).await;
    tenure.close().await.unwrap();

    let text = String::from_utf8_lossy(&std::fs::read(&captured).unwrap()).into_owned();
    // The subscriber did capture the client's events.
    assert!(text.contains("a connection to redis broke"), "{text}");
    assert!(text.contains("TRACE") || text.contains("DEBUG"), "{text}");
    for secret in [PASSWORD, WRONG] {
        assert!(!text.contains(secret), "{text}");
    }
}
