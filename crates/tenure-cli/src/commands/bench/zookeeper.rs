//! The baselines of ZooKeeper: creating and deleting an ephemeral node, and the time until a watch sees a deletion.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use tenure::internals::dial;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};

use super::Result;
use super::load::{Load, closed_loop, shared};
use crate::args::engine_url::parse_without_tls;

/// The session timeout. No measurement is idle for that long, so the client needs no pings.
const SESSION_TIMEOUT_MS: i32 = 10_000;
/// The xid of all requests. The server only echoes it.
const REQUEST_XID: i32 = 1;
/// The xid of watch events.
const EVENT_XID: i32 = -1;
const CREATE: i32 = 1;
const DELETE: i32 = 2;
const GET_DATA: i32 = 4;
const CLOSE: i32 = -11;

/// A server, accessed without Tenure.
#[derive(Clone)]
pub(super) struct Zookeeper {
    address: (String, u16),
    /// The prefix of all paths of this benchmark.
    prefix: String,
}

impl Zookeeper {
    /// Returns `None` unless the URL names ZooKeeper without TLS and without a login. `namespace` is the benchmark's
    /// key prefix.
    pub(super) fn of(url: &str, namespace: &str) -> Option<Zookeeper> {
        let url = parse_without_tls(url).filter(|url| url.scheme == "zk" && url.password.is_none())?;
        let prefix = format!("{}/{namespace}", url.path.trim_end_matches('/'));
        Some(Zookeeper { address: url.servers(2181).ok()?.remove(0), prefix })
    }

    /// Measures tasks that each create an ephemeral node and delete it.
    pub(super) async fn raw(&self, tasks: usize, span: Duration) -> Result<Load> {
        let sessions = shared(tasks, || async { Ok(Session::open(&self.address).await?.0) }).await?;
        let nodes =
            sessions.into_iter().map(|(task, session)| (format!("{}raw:{task}", self.prefix), session));
        closed_loop(nodes, span, |(path, session), mut turns| async move {
            while turns.next_cycle() {
                session.create(&path).await?;
                session.delete(&path).await?;
            }
            Ok(turns)
        })
        .await
    }

    /// The time from a deletion to its watch event on another connection, after an idle period.
    pub(super) async fn watch_latency(&self, idle: Duration) -> Result<Duration> {
        let session = Session::open(&self.address).await?.0;
        let other = Session::open(&self.address).await?;
        let path = format!("{}sight", self.prefix);
        session.create(&path).await?;
        let (watcher, mut events) = other;
        watcher.call(GET_DATA, &[&text(&path), &[1]]).await?;
        tokio::time::sleep(idle).await;
        let sent = Instant::now();
        session.delete(&path).await?;
        Ok(events.recv().await.ok_or("the watching connection was closed")?.saturating_duration_since(sent))
    }

    /// The server's version.
    pub(super) async fn facts(&self) -> Result<String> {
        const MAX_FACTS_BYTES: u64 = 1 << 16;
        let mut stream = dial(&self.address.0, self.address.1).await?;
        stream.write_all(b"srvr").await?;
        let mut reply = String::new();
        stream.take(MAX_FACTS_BYTES).read_to_string(&mut reply).await?;
        let version =
            reply.strip_prefix("Zookeeper version: ").and_then(|rest| rest.split(['-', ',']).next());
        Ok(format!("zookeeper {}", version.unwrap_or("(unknown version)")))
    }
}

/// A request, and the channel for the error code of its reply.
type Call = (Vec<u8>, oneshot::Sender<i32>);

/// A connection with its own session. Clones share it, and it closes when the last one is dropped.
#[derive(Clone)]
struct Session(mpsc::UnboundedSender<Call>);

impl Session {
    /// Also returns a channel with the arrival times of watch events.
    async fn open((host, port): &(String, u16)) -> Result<(Session, mpsc::UnboundedReceiver<Instant>)> {
        let mut stream = dial(host, *port).await?;
        // The handshake has the protocol version, the last zxid, the timeout, an empty session id and an empty
        // password.
        let hello =
            [&[0; 12][..], &SESSION_TIMEOUT_MS.to_be_bytes(), &[0; 8], &16_i32.to_be_bytes(), &[0; 16]]
                .concat();
        stream.write_all(&bytes(&hello)).await?;
        let length = stream.read_u32().await?;
        stream.read_exact(&mut vec![0; length as usize]).await?;
        let (calls, incoming) = mpsc::unbounded_channel();
        let (notify, events) = mpsc::unbounded_channel();
        tokio::spawn(serve(stream, incoming, notify));
        Ok((Session(calls), events))
    }

    async fn call(&self, operation: i32, body: &[&[u8]]) -> Result<()> {
        let (done, reply) = oneshot::channel();
        let _ = self.0.send((request(operation, body), done));
        match reply.await {
            Ok(0) => Ok(()),
            Ok(code) => Err(format!("ZooKeeper rejected a raw request with code {code}").into()),
            Err(_) => Err("ZooKeeper closed the connection of the raw benchmark".into()),
        }
    }

    async fn create(&self, path: &str) -> Result<()> {
        // One ACL entry that gives anyone all permissions. The node is ephemeral.
        let open_acl =
            [&1_i32.to_be_bytes()[..], &31_i32.to_be_bytes(), &text("world"), &text("anyone")].concat();
        self.call(CREATE, &[&text(path), &text(""), &open_acl, &1_i32.to_be_bytes()]).await
    }

    async fn delete(&self, path: &str) -> Result<()> {
        self.call(DELETE, &[&text(path), &(-1_i32).to_be_bytes()]).await
    }
}

/// Sends all pending requests in one write, and dispatches the replies in order.
async fn serve(
    mut stream: TcpStream,
    mut calls: mpsc::UnboundedReceiver<Call>,
    events: mpsc::UnboundedSender<Instant>,
) {
    let (mut reader, mut writer) = stream.split();
    let mut pending = Vec::new();
    let mut received = Vec::new();
    let mut waiting = VecDeque::new();
    loop {
        tokio::select! {
            count = calls.recv_many(&mut pending, usize::MAX) => {
                let is_over = count == 0;
                let mut out = if is_over { request(CLOSE, &[]) } else { Vec::new() };
                for (message, done) in pending.drain(..) {
                    out.extend(message);
                    waiting.push_back(done);
                }
                if writer.write_all(&out).await.is_err() || is_over {
                    return;
                }
            }
            read = reader.read_buf(&mut received) => {
                if !matches!(read, Ok(1..)) {
                    return;
                }
                let mut at = 0;
                while let Some(length) = int(&received, at) {
                    let end = at + 4 + usize::try_from(length).unwrap_or_default();
                    let Some(message) = received.get(at + 4..end) else { break };
                    if int(message, 0) == Some(EVENT_XID) {
                        let _ = events.send(Instant::now());
                    } else if let Some(done) = waiting.pop_front() {
                        let _ = done.send(int(message, 12).unwrap_or(-1));
                    }
                    at = end;
                }
                received.drain(..at);
            }
        }
    }
}

fn request(operation: i32, body: &[&[u8]]) -> Vec<u8> {
    bytes(&[&REQUEST_XID.to_be_bytes()[..], &operation.to_be_bytes(), &body.concat()].concat())
}

fn int(bytes: &[u8], at: usize) -> Option<i32> {
    Some(i32::from_be_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

fn text(text: &str) -> Vec<u8> {
    bytes(text.as_bytes())
}

fn bytes(bytes: &[u8]) -> Vec<u8> {
    let length = i32::try_from(bytes.len()).unwrap_or(i32::MAX);
    [&length.to_be_bytes(), bytes].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_measured_where_there_is_no_login() {
        for (url, host, port, prefix) in [
            ("zk://h1,h2:99/a/b?ttl=5s", "h1", 2181, "/a/b/own:"),
            ("zk://h1:99", "h1", 99, "/own:"),
            ("zk://[::1]:99/", "::1", 99, "/own:"),
        ] {
            let server = Zookeeper::of(url, "own:").unwrap();
            assert_eq!((server.address, &*server.prefix), ((host.to_owned(), port), prefix), "{url}");
        }
        for url in ["zk://u:p@h1", "redis://h1", "zk://", "nonsense"] {
            assert!(Zookeeper::of(url, "own:").is_none(), "{url}");
        }
    }
}

#[cfg(all(test, feature = "_server-tests"))]
mod server_tests {
    use tenure_lab::server::{ZookeeperOptions, ZookeeperServer};

    use super::super::load::until_counted;
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_raw_client_works_against_zookeeper() {
        let server = ZookeeperServer::start(ZookeeperOptions::default()).unwrap();
        let raw = Zookeeper::of(&format!("zk://{}", server.address()), "tenure-bench:1:").unwrap();
        until_counted(|span| raw.raw(4, span)).await;
        raw.watch_latency(Duration::from_millis(5)).await.unwrap();
        assert!(raw.facts().await.unwrap().starts_with("zookeeper 3."));
    }
}
