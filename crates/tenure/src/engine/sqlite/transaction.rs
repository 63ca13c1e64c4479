//! One transaction: every request of the engine, in terms of rows.
//!
//! A transaction does what the memory engine does under its lock. Before it replies about a key, it removes expired holds and
//! admits the waiters that fit.

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use rusqlite::types::Type;
use rusqlite::{Connection, OptionalExtension, Params, Row};

use super::clients::{ClientId, Folder, Reach};
use super::database::{Boot, Step, wall_micros};
use super::{LONGEST_QUEUE, LONGEST_TERM};
use crate::engine::admission;
use crate::engine::{
    Answer, Busy, Claim, Cursor, Grant, Holder, Mode, Page, Record, Released, Renewed, Stake, View, Wake,
};
use crate::error::{Error, ErrorKind};
use crate::key::{Key, Owner, Token};
use crate::time::{pushed_term, refresh_interval};

/// How many clients a waiter watches at most; of the others it learns at its next refresh.
const WATCHED: usize = 64;
/// Keys in one page of a listing.
const PAGE: usize = 1000;
/// Holds looked at in one step of the sweep.
const SWEEP: usize = 16;
/// Up to this length, the waiters ahead of a queue entry are counted exactly.
const COUNTED: i64 = 256;

/// This client.
pub(super) struct Me {
    pub(super) id: ClientId,
    pub(super) folder: Folder,
    pub(super) host: String,
}

/// A hand-over, to be sent once the transaction has committed.
pub(super) struct Notification {
    pub(super) to: To,
    pub(super) key: Key,
    pub(super) owner: Owner,
    pub(super) grant: Grant,
}

/// The receiver of a notification.
pub(super) enum To {
    /// A waiter of this client.
    Us,
    /// A waiter of another client.
    Other(Arc<OwnedFd>),
}

/// Other clients whose death may admit a waiter. Empty if nothing blocks it.
pub(super) type Before = Vec<ClientId>;

/// How far the sweep of expired rows has come.
#[derive(Default)]
pub(super) struct Swept {
    holds: String,
    queues: String,
}

/// The holders of a key and the next waiter, after all waiters that fit were admitted.
struct Settled {
    holds: Vec<Held>,
    head: Option<Waiter>,
}

/// One transaction.
pub(super) struct Transaction<'a> {
    rows: Batched<'a>,
    me: &'a Me,
    boot: &'a Boot,
    now: i64,
    counter: Option<u64>,
    /// Cached liveness of other clients.
    dead: HashMap<ClientId, bool>,
    /// Kept until the commit: one pipe per client, however many grants it gets.
    pipes: HashMap<ClientId, Arc<OwnedFd>>,
    pub(super) notifications: Vec<Notification>,
    /// Clients that were found dead; their files can go once this is committed.
    pub(super) buried: Vec<ClientId>,
}

impl Settled {
    fn fits_beside_others(&self, owner: Owner, mode: Mode) -> bool {
        admission::fits(self.holds.iter().filter(|held| held.owner != owner).map(|held| held.mode), mode)
    }

    fn in_use(&self, owner: Owner) -> Option<Mode> {
        let holders = self.holds.iter().map(|held| (held.owner, held.mode));
        admission::in_use(holders.chain(self.head.iter().map(|waiter| (waiter.owner, waiter.mode))), owner)
    }
}

impl<'a> Transaction<'a> {
    pub(super) fn new(rows: Batched<'a>, me: &'a Me, boot: &'a Boot, now: i64) -> Transaction<'a> {
        let (dead, pipes, notifications, buried) = (HashMap::new(), HashMap::new(), Vec::new(), Vec::new());
        Transaction { rows, me, boot, now, counter: None, dead, pipes, notifications, buried }
    }

    /// Writes the counter, once for the whole batch.
    pub(super) fn finish(&mut self) -> Step<()> {
        if let Some(raw) = self.counter {
            self.rows.set_counter(raw)?;
        }
        Ok(())
    }

    fn mint(&mut self) -> Step<u64> {
        let last = match self.counter {
            Some(last) => last,
            None => {
                let (last, boot) = self.rows.state()?;
                if boot != *self.boot.0 {
                    return Err(Error::new(ErrorKind::Unsupported, "another machine uses the same file")
                        .advice("give each machine a file of its own, or take an engine with a server")
                        .into());
                }
                // A clock beyond what a number can hold is wrong, and counts for nothing.
                Some(wall_micros())
                    .filter(|wall| *wall < Token::RAW_END / 2)
                    .map_or(last, |wall| wall.max(last))
            }
        };
        let raw = last + 1;
        if raw >= Token::RAW_END {
            return Err(Error::new(ErrorKind::Internal, "the numbers of the file are used up")
                .advice("take another file, and other keys")
                .into());
        }
        self.counter = Some(raw);
        Ok(raw)
    }

    fn is_dead(&mut self, client: ClientId) -> bool {
        let me = self.me;
        client != me.id && *self.dead.entry(client).or_insert_with(|| me.folder.is_dead(client))
    }

    /// Removes expired rows and hands the key to the waiters that fit.
    fn settle(&mut self, key: &Key) -> Step<Settled> {
        let mut holds = self.rows.holds(key)?;
        for held in holds.extract_if(.., |held| held.until <= self.now) {
            self.rows.remove_hold(key, held.owner)?;
        }
        while let Some(waiter) = self.rows.head(key)? {
            let counts = waiter.deadline > self.now;
            if counts && !admission::fits(holds.iter().map(|held| held.mode), waiter.mode) {
                return Ok(Settled { holds, head: Some(waiter) });
            }
            self.rows.remove_waiter(key, waiter.owner)?;
            if counts {
                holds.extend(self.hand_over(key, waiter)?);
            }
        }
        Ok(Settled { holds, head: None })
    }

    /// As [`settle`](Transaction::settle), and also removes holders that are dead. For requests that are blocked.
    fn settle_among_the_living(&mut self, key: &Key) -> Step<Settled> {
        loop {
            let settled = self.settle(key)?;
            let dead: Vec<ClientId> =
                settled.holds.iter().map(|held| held.client).filter(|client| self.is_dead(*client)).collect();
            if dead.is_empty() {
                return Ok(settled);
            }
            for client in dead {
                self.bury(client)?;
            }
        }
    }

    /// Grants the key to the next waiter, for a short term. A waiter whose client is dead is skipped.
    fn hand_over(&mut self, key: &Key, waiter: Waiter) -> Step<Option<Held>> {
        let to = if waiter.client == self.me.id {
            Some(To::Us)
        } else if self.is_dead(waiter.client) {
            return Ok(None);
        } else if let Some(pipe) = self.pipes.get(&waiter.client) {
            Some(To::Other(pipe.clone()))
        } else {
            match self.me.folder.reach(waiter.client) {
                Reach::Pipe(pipe) => {
                    let pipe = self.pipes.entry(waiter.client).or_insert(Arc::new(pipe));
                    Some(To::Other(pipe.clone()))
                }
                Reach::Gone => return Ok(None),
                Reach::Unreachable => None,
            }
        };
        let term = pushed_term(span(waiter.term));
        let raw = self.mint()?;
        let held = Held {
            owner: waiter.owner,
            mode: waiter.mode,
            client: waiter.client,
            until: self.now.saturating_add(nanos(term)),
            host: waiter.host,
        };
        self.rows.add_hold(key, &held, raw, wall_micros() / 1000, &waiter.value)?;
        if let Some(to) = to {
            let grant = Grant { raw, term, made: false };
            self.notifications.push(Notification { to, key: key.clone(), owner: waiter.owner, grant });
        }
        Ok(Some(held))
    }

    /// Removes all rows of a dead client, and hands over the keys that have waiters.
    fn bury(&mut self, client: ClientId) -> Step<()> {
        for key in self.rows.remove_client(client)? {
            self.settle(&key)?;
        }
        self.buried.push(client);
        Ok(())
    }

    /// Removes all that a client has if it is dead.
    pub(super) fn bury_if_dead(&mut self, client: ClientId) -> Step<()> {
        if self.me.folder.is_dead(client) {
            self.dead.insert(client, true);
            self.bury(client)?;
        }
        Ok(())
    }

    pub(super) fn claim(&mut self, claim: &Claim) -> Step<(Answer, Before)> {
        let (key, owner) = (&claim.key, claim.owner);
        let mut settled = self.settle(key)?;
        let admits = |settled: &Settled| {
            let holds = settled.holds.iter().any(|held| held.owner == owner);
            settled.fits_beside_others(owner, claim.mode) && (holds || settled.head.is_none())
        };
        if !admits(&settled) || admission::check(claim.mode, settled.in_use(owner)).is_err() {
            settled = self.settle_among_the_living(key)?;
        }
        admission::check(claim.mode, settled.in_use(owner))?;
        let held = settled.holds.iter().find(|held| held.owner == owner);
        if admits(&settled) {
            let grant = match held {
                Some(held) => self.claim_again(claim, span(held.until - self.now))?,
                None => self.grant(claim)?,
            };
            return Ok((Answer::Granted(grant), Vec::new()));
        }
        let ahead = match held {
            Some(_) => None,
            None => self.wait(claim, settled.head.is_some())?,
        };
        let (busy, before) = self.busy(&settled, ahead, claim.term);
        Ok((Answer::Busy(busy), before))
    }

    fn grant(&mut self, claim: &Claim) -> Step<Grant> {
        let raw = self.mint()?;
        let held = Held {
            owner: claim.owner,
            mode: claim.mode,
            client: self.me.id,
            until: self.now.saturating_add(nanos(claim.term)),
            host: self.me.host.clone(),
        };
        self.rows.add_hold(&claim.key, &held, raw, wall_micros() / 1000, &claim.value)?;
        Ok(Grant { raw, term: claim.term, made: true })
    }

    /// A claim by a holder: a new value and a new number, never a new term. In another mode it is a conversion, without a gap or
    /// not at all.
    fn claim_again(&mut self, claim: &Claim, left: Duration) -> Step<Grant> {
        let raw = self.mint()?;
        self.rows.change_hold(&claim.key, claim.owner, claim.mode, raw, &claim.value)?;
        // A holder that became a smaller one may let others in.
        self.settle(&claim.key)?;
        Ok(Grant { raw, term: left, made: false })
    }

    /// Refreshes the owner's queue entry, or adds one if the claim joins. Returns how many waiters are ahead.
    fn wait(&mut self, claim: &Claim, has_queue: bool) -> Step<Option<usize>> {
        let (key, owner) = (&claim.key, claim.owner);
        if has_queue
            && let Some(seq) = self.rows.refresh_waiter(key, owner, self.now, self.deadline(claim.term))?
        {
            self.rows.change_waiter(key, owner, &claim.value)?;
            return Ok(Some(self.rows.ahead(key, seq, self.now)?));
        }
        claim.join.then(|| self.join(claim)).transpose()
    }

    fn join(&mut self, claim: &Claim) -> Step<usize> {
        let (key, owner) = (&claim.key, claim.owner);
        let (first, mut last) = self.rows.queue(key)?;
        let may_be_full = usize::try_from(last - first).is_ok_and(|between| between + 1 >= LONGEST_QUEUE);
        if may_be_full {
            self.rows.purge_waiters(key, self.now)?;
            (_, last) = self.rows.queue(key)?;
        }
        if may_be_full && self.rows.waiting(key)? >= LONGEST_QUEUE {
            let what = format!("{LONGEST_QUEUE} clients wait for the key already");
            return Err(Error::new(ErrorKind::Full, what).advice("wait and try again").into());
        }
        // An expired entry of this owner would violate the unique index.
        self.rows.remove_waiter(key, owner)?;
        let waiter = Waiter {
            seq: last + 1,
            owner,
            mode: claim.mode,
            client: self.me.id,
            term: nanos(claim.term),
            deadline: self.deadline(claim.term),
            host: self.me.host.clone(),
            value: claim.value.clone(),
        };
        self.rows.add_waiter(key, &waiter)?;
        Ok(self.rows.ahead(key, waiter.seq, self.now)?)
    }

    fn deadline(&self, term: Duration) -> i64 {
        self.now.saturating_add(nanos(refresh_interval(term) * 3))
    }

    fn busy(&self, settled: &Settled, ahead: Option<usize>, term: Duration) -> (Busy, Before) {
        let ends = settled.holds.iter().map(|held| span(held.until - self.now));
        let ask_within = admission::ask_within(ahead, ends, term);
        let mut before: Vec<ClientId> = settled
            .holds
            .iter()
            .map(|held| held.client)
            .filter(|client| *client != self.me.id)
            .take(WATCHED)
            .collect();
        before.sort_unstable();
        before.dedup();
        let holder = settled.holds.first().map(|held| held.host.clone());
        (Busy { ahead, wake: Wake::never(), ask_within, holder }, before)
    }

    pub(super) fn renew(&mut self, stake: &Stake) -> Step<(Renewed, Before)> {
        let (key, owner, now) = (&stake.key, stake.owner, self.now);
        let kept = |until| Ok((Renewed::Kept(span(until - now)), Vec::new()));
        // A client's death is detected directly, so a renewed hold gets the longest term, not the stake's.
        let until = now.saturating_add(nanos(LONGEST_TERM));
        if let Some(until) = self.rows.extend(key, owner, now, until)? {
            return kept(until);
        }
        let Some(seq) = self.rows.refresh_waiter(key, owner, now, self.deadline(stake.term))? else {
            return Ok((Renewed::Lost, Vec::new()));
        };
        let settled = self.settle_among_the_living(key)?;
        if let Some(until) = self.rows.extend(key, owner, now, until)? {
            return kept(until);
        }
        let ahead = self.rows.ahead(key, seq, now)?;
        let (busy, before) = self.busy(&settled, Some(ahead), stake.term);
        Ok((Renewed::Waiting(busy), before))
    }

    pub(super) fn release(&mut self, stake: &Stake) -> Step<Released> {
        let (key, owner) = (&stake.key, stake.owner);
        let mut gave = self.rows.remove_hold(key, owner)?;
        if gave.is_none() {
            gave = self.rows.remove_waiter(key, owner)?;
        }
        self.pass_on(key)?;
        Ok(if gave.is_some_and(|until| until > self.now) { Released::Released } else { Released::WasLost })
    }

    /// Releases a grant whose notification had no receiver, unless it has become another grant since.
    pub(super) fn release_unwanted(&mut self, key: &Key, owner: Owner, raw: u64) -> Step<()> {
        if self.rows.remove_grant(key, owner, raw)? {
            self.pass_on(key)?;
        }
        Ok(())
    }

    fn pass_on(&mut self, key: &Key) -> Step<()> {
        if self.rows.head(key)?.is_some() {
            self.settle(key)?;
        }
        Ok(())
    }

    pub(super) fn note(&mut self, stake: &Stake, record: &Record) -> Step<()> {
        let until = self.rows.holds_until(&stake.key, stake.owner)?;
        if until.is_none_or(|until| until <= self.now) {
            return Err(crate::engine::driver::not_held().into());
        }
        Ok(self.rows.set_note(&stake.key, &record.0, wall_micros()).map(drop)?)
    }

    /// Changes nothing, not even expired rows.
    pub(super) fn look(&mut self, key: &Key) -> Step<View> {
        let mut holders = Vec::new();
        for shown in self.rows.shown(key)? {
            let held = shown.held;
            if held.until <= self.now || self.is_dead(held.client) {
                continue;
            }
            holders.push(Holder {
                owner: Some(held.owner),
                mode: held.mode,
                remaining: span(held.until - self.now),
                raw: Some(shown.raw),
                host: Some(held.host),
                since_unix_ms: Some(shown.since),
                value: shown.value,
            });
        }
        let waiters = self.rows.waiters(key, self.now)?;
        let age = |stored: u64| Duration::from_micros(wall_micros().saturating_sub(stored));
        let note = self.rows.note(key)?.map(|(record, stored)| (Record(record), age(stored)));
        let physical =
            ["holds", "places", "notes"].map(|table| format!("{table}: {}", key.as_str())).to_vec();
        Ok(View { holders, waiters, note, physical, wake: Wake::never() })
    }

    pub(super) fn list(&mut self, starts_with: &str, after: Option<&Cursor>) -> Step<Page> {
        let (mut from, mut inclusive) = match after {
            Some(cursor) if cursor.0.as_str() >= starts_with => (cursor.0.clone(), false),
            _ => (starts_with.to_owned(), true),
        };
        let mut names: Vec<String> = Vec::new();
        loop {
            let some = self.rows.holds_after(&from, inclusive, PAGE)?;
            let is_all = some.len() < PAGE;
            for (name, until, client) in some {
                if !name.starts_with(starts_with) {
                    return Ok(page(names, None));
                }
                if names.len() == PAGE && names.last() != Some(&name) {
                    let next = names.last().cloned().map(Cursor);
                    return Ok(page(names, next));
                }
                if until > self.now && names.last() != Some(&name) && !self.is_dead(client) {
                    names.push(name.clone());
                }
                (from, inclusive) = (name, false);
            }
            if is_all {
                return Ok(page(names, None));
            }
        }
    }

    /// Removes a few expired holds and queue entries that no request has touched since.
    pub(super) fn sweep(&mut self, swept: &mut Swept) -> Step<()> {
        let some = self.rows.holds_after(&swept.holds, false, SWEEP)?;
        swept.holds = some.last().map(|(name, ..)| name.clone()).unwrap_or_default();
        for (name, until, _) in some {
            if until <= self.now
                && let Ok(key) = Key::new(name)
            {
                self.settle(&key)?;
            }
        }
        let queue = self.rows.queue_after(&swept.queues)?;
        if let Some(key) = queue.as_ref().and_then(|name| Key::new(name).ok()) {
            self.rows.purge_waiters(&key, self.now)?;
            self.settle(&key)?;
        }
        swept.queues = queue.unwrap_or_default();
        Ok(())
    }
}

fn page(names: Vec<String>, next: Option<Cursor>) -> Page {
    Page { keys: names.into_iter().filter_map(|name| Key::new(name).ok()).collect(), next }
}

/// A span in nanoseconds, as the rows have it.
fn nanos(span: Duration) -> i64 {
    i64::try_from(span.as_nanos()).unwrap_or(i64::MAX)
}

fn span(nanos: i64) -> Duration {
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
}

/// The columns of a hold that admission needs.
#[derive(Clone, Debug)]
struct Held {
    owner: Owner,
    mode: Mode,
    client: ClientId,
    until: i64,
    host: String,
}

/// A hold with the columns that `look` returns.
struct Shown {
    held: Held,
    raw: u64,
    since: u64,
    value: Vec<u8>,
}

#[derive(Clone, Debug)]
struct Waiter {
    seq: i64,
    owner: Owner,
    mode: Mode,
    client: ClientId,
    /// Nanoseconds.
    term: i64,
    deadline: i64,
    host: String,
    value: Vec<u8>,
}

/// The tables: one function for each statement. Times are nanoseconds of the store's clock.
#[derive(Clone, Copy)]
pub(super) struct Batched<'a>(pub(super) &'a Connection);

type Sql<T> = rusqlite::Result<T>;

fn owner_bytes(owner: Owner) -> [u8; 16] {
    owner.id().to_be_bytes()
}

fn mode_numbers(mode: Mode) -> (i64, i64, i64) {
    match mode {
        Mode::Exclusive => (0, 0, 0),
        Mode::Shared => (1, 0, 0),
        Mode::Permits { take, of } => (2, i64::from(take), i64::from(of)),
    }
}

fn number(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn bad(column: usize) -> rusqlite::Error {
    rusqlite::Error::InvalidColumnType(column, "a value Tenure does not write".to_owned(), Type::Blob)
}

/// The mode in three columns from `first`.
fn mode(row: &Row<'_>, first: usize) -> Sql<Mode> {
    let number = |at: usize| -> Sql<u32> { row.get(at) };
    match number(first)? {
        0 => Ok(Mode::Exclusive),
        1 => Ok(Mode::Shared),
        2 => Ok(Mode::Permits { take: number(first + 1)?, of: number(first + 2)? }),
        _ => Err(bad(first)),
    }
}

fn id(row: &Row<'_>, column: usize) -> Sql<u128> {
    row.get::<_, [u8; 16]>(column).map(u128::from_be_bytes)
}

fn count(row: &Row<'_>, column: usize) -> Sql<u64> {
    u64::try_from(row.get::<_, i64>(column)?).map_err(|_| bad(column))
}

fn length(row: &Row<'_>) -> Sql<usize> {
    usize::try_from(count(row, 0)?).map_err(|_| bad(0))
}

fn held(row: &Row<'_>) -> Sql<Held> {
    Ok(Held {
        owner: Owner::from_id(id(row, 0)?),
        mode: mode(row, 1)?,
        client: ClientId(id(row, 4)?),
        until: row.get(5)?,
        host: row.get(6)?,
    })
}

impl Batched<'_> {
    /// Executes a statement. Returns how many rows it changed.
    fn run(self, sql: &str, with: impl Params) -> Sql<usize> {
        self.0.prepare_cached(sql)?.execute(with)
    }

    /// The first row of a query.
    fn one<T>(self, sql: &str, with: impl Params, read: impl FnOnce(&Row<'_>) -> Sql<T>) -> Sql<T> {
        self.0.prepare_cached(sql)?.query_row(with, read)
    }

    fn all<T>(self, sql: &str, with: impl Params, read: impl FnMut(&Row<'_>) -> Sql<T>) -> Sql<Vec<T>> {
        self.0.prepare_cached(sql)?.query_map(with, read)?.collect()
    }

    /// The largest number so far, and the boot it belongs to.
    fn state(self) -> Sql<(u64, String)> {
        self.one("SELECT raw, boot FROM state", [], |row| Ok((count(row, 0)?, row.get(1)?)))
    }

    fn set_counter(self, raw: u64) -> Sql<usize> {
        self.run("UPDATE state SET raw = ?1", [number(raw)])
    }

    fn holds(self, key: &Key) -> Sql<Vec<Held>> {
        let sql = "SELECT owner, mode, take, total, client, until, host FROM holds WHERE key = ?1";
        self.all(sql, [key.as_str()], held)
    }

    fn shown(self, key: &Key) -> Sql<Vec<Shown>> {
        let sql = "SELECT owner, mode, take, total, client, until, host, raw, since, value FROM holds WHERE key = ?1";
        self.all(sql, [key.as_str()], |row| {
            Ok(Shown { held: held(row)?, raw: count(row, 7)?, since: count(row, 8)?, value: row.get(9)? })
        })
    }

    fn add_hold(self, key: &Key, held: &Held, raw: u64, since: u64, value: &[u8]) -> Sql<usize> {
        let (mode, take, total) = mode_numbers(held.mode);
        let row = (
            key.as_str(),
            owner_bytes(held.owner),
            mode,
            take,
            total,
            held.client.0.to_be_bytes(),
            held.until,
            number(raw),
            &held.host,
            number(since),
            value,
        );
        self.run("INSERT INTO holds VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11)", row)
    }

    /// Sets the mode, value and number of a hold. The hold stays tied to the life of the same client.
    fn change_hold(self, key: &Key, owner: Owner, new: Mode, raw: u64, value: &[u8]) -> Sql<usize> {
        let (mode, take, total) = mode_numbers(new);
        let sql = "UPDATE holds SET mode = ?3, take = ?4, total = ?5, raw = ?6, value = ?7 WHERE key = ?1 AND owner = ?2";
        self.run(sql, (key.as_str(), owner_bytes(owner), mode, take, total, number(raw), value))
    }

    /// Extends a hold that has not expired, never shortens it. Returns its expiry.
    fn extend(self, key: &Key, owner: Owner, now: i64, until: i64) -> Sql<Option<i64>> {
        let sql = "UPDATE holds SET until = max(until, ?4) WHERE key = ?1 AND owner = ?2 AND until > ?3 RETURNING until";
        self.one(sql, (key.as_str(), owner_bytes(owner), now, until), |row| row.get(0)).optional()
    }

    /// Removes a hold. Returns its expiry.
    fn remove_hold(self, key: &Key, owner: Owner) -> Sql<Option<i64>> {
        let sql = "DELETE FROM holds WHERE key = ?1 AND owner = ?2 RETURNING until";
        self.one(sql, (key.as_str(), owner_bytes(owner)), |row| row.get(0)).optional()
    }

    /// Removes a hold if it is still the grant of that number.
    fn remove_grant(self, key: &Key, owner: Owner, raw: u64) -> Sql<bool> {
        let sql = "DELETE FROM holds WHERE key = ?1 AND owner = ?2 AND raw = ?3";
        Ok(self.run(sql, (key.as_str(), owner_bytes(owner), number(raw)))? > 0)
    }

    fn holds_until(self, key: &Key, owner: Owner) -> Sql<Option<i64>> {
        let sql = "SELECT until FROM holds WHERE key = ?1 AND owner = ?2";
        self.one(sql, (key.as_str(), owner_bytes(owner)), |row| row.get(0)).optional()
    }

    /// The next waiter.
    fn head(self, key: &Key) -> Sql<Option<Waiter>> {
        let sql = "SELECT seq, owner, mode, take, total, client, term, deadline, host, value FROM places
             WHERE key = ?1 ORDER BY seq LIMIT 1";
        let waiter = |row: &Row<'_>| {
            Ok(Waiter {
                seq: row.get(0)?,
                owner: Owner::from_id(id(row, 1)?),
                mode: mode(row, 2)?,
                client: ClientId(id(row, 5)?),
                term: row.get(6)?,
                deadline: row.get(7)?,
                host: row.get(8)?,
                value: row.get(9)?,
            })
        };
        self.one(sql, [key.as_str()], waiter).optional()
    }

    /// The first and the last sequence number of a queue; two zeros if it is empty.
    fn queue(self, key: &Key) -> Sql<(i64, i64)> {
        let sql = "SELECT ifnull((SELECT min(seq) FROM places WHERE key = ?1), 0),
                    ifnull((SELECT max(seq) FROM places WHERE key = ?1), 0)";
        self.one(sql, [key.as_str()], |row| Ok((row.get(0)?, row.get(1)?)))
    }

    /// The number of queue entries, expired ones included.
    fn waiting(self, key: &Key) -> Sql<usize> {
        self.one("SELECT count(*) FROM places WHERE key = ?1", [key.as_str()], length)
    }

    fn waiters(self, key: &Key, now: i64) -> Sql<Vec<Owner>> {
        let sql = "SELECT owner FROM places WHERE key = ?1 AND deadline > ?2 ORDER BY seq";
        self.all(sql, (key.as_str(), now), |row| id(row, 0).map(Owner::from_id))
    }

    /// How many unexpired entries are ahead of `seq`. In a long queue expired entries count too, to avoid scanning thousands of
    /// rows.
    fn ahead(self, key: &Key, seq: i64, now: i64) -> Sql<usize> {
        let (first, _) = self.queue(key)?;
        if seq - first > COUNTED {
            return Ok(usize::try_from(seq - first).unwrap_or(LONGEST_QUEUE).min(LONGEST_QUEUE));
        }
        let sql = "SELECT count(*) FROM places WHERE key = ?1 AND seq < ?2 AND deadline > ?3";
        self.one(sql, (key.as_str(), seq, now), length)
    }

    fn add_waiter(self, key: &Key, waiter: &Waiter) -> Sql<usize> {
        let (mode, take, total) = mode_numbers(waiter.mode);
        let row = (
            key.as_str(),
            waiter.seq,
            owner_bytes(waiter.owner),
            mode,
            take,
            total,
            waiter.client.0.to_be_bytes(),
            waiter.term,
            waiter.deadline,
            &waiter.host,
            &waiter.value,
        );
        self.run("INSERT INTO places VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11)", row)
    }

    /// Refreshes a queue entry that has not expired. Returns its sequence number.
    fn refresh_waiter(self, key: &Key, owner: Owner, now: i64, deadline: i64) -> Sql<Option<i64>> {
        let sql =
            "UPDATE places SET deadline = ?4 WHERE owner = ?2 AND key = ?1 AND deadline > ?3 RETURNING seq";
        self.one(sql, (key.as_str(), owner_bytes(owner), now, deadline), |row| row.get(0)).optional()
    }

    fn change_waiter(self, key: &Key, owner: Owner, value: &[u8]) -> Sql<usize> {
        let sql = "UPDATE places SET value = ?3 WHERE owner = ?2 AND key = ?1";
        self.run(sql, (key.as_str(), owner_bytes(owner), value))
    }

    /// Removes a queue entry. Returns its deadline.
    fn remove_waiter(self, key: &Key, owner: Owner) -> Sql<Option<i64>> {
        let sql = "DELETE FROM places WHERE owner = ?2 AND key = ?1 RETURNING deadline";
        self.one(sql, (key.as_str(), owner_bytes(owner)), |row| row.get(0)).optional()
    }

    /// Removes the expired queue entries of a key.
    fn purge_waiters(self, key: &Key, now: i64) -> Sql<usize> {
        self.run("DELETE FROM places WHERE key = ?1 AND deadline <= ?2", (key.as_str(), now))
    }

    /// Removes all rows of a client. Returns the keys that may now be handed over.
    fn remove_client(self, client: ClientId) -> Sql<Vec<Key>> {
        let client = client.0.to_be_bytes();
        let sql = "SELECT key FROM holds WHERE client = ?1 AND EXISTS (SELECT 1 FROM places WHERE places.key = holds.key)
             UNION SELECT key FROM places WHERE client = ?1";
        let names: Vec<String> = self.all(sql, [client], |row| row.get(0))?;
        self.run("DELETE FROM holds WHERE client = ?1", [client])?;
        self.run("DELETE FROM places WHERE client = ?1", [client])?;
        Ok(names.into_iter().filter_map(|name| Key::new(name).ok()).collect())
    }

    pub(super) fn has_client(self, client: ClientId) -> Sql<bool> {
        let sql = "SELECT EXISTS (SELECT 1 FROM holds WHERE client = ?1) OR EXISTS (SELECT 1 FROM places WHERE client = ?1)";
        self.one(sql, [client.0.to_be_bytes()], |row| row.get(0))
    }

    fn note(self, key: &Key) -> Sql<Option<(Vec<u8>, u64)>> {
        let sql = "SELECT record, stored FROM notes WHERE key = ?1";
        self.one(sql, [key.as_str()], |row| Ok((row.get(0)?, count(row, 1)?))).optional()
    }

    fn set_note(self, key: &Key, record: &[u8], stored: u64) -> Sql<usize> {
        self.run("INSERT OR REPLACE INTO notes VALUES (?1, ?2, ?3)", (key.as_str(), record, number(stored)))
    }

    /// Holds of keys after a name, in order: key, expiry, client.
    fn holds_after(self, after: &str, inclusive: bool, most: usize) -> Sql<Vec<(String, i64, ClientId)>> {
        let sql = match inclusive {
            true => "SELECT key, until, client FROM holds WHERE key >= ?1 ORDER BY key LIMIT ?2",
            false => "SELECT key, until, client FROM holds WHERE key > ?1 ORDER BY key LIMIT ?2",
        };
        let most = i64::try_from(most).unwrap_or(i64::MAX);
        self.all(sql, (after, most), |row| Ok((row.get(0)?, row.get(1)?, ClientId(id(row, 2)?))))
    }

    /// The first key after a name that has a queue entry.
    fn queue_after(self, after: &str) -> Sql<Option<String>> {
        let sql = "SELECT key FROM places WHERE key > ?1 ORDER BY key LIMIT 1";
        self.one(sql, [after], |row| row.get(0)).optional()
    }
}
