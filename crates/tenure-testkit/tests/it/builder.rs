//! The builder and the program's callbacks. The nightly tests repeat the main check on the other engines.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use sqlx::postgres::{PgConnectOptions, PgSslMode};
use tenure::engine::redis::Redis;
use tenure::{Background, Builder, Credentials, ErrorKind, Retry, Tenure};
use tenure_lab::patience::{HANG, until};
use tenure_lab::server::{PostgresOptions, PostgresServer, RedisOptions, RedisServer};

use self::checks::*;
use self::runtime::calls_fail_after_the_shutdown;
use crate::support::command;

#[path = "../support/builder.rs"]
mod checks;
#[path = "../support/runtime.rs"]
mod runtime;

fn redis(tls: bool) -> RedisServer {
    let users = vec![format!("user app on >{PASSWORD} ~* &* +@all")];
    RedisServer::start(RedisOptions { users, tls, ..RedisOptions::default() }).unwrap()
}

fn log_out(server: &RedisServer) {
    command(server, &["CLIENT", "KILL", "USER", "app"]);
}

fn postgres() -> PostgresServer {
    let password = Some(PASSWORD.to_owned());
    PostgresServer::start(PostgresOptions { password, tls: true, ..PostgresOptions::default() }).unwrap()
}

fn pool_of(server: &PostgresServer) -> PgConnectOptions {
    let options = PgConnectOptions::new_without_pgpass().host("127.0.0.1").port(server.address().port());
    options.username("app").database(server.database())
}

async fn assert_rejected(builder: Builder, kind: ErrorKind, part: &str) {
    let error = builder.lazy().connect().await.unwrap_err();
    assert_eq!(error.kind(), kind, "{error}");
    assert!(error.to_string().contains(part), "{error}");
}

#[tokio::test]
async fn all_choices_combine_on_redis() {
    let server = redis(true);
    let store =
        Tenure::builder().url(format!("redis://app@{}?restart_wait=0&ttl=1s", server.tls_address().unwrap()));
    all_choices_combine(store, &server.certificate(), || log_out(&server)).await;
}

#[tokio::test]
async fn all_choices_combine_with_a_postgres_pool() {
    let server = postgres();
    let store = Tenure::builder().sqlx_postgres(&pool_of(&server));
    all_choices_combine(store, &server.certificate(), || server.kill_connections()).await;

    // The pool's own password and TLS settings are enough.
    let pool = pool_of(&server).password(PASSWORD);
    let verifying = pool.clone().ssl_mode(PgSslMode::VerifyFull);
    let builder = |pool: &PgConnectOptions| Tenure::builder().sqlx_postgres(pool).parameter("timeout", "60s");
    for pool in [
        pool.clone(),
        pool.clone().host(server.folder().to_str().unwrap()),
        verifying.clone().ssl_root_cert(server.certificate()),
        verifying.clone().ssl_root_cert_from_pem(std::fs::read(server.certificate()).unwrap()),
    ] {
        until_it_works(&builder(&pool).connect().await.unwrap()).await;
    }
    assert_rejected(builder(&verifying), ErrorKind::Denied, "certificate").await;
    assert_rejected(builder(&pool.clone().ssl_mode(PgSslMode::Disable)), ErrorKind::Denied, "encryption")
        .await;
    assert_rejected(builder(&pool).parameter("verify", "yes"), ErrorKind::Invalid, "sqlx settings").await;
}

#[tokio::test]
async fn a_lazy_client_says_that_the_tables_are_missing_and_works_once_they_exist() {
    let server = PostgresServer::start(PostgresOptions::default()).unwrap();
    survives_missing_tables(&server.url()).await;
}

#[test]
fn calls_fail_after_the_runtime_has_shut_down() {
    let redis = RedisServer::start(RedisOptions::default()).unwrap();
    let postgres = PostgresServer::start(PostgresOptions::default()).unwrap();
    tenure::blocking::wait(tenure::init(postgres.url())).unwrap();
    for url in [format!("redis://{}", redis.address()), postgres.url()] {
        calls_fail_after_the_shutdown(Tenure::builder().url(url).request_timeout(HANG));
    }
}

#[tokio::test]
async fn the_typed_setters_replace_the_parameters_of_the_url() {
    let server = RedisServer::start(RedisOptions::default()).unwrap();
    let builder =
        Tenure::builder().url(format!("redis://{}?restart_wait=0&prefix=old/&timeout=1ms", server.address()));
    let tenure = builder.clone().prefix("new &/").request_timeout(HANG).connect().await.unwrap();
    assert_eq!(tenure.inspect("k").await.unwrap().physical[0], "new &/k");
    for timeout in [Duration::ZERO, Duration::MAX] {
        let builder = builder.clone().request_timeout(timeout);
        assert_rejected(builder, ErrorKind::Invalid, "Builder::request_timeout is out of bounds").await;
    }
    let builder = Tenure::builder().url(format!("redis://{}?restart_wait=0&max_ttl=2.5s", server.address()));
    assert_rejected(builder.parameter("ttl", "2s"), ErrorKind::Invalid, "max_ttl in the URL").await;
    let builder = Tenure::builder().url("memory:").prefix("a");
    assert_rejected(builder, ErrorKind::Invalid, "no parameter other than ttl").await;
}

#[tokio::test]
async fn a_choice_that_cannot_be_honored_is_rejected_by_name() {
    let folder = tempfile::tempdir().unwrap();
    let certificate = folder.path().join("ca.pem");
    std::fs::write(&certificate, rcgen::generate_simple_self_signed([]).unwrap().cert.pem()).unwrap();
    let tls = Arc::new(trusting(&certificate));
    for url in ["memory:".to_owned(), format!("sqlite:{}/locks", folder.path().display())] {
        let builder = Tenure::builder().url(url);
        assert_rejected(builder.clone().tls(tls.clone()), ErrorKind::Unsupported, "Builder::tls").await;
        let provided = builder.clone().credentials(|| Vault::default().token());
        assert_rejected(provided, ErrorKind::Unsupported, "Builder::credentials").await;
        assert_rejected(builder.clone().default_ttl(Duration::ZERO), ErrorKind::Invalid, "default_ttl").await;
        let tenure = builder.parameter("ttl", "7s").lazy().current_runtime().connect().await.unwrap();
        assert_eq!(tenure.default_ttl(), Duration::from_secs(7));
    }
    // These are rejected before any host is contacted.
    for url in [
        "redis://h",
        "redis+cluster://h",
        "redlock://a,b,c",
        "etcd://h",
        "zk://h",
        "postgres://h/d",
        "mysql://h/d",
    ] {
        for (name, value) in [("sslmode", "disable"), ("verify", "no"), ("ca", "/ca.pem")] {
            let builder = Tenure::builder().url(url).tls(tls.clone()).parameter(name, value);
            assert_rejected(builder, ErrorKind::Invalid, "conflicts with Builder::tls").await;
        }
    }
    let socket = Tenure::builder().url(format!("redis+unix://{}/socket", folder.path().display()));
    assert_rejected(socket.tls(tls), ErrorKind::Invalid, "Builder::tls").await;
    for pool in [
        Tenure::builder().sqlx_postgres(&"postgres://h/d?sslmode=prefer".parse().unwrap()),
        Tenure::builder().sqlx_mysql(&"mysql://h/d".parse().unwrap()),
    ] {
        for mode in ["verify-full", "require", "disable"] {
            let builder = pool.clone().parameter("sslmode", mode);
            assert_rejected(builder, ErrorKind::Invalid, "sslmode conflicts with the sqlx settings").await;
        }
    }
    assert_rejected(Tenure::builder(), ErrorKind::Invalid, "names no store").await;
    let secret = Tenure::builder().url("redis://:s3cret@h").parameter("password", "s3cret");
    assert!(!format!("{secret:?}").contains("s3cret"));
}

#[tokio::test]
async fn a_provider_that_is_always_slower_than_the_timeout_still_connects() {
    let server = redis(false);
    let builder =
        Tenure::builder().url(format!("redis://app@{}?restart_wait=0&timeout=300ms", server.address()));
    let builder = builder.credentials(|| async {
        tokio::time::sleep(Duration::from_millis(400)).await;
        Ok(Credentials::password(PASSWORD))
    });
    until_it_works(&builder.retry(Retry::new(200, Duration::from_millis(10))).connect().await.unwrap()).await;
}

#[tokio::test]
async fn a_synchronous_callback_or_a_dialer_that_panics_or_blocks_costs_one_attempt() {
    let server = redis(false);
    let vault = Vault::default();
    let asked = vault.clone();
    let dials = Arc::new(AtomicUsize::new(0));
    let dialed = dials.clone();
    let options =
        Redis::options(&format!("redis://{}?restart_wait=0&timeout=500ms", server.address())).unwrap();
    let options = options.credentials(move || {
        let token = tokio::runtime::Handle::current().block_on(asked.clone().token()).ok()?;
        Some(Credentials::new("app", token.password))
    });
    let options = options.dialer(move |host, port| {
        assert!(dialed.fetch_add(1, Ordering::SeqCst) != 0, "no route");
        tokio::net::TcpStream::connect((host, port))
    });
    let background = Background::threads().unwrap();
    let mut engine = None;
    until("the engine connects", HANG, async || {
        engine = options.clone().connect(&background).await.ok();
        engine.is_some()
    })
    .await;
    let tenure = Tenure::with_background(Arc::new(engine.unwrap()), background);
    let lock = tenure.mutex("kept").ttl(Duration::from_secs(3600));
    let lease = lock.acquire_retrying(&Retry::new(100, Duration::from_millis(500))).await.unwrap();
    for fault in [Behavior::Panics, Behavior::Blocks] {
        vault.set(fault);
        until_login_fails(&tenure, fault, || log_out(&server)).await;
        vault.set(Behavior::Answers);
        until_it_works(&tenure).await;
    }
    assert!(lease.is_held());

    let panicking =
        Redis::options(&format!("redis://{}?restart_wait=0&timeout=60s", server.address())).unwrap();
    let panicking = panicking.dialer(|_, _| async { panic!("no route") });
    let error = panicking.connect(&Background::threads().unwrap()).await.unwrap_err();
    assert!(error.to_string().contains("the dialer panicked: no route"), "{error}");
}
