//! Row-based locks: implements the batch engine's [`Database`] with calls to the stored procedures.

use std::time::Duration;

use async_trait::async_trait;
use sqlx::Row as _;
use sqlx::mysql::MySqlRow;

use super::connection::{Call, MysqlDriver, Value};
use super::writable::guarded_call;
use super::{maintenance, revision};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::guarantees::Guarantees;
use crate::base::key::Key;
use crate::contract::{
    AcquireRequest, Cursor, EventListener, LockEntry, Mode, Page, PrunePage, RateReply, RateRequest, Record,
    RecordPage,
};
use crate::engine_common::batch::{
    ActiveOwners, Capacity, Database, OptionalRoutine, RenewReply, Reply, Request, Snapshot, cannot_poll,
    optional,
};
use crate::engine_common::rate;
use crate::engine_common::renewal_check::RenewalCheck;
use crate::engine_common::sql::codec::{self, Arguments, Columns, Listing, micros, owner_bytes};
use crate::engine_common::sql::errors::bad_reply;
use crate::engine_common::sql::pool::{OnConflict, Pools};
use crate::engine_common::sql::prune::run_batch;
use crate::engine_common::sql::rate_limits::{RateLimits, RateRoutines};

/// The maximum number of connections for requests. Each batch in flight occupies one.
pub(super) const REQUEST_CONNECTIONS: usize = 4;
/// The maximum number of requests for one key in a batch. The key's row stays locked until the commit, which delays
/// its renewals.
const MAX_REQUESTS_PER_KEY: usize = 8;
/// The maximum number of requests in one batch.
const MAX_BATCH_REQUESTS: usize = 128;
/// The procedures take longer for this many requests than a flush usually does, so it pays to execute two such batches
/// on two cores, although each has its own commit.
const MIN_CONCURRENT_REQUESTS: usize = 16;
/// The position of the mode in the number that describes a mode conflict.
const MODE_SHIFT: u32 = 32;

pub(super) const BATCH: &str = guarded_call!("tenure_fly", ", ?, ?");
pub(super) const UPDATE_LOCK: &str = guarded_call!("tenure_update_lock", ", ?, ?");
pub(super) const RENEW: &str = guarded_call!("tenure_renew", "");
pub(super) const RENEW_ALONE: &str = guarded_call!("tenure_renew_alone", "");
pub(super) const WRITE_RECORD: &str = guarded_call!("tenure_note", ", ?, ?");
pub(super) const POLL: &str = guarded_call!("tenure_poll", "");
pub(super) const INSPECT_HOLDERS: &str = guarded_call!("tenure_inspect", ", false");
pub(super) const RATE_BATCH: &str = guarded_call!("tenure_rate_batch", "");
const RATE_LIMIT: &str = guarded_call!("tenure_rate_limit", ", ?, ?");
const INSPECT: &str = guarded_call!("tenure_look", "");
const LIST: &str = guarded_call!("tenure_list", ", ?, ?");
const RECORD_PAGE: &str = guarded_call!("tenure_record_page", ", ?, ?");

/// The tables of one database.
#[derive(Debug)]
pub(super) struct Tables {
    pub(super) pools: Pools<MysqlDriver>,
    pub(super) host: String,
    pub(super) prefix: String,
    pub(super) max_ttl: Duration,
    pub(super) rate_limits: RateLimits,
    pub(super) renewal_check: RenewalCheck,
    pub(super) poll_routine: OptionalRoutine,
}

impl Tables {
    /// Opens the first connections.
    pub(super) async fn open(&self) -> Result<()> {
        self.pools.requests.open().await?;
        let open_renewals = async {
            if self.pools.is_one_connection() {
                return Ok(());
            }
            // Connect before the first renewal is due, because connecting to a distant server can outlast a short TTL.
            match self.pools.renewals.open().await {
                // MySQL checks the permission when it prepares the call. The check of renewals finds that too.
                Err(error) if error.kind() == ErrorKind::Denied => Ok(()),
                opened => opened,
            }
        };
        // A failure of the check is reported by the first acquire, because inspection works regardless.
        let (opened, _) = tokio::join!(open_renewals, self.check_routines());
        opened
    }

    /// Fails if the procedures are outdated, or if the account may not renew locks.
    async fn check_routines(&self) -> Result<()> {
        let probe = || async {
            revision::check_revision(self.call(revision::PROCEDURES, Vec::new()).await)?;
            self.call(RENEW, self.renewal(&[]).values).await
        };
        self.renewal_check.require(probe).await
    }

    async fn call(&self, sql: &'static str, values: Vec<Value>) -> Result<Vec<MySqlRow>> {
        Ok(self.pools.requests.call(Call { sql, values }, OnConflict::Retry).await?)
    }

    /// Returns the name under which a key is stored in the tables.
    fn name(&self, key: &Key) -> String {
        format!("{}{key}", self.prefix)
    }

    /// Encodes a batch in the format that `schema/batch.sql` describes. `alone` allows its single request to wait for a
    /// locked row.
    fn batch(&self, requests: &[Request], alone: bool) -> Call {
        let mut text = Vec::new();
        for request in requests {
            let Arguments { kind, key, owner, mode, take, total, ttl, value, joins } = request.into();
            let joins = u8::from(joins);
            let name = self.name(key);
            text.extend(format!("{kind}{mode}{joins}{take:010}{total:010}{ttl:019}").bytes());
            text.extend(owner_bytes(owner));
            text.extend(format!("{:04}{:08}{name}", name.len(), value.len()).bytes());
            text.extend(value);
        }
        let host = Value::Bytes(self.host.clone().into_bytes());
        Call { sql: BATCH, values: vec![Value::Number(i64::from(alone)), host, Value::Bytes(text)] }
    }

    /// Encodes a batch of renewals. They are sorted by name, so that two batches cannot deadlock.
    fn renewal(&self, entries: &[LockEntry]) -> Call {
        let mut sorted: Vec<(String, usize, &LockEntry)> =
            entries.iter().zip(1..).map(|(entry, index)| (self.name(&entry.key), index, entry)).collect();
        sorted.sort_by(|one, other| one.0.cmp(&other.0));
        let mut text = Vec::new();
        for (name, index, entry) in sorted {
            text.extend(format!("{index:010}{:019}", micros(entry.term)).bytes());
            text.extend(owner_bytes(entry.owner));
            text.extend(format!("{:04}{name}", name.len()).bytes());
        }
        Call { sql: RENEW, values: vec![Value::Bytes(text)] }
    }

    fn rate_call(&self, request: &RateRequest) -> Call {
        let values = vec![
            Value::Bytes(self.name(&request.name).into_bytes()),
            Value::Number(request.reset.into()),
            Value::Bytes(encode_takes(request).into_bytes()),
        ];
        Call { sql: RATE_LIMIT, values }
    }

    /// Runs a query for the state of a key.
    async fn snapshot(&self, query: &'static str, key: &Key) -> Result<Snapshot> {
        let name = self.name(key);
        let tables = ["tenure_holds", "tenure_keys", "tenure_places", "tenure_notes"];
        let physical = tables.map(|table| format!("{table}.name = {name}"));
        let rows = self.call(query, vec![Value::Bytes(name.into_bytes())]).await?;
        codec::snapshot(&rows, physical.into())
    }

    /// Runs the query for one page of a listing.
    async fn page(
        &self,
        query: &'static str,
        starts_with: &str,
        after: Option<&Cursor>,
    ) -> Result<Vec<MySqlRow>> {
        let Listing { starts_with, after, limit } = Listing::new(&self.prefix, starts_with, after);
        let values =
            vec![Value::Bytes(starts_with.into()), Value::Bytes(after.into()), Value::Number(limit.into())];
        self.call(query, values).await
    }
}

#[async_trait]
impl Database for Tables {
    fn guarantees(&self) -> Guarantees {
        Guarantees { longest_term: self.max_ttl, ..super::guarantees() }
    }

    fn capacity(&self) -> Capacity {
        let timeout = self.pools.requests.timeout;
        Capacity {
            timeout,
            batches: REQUEST_CONNECTIONS,
            queries: REQUEST_CONNECTIONS,
            is_pipelined: false,
            requests: MAX_BATCH_REQUESTS,
            min_concurrent_requests: if self.pools.is_one_connection() {
                MAX_BATCH_REQUESTS
            } else {
                MIN_CONCURRENT_REQUESTS
            },
            of_a_key: MAX_REQUESTS_PER_KEY,
            ends_with_an_acquire: false,
        }
    }

    async fn execute(&self, requests: &[Request], alone: bool) -> Result<Vec<Reply>> {
        if requests.iter().any(|request| matches!(request, Request::Acquire(_))) {
            self.check_routines().await?;
        }
        let on_conflict = if alone { OnConflict::Retry } else { OnConflict::Fail };
        match self.pools.requests.call(self.batch(requests, alone), on_conflict).await {
            Ok(rows) => codec::replies(&lines(&rows)?, requests, mode_in_use),
            Err(error) => codec::failed_batch(error, requests),
        }
    }

    async fn update_lock(&self, acquire: &AcquireRequest) -> Result<Option<Reply>> {
        let request = [Request::Acquire(acquire.clone())];
        let rows = self.call(UPDATE_LOCK, self.batch(&request, true).values).await;
        codec::update_reply(rows.and_then(|rows| lines(&rows)), &request, mode_in_use)
    }

    async fn renew(&self, entries: &[LockEntry]) -> Result<Vec<RenewReply>> {
        let rows = self.pools.renewals.renew(self.renewal(entries), entries).await?;
        codec::renew_replies(&lines(&rows)?, entries.len())
    }

    async fn renew_alone(&self, entries: &[LockEntry]) -> Result<Vec<RenewReply>> {
        let call = Call { sql: RENEW_ALONE, ..self.renewal(entries) };
        let rows = self.pools.renew_alone(call, entries).await?;
        codec::renew_replies(&lines(&rows)?, entries.len())
    }

    fn active_owners(&self) -> Option<&ActiveOwners> {
        self.pools.owners.as_ref()
    }

    async fn poll(&self, entries: &[LockEntry]) -> Result<Vec<RenewReply>> {
        let read = async {
            let call = Call { sql: POLL, ..self.renewal(entries) };
            optional(self.pools.renewals.renew(call, entries).await.map_err(Error::from))
        };
        let rows = self.poll_routine.call(read).await?.ok_or_else(cannot_poll)?;
        codec::renew_replies(&lines(&rows)?, entries.len())
    }

    async fn write_record(&self, entry: &LockEntry, record: &Record) -> Result<bool> {
        let name = Value::Bytes(self.name(&entry.key).into_bytes());
        let values = vec![name, Value::Bytes(owner_bytes(entry.owner)), Value::Bytes(record.0.clone())];
        Ok(codec::single_number(&self.call(WRITE_RECORD, values).await?)? > 0)
    }

    async fn inspect(&self, key: &Key) -> Result<Snapshot> {
        self.snapshot(INSPECT, key).await
    }

    async fn inspect_holders(&self, key: &Key) -> Result<Snapshot> {
        self.snapshot(INSPECT_HOLDERS, key).await
    }

    async fn list(&self, starts_with: &str, after: Option<&Cursor>) -> Result<Page> {
        let rows = self.page(LIST, starts_with, after).await?;
        codec::page(&rows, &self.prefix)
    }

    async fn list_records(&self, starts_with: &str, after: Option<&Cursor>) -> Result<RecordPage> {
        let rows = self.page(RECORD_PAGE, starts_with, after).await?;
        codec::record_page(&rows, &self.prefix)
    }

    async fn prune(&self, idle: Duration, _after: Option<&Cursor>) -> Result<PrunePage> {
        let options = self.pools.requests.driver.options.clone();
        run_batch(self.pools.requests.background.requests(), maintenance::prune_batch(options, idle)).await
    }

    async fn rate_limit(&self, request: &RateRequest) -> Result<Vec<RateReply>> {
        self.rate_limits.decide(self, request).await
    }

    async fn time(&self) -> Result<Duration> {
        let sql = "select timestampdiff(microsecond, timestamp'1970-01-01 00:00:00', utc_timestamp(6))";
        Ok(codec::duration(codec::single_number(&self.call(sql, Vec::new()).await?)?))
    }

    fn subscribe(&self, listener: EventListener) {
        self.pools.requests.driver.server.events.register(listener);
    }
}

impl RateRoutines for Tables {
    type Row = Line;

    async fn decide_one(&self, request: &RateRequest) -> Result<Vec<Line>> {
        lines(&self.pools.requests.call(self.rate_call(request), OnConflict::Retry).await?)
    }

    /// InnoDB hands a row directly to its next waiter, so a client that never waited could starve.
    async fn wait_for_row(&self, request: &RateRequest) -> Result<Option<Vec<Line>>> {
        match self.pools.call_without_delaying_renewals(self.rate_call(request)).await.map_err(Error::from) {
            Err(error) if error.is_at_connection_limit() => Ok(None),
            rows => lines(&rows?).map(Some),
        }
    }

    async fn decide_batch(&self, requests: &[RateRequest]) -> Result<Vec<Line>> {
        let mut text = Vec::new();
        for request in requests {
            let reset = u8::from(request.reset);
            let name = self.name(&request.name);
            let takes = encode_takes(request);
            text.extend(format!("{reset}{:04}{:010}{name}{takes}", name.len(), takes.len()).bytes());
        }
        lines(&self.call(RATE_BATCH, vec![Value::Bytes(text)]).await?)
    }
}

fn encode_takes(request: &RateRequest) -> String {
    request.takes.iter().flat_map(rate::numbers).map(|number| format!("{number:016}")).collect()
}

impl Columns for MySqlRow {
    fn number(&self, column: usize) -> Result<Option<i64>> {
        self.try_get_unchecked(column).map_err(|error| bad_reply(&error.to_string()))
    }

    fn bytes(&self, column: usize) -> Result<Option<Vec<u8>>> {
        self.try_get_unchecked(column).map_err(|error| bad_reply(&error.to_string()))
    }
}

/// One row of a batch's reply. The procedure returns a single text, which has a line of comma-separated values for each
/// row.
pub(super) struct Line(Vec<String>);

fn lines(rows: &[MySqlRow]) -> Result<Vec<Line>> {
    let text = rows.first().map(|row| row.text(0)).transpose()?.flatten();
    let text = text.ok_or_else(|| bad_reply("a reply without the expected text"))?;
    Ok(text.lines().map(|line| Line(line.split(',').map(str::to_owned).collect())).collect())
}

impl Line {
    fn value<T>(&self, column: usize, read: impl Fn(&str) -> Option<T>) -> Result<Option<T>> {
        let text = self.0.get(column).ok_or_else(|| bad_reply("a line that is too short"))?;
        if text.is_empty() {
            return Ok(None);
        }
        read(text).map(Some).ok_or_else(|| bad_reply(text))
    }
}

impl Columns for Line {
    fn number(&self, column: usize) -> Result<Option<i64>> {
        self.value(column, |digits| digits.parse().ok())
    }

    /// Decodes a hexadecimal value.
    fn bytes(&self, column: usize) -> Result<Option<Vec<u8>>> {
        self.value(column, |hex| {
            let digits = |index: usize| u8::from_str_radix(hex.get(index..index + 2)?, 16).ok();
            (0..hex.len()).step_by(2).map(digits).collect()
        })
    }
}

/// Reads the mode in which a key is used. The upper bits hold the mode's code, and the lower 32 bits hold the permit
/// total.
fn mode_in_use(line: &Line) -> Result<Mode> {
    let detail = line.number(6)?.unwrap_or(0);
    codec::mode(Some(detail >> MODE_SHIFT), Some(0), u32::try_from(detail & 0xffff_ffff).ok())
}
