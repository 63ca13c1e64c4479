//! The baselines of Redis: the conventional `SET NX PX` lock, and the latency of a published message.

use std::time::Duration;

use tenure::internals::{Url, dial};
use tenure_lab::raw::resp;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::Result;
use super::load::{Load, closed_loop, delivery_time};
use crate::args::engine_url::{parse_without_tls, with_parameter};

const COMPARE_AND_DELETE: &str =
    "if redis.call('GET',KEYS[1])==ARGV[1] then return redis.call('DEL',KEYS[1]) else return 0 end";
const PORT: u16 = 6379;
const TIMEOUT: Duration = Duration::from_secs(5);
/// The interval of a polling client.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A Redis server, accessed without Tenure.
#[derive(Clone)]
pub(super) struct Server {
    /// The URL may contain a password, so use it only to connect.
    pub(super) url: String,
    address: (String, u16),
    /// The prefix of all Redis keys of this benchmark, including auxiliary keys and the token counter.
    pub(super) prefix: String,
}

impl Server {
    /// Returns `None` unless the URL names one Redis server over plain TCP. The engine's URL gets the benchmark's
    /// prefix, so that its auxiliary keys can be removed too.
    pub(super) fn of(text: &str, namespace: &str) -> Option<Server> {
        let url = parse_without_tls(text).filter(|url| url.scheme == "redis")?;
        let address = url.servers(PORT).ok()?.remove(0);
        let prefix = format!("{}{namespace}", url.parameter("prefix").unwrap_or_default());
        Some(Server { url: with_parameter(text, "prefix", &prefix), address, prefix })
    }

    /// Opens an authenticated connection.
    async fn open(&self) -> Result<Connection> {
        let stream = timeout(TIMEOUT, dial(&self.address.0, self.address.1)).await??;
        let mut connection = Connection { stream, received: Vec::with_capacity(1 << 16) };
        let url = Url::read(&self.url)?;
        if let Some(password) = &url.password {
            let words: &[&str] =
                if url.user.is_empty() { &["AUTH", password] } else { &["AUTH", &url.user, password] };
            connection.ask(words).await?;
        }
        let database = url.parameter("db").unwrap_or(url.path.trim_matches('/'));
        if !database.is_empty() {
            connection.ask(&["SELECT", database]).await?;
        }
        Ok(connection)
    }

    /// A field of `INFO`.
    pub(super) async fn info(&self, section: &str, field: &str) -> Result<String> {
        let mut connection = self.open().await?;
        let text = String::from_utf8_lossy(connection.ask(&["INFO", section]).await?).into_owned();
        let found = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
        Ok(found.ok_or_else(|| format!("the server's INFO has no {field}"))?.trim().to_owned())
    }

    /// Removes all keys of this benchmark.
    pub(super) async fn remove_all(&self) -> Result<()> {
        self.remove(&format!("{}*", escape_glob(&self.prefix))).await
    }

    /// Removes all keys that match a pattern.
    async fn remove(&self, pattern: &str) -> Result<()> {
        let mut connection = self.open().await?;
        let mut cursor = "0".to_owned();
        loop {
            let reply = connection.ask(&["SCAN", &cursor, "MATCH", pattern, "COUNT", "1000"]).await?;
            let mut words = strings(reply);
            cursor = if words.is_empty() { "0".to_owned() } else { words.remove(0) };
            if !words.is_empty() {
                let names = words.iter().map(String::as_str);
                connection.ask(&["DEL"].into_iter().chain(names).collect::<Vec<_>>()).await?;
            }
            if cursor == "0" {
                return Ok(());
            }
        }
    }

    /// Returns a connection and the requests of the conventional lock: `SET NX PX`, then a compare-and-delete script.
    async fn conventional_locks(
        &self,
        locks: impl ExactSizeIterator<Item = (String, usize)>,
    ) -> Result<(Connection, Pairs)> {
        let mut connection = self.open().await?;
        let hash = strings(connection.ask(&["SCRIPT", "LOAD", COMPARE_AND_DELETE]).await?).pop();
        let hash = hash.ok_or("SCRIPT LOAD returned no hash")?;
        let mut acquires = Vec::new();
        let mut releases = Vec::new();
        let count = locks.len();
        for (name, owner) in locks {
            let key = format!("{}{name}", self.prefix);
            let value = format!("{owner:032x}");
            acquires.extend(resp::command(&["SET", &key, &value, "NX", "PX", "30000"]));
            releases.extend(resp::command(&["EVALSHA", &hash, "1", &key, &value]));
        }
        Ok((connection, Pairs { acquires, releases, count }))
    }

    /// Cycles per second of the conventional lock, which has no fencing token.
    pub(super) async fn plain(&self, depth: usize, span: Duration) -> Result<f64> {
        plain(std::slice::from_ref(self), depth, span).await
    }

    /// Measures clients that retry every millisecond. Each has its own connection, and runs on the same runtime as
    /// Tenure's clients.
    pub(super) async fn pollers(&self, clients: usize, span: Duration) -> Result<Load> {
        let mut pollers = Vec::new();
        for owner in 0..clients {
            pollers.push(self.conventional_locks([("poller".to_owned(), owner)].into_iter()).await?);
        }
        closed_loop(pollers, span, |(mut connection, pairs), mut turns| async move {
            while turns.next_cycle() {
                while !connection.exchange(&pairs.acquires).await?.starts_with(b"+") {
                    sleep(POLL_INTERVAL).await;
                }
                turns.granted();
                connection.exchange(&pairs.releases).await?;
            }
            Ok(turns)
        })
        .await
    }

    /// The time from `PUBLISH` to its delivery on another connection, after an idle period.
    pub(super) async fn publish(&self, idle: Duration) -> Result<Duration> {
        let channel = format!("{}channel", self.prefix);
        let mut subscriber = self.open().await?;
        let mut publisher = self.open().await?;
        subscriber.ask(&["SUBSCRIBE", &channel]).await?;
        publisher.ask(&["PING"]).await?;
        let receive = async move { subscriber.receive(1).await.map(drop) };
        let send = async { publisher.ask(&["PUBLISH", &channel, "x"]).await.map(drop) };
        Ok(delivery_time(idle, receive, send).await?.0)
    }
}

/// Cycles per second of the conventional lock, with the same requests to each server.
async fn plain(servers: &[Server], depth: usize, span: Duration) -> Result<f64> {
    let mut connections = Vec::new();
    let mut requests = None;
    for server in servers {
        let (connection, pairs) =
            server.conventional_locks((0..depth).map(|n| (format!("plain:{n}"), n))).await?;
        connections.push(connection);
        requests = Some(pairs);
    }
    repeat(connections, requests.ok_or("the URL names no server")?, span).await
}

fn escape_glob(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        if r"\*?[]".contains(character) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

/// A connection that sends requests verbatim and counts the replies.
struct Connection {
    stream: TcpStream,
    received: Vec<u8>,
}

impl Connection {
    /// Sends one request and reads its reply.
    async fn ask(&mut self, words: &[&str]) -> Result<&[u8]> {
        self.exchange(&resp::command(words)).await
    }

    /// Sends a request that is already encoded, and reads its reply.
    async fn exchange(&mut self, request: &[u8]) -> Result<&[u8]> {
        self.stream.write_all(request).await?;
        self.receive(1).await
    }

    /// Reads `replies` replies, and returns their bytes.
    async fn receive(&mut self, replies: usize) -> Result<&[u8]> {
        self.received.clear();
        let mut seen = 0;
        let mut parsed = 0;
        while seen < replies {
            if timeout(TIMEOUT, self.stream.read_buf(&mut self.received)).await?? == 0 {
                return Err("the server closed the connection".into());
            }
            while seen < replies {
                let Some(length) = resp::length(&self.received[parsed..]) else { break };
                if self.received[parsed] == b'-' {
                    let words = String::from_utf8_lossy(&self.received[parsed + 1..parsed + length]);
                    return Err(format!("the server rejected a raw request: {}", words.trim()).into());
                }
                parsed += length;
                seen += 1;
            }
        }
        Ok(&self.received)
    }
}

/// All strings of a reply, however nested.
fn strings(reply: &[u8]) -> Vec<String> {
    resp::words(reply).map(|word| String::from_utf8_lossy(word).into_owned()).collect()
}

/// The requests of `count` lock/unlock cycles.
struct Pairs {
    acquires: Vec<u8>,
    releases: Vec<u8>,
    count: usize,
}

/// Sends the same requests repeatedly, and returns the cycles per second.
async fn repeat(connections: Vec<Connection>, pairs: Pairs, span: Duration) -> Result<f64> {
    let count = pairs.count;
    let load = closed_loop([(connections, pairs)], span, |(mut connections, pairs), mut turns| async move {
        while turns.next_cycle() {
            send(&mut connections, &pairs.acquires, count).await?;
            send(&mut connections, &pairs.releases, count).await?;
        }
        Ok(turns)
    });
    Ok(load.await?.rate(count))
}

/// Sends `count` requests to each server in one write, then reads all replies.
async fn send(connections: &mut [Connection], requests: &[u8], count: usize) -> Result<()> {
    for connection in &mut *connections {
        connection.stream.write_all(requests).await?;
    }
    for connection in connections {
        connection.receive(count).await?;
    }
    Ok(())
}

/// The Redlock servers of one URL, accessed without Tenure.
#[derive(Clone)]
pub(super) struct Voters {
    /// At least one server. Each has the whole URL and the benchmark's key prefix.
    servers: Vec<Server>,
}

impl Voters {
    /// Returns `None` unless the URL names Redlock servers without TLS.
    pub(super) fn of(url: &str, namespace: &str) -> Option<Voters> {
        let addresses = parse_without_tls(url).filter(|url| url.scheme == "redlock")?.servers(PORT).ok()?;
        let server = |address| Server { url: url.to_owned(), address, prefix: namespace.to_owned() };
        Some(Voters { servers: addresses.into_iter().map(server).collect() })
    }

    /// Cycles per second of the conventional Redlock, which has no fencing token.
    pub(super) async fn plain(&self, depth: usize, span: Duration) -> Result<f64> {
        plain(&self.servers, depth, span).await
    }

    /// Removes all keys of this benchmark.
    pub(super) async fn remove_all(&self) -> Result<()> {
        for server in &self.servers {
            server.remove(&format!("*{}*", server.prefix)).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_strings_of_a_reply_are_read() {
        let reply = b"*2\r\n$1\r\n0\r\n*2\r\n$3\r\na\r\n\r\n$2\r\nbb\r\n";
        assert_eq!(strings(reply), ["0", "a\r\n", "bb"]);
    }

    #[test]
    fn names_are_escaped_in_patterns() {
        assert_eq!(escape_glob("a*[b]\\"), r"a\*\[b\]\\");
    }

    #[test]
    fn each_host_of_redlock_is_a_voter() {
        let voters = Voters::of("redlock://u:p@127.0.0.1:1,127.0.0.2,127.0.0.3:3?prefix=x:", "own:").unwrap();
        assert_eq!(voters.servers.len(), 3);
        assert!(Voters::of("redis://a", "own:").is_none());
    }
}
