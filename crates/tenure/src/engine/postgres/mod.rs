//! PostgreSQL: lease rows, or locks of sessions.
//!
//! Who holds and who waits are rows; functions in the database carry out whole flights of requests, each in one call
//! and one commit. A release hands the key to the head of the queue and tells it by NOTIFY. See
//! `docs/engines/postgres.md`. With `hold=session` a hold rests on a connection instead.

mod connection;
mod options;
mod schema;
pub(super) mod session;
mod tables;

use std::sync::{Arc, Mutex};

use self::connection::Connection;
pub use self::options::{DEFAULT_REQUEST_LIMIT, Hold, Options};
use self::tables::{Ears, Speaker, Tables, Words};
pub use super::Credentials;
use super::Engine;
use super::batch::Batched;
use super::sql::options as common;
use super::sql::pool::{self, Pool};
use crate::background::Background;
use crate::error::{Error, ErrorKind, Result};
use crate::promises::{Promises, Wakes};

const ENGINE: &str = "postgres";
/// Said on each connection that is not a pooler's. What a client gave up must not go on for long in the server.
const GREETING: &str = "set default_transaction_isolation = 'read committed'; set statement_timeout = '3s'";

/// How its URLs are written.
pub(super) const URLS: &[&str] = &["postgres://[user[:password]@]host[:port]/database"];

/// Opens the database of a URL.
///
/// # Errors
/// `Invalid` for a bad URL, `Denied` if the login or a right is refused, `Unsupported` if the server is too old, the
/// tables are missing (`tenure init URL` makes them) or a pooler makes `hold=session` unsound, `Unavailable` if it
/// cannot be reached or takes no writes.
pub async fn open(url: &str, background: &Background) -> Result<Arc<dyn Engine>> {
    Postgres::options(url)?.connect(background).await
}

/// Makes the schema that the engine needs. To do it again changes nothing.
///
/// # Errors
/// As [`open`]; `Denied` if the user may not create a schema.
pub async fn init(url: &str) -> Result<()> {
    let options = Options::from_url(url).map_err(named("init"))?;
    let background = Background::threads()?;
    let run = connection::run(options.clone(), schema::script(&options.schema));
    match pool::on(background.requests(), run).await.map_err(named("init")) {
        // Whoever may use what is there need not be one who may create it.
        Err(error) if error.kind() == ErrorKind::Denied && options.connect(&background).await.is_ok() => {
            Ok(())
        }
        done => done,
    }
}

/// What [`init`] does, as SQL.
///
/// # Errors
/// `Invalid` for a bad URL.
pub fn script(url: &str) -> Result<String> {
    Ok(schema::script(&Options::from_url(url).map_err(named("init"))?.schema))
}

/// The engine, to be opened with more than a URL can say.
#[derive(Debug)]
pub struct Postgres(());

impl Postgres {
    /// How to reach a database, from a URL; more can be said before connecting.
    ///
    /// # Errors
    /// `Invalid` for a bad URL.
    pub fn options(url: &str) -> Result<Options> {
        Options::from_url(url).map_err(named("connect"))
    }
}

impl Options {
    /// Connects. Requests and renewals run where `background` says; give it to the client, too.
    ///
    /// # Errors
    /// As [`open`], without those about URLs.
    pub async fn connect(self, background: &Background) -> Result<Arc<dyn Engine>> {
        let opened = match self.hold {
            Hold::Rows => {
                let on = background.clone();
                pool::on(background.requests(), async move {
                    Ok(Arc::new(self.rows(&on).await?) as Arc<dyn Engine>)
                })
                .await
            }
            Hold::Session => session::open(self, background).await,
        };
        opened.map_err(named("connect"))
    }

    async fn rows(self, background: &Background) -> Result<Batched> {
        let channel = format!("tenure_{}", background.owner());
        let (first, is_told) = pool::on(background.renewals(), first(self.clone(), channel.clone())).await?;
        let words = Words::new(&self, if is_told { channel.clone() } else { String::new() });
        let ears = is_told.then(|| Arc::new(Ears::new(channel)));
        // Behind a pooler of transactions the next request may be another session's, which knows nothing of this one.
        let speaker = |known, first, ears| {
            let greeting = if is_told { GREETING } else { "" };
            let known = is_told.then_some(known);
            Speaker { options: self.clone(), greeting, known, first: Mutex::new(first), ears }
        };
        let (fly, limit) = (words.fly(&[], false), self.limit);
        let (requests, renewals) = match self.connections {
            1 => Pool::shared(speaker(fly, Some(first), ears.clone()), limit, background),
            _ => {
                let renews = speaker(words.renew(&[]), Some(first), ears.clone());
                let renewals = Pool::renewals(renews, limit, background);
                (Pool::requests(speaker(fly, None, None), limit, background), renewals)
            }
        };
        let tables = Arc::new(Tables { requests, renewals, words, longest_term: self.longest_term });
        // Before it is needed: to a distant server it takes longer than a short term.
        tables.renewals.open().await?;
        tables.check_version().await?;
        let rows = Batched::new(tables, &self.prefix, background);
        ears.iter().for_each(|ears| ears.tell(rows.mailboxes()));
        Ok(rows)
    }
}

/// The first connection, and whether it hears what others say: if not, a pooler stands between.
async fn first(options: Options, channel: String) -> Result<(Connection, bool)> {
    let mut first = connection::dial(&options).await?;
    first.say(&format!("listen \"{channel}\"")).await?;
    let is_told = first.hears(&mut connection::dial(&options).await?, &channel).await?;
    if !is_told {
        // If this fails, a connection of the pooler hears what nobody wants.
        let _ = tokio::time::timeout(options.limit, first.say("unlisten *")).await;
        tracing::warn!(
            "a pooler stands between this client and PostgreSQL: waiters are not told of a release, but ask; \
             connect to the server itself for quick hand-overs"
        );
    }
    Ok((first, is_told))
}

/// What it promises, unless `max_ttl` makes the longest term shorter, or a pooler stands between.
pub(super) fn promises() -> Promises {
    let exclusion = "a database clock that steps forward; a replica that is promoted, or a backup that is restored, \
                     without the last commits; commits that the server does not write to its disk \
                     (synchronous_commit or fsync off) when its machine fails; whoever changes the tables by hand";
    common::promises(ENGINE, Wakes::Push, exclusion)
}

fn named(operation: &'static str) -> impl Fn(Error) -> Error {
    move |error| error.operation(operation).engine(ENGINE)
}
