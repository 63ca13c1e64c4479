//! A server certificate of X.509 version 1 is accepted if it is pinned or unchecked.

use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ServerConfig, ServerConnection};
use tenure::ErrorKind;
use tenure_lab::server::{Data, MariadbOptions, MariadbServer, RedisOptions, RedisServer};

use crate::support::connect;

/// It is self-signed. rcgen and current versions of OpenSSL issue only version 3 by default.
const CERTIFICATE: &str = "\
-----BEGIN CERTIFICATE-----
MIIBJTCBywIUMOFyNJkzZTy5xJ7WvhDtm2xZfhgwCgYIKoZIzj0EAwIwFDESMBAG
A1UEAwwJbG9jYWxob3N0MCAXDTI3MDEwMTEwMzk0N1oYDzIxMjYxMjA4MTAzOTQ3
WjAUMRIwEAYDVQQDDAlsb2NhbGhvc3QwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNC
AAQKehoAkxqKtpMnwkSp+xgZUisKwxbyEfyXqquDnZtIjUPS7tfhBIZspcI6/t1v
fOwqpaWaasn9VobTGbMqRtHeMAoGCCqGSM49BAMCA0kAMEYCIQCfUlovXt4BZlvu
LoGpSKmE+ijCx6cZhdk4TZXdsVwJ0wIhAPzF7aav9jaO1DxfzTqxcTLgjqdFIS1g
MZQVJ8v99JZ4
-----END CERTIFICATE-----
";
const KEY: &str = "\
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgAgkqXXnHjUV41WQE
iohz2UCBWVOLvXhAnHrXhfxzErmhRANCAAQKehoAkxqKtpMnwkSp+xgZUisKwxby
EfyXqquDnZtIjUPS7tfhBIZspcI6/t1vfOwqpaWaasn9VobTGbMqRtHe
-----END PRIVATE KEY-----
";

/// Replaces the certificate of the server in `folder`, and keeps the previous one as `other.pem`.
fn install(folder: &Path) {
    std::fs::copy(folder.join("certificate.pem"), folder.join("other.pem")).unwrap();
    std::fs::write(folder.join("certificate.pem"), CERTIFICATE).unwrap();
    std::fs::write(folder.join("key.pem"), KEY).unwrap();
}

async fn check(url: &str, folder: &Path) {
    let folder = folder.display();
    connect(format!("{url}?timeout=60s&verify=no")).await;
    connect(format!("{url}?timeout=60s&ca={folder}/certificate.pem")).await;
    let error = tenure::connect(format!("{url}?timeout=60s&ca={folder}/other.pem")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
    assert!(error.to_string().contains("version 1; set ca=PATH"), "{error}");
}

#[tokio::test]
async fn redis_accepts_it_with_both_versions_of_tls() {
    for protocol in ["TLSv1.2", "TLSv1.3"] {
        let extra = vec!["--tls-protocols".to_owned(), protocol.to_owned()];
        let server = RedisServer::start(RedisOptions { tls: true, extra, ..Default::default() }).unwrap();
        install(server.folder());
        server.restart(Data::Kept).unwrap();
        check(&format!("rediss://{}", server.tls_address().unwrap()), server.folder()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mysql_accepts_it_although_its_driver_does_not() {
    let options = MariadbOptions { tls: true, password: Some("x".to_owned()), ..Default::default() };
    let server = MariadbServer::start(options).unwrap();
    install(server.folder());
    server.restart(Data::Kept).unwrap();
    tenure::init(format!("{}?timeout=60s&verify=no", server.url())).await.unwrap();
    check(&server.url(), server.folder()).await;
}

#[tokio::test]
async fn a_server_without_the_key_of_the_pinned_certificate_is_rejected() {
    let pinned = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&pinned, CERTIFICATE).unwrap();
    #[allow(deprecated, reason = "tests need no post-quantum key exchange")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    for version in [&TLS12, &TLS13] {
        let other_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .unwrap()
            .serialize_der()
            .try_into()
            .unwrap();
        let chain = vec![CertificateDer::from_pem_slice(CERTIFICATE.as_bytes()).unwrap()];
        let identity = CertifiedKey::new(chain, provider.key_provider.load_private_key(other_key).unwrap());
        let config = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[version])
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!(
            "rediss://{}?restart_wait=0&timeout=60s&ca={}",
            listener.local_addr().unwrap(),
            pinned.path().display()
        );
        let config = Arc::new(config);
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let _ = ServerConnection::new(config.clone()).unwrap().complete_io(&mut stream);
            }
        });
        let error = tenure::connect(url).await.unwrap_err();
        assert!(error.to_string().contains("no trusted authority"), "{version:?}: {error}");
    }
}
