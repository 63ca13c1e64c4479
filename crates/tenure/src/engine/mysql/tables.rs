//! Lease rows: what is asked of the procedures, and what they answer.

use std::time::Duration;

use async_trait::async_trait;
use sqlx::Row as _;
use sqlx::mysql::MySqlRow;

use super::connection::{Call, Speaker, Value};
use crate::engine::batch::{Ask, Capacity, Database, Kept, Said, Seen};
use crate::engine::sql::codec::{self, Columns, PAGE, Question, micros, nonsense, owner_bytes};
use crate::engine::sql::pool::Pool;
use crate::engine::{Cursor, Mode, Page, Record, Stake};
use crate::error::Result;
use crate::key::Key;
use crate::promises::Promises;

/// Connections for flights.
const LANES: usize = 4;
/// The most requests of one key in a flight: its row is locked until the commit, and a renewal waits only briefly.
const MOST_OF_A_KEY: usize = 8;
/// The most questions in one flight.
const MOST: usize = 128;
/// The bit from which on the detail of a refusal says the mode.
const MODE_BIT: u32 = 32;

pub(super) const FLY: &str = "call tenure_fly(?, ?, ?)";
pub(super) const RENEW: &str = "call tenure_renew(?)";

/// The tables of one database.
#[derive(Debug)]
pub(super) struct Tables {
    pub(super) requests: Pool<Speaker>,
    /// Apart, so that claims that wait cannot hold renewals up.
    pub(super) renewals: Pool<Speaker>,
    pub(super) host: String,
    /// What is before every key.
    pub(super) prefix: String,
    pub(super) longest_term: Duration,
}

impl Tables {
    async fn call(&self, sql: &'static str, values: Vec<Value>) -> Result<Vec<MySqlRow>> {
        Ok(self.requests.call(Call { sql, values }, true).await?)
    }

    /// The name of a key in the tables.
    fn name(&self, key: &Key) -> String {
        format!("{}{key}", self.prefix)
    }

    /// One flight. How it is written is told beside the procedure.
    fn flight(&self, asks: &[Ask], alone: bool) -> Call {
        let mut text = Vec::new();
        for ask in asks {
            let Question { kind, key, owner, mode, take, total, term, value, joins } = ask.into();
            let (joins, name) = (u8::from(joins), self.name(key));
            text.extend(format!("{kind}{mode}{joins}{take:010}{total:010}{term:019}").bytes());
            text.extend(owner_bytes(owner));
            text.extend(format!("{:04}{:08}{name}", name.len(), value.len()).bytes());
            text.extend(value);
        }
        let host = Value::Bytes(self.host.clone().into_bytes());
        Call { sql: FLY, values: vec![Value::Number(i64::from(alone)), host, Value::Bytes(text)] }
    }

    /// One flight of renewals, sorted by name, so that two of them cannot wait for each other.
    fn renewal(&self, stakes: &[Stake]) -> Call {
        let mut named: Vec<(String, usize, &Stake)> =
            stakes.iter().zip(1..).map(|(stake, at)| (self.name(&stake.key), at, stake)).collect();
        named.sort_by(|one, other| one.0.cmp(&other.0));
        let mut text = Vec::new();
        for (name, at, stake) in named {
            text.extend(format!("{at:010}{:019}", micros(stake.term)).bytes());
            text.extend(owner_bytes(stake.owner));
            text.extend(format!("{:04}{name}", name.len()).bytes());
        }
        Call { sql: RENEW, values: vec![Value::Bytes(text)] }
    }
}

#[async_trait]
impl Database for Tables {
    fn promises(&self) -> Promises {
        Promises { longest_term: self.longest_term, ..super::promises() }
    }

    fn capacity(&self) -> Capacity {
        let limit = self.requests.limit();
        Capacity { limit, flights: LANES, requests: MOST, of_a_key: MOST_OF_A_KEY, ends_with_a_claim: false }
    }

    async fn fly(&self, asks: &[Ask], alone: bool) -> Result<Vec<Said>> {
        match self.requests.call(self.flight(asks, alone), alone).await {
            Ok(rows) => codec::said(&lines(&rows)?, asks, mode_in_use),
            Err(refusal) => codec::refused(refusal, asks, alone),
        }
    }

    async fn renew(&self, stakes: &[Stake]) -> Result<Vec<Kept>> {
        let wait = stakes.iter().map(|stake| stake.term / 10).min().unwrap_or_default();
        let rows = self.renewals.call_within(self.renewal(stakes), false, wait).await?;
        codec::kept(&lines(&rows)?, stakes.len())
    }

    async fn note(&self, stake: &Stake, record: &Record) -> Result<bool> {
        let name = Value::Bytes(self.name(&stake.key).into_bytes());
        let values = vec![name, Value::Bytes(owner_bytes(stake.owner)), Value::Bytes(record.0.clone())];
        Ok(codec::only(&self.call("call tenure_note(?, ?, ?)", values).await?)? > 0)
    }

    async fn look(&self, key: &Key) -> Result<Seen> {
        let name = self.name(key);
        let tables = ["tenure_holds", "tenure_keys", "tenure_places", "tenure_notes"];
        let physical = tables.map(|table| format!("{table}.name = {name}"));
        let rows = self.call("call tenure_look(?)", vec![Value::Bytes(name.into_bytes())]).await?;
        codec::seen(&rows, physical.into())
    }

    async fn list(&self, starts_with: &str, after: Option<&Cursor>) -> Result<Page> {
        let text = |text: &str| Value::Bytes(format!("{}{text}", self.prefix).into_bytes());
        let after = after.map_or(Value::Bytes(Vec::new()), |after| text(&after.0));
        let values = vec![text(starts_with), after, Value::Number(i64::from(PAGE) + 1)];
        codec::page(&self.call("call tenure_list(?, ?, ?)", values).await?, &self.prefix)
    }

    async fn time(&self) -> Result<Duration> {
        let sql = "select timestampdiff(microsecond, timestamp'1970-01-01 00:00:00', utc_timestamp(6))";
        Ok(codec::span(codec::only(&self.call(sql, Vec::new()).await?)?))
    }
}

impl Columns for MySqlRow {
    fn number(&self, column: usize) -> Result<Option<i64>> {
        self.try_get_unchecked(column).map_err(|error| nonsense(&error.to_string()))
    }

    fn bytes(&self, column: usize) -> Result<Option<Vec<u8>>> {
        self.try_get_unchecked(column).map_err(|error| nonsense(&error.to_string()))
    }
}

/// A row of a flight's answer, which is one text: a line for each, with commas between its values.
struct Line(Vec<String>);

fn lines(rows: &[MySqlRow]) -> Result<Vec<Line>> {
    let text = rows.first().map(|row| row.text(0)).transpose()?.flatten();
    let text = text.ok_or_else(|| nonsense("an answer without a text"))?;
    Ok(text.lines().map(|line| Line(line.split(',').map(str::to_owned).collect())).collect())
}

impl Line {
    fn value<T>(&self, column: usize, read: impl Fn(&str) -> Option<T>) -> Result<Option<T>> {
        let text = self.0.get(column).ok_or_else(|| nonsense("a line that is too short"))?;
        if text.is_empty() {
            return Ok(None);
        }
        read(text).map(Some).ok_or_else(|| nonsense(text))
    }
}

impl Columns for Line {
    fn number(&self, column: usize) -> Result<Option<i64>> {
        self.value(column, |digits| digits.parse().ok())
    }

    /// They are written in hexadecimal.
    fn bytes(&self, column: usize) -> Result<Option<Vec<u8>>> {
        self.value(column, |hex| {
            let digits = |at: usize| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok();
            (0..hex.len()).step_by(2).map(digits).collect()
        })
    }
}

/// The mode that a key is used in: its number and, from the lowest bit on, the total.
fn mode_in_use(line: &Line) -> Result<Mode> {
    let detail = line.number(6)?.unwrap_or(0);
    codec::mode(Some(detail >> MODE_BIT), Some(0), u32::try_from(detail & 0xffff_ffff).ok())
}
