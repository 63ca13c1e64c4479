//! Certificates and replicas of MySQL and MariaDB.

use std::net::SocketAddr;

use tenure_lab::patience::{self, HANG};
use tenure_lab::server::{MariadbOptions, MariadbServer};
use tokio::io::{AsyncReadExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::superuser_url;
use crate::examined::{assert_levels, examined};
use crate::support::{Launch, init, tenure, until, with_long_timeout};

#[test]
fn only_the_named_authority_is_trusted() {
    let [server, unrelated] = [(); 2].map(|()| {
        let options = MariadbOptions { tls: true, password: Some("x".to_owned()), ..Default::default() };
        MariadbServer::start(options).unwrap()
    });
    for mode in ["verify-ca", "verify-full"] {
        let url = |authority: &MariadbServer| {
            format!(
                "{}&sslmode={mode}&ca={}",
                with_long_timeout(&server.url()),
                authority.certificate().display()
            )
        };
        tenure(&["init", &url(&server)]).exits(0);
        tenure(&["run", "--engine", &url(&server), "k", "--", "true"]).exits(0);
        tenure(&["who", "--engine", &url(&server).replace(":x@", ":y@")]).exits(69).says("Access denied");
        for command in [&["who", "--engine"][..], &["init"], &["prune"]] {
            let mut command = tenure(command);
            // The system trusts the server's authority.
            command.arg(url(&unrelated)).env("SSL_CERT_FILE", server.certificate());
            command.exits(69).says("no trusted authority");
        }
    }
}

/// The server never blocks 127.0.0.1.
async fn connect_from_another_host(server: SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(SocketAddr::from(([127, 0, 0, 2], 0))).unwrap();
    socket.connect(server).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_blocked_host_is_an_outage_until_the_host_cache_is_flushed() {
    let extra = vec!["max-connect-errors=2".to_owned()];
    let server = MariadbServer::start(MariadbOptions { tls: true, extra, ..Default::default() }).unwrap();
    server.spoil();
    server.sql(&format!("create user remote; grant all on {}.* to remote", server.database()));
    let address = server.address();
    let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("mysql://remote@{}/{}?timeout=60s", relay.local_addr().unwrap(), server.database());
    tokio::spawn(async move {
        while let Ok((mut client, _)) = relay.accept().await {
            let mut server = connect_from_another_host(address).await;
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
        }
    });
    let abandon_login = async || {
        let mut start = [0; 7];
        connect_from_another_host(address).await.read_exact(&mut start).await.unwrap();
        start[4..] == [0xff, 0x69, 0x04]
    };
    patience::until("the server sends error 1129", HANG, abandon_login).await;

    // With `ca=`, the login passes through the tunnel.
    let tunnelled = format!("{url}&sslmode=verify-full&ca={}", server.certificate().display());
    for url in [&format!("{url}&sslmode=disable"), &format!("{url}&sslmode=require&verify=no"), &tunnelled] {
        for words in [&["init", url][..], &["run", "--no-wait", "--engine", url, "k", "--", "true"]] {
            let end = tenure(words).exits(69);
            end.says("(1129)").says("flush the host cache").says("max_connect_errors");
            assert!(!end.err.contains("may have taken effect"), "{end:?}");
        }
    }
    server.sql("flush hosts");
    init(&tunnelled);
}

#[test]
fn doctor_finds_an_asynchronous_replica() {
    let [primary, replica] = [1, 2].map(|id| {
        let extra =
            vec!["log-bin=binlog".to_owned(), format!("server-id={id}"), format!("relay-log=relay{id}")];
        MariadbServer::start(MariadbOptions { extra, ..Default::default() }).unwrap()
    });
    init(&primary.url());
    primary.sql("create user replicator; grant replication slave on *.* to replicator");
    let port = primary.address().port();
    let follow = "change master to master_host = '127.0.0.1', master_user = 'replicator', master_port";
    if replica.try_sql(&format!("{follow} = {port}; start slave io_thread")).is_err() {
        // MySQL has known only these words since 8.4.
        let follow =
            follow.replace("change master", "change replication source").replace("master_", "source_");
        replica.sql(&format!("{follow} = {port}; start replica io_thread"));
    }
    let senders = "select 1 from information_schema.processlist where command like 'Binlog Dump%'";
    until("the replica is connected", || !primary.sql(senders).is_empty());
    assert_levels(&examined(&[&superuser_url(&primary)]).0, &[("replicas", "warning")]);
    // A user who may not list the replicas is not told that all is well.
    let (report, _) = examined(&[&with_long_timeout(&primary.url())]);
    let levels = crate::examined::levels(&report, "replicas");
    assert!(levels == ["warning"] || levels == ["note"], "{report:#}");
}

#[test]
fn commands_commit_whatever_the_servers_defaults_are() {
    let server = MariadbServer::start(MariadbOptions::default()).unwrap();
    server.spoil();
    let url = &with_long_timeout(&server.url());
    init(url);
    for defaults in ["autocommit = 0", "completion_type = 1", "completion_type = 2"] {
        server.sql("insert into tenure_marks values ('account', 'redis', '', 'k', 1024, 0)");
        server.sql("insert into tenure_notes values ('job', 'run1 done 0 1@host;keep=1', 0)");
        server.sql(&format!("set global {defaults}"));
        tenure(&["fence", "reset", url, "account", "--force"]).exits(0);
        assert_eq!(tenure(&["prune", url, "--json"]).exits(0).json()["removed_records"], 1, "{defaults}");
        server.sql("set global autocommit = 1, global completion_type = 0");
        assert!(server.sql("select 1 from tenure_marks").is_empty(), "{defaults}");
    }
}

#[test]
fn no_table_is_created_in_an_enforced_engine() {
    let server = MariadbServer::start(MariadbOptions::default()).unwrap();
    server.spoil();
    // Only MariaDB has this setting.
    if !server.value("select version()").unwrap().contains("MariaDB") {
        return;
    }
    server.sql("set global enforce_storage_engine = Aria, global sql_mode = ''");
    let url = &with_long_timeout(&server.url());
    for only in [&[][..], &["--only", "fence"]] {
        tenure(&["init", url]).args(only).exits(64).says("must use InnoDB");
        let script = tenure(&["init", url, "--print"]).args(only).exits(0).out;
        let statements = script.replace("delimiter //", "").replace("\n//\n", ";\n");
        let first_table = statements.split("create procedure").next().unwrap();
        let error = server
            .try_sql(&format!("set enforce_storage_engine = Aria, sql_mode = ''; {first_table}"))
            .unwrap_err();
        assert!(error.to_string().contains("NO_ENGINE_SUBSTITUTION"), "{error}");
    }
    assert!(server.sql("show tables").is_empty());
}
