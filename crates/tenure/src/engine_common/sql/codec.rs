//! Encodes requests for the stored routines and decodes their replies. PostgreSQL and MySQL use the same codes.

use std::time::Duration;

use super::errors::{bad_reply, version_row_missing};
use super::pool::CallError;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::{Key, Owner, Token};
use crate::contract::{Cursor, Grant, Holder, Mode, Page, RateReply, Record, RecordPage};
use crate::engine_common::admission;
use crate::engine_common::batch::{Blocker, RenewReply, Reply, Request, Snapshot, optional};
use crate::engine_common::queue_limit::queue_full;

/// The maximum number of clients that can wait for one key.
pub(crate) const MAX_QUEUE_LENGTH: u16 = 1024;
/// The number of keys in one page of a listing.
const PAGE_SIZE: u16 = 1000;

/// The codes with which the batch routine replies to an acquire or release request.
pub(super) mod verdict {
    pub(crate) const GRANTED: i64 = 1;
    pub(crate) const ALREADY_HELD: i64 = 2;
    pub(crate) const BUSY: i64 = 3;
    pub(crate) const RELEASED: i64 = 4;
    pub(crate) const NOTHING_TO_RELEASE: i64 = 5;
    pub(crate) const RETRY_ALONE: i64 = 6;
    pub(crate) const MODE_CONFLICT: i64 = 7;
    pub(crate) const QUEUE_FULL: i64 = 8;
    pub(crate) const TOKENS_EXHAUSTED: i64 = 9;
}

/// The codes with which the renewal routine replies.
pub(crate) mod renewal_verdict {
    pub(crate) const HOLDS: i64 = 1;
    pub(crate) const WAITS: i64 = 2;
    pub(crate) const LOST: i64 = 3;
    pub(crate) const ROW_LOCKED: i64 = 6;
}

/// The kinds of row that describe the state of a key.
pub(super) mod row_kind {
    pub(crate) const HOLDER: i64 = 1;
    pub(crate) const WAITER: i64 = 2;
    pub(crate) const RUN_RECORD: i64 = 3;
}

/// One request of a batch, in the form that the stored routines expect.
pub(crate) struct Arguments<'a> {
    /// 1 for an acquire request, 2 for a release.
    pub(crate) kind: i16,
    pub(crate) key: &'a Key,
    pub(crate) owner: Owner,
    /// 1 for exclusive, 2 for shared, 3 for permits.
    pub(crate) mode: i16,
    pub(crate) take: u32,
    pub(crate) total: u32,
    /// The TTL in microseconds.
    pub(crate) ttl: i64,
    pub(crate) value: &'a [u8],
    pub(crate) joins: bool,
}

impl<'a> From<&'a Request> for Arguments<'a> {
    fn from(request: &'a Request) -> Arguments<'a> {
        let (kind, key, owner, mode) = match request {
            Request::Acquire(acquire) => (1, &acquire.key, acquire.owner, acquire.mode),
            Request::Release(entry) => (2, &entry.key, entry.owner, entry.mode),
        };
        let (ttl, value, joins) = match request {
            Request::Acquire(acquire) => (micros(acquire.ttl), &*acquire.value, acquire.join),
            Request::Release(_) => (0, &[][..], false),
        };
        let (mode, take, total) = match mode {
            Mode::Exclusive => (1, 0, 0),
            Mode::Shared => (2, 0, 0),
            Mode::Permits { take, of } => (3, take, of),
        };
        Arguments { kind, key, owner, mode, take, total, ttl, value, joins }
    }
}

/// Typed access to one row of a reply. SQL nulls become `None`.
pub(crate) trait Columns {
    fn number(&self, column: usize) -> Result<Option<i64>>;

    fn bytes(&self, column: usize) -> Result<Option<Vec<u8>>>;

    fn text(&self, column: usize) -> Result<Option<String>> {
        Ok(self.bytes(column)?.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    }

    /// Reads a number of microseconds.
    fn duration(&self, column: usize) -> Result<Option<Duration>> {
        Ok(self.number(column)?.map(duration))
    }

    /// Reads a number, and returns `None` if it does not fit into `T`.
    fn count<T: TryFrom<i64>>(&self, column: usize) -> Result<Option<T>> {
        Ok(self.number(column)?.and_then(|number| T::try_from(number).ok()))
    }

    fn owner(&self, column: usize) -> Result<Option<Owner>> {
        let id =
            |bytes: Vec<u8>| bytes.try_into().map_err(|_| bad_reply("an owner ID that is not 16 bytes long"));
        Ok(self.bytes(column)?.map(id).transpose()?.map(|id| Owner::from_id(u128::from_be_bytes(id))))
    }

    /// Reads what blocks an acquire request from the three given columns.
    fn blocker(&self, ahead: usize, ends: usize, holder: usize) -> Result<Blocker> {
        Ok(Blocker { ahead: self.count(ahead)?, ends_in: self.duration(ends)?, holder: self.text(holder)? })
    }
}

/// Decodes one reply per request of a batch, in order. After a mode conflict, `in_use` reads the key's current mode
/// from the row.
pub(crate) fn replies<R: Columns>(
    rows: &[R],
    requests: &[Request],
    in_use: impl Fn(&R) -> Result<Mode>,
) -> Result<Vec<Reply>> {
    in_order(rows, requests.len(), |row, index| {
        Ok(match row.number(1)? {
            Some(code @ (verdict::GRANTED | verdict::ALREADY_HELD)) => {
                let raw = row.count(2)?.filter(|raw| *raw < Token::RAW_END);
                let raw = raw.ok_or_else(|| bad_reply("a fencing token that is out of range"))?;
                let grant = Grant::new(raw, row.duration(3)?.unwrap_or_default());
                Reply::Granted(Grant { made: code == verdict::GRANTED, ..grant })
            }
            Some(verdict::BUSY) => Reply::Busy(row.blocker(4, 3, 5)?),
            Some(verdict::RELEASED) => Reply::Released(true),
            // PostgreSQL's outdated functions give this verdict for a skipped row that a prune has deleted since.
            Some(verdict::NOTHING_TO_RELEASE) if matches!(requests[index], Request::Acquire(_)) => {
                Reply::Alone
            }
            Some(verdict::NOTHING_TO_RELEASE) => Reply::Released(false),
            Some(verdict::RETRY_ALONE) => Reply::Alone,
            Some(verdict::MODE_CONFLICT) => Reply::Refused(mode_conflict(in_use(row)?, &requests[index])),
            Some(verdict::QUEUE_FULL) => Reply::Refused(queue_full(MAX_QUEUE_LENGTH)),
            Some(verdict::TOKENS_EXHAUSTED) => {
                let what = "the fencing tokens of this key are exhausted";
                Reply::Refused(Error::new(ErrorKind::Internal, what).advice("use another key"))
            }
            _ => return Err(bad_reply("an unknown result code")),
        })
    })
}

/// Decodes the reply of the routine that updates a held lock. Returns `None` if that routine is unusable.
pub(crate) fn update_reply<R: Columns>(
    rows: Result<Vec<R>>,
    request: &[Request; 1],
    in_use: impl Fn(&R) -> Result<Mode>,
) -> Result<Option<Reply>> {
    let Some(rows) = optional(rows)? else { return Ok(None) };
    Ok(replies(&rows, request, in_use)?.pop())
}

/// Decodes the replies to renewals, in the order of the requests.
pub(crate) fn renew_replies(rows: &[impl Columns], count: usize) -> Result<Vec<RenewReply>> {
    in_order(rows, count, |row, _| {
        Ok(match row.number(1)? {
            Some(renewal_verdict::HOLDS) => RenewReply::Holds {
                ttl: row.duration(2)?.unwrap_or_default(),
                raw: row.count(3)?.filter(|raw| *raw < Token::RAW_END),
            },
            Some(renewal_verdict::WAITS) => RenewReply::Waits(row.blocker(3, 4, 5)?),
            Some(renewal_verdict::LOST) => RenewReply::Lost,
            Some(renewal_verdict::ROW_LOCKED) => RenewReply::Unclear,
            _ => return Err(bad_reply("an unknown result code")),
        })
    })
}

/// Decodes rows and puts them in request order. The first column of each row is the position of its request, starting
/// at 1.
fn in_order<R: Columns, T>(
    rows: &[R],
    count: usize,
    read: impl Fn(&R, usize) -> Result<T>,
) -> Result<Vec<T>> {
    let mut replies: Vec<Option<T>> = (0..count).map(|_| None).collect();
    for row in rows {
        let index =
            row.number(0)?.and_then(|index| usize::try_from(index - 1).ok()).filter(|index| *index < count);
        let index = index.ok_or_else(|| bad_reply("a reply without a request"))?;
        replies[index] = Some(read(row, index)?);
    }
    replies.into_iter().map(|reply| reply.ok_or_else(|| bad_reply("a request without a reply"))).collect()
}

/// Returns the error for an acquire request whose mode conflicts with the mode in which the key is used.
fn mode_conflict(used: Mode, request: &Request) -> Error {
    let Request::Acquire(acquire) = request else { return bad_reply("a mode conflict for a release") };
    match admission::check(acquire.mode, Some(used)) {
        Err(error) => error,
        Ok(()) => bad_reply("a mode conflict between compatible modes"),
    }
}

/// Decodes the state of a key. `physical` lists the names under which the database stores it.
pub(crate) fn snapshot(rows: &[impl Columns], physical: Vec<String>) -> Result<Snapshot> {
    let mut snapshot = Snapshot { physical, ..Snapshot::default() };
    for row in rows {
        match row.number(0)? {
            Some(row_kind::HOLDER) => snapshot.holders.push(Holder {
                owner: row.owner(1)?,
                mode: mode(row.number(2)?, row.count(3)?, row.count(4)?)?,
                remaining: row.duration(5)?.unwrap_or_default(),
                raw: row.count(6)?,
                host: row.text(7)?,
                since_unix_ms: row.count(8)?,
                value: row.bytes(9)?.unwrap_or_default(),
            }),
            Some(row_kind::WAITER) => snapshot.waiters.extend(row.owner(1)?),
            Some(row_kind::RUN_RECORD) => {
                let age = row.duration(5)?.unwrap_or_default();
                snapshot.note = row.bytes(9)?.map(|record| (Record(record), age));
            }
            _ => return Err(bad_reply("a row of an unknown kind")),
        }
    }
    Ok(snapshot)
}

/// Decodes a mode from the codes that [`Arguments::mode`] describes.
pub(crate) fn mode(mode: Option<i64>, take: Option<u32>, of: Option<u32>) -> Result<Mode> {
    match (mode, take, of) {
        (Some(1), ..) => Ok(Mode::Exclusive),
        (Some(2), ..) => Ok(Mode::Shared),
        (Some(3), Some(take), Some(of)) => Ok(Mode::Permits { take, of }),
        _ => Err(bad_reply("a row with an unknown mode")),
    }
}

/// The arguments of the query for one page of a listing.
pub(crate) struct Listing {
    /// The start of all listed names, including the client's key prefix.
    pub(crate) starts_with: String,
    /// The last name of the previous page, or an empty string for the first page.
    pub(crate) after: String,
    /// One more than the page size. The extra row shows that another page follows.
    pub(crate) limit: i32,
}

impl Listing {
    pub(crate) fn new(prefix: &str, starts_with: &str, after: Option<&Cursor>) -> Listing {
        Listing {
            starts_with: format!("{prefix}{starts_with}"),
            after: after.map(|after| format!("{prefix}{}", after.0)).unwrap_or_default(),
            limit: i32::from(PAGE_SIZE) + 1,
        }
    }
}

/// Decodes the reply to a [`Listing`] query, and strips the client's key `prefix` from the names.
pub(crate) fn page(rows: &[impl Columns], prefix: &str) -> Result<Page> {
    let keys = keyed_rows(rows, prefix)?.into_iter().map(|(key, _)| key).collect();
    Ok(Page { keys, next: next_cursor(rows, prefix)? })
}

/// Like [`page`], for rows that also have a run record and its age.
pub(crate) fn record_page(rows: &[impl Columns], prefix: &str) -> Result<RecordPage> {
    let mut records = Vec::new();
    for (key, row) in keyed_rows(rows, prefix)? {
        records.push((key, Record(row.bytes(1)?.unwrap_or_default()), row.duration(2)?.unwrap_or_default()));
    }
    Ok(RecordPage { records, next: next_cursor(rows, prefix)? })
}

/// Returns the rows of a page whose names are valid keys.
fn keyed_rows<'a, R: Columns>(rows: &'a [R], prefix: &str) -> Result<Vec<(Key, &'a R)>> {
    let mut keyed = Vec::new();
    for row in rows.iter().take(PAGE_SIZE.into()) {
        if let Ok(key) = Key::new(listed_name(row, prefix)?) {
            keyed.push((key, row));
        }
    }
    Ok(keyed)
}

fn next_cursor(rows: &[impl Columns], prefix: &str) -> Result<Option<Cursor>> {
    let page_size = usize::from(PAGE_SIZE);
    (rows.len() > page_size).then(|| listed_name(&rows[page_size - 1], prefix).map(Cursor)).transpose()
}

fn listed_name(row: &impl Columns, prefix: &str) -> Result<String> {
    let name = String::from_utf8(row.bytes(0)?.unwrap_or_default());
    let name = name.map_err(|_| bad_reply("a name that is not valid UTF-8"))?;
    Ok(name.strip_prefix(prefix).map(str::to_owned).unwrap_or(name))
}

/// Returns the number in the first column of the first row.
pub(crate) fn single_number(rows: &[impl Columns]) -> Result<i64> {
    let number = rows.first().map(|row| row.number(0)).transpose()?.flatten();
    number.ok_or_else(|| bad_reply("a reply without the expected number"))
}

/// Reads the version of the tables. The row is missing while a restore has not loaded it yet.
pub(crate) fn version(rows: &[impl Columns]) -> Result<i64> {
    if rows.is_empty() {
        return Err(version_row_missing());
    }
    single_number(rows)
}

/// Reads the decisions of a rate limit, whose columns are the delay and the remaining units.
pub(crate) fn rate_replies<R: Columns>(rows: &[R]) -> Result<Vec<RateReply>> {
    let read = |row: &R| match (row.number(0)?, row.number(1)?) {
        (Some(delay), Some(remaining)) => Ok(crate::engine_common::rate::reply(delay, remaining)),
        _ => Err(bad_reply("a decision without its numbers")),
    };
    rows.iter().map(read).collect()
}

/// Encodes an owner ID as the databases store it.
pub(crate) fn owner_bytes(owner: Owner) -> Vec<u8> {
    owner.id().to_be_bytes().to_vec()
}

pub(crate) fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}

pub(crate) fn duration(micros: i64) -> Duration {
    Duration::from_micros(u64::try_from(micros).unwrap_or(0))
}

/// Converts the failure of a call into the result of its batch. A lock conflict changed nothing, and says nothing about
/// the holders of any key.
pub(crate) fn failed_batch(error: CallError, requests: &[Request]) -> Result<Vec<Reply>> {
    match error {
        CallError::Conflict(_) => Ok(requests.iter().map(|_| Reply::Alone).collect()),
        error => Err(error.into()),
    }
}
