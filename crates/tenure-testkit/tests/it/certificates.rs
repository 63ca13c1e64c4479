//! Each new connection uses the current certificate files.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use sqlx::ConnectOptions as _;
use tempfile::TempDir;
use tenure::engine::mysql::Mysql;
use tenure::engine::redis::Redis;
use tenure::engine::redis::cluster::Cluster;
use tenure::engine::redis::redlock::Redlock;
use tenure::{Background, ErrorKind, Key, Tenure};
use tenure_lab::patience::HANG;
use tenure_lab::server::{
    Data, EtcdOptions, EtcdServer, MariadbOptions, MariadbServer, PostgresOptions, PostgresServer,
    RedisCluster, RedisOptions, RedisServer, Sentinel, ZookeeperOptions, ZookeeperServer,
};

use crate::support::{connect, in_time};

/// A certificate from a new authority, in PEM format.
struct Issued {
    authority: String,
    certificate: String,
    key: String,
}

impl Issued {
    fn new() -> Issued {
        let mut issuer = CertificateParams::default();
        issuer.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        issuer.distinguished_name.push(DnType::CommonName, "authority");
        let issuer_key = KeyPair::generate().unwrap();
        let authority = issuer.self_signed(&issuer_key).unwrap().pem();
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(["localhost".to_owned(), "127.0.0.1".to_owned()]).unwrap();
        let certificate = params.signed_by(&key, &Issuer::new(issuer, issuer_key)).unwrap().pem();
        Issued { authority, certificate, key: key.serialize_pem() }
    }
}

/// A client's `ca`, `cert` and `key`, and the authority `clients.pem`, with which a server verifies the client.
struct Files(TempDir);

impl Files {
    fn new() -> Files {
        // A server may run under another account.
        let files =
            Files(tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir().unwrap());
        files.write("ca", &Issued::new().authority);
        files.renew_client();
        files
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, contents: &str) {
        fs::write(self.path(name), contents).unwrap();
    }

    fn clients(&self) -> String {
        self.path("clients.pem").display().to_string()
    }

    fn parameters(&self, names: &[&str]) -> String {
        let files: Vec<_> =
            names.iter().map(|name| format!("{name}={}", self.path(name).display())).collect();
        format!("timeout=60s&{}", files.join("&"))
    }

    fn all(&self) -> String {
        self.parameters(&["ca", "cert", "key"])
    }

    fn trust(&self, certificate: &Path) {
        fs::copy(certificate, self.path("ca")).unwrap();
    }

    /// After its next start, the server rejects the previous certificate.
    fn renew_client(&self) {
        let issued = Issued::new();
        self.write("clients.pem", &issued.authority);
        self.write("cert", &issued.certificate);
        self.write("key", &issued.key);
    }

    /// After its next start, the server in `folder` has a certificate from a new authority.
    fn renew_authority(&self, folder: &Path) {
        let issued = Issued::new();
        self.write("ca", &issued.authority);
        fs::write(folder.join("certificate.pem"), issued.certificate + &issued.authority).unwrap();
        fs::write(folder.join("key.pem"), issued.key).unwrap();
    }

    fn renew_both(&self, folder: &Path) {
        self.renew_client();
        self.renew_authority(folder);
    }
}

/// Waits until a new connection has served a request for a lock. Only the old connections may fail first.
async fn assert_reconnects(tenure: &Tenure) {
    let started = Instant::now();
    while let Err(error) = tenure.mutex("key").try_acquire().await {
        assert!(error.kind() == ErrorKind::Unavailable && started.elapsed() < HANG, "{error}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn redis(extra: &[&str]) -> RedisServer {
    let extra = extra.iter().map(|argument| (*argument).to_owned()).collect();
    RedisServer::start(RedisOptions { tls: true, extra, ..RedisOptions::default() }).unwrap()
}

/// Returns a server that requires a client certificate, and its URL.
fn redis_for(files: &Files) -> (RedisServer, String) {
    let server = redis(&["--tls-auth-clients", "yes", "--tls-ca-cert-file", &files.clients()]);
    files.trust(&server.certificate());
    let url = format!("rediss://{}?restart_wait=0&{}", server.tls_address().unwrap(), files.all());
    (server, url)
}

#[tokio::test]
async fn redis_follows_a_renewed_client_certificate_and_a_renewed_authority() {
    let files = Files::new();
    let (server, url) = redis_for(&files);
    let tenure = connect(url).await;
    files.renew_client();
    server.restart(Data::Kept).unwrap();
    assert_reconnects(&tenure).await;
    files.renew_authority(server.folder());
    server.restart(Data::Kept).unwrap();
    assert_reconnects(&tenure).await;
}

#[tokio::test]
async fn unusable_files_leave_the_last_usable_set_in_place() {
    let files = Files::new();
    let (server, url) = redis_for(&files);
    let background = Background::threads().unwrap();
    let options = Redis::options(&url).unwrap();
    let assert_connects = async |case: &str| {
        in_time(options.clone().connect(&background)).await.unwrap_or_else(|error| panic!("{case}: {error}"));
    };
    files.renew_both(server.folder());
    server.restart(Data::Kept).unwrap();
    assert_connects("renewed").await;

    let stranger = Issued::new();
    for (name, other) in [("ca", None), ("cert", Some(&stranger.certificate)), ("key", Some(&stranger.key))] {
        let usable = fs::read_to_string(files.path(name)).unwrap();
        let half = &usable[..usable.len() / 2];
        let half_of_bundle = format!("{}{half}", stranger.authority);
        for contents in ["", "text", half, &half_of_bundle].into_iter().chain(other.map(String::as_str)) {
            files.write(name, contents);
            assert_connects(&format!("{name} has {contents:?}")).await;
        }
        fs::remove_file(files.path(name)).unwrap();
        assert_connects(&format!("{name} is missing")).await;
        make_pipe(&files.path(name));
        assert_connects(&format!("{name} is a pipe")).await;
        fs::remove_file(files.path(name)).unwrap();
        files.write(name, &usable);
    }

    // The server could resume an earlier session, which would skip the check of its certificate.
    files.write("ca", &stranger.authority);
    let error = options.clone().connect(&background).await.unwrap_err();
    assert!(error.to_string().contains("no trusted authority"), "{error}");
}

fn make_pipe(path: &Path) {
    assert!(Command::new("mkfifo").arg(path).status().unwrap().success());
}

#[tokio::test]
async fn a_pipe_is_read_once_and_a_link_is_followed_each_time() {
    let files = Files::new();
    let (server, url) = redis_for(&files);
    let pipe = files.path("pipe");
    make_pipe(&pipe);
    let key = fs::read(files.path("key")).unwrap();
    std::thread::spawn(move || fs::write(pipe, key));
    // Kubernetes replaces a link to the folder of a secret.
    let data = files.path("..data");
    let outdated = Files::new();
    fs::copy(outdated.path("ca"), outdated.path("certificate.pem")).unwrap();
    symlink(outdated.0.path(), &data).unwrap();
    let url = url.replace("/key", "/pipe").replace("/ca&", "/..data/certificate.pem&");
    let options = Redis::options(&url).unwrap();
    fs::remove_file(&data).unwrap();
    symlink(server.folder(), &data).unwrap();
    in_time(options.connect(&Background::threads().unwrap())).await.unwrap();
}

#[tokio::test]
async fn sentinels_and_redlock_use_the_current_files() {
    let files = Files::new();
    let ca = files.parameters(&["ca"]);
    let options = RedisOptions { tls: true, password: Some("secret".to_owned()), ..RedisOptions::default() };
    let servers = [(); 3].map(|()| RedisServer::start(options.clone()).unwrap());
    let sentinel = Sentinel::secured(&servers[0], "watch").unwrap();
    let watched = format!(
        "rediss+sentinel://:secret@{}?restart_wait=0&master=main&sentinel_password=watch&{ca}",
        sentinel.tls_address()
    );
    let watched = Redis::options(&watched).unwrap();
    let hosts = servers.each_ref().map(|server| server.tls_address().unwrap().to_string()).join(",");
    let redlock = Redlock::options(&format!("redlocks://:secret@{hosts}?{ca}")).unwrap();
    files.write(
        "ca",
        &servers.each_ref().map(|server| fs::read_to_string(server.certificate()).unwrap()).concat(),
    );
    let background = Background::threads().unwrap();
    watched.connect(&background).await.unwrap();
    redlock.connect(&background).await.unwrap();
}

#[tokio::test]
async fn a_cluster_uses_the_current_files() {
    let files = Files::new();
    let cluster = RedisCluster::secured(1).unwrap();
    let url = cluster.url();
    let (url, certificate) = url.split_once("&ca=").unwrap();
    let options = Cluster::options(&format!("{url}&{}", files.parameters(&["ca"]))).unwrap();
    files.trust(certificate.as_ref());
    let background = Background::threads().unwrap();
    let engine = options.connect(&background).await.unwrap();
    assert_reconnects(&Tenure::with_background(Arc::new(engine), background)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgres_follows_renewed_files() {
    let files = Files::new();
    let extra = vec![format!("ssl_ca_file={}", files.clients())];
    let server = PostgresServer::start(PostgresOptions { tls: true, extra, ..Default::default() }).unwrap();
    files.trust(&server.certificate());
    let url = format!("{}?{}", server.url(), files.all());
    tenure::init(&url).await.unwrap();
    let pool_url = format!("{}?sslmode=verify-full", server.url());
    let of_pool =
        pool_url.parse::<sqlx::postgres::PgConnectOptions>().unwrap().ssl_root_cert(files.path("ca"));
    let sessions_url = format!("{url}&hold=session&schema=sessions");
    tenure::init(&sessions_url).await.unwrap();
    let clients = [
        connect(&url).await,
        connect(sessions_url).await,
        Tenure::builder().sqlx_postgres(&of_pool).request_timeout(HANG).connect().await.unwrap(),
    ];
    files.renew_both(server.folder());
    server.restart(Data::Kept).unwrap();
    for tenure in &clients {
        assert_reconnects(tenure).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mysql_follows_renewed_files_with_and_without_the_tunnel() {
    let files = Files::new();
    let extra = vec![format!("ssl-ca={}", files.clients())];
    let options = MariadbOptions { tls: true, password: Some("x".to_owned()), extra, ..Default::default() };
    let server = MariadbServer::start(options).unwrap();
    files.trust(&server.certificate());
    let url = format!("{}?{}", server.url(), files.all());
    tenure::init(&url).await.unwrap();
    let without_tunnel = format!("{}?verify=no&{}", server.url(), files.parameters(&["cert", "key"]));
    let clients = [connect(&url).await, connect(without_tunnel).await];
    let options = Mysql::options(&url).unwrap();
    options.login().connect().await.unwrap();
    files.renew_both(server.folder());
    server.restart(Data::Kept).unwrap();
    for tenure in &clients {
        assert_reconnects(tenure).await;
    }
    options.login().connect().await.unwrap();
    files.write("key", &Issued::new().key);
    options.login().connect().await.unwrap();
}

#[tokio::test]
async fn etcd_and_its_clock_follow_renewed_files() {
    let files = Files::new();
    let extra = vec!["--client-cert-auth".to_owned(), format!("--trusted-ca-file={}", files.clients())];
    let server = EtcdServer::start(EtcdOptions { tls: true, extra, ..EtcdOptions::default() }).unwrap();
    files.trust(&server.certificate());
    let tenure = connect(format!("etcds://{}?{}", server.address(), files.all())).await;
    files.renew_both(server.folder());
    server.restart(Data::Kept).unwrap();
    assert_reconnects(&tenure).await;
    tenure.engine().time(&Key::new("key").unwrap()).await.unwrap();
}

#[tokio::test]
async fn zookeeper_follows_renewed_files() {
    let files = Files::new();
    // The test kit's own connections have no certificate.
    let extra =
        vec!["ssl.clientAuth=want".to_owned(), format!("ssl.trustStore.location={}", files.clients())];
    let options = ZookeeperOptions { tls: true, extra, ..ZookeeperOptions::default() };
    let server = ZookeeperServer::start(options).unwrap();
    files.trust(&server.certificate());
    let tenure = connect(format!("zks://{}?{}", server.tls_address().unwrap(), files.all())).await;
    files.renew_both(server.folder());
    server.restart(Data::Kept).unwrap();
    assert_reconnects(&tenure).await;
}

/// The builder of the value stands in for a file system that hangs.
#[tokio::test]
async fn a_read_that_hangs_delays_only_the_first_attempt() {
    use tenure::internals::certificate_files::{self, File, Reloading};

    let files = Files::new();
    files.write("ca", "old");
    let gate = Arc::new(std::sync::Barrier::new(2));
    let reader_gate = gate.clone();
    let named =
        certificate_files::Files { ca: Some(File::new(files.path("ca"), "ca")), cert: None, key: None };
    let reloading = Reloading::new(&named, move |files| {
        let contents = files.ca.as_ref().unwrap().contents()?;
        if contents == b"new" {
            reader_gate.wait();
        }
        Ok(contents)
    });
    let reloading = reloading.unwrap();
    files.write("ca", "new");
    let timeout = Duration::from_millis(200);
    // The reader's thread may start late.
    while futures_util::FutureExt::now_or_never(reloading.current(timeout)).is_none() {
        assert_eq!(*in_time(reloading.current(timeout)).await, b"old");
    }
    gate.wait();
    assert_eq!(*reloading.current(HANG * 4).await, b"new");
}
