//! A request for security in the URL of the database or the cache is honored or rejected.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use tenure_lab::patience::HANG;
use tenure_lab::server::{Data, PostgresOptions, PostgresServer, RedisOptions, RedisServer};
use tenure_seckill::cache::{Cache, RedisCache};
use tenure_seckill::database::{Database, Guard};

use crate::support::{TestDatabase, with_parameter};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_database_without_tls_is_rejected_if_the_url_asks_for_it() {
    for database in TestDatabase::production() {
        let url = with_parameter(database.url(), "sslmode=require");
        let error = Database::open(&url, Guard::Decrement, 2).await.unwrap_err();
        assert!(error.to_string().contains("sslmode=disable") && !error.is_away(), "{error}");
        Database::open(&with_parameter(database.url(), "sslmode=disable"), Guard::Decrement, 2)
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn naming_an_authority_does_not_select_other_tables() {
    let server = PostgresServer::start(PostgresOptions { tls: true, ..Default::default() }).unwrap();
    let _ = server.value("create schema sale");
    let ca = server.certificate();
    let url = format!("{}?timeout=60s&options=-csearch_path%3Dsale&ca={}", server.url(), ca.display());
    Database::open(&url, Guard::Decrement, 2).await.unwrap();
    let schema = server.value("select schemaname::text from pg_tables where tablename = 'seckill_sales'");
    assert_eq!(schema.as_deref(), Some("sale"));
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

/// Writes a new self-signed certificate and its key, under the names that the test servers use.
fn renew(folder: &Path) {
    let generated = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    std::fs::write(folder.join("certificate.pem"), generated.cert.pem()).unwrap();
    std::fs::write(folder.join("key.pem"), generated.signing_key.serialize_pem()).unwrap();
}

/// Returns a folder with a client's certificate, which a server under another account can read.
fn client_folder() -> tempfile::TempDir {
    let folder = tempfile::Builder::new().permissions(PermissionsExt::from_mode(0o755)).tempdir().unwrap();
    renew(folder.path());
    folder
}

fn certificate_parameters(server: &Path, client: &Path) -> String {
    let [server, client] = [server, client].map(Path::display);
    format!("timeout=60s&ca={server}/certificate.pem&cert={client}/certificate.pem&key={client}/key.pem")
}

async fn assert_recovers<E: std::fmt::Display>(ping: impl AsyncFn() -> Result<(), E>) {
    let started = Instant::now();
    while let Err(error) = ping().await {
        assert!(started.elapsed() < HANG, "{error}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn the_cache_follows_renewed_certificates_and_keeps_the_last_usable_ones() {
    let client = client_folder();
    let trusted = client.path().join("certificate.pem").display().to_string();
    let extra = ["--tls-auth-clients", "yes", "--tls-ca-cert-file", &trusted].map(str::to_owned).to_vec();
    let server = RedisServer::start(RedisOptions { tls: true, extra, ..Default::default() }).unwrap();
    let parameters = certificate_parameters(server.folder(), client.path());
    let cache = RedisCache::connect(&format!("rediss://{}?{parameters}", server.tls_address().unwrap()))
        .await
        .unwrap();
    for folder in [client.path(), server.folder()] {
        renew(folder);
        server.restart(Data::Kept).unwrap();
        assert_recovers(async || cache.ping().await).await;
    }
    std::fs::write(client.path().join("key.pem"), rcgen::KeyPair::generate().unwrap().serialize_pem())
        .unwrap();
    server.restart(Data::Kept).unwrap();
    assert_recovers(async || cache.ping().await).await;
}

/// sqlx keeps the certificates with its parsed options, so this holds only while the pool parses its URL each time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_database_pool_follows_renewed_certificates() {
    let client = client_folder();
    let extra = vec![format!("ssl_ca_file={}/certificate.pem", client.path().display())];
    let server = PostgresServer::start(PostgresOptions { tls: true, extra, ..Default::default() }).unwrap();
    let url = format!("{}?{}", server.url(), certificate_parameters(server.folder(), client.path()));
    let db = Database::open(&url, Guard::Decrement, 2).await.unwrap();
    renew(client.path());
    renew(server.folder());
    server.restart(Data::Kept).unwrap();
    assert_recovers(async || db.ping().await).await;
}
