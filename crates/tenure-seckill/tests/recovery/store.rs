//! A store behind a proxy, and what an operator or an accident can do to it.

mod maintenance;

use std::cell::Cell;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use serde_json::json;
use tempfile::TempDir;
use tenure_lab::proxy::{Opaque, Proxy};
use tenure_lab::server::{
    Data, EtcdOptions, EtcdServer, MariadbOptions, MariadbServer, PostgresOptions, PostgresServer,
    RedisOptions, RedisServer,
};
use tenure_seckill::database::{Database, Guard};

use crate::programs::tenure_program;
use crate::support::with_long_timeout;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Redis,
    Postgres,
    Mysql,
    Etcd,
}

impl Kind {
    pub(crate) fn is_sql(self) -> bool {
        matches!(self, Kind::Postgres | Kind::Mysql)
    }
}

enum Server {
    Redis(Box<RedisServer>),
    Postgres(Box<PostgresServer>),
    Mysql(Box<MariadbServer>),
    Etcd(Box<EtcdServer>),
}

/// Evaluates an expression on the server, whichever type that has.
macro_rules! any {
    ($server:expr, $name:ident => $call:expr) => {
        match $server {
            Server::Redis($name) => $call,
            Server::Postgres($name) => $call,
            Server::Mysql($name) => $call,
            Server::Etcd($name) => $call,
        }
    };
}

impl Server {
    /// Returns the address for clients. Redis has a port of its own for TLS.
    fn address(&self) -> SocketAddr {
        match self {
            Server::Redis(server) => server.tls_address().unwrap_or(server.address()),
            other => any!(other, server => server.address()),
        }
    }

    fn certificate(&self) -> PathBuf {
        any!(self, server => server.certificate())
    }
}

pub(crate) struct Store {
    pub(crate) kind: Kind,
    pub(crate) proxy: Proxy,
    pub(crate) folder: TempDir,
    server: Server,
    has_tls: bool,
    rotations: Cell<u32>,
}

impl Store {
    pub(crate) fn start(kind: Kind, tls: bool) -> Store {
        let etcd = EtcdOptions { password: Some("secret".to_owned()), tls, ..EtcdOptions::default() };
        let server = match kind {
            Kind::Redis => {
                Server::Redis(RedisServer::start(RedisOptions { tls, ..Default::default() }).unwrap().into())
            }
            Kind::Postgres => Server::Postgres(
                PostgresServer::start(PostgresOptions { tls, ..Default::default() })
                    .inspect(PostgresServer::spoil)
                    .unwrap()
                    .into(),
            ),
            Kind::Mysql => Server::Mysql(
                MariadbServer::start(MariadbOptions { tls, ..Default::default() })
                    .inspect(MariadbServer::spoil)
                    .unwrap()
                    .into(),
            ),
            Kind::Etcd => Server::Etcd(
                EtcdServer::start(EtcdOptions { extra: vec!["--bcrypt-cost=4".to_owned()], ..etcd })
                    .unwrap()
                    .into(),
            ),
        };
        let proxy = Proxy::start(server.address(), Opaque).unwrap();
        let store = Store {
            kind,
            proxy,
            folder: TempDir::new().unwrap(),
            server,
            has_tls: tls,
            rotations: Cell::new(0),
        };
        store.create_account();
        store.init();
        store
    }

    /// Returns the URL of an account whose password never changes.
    pub(crate) fn url_at(&self, address: SocketAddr) -> String {
        let tls = if self.has_tls { "s" } else { "" };
        let url = match &self.server {
            Server::Redis(_) => format!("redis{tls}://{address}"),
            Server::Postgres(server) => server.url_at(address),
            Server::Mysql(server) => server.url_at(address),
            Server::Etcd(_) => format!("etcd{tls}://root:root@{address}"),
        };
        if self.has_tls { format!("{url}?ca={}", self.server.certificate().display()) } else { url }
    }

    /// Returns the file with the URL of the account `rotating`.
    pub(crate) fn url_file(&self) -> PathBuf {
        self.folder.path().join("url")
    }

    fn create_account(&self) {
        match &self.server {
            Server::Redis(server) => {
                command(server, &["ACL", "SETUSER", "rotating", "on", "~*", "&*", "+@all"])
            }
            Server::Postgres(server) => drop(server.sql("create role rotating login in role postgres")),
            Server::Mysql(server) => {
                server.sql("create user rotating@'127.0.0.1'");
                server.sql(&format!("grant all on {}.* to rotating@'127.0.0.1'", server.database()));
            }
            Server::Etcd(server) => {
                server.ask("/v3/auth/user/add", &json!({"name": "rotating", "password": "unused"}));
                server.ask("/v3/auth/user/grant", &json!({"user": "rotating", "role": "root"}));
            }
        }
        self.set_password();
    }

    fn set_password(&self) {
        let password = format!("secret{}", self.rotations.get());
        match &self.server {
            Server::Redis(server) => {
                command(server, &["ACL", "SETUSER", "rotating", "resetpass", &format!(">{password}")])
            }
            Server::Postgres(server) => {
                drop(server.sql(&format!("alter role rotating password '{password}'")))
            }
            Server::Mysql(server) => {
                server.sql(&format!("alter user rotating@'127.0.0.1' identified by '{password}'"));
            }
            Server::Etcd(server) => {
                server.ask("/v3/auth/user/changepw", &json!({"name": "rotating", "password": password}));
            }
        }
        let mut url: url::Url = self.url_at(self.proxy.address()).parse().unwrap();
        url.set_username("rotating").and(url.set_password(Some(&password))).unwrap();
        let file = tempfile::NamedTempFile::new_in(&self.folder).unwrap();
        std::fs::write(&file, url.as_str()).unwrap();
        file.persist(self.url_file()).unwrap();
    }

    /// No client connects while the server and the file disagree, because `elect` must exit if it is rejected.
    pub(crate) fn rotate_password(&self) {
        self.disconnect();
        self.rotations.update(|count| count + 1);
        self.set_password();
        // An attempt to connect may have read the file just before.
        std::thread::sleep(std::time::Duration::from_millis(500));
        self.proxy.heal();
    }

    /// Creates the tables of the locks and of the sale.
    pub(crate) fn init(&self) {
        let url = with_long_timeout(self.url_at(self.server.address()));
        let output = Command::new(tenure_program()).args(["init", &url]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        if self.kind.is_sql() {
            let runtime = tokio::runtime::Runtime::new().unwrap();
            runtime.block_on(async { drop(Database::open(&url, Guard::Decrement, 1).await.unwrap()) });
        }
    }

    pub(crate) fn disconnect(&self) {
        self.proxy.refuse(true);
        self.proxy.cut();
    }

    /// Restarts the server with nothing but its accounts, and leaves it disconnected.
    pub(crate) fn erase(&self) {
        self.disconnect();
        any!(&self.server, server => server.restart(Data::Dropped)).unwrap();
        self.create_account();
    }

    pub(crate) fn pause(&self) {
        any!(&self.server, server => server.pause()).unwrap();
    }

    pub(crate) fn resume(&self) {
        any!(&self.server, server => server.resume()).unwrap();
    }

    pub(crate) fn refuse_writes(&self, refuses: bool) {
        let flag = u8::from(refuses);
        match &self.server {
            Server::Redis(server) => command(server, &["CONFIG", "SET", "maxmemory", &flag.to_string()]),
            Server::Postgres(_) => {
                self.configure_postgres(&format!("default_transaction_read_only = {flag}"))
            }
            Server::Mysql(server) => drop(server.sql(&format!("set global read_only = {flag}"))),
            Server::Etcd(server) => {
                let action = if refuses { "ACTIVATE" } else { "DEACTIVATE" };
                server.ask(
                    "/v3/maintenance/alarm",
                    &json!({"action": action, "memberID": 1, "alarm": "NOSPACE"}),
                );
            }
        }
    }

    pub(crate) fn configure_postgres(&self, setting: &str) {
        let Server::Postgres(server) = &self.server else { panic!("the store is not PostgreSQL") };
        server.sql(&format!("alter system set {setting}"));
        // The server's processes read the settings a moment later.
        server.sql("select pg_reload_conf(), pg_sleep(0.5)");
    }

    pub(crate) fn sessions(&self) -> usize {
        match &self.server {
            Server::Redis(server) => {
                server.raw(0).unwrap().demand(&["CLIENT", "LIST"]).unwrap().text().unwrap().lines().count()
            }
            Server::Postgres(server) => {
                server.sql("select pid from pg_stat_activity where backend_type = 'client backend'").len()
            }
            Server::Mysql(server) => server.sql("select user from information_schema.processlist").len(),
            // In etcd, a session is only a connection.
            Server::Etcd(_) => self.proxy.open().try_into().unwrap(),
        }
    }
}

fn command(server: &RedisServer, words: &[&str]) {
    server.raw(0).unwrap().demand(words).unwrap();
}
