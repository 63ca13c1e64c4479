//! The messages of etcd's API that are used here, with the field numbers of its protocol, and builders for the operations of
//! transactions.
//!
//! They are few, so they are written down: to generate them would need `protoc` wherever this is built.

use prost::{Message, Oneof};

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
    GrantRequest -> GrantResponse by "/etcdserverpb.Lease/LeaseGrant"
    KeepAliveRequest -> KeepAliveResponse by "/etcdserverpb.Lease/LeaseKeepAlive"
    TimeToLiveRequest -> TimeToLiveResponse by "/etcdserverpb.Lease/LeaseTimeToLive"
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

/// One operation of a transaction.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Do {
    #[prost(oneof = "Operation", tags = "1, 2, 3, 4")]
    pub(super) operation: Option<Operation>,
}

#[derive(Clone, PartialEq, Oneof)]
pub(super) enum Operation {
    #[prost(message, tag = "1")]
    Range(RangeRequest),
    #[prost(message, tag = "2")]
    Put(PutRequest),
    #[prost(message, tag = "3")]
    Delete(DeleteRequest),
    #[prost(message, tag = "4")]
    Txn(TxnRequest),
}

/// The result of an operation. That of a put is not needed.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Done {
    #[prost(oneof = "Outcome", tags = "1, 3, 4")]
    pub(super) outcome: Option<Outcome>,
}

#[derive(Clone, PartialEq, Oneof)]
pub(super) enum Outcome {
    #[prost(message, tag = "1")]
    Range(RangeResponse),
    #[prost(message, tag = "3")]
    Delete(DeleteResponse),
    #[prost(message, tag = "4")]
    Txn(TxnResponse),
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
pub(super) struct GrantResponse {
    #[prost(int64, tag = "2")]
    pub(super) id: i64,
    /// In seconds; may be more than was requested.
    #[prost(int64, tag = "3")]
    pub(super) ttl: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct KeepAliveRequest {
    #[prost(int64, tag = "1")]
    pub(super) id: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct KeepAliveResponse {
    /// In seconds; 0 for a lease that is not there any more.
    #[prost(int64, tag = "3")]
    pub(super) ttl: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct TimeToLiveRequest {
    #[prost(int64, tag = "1")]
    pub(super) id: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct TimeToLiveResponse {
    /// What is left, in whole seconds that have begun less one; below 0 for a lease that is not there any more.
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

#[derive(Clone, PartialEq, Message)]
pub(super) struct WatchRequest {
    #[prost(oneof = "WatchAction", tags = "1, 2")]
    pub(super) action: Option<WatchAction>,
}

#[derive(Clone, PartialEq, Oneof)]
pub(super) enum WatchAction {
    #[prost(message, tag = "1")]
    Create(WatchCreate),
    #[prost(message, tag = "2")]
    Cancel(WatchCancel),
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
    Do { operation: Some(Operation::Range(range)) }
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
    Do { operation: Some(Operation::Put(put)) }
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
    Do { operation: Some(Operation::Delete(DeleteRequest { key: name.to_vec() })) }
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
    Do { operation: Some(Operation::Txn(txn)) }
}

/// What a range among the operations found.
pub(super) fn found(done: Option<Done>) -> Option<RangeResponse> {
    match done?.outcome? {
        Outcome::Range(found) => Some(found),
        _ => None,
    }
}

/// The one entry that was read, alone or after a move.
pub(super) fn seen(done: Option<Done>) -> Option<KeyValue> {
    let found = match done?.outcome? {
        Outcome::Txn(txn) => found(txn.responses.into_iter().last()),
        Outcome::Range(found) => Some(found),
        _ => None,
    };
    found?.kvs.into_iter().next()
}

/// The result of a nested transaction.
pub(super) fn txn_result(done: Option<Done>) -> Option<TxnResponse> {
    match done?.outcome? {
        Outcome::Txn(txn) => Some(txn),
        _ => None,
    }
}

/// How many names a deletion among the operations found.
pub(super) fn deleted(done: Option<Done>) -> Option<i64> {
    match done?.outcome? {
        Outcome::Delete(deletion) => Some(deletion.deleted),
        _ => None,
    }
}
