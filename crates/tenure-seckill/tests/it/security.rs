//! A request for security in the URL of the database or the cache is honored or rejected.

use tenure_seckill::books::{Books, Guard};
use tenure_seckill::cache::RedisCache;
use tenure_testkit::proxy::{Opaque, Proxy};
use tenure_testkit::server::{MariadbOptions, MariadbServer, PostgresOptions, PostgresServer, RedisServer};

/// `other_host` leads to the same server as `url`, at an address that the certificate does not name.
async fn check_database(url: &str, other_host: &str, ca: &std::path::Path) {
    let ca = ca.display();
    let open = async |url: &str| Books::open(&format!("{url}&timeout=60s"), Guard::Decrement, 2).await;
    for url in [format!("{url}?sslmode=verify-ca&ca={ca}"), format!("{url}?ssl=true&sslrootcert={ca}")] {
        open(&url).await.unwrap_or_else(|error| panic!("{url}: {error}"));
    }
    for (url, reason) in [
        (format!("{other_host}?sslmode=verify-ca&ca={ca}"), "name"),
        (format!("{other_host}?sslMode=VERIFY_CA&ssl-ca={ca}"), "name"),
        (format!("{url}?sslMode=VERIFY_IDENTITY"), "certificate"),
        (format!("{url}?channel_binding=require"), "certificate"),
        (format!("{url}?channel_binding=require&verify=no"), "channel_binding"),
        (format!("{url}?sslmode=verify-full&ssl-mode=disabled"), "different values"),
        (format!("{url}?sslcrl=revoked.pem"), "revoked"),
    ] {
        let Err(error) = open(&url).await else { panic!("{url} is accepted") };
        assert!(error.to_string().contains(reason), "{url}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgres_is_verified_as_the_url_asks() {
    let options = PostgresOptions { tls: true, password: Some("p/w".to_owned()), ..Default::default() };
    let server = PostgresServer::start(options).unwrap();
    let proxy = Proxy::beside(server.address(), Opaque).unwrap();
    check_database(&server.url(), &server.url_at(proxy.address()), &server.certificate()).await;
    // This mode keeps the meaning that it has in sqlx.
    Books::open(&(server.url() + "?sslmode=require&timeout=60s"), Guard::Decrement, 2).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mysql_is_verified_as_the_url_asks() {
    let options = MariadbOptions { tls: true, password: Some("x".to_owned()), ..Default::default() };
    let server = MariadbServer::start(options).unwrap();
    let proxy = Proxy::beside(server.address(), Opaque).unwrap();
    check_database(&server.url(), &server.url_at(proxy.address()), &server.certificate()).await;
}

#[tokio::test]
async fn the_cache_rejects_what_it_cannot_honor() {
    let server = RedisServer::start(Default::default()).unwrap();
    for query in ["sslmode=verify-full&ssl-mode=disabled", "requireSSL=true&sslmode=disable", "sslcrl=a.pem"]
    {
        let connected = RedisCache::connect(&format!("redis://{}?{query}", server.address())).await;
        assert!(connected.is_err(), "{query} is ignored");
    }
}
