//! The connection to the server: its certificate, proxies, and timeouts.

use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rcgen::{BasicConstraints, Certificate, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use rustls::ServerConfig;
use rustls::crypto::CryptoProvider;
use serde_json::{Value, json};
use tenure::ErrorKind;
use tenure::engine::cas::Options;
use tenure_lab::patience::HANG;
use tenure_lab::proxy::Direction;
use tenure_lab::server::KubernetesServer;
use tenure_testkit::harness::CasDeployment;

use crate::gateway;
use crate::site::{HOUR, Site, acquire, assert_error};

#[derive(Clone, Copy)]
enum Signer {
    /// The certificate is marked as an authority, as by `openssl req -x509`.
    Itself,
    Authority,
}

struct Identity {
    certificate: Certificate,
    authority: Certificate,
    key: KeyPair,
}

impl Identity {
    fn new(signer: Signer, last_year: i32) -> Identity {
        let mut issuer = CertificateParams::default();
        issuer.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        issuer.distinguished_name.push(DnType::CommonName, "authority");
        let issuer_key = KeyPair::generate().unwrap();
        let authority = issuer.self_signed(&issuer_key).unwrap();

        let mut params = CertificateParams::new(["127.0.0.1".to_owned(), "api.test".to_owned()]).unwrap();
        params.not_after = date_time_ymd(last_year, 12, 31);
        let key = KeyPair::generate().unwrap();
        let certificate = match signer {
            Signer::Itself => {
                params.is_ca = issuer.is_ca;
                params.self_signed(&key)
            }
            Signer::Authority => params.signed_by(&key, &Issuer::new(issuer, issuer_key)),
        };
        Identity { certificate: certificate.unwrap(), authority, key }
    }

    async fn tls(&self, site: &Site) -> ServerConfig {
        // Connecting installs the crypto provider.
        site.client().await;
        let chain = vec![self.certificate.der().clone()];
        let key = self.key.serialize_der().try_into().unwrap();
        let builder = ServerConfig::builder_with_provider(CryptoProvider::get_default().unwrap().clone());
        let builder = builder.with_safe_default_protocol_versions().unwrap();
        builder.with_no_client_auth().with_single_cert(chain, key).unwrap()
    }

    /// Starts a gateway with this identity, and returns a `cluster` section for it that trusts one certificate.
    async fn cluster(&self, site: &Site, trusted: &Certificate) -> Value {
        let (_, address) = gateway::listen(site, Some(self.tls(site).await));
        json!({"server": format!("https://{address}"), "certificate-authority-data": STANDARD.encode(trusted.pem())})
    }
}

async fn assert_untrusted(site: &Site, cluster: &Value, cause: &str) {
    let error = site.connect_with(cluster, &json!({})).await.unwrap_err();
    assert_error(&error, ErrorKind::Denied, &["is not trusted", cause]);
}

#[tokio::test]
async fn the_servers_own_certificate_is_trusted_for_its_names_until_it_expires() {
    let site = Site::new().await;
    for signer in [Signer::Itself, Signer::Authority] {
        let server = Identity::new(signer, 2999);
        let mut cluster = server.cluster(&site, &server.certificate).await;
        site.connect_with(&cluster, &json!({})).await.unwrap();
        cluster["tls-server-name"] = json!("api.test");
        site.connect_with(&cluster, &json!({})).await.unwrap();
        cluster["tls-server-name"] = json!("another.test");
        assert_untrusted(&site, &cluster, "not valid for name").await;

        let other = Identity::new(signer, 2999);
        assert_untrusted(&site, &other.cluster(&site, &server.certificate).await, "").await;
        let expired = Identity::new(signer, 2001);
        assert_untrusted(&site, &expired.cluster(&site, &expired.certificate).await, "expired").await;
    }
}

#[tokio::test]
async fn a_new_connection_uses_the_current_certificate_files() {
    let site = Site::new().await;
    let folder = tempfile::tempdir().unwrap();
    let file = |name| folder.path().join(name);
    let issue = |user| {
        let (certificate, key) = site.server().issue_certificate(user, SystemTime::now() + HOUR).unwrap();
        std::fs::write(file("cert"), certificate).unwrap();
        std::fs::write(file("key"), key).unwrap();
    };
    site.server().allow(site.namespace(), "first", KubernetesServer::ALL_VERBS, &[]).unwrap();
    issue("first");
    std::fs::copy(site.server().certificate(), file("ca")).unwrap();
    let proxy = site.proxy();
    let cluster =
        json!({"server": format!("https://{}", proxy.address()), "certificate-authority": file("ca")});
    let user = json!({"client-certificate": file("cert"), "client-key": file("key")});
    let tenure = site.connect_with(&cluster, &user).await.unwrap();
    let inspect_on_new_connection = async || {
        proxy.cut();
        loop {
            match tenure.inspect("key").await {
                Err(error) if error.kind() == ErrorKind::Unavailable => {
                    tokio::time::sleep(Duration::from_millis(20)).await
                }
                result => return result.map(drop),
            }
        }
    };
    let inspect = async || tokio::time::timeout(HANG, inspect_on_new_connection()).await.unwrap();

    std::fs::write(file("ca"), Identity::new(Signer::Authority, 2999).authority.pem()).unwrap();
    assert_error(&inspect().await.unwrap_err(), ErrorKind::Denied, &["is not trusted"]);
    std::fs::copy(site.server().certificate(), file("ca")).unwrap();
    inspect().await.unwrap();
    std::fs::write(file("key"), KeyPair::generate().unwrap().serialize_pem()).unwrap();
    inspect().await.unwrap();
    // This user has no permissions, so the rejection shows who has logged in.
    issue("second");
    assert_error(&inspect().await.unwrap_err(), ErrorKind::Denied, &["second"]);
}

#[tokio::test]
async fn a_proxy_is_used_with_its_login_or_rejected() {
    let site = Site::new().await;
    let server = Identity::new(Signer::Authority, 2999);
    let trust = json!({"certificate-authority-data": STANDARD.encode(server.authority.pem())});
    for (scheme, tls, mut cluster) in
        [("http", None, json!({})), ("https", Some(server.tls(&site).await), trust)]
    {
        let (faults, address) = gateway::listen(&site, tls);
        cluster["server"] = json!(format!("{scheme}://{address}"));
        cluster["proxy-url"] = json!(format!("{scheme}://user:p%40ss@{address}"));
        site.connect_with(&cluster, &json!({})).await.unwrap();
        let lines = faults.lines.lock().unwrap().clone();
        assert_eq!(lines[0], format!("CONNECT {address} HTTP/1.1"));
        assert!(lines.iter().any(|line| line.ends_with(&STANDARD.encode("user:p@ss"))), "{lines:?}");

        cluster["proxy-url"] = json!(format!("socks5://{address}"));
        let error = site.connect_with(&cluster, &json!({})).await.unwrap_err();
        assert_error(&error, ErrorKind::Unsupported, &["unsupported scheme"]);
    }
}

#[tokio::test]
async fn the_certificate_of_a_proxy_is_verified() {
    let site = Site::new().await;
    let (faults, address) =
        gateway::listen(&site, Some(Identity::new(Signer::Authority, 2999).tls(&site).await));
    let proxy = format!("https://user:hunter2@{address}");
    let cluster = json!({"certificate-authority": site.server().certificate(), "proxy-url": proxy});
    assert_untrusted(&site, &cluster, "").await;
    assert!(faults.lines.lock().unwrap().is_empty());
}

#[tokio::test]
async fn the_read_timeout_of_a_programs_configuration_does_not_limit_a_reply() {
    let site = Site::new().await;
    let proxy = site.proxy();
    let kubeconfig = site.server().kubeconfig(proxy.address(), site.namespace(), site.token()).unwrap();
    let mut config =
        kube::Config::try_from(kube::config::Kubeconfig::read_from(kubeconfig).unwrap()).unwrap();
    config.proxy_url = None;
    config.read_timeout = Some(Duration::from_secs(1));
    let mut options = Options::default();
    options.timeout = HANG;
    let tenure = tenure_kubernetes::connect(config, options).await.unwrap();
    let lease = acquire(&tenure, "key", HOUR).await;
    proxy.delay(Direction::Reply, Duration::from_secs(2));
    lease.extend(HOUR).await.unwrap();
}
