//! The client of a [`CellServer`](super::CellServer).
//!
//! Like an HTTP/1 client, it keeps a pool of connections, each of which carries one request at a time. A request and
//! its reply are one line each, in which `-` stands for a missing value.
//!
//! | Request | Reply |
//! | --- | --- |
//! | `GET name` | `seconds version body`, or `seconds -` |
//! | `PUT name version body` | `seconds version`, or `- -` |
//! | `LIST after` | `next name…` |
//! | `DELETE name version` | `true` or `false` |

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use tenure::engine::cas::{CasEngine, Cell, CellStore, Profile, Reading, StoreUrl, Version, Write, Written};
use tenure::engine::{Cursor, Engine};
use tenure::internals::unpoisoned::Mutex;
use tenure::{Background, Error, ErrorKind, Result};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

pub(super) const MISSING: &str = "-";
const URLS: &[&str] = &["cells+tcp://ADDRESS"];

type Connection = BufReader<TcpStream>;

#[derive(Debug)]
struct RemoteStore {
    address: SocketAddr,
    idle: Mutex<Vec<Connection>>,
}

/// Empties the pool if a request fails or is dropped, because the other connections are probably dead too.
struct Unanswered<'a>(&'a RemoteStore);

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        self.0.idle().clear();
    }
}

impl RemoteStore {
    fn idle(&self) -> MutexGuard<'_, Vec<Connection>> {
        self.idle.lock()
    }

    async fn connection(&self) -> io::Result<Connection> {
        let pooled = self.idle().pop();
        if let Some(connection) = pooled {
            return Ok(connection);
        }
        let stream = TcpStream::connect(self.address).await?;
        stream.set_nodelay(true)?;
        Ok(BufReader::new(stream))
    }

    async fn ask(&self, request: String) -> Result<String> {
        let unavailable =
            |error| Error::new(ErrorKind::Unavailable, "the connection failed").source_error(error);
        let mut connection = self.connection().await.map_err(unavailable)?;
        let unanswered = Unanswered(self);
        let reply = exchange(&mut connection, request).await.map_err(|error| unavailable(error).maybe())?;
        std::mem::forget(unanswered);
        self.idle().push(connection);
        Ok(reply)
    }
}

async fn exchange(connection: &mut Connection, request: String) -> io::Result<String> {
    connection.write_all((request + "\n").as_bytes()).await?;
    let mut reply = String::new();
    connection.read_line(&mut reply).await?;
    if reply.pop() != Some('\n') {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(reply)
}

pub(super) fn version_text(version: Option<&Version>) -> String {
    version.map_or(MISSING.into(), |version| String::from_utf8_lossy(version.as_bytes())).into_owned()
}

pub(super) fn unless_missing(word: &str) -> Option<&str> {
    (word != MISSING).then_some(word)
}

fn seconds(word: &str) -> Duration {
    Duration::from_secs(word.parse().expect("the server sends its time"))
}

#[async_trait]
impl CellStore for RemoteStore {
    fn profile(&self) -> Profile {
        profile()
    }

    async fn read(&self, name: &str) -> Result<Reading> {
        let reply = self.ask(format!("GET {name}")).await?;
        let (time, cell) = reply.split_once(' ').expect("a reply has two words");
        let cell =
            cell.split_once(' ').map(|(version, body)| Cell::new(Version::new(version), Some(body.into())));
        Ok(Reading::new(cell, seconds(time)))
    }

    async fn write(&self, write: &Write) -> Result<Written> {
        let expected = version_text(write.expected.as_ref());
        let reply = self.ask(format!("PUT {} {expected} {}", write.name, write.body)).await?;
        let (time, version) = reply.split_once(' ').expect("a reply has two words");
        Ok(match unless_missing(version) {
            Some(version) => Written::Done { version: Version::new(version), time: Some(seconds(time)) },
            None => Written::Rejected { pause: Duration::ZERO },
        })
    }

    async fn list(&self, after: Option<Cursor>) -> Result<(Vec<String>, Option<Cursor>)> {
        let reply = self.ask(format!("LIST {}", after.as_ref().map_or(MISSING, |cursor| &cursor.0))).await?;
        let mut words = reply.split_whitespace();
        let next = words.next().and_then(unless_missing).map(|name| Cursor(name.to_owned()));
        Ok((words.map(str::to_owned).collect(), next))
    }

    async fn remove(&self, name: &str, version: &Version) -> Result<bool> {
        Ok(self.ask(format!("DELETE {name} {}", version_text(Some(version)))).await? == "true")
    }
}

pub(super) fn profile() -> Profile {
    let mut profile = super::memory::profile();
    profile.name = "cells-tcp";
    profile
}

pub(super) async fn open(url: &str, background: &Background) -> Result<Arc<dyn Engine>> {
    let url = StoreUrl::parse(url, &[])?;
    let address =
        url.address().parse().map_err(|_| Error::new(ErrorKind::Invalid, "the URL has no address"))?;
    let store = RemoteStore { address, idle: Mutex::default() };
    Ok(Arc::new(CasEngine::new(store, url.options()?, background)?))
}

pub(super) fn register() -> Result<()> {
    tenure::engine::register(
        URLS,
        || profile().guarantees(),
        |url, background| Box::pin(open(url, background)),
    )
}
