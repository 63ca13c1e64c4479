//! One MariaDB or MySQL server behind a proxy. The harness reads the ground truth as the superuser, with plain SQL.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use rand::RngExt;
use tenure::engine::Engine;
use tenure::internals::open_engine;
use tenure::{Guarantees, Key};
use tenure_lab::proxy::{Opaque, Proxy};
use tenure_lab::server::{Data, MariadbOptions, MariadbServer, percent};

use super::permissions::{self, Permission};
use super::{
    Faults, Harness, LoneClient, OldJob, background, connect_lone_client, guarantees_of, with_case_timeout,
};

/// The database's current time in microseconds, as the tables store it.
const NOW: &str = "timestampdiff(microsecond, timestamp'1970-01-01 00:00:00', utc_timestamp(6))";

/// A database on a MariaDB or MySQL server behind a proxy.
#[derive(Debug)]
pub struct MysqlHarness {
    name: &'static str,
    // Dropped before the server, so that clients see their connections close and not a server that is gone.
    proxy: Proxy,
    server: MariadbServer,
    prefix: &'static str,
    /// The end of the clients' URL.
    parameters: &'static str,
}

impl MysqlHarness {
    /// Starts a deployment with plain TCP and no password.
    #[must_use]
    pub fn plain() -> MysqlHarness {
        MysqlHarness::start("mysql", MariadbOptions::default(), "")
    }

    /// Starts a deployment with TLS, a password and a prefix.
    #[must_use]
    pub fn dressed() -> MysqlHarness {
        let password = Some("open:sesame/%'\\".to_owned());
        let options = MariadbOptions { password, tls: true, ..MariadbOptions::default() };
        MysqlHarness::start("mysql-tls", options, "app:")
    }

    fn start(name: &'static str, options: MariadbOptions, prefix: &'static str) -> MysqlHarness {
        let server = MariadbServer::for_locks(options).unwrap_or_else(|error| panic!("{error}"));
        let proxy = proxy_to(&server);
        let harness = MysqlHarness { name, proxy, server, prefix, parameters: "" };
        if harness.server.sql("show tables").is_empty() {
            harness.init();
        }
        harness
    }

    /// Creates the tables, as the user that the clients log in as.
    fn init(&self) {
        let url = self.url_at(self.server.address()) + "&timeout=60s";
        std::thread::scope(|scope| {
            let init = scope.spawn(|| {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                runtime.expect("a runtime").block_on(tenure::init(&url))
            });
            init.join().expect("no panic").unwrap_or_else(|error| panic!("{error}"));
        });
    }

    /// Gives each client one connection, as the command does.
    #[must_use]
    pub fn with_one_connection(self) -> MysqlHarness {
        MysqlHarness { parameters: "&connections=1", ..self }
    }

    /// The server.
    #[must_use]
    pub fn server(&self) -> &MariadbServer {
        &self.server
    }

    /// Returns the name of a key in the tables, as an SQL literal.
    #[must_use]
    pub fn literal(&self, key: &Key) -> String {
        let name = format!("{}{}", self.prefix, key.as_str());
        name.bytes().fold("x'".to_owned(), |text, byte| format!("{text}{byte:02x}")) + "'"
    }

    fn url_at(&self, address: SocketAddr) -> String {
        self.server.url_with(address, &format!("prefix={}", percent(self.prefix))) + self.parameters
    }

    /// The URL by which clients connect through the proxy.
    #[must_use]
    pub fn url(&self) -> String {
        self.url_at(self.proxy.address())
    }
}

fn proxy_to(server: &MariadbServer) -> Proxy {
    Proxy::start(server.address(), Opaque).expect("a test can start a proxy")
}

#[async_trait]
impl Harness for MysqlHarness {
    forward_to_url_and_log!();

    fn name(&self) -> &'static str {
        self.name
    }

    fn guarantees(&self) -> Guarantees {
        guarantees_of("mysql")
    }

    async fn engine(&self) -> Arc<dyn Engine> {
        open_engine(&with_case_timeout(&self.url()), &background())
            .await
            .unwrap_or_else(|error| panic!("{error}"))
    }

    fn renewal_permissions(&self) -> Vec<Permission<'_>> {
        let permission = |procedure| permissions::mysql(&self.server, &self.url(), procedure);
        ["tenure_renew", "tenure_renew_rows"].map(permission).into()
    }

    async fn truth(&self, key: &Key) -> Vec<String> {
        let name = self.literal(key);
        self.server.column(&format!(
            "select lower(hex(owner)) from tenure_held where name = {name} and until_us > {NOW}"
        ))
    }

    async fn remaining(&self, key: &Key) -> Option<Duration> {
        let name = self.literal(key);
        let left = self.server.column(&format!(
            "select cast(until_us - {NOW} as char) from tenure_held where name = {name} and until_us > {NOW}"
        ));
        left.first()?.parse().ok().map(Duration::from_micros)
    }

    async fn evict(&self, key: &Key) {
        let name = self.literal(key);
        self.server.sql(&format!("update tenure_keys set owner = null, until_us = 0 where name = {name}"));
        self.server.sql(&format!("delete from tenure_holds where name = {name}"));
    }

    async fn usurp(&self, key: &Key, ttl: Duration) {
        let owner = rand::rng().random::<u128>();
        let name = self.literal(key);
        let micros = ttl.as_micros();
        self.server
            .sql(&format!("insert ignore into tenure_keys (name, raw, used_us) values ({name}, 1, {NOW})"));
        self.server.sql(&format!("delete from tenure_holds where name = {name}"));
        self.server.sql(&format!(
            "update tenure_keys set owner = null, until_us = 0, crowd = 1 where name = {name}"
        ));
        self.server.sql(&format!(
            "insert into tenure_holds values
                ({name}, x'{owner:032x}', 1, 0, 0, 1, {NOW} + {micros}, 'somebody-else', 0, '')"
        ));
    }

    fn store_in_bulk(&self, jobs: &[OldJob]) -> bool {
        for jobs in jobs.chunks(10_000) {
            self.server.sql(&format!("insert into tenure_notes values {}", OldJob::rows(jobs, self.prefix)));
        }
        self.server.sql("insert into tenure_keys (name, raw, used_us) select name, 1, 1 from tenure_notes");
        true
    }

    async fn leftovers(&self) -> Vec<String> {
        self.server.column(&format!(
            "select concat('lock on ', hex(name)) from tenure_held where until_us > {NOW}
             union all select concat('queue entry for ', hex(name)) from tenure_places where deadline_us > {NOW}"
        ))
    }

    fn passed(&self) {
        self.server.keep();
    }

    fn faults(&self) -> Option<&dyn Faults> {
        Some(self)
    }
}

#[async_trait]
impl Faults for MysqlHarness {
    forward_to_proxy_and_server!();

    async fn restart(&self, data: Data) {
        self.server.restart(data).unwrap_or_else(|error| panic!("{error}"));
        if data == Data::Dropped {
            // The tables are gone too, so they are installed again, as an operator would do.
            self.init();
        }
    }

    async fn kill_connections(&self) {
        self.server.kill_connections();
    }

    /// Requests contain keys in hexadecimal, so a case cannot recognize them.
    fn is_readable(&self) -> bool {
        false
    }

    fn term_on_the_line(&self, ttl: Duration) -> Vec<u8> {
        ttl.as_micros().to_string().into_bytes()
    }

    async fn lone_client(&self) -> LoneClient {
        connect_lone_client(proxy_to(&self.server), |proxy| self.url_at(proxy.address())).await
    }
}
