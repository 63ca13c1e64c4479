//! The messages of etcd's API that are used here, with the field numbers of its protocol, and builders for the operations of
//! transactions.
//!
//! They are few, so they are written down: to generate them would need `protoc` wherever this is built.

use prost::Message;

use super::names::end_of;

/// A request, with its gRPC method and the type of its response.
pub(super) trait Rpc: Message {
    const METHOD: &'static str;
    type Response: Message + Default;
}

macro_rules! rpcs {
    ($($request:ident -> $response:ident by $method:literal)+) => {
        $(impl Rpc for $request {
            const METHOD: &'static str = $method;
            type Response = $response;
        })+
    };
}

rpcs! {
    TxnRequest -> TxnResponse by "/etcdserverpb.KV/Txn"
    RangeRequest -> RangeResponse by "/etcdserverpb.KV/Range"
    GrantRequest -> LeaseResponse by "/etcdserverpb.Lease/LeaseGrant"
    KeepAliveRequest -> LeaseResponse by "/etcdserverpb.Lease/LeaseKeepAlive"
    TimeToLiveRequest -> LeaseResponse by "/etcdserverpb.Lease/LeaseTimeToLive"
    AuthenticateRequest -> AuthenticateResponse by "/etcdserverpb.Auth/Authenticate"
    WatchRequest -> WatchResponse by "/etcdserverpb.Watch/Watch"
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Header {
    /// The revision of the store when it answered.
    #[prost(int64, tag = "3")]
    pub(super) revision: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct KeyValue {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) key: Vec<u8>,
    #[prost(int64, tag = "2")]
    pub(super) create_revision: i64,
    #[prost(int64, tag = "3")]
    pub(super) mod_revision: i64,
    #[prost(bytes = "vec", tag = "5")]
    pub(super) value: Vec<u8>,
    #[prost(int64, tag = "6")]
    pub(super) lease: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct RangeRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) key: Vec<u8>,
    /// Empty: this key alone.
    #[prost(bytes = "vec", tag = "2")]
    pub(super) range_end: Vec<u8>,
    #[prost(int64, tag = "3")]
    pub(super) limit: i64,
    #[prost(int32, tag = "5")]
    pub(super) order: i32,
    #[prost(int32, tag = "6")]
    pub(super) by: i32,
    /// Read from the member's own copy, which may lag behind the others.
    #[prost(bool, tag = "7")]
    pub(super) local: bool,
    #[prost(bool, tag = "8")]
    pub(super) keys_only: bool,
    /// Leaves out what was created after this revision; 0: nothing.
    #[prost(int64, tag = "13")]
    pub(super) newest: i64,
}

/// The smallest first.
const ASCENDING: i32 = 1;
/// By the revision of creation.
const BY_CREATION: i32 = 2;

#[derive(Clone, PartialEq, Message)]
pub(super) struct RangeResponse {
    #[prost(message, optional, tag = "1")]
    pub(super) header: Option<Header>,
    #[prost(message, repeated, tag = "2")]
    pub(super) kvs: Vec<KeyValue>,
    #[prost(bool, tag = "3")]
    pub(super) more: bool,
    /// How many keys are in the range, also beyond the limit.
    #[prost(int64, tag = "4")]
    pub(super) count: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct PutRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub(super) value: Vec<u8>,
    #[prost(int64, tag = "3")]
    pub(super) lease: i64,
    /// Leaves the value as it is.
    #[prost(bool, tag = "5")]
    pub(super) ignore_value: bool,
    /// Leaves the lease as it is.
    #[prost(bool, tag = "6")]
    pub(super) ignore_lease: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct DeleteRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) key: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct DeleteResponse {
    #[prost(int64, tag = "2")]
    pub(super) deleted: i64,
}

/// One operation of a transaction. A `oneof` of the protocol: one field is set.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Do {
    #[prost(message, optional, tag = "1")]
    range: Option<RangeRequest>,
    #[prost(message, optional, tag = "2")]
    put: Option<PutRequest>,
    #[prost(message, optional, tag = "3")]
    delete: Option<DeleteRequest>,
    #[prost(message, optional, tag = "4")]
    txn: Option<TxnRequest>,
}

/// The result of an operation, a `oneof` too. That of a put is not needed.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Done {
    #[prost(message, optional, tag = "1")]
    pub(super) range: Option<RangeResponse>,
    #[prost(message, optional, tag = "3")]
    delete: Option<DeleteResponse>,
    #[prost(message, optional, tag = "4")]
    pub(super) txn: Option<TxnResponse>,
}

impl Done {
    /// Whether a deletion found its name.
    pub(super) fn has_deleted(&self) -> bool {
        self.delete.as_ref().is_some_and(|deletion| deletion.deleted > 0)
    }

    /// The one entry that was read, alone or after a move.
    pub(super) fn seen(self) -> Option<KeyValue> {
        self.range.or_else(|| self.txn?.responses.pop()?.range)?.kvs.into_iter().next()
    }
}

/// How something is compared.
const EQUAL: i32 = 0;
const GREATER: i32 = 1;
const LESS: i32 = 2;

/// What is compared: the revision of creation, that of the last change, or the lease.
const CREATED: i32 = 1;
const CHANGED: i32 = 2;
const LEASE: i32 = 4;

/// Compares a key, or all in a range; one that is not there was created at 0.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Compare {
    #[prost(int32, tag = "1")]
    pub(super) sign: i32,
    #[prost(int32, tag = "2")]
    pub(super) target: i32,
    #[prost(bytes = "vec", tag = "3")]
    pub(super) key: Vec<u8>,
    /// Sent even if it is 0, as the protocol requires.
    #[prost(int64, optional, tag = "5")]
    pub(super) create_revision: Option<i64>,
    #[prost(int64, optional, tag = "6")]
    pub(super) mod_revision: Option<i64>,
    #[prost(int64, optional, tag = "8")]
    pub(super) lease: Option<i64>,
    #[prost(bytes = "vec", tag = "64")]
    pub(super) range_end: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct TxnRequest {
    #[prost(message, repeated, tag = "1")]
    pub(super) compare: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    pub(super) success: Vec<Do>,
    #[prost(message, repeated, tag = "3")]
    pub(super) failure: Vec<Do>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct TxnResponse {
    #[prost(message, optional, tag = "1")]
    pub(super) header: Option<Header>,
    #[prost(bool, tag = "2")]
    pub(super) succeeded: bool,
    #[prost(message, repeated, tag = "3")]
    pub(super) responses: Vec<Done>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct GrantRequest {
    /// In seconds.
    #[prost(int64, tag = "1")]
    pub(super) ttl: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct KeepAliveRequest {
    #[prost(int64, tag = "1")]
    pub(super) id: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct TimeToLiveRequest {
    #[prost(int64, tag = "1")]
    pub(super) id: i64,
}

/// The three responses about a lease have these fields in common.
#[derive(Clone, PartialEq, Message)]
pub(super) struct LeaseResponse {
    #[prost(int64, tag = "2")]
    pub(super) id: i64,
    /// In seconds. A grant may be longer than was requested. A keep-alive has 0 for a lease that is not there any more. The time
    /// to live is in whole seconds that have begun less one, and below 0 for such a lease.
    #[prost(int64, tag = "3")]
    pub(super) ttl: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct AuthenticateRequest {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(string, tag = "2")]
    pub(super) password: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct AuthenticateResponse {
    #[prost(string, tag = "2")]
    pub(super) token: String,
}

/// A `oneof`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct WatchRequest {
    #[prost(message, optional, tag = "1")]
    pub(super) create: Option<WatchCreate>,
    #[prost(message, optional, tag = "2")]
    pub(super) cancel: Option<WatchCancel>,
}

/// What is left out of a watch.
pub(super) const NO_PUT: i32 = 0;
pub(super) const NO_DELETE: i32 = 1;

#[derive(Clone, PartialEq, Message)]
pub(super) struct WatchCreate {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub(super) range_end: Vec<u8>,
    #[prost(int32, repeated, tag = "5")]
    pub(super) filters: Vec<i32>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WatchCancel {
    #[prost(int64, tag = "1")]
    pub(super) id: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WatchResponse {
    #[prost(int64, tag = "2")]
    pub(super) id: i64,
    #[prost(bool, tag = "3")]
    pub(super) created: bool,
    #[prost(bool, tag = "4")]
    pub(super) canceled: bool,
    #[prost(message, repeated, tag = "11")]
    pub(super) events: Vec<Event>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Event {
    #[prost(message, optional, tag = "2")]
    pub(super) kv: Option<KeyValue>,
}

/// All that is below a directory. With values: where they are left out, so is the lease, from 3.7 on.
pub(super) fn directory(directory: &[u8]) -> RangeRequest {
    RangeRequest { key: directory.to_vec(), range_end: end_of(directory), ..RangeRequest::default() }
}

/// The oldest in a queue.
pub(super) fn oldest(limit: i64, of: &[u8]) -> RangeRequest {
    RangeRequest { limit, order: ASCENDING, by: BY_CREATION, ..directory(of) }
}

pub(super) fn name(name: &[u8]) -> RangeRequest {
    RangeRequest { key: name.to_vec(), ..RangeRequest::default() }
}

pub(super) fn read(range: RangeRequest) -> Do {
    Do { range: Some(range), ..Do::default() }
}

/// Makes an entry, or gives it another value and lease.
pub(super) fn put(name: &[u8], value: Vec<u8>, lease: i64) -> Do {
    write(PutRequest { key: name.to_vec(), value, lease, ..PutRequest::default() })
}

/// Changes the value of an entry.
pub(super) fn set_value(name: &[u8], value: Vec<u8>) -> Do {
    write(PutRequest { key: name.to_vec(), value, ignore_lease: true, ..PutRequest::default() })
}

fn write(put: PutRequest) -> Do {
    Do { put: Some(put), ..Do::default() }
}

/// Moves an entry from one lease to another, and reads it. A move that arrives late finds another lease, and changes nothing.
pub(super) fn carry(name: &[u8], created: i64, (from, to): (i64, i64)) -> Do {
    let attach =
        write(PutRequest { key: name.to_vec(), lease: to, ignore_value: true, ..PutRequest::default() });
    let look = read(self::name(name));
    nested(given(vec![is_still(name, created), is_on(name, from)], vec![attach, look.clone()], vec![look]))
}

/// Rewrites an entry unchanged, which its listener receives as a notification.
pub(super) fn notify(name: &[u8]) -> Do {
    let key = name.to_vec();
    write(PutRequest { key, ignore_value: true, ignore_lease: true, ..PutRequest::default() })
}

pub(super) fn delete(name: &[u8]) -> Do {
    Do { delete: Some(DeleteRequest { key: name.to_vec() }), ..Do::default() }
}

/// That there is nothing in a queue that was created after a revision; with 0, nothing at all.
pub(super) fn nothing_since(directory: &[u8], revision: i64) -> Compare {
    by_creation(LESS, directory, end_of(directory), revision + 1)
}

/// That an entry is still the one that was created at a revision.
pub(super) fn is_still(name: &[u8], created: i64) -> Compare {
    match created {
        0 => by_creation(GREATER, name, Vec::new(), 0),
        _ => by_creation(EQUAL, name, Vec::new(), created),
    }
}

/// That an entry is still as it was created at a revision.
pub(super) fn is_as_created(name: &[u8], created: i64) -> Compare {
    let key = name.to_vec();
    Compare { sign: EQUAL, target: CHANGED, key, mod_revision: Some(created), ..Compare::default() }
}

/// That an entry lives with a lease.
fn is_on(name: &[u8], lease: i64) -> Compare {
    Compare { sign: EQUAL, target: LEASE, key: name.to_vec(), lease: Some(lease), ..Compare::default() }
}

fn by_creation(sign: i32, key: &[u8], range_end: Vec<u8>, revision: i64) -> Compare {
    let (key, create_revision) = (key.to_vec(), Some(revision));
    Compare { sign, target: CREATED, key, create_revision, range_end, ..Compare::default() }
}

/// Operations that are executed together.
pub(super) fn all(operations: Vec<Do>) -> TxnRequest {
    given(Vec::new(), operations, Vec::new())
}

/// Executes `success` if all comparisons hold, else `failure`.
pub(super) fn given(compare: Vec<Compare>, success: Vec<Do>, failure: Vec<Do>) -> TxnRequest {
    TxnRequest { compare, success, failure }
}

/// As one operation among others.
pub(super) fn nested(txn: TxnRequest) -> Do {
    Do { txn: Some(txn), ..Do::default() }
}
