//! One PostgreSQL server behind a proxy, with session locks (`hold=session`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use sqlx::postgres::PgConnection;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _};
use tenure::engine::Engine;
use tenure::internals::open_engine;
use tenure::{Guarantees, Key};
use tenure_lab::patience::HANG;
use tenure_lab::proxy::Proxy;
use tenure_lab::server::{Data, PostgresOptions, PostgresServer};
use tokio::sync::Mutex;

use super::permissions::{self, Permission};
use super::postgres::{proxy_to, script};
use super::{
    Faults, Harness, LoneClient, OldJob, background, connect_lone_client, guarantees_of, with_case_timeout,
};

/// A dedicated PostgreSQL server behind a proxy, whose clients use session locks.
#[derive(Debug)]
pub struct PostgresSessionHarness {
    // Dropped before the server, so that clients see their connections close and not a server that is gone.
    proxy: Proxy,
    usurpers: Mutex<Vec<PgConnection>>,
    server: PostgresServer,
    /// The end of the clients' URL.
    parameters: &'static str,
}

impl PostgresSessionHarness {
    /// Starts a deployment with plain TCP, the default schema and no prefix.
    #[must_use]
    pub fn plain() -> PostgresSessionHarness {
        let server = PostgresServer::start_with(PostgresOptions::default(), &script("tenure"));
        let server = server.unwrap_or_else(|error| panic!("{error}"));
        let proxy = proxy_to(&server, None);
        PostgresSessionHarness { proxy, usurpers: Mutex::default(), server, parameters: "" }
    }

    /// Gives each client one connection, as the command does.
    #[must_use]
    pub fn with_one_connection(self) -> PostgresSessionHarness {
        PostgresSessionHarness { parameters: "&connections=1", ..self }
    }

    /// The server.
    #[must_use]
    pub fn server(&self) -> &PostgresServer {
        &self.server
    }

    fn url(&self) -> String {
        self.url_through(&self.proxy)
    }

    fn url_through(&self, proxy: &Proxy) -> String {
        format!("{}?hold=session{}", self.server.url_at(proxy.address()), self.parameters)
    }

    /// Returns the owner, the backend's process ID and the remaining microseconds of each holder of a key.
    fn held(&self, key: &Key) -> Vec<(String, String, Option<u64>)> {
        let lock = lock_of(key);
        let rows = self.server.sql(&format!(
            "select coalesce(encode(h.owner, 'hex'), 'backend ' || l.pid), l.pid::text,
                    greatest(h.until - (extract(epoch from clock_timestamp()) * 1000000)::bigint, 0)::text
             from (select {lock} as lock) k
             join pg_locks l on l.locktype = 'advisory' and l.objsubid = 1 and l.granted
               and l.classid::bigint = ((k.lock >> 32) & 4294967295) and l.objid::bigint = (k.lock & 4294967295)
               and l.database = (select oid from pg_database where datname = current_database())
             left join tenure.session_holds h on h.lock = k.lock and h.pid = l.pid"
        ));
        rows.into_iter()
            .map(|row| {
                let [owner, pid, left] = <[Option<String>; 3]>::try_from(row).expect("three columns");
                (owner.unwrap_or_default(), pid.unwrap_or_default(), left.and_then(|left| left.parse().ok()))
            })
            .collect()
    }
}

/// Returns an SQL expression for the ID of a key's advisory lock, so that the engine's code does not compute
/// it.
fn lock_of(key: &Key) -> String {
    lock_of_expression(&format!("'{}'", key.as_str().replace('\'', "''")))
}

fn lock_of_expression(key: &str) -> String {
    format!(
        "('x' || encode(substr(sha256('tenure/postgres/session/1'::bytea || '\\x00' || 'tenure'::bytea || '\\x00'
          || '\\x00' || convert_to({key}, 'UTF8')), 1, 8), 'hex'))::bit(64)::bigint"
    )
}

#[async_trait]
impl Harness for PostgresSessionHarness {
    forward_to_url_and_log!();

    fn name(&self) -> &'static str {
        "postgres-session"
    }

    fn guarantees(&self) -> Guarantees {
        guarantees_of("postgres-session")
    }

    async fn engine(&self) -> Arc<dyn Engine> {
        let url = with_case_timeout(&self.url());
        open_engine(&url, &background()).await.unwrap_or_else(|error| panic!("{error}"))
    }

    fn renewal_permissions(&self) -> Vec<Permission<'_>> {
        let url = self.url();
        vec![permissions::postgres(&self.server, &url, "tenure", "execute on function @.session_renew")]
    }

    async fn truth(&self, key: &Key) -> Vec<String> {
        self.held(key).into_iter().map(|(owner, ..)| owner).collect()
    }

    async fn remaining(&self, key: &Key) -> Option<Duration> {
        self.held(key).first().map(|(.., left)| left.map_or(Duration::ZERO, Duration::from_micros))
    }

    /// Asks the holder's client to release the lock, as a forced release does.
    async fn evict(&self, key: &Key) {
        let Some((owner, pid, _)) = self.held(key).into_iter().next() else { return };
        if owner.starts_with("backend") {
            self.usurpers.lock().await.clear();
        } else {
            self.server.sql(&format!("select tenure.session_revoke({}, '\\x{owner}', true)", lock_of(key)));
        }
        let begun = Instant::now();
        while self.held(key).first().is_some_and(|(now, ..)| *now == owner) {
            assert!(begun.elapsed() < HANG, "backend {pid} did not release {key}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn usurp(&self, key: &Key, _ttl: Duration) {
        let mut usurper = PgConnection::connect_with(&self.server.superuser()).await.expect("connected");
        self.evict(key).await;
        let take = format!("select pg_advisory_lock({})", lock_of(key));
        usurper.execute(sqlx::raw_sql(AssertSqlSafe(take))).await.expect("taken");
        self.usurpers.lock().await.push(usurper);
    }

    fn store_in_bulk(&self, jobs: &[OldJob]) -> bool {
        self.server.sql(&format!("insert into tenure.session_notes values {}", OldJob::rows(jobs, "")));
        let lock = lock_of_expression("key");
        self.server.sql(&format!(
"insert into tenure.session_holds select {lock}, key, 0, '', '', 1, 1, 1, '', '' from tenure.session_notes"
));
        true
    }

    async fn leftovers(&self) -> Vec<String> {
        self.server.column(
            "select 'lock ' || ((l.classid::bigint << 32) | l.objid::bigint) || ' of '
                    || coalesce(h.key, 'an unknown key') || ' by ' || a.application_name
             from pg_locks l join pg_stat_activity a using (pid)
             left join tenure.session_holds h on h.lock = ((l.classid::bigint << 32) | l.objid::bigint)
             where l.locktype = 'advisory' and l.objsubid = 1 and l.granted
               and l.database = (select oid from pg_database where datname = current_database())
             union all
             select 'queue entry of ' || encode(owner, 'hex') from tenure.session_places
             where deadline > (extract(epoch from clock_timestamp()) * 1000000)::bigint",
        )
    }

    fn passed(&self) {
        self.server.keep();
    }

    fn faults(&self) -> Option<&dyn Faults> {
        Some(self)
    }
}

#[async_trait]
impl Faults for PostgresSessionHarness {
    forward_to_proxy_and_server!();

    async fn restart(&self, data: Data) {
        self.server.restart(data).unwrap_or_else(|error| panic!("{error}"));
        if data == Data::Dropped {
            self.server.sql(&script("tenure"));
        }
    }

    async fn kill_connections(&self) {
        self.server.kill_connections();
    }

    fn is_readable(&self) -> bool {
        true
    }

    fn term_on_the_line(&self, ttl: Duration) -> Vec<u8> {
        let micros = u64::try_from(ttl.as_micros()).expect("the TTL fits in 64 bits");
        micros.to_be_bytes().to_vec()
    }

    /// Each client holds a dedicated advisory lock while it is connected, which shows that it is alive.
    fn notices_the_dead(&self) -> bool {
        true
    }

    async fn lone_client(&self) -> LoneClient {
        connect_lone_client(proxy_to(&self.server, None), |proxy| self.url_through(proxy)).await
    }
}
