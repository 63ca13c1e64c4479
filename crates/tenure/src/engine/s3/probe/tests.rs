//! The check for Amazon's own endpoints, which no URL can direct to a loopback server.

use axum::Router;
use axum::http::{HeaderMap, StatusCode};
use tokio::net::TcpListener;

use super::*;
use crate::engine::s3::connector::Connector;
use crate::engine::s3::credentials::{CredentialCache, Origin};
use crate::engine::s3::url::S3Url;
use crate::engine_common::credentials::Source;
use crate::engine_common::tls::{TlsConfig, config_without_trust};
use crate::{Background, Credentials};

const HANG: Duration = Duration::from_secs(60);

/// Checks a store that answers every replace and every create with these statuses.
async fn check(replace: u16, create: u16) -> Result<Dialect> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}/b", listener.local_addr().unwrap());
    let answer = move |headers: HeaderMap, _body: String| async move {
        let status = if headers.contains_key("if-match") { replace } else { create };
        (StatusCode::from_u16(status).unwrap(), [("etag", "1")])
    };
    tokio::spawn(axum::serve(listener, Router::new().fallback(answer)).into_future());

    let background = Background::threads().unwrap();
    let origin = Origin::Program(Source::Fixed(Some(Credentials::new("id", "secret"))));
    let credentials = CredentialCache::start(origin, &background).await?;
    let connector = Connector::new(TlsConfig::fixed(config_without_trust()?), HANG);
    let url = S3Url::parse("s3://b")?;
    let bucket = Bucket::new(&url, endpoint, "r-1".to_owned(), connector, credentials, &background)?;
    Probe::shared(&bucket, HANG).check_amazon().await
}

#[tokio::test]
async fn amazon_fails_only_if_it_permits_a_create_and_denies_a_replace() {
    for (replace, create) in [(404, 200), (412, 412), (409, 412), (403, 403)] {
        check(replace, create).await.unwrap();
    }
    for create in [200, 412] {
        let error = check(403, create).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Denied && error.to_string().contains("renewals"), "{error}");
    }
}
