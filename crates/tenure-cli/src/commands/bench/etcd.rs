//! The baselines of etcd: transactions that create and delete a key, etcd's own lock service, and the latency of a
//! watch event. The client implements only the necessary part of gRPC.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::client::{SendRequest, handshake};
use h2::{RecvStream, SendStream};
use http::HeaderMap;
use prost::Message;
use tenure::internals::dial;

use super::Result;
use super::load::{Load, closed_loop, delivery_time, shared};
use crate::args::engine_url::parse_without_tls;

/// The TTL of the leases, in seconds.
const LEASE_TTL_SECONDS: i64 = 60;
/// The length of a gRPC message header: the compression flag and the message length.
const HEADER_BYTES: usize = 5;
/// The compare target for the create revision.
const COMPARE_CREATE_REVISION: i32 = 1;

/// An etcd server, accessed without Tenure.
#[derive(Clone)]
pub(super) struct Etcd {
    address: (String, u16),
    /// The prefix of all keys of this benchmark.
    prefix: String,
}

impl Etcd {
    /// Returns `None` unless the URL names etcd without TLS and without a login. `namespace` is the benchmark's key
    /// prefix.
    pub(super) fn of(url: &str, namespace: &str) -> Option<Etcd> {
        let url = parse_without_tls(url).filter(|url| url.scheme == "etcd" && url.password.is_none())?;
        let address = url.servers(2379).ok()?.remove(0);
        let prefix = url.parameter("prefix").unwrap_or_default();
        Some(Etcd { address, prefix: format!("{prefix}{namespace}") })
    }

    async fn lease(&self, connection: &Connection) -> Result<i64> {
        Ok(connection
            .unary::<Granted>("etcdserverpb.Lease/LeaseGrant", &Grant { ttl: LEASE_TTL_SECONDS })
            .await?
            .id)
    }

    /// Measures tasks that each create a key if it is absent, and then delete it.
    pub(super) async fn raw(&self, tasks: usize, span: Duration) -> Result<Load> {
        let pool = shared(tasks, || Connection::open(&self.address)).await?;
        let lease = self.lease(&pool[0].1).await?;
        let keys =
            pool.into_iter().map(|(task, connection)| (format!("{}raw:{task}", self.prefix), connection));
        closed_loop(keys, span, |(key, connection), mut turns| async move {
            while turns.next_cycle() {
                if !create_if_absent(&connection, key.as_bytes(), lease).await? {
                    return Err("a key of the raw benchmark already exists".into());
                }
                delete(&connection, key.as_bytes()).await?;
            }
            Ok(turns)
        })
        .await
    }

    /// Measures contention for one key in etcd's lock service. Each client has its own connection and lease.
    pub(super) async fn service(&self, clients: usize, span: Duration) -> Result<Load> {
        let mut served = Vec::new();
        for _ in 0..clients {
            let connection = Connection::open(&self.address).await?;
            let lease = self.lease(&connection).await?;
            served.push((connection, Lock { name: format!("{}service", self.prefix).into_bytes(), lease }));
        }
        closed_loop(served, span, |(connection, lock), mut turns| async move {
            while turns.next_cycle() {
                let Locked { key } = connection.unary("v3lockpb.Lock/Lock", &lock).await?;
                turns.granted();
                connection.unary::<Empty>("v3lockpb.Lock/Unlock", &Key { key }).await?;
            }
            Ok(turns)
        })
        .await
    }

    /// The time from a deletion to its watch event on another connection, after an idle period.
    pub(super) async fn watch_latency(&self, idle: Duration) -> Result<Duration> {
        let connection = Connection::open(&self.address).await?;
        let other = Connection::open(&self.address).await?;
        let key = format!("{}sight", self.prefix).into_bytes();
        create_if_absent(&connection, &key, 0).await?;
        let watch = Watch { create: Some(Key { key: key.clone() }) };
        let mut events = other.call("etcdserverpb.Watch/Watch", &watch, CallKind::Streaming).await?;
        // The first reply confirms the watch.
        events.next::<Empty>().await?;
        let receive = async move { events.next::<Empty>().await };
        Ok(delivery_time(idle, receive, delete(&connection, &key)).await?.0)
    }

    /// The server's version.
    pub(super) async fn facts(&self) -> Result<String> {
        let connection = Connection::open(&self.address).await?;
        let status: StatusResponse = connection.unary("etcdserverpb.Maintenance/Status", &Empty {}).await?;
        Ok(format!("etcd {}", status.version))
    }

    /// Removes all keys of this benchmark.
    pub(super) async fn remove_all(&self) -> Result<()> {
        let key = self.prefix.clone().into_bytes();
        let mut range_end = key.clone();
        // The prefix ends with a colon, so the increment cannot overflow.
        if let Some(last) = range_end.last_mut() {
            *last += 1;
        }
        let connection = Connection::open(&self.address).await?;
        connection.unary::<Empty>("etcdserverpb.KV/DeleteRange", &Delete { key, range_end }).await?;
        Ok(())
    }
}

/// Creates a key unless it exists. Returns whether it was created.
async fn create_if_absent(connection: &Connection, key: &[u8], lease: i64) -> Result<bool> {
    let put = Put { key: key.to_vec(), value: Vec::new(), lease };
    let txn = Txn {
        compare: vec![Compare { target: COMPARE_CREATE_REVISION, key: key.to_vec(), created: Some(0) }],
        success: vec![Operation { range: None, put: Some(put) }],
        failure: vec![Operation { range: Some(Key { key: key.to_vec() }), put: None }],
    };
    Ok(connection.unary::<TxnResponse>("etcdserverpb.KV/Txn", &txn).await?.succeeded)
}

async fn delete(connection: &Connection, key: &[u8]) -> Result<()> {
    let delete = Delete { key: key.to_vec(), range_end: Vec::new() };
    connection.unary::<Empty>("etcdserverpb.KV/DeleteRange", &delete).await.map(drop)
}

/// Declares protobuf messages from the names, types and tags of their fields.
macro_rules! messages {
    ($($name:ident { $($field:ident: $type:ty = $tag:literal $(($($kind:tt)+))?,)* })+) => {
        $(#[derive(Clone, PartialEq, Message)]
        struct $name {
            $(#[prost($($($kind)+,)? tag = $tag)] $field: $type,)*
        })+
    };
}

messages! {
    Compare { target: i32 = "2" (int32), key: Vec<u8> = "3" (bytes = "vec"), created: Option<i64> = "5" (int64, optional), }
    Txn {
        compare: Vec<Compare> = "1" (message, repeated),
        success: Vec<Operation> = "2" (message, repeated),
        failure: Vec<Operation> = "3" (message, repeated),
    }
    TxnResponse { succeeded: bool = "2" (bool), }
    Operation { range: Option<Key> = "1" (message, optional), put: Option<Put> = "2" (message, optional), }
    Key { key: Vec<u8> = "1" (bytes = "vec"), }
    Put { key: Vec<u8> = "1" (bytes = "vec"), value: Vec<u8> = "2" (bytes = "vec"), lease: i64 = "3" (int64), }
    Delete { key: Vec<u8> = "1" (bytes = "vec"), range_end: Vec<u8> = "2" (bytes = "vec"), }
    Grant { ttl: i64 = "1" (int64), }
    Granted { id: i64 = "2" (int64), }
    Lock { name: Vec<u8> = "1" (bytes = "vec"), lease: i64 = "2" (int64), }
    Locked { key: Vec<u8> = "2" (bytes = "vec"), }
    Watch { create: Option<Key> = "1" (message, optional), }
    StatusResponse { version: String = "2" (string), }
    Empty { }
}

/// Clones share one connection.
#[derive(Clone)]
struct Connection {
    send: SendRequest<Bytes>,
    address: SocketAddr,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CallKind {
    /// The first request is also the last.
    Unary,
    /// The request stream stays open.
    Streaming,
}

/// The reply stream of a call.
struct Replies {
    stream: RecvStream,
    buffer: BytesMut,
    /// Dropping this would end the call.
    _requests: SendStream<Bytes>,
}

impl Connection {
    async fn open((host, port): &(String, u16)) -> Result<Connection> {
        let stream = dial(host, *port).await?;
        let address = stream.peer_addr()?;
        let (send, connection) = handshake(stream).await?;
        // The task ends when the last request handle is dropped.
        tokio::spawn(connection);
        Ok(Connection { send, address })
    }

    async fn unary<A: Message + Default>(&self, method: &str, message: &impl Message) -> Result<A> {
        let mut replies = self.call(method, message, CallKind::Unary).await?;
        let reply = replies.next().await?;
        while replies.next::<Empty>().await?.is_some() {}
        Ok(reply.ok_or("etcd ended a call without a reply")?)
    }

    /// Starts a call, and sends its first request.
    async fn call(&self, method: &str, message: &impl Message, kind: CallKind) -> Result<Replies> {
        let mut send = self.send.clone().ready().await?;
        let request = http::Request::post(format!("http://{}/{method}", self.address))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())?;
        let (response, mut requests) = send.send_request(request, false)?;
        let mut bytes = BytesMut::with_capacity(HEADER_BYTES + message.encoded_len());
        bytes.put_u8(0);
        bytes.put_u32(u32::try_from(message.encoded_len())?);
        message.encode(&mut bytes)?;
        requests.send_data(bytes.freeze(), kind == CallKind::Unary)?;
        let response = response.await?;
        check(response.headers())?;
        Ok(Replies { stream: response.into_body(), buffer: BytesMut::new(), _requests: requests })
    }
}

impl Replies {
    /// Returns `None` when the call has ended successfully.
    async fn next<A: Message + Default>(&mut self) -> Result<Option<A>> {
        loop {
            if let Some(head) = self.buffer.get(1..HEADER_BYTES) {
                let length = u32::from_be_bytes(head.try_into()?) as usize;
                if self.buffer.len() >= HEADER_BYTES + length {
                    self.buffer.advance(HEADER_BYTES);
                    return Ok(Some(A::decode(self.buffer.split_to(length))?));
                }
            }
            let Some(data) = self.stream.data().await else { break };
            let data = data?;
            self.stream.flow_control().release_capacity(data.len())?;
            self.buffer.extend_from_slice(&data);
        }
        if let Some(trailers) = self.stream.trailers().await? {
            check(&trailers)?;
        }
        Ok(None)
    }
}

/// Fails if the headers carry a gRPC error status.
fn check(headers: &HeaderMap) -> Result<()> {
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    match header("grpc-status") {
        None | Some("0") => Ok(()),
        Some(status) => {
            let message = header("grpc-message").unwrap_or_default();
            Err(format!("etcd rejected a raw request: {message} (status {status})").into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raw_limits_need_a_url_without_tls_or_login() {
        let etcd = Etcd::of("etcd://h1,h2:99?prefix=a%3A&ttl=5s", "bench:").unwrap();
        assert_eq!((etcd.address, etcd.prefix.as_str()), (("h1".to_owned(), 2379), "a:bench:"));
        for url in ["etcds://h1", "etcd://u:p@h1", "redis://h1", "nonsense"] {
            assert!(Etcd::of(url, "bench:").is_none(), "{url}");
        }
    }
}

#[cfg(all(test, feature = "_server-tests"))]
mod server_tests {
    use super::super::load::until_counted;
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_raw_client_works_against_etcd() {
        let server = tenure_lab::server::EtcdServer::start(Default::default()).unwrap();
        let etcd = Etcd::of(&format!("etcd://{}", server.address()), "tenure-bench:1:").unwrap();
        until_counted(|span| etcd.raw(4, span)).await;
        until_counted(|span| etcd.service(2, span)).await;
        etcd.watch_latency(Duration::from_millis(5)).await.unwrap();
        assert!(etcd.facts().await.unwrap().starts_with("etcd 3."));
        etcd.remove_all().await.unwrap();
    }
}
