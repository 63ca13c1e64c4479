//! Connections over TLS.

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};

use super::*;

/// A server that speaks TLS, with the paths of its files.
struct Secure {
    _server: Server,
    port: u16,
    ca: String,
    cert: String,
    key: String,
    folder: tempfile::TempDir,
}

impl Secure {
    fn start(ca: &str, cert: &str, key: &str, options: &[&str]) -> Secure {
        let (folder, port) = (tempfile::tempdir().unwrap(), Server::free_port());
        let [ca, cert, key] = [("ca.pem", ca), ("cert.pem", cert), ("key.pem", key)]
            .map(|(name, text)| written(&folder, name, text));
        let files = ["--tls-cert-file", &cert, "--tls-key-file", &key, "--tls-ca-cert-file", &ca];
        let _server = Server::start_with(&[&["--tls-port", &port.to_string()], &files[..], options].concat());
        Secure { _server, port, ca, cert, key, folder }
    }

    fn self_signed(name: &str, options: &[&str]) -> Secure {
        let certified = rcgen::generate_simple_self_signed(vec![name.to_owned()]).unwrap();
        let cert = certified.cert.pem();
        Secure::start(&cert, &cert, &certified.signing_key.serialize_pem(), options)
    }
}

fn written(folder: &tempfile::TempDir, name: &str, text: &str) -> String {
    let path = folder.path().join(name);
    std::fs::write(&path, text).unwrap();
    path.to_str().unwrap().to_owned()
}

const NO_CLIENT_CERTIFICATES: &[&str] = &["--tls-auth-clients", "no"];

/// By default Redis requires a client certificate. The server's certificate follows the recipe in the Redis manual, with a name
/// that no client uses.
#[tokio::test]
async fn a_server_that_wants_a_certificate_gets_one() {
    let Secure { port, cert, key: secret, folder, .. } = &Secure::self_signed("Generic-cert", &[]);
    let url = format!("rediss://127.0.0.1:{port}?ca={cert}");
    let error = refused(&url).await;
    assert!(error.kind() == ErrorKind::Denied && error.to_string().contains("cert=PATH"), "{error}");
    let redis = opened(&format!("{url}&cert={cert}&key={secret}")).await.unwrap();
    granted(redis.claim(&claim(&key("a"), 1, true)).await.unwrap());
    // Trusting another certificate does not admit this server.
    let other = rcgen::generate_simple_self_signed(vec!["other".to_owned()]).unwrap();
    let other = written(folder, "other.pem", &other.cert.pem());
    assert_eq!(refused(&format!("rediss://127.0.0.1:{port}?ca={other}")).await.kind(), ErrorKind::Denied);
}

#[tokio::test]
async fn tls_is_spoken_and_the_certificate_is_checked() {
    let secure = Secure::self_signed("localhost", NO_CLIENT_CERTIFICATES);
    let url = format!("rediss://localhost:{}", secure.port);
    let error = refused(&url).await;
    assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
    assert!(error.to_string().contains("ca=PATH"), "{error}");
    drop(opened(&format!("{url}?verify=no")).await.unwrap());

    let redis = opened(&format!("{url}?ca={}", secure.ca)).await.unwrap();
    let key = key("a");
    granted(redis.claim(&claim(&key, 1, true)).await.unwrap());
    let mut waiting = busy(redis.claim(&claim(&key, 2, true)).await.unwrap());
    released(&*redis, &claim(&key, 1, true)).await;
    pushed(&mut waiting).await;
}

/// A cluster and sentinels name a server by its address, where its certificate is for a name.
#[tokio::test]
async fn a_certificate_may_be_for_another_name_of_the_server() {
    let mut about = CertificateParams::new(Vec::new()).unwrap();
    about.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let (authority, secret) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
    let root = about.self_signed(&authority).unwrap();
    let named = CertificateParams::new(vec!["redis.example".to_owned()]).unwrap();
    let cert = named.signed_by(&secret, &Issuer::new(about, authority)).unwrap();
    let secure = Secure::start(&root.pem(), &cert.pem(), &secret.serialize_pem(), NO_CLIENT_CERTIFICATES);
    let mut options =
        Redis::options(&format!("rediss://127.0.0.1:{}?ca={}", secure.port, secure.ca)).unwrap();
    let error = handshake::open(&options).await.map(|_| ()).unwrap_err();
    assert!(error.kind() == ErrorKind::Denied && error.to_string().contains("connect by a name"), "{error}");
    options.aliases = vec!["other.example".to_owned(), "redis.example".to_owned()];
    handshake::open(&options).await.map(|_| ()).unwrap();
}
