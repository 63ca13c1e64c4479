//! The baselines of Redis: the conventional `SET NX PX` lock, a replay of the engine's own requests, and the latency
//! of a published message.

use std::sync::{Arc, MutexGuard};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tenure::engine::{Url, dial};
use tenure::unpoisoned::Mutex;
use tenure_lab::proxy::{Direction, Protocol, Proxy, Resp, Verdict};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::Result;
use super::load::{Load, closed_loop, delivery_time};
use crate::args::engine_url::{parse_without_tls, with_hosts, with_parameter};

const COMPARE_AND_DELETE: &str =
    "if redis.call('GET',KEYS[1])==ARGV[1] then return redis.call('DEL',KEYS[1]) else return 0 end";
const PORT: u16 = 6379;
const TIMEOUT: Duration = Duration::from_secs(5);
/// The interval of a polling client.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// After this long without a request, nothing is in flight.
const SETTLE_TIME: Duration = Duration::from_millis(20);
/// A ballot is a Unix time in microseconds, which has this many digits until the year 2286.
const BALLOT_DIGITS: usize = 16;
/// A reply that grants a vote.
const VOTE_GRANTED: &[u8] = b"\n:1\r";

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
            let mut words = bulk_strings(reply);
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
        let hash = bulk_strings(connection.ask(&["SCRIPT", "LOAD", COMPARE_AND_DELETE]).await?).pop();
        let hash = hash.ok_or("SCRIPT LOAD returned no hash")?;
        let mut acquires = Vec::new();
        let mut releases = Vec::new();
        let count = locks.len();
        for (name, owner) in locks {
            let key = format!("{}{name}", self.prefix);
            let value = format!("{owner:032x}");
            acquires.extend(request(&["SET", &key, &value, "NX", "PX", "30000"]));
            releases.extend(request(&["EVALSHA", &hash, "1", &key, &value]));
        }
        Ok((connection, Pairs { acquires: Batch::of(acquires), releases: Batch::of(releases), count }))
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
                while !connection.exchange(&pairs.acquires.bytes).await?.starts_with(b"+") {
                    sleep(POLL_INTERVAL).await;
                }
                turns.granted();
                connection.exchange(&pairs.releases.bytes).await?;
            }
            Ok(turns)
        })
        .await
    }

    /// Cycles per second when the engine's recorded requests are replayed.
    pub(super) async fn replay(&self, depth: usize, span: Duration) -> Result<f64> {
        let mut connections = vec![self.open().await?];
        connections[0].ask(&["HELLO", "3"]).await?;
        let pairs = record(&self.url, &connections, "", depth).await?;
        repeat(connections, pairs, Replay::Verbatim, span).await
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
    repeat(connections, requests.ok_or("the URL names no server")?, Replay::Verbatim, span).await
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
        self.exchange(&request(words)).await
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
                let Some(length) = value_length(&self.received[parsed..]) else { break };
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

fn request(words: &[&str]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        bytes.extend(format!("${}\r\n{word}\r\n", word.len()).bytes());
    }
    bytes
}

/// The length of the first request or reply in `bytes`, if it is complete.
fn value_length(bytes: &[u8]) -> Option<usize> {
    Resp.first(Direction::Reply, bytes)
}

/// All strings of a reply, however nested.
fn bulk_strings(mut bytes: &[u8]) -> Vec<String> {
    let mut strings = Vec::new();
    while let Some(end) = bytes.iter().position(|byte| *byte == b'\n') {
        let line = &bytes[..end];
        bytes = &bytes[end + 1..];
        if line.first() != Some(&b'$') {
            continue;
        }
        let length = std::str::from_utf8(&line[1..]).ok().and_then(|text| text.trim().parse::<usize>().ok());
        if let Some(body) = length.and_then(|length| bytes.get(..length)) {
            strings.push(String::from_utf8_lossy(body).into_owned());
            bytes = &bytes[(body.len() + 2).min(bytes.len())..];
        }
    }
    strings
}

/// Requests that are sent in one write.
struct Batch {
    bytes: Vec<u8>,
    requests: usize,
}

impl Batch {
    fn of(bytes: Vec<u8>) -> Batch {
        let mut requests = 0;
        let mut at = 0;
        while let Some(length) = value_length(&bytes[at..]) {
            requests += 1;
            at += length;
        }
        Batch { bytes, requests }
    }
}

/// The requests of `count` lock/unlock cycles.
struct Pairs {
    acquires: Batch,
    releases: Batch,
    count: usize,
}

/// How recorded requests are sent again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Replay {
    Verbatim,
    /// For Redlock, where each acquisition needs a new ballot.
    WithNewBallots,
}

/// Sends the same requests repeatedly, and returns the cycles per second.
async fn repeat(connections: Vec<Connection>, pairs: Pairs, replay: Replay, span: Duration) -> Result<f64> {
    let needs_ballots = replay == Replay::WithNewBallots;
    let count = pairs.count;
    let load = closed_loop([(connections, pairs)], span, |(mut connections, pairs), mut turns| async move {
        let Pairs { mut acquires, mut releases, .. } = pairs;
        let in_acquires = ballots(&acquires.bytes);
        let in_releases = ballots(&releases.bytes);
        while turns.next_cycle() {
            if needs_ballots {
                let now = u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_micros())?;
                write_ballots(&mut acquires.bytes, &in_acquires, count, now);
                write_ballots(&mut releases.bytes, &in_releases, count, now);
            }
            let votes = send(&mut connections, &acquires).await?;
            if needs_ballots && votes < count * connections.len() {
                return Err(
                    "a server denied a vote; it was recently started or flushed, or its clock is wrong"
                        .into(),
                );
            }
            send(&mut connections, &releases).await?;
        }
        Ok(turns)
    });
    Ok(load.await?.rate(count))
}

/// Writes the batch to each server, then reads all replies. Returns the number of votes granted.
async fn send(connections: &mut [Connection], batch: &Batch) -> Result<usize> {
    for connection in &mut *connections {
        connection.stream.write_all(&batch.bytes).await?;
    }
    let mut found = 0;
    for connection in connections {
        let received = connection.receive(batch.requests).await?;
        found += received.windows(VOTE_GRANTED.len()).filter(|some| *some == VOTE_GRANTED).count();
    }
    Ok(found)
}

/// Records the engine's requests for `count` cycles, through a proxy in front of the first server. `key_prefix` is the
/// prefix of the keys.
async fn record(url: &str, servers: &[Connection], key_prefix: &str, count: usize) -> Result<Pairs> {
    let mut hosts = servers.iter().map(|server| server.stream.peer_addr()).collect::<Result<Vec<_>, _>>()?;
    let proxy = Proxy::start(hosts[0], Resp)?;
    let recording = Arc::new(Mutex::new(Vec::new()));
    let written = recording.clone();
    proxy.rule(move |message| {
        if message.direction == Direction::Request {
            lock(&written).extend_from_slice(message.bytes);
        }
        Verdict::Pass
    });
    hosts[0] = proxy.address();
    let tenure = tenure::connect(with_hosts(url, &hosts)?).await?;
    // The first cycle uploads the script, so that the recorded ones call it by its hash.
    let _ = tenure.mutex(format!("{key_prefix}warm")).acquire().await?.release().await?;
    take_when_settled(&recording).await;
    let mut leases = Vec::new();
    for n in 0..count {
        leases.push(tenure.mutex(format!("{key_prefix}replay:{n}")).acquire().await?);
    }
    let acquires = take_when_settled(&recording).await;
    for lease in leases {
        let _ = lease.release().await?;
    }
    let releases = take_when_settled(&recording).await;
    tenure.close().await?;
    Ok(Pairs { acquires, releases, count })
}

/// Takes the recorded requests once the traffic has stopped: the engine may send some in the background.
async fn take_when_settled(recording: &Mutex<Vec<u8>>) -> Batch {
    let mut before = lock(recording).len();
    loop {
        sleep(SETTLE_TIME).await;
        let now = lock(recording).len();
        if now == before {
            return Batch::of(std::mem::take(&mut *lock(recording)));
        }
        before = now;
    }
}

fn lock(recording: &Mutex<Vec<u8>>) -> MutexGuard<'_, Vec<u8>> {
    recording.lock()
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

    /// Cycles per second when the engine's recorded requests are replayed with new ballots.
    pub(super) async fn replay(&self, depth: usize, span: Duration) -> Result<f64> {
        let mut connections = Vec::new();
        for server in &self.servers {
            connections.push(server.open().await?);
        }
        let Server { url, prefix, .. } = &self.servers[0];
        let pairs = record(url, &connections, prefix, depth).await?;
        repeat(connections, pairs, Replay::WithNewBallots, span).await
    }

    /// Removes all keys of this benchmark.
    pub(super) async fn remove_all(&self) -> Result<()> {
        for server in &self.servers {
            server.remove(&format!("*{}*", server.prefix)).await?;
        }
        Ok(())
    }
}

/// The offsets of the ballots: numbers of [`BALLOT_DIGITS`] digits at the end of an argument.
fn ballots(bytes: &[u8]) -> Vec<usize> {
    let is_one = |at: &usize| {
        let before = bytes[*at];
        let after = bytes[at + 1 + BALLOT_DIGITS];
        matches!(before, b'\n' | b':')
            && after == b'\r'
            && bytes[at + 1..=at + BALLOT_DIGITS].iter().all(u8::is_ascii_digit)
    };
    (0..bytes.len().saturating_sub(BALLOT_DIGITS + 1)).filter(is_one).map(|at| at + 1).collect()
}

/// Gives each cycle its own ballot, at every offset where that cycle's requests contain one.
fn write_ballots(bytes: &mut [u8], offsets: &[usize], pairs: usize, now: u64) {
    for (pair, offsets) in offsets.chunks(offsets.len().div_ceil(pairs).max(1)).enumerate() {
        let ballot = format!("{:0BALLOT_DIGITS$}", now + pair as u64);
        for at in offsets {
            bytes[*at..at + BALLOT_DIGITS].copy_from_slice(ballot.as_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_strings_of_a_reply_are_read() {
        let reply = b"*2\r\n$1\r\n0\r\n*2\r\n$3\r\na\r\n\r\n$2\r\nbb\r\n";
        assert_eq!(bulk_strings(reply), ["0", "a\r\n", "bb"]);
    }

    #[test]
    fn commands_are_counted() {
        let bytes = [request(&["SET", "a", "*1\r\n$1"]), request(&["GET", "a"])].concat();
        assert_eq!(Batch::of(bytes).requests, 2);
        assert_eq!(Batch::of(Vec::new()).requests, 0);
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

    #[test]
    fn ballots_are_replaced_pair_by_pair() {
        let one = "$16\r\n1764500000000001\r\n$20\r\nabc:1764500000000001\r\n$5\r\n30000\r\n";
        let mut bytes = format!("{one}{}", one.replace("00001", "00002")).into_bytes();
        let offsets = ballots(&bytes);
        assert_eq!(offsets.len(), 4);
        write_ballots(&mut bytes, &offsets, 2, 1_800_000_000_000_000);
        let text = String::from_utf8(bytes).unwrap();
        assert_eq!(text.matches("1800000000000000\r").count(), 2, "{text}");
        assert_eq!(text.matches("1800000000000001\r").count(), 2, "{text}");
    }
}
