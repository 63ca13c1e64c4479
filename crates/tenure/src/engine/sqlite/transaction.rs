//! The lock protocol, expressed as operations on rows within one transaction.
//!
//! A transaction does what the memory engine does under its mutex. Before it decides on an acquire request, it
//! *settles* the key: it removes expired locks and admits the waiters that are compatible with the remaining holders.
//! Expiry times are nanoseconds on the [`StoreClock`](super::clock::StoreClock).
//!
//! The table `holds` contains the locks, `places` contains the queue entries, and `notes` contains the run records.

mod holders;
mod inspect;
mod rates;
mod records;
mod rows;
mod waiters;

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rusqlite::{OptionalExtension, Params, Row, Statement};
use rustix::io::Errno;

use self::holders::Holders;
use self::rows::{Sql, count, duration, keys, mode_numbers, nanos, number, owner_bytes, permits_of};
use super::clients::{ClientId, LocalClient};
use super::clock::wall_micros;
use super::database::Database;
use super::failure::{Step, explain_io};
use crate::base::error::{Error, ErrorKind};
use crate::base::key::{Key, Owner, Token};
use crate::base::time::handoff_ttl;
use crate::contract::{AcquireRequest, Answer, Busy, Grant, LockEntry, Mode, Released, Renewed, Wake};
use crate::engine_common::admission;

/// The maximum number of clients whose death a waiter watches for. It learns about the others at its next queue
/// refresh.
const MAX_WATCHED_CLIENTS: usize = 64;
/// The number of locks that one step of the sweep inspects.
const SWEEP_ROWS: i64 = 16;

/// A lock that was handed to a waiter, which must be notified after the commit.
pub(super) struct Handoff {
    pub(super) client: ClientId,
    pub(super) key: Key,
    pub(super) owner: Owner,
    pub(super) grant: Grant,
}

/// The work that remains after a transaction has committed.
#[derive(Default)]
pub(super) struct Effects {
    pub(super) handoffs: Vec<Handoff>,
    /// The open pipe of each client that receives a handoff.
    pub(super) pipes: HashMap<ClientId, OwnedFd>,
    /// The clients that were found dead, whose files can now be removed.
    pub(super) dead_clients: Vec<ClientId>,
}

/// The other clients whose death may admit a waiter. The list is empty if no other client blocks it.
pub(super) type Blockers = Vec<ClientId>;

/// The last keys that the sweep for expired rows has inspected.
#[derive(Default)]
pub(super) struct SweepCursor {
    holds: String,
    queues: String,
}

/// The columns of a lock or a queue entry that admission needs.
#[derive(Clone)]
struct Entry {
    owner: Owner,
    mode: Mode,
    client: ClientId,
    until: i64,
    host: String,
}

/// The holders of a key and its first waiter, after all compatible waiters have been admitted.
struct Settled {
    holders: Holders,
    head: Option<Entry>,
}

/// An open write transaction.
pub(super) struct Transaction<'a> {
    database: &'a Database,
    me: &'a LocalClient,
    now: i64,
    /// The last raw token issued in this transaction, which is written once at the commit.
    counter: Option<u64>,
    /// Caches whether other clients are dead.
    dead: HashMap<ClientId, bool>,
    effects: Effects,
    /// How many instructions SQLite has executed.
    #[cfg(test)]
    pub(super) instructions: std::cell::Cell<i32>,
}

impl Settled {
    /// Returns whether an acquire request can be granted now. `held` is its owner's current lock, which lets it pass
    /// the queue.
    fn admits(&self, request: &AcquireRequest, held: Option<&Entry>) -> bool {
        self.holders.have_room_for(request.mode, held) && (held.is_some() || self.head.is_none())
    }

    /// Rejects an acquire request whose mode cannot be combined with the mode in which the key is used.
    fn check(&self, request: &AcquireRequest) -> Result<(), Error> {
        let all = self.holders.earliest().iter().chain(&self.head).map(|entry| (entry.owner, entry.mode));
        admission::check(request.mode, admission::in_use(all, request.owner))
    }
}

impl<'a> Transaction<'a> {
    pub(super) fn new(database: &'a Database, me: &'a LocalClient, now: i64) -> Transaction<'a> {
        Transaction {
            database,
            me,
            now,
            counter: None,
            dead: HashMap::new(),
            effects: Effects::default(),
            #[cfg(test)]
            instructions: std::cell::Cell::new(0),
        }
    }

    /// Writes the token counter, once for the whole batch, and commits.
    pub(super) fn commit(self) -> Step<Effects> {
        if let Some(raw) = self.counter {
            self.run("UPDATE state SET raw = ?1", [number(raw)])?;
        }
        self.database.commit()?;
        Ok(self.effects)
    }

    /// Issues the next raw fencing token.
    fn mint(&mut self) -> Step<u64> {
        let last = match self.counter {
            Some(last) => last,
            None => {
                let state = |row: &Row<'_>| Ok((count(row, 0)?, row.get::<_, String>(1)?));
                let (last, boot) = self.one("SELECT raw, boot FROM state", [], state)?;
                if boot != *self.database.boot.0 {
                    return Err(Error::new(ErrorKind::Unsupported, "another machine uses the same file")
                        .advice("give each machine its own file, or use an engine with a server")
                        .into());
                }
                // Ignore a clock that is so far ahead that it would exhaust the token range.
                let wall = wall_micros();
                if wall < Token::RAW_END / 2 { wall.max(last) } else { last }
            }
        };
        let raw = last + 1;
        if raw >= Token::RAW_END {
            return Err(Error::new(ErrorKind::Internal, "the fencing tokens of this file are exhausted")
                .advice("use another file and other keys")
                .into());
        }
        self.counter = Some(raw);
        Ok(raw)
    }

    fn is_dead(&mut self, client: ClientId) -> bool {
        let me = self.me;
        client != me.id && *self.dead.entry(client).or_insert_with(|| me.folder.is_dead(client))
    }

    /// Removes expired rows, and hands the lock to the waiters that are compatible with the remaining holders.
    fn settle(&mut self, key: &Key) -> Step<Settled> {
        let mut holders = self.live_holders(key)?;
        while let Some((head, ttl, value)) = self.head(key)? {
            let is_live = head.until > self.now;
            if is_live && !holders.have_room_for(head.mode, None) {
                return Ok(Settled { holders, head: Some(head) });
            }
            self.remove_waiter(key, head.owner)?;
            if is_live && self.may_hand_over_to(head.client) {
                let ttl = handoff_ttl(ttl);
                let held = Entry { until: self.after(ttl), ..head };
                let grant = Grant::found(self.add_hold(key, &held, &value)?, ttl);
                self.effects.handoffs.push(Handoff {
                    client: held.client,
                    key: key.clone(),
                    owner: held.owner,
                    grant,
                });
                holders.add(held);
            }
        }
        Ok(Settled { holders, head: None })
    }

    /// Like [`settle`](Transaction::settle), but also removes dead holders. The check costs system calls, so only
    /// blocked requests use it.
    fn settle_without_dead_holders(&mut self, key: &Key) -> Step<Settled> {
        loop {
            let settled = self.settle(key)?;
            let mut dead = self.clients_of(key, &settled.holders, usize::MAX)?;
            dead.retain(|client| self.is_dead(*client));
            if dead.is_empty() {
                return Ok(settled);
            }
            for client in dead {
                self.remove_dead_client(client)?;
            }
        }
    }

    /// Returns whether a waiter's client is still running, and opens its pipe if it is.
    fn may_hand_over_to(&mut self, client: ClientId) -> bool {
        if self.is_dead(client) {
            return false;
        }
        if client != self.me.id && !self.effects.pipes.contains_key(&client) {
            match self.me.folder.open_pipe(client) {
                Ok(pipe) => {
                    self.effects.pipes.insert(client, pipe);
                }
                // The pipe has no reader, so its process has ended.
                Err(Errno::NXIO) => return false,
                // The waiter cannot be notified, and learns of the grant at its next queue refresh.
                Err(_) => {}
            }
        }
        true
    }

    /// Removes all rows of a dead client, and hands its locks to their waiters.
    fn remove_dead_client(&mut self, client: ClientId) -> Step<()> {
        let id = [client.0.to_be_bytes()];
        let sql = "SELECT key FROM holds WHERE client = ?1 AND EXISTS (SELECT 1 FROM places WHERE places.key = holds.key)
             UNION SELECT key FROM places WHERE client = ?1";
        let names: Vec<String> = self.all(sql, id, |row| row.get(0))?;
        self.remove_holds_of(client)?;
        self.run("DELETE FROM places WHERE client = ?1", id)?;
        for key in keys(names) {
            self.set_full_until(&key, None)?;
            self.settle(&key)?;
        }
        self.effects.dead_clients.push(client);
        Ok(())
    }

    /// Removes all rows of a client if it is dead.
    pub(super) fn remove_client_if_dead(&mut self, client: ClientId) -> Step<()> {
        if self.me.folder.is_dead(client) {
            self.dead.insert(client, true);
            self.remove_dead_client(client)?;
        }
        Ok(())
    }

    /// Handles an acquire request. `listen` prepares this client for notifications, and is called only if it must wait.
    pub(super) fn acquire(
        &mut self,
        request: &AcquireRequest,
        listen: impl FnOnce() -> io::Result<()>,
    ) -> Step<(Answer, Blockers)> {
        let mut settled = self.settle(&request.key)?;
        let mut held = self.hold_of(&request.key, &settled.holders, request.owner)?;
        if !settled.admits(request, held.as_ref()) || settled.check(request).is_err() {
            settled = self.settle_without_dead_holders(&request.key)?;
            held = self.hold_of(&request.key, &settled.holders, request.owner)?;
        }
        settled.check(request)?;
        if settled.admits(request, held.as_ref()) {
            let grant = match held {
                Some(held) => self.acquire_again(request, &held)?,
                None => self.grant(request)?,
            };
            return Ok((Answer::Granted(grant), Vec::new()));
        }
        if request.join && held.is_none() {
            let what = "cannot create the notification pipe next to";
            listen().map_err(|error| explain_io(error, what, &self.database.path))?;
        }
        let ahead = match held {
            Some(_) => None,
            None => self.wait(request, settled.head.is_some())?,
        };
        let (busy, blockers) = self.busy(&request.key, &settled.holders, ahead, request.ttl)?;
        Ok((Answer::Busy(busy), blockers))
    }

    /// Handles a request that only the current holder may make. Returns `None` if the owner does not hold the key, or
    /// if the new mode does not fit beside the other holders.
    pub(super) fn update_lock(&mut self, request: &AcquireRequest) -> Step<Option<Grant>> {
        let settled = self.settle_without_dead_holders(&request.key)?;
        let Some(held) = self.hold_of(&request.key, &settled.holders, request.owner)? else {
            return Ok(None);
        };
        settled.check(request)?;
        settled.admits(request, Some(&held)).then(|| self.acquire_again(request, &held)).transpose()
    }

    fn grant(&mut self, request: &AcquireRequest) -> Step<Grant> {
        let held = Entry {
            owner: request.owner,
            mode: request.mode,
            client: self.me.id,
            until: self.after(request.ttl),
            host: self.me.host.clone(),
        };
        let raw = self.add_hold(&request.key, &held, &request.value)?;
        Ok(Grant::new(raw, request.ttl))
    }

    /// Handles an acquire request from a current holder, which gets a new value and a new token but keeps its expiry.
    /// If the mode differs, the lock is converted atomically.
    fn acquire_again(&mut self, request: &AcquireRequest, held: &Entry) -> Step<Grant> {
        let raw = self.mint()?;
        let (mode, take, total) = mode_numbers(request.mode);
        // The column `client` is unchanged, so the lock stays tied to the same process.
        let sql = "UPDATE holds SET mode = ?3, take = ?4, total = ?5, raw = ?6, value = ?7 WHERE key = ?1 AND owner = ?2";
        self.run(
            sql,
            (
                request.key.as_str(),
                owner_bytes(request.owner),
                mode,
                take,
                total,
                number(raw),
                &request.value,
            ),
        )?;
        self.adjust_sum(&request.key, take - permits_of(held.mode))?;
        // A downgrade, or a smaller number of permits, may admit waiters.
        self.settle(&request.key)?;
        Ok(Grant::found(raw, duration(held.until - self.now)))
    }

    fn after(&self, duration: Duration) -> i64 {
        self.now.saturating_add(nanos(duration))
    }

    fn busy(
        &self,
        key: &Key,
        holders: &Holders,
        ahead: Option<usize>,
        ttl: Duration,
    ) -> Sql<(Busy, Blockers)> {
        let first = holders.earliest().first();
        let ask_within = admission::ask_within(ahead, first.map(|held| duration(held.until - self.now)), ttl);
        let mut blockers = self.clients_of(key, holders, MAX_WATCHED_CLIENTS)?;
        blockers.retain(|client| *client != self.me.id);
        let holder = first.map(|held| held.host.clone());
        Ok((Busy { ahead, wake: Wake::never(), ask_within, holder }, blockers))
    }

    pub(super) fn renew(&mut self, lock_entry: &LockEntry, lifetime: Duration) -> Step<(Renewed, Blockers)> {
        let key = &lock_entry.key;
        let owner = lock_entry.owner;
        if let Some(left) = self.extend(key, owner, lifetime)? {
            return Ok((Renewed::Kept(left), Vec::new()));
        }
        let Some(seq) = self.refresh_waiter(key, owner, lock_entry.term)? else {
            return Ok((Renewed::Lost, Vec::new()));
        };
        let settled = self.settle_without_dead_holders(key)?;
        if let Some(left) = self.extend(key, owner, lifetime)? {
            return Ok((Renewed::Kept(left), Vec::new()));
        }
        let ahead = self.ahead(key, seq)?;
        let (busy, blockers) = self.busy(key, &settled.holders, Some(ahead), lock_entry.term)?;
        Ok((Renewed::Waiting(busy), blockers))
    }

    pub(super) fn release(&mut self, lock_entry: &LockEntry) -> Step<Released> {
        let key = &lock_entry.key;
        let owner = lock_entry.owner;
        // The common case takes one statement, because it affects no sum of permits.
        let sql = "DELETE FROM holds WHERE key = ?1 AND owner = ?2 AND until > ?3 AND take = 0";
        let released = if self.run(sql, (key.as_str(), owner_bytes(owner), self.now))? > 0 {
            true
        } else if let Some(held) = self.read_hold(key, owner)? {
            self.remove_hold(key, &held)?;
            held.until > self.now
        } else {
            self.set_full_until(key, None)?;
            self.remove_waiter(key, owner)?.is_some_and(|until| until > self.now)
        };
        self.hand_to_next_waiter(key)?;
        Ok(if released { Released::Released } else { Released::WasLost })
    }

    /// Releases a grant that its waiter never received, unless the owner has obtained a newer grant since.
    pub(super) fn release_unwanted(&mut self, key: &Key, owner: Owner, raw: u64) -> Step<()> {
        let sql = "DELETE FROM holds WHERE key = ?1 AND owner = ?2 AND raw = ?3 RETURNING take";
        if let Some(take) = self.integer(sql, (key.as_str(), owner_bytes(owner), number(raw)))? {
            self.adjust_sum(key, -take)?;
            self.hand_to_next_waiter(key)?;
        }
        Ok(())
    }

    fn hand_to_next_waiter(&mut self, key: &Key) -> Step<()> {
        if self.head(key)?.is_some() {
            self.settle(key)?;
        }
        Ok(())
    }

    /// Removes a few expired locks and queue entries, so that keys that are never used again do not accumulate.
    pub(super) fn sweep(&mut self, sweep_cursor: &mut SweepCursor) -> Step<()> {
        let sql = "SELECT key, until FROM holds WHERE key > ?1 ORDER BY key LIMIT ?2";
        let rows: Vec<(String, i64)> =
            self.all(sql, (&sweep_cursor.holds, SWEEP_ROWS), |row| row.try_into())?;
        sweep_cursor.holds = rows.last().map(|(name, _)| name.clone()).unwrap_or_default();
        for key in keys(rows.into_iter().filter(|(_, until)| *until <= self.now).map(|(name, _)| name)) {
            self.settle(&key)?;
        }
        let sql = "SELECT key FROM places WHERE key > ?1 ORDER BY key LIMIT 1";
        let queue: Option<String> = self.one(sql, [&sweep_cursor.queues], |row| row.get(0)).optional()?;
        if let Some(key) = queue.as_ref().and_then(|name| Key::new(name).ok()) {
            self.purge_waiters(&key)?;
            self.settle(&key)?;
        }
        sweep_cursor.queues = queue.unwrap_or_default();
        Ok(())
    }

    /// Inserts a lock, and returns its new raw token.
    fn add_hold(&mut self, key: &Key, held: &Entry, value: &[u8]) -> Step<u64> {
        let raw = self.mint()?;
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
            number(wall_micros() / 1000),
            value,
        );
        self.run("INSERT INTO holds VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11)", row)?;
        self.adjust_sum(key, take)?;
        Ok(raw)
    }

    /// Extends an unexpired lock, and returns its remaining time. It never shortens a lock.
    fn extend(&self, key: &Key, owner: Owner, lifetime: Duration) -> Sql<Option<Duration>> {
        let extended = self.after(lifetime);
        // Two statements avoid `RETURNING`, which costs a temporary table. The first one usually suffices.
        let sql = "UPDATE holds SET until = ?4 WHERE key = ?1 AND owner = ?2 AND until > ?3 AND until <= ?4";
        let until = if self.run(sql, (key.as_str(), owner_bytes(owner), self.now, extended))? > 0 {
            Some(extended)
        } else {
            let sql = "SELECT until FROM holds WHERE key = ?1 AND owner = ?2 AND until > ?3";
            self.integer(sql, (key.as_str(), owner_bytes(owner), self.now))?
        };
        Ok(until.map(|until| duration(until - self.now)))
    }

    fn with_statement<T>(&self, sql: &str, work: impl FnOnce(&mut Statement<'_>) -> Sql<T>) -> Sql<T> {
        let mut statement = self.database.connection.prepare_cached(sql)?;
        let result = work(&mut statement);
        #[cfg(test)]
        self.instructions
            .set(self.instructions.get() + statement.reset_status(rusqlite::StatementStatus::VmStep));
        result
    }

    /// Executes a statement, and returns the number of changed rows.
    fn run(&self, sql: &str, params: impl Params) -> Sql<usize> {
        self.with_statement(sql, |statement| statement.execute(params))
    }

    /// Reads the first row of a query.
    fn one<T>(&self, sql: &str, params: impl Params, read: impl FnOnce(&Row<'_>) -> Sql<T>) -> Sql<T> {
        self.with_statement(sql, |statement| statement.query_row(params, read))
    }

    fn integer(&self, sql: &str, params: impl Params) -> Sql<Option<i64>> {
        self.one(sql, params, |row| row.get(0)).optional()
    }

    fn all<T>(&self, sql: &str, params: impl Params, read: impl FnMut(&Row<'_>) -> Sql<T>) -> Sql<Vec<T>> {
        self.with_statement(sql, |statement| statement.query_map(params, read)?.collect())
    }
}
