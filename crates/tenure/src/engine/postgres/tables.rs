//! Row-based locks: implements the batch engine's [`Database`] with calls to the schema's functions.

use std::time::Duration;

use async_trait::async_trait;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::driver::PostgresDriver;
use super::statements::{Call, Statements, Value, value};
use super::{permits, prune, rate, revision, schema};
use crate::base::error::Result;
use crate::base::guarantees::{Guarantees, Wakes};
use crate::base::key::Key;
use crate::contract::{
    AcquireRequest, Cursor, EventListener, LockEntry, Mode, Page, PrunePage, RateReply, RateRequest, Record,
    RecordPage,
};
use crate::engine_common::batch::{ActiveOwners, Capacity, Database, RenewReply, Reply, Request, Snapshot};
use crate::engine_common::renewal_check::RenewalCheck;
use crate::engine_common::sql::codec::{self, Listing, owner_bytes};
use crate::engine_common::sql::errors::bad_reply;
use crate::engine_common::sql::pool::{OnConflict, Pools};
use crate::engine_common::sql::prune::run_batch;
use crate::engine_common::sql::rate_limits::RateLimits;

/// The maximum number of connections for requests. Each batch in flight occupies one.
pub(super) const REQUEST_CONNECTIONS: usize = 3;
/// The maximum number of requests in one batch.
const MAX_BATCH_REQUESTS: usize = 128;

/// The tables of one schema.
#[derive(Debug)]
pub(super) struct Tables {
    pub(super) pools: Pools<PostgresDriver>,
    pub(super) statements: Statements,
    pub(super) rate_limits: RateLimits,
    pub(super) renewal_check: RenewalCheck,
}

impl Tables {
    /// Fails if the functions are outdated, or if the account may not renew locks.
    pub(super) async fn check_routines(&self) -> Result<()> {
        let probe = || async {
            let query = schema::outdated_revision_query(&self.statements.options.schema);
            revision::check_revision(self.call(Call::new(query, Vec::new())).await)?;
            self.call(self.statements.renewal_probe()).await
        };
        self.renewal_check.require(probe).await
    }

    async fn call(&self, call: Call) -> Result<Vec<Row>> {
        Ok(self.pools.requests.call(call, OnConflict::Retry).await?)
    }

    /// Rejects a schema with a different version.
    pub(super) async fn check_schema(&self) -> Result<()> {
        revision::check_version(&self.call(self.statements.call("select version from @.meta", vec![])).await?)
    }

    /// Runs a query for the state of a key.
    async fn snapshot(&self, query: &'static str, key: &Key) -> Result<Snapshot> {
        let name = self.statements.options.row(key);
        let tables = ["@.keys", "@.holds", "@.places", "@.notes"];
        let physical = tables.map(|table| format!("{}.key = {name}", self.statements.options.sql(table)));
        let call = self.statements.call(query, vec![value(name, Type::TEXT)]);
        codec::snapshot(&self.call(call).await?, physical.into())
    }

    /// Runs the query for one page of a listing.
    async fn page(&self, query: &'static str, starts_with: &str, after: Option<&Cursor>) -> Result<Vec<Row>> {
        let prefix = &self.statements.options.prefix;
        let Listing { starts_with, after, limit } = Listing::new(prefix, starts_with, after);
        let values = vec![value(starts_with, Type::TEXT), value(after, Type::TEXT), value(limit, Type::INT4)];
        self.call(self.statements.call(query, values)).await
    }
}

#[async_trait]
impl Database for Tables {
    fn guarantees(&self) -> Guarantees {
        let wakes = if self.statements.channel.is_empty() { Wakes::Poll } else { Wakes::Push };
        Guarantees { longest_term: self.statements.options.max_ttl, wakes, ..super::guarantees() }
    }

    fn capacity(&self) -> Capacity {
        let timeout = self.pools.requests.timeout;
        Capacity {
            timeout,
            batches: REQUEST_CONNECTIONS,
            queries: REQUEST_CONNECTIONS,
            is_pipelined: false,
            requests: MAX_BATCH_REQUESTS,
            min_concurrent_requests: MAX_BATCH_REQUESTS,
            of_a_key: 1,
            ends_with_an_acquire: false,
        }
    }

    async fn execute(&self, requests: &[Request], alone: bool) -> Result<Vec<Reply>> {
        if requests.iter().any(|request| matches!(request, Request::Acquire(_))) {
            self.check_routines().await?;
        }
        let on_conflict = if alone { OnConflict::Retry } else { OnConflict::Fail };
        match self.pools.requests.call(self.statements.batch(requests, alone), on_conflict).await {
            Ok(rows) => codec::replies(&rows, requests, mode_in_use),
            Err(error) => codec::failed_batch(error, requests),
        }
    }

    async fn check_blocked(&self, request: &AcquireRequest) -> Result<()> {
        permits::check_blocked(self, request).await
    }

    async fn update_lock(&self, acquire: &AcquireRequest) -> Result<Option<Reply>> {
        let request = [Request::Acquire(acquire.clone())];
        codec::update_reply(self.call(self.statements.update_lock(&request)).await, &request, mode_in_use)
    }

    async fn renew(&self, entries: &[LockEntry]) -> Result<Vec<RenewReply>> {
        let rows = self.pools.renewals.renew(self.statements.renew(entries), entries).await?;
        codec::renew_replies(&rows, entries.len())
    }

    async fn renew_alone(&self, entries: &[LockEntry]) -> Result<Vec<RenewReply>> {
        let call = self.statements.renew_alone(entries);
        let rows = self.pools.renew_alone(call, entries).await?;
        codec::renew_replies(&rows, entries.len())
    }

    fn active_owners(&self) -> Option<&ActiveOwners> {
        self.pools.owners.as_ref()
    }

    async fn poll(&self, entries: &[LockEntry]) -> Result<Vec<RenewReply>> {
        let rows = self.pools.renewals.renew(self.statements.poll(entries), entries).await?;
        codec::renew_replies(&rows, entries.len())
    }

    async fn write_record(&self, entry: &LockEntry, record: &Record) -> Result<bool> {
        let values = vec![
            value(self.statements.options.row(&entry.key), Type::TEXT),
            value(owner_bytes(entry.owner), Type::BYTEA),
            value(record.0.clone(), Type::BYTEA),
        ];
        let rows = self.call(self.statements.call("select @.note($1,$2,$3)", values)).await?;
        Ok(codec::single_number(&rows)? != 0)
    }

    async fn inspect(&self, key: &Key) -> Result<Snapshot> {
        self.snapshot("select * from @.look($1)", key).await
    }

    async fn inspect_holders(&self, key: &Key) -> Result<Snapshot> {
        self.snapshot("select * from @.inspect($1, with_waiters => false)", key).await
    }

    async fn list(&self, starts_with: &str, after: Option<&Cursor>) -> Result<Page> {
        let rows = self.page("select * from @.list($1,$2,$3)", starts_with, after).await?;
        codec::page(&rows, &self.statements.options.prefix)
    }

    async fn list_records(&self, starts_with: &str, after: Option<&Cursor>) -> Result<RecordPage> {
        let rows = self.page("select * from @.record_page($1,$2,$3)", starts_with, after).await?;
        codec::record_page(&rows, &self.statements.options.prefix)
    }

    async fn prune(&self, idle: Duration, _after: Option<&Cursor>) -> Result<PrunePage> {
        run_batch(
            self.pools.requests.background.requests(),
            prune::prune(self.statements.options.clone(), idle),
        )
        .await
    }

    async fn rate_limit(&self, request: &RateRequest) -> Result<Vec<RateReply>> {
        self.rate_limits.decide(self, request).await
    }

    async fn time(&self) -> Result<Duration> {
        let rows = self.call(self.statements.call("select @.clock()", Vec::new())).await?;
        Ok(codec::duration(codec::single_number(&rows)?))
    }

    fn subscribe(&self, listener: EventListener) {
        self.pools.requests.driver.server.events.register(listener);
    }
}

/// Reads the mode in which a key is used. The server sends `exclusive`, `shared` or `permits N`.
fn mode_in_use(row: &Row) -> Result<Mode> {
    use codec::Columns as _;
    let used = row.text(6)?.unwrap_or_default();
    match used.strip_prefix("permits ").map(str::parse) {
        Some(Ok(of)) => Ok(Mode::Permits { take: 1, of }),
        Some(Err(_)) => Err(bad_reply("a permit total that is not a number")),
        None if used == "shared" => Ok(Mode::Shared),
        None => Ok(Mode::Exclusive),
    }
}

impl rate::Schema for Tables {
    fn options(&self) -> &super::Options {
        &self.statements.options
    }

    fn has_one_connection(&self) -> bool {
        self.pools.is_one_connection()
    }

    async fn query(&self, text: &str, values: Vec<Value>) -> Result<Vec<Row>> {
        self.call(self.statements.call(text, values)).await
    }
}
