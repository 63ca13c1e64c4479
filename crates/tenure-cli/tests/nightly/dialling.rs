//! Connecting to each store with self-made certificates, and through host names that have an unreachable address.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::{Duration, Instant};

use tenure_lab::patience::check_bound;
use tenure_lab::server::{
    Data, EtcdOptions, EtcdServer, MariadbOptions, MariadbServer, PostgresOptions, PostgresServer,
    RedisOptions, ZookeeperOptions, ZookeeperServer, free_port,
};

use crate::support::{Launch, Setup, silent_listener, tenure};

/// `own` is made by the recipe of PostgreSQL's manual; `client` is signed by it, and `stranger` is self-signed.
const MAKE: &str = r"set -e
new='openssl req -new -x509 -days 2 -nodes -newkey rsa:2048'
$new -text -out own.crt -keyout own.key -subj /CN=dbhost
$new -out stranger.crt -keyout stranger.key -subj /CN=stranger
$new -out client.crt -keyout client.key -subj /CN=app -CA own.crt -CAkey own.key -addext basicConstraints=CA:FALSE
$new -out signed.crt -keyout signed.key -subj /CN=db -CA own.crt -CAkey own.key -addext basicConstraints=CA:FALSE
openssl x509 -in own.crt -outform der -out own.der
{ printf '\357\273\277'; openssl x509 -in own.crt | sed 's/$/\r/'; } > own.windows
{ cat own.key; openssl x509 -in own.crt; } > own.pem
chmod 644 *";

struct Files(tempfile::TempDir);

impl Files {
    fn new() -> Files {
        let folder =
            tempfile::Builder::new().permissions(PermissionsExt::from_mode(0o755)).tempdir().unwrap();
        let made = Command::new("sh").args(["-c", MAKE]).current_dir(&folder).output().unwrap();
        assert!(made.status.success(), "{made:?}");
        Files(folder)
    }

    /// Splits `text` into arguments, and replaces `~` with the folder of the files.
    fn words(&self, text: &str) -> Vec<String> {
        text.split_whitespace().map(|word| word.replace('~', &self.0.path().to_string_lossy())).collect()
    }

    fn assert_mutual_tls(&self, url: &str) {
        let run = |command: &str, more: &str| {
            let mut command = tenure(&command.split(' ').collect::<Vec<_>>());
            command.env("TENURE_URL", format!("{url}timeout=60s&{more}")).current_dir(&self.0).finish()
        };
        for (command, ca) in
            [("init", "own.crt"), ("run k -- true", "own.der"), ("prune", "own.crt"), ("who", "own.windows")]
        {
            run(command, &format!("ca={ca}&cert=client.crt&key=client.key")).exits(0);
        }
        run("doctor", "verify=no&cert=client.crt&key=client.key").shows("verify=no").shows("version");
        for (more, fix) in [
            ("ca=own.crt", "cert=PATH"),
            ("ca=own.crt&cert=stranger.crt&key=stranger.key", "cert=PATH"),
            ("ca=stranger.crt&cert=client.crt&key=client.key", "ca=PATH"),
        ] {
            run("run k -- true", more).exits(69).says(fix);
        }
    }
}

#[test]
fn redis_with_a_self_made_certificate_authenticates_clients() {
    let files = Files::new();
    let extra = files.words("--tls-cert-file ~/own.crt --tls-key-file ~/own.key --tls-ca-cert-file ~/own.crt --tls-auth-clients yes");
    let setup = Setup::with(RedisOptions { tls: true, extra, ..Default::default() });
    files.assert_mutual_tls(&format!("rediss://{}?restart_wait=0&", setup.server.tls_address().unwrap()));
}

#[test]
fn postgres_with_a_self_made_certificate_authenticates_clients() {
    let files = Files::new();
    let extra = files.words("ssl_ca_file=~/own.crt hba_file=~/rules");
    std::fs::write(files.0.path().join("rules"), "local all all trust\nhostssl all all 127.0.0.1/32 cert\n")
        .unwrap();
    let options = PostgresOptions { tls: true, password: Some("x".to_owned()), extra, ..Default::default() };
    let server = PostgresServer::start(options).unwrap();
    for (from, to) in [("own.crt", server.certificate()), ("own.key", server.folder().join("key.pem"))] {
        std::fs::write(to, std::fs::read(files.0.path().join(from)).unwrap()).unwrap();
    }
    server.restart(Data::Kept).unwrap();
    files.assert_mutual_tls(&format!("{}?", server.url()));
}

/// MySQL generates a certificate authority, and a server certificate without a host name.
#[test]
fn mysql_with_a_self_made_certificate_authenticates_clients() {
    let files = Files::new();
    let extra = files.words("ssl-cert=~/signed.crt ssl-key=~/signed.key ssl-ca=~/own.crt");
    let server = MariadbServer::start(MariadbOptions { tls: true, extra, ..Default::default() }).unwrap();
    server.sql("alter user app@'127.0.0.1' require x509");
    files.assert_mutual_tls(&format!("{}?sslmode=verify-ca&", server.url()));
}

#[test]
fn etcd_with_a_self_made_certificate_authenticates_clients() {
    let files = Files::new();
    let extra = files
        .words("--cert-file=~/own.crt --key-file=~/own.key --trusted-ca-file=~/own.crt --client-cert-auth");
    let server = EtcdServer::start(EtcdOptions { tls: true, extra, ..Default::default() }).unwrap();
    files.assert_mutual_tls(&format!("etcds://{}?", server.address()));
    // A periodic job reads the member's clock over another connection.
    let url = format!("etcds://{}?timeout=60s&ca=own.crt&cert=client.crt&key=client.key", server.address());
    for output in ["ran\n", ""] {
        let mut job = tenure(&["run", "--once-per=1d", "job", "--", "echo", "ran"]);
        job.env("TENURE_URL", &url).current_dir(&files.0).finish().exits(0).prints(output);
    }
}

#[test]
fn zookeeper_with_a_self_made_certificate_authenticates_clients() {
    let files = Files::new();
    let port = free_port().unwrap();
    let mut options = ZookeeperOptions::default();
    options.extra.extend(files.words(&format!(
        "secureClientPort={port} secureClientPortAddress=127.0.0.1 ssl.keyStore.location=~/own.pem ssl.trustStore.location=~/own.pem
         serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory ssl.clientAuth=need"
    )));
    let _server = ZookeeperServer::start(options).unwrap();
    files.assert_mutual_tls(&format!("zks://127.0.0.1:{port}?"));
}

/// The name has an IPv6 address that does not respond. It is defined in a hosts file that only the command sees.
#[test]
fn the_next_address_is_tried_if_the_first_does_not_respond() {
    let setup = Setup::new();
    let stores = setup.stores();
    setup.write("hosts", "::1 localhost\n127.0.0.1 localhost\n");
    for (url, address) in [
        (format!("redis://{}", setup.server.address()), setup.server.address()),
        (stores.postgres.url(), stores.postgres.address()),
        (stores.mariadb.url(), stores.mariadb.address()),
        (format!("etcd://{}", stores.etcd.address()), stores.etcd.address()),
        (format!("zk://{}/locks", stores.zookeeper.address()), stores.zookeeper.address()),
    ] {
        let _silent = silent_listener(("::1", address.port()));
        let mut command = Command::new("unshare");
        let mut script =
            "mount --bind hosts /etc/hosts && $0 init && $0 prune && $0 run silent -- true".to_owned();
        // The benchmark's baseline connects to a database through the driver, and not through the library.
        if !url.starts_with("postgres") && !url.starts_with("mysql") {
            script += " && $0 bench --quick --only pairs --max-time 40s";
        }
        command.args(["-rm", "sh", "-c", &script, env!("CARGO_BIN_EXE_tenure")]).current_dir(setup.file(""));
        command.env("TENURE_URL", url.replace("127.0.0.1", "localhost") + "?timeout=6s");
        command.exits(0);
    }
}

/// After a failover, this time counts against every lease.
#[test]
fn an_unresponsive_postgres_host_costs_a_third_of_the_timeout() {
    let server = PostgresServer::start(PostgresOptions::default()).unwrap();
    tenure(&["init", &server.url()]).exits(0);
    let (silent, _backlog) = silent_listener(("127.0.0.1", 0));
    let hosts = format!("{},{}", silent.local_addr().unwrap(), server.address());
    let url = server.url().replace(&server.address().to_string(), &hosts) + "?timeout=18s";
    let start = Instant::now();
    tenure(&["run", "--engine", &url, "key", "--", "true"]).exits(0);
    assert!(start.elapsed() >= Duration::from_secs(6), "the first host was not tried");
    check_bound(start.elapsed(), Duration::from_secs(9));
}

#[test]
fn the_addresses_of_an_unresponsive_postgres_host_share_half_of_the_timeout() {
    let setup = Setup::new();
    let server = PostgresServer::start(PostgresOptions::default()).unwrap();
    tenure(&["init", &server.url()]).exits(0);
    let port = free_port().unwrap();
    let addresses = ["127.0.0.2", "127.0.0.3", "127.0.0.4"];
    let _silent = addresses.map(|address| silent_listener((address, port)));
    setup.write("hosts", addresses.map(|address| format!("{address} localhost\n")).concat());
    let hosts = format!("localhost:{port},{}", server.address());
    let url = server.url().replace(&server.address().to_string(), &hosts) + "?timeout=12s";
    let mut command = Command::new("unshare");
    let script = "mount --bind hosts /etc/hosts && $0 run key -- true";
    command.args(["-rm", "sh", "-c", script, env!("CARGO_BIN_EXE_tenure")]).current_dir(setup.file(""));
    let start = Instant::now();
    command.env("TENURE_URL", url).exits(0);
    assert!(start.elapsed() >= Duration::from_secs(6), "only one address was tried");
    check_bound(start.elapsed(), Duration::from_secs(8));
}
