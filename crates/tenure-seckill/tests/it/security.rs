//! A request for security in the URL of the database or the cache is honored or rejected.

use std::path::Path;

use tenure_lab::proxy::{Opaque, Proxy};
use tenure_lab::server::{MariadbOptions, MariadbServer, PostgresOptions, PostgresServer};
use tenure_seckill::database::{Database, Guard};

/// `other_host` leads to the same server as `url`, at an address that the certificate does not name.
async fn check_database(url: &str, other_host: &str, ca: &Path) {
    let ca = ca.display();
    let open = async |url: &str| Database::open(&format!("{url}&timeout=60s"), Guard::Decrement, 2).await;
    for url in [
        format!("{url}?sslmode=verify-ca&ca={ca}"),
        format!("{url}?ssl=true&sslrootcert={ca}"),
        format!("{url}?sslmode=require&ca={ca}"),
        format!("{other_host}?sslmode=require&verify=no"),
    ] {
        open(&url).await.unwrap_or_else(|error| panic!("{url}: {error}"));
    }
    for (url, reason) in [
        (format!("{other_host}?sslmode=verify-ca&ca={ca}"), "name"),
        (format!("{other_host}?sslMode=VERIFY_CA&ssl-ca={ca}"), "name"),
        (format!("{url}?sslMode=VERIFY_IDENTITY"), "certificate"),
        (format!("{url}?sslmode=require"), "ca=PATH"),
        (format!("{url}?ssl-mode=REQUIRED"), "ca=PATH"),
        (format!("{url}?tls=skip-verify"), "verify=no"),
        (format!("{url}?sslmode=prefer"), "plain text"),
        (format!("{url}?channel_binding=require"), "certificate"),
        (format!("{url}?channel_binding=require&verify=no"), "channel_binding"),
        (format!("{url}?sslmode=verify-full&ssl-mode=disabled"), "different values"),
        (format!("{url}?sslcrl=revoked.pem"), "revoked"),
    ] {
        let Err(error) = open(&url).await else { panic!("{url} is accepted") };
        assert!(error.to_string().contains(reason) && !error.is_away(), "{url}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgres_is_verified_as_the_url_asks() {
    let options = PostgresOptions { tls: true, password: Some("p/w".to_owned()), ..Default::default() };
    let server = PostgresServer::start(options).unwrap();
    let proxy = Proxy::beside(server.address(), Opaque).unwrap();
    check_database(&server.url(), &server.url_at(proxy.address()), &server.certificate()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mysql_is_verified_as_the_url_asks() {
    let options = MariadbOptions { tls: true, password: Some("x".to_owned()), ..Default::default() };
    let server = MariadbServer::start(options).unwrap();
    let proxy = Proxy::beside(server.address(), Opaque).unwrap();
    check_database(&server.url(), &server.url_at(proxy.address()), &server.certificate()).await;
}
