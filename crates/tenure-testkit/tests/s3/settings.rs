//! The endpoint, the region, TLS, proxies and permissions.

use tenure::{ErrorKind, Tenure};
use tenure_lab::server::{Data, MinioOptions, MinioServer};
use tenure_testkit::harness::CasDeployment;

use crate::child::Machine;
use crate::deployment::Minio;
use crate::front::{Front, s3_error};
use crate::issuer::Keys;
use crate::{HOUR, assert_explains, connect, patient, rejection};

const PAGE: &str = include_str!("../../../../docs/engines/s3.md");

/// Returns a machine whose keys have the page's IAM policy, after `edit` has changed it.
fn restricted(minio: &Minio, edit: impl Fn(&str) -> String) -> Machine {
    let mut blocks = PAGE.split("```json").skip(1).filter_map(|rest| rest.split("```").next());
    let policy = blocks.find(|block| block.contains("s3:PutObject")).unwrap();
    let policy = policy.replace("my-bucket/locks/", &format!("my-bucket/{}/", minio.prefix));
    let keys = Keys::issue(&minio.server, Some(&edit(&policy.replace("my-bucket", MinioServer::BUCKET))));
    let machine = Machine::new(minio);
    machine.write(".aws/credentials", &format!("[default]\n{}", keys.properties()));
    machine
}

/// Returns a TLS configuration that trusts only the server's certificate.
fn trusting(server: &MinioServer) -> rustls::ClientConfig {
    use rustls::pki_types::pem::PemObject;

    let mut roots = rustls::RootCertStore::empty();
    roots.add(rustls::pki_types::CertificateDer::from_pem_file(server.certificate()).unwrap()).unwrap();
    #[allow(deprecated, reason = "tests need no post-quantum key exchange")]
    let provider = rustls::crypto::ring::default_provider();
    let builder = rustls::ClientConfig::builder_with_provider(provider.into());
    builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots).with_no_client_auth()
}

tests! {
    /// Each step adds a setting that takes precedence over all earlier ones.
    async fn the_endpoint_is_found_as_the_aws_tools_find_it() {
        let minio = Minio::shared();
        let url = format!("s3://{}/{}?ttl=10s", MinioServer::BUCKET, minio.prefix);
        let fronts: Vec<Front> = (0..5).map(|_| Front::before(&minio, |_| None)).collect();
        let assert_uses = |machine: &mut Machine, url: &str, expected: usize| {
            machine.assert_locks(url);
            let used: Vec<usize> = (0..5).filter(|index| !fronts[*index].take_methods().is_empty()).collect();
            assert_eq!(used, [expected]);
        };
        let mut machine = Machine::with_root_keys(&minio);
        let profile = format!("[default]\nendpoint_url = {}\n", fronts[0].endpoint());
        machine.write(".aws/config", &profile);
        assert_uses(&mut machine, &url, 0);
        let services = format!("services = own\n[services own]\ns3 =\n  endpoint_url = {}\n", fronts[1].endpoint());
        machine.write(".aws/config", &format!("{profile}{services}"));
        assert_uses(&mut machine, &url, 1);
        machine.set("AWS_ENDPOINT_URL", fronts[2].endpoint()).set("AWS_ENDPOINT_URL_S3", "");
        assert_uses(&mut machine, &url, 2);
        assert_uses(machine.set("AWS_ENDPOINT_URL_S3", fronts[3].endpoint()), &url, 3);
        assert_uses(&mut machine, &format!("{url}&endpoint={}", fronts[4].endpoint()), 4);
        machine.set("AWS_ENDPOINT_URL_S3", fronts[3].address.to_string());
        machine.assert_fails(&url, "Invalid", "AWS_ENDPOINT_URL_S3 is not the URL of a server");
    }

    async fn the_region_is_found_as_the_aws_tools_find_it() {
        let minio = Minio::shared();
        let front = Front::before(&minio, |_| None);
        let url = minio.url(front.address);
        let assert_uses = |machine: &mut Machine, url: &str, region: &str| {
            machine.assert_locks(url);
            assert_eq!(front.requests().last().unwrap().signed_for()[2], region);
        };
        let mut machine = Machine::with_root_keys(&minio);
        assert_uses(&mut machine, &url, "us-east-1");
        machine.write(".aws/config", "[default]\nregion = in-profile\n");
        assert_uses(&mut machine, &url, "in-profile");
        assert_uses(machine.set("AWS_DEFAULT_REGION", "older-variable"), &url, "older-variable");
        assert_uses(machine.set("AWS_REGION", "newer-variable"), &url, "newer-variable");
        assert_uses(&mut machine, &format!("{url}&region=in-url"), "in-url");
        machine.set("AWS_REGION", "eu west").assert_fails(&url, "Invalid", "AWS_REGION is not the name of a region");
    }

    async fn a_wrong_region_is_named() {
        let options = MinioOptions { region: Some("eu-north-1".to_owned()), ..MinioOptions::default() };
        let minio = Minio::dedicated(options);
        let url = minio.url(minio.address());
        let error = rejection(&format!("{url}&region=eu-west-3")).await;
        assert_explains(&error, ErrorKind::Invalid, "set region=eu-north-1 in the URL");
        connect(&format!("{url}&region=eu-north-1")).await;
    }

    async fn tls_trusts_only_what_it_is_told_to() {
        let options = MinioOptions { tls: true, ..MinioOptions::default() };
        let minio = Minio::dedicated(options);
        let with_ca = minio.url(minio.address());
        let (bare, _) = with_ca.split_once("&ca=").unwrap();
        connect(&with_ca).await.mutex("a").ttl(HOUR).acquire().await.unwrap().release().await.unwrap();
        assert_explains(&rejection(bare).await, ErrorKind::Denied, "set ca=PATH");
        connect(&format!("{bare}&verify=no")).await;
        Machine::with_root_keys(&minio).set("AWS_CA_BUNDLE", minio.server.certificate()).assert_locks(bare);

        let with_config = async |url: &str| Tenure::builder().url(patient(url)).tls(trusting(&minio.server)).connect().await;
        with_config(bare).await.unwrap();
        assert_explains(&with_config(&with_ca).await.unwrap_err(), ErrorKind::Invalid, "conflicts with Builder::tls");
        let plain = bare.replace("https://", "http://");
        assert_explains(&with_config(&plain).await.unwrap_err(), ErrorKind::Invalid, "has no effect");
        assert_explains(&rejection(&with_ca.replace("https://", "http://")).await, ErrorKind::Invalid, "has no effect");
        assert_explains(&rejection(&plain).await, ErrorKind::Unavailable, "scheme");
    }

    async fn a_new_connection_uses_the_current_authority() {
        let options = MinioOptions { tls: true, ..MinioOptions::default() };
        let minio = Minio::dedicated(options);
        let tenure = connect(&minio.url(minio.address())).await;
        tenure.inspect("a").await.unwrap();
        // The URL names the server's own file.
        let renewed = rcgen::generate_simple_self_signed(["localhost".to_owned(), "127.0.0.1".to_owned()]).unwrap();
        std::fs::write(minio.server.certificate(), renewed.cert.pem()).unwrap();
        std::fs::write(minio.server.folder().join("key.pem"), renewed.signing_key.serialize_pem()).unwrap();
        minio.server.restart(Data::Kept).unwrap();
        tenure.mutex("a").ttl(HOUR).acquire().await.unwrap().release().await.unwrap();

        minio.server.restart(Data::Kept).unwrap();
        std::fs::write(minio.server.certificate(), "").unwrap();
        tenure.inspect("a").await.unwrap();
    }

    async fn a_plain_endpoint_needs_no_certificates() {
        let minio = Minio::shared();
        let mut machine = Machine::with_root_keys(&minio);
        let empty = machine.write("certificates/none.pem", "");
        machine.set("SSL_CERT_DIR", empty.parent().unwrap()).set("SSL_CERT_FILE", &empty);
        machine.assert_locks(&minio.url(minio.address()));
    }

    async fn the_proxy_comes_from_the_environment() {
        let minio = Minio::shared();
        let url = minio.url(minio.address());
        let proxy = Front::before(&minio, |_| None);
        let mut machine = Machine::with_root_keys(&minio);
        machine.set("HTTP_PROXY", proxy.endpoint()).assert_locks(&url);
        assert!(!proxy.take_methods().is_empty());
        machine.set("NO_PROXY", "127.0.0.1").assert_locks(&url);
        assert!(proxy.take_methods().is_empty());
    }

    async fn the_policy_of_the_page_suffices_and_confines() {
        let minio = Minio::shared();
        let url = minio.url(minio.address());
        let mut machine = restricted(&minio, str::to_owned);
        machine.assert_locks(&url);
        machine.assert_fails(&minio.server.url("elsewhere"), "Denied", "allow s3:GetObject on locks/elsewhere/");
        let mut reader = restricted(&minio, |policy| policy.replace(", \"s3:PutObject\"", ""));
        let error = reader.assert_fails(&url, "Denied", "allow s3:PutObject");
        assert!(error.contains("acquire"), "a client that may only read must connect: {error}");
    }

    /// Amazon hides whether an object exists from a client that may not list the bucket.
    async fn a_missing_permission_to_list_is_explained() {
        let minio = Minio::shared();
        let front = Front::before(&minio, |request| request.reads_lock().then(|| s3_error(403, "AccessDenied")));
        let error = connect(&minio.url(front.address)).await.mutex("new").try_acquire().await.unwrap_err();
        assert_explains(&error, ErrorKind::Denied, "without s3:ListBucket");
        assert!(!error.may_have_taken_effect());
    }
}
