//! A real PostgreSQL server with the engine's unmodified schema.
//!
//! The routines read the time with `clock_timestamp()`, and clients recognize a restart by
//! `pg_postmaster_start_time()`. The database's search path puts functions with these names first, which read the
//! simulator's times from files.
//!
//! Each statement commits before the next one starts, so no statement ever finds a locked row. Starting a server
//! process takes longer than a hundred statements, so processes are reset and reused for later connections.

mod protocol;

use std::collections::BTreeMap;
use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::time::Duration;

use tenure::Key;
use tenure_lab::server::{Data, PostgresOptions, PostgresServer};

use self::protocol::{Backend, NOTIFICATION, SYNC, TERMINATE};
use super::plan::Plan;
use super::store::{Change, Direction, EPOCH, Entry, EntryId, Message, Role, Route, Store};

const PREPARE_ENTRIES: &str = "prepare entries as
    select key, 'holder', encode(owner, 'hex'), until from tenure.keys where owner is not null
    union all select key, 'holder', encode(owner, 'hex'), until from tenure.holds
    union all select key, 'waiter', encode(owner, 'hex'), deadline from tenure.places";
const DELETE_ROWS: &str = "delete from tenure.places; delete from tenure.holds; delete from tenure.notes;
    delete from tenure.keys; delete from tenure.tenure_rates";

/// The file from which a replaced function of the server reads its result.
struct TimeFunction(File);

impl TimeFunction {
    fn replace(server: &PostgresServer, name: &str) -> io::Result<TimeFunction> {
        let path = server.folder().join(name);
        let file = File::create(&path)?;
        // The server may run as another user.
        file.set_permissions(Permissions::from_mode(0o644))?;
        server.try_sql(&format!(
            "create function public.{name}() returns timestamptz language sql volatile as $$
                 select timestamptz 'epoch' + pg_read_file('{}')::bigint * interval '1 microsecond'
             $$",
            path.display()
        ))?;
        Ok(TimeFunction(file))
    }

    /// Sets the result, counted from the start of the run. All such times have the same number of digits.
    fn set(&self, elapsed: Duration) -> io::Result<()> {
        self.0.write_all_at((EPOCH + elapsed).as_micros().to_string().as_bytes(), 0)
    }
}

/// The server's side of a client's connection.
struct Session {
    backend: Backend,
    has_listened: bool,
}

pub(super) struct Postgres {
    /// The simulator's own connection.
    control: Backend,
    sessions: BTreeMap<usize, Session>,
    idle: Vec<Backend>,
    clock: TimeFunction,
    start_time: TimeFunction,
    now: Duration,
    is_demoted: bool,
    /// The entries after the last statement.
    entries: Vec<Entry>,
    // Declared after the connections, because fields are dropped in order.
    server: PostgresServer,
}

impl Postgres {
    pub(super) fn start() -> io::Result<Postgres> {
        let script = tenure::init_script("postgres://localhost/wire")
            .transpose()
            .expect("the engine has a schema")
            .map_err(io::Error::other)?;
        // A session stays open if the network loses its client's close, and some runs have dozens of clients.
        let options =
            PostgresOptions { extra: vec!["max_connections=1000".to_owned()], ..PostgresOptions::default() };
        let server = PostgresServer::start_with(options, &script)?;
        server
            .try_sql(&format!("alter database {} set search_path = public, pg_catalog", server.database()))?;
        let clock = TimeFunction::replace(&server, "clock_timestamp")?;
        let start_time = TimeFunction::replace(&server, "pg_postmaster_start_time")?;
        let mut postgres = Postgres {
            control: connect(&server)?,
            sessions: BTreeMap::new(),
            idle: Vec::new(),
            clock,
            start_time,
            now: Duration::ZERO,
            is_demoted: false,
            entries: Vec::new(),
            server,
        };
        postgres.control.query(PREPARE_ENTRIES)?;
        postgres.clock.set(Duration::ZERO)?;
        if postgres.control.query("select tenure.clock()")? != [[EPOCH.as_micros().to_string()]] {
            return Err(io::Error::other("the schema's routines do not use the simulator's clock"));
        }
        Ok(postgres)
    }

    /// Opens a session, and returns the reply to its login.
    fn log_in(&mut self, connection: usize) -> io::Result<Vec<u8>> {
        let mut backend = self.idle.pop().map_or_else(|| connect(&self.server), Ok)?;
        if self.is_demoted {
            backend.query("set default_transaction_read_only = on")?;
        }
        let greeting = backend.greeting.clone();
        self.sessions.insert(connection, Session { backend, has_listened: false });
        Ok(greeting)
    }

    /// Executes a request, and returns its reply. Notifications precede the reply's last message, as on the wire.
    fn forward(&mut self, connection: usize, request: &[u8]) -> io::Result<Vec<u8>> {
        let session = self.sessions.get_mut(&connection).ok_or(io::ErrorKind::NotConnected)?;
        let reply = session.backend.exchange(request)?.concat();
        if request.starts_with(b"Q") {
            let sql = String::from_utf8_lossy(request);
            session.has_listened |= sql.contains("listen");
            if sql.contains("statement_timeout") {
                // That timeout counts real time, so it would make a run depend on the machine's speed.
                session.backend.query("set statement_timeout = 0")?;
            }
        }
        Ok(reply)
    }

    /// Returns the notifications for other connections. A commit signals their processes before it is confirmed, and a
    /// process that has been signalled sends its notifications before it reports that it is ready.
    fn notifications(&mut self, sender: usize) -> io::Result<Vec<Message>> {
        let mut messages = Vec::new();
        for (connection, session) in &mut self.sessions {
            if session.has_listened && *connection != sender {
                let replies = session.backend.exchange(SYNC)?.into_iter();
                let notifications = replies.filter(|message| message[0] == NOTIFICATION);
                messages.extend(notifications.map(|bytes| Message { connection: *connection, bytes }));
            }
        }
        Ok(messages)
    }

    fn read_entries(&mut self) -> io::Result<()> {
        let read = |row: &Vec<String>| {
            let [key, role, owner, expires] = &row[..] else { return None };
            let role = if role == "holder" { Role::Holder } else { Role::Waiter };
            let id = EntryId { key: Key::new(key).ok()?, role, owner: owner.parse().ok()?, voter: 0 };
            Some(Entry { id, expires: Duration::from_micros(expires.parse().ok()?).saturating_sub(EPOCH) })
        };
        let rows = self.control.query("execute entries")?;
        let entries: Option<_> = rows.iter().map(read).collect();
        self.entries = entries.ok_or_else(|| io::Error::other(format!("invalid entries: {rows:?}")))?;
        Ok(())
    }

    fn in_every_session(&mut self, sql: &str) -> io::Result<()> {
        self.sessions.values_mut().try_for_each(|session| session.backend.query(sql).map(drop))
    }
}

fn connect(server: &PostgresServer) -> io::Result<Backend> {
    Backend::open(&server.folder().join(format!(".s.PGSQL.{}", server.address().port())), server.database())
}

impl Store for Postgres {
    fn reset(&mut self, _: &Plan, _: &[Key]) -> io::Result<()> {
        for connection in self.sessions.keys().copied().collect::<Vec<_>>() {
            self.disconnect(connection)?;
        }
        self.now = Duration::ZERO;
        self.is_demoted = false;
        self.change(0, Change::Restart(Data::Dropped)).map(drop)
    }

    fn set_time(&mut self, elapsed: Duration) {
        self.now = elapsed;
    }

    fn request_length(&self, bytes: &[u8]) -> Option<usize> {
        protocol::request_length(bytes)
    }

    fn execute(&mut self, route: Route, requests: &[Vec<u8>]) -> io::Result<Vec<Message>> {
        let connection = route.connection;
        self.clock.set(self.now)?;
        let mut messages = Vec::new();
        let mut may_have_written = false;
        for request in requests {
            if protocol::is_startup(request) {
                messages.push(Message { connection, bytes: self.log_in(connection)? });
            } else if request[0] == TERMINATE {
                self.disconnect(connection)?;
            } else {
                may_have_written |= request != SYNC;
                messages.push(Message { connection, bytes: self.forward(connection, request)? });
            }
        }
        if may_have_written {
            self.read_entries()?;
            messages.extend(self.notifications(connection)?);
        }
        Ok(messages)
    }

    fn disconnect(&mut self, connection: usize) -> io::Result<()> {
        if let Some(Session { mut backend, .. }) = self.sessions.remove(&connection) {
            backend.query("unlisten *; deallocate all; reset all")?;
            self.idle.push(backend);
        }
        Ok(())
    }

    fn change(&mut self, _: usize, change: Change) -> io::Result<Vec<Message>> {
        match change {
            Change::FlushScripts => self.in_every_session("deallocate all")?,
            Change::Restart(Data::Kept) => self.start_time.set(self.now)?,
            Change::Restart(Data::Dropped) => {
                self.start_time.set(self.now)?;
                self.control.query(DELETE_ROWS)?;
                self.entries.clear();
            }
            Change::Demote | Change::Promote => {
                self.is_demoted = change == Change::Demote;
                self.in_every_session(&format!("set default_transaction_read_only = {}", self.is_demoted))?;
            }
            _ => return Err(io::Error::other(format!("{change:?} needs a Redis Cluster"))),
        }
        Ok(Vec::new())
    }

    fn entries(&self) -> Vec<Entry> {
        self.entries.clone()
    }

    fn describe(&self, direction: Direction, bytes: &[u8]) -> String {
        protocol::describe(direction, bytes)
    }
}
