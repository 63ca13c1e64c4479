//! Lease rows: what is asked of the functions of a schema, and the connections that carry it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::StreamExt as _;
use futures_util::future::join;
use tokio::task::AbortHandle;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{AsyncMessage, Client, Row, Statement};

use super::connection::{Connection, dial, driven, failure, is_not_acquired};
use super::options::Options;
use super::schema::quoted;
use crate::engine::batch::{Ask, Capacity, Database, Kept, Said, Seen};
use crate::engine::mailboxes::Mailboxes;
use crate::engine::sql::codec::{self, PAGE, Question, micros, nonsense, owner_bytes};
use crate::engine::sql::pool::{Driver, Pool, Refusal};
use crate::engine::{Cursor, Mode, Page, Record, Stake};
use crate::error::{Error, ErrorKind, Result};
use crate::key::Key;
use crate::promises::{Promises, Wakes};

/// The version of the schema.
const VERSION: i64 = 1;
/// Connections for flights.
const LANES: usize = 3;
/// The most questions in one flight.
const MOST: usize = 128;

/// The tables of one schema.
#[derive(Debug)]
pub(super) struct Tables {
    pub(super) requests: Pool<Speaker>,
    /// Apart, so that claims that wait cannot hold renewals up.
    pub(super) renewals: Pool<Speaker>,
    pub(super) words: Words,
    pub(super) longest_term: Duration,
}

impl Tables {
    async fn call(&self, call: Call) -> Result<Vec<Row>> {
        Ok(self.requests.call(call, true).await?)
    }

    pub(super) async fn check_version(&self) -> Result<()> {
        let found = codec::only(&self.call(self.words.call("select version from @.meta", vec![])).await?)?;
        if found == VERSION {
            return Ok(());
        }
        let what = format!("the schema has version {found}, and this Tenure knows version {VERSION}");
        Err(Error::new(ErrorKind::Unsupported, what)
            .advice("use the Tenure that made it, or one that is newer"))
    }
}

#[async_trait]
impl Database for Tables {
    fn promises(&self) -> Promises {
        let wakes = if self.words.channel.is_empty() { Wakes::Poll } else { Wakes::Push };
        Promises { longest_term: self.longest_term, wakes, ..super::promises() }
    }

    fn capacity(&self) -> Capacity {
        let limit = self.requests.limit();
        Capacity { limit, flights: LANES, requests: MOST, of_a_key: 1, ends_with_a_claim: false }
    }

    async fn fly(&self, asks: &[Ask], alone: bool) -> Result<Vec<Said>> {
        match self.requests.call(self.words.fly(asks, alone), alone).await {
            Ok(rows) => codec::said(&rows, asks, mode_in_use),
            Err(refusal) => codec::refused(refusal, asks, alone),
        }
    }

    async fn renew(&self, stakes: &[Stake]) -> Result<Vec<Kept>> {
        let wait = stakes.iter().map(|stake| stake.term / 10).min().unwrap_or_default();
        let rows = self.renewals.call_within(self.words.renew(stakes), false, wait).await?;
        codec::kept(&rows, stakes.len())
    }

    async fn note(&self, stake: &Stake, record: &Record) -> Result<bool> {
        let values = vec![
            value(self.words.name(&stake.key), Type::TEXT),
            value(owner_bytes(stake.owner), Type::BYTEA),
            value(record.0.clone(), Type::BYTEA),
        ];
        let rows = self.call(self.words.call("select @.note($1,$2,$3)", values)).await?;
        Ok(codec::only(&rows)? != 0)
    }

    async fn look(&self, key: &Key) -> Result<Seen> {
        let name = self.words.name(key);
        let tables = ["keys", "holds", "places", "notes"];
        let physical = tables.map(|table| format!("{}.{table}.key = {name}", self.words.schema));
        let call = self.words.call("select * from @.look($1)", vec![value(name, Type::TEXT)]);
        codec::seen(&self.call(call).await?, physical.into())
    }

    async fn list(&self, starts_with: &str, after: Option<&Cursor>) -> Result<Page> {
        let prefix = &self.words.prefix;
        let values = vec![
            value(format!("{prefix}{starts_with}"), Type::TEXT),
            value(after.map(|after| format!("{prefix}{}", after.0)).unwrap_or_default(), Type::TEXT),
            value(i32::from(PAGE) + 1, Type::INT4),
        ];
        codec::page(&self.call(self.words.call("select * from @.list($1,$2,$3)", values)).await?, prefix)
    }

    async fn time(&self) -> Result<Duration> {
        Ok(codec::span(codec::only(&self.call(self.words.call("select @.clock()", Vec::new())).await?)?))
    }
}

/// The mode that a key is used in: `exclusive`, `shared` or `permits N`.
fn mode_in_use(row: &Row) -> Result<Mode> {
    use codec::Columns as _;
    let used = row.text(6)?.unwrap_or_default();
    match used.strip_prefix("permits ").map(str::parse) {
        Some(Ok(of)) => Ok(Mode::Permits { take: 1, of }),
        Some(Err(_)) => Err(nonsense("a total that is no number")),
        None if used == "shared" => Ok(Mode::Shared),
        None => Ok(Mode::Exclusive),
    }
}

/// What statements are made of.
#[derive(Debug)]
pub(super) struct Words {
    /// As SQL writes it.
    schema: String,
    /// What is before every key.
    prefix: String,
    /// Where this client listens; empty where it does not.
    channel: String,
    host: String,
}

impl Words {
    pub(super) fn new(options: &Options, channel: String) -> Words {
        let (schema, prefix) = (quoted(&options.schema), options.prefix.clone());
        Words { schema, prefix, channel, host: crate::engine::host() }
    }

    /// The name of a key in the tables.
    fn name(&self, key: &Key) -> String {
        format!("{}{key}", self.prefix)
    }

    /// A call of a function; `@` stands for the schema.
    fn call(&self, text: &str, values: Vec<Value>) -> Call {
        Call { sql: text.replace('@', &self.schema), values }
    }

    /// One flight.
    pub(super) fn fly(&self, asks: &[Ask], alone: bool) -> Call {
        // More permits than that are as good as none: the total is compared as it is sent.
        let count = |count: u32| i32::try_from(count).unwrap_or(i32::MAX);
        let asks: Vec<Question<'_>> = asks.iter().map(Question::from).collect();
        let values = vec![
            value(alone, Type::BOOL),
            value(self.channel.clone(), Type::TEXT),
            value(self.host.clone(), Type::TEXT),
            array(&asks, |ask| ask.kind, Type::INT2_ARRAY),
            array(&asks, |ask| self.name(ask.key), Type::TEXT_ARRAY),
            array(&asks, |ask| owner_bytes(ask.owner), Type::BYTEA_ARRAY),
            array(&asks, |ask| ask.mode, Type::INT2_ARRAY),
            array(&asks, |ask| count(ask.take), Type::INT4_ARRAY),
            array(&asks, |ask| count(ask.total), Type::INT4_ARRAY),
            array(&asks, |ask| ask.term, Type::INT8_ARRAY),
            array(&asks, |ask| ask.value.to_vec(), Type::BYTEA_ARRAY),
            array(&asks, |ask| ask.joins, Type::BOOL_ARRAY),
        ];
        self.call("select * from @.fly($1,$2,$3,$4,$5,$6,$7,$8,$9,$10,$11,$12)", values)
    }

    /// One flight of renewals.
    pub(super) fn renew(&self, stakes: &[Stake]) -> Call {
        let values = vec![
            value(self.channel.clone(), Type::TEXT),
            array(stakes, |stake| self.name(&stake.key), Type::TEXT_ARRAY),
            array(stakes, |stake| owner_bytes(stake.owner), Type::BYTEA_ARRAY),
            array(stakes, |stake| micros(stake.term), Type::INT8_ARRAY),
        ];
        self.call("select * from @.renew($1,$2,$3,$4)", values)
    }
}

/// One value of a request, and its type.
type Value = (Box<dyn ToSql + Sync + Send>, Type);

fn value(value: impl ToSql + Sync + Send + 'static, kind: Type) -> Value {
    (Box::new(value), kind)
}

fn array<T, V: ToSql + Sync + Send + 'static>(those: &[T], one: impl Fn(&T) -> V, kind: Type) -> Value {
    value(those.iter().map(one).collect::<Vec<V>>(), kind)
}

/// A statement with its values.
pub(super) struct Call {
    sql: String,
    values: Vec<Value>,
}

impl Call {
    fn types(&self) -> Vec<Type> {
        self.values.iter().map(|(_, kind)| kind.clone()).collect()
    }
}

/// Speaks with the functions of a schema.
pub(super) struct Speaker {
    pub(super) options: Options,
    /// Said on each new connection; nothing where a pooler gives it to somebody else next.
    pub(super) greeting: &'static str,
    /// What is asked most. Known to the server by each new connection, unless a pooler may give that away.
    pub(super) known: Option<Call>,
    /// A connection that was made before.
    pub(super) first: Mutex<Option<Connection>>,
    /// What its connections hear; nothing behind a pooler.
    pub(super) ears: Option<Arc<Ears>>,
}

/// A connection that moves by itself.
pub(super) struct Pooled {
    client: Arc<Client>,
    /// What the server has parsed and planned already.
    known: Option<(String, Statement)>,
    ear: Option<Arc<Ear>>,
    moves: AbortHandle,
}

impl Drop for Pooled {
    fn drop(&mut self) {
        self.moves.abort();
    }
}

/// Where a client is told that keys were handed over: on one of its connections, whichever that is, since a message that came
/// twice would be taken for another one. What is told while none listens is found out by the next refresh of a place.
pub(super) struct Ears {
    channel: String,
    /// Whether one listens.
    is_taken: AtomicBool,
    mailboxes: OnceLock<Arc<Mailboxes>>,
}

impl Ears {
    pub(super) fn new(channel: String) -> Ears {
        Ears { channel, is_taken: AtomicBool::new(false), mailboxes: OnceLock::new() }
    }

    /// Whom to tell.
    pub(super) fn tell(&self, mailboxes: Arc<Mailboxes>) {
        let _ = self.mailboxes.set(mailboxes);
    }
}

/// One connection's part in it.
struct Ear {
    ears: Arc<Ears>,
    listens: AtomicBool,
}

impl Ear {
    /// What to say if it is this connection that has to listen from now on.
    fn takes(&self) -> Option<String> {
        if self.ears.is_taken.swap(true, Ordering::SeqCst) {
            return None;
        }
        self.listens.store(true, Ordering::SeqCst);
        Some(format!("listen \"{}\"", self.ears.channel))
    }

    /// It hears nothing any more: another one has to, and all who wait ask meanwhile.
    fn leaves(&self) {
        if self.listens.swap(false, Ordering::SeqCst) {
            self.ears.is_taken.store(false, Ordering::SeqCst);
            self.ears.mailboxes.get().into_iter().for_each(|mailboxes| mailboxes.ask_all());
        }
    }

    fn hears(&self, message: &AsyncMessage) {
        if let (AsyncMessage::Notification(message), Some(mailboxes)) = (message, self.ears.mailboxes.get()) {
            mailboxes.deliver(message.payload().as_bytes(), 0);
        }
    }
}

/// A connection that is there as long as this.
struct Hearing(Option<Arc<Ear>>);

impl Drop for Hearing {
    fn drop(&mut self) {
        self.0.iter().for_each(|ear| ear.leaves());
    }
}

#[async_trait]
impl Driver for Speaker {
    type Connection = Pooled;
    type Call = Call;
    type Row = Row;

    /// Its end is known at once, unless the connection is cut.
    const DOUBTFUL: Duration = Duration::from_secs(1);

    fn place(&self) -> String {
        self.options.place()
    }

    async fn connect(&self) -> Result<Pooled> {
        let made = self.first.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Connection { client, mut messages } = match made {
            Some(made) => made,
            None => dial(&self.options).await?,
        };
        let new_ear =
            |ears: &Arc<Ears>| Arc::new(Ear { ears: ears.clone(), listens: AtomicBool::new(false) });
        let ear = self.ears.as_ref().map(new_ear);
        let hearing = Hearing(ear.clone());
        let listen = ear.as_ref().and_then(|ear| ear.takes());
        let greeting: Vec<&str> = [self.greeting, listen.as_deref().unwrap_or_default()]
            .into_iter()
            .filter(|text| !text.is_empty())
            .collect();
        let introduce = async {
            let greeting = async {
                match greeting.is_empty() {
                    true => Ok(()),
                    false => client.batch_execute(&greeting.join("; ")).await,
                }
            };
            let known = async {
                let call = self.known.as_ref()?;
                // Where there is no such function yet, it is whoever asks for it who is told.
                let statement = client.prepare_typed(&call.sql, &call.types()).await;
                Some((call.sql.clone(), statement.ok()?))
            };
            // They travel together: the server may be far away.
            let (greeted, known) = join(greeting, known).await;
            greeted.map_err(|error| failure(&error))?;
            Ok(known)
        };
        let known = driven(&mut messages, introduce).await?;
        let moves = tokio::spawn(async move {
            while let Some(Ok(message)) = messages.next().await {
                hearing.0.iter().for_each(|ear| ear.hears(&message));
            }
        });
        Ok(Pooled { client, known, ear, moves: moves.abort_handle() })
    }

    async fn lives(&self, pooled: &mut Pooled, asks: bool) -> bool {
        !pooled.client.is_closed() && (!asks || pooled.client.check_connection().await.is_ok())
    }

    async fn ask(&self, mut pooled: Pooled, call: &Call) -> (Option<Pooled>, Result<Vec<Row>, Refusal>) {
        // The one that listened is gone, perhaps.
        if let Some((ear, listen)) = pooled.ear.as_ref().and_then(|ear| Some((ear, ear.takes()?)))
            && pooled.client.batch_execute(&listen).await.is_err()
        {
            ear.leaves();
        }
        let values = || call.values.iter().map(|(value, _)| &**value as &(dyn ToSql + Sync));
        let answer = match pooled.known.as_ref().filter(|(sql, _)| *sql == call.sql) {
            Some((_, statement)) => {
                let plain: Vec<_> = values().collect();
                match pooled.client.query(statement, &plain).await {
                    Err(error) if is_forgotten(&error) => {
                        // The long way works.
                        pooled.known = None;
                        return (Some(pooled), Err(Refusal::Again(failure(&error))));
                    }
                    answer => answer,
                }
            }
            None => {
                let typed: Vec<_> = values().zip(call.types()).collect();
                pooled.client.query_typed(&call.sql, &typed).await
            }
        };
        // Another server takes writes now.
        let is_over =
            matches!(&answer, Err(error) if error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION));
        let answer = answer.map_err(|error| match is_not_acquired(&error) {
            true => Refusal::NotAcquired(failure(&error)),
            false => Refusal::Failed(failure(&error)),
        });
        ((!is_over && !pooled.client.is_closed()).then_some(pooled), answer)
    }
}

/// Whether the server does not know a statement any more, or as another one: somebody reset the session, or made the
/// schema anew.
fn is_forgotten(error: &tokio_postgres::Error) -> bool {
    let codes = [SqlState::INVALID_SQL_STATEMENT_NAME, SqlState::FEATURE_NOT_SUPPORTED];
    error.code().is_some_and(|code| codes.contains(code))
}
