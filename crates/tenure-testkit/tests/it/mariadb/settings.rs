//! Server settings that concern the engine or the fence.

use sqlx::Connection as _;
use tenure::engine::Mode;
use tenure::fence::Stamp;
use tenure::fence::sql::Fence;
use tenure::{ErrorKind, Key};
use tenure_lab::server::{MariadbOptions, MariadbServer};

use super::installation::{Procedures, with_binary_log};
use super::{client, tenure, with_schema};
use crate::support::{assert_error, assert_refused, connect};

fn options(settings: &[&str]) -> MariadbOptions {
    let extra = settings.iter().map(|setting| (*setting).to_owned()).collect();
    MariadbOptions { extra, ..MariadbOptions::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mariadb_may_take_empty_strings_for_null() {
    let server = MariadbServer::start(options(&["sql-mode=EMPTY_STRING_IS_NULL"])).unwrap();
    server.sql("set session sql_mode = 'STRICT_ALL_TABLES'");
    Procedures::Current.install(&server);
    let tenure = tenure(&server).await;
    let lease = tenure.mutex("held").acquire().await.unwrap();
    assert_eq!(tenure.engine().list("", None).await.unwrap().keys, [lease.key().clone()]);
    // Released clients keep the server's mode.
    let list = sqlx::query("call tenure_list(?, ?, 10)").bind("").bind("");
    assert_eq!(list.fetch_all(&mut client(&server).await.unwrap()).await.unwrap().len(), 1);
    let _ = lease.release().await.unwrap();

    let mut connection = client(&server).await.unwrap();
    let fence = Fence::mysql();
    fence.create(&mut connection).await.unwrap();
    for (mode, token) in [(Mode::Exclusive, "1024"), (Mode::Exclusive, "2048"), (Mode::Shared, "3072")] {
        let stamp = Stamp::new("redis", Key::new("k").unwrap(), mode, token.parse().unwrap()).unwrap();
        let mut transaction = connection.begin().await.unwrap();
        fence.enter(&mut transaction, "account", stamp).await.unwrap();
        transaction.commit().await.unwrap();
    }
    assert_eq!(fence.list(&mut connection, "", None, 10).await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn statement_based_logging_is_rejected_with_advice() {
    let server = with_binary_log();
    Procedures::Current.install(&server);
    server.sql("set global binlog_format = 'STATEMENT'");
    let error = tenure(&server).await.mutex("k").try_acquire().await.unwrap_err();
    assert_refused(&error, ErrorKind::Unsupported, "binlog_format to ROW");
}

#[tokio::test]
async fn mariadb_logins_that_the_driver_lacks_are_rejected_with_advice() {
    let server = MariadbServer::start(options(&["plugin-load-add=auth_ed25519"])).unwrap();
    server.sql("create user modern identified via ed25519 using password('x')");
    let error =
        tenure::connect(server.url().replace("app@", "modern:x@") + "?timeout=60s").await.unwrap_err();
    assert_refused(&error, ErrorKind::Denied, "mysql_native_password");
}

/// The readers of Aurora are set up like this.
#[tokio::test]
async fn mariadb_with_read_only_storage_is_no_primary() {
    let server = MariadbServer::start(options(&["innodb-read-only=ON"])).unwrap();
    assert_eq!(server.value("select @@read_only + 0").as_deref(), Some("0"));
    let error = tenure::connect(server.url() + "?timeout=60s").await.unwrap_err();
    assert_refused(&error, ErrorKind::Unavailable, "connect to the primary");
}

/// A Galera node rejects every query while it is not synchronized with its cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mariadb_that_rejects_queries_as_a_galera_node_is_unavailable() {
    let port = tenure_lab::server::free_port().unwrap();
    let listen = format!("wsrep-provider-options=gmcast.listen_addr=tcp://127.0.0.1:{port};gcache.size=4M");
    let galera = [
        "wsrep-on=ON",
        "wsrep-provider=/usr/lib/galera/libgalera_smm.so",
        "wsrep-cluster-address=gcomm://",
        "wsrep-node-address=127.0.0.1",
        "binlog-format=ROW",
        &listen,
    ];
    let server = with_schema(options(&galera)).await;
    let tenure = tenure(&server).await;
    server.sql("set global wsrep_reject_queries = ALL");
    let errors = [
        tenure.mutex("k").try_acquire().await.unwrap_err(),
        tenure::connect(server.url() + "?timeout=60s").await.unwrap_err(),
    ];
    for error in errors {
        assert_error(&error, ErrorKind::Unavailable, "1047");
    }
}

/// MySQL asks for the password itself until it has cached it, and offers no public key over a socket.
#[tokio::test]
async fn a_first_login_over_the_socket_succeeds() {
    let server = with_schema(MariadbOptions::default()).await;
    server.spoil();
    server.sql("create user first@localhost identified by 'secret'");
    server.sql(&format!("grant execute on {}.* to first@localhost", server.database()));
    let socket = server.folder().join("socket");
    let url = format!(
        "mysql://first:secret@localhost/{}?timeout=60s&socket={}",
        server.database(),
        socket.display()
    );
    let error = tenure::connect(url.replace("secret", "wrong")).await.unwrap_err();
    assert_refused(&error, ErrorKind::Denied, "check the user and password");
    connect(url).await;
}

/// The tablespace has a size limit, and another application has used it up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_tablespace_is_an_outage_and_locks_can_still_be_listed() {
    let limited = ["innodb-file-per-table=OFF", "innodb-data-file-path=ibdata1:12M:autoextend:max:16M"];
    let server = with_schema(options(&limited)).await;
    let tenure = tenure(&server).await;
    let hour = std::time::Duration::from_secs(3600);
    let held = tenure.mutex("held").ttl(hour).acquire().await.unwrap();
    server.sql("create table orders (content longblob)");
    while server.try_sql("insert into orders values (repeat('x', 200000))").is_ok() {}

    let mut leases = Vec::new();
    let error = loop {
        let lock = tenure.mutex(format!("more/{}", leases.len())).ttl(hour).value(vec![7; 1900]);
        match lock.try_acquire().await {
            Ok(lease) => leases.push(lease),
            Err(error) => break error,
        }
    };
    assert_refused(&error, ErrorKind::Unavailable, "disk is full");
    assert_eq!(tenure.engine().list("held", None).await.unwrap().keys.len(), 1);
    assert_eq!(tenure.inspect("held").await.unwrap().holders.len(), 1);

    // InnoDB can need space for any change, even for a release.
    if let Err(error) = held.release().await {
        assert_error(&error, ErrorKind::Unavailable, "disk is full");
    }
}
