//! The builder on the engines that the quick tests leave out.

use serde_json::json;
use sqlx::mysql::{MySqlConnectOptions, MySqlSslMode};
use tenure::engine::redis::redlock::Redlock;
use tenure::{Background, ErrorKind, Tenure};
use tenure_lab::patience::HANG;
use tenure_lab::proxy::{Opaque, Proxy};
use tenure_lab::server::{
    EtcdOptions, EtcdServer, MariadbOptions, MariadbServer, PostgresOptions, PostgresServer, RedisCluster,
    RedisOptions, RedisServer, Sentinel, ZookeeperOptions, ZookeeperServer,
};

use self::checks::*;
use self::runtime::calls_fail_after_the_shutdown;
use crate::support::command;

#[path = "../support/builder.rs"]
mod checks;
#[path = "../support/runtime.rs"]
mod runtime;

fn add_user(server: &RedisServer) {
    command(server, &["ACL", "SETUSER", "app", "on", &format!(">{PASSWORD}"), "~*", "&*", "+@all"]);
}

fn log_out(servers: &[RedisServer]) {
    for server in servers {
        command(server, &["CLIENT", "KILL", "USER", "app"]);
    }
}

fn redis() -> RedisServer {
    let password = Some("another".to_owned());
    let server = RedisServer::start(RedisOptions { tls: true, password, ..RedisOptions::default() }).unwrap();
    add_user(&server);
    server
}

#[tokio::test]
async fn all_choices_combine_with_sentinels() {
    let servers = [redis()];
    let sentinel = Sentinel::secured(&servers[0], "watch").unwrap();
    let url = format!(
        "redis+sentinel://app@{}?restart_wait=0&master=main&sentinel_password=watch",
        sentinel.tls_address()
    );
    all_choices_combine(Tenure::builder().url(url), &servers[0].certificate(), || log_out(&servers)).await;
}

#[tokio::test]
async fn all_choices_combine_on_a_cluster() {
    let cluster = RedisCluster::secured(3).unwrap();
    cluster.nodes().iter().for_each(add_user);
    let url = cluster.url().replace("://", "://app@");
    let (url, certificate) = url.split_once("&ca=").unwrap();
    all_choices_combine(Tenure::builder().url(url), certificate.as_ref(), || log_out(cluster.nodes())).await;
}

#[tokio::test]
async fn all_choices_combine_on_redlock() {
    let servers = [redis(), redis(), redis()];
    let certificates = servers[0].folder().join("all.pem");
    let all = servers.each_ref().map(|server| std::fs::read(server.certificate()).unwrap()).concat();
    std::fs::write(&certificates, all).unwrap();
    let hosts = servers.each_ref().map(|server| server.tls_address().unwrap().to_string()).join(",");
    let store = Tenure::builder().url(format!("redlock://app@{hosts}"));
    all_choices_combine(store, &certificates, || log_out(&servers)).await;
}

#[tokio::test]
async fn all_choices_combine_with_session_locks() {
    let password = Some(PASSWORD.to_owned());
    let server =
        PostgresServer::start(PostgresOptions { password, tls: true, ..Default::default() }).unwrap();
    let url = format!("postgres://app@{}/{}?hold=session", server.address(), server.database());
    all_choices_combine(Tenure::builder().url(url), &server.certificate(), || server.kill_connections())
        .await;
}

#[tokio::test]
async fn all_choices_combine_with_a_mysql_pool() {
    let password = Some(PASSWORD.to_owned());
    let server = MariadbServer::start(MariadbOptions { password, tls: true, ..Default::default() }).unwrap();
    let pool = MySqlConnectOptions::new().host("127.0.0.1").port(server.address().port());
    let pool = pool.username("app").database(server.database());
    let store = Tenure::builder().sqlx_mysql(&pool);
    all_choices_combine(store, &server.certificate(), || server.kill_connections()).await;

    // The pool's own password and TLS settings are enough.
    let pool = pool.password(PASSWORD);
    let verifying = pool.clone().ssl_mode(MySqlSslMode::VerifyIdentity);
    let builder = |pool: &MySqlConnectOptions| Tenure::builder().sqlx_mysql(pool).parameter("timeout", "60s");
    for pool in [
        pool,
        verifying.clone().ssl_ca(server.certificate()),
        verifying.clone().ssl_ca_from_pem(std::fs::read(server.certificate()).unwrap()),
    ] {
        until_it_works(&builder(&pool).connect().await.unwrap()).await;
    }
    assert_eq!(builder(&verifying).connect().await.unwrap_err().kind(), ErrorKind::Denied);
}

#[tokio::test]
async fn a_default_mysql_pool_reaches_a_server_without_tls() {
    let server = MariadbServer::start(MariadbOptions::default()).unwrap();
    let builder = Tenure::builder().sqlx_mysql(&server.url().parse().unwrap()).parameter("timeout", "60s");
    builder.init().await.unwrap();
    until_it_works(&builder.connect().await.unwrap()).await;
}

#[tokio::test]
async fn a_lazy_client_says_that_the_tables_are_missing_and_works_once_they_exist() {
    let password = Some(PASSWORD.to_owned());
    let mariadb = MariadbServer::start(MariadbOptions { password, ..Default::default() }).unwrap();
    survives_missing_tables(&mariadb.url()).await;
    let postgres = PostgresServer::start(PostgresOptions::default()).unwrap();
    survives_missing_tables(&format!("{}?hold=session", postgres.url())).await;
}

#[tokio::test]
async fn all_choices_combine_on_etcd() {
    let password = Some(PASSWORD.to_owned());
    let options = EtcdOptions { password, prefix: "app/".to_owned(), tls: true, ..EtcdOptions::default() };
    let server = EtcdServer::start(options).unwrap();
    let store = Tenure::builder().url(format!("etcd://app@{}", server.address())).parameter("prefix", "app/");
    // Setting a password invalidates the user's tokens.
    let log_out =
        || drop(server.ask("/v3/auth/user/changepw", &json!({"name": "app", "password": PASSWORD})));
    all_choices_combine(store, &server.certificate(), log_out).await;
}

#[tokio::test]
async fn all_choices_combine_on_zookeeper() {
    let server = ZookeeperServer::start(ZookeeperOptions { tls: true, ..Default::default() }).unwrap();
    let proxy = Proxy::start(server.tls_address().unwrap(), Opaque).unwrap();
    // The creator's access list needs a login.
    let store = Tenure::builder().url(format!("zk://app@{}/locks?acl=creator", proxy.address()));
    all_choices_combine(store, &server.certificate(), || proxy.cut()).await;
}

fn assert_calls_fail_after_the_shutdown(url: &str) {
    let store = Tenure::builder().url(url).request_timeout(HANG);
    tenure::blocking::wait(store.init()).unwrap();
    calls_fail_after_the_shutdown(store);
}

#[test]
fn calls_fail_after_the_runtime_has_shut_down_on_a_cluster() {
    let cluster = RedisCluster::start(3).unwrap();
    assert_calls_fail_after_the_shutdown(&cluster.url());
}

#[test]
fn calls_fail_after_the_runtime_has_shut_down_on_redlock() {
    let servers = [(); 3].map(|()| RedisServer::start(RedisOptions::default()).unwrap());
    let hosts = servers.each_ref().map(|server| server.address().to_string()).join(",");
    let url = format!("redlock://{hosts}");
    tenure::blocking::wait(async {
        let background = Background::threads().unwrap();
        Redlock::options(&url).unwrap().connect(&background).await.unwrap().declare_new().await.unwrap();
    });
    assert_calls_fail_after_the_shutdown(&url);
}

#[test]
fn calls_fail_after_the_runtime_has_shut_down_with_postgres_sessions() {
    let server = PostgresServer::start(PostgresOptions::default()).unwrap();
    assert_calls_fail_after_the_shutdown(&format!("{}?hold=session", server.url()));
}

#[test]
fn calls_fail_after_the_runtime_has_shut_down_on_mysql() {
    let server = MariadbServer::start(MariadbOptions::default()).unwrap();
    assert_calls_fail_after_the_shutdown(&server.url());
}

#[test]
fn calls_fail_after_the_runtime_has_shut_down_on_etcd() {
    let server = EtcdServer::start(EtcdOptions::default()).unwrap();
    assert_calls_fail_after_the_shutdown(&format!("etcd://{}", server.address()));
}

#[test]
fn calls_fail_after_the_runtime_has_shut_down_on_zookeeper() {
    let server = ZookeeperServer::start(ZookeeperOptions::default()).unwrap();
    assert_calls_fail_after_the_shutdown(&format!("zk://{}/locks", server.address()));
}
