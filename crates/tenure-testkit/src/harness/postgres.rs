//! One PostgreSQL server behind a proxy and an optional pooler. The harness reads the ground truth as the superuser,
//! with plain SQL.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use rand::RngExt;
use sqlx::Connection as _;
use tenure::engine::Engine;
use tenure::internals::open_engine;
use tenure::{Guarantees, Key};
use tenure_lab::proxy::{Opaque, Pg, Proxy};
use tenure_lab::server::{Data, PgBouncer, PostgresOptions, PostgresServer, percent};

use super::permissions::{self, Permission};
use super::{
    Faults, Harness, LoneClient, OldJob, background, connect_lone_client, guarantees_of, with_case_timeout,
};

/// A pooler's connections to the server last as long as a case does.
const LIFETIME: Duration = Duration::from_secs(3600);

/// A database on a PostgreSQL server behind a proxy.
#[derive(Debug)]
pub struct PostgresHarness {
    name: &'static str,
    // Dropped before the server, so that clients see their connections close and not a server that is gone.
    proxy: Proxy,
    pooler: Option<PgBouncer>,
    server: PostgresServer,
    schema: &'static str,
    prefix: &'static str,
    /// The end of the clients' URL.
    parameters: &'static str,
}

/// The schema, and the prefix of keys.
type Names = (&'static str, &'static str);

impl PostgresHarness {
    /// Starts a deployment with plain TCP. Clients log in as the superuser, without a password.
    #[must_use]
    pub fn plain() -> PostgresHarness {
        PostgresHarness::start("postgres", PostgresOptions::default(), ("tenure", ""), false)
    }

    /// Starts a deployment with TLS, an unprivileged user with a password, a custom schema and a prefix.
    #[must_use]
    pub fn dressed() -> PostgresHarness {
        let password = Some("open:sesame/%".to_owned());
        let options = PostgresOptions { password, tls: true, ..PostgresOptions::default() };
        PostgresHarness::start("postgres-tls", options, ("locks", "app:"), false)
    }

    /// Starts a deployment behind a pooler, which may run consecutive transactions on different connections.
    #[must_use]
    pub fn pooled() -> PostgresHarness {
        PostgresHarness::start("postgres-pooled", PostgresOptions::default(), ("tenure", ""), true)
    }

    fn start(name: &'static str, options: PostgresOptions, names: Names, pooled: bool) -> PostgresHarness {
        let (schema, prefix) = names;
        let server =
            PostgresServer::start_with(options, &script(schema)).unwrap_or_else(|error| panic!("{error}"));
        let start = || PgBouncer::start(&server, LIFETIME).unwrap_or_else(|error| panic!("{error}"));
        let pooler = pooled.then(start);
        PostgresHarness {
            name,
            proxy: proxy_to(&server, pooler.as_ref()),
            pooler,
            server,
            schema,
            prefix,
            parameters: "",
        }
    }

    /// Creates the schema, as the user that the clients log in as.
    fn init(&self) {
        let script = script(self.schema);
        let user = self.server.login();
        let user = user.split(':').next().unwrap_or_default();
        self.sql(&format!("set session authorization {user}; {script}; reset session authorization"));
    }

    /// Gives each client one connection, as the command does.
    #[must_use]
    pub fn with_one_connection(self) -> PostgresHarness {
        PostgresHarness { name: "postgres-command", parameters: "&connections=1", ..self }
    }

    /// The server.
    #[must_use]
    pub fn server(&self) -> &PostgresServer {
        &self.server
    }

    /// The pooler, if there is one.
    #[must_use]
    pub fn pooler(&self) -> Option<&PgBouncer> {
        self.pooler.as_ref()
    }

    /// Runs statements as the superuser; `@` stands for the schema.
    ///
    /// # Panics
    /// If the server does not reply, or rejects a statement.
    pub fn sql(&self, sql: &str) -> tenure_lab::server::Rows {
        self.server.sql(&sql.replace("@.", &format!("{}.", self.schema)))
    }

    /// Returns the first column of a query's result.
    fn column(&self, sql: &str) -> Vec<String> {
        self.sql(sql).into_iter().filter_map(|row| row.into_iter().next()?).collect()
    }

    /// Returns the name of a key in the tables, as an SQL literal.
    #[must_use]
    pub fn literal(&self, key: &Key) -> String {
        format!("'{}{}'", self.prefix, key.as_str().replace('\'', "''"))
    }

    /// The URL by which clients connect through the proxy.
    #[must_use]
    pub fn url(&self) -> String {
        self.url_through(&self.proxy)
    }

    fn url_through(&self, proxy: &Proxy) -> String {
        self.server
            .url_with(proxy.address(), &format!("schema={}&prefix={}", self.schema, percent(self.prefix)))
            + self.parameters
    }
}

/// The script that creates a schema.
pub(super) fn script(schema: &str) -> String {
    let script = tenure::init_script(format!("postgres://localhost/any?schema={schema}"));
    script.expect("the URL is valid").expect("the engine has a schema")
}

pub(super) fn proxy_to(server: &PostgresServer, pooler: Option<&PgBouncer>) -> Proxy {
    let upstream = pooler.map_or_else(|| server.address(), PgBouncer::address);
    let proxy = if server.has_tls() { Proxy::start(upstream, Opaque) } else { Proxy::start(upstream, Pg) };
    proxy.expect("a test can start a proxy")
}

async fn probe(url: &str) -> sqlx::Result<()> {
    // The pooler rejects startup parameters that it does not know.
    let options = url.parse::<sqlx::postgres::PgConnectOptions>()?.extra_float_digits(None);
    let mut connection = sqlx::PgConnection::connect_with(&options).await?;
    sqlx::raw_sql("select 1").execute(&mut connection).await.map(drop)
}

/// The locks that have not expired, with the columns `key`, `owner` and `until`.
const HOLDS: &str = "(select key, owner, until from @.keys where owner is not null
    union all select key, owner, until from @.holds) as held
    where until > extract(epoch from clock_timestamp()) * 1000000";

#[async_trait]
impl Harness for PostgresHarness {
    forward_to_url_and_log!();

    fn name(&self) -> &'static str {
        self.name
    }

    fn guarantees(&self) -> Guarantees {
        guarantees_of("postgres")
    }

    async fn engine(&self) -> Arc<dyn Engine> {
        open_engine(&with_case_timeout(&self.url()), &background())
            .await
            .unwrap_or_else(|error| panic!("{error}"))
    }

    fn renewal_permissions(&self) -> Vec<Permission<'_>> {
        // The pooler knows only one user.
        if self.pooler.is_some() {
            return Vec::new();
        }
        let permission = |name| permissions::postgres(&self.server, &self.url(), self.schema, name);
        ["execute on function @.renew", "execute on function @.refresh", "update on @.holds"]
            .map(permission)
            .into()
    }

    async fn truth(&self, key: &Key) -> Vec<String> {
        let key = self.literal(key);
        self.column(&format!("select encode(owner, 'hex') from {HOLDS} and key = {key}"))
    }

    async fn remaining(&self, key: &Key) -> Option<Duration> {
        let key = self.literal(key);
        let left = "(max(until) - extract(epoch from clock_timestamp()) * 1000000)::bigint";
        let left = self.column(&format!("select {left} from {HOLDS} and key = {key}"));
        left.first()?.parse().ok().map(Duration::from_micros)
    }

    /// Locks the key's row first, as the engine does. Otherwise the two could deadlock.
    async fn evict(&self, key: &Key) {
        let key = self.literal(key);
        self.sql(&format!(
            "update @.keys set owner = null where key = {key}; delete from @.holds where key = {key}"
        ));
    }

    async fn usurp(&self, key: &Key, ttl: Duration) {
        let owner = rand::rng().random::<u128>();
        let key = self.literal(key);
        let owner = format!("'\\x{owner:032x}'");
        let ttl = ttl.as_micros();
        let until = format!("extract(epoch from clock_timestamp()) * 1000000 + {ttl}");
        self.sql(&format!(
            "begin;
             insert into @.keys (key, raw) values ({key}, 1) on conflict do nothing;
             update @.keys set owner = {owner}, until = {until}, host = 'somebody-else', since = 0, value = ''
                where key = {key};
             delete from @.holds where key = {key};
             commit"
        ));
    }

    fn store_in_bulk(&self, jobs: &[OldJob]) -> bool {
        self.sql(&format!("insert into @.notes values {}", OldJob::rows(jobs, self.prefix)));
        self.sql("insert into @.keys (key, raw) select key, 1 from @.notes");
        true
    }

    async fn leftovers(&self) -> Vec<String> {
        self.column(&format!(
            "select 'lock on ' || key from {HOLDS}
             union all select 'queue entry for ' || key from @.places
                where deadline > extract(epoch from clock_timestamp()) * 1000000"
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
impl Faults for PostgresHarness {
    forward_to_proxy_and_server!();

    async fn restart(&self, data: Data) {
        self.server.restart(data).unwrap_or_else(|error| panic!("{error}"));
        if data == Data::Dropped {
            // The schema is gone too, so it is installed again, as an operator would do.
            self.init();
        }
        if let Some(pooler) = &self.pooler {
            // The pooler waits before it reconnects to a server that was down.
            let url = self.server.url_at(pooler.address());
            let begun = std::time::Instant::now();
            while let Err(error) = probe(&url).await {
                assert!(
                    begun.elapsed() < tenure_lab::patience::HANG,
                    "the pooler does not come back: {error}"
                );
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }

    async fn kill_connections(&self) {
        self.server.kill_connections();
    }

    fn is_readable(&self) -> bool {
        !self.server.has_tls()
    }

    fn term_on_the_line(&self, ttl: Duration) -> Vec<u8> {
        let micros = u64::try_from(ttl.as_micros()).expect("the TTL fits in 64 bits");
        micros.to_be_bytes().to_vec()
    }

    async fn lone_client(&self) -> LoneClient {
        connect_lone_client(proxy_to(&self.server, self.pooler()), |proxy| self.url_through(proxy)).await
    }
}
