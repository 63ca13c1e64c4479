//! The protobuf messages of etcd's v3 API that the engine uses, with constructors for its requests.
//!
//! Field numbers follow etcd's `rpc.proto` and `kv.proto`. Unused fields are omitted, and the decoder skips them.
//! A *name* is an etcd key, as opposed to the key of a lock.

use prost::Message;

use super::super::names::prefix_end;

/// A request, with its gRPC method and the type of its response.
pub(crate) trait Rpc: Message {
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
    RevokeRequest -> RevokeResponse by "/etcdserverpb.Lease/LeaseRevoke"
    KeepAliveRequest -> LeaseResponse by "/etcdserverpb.Lease/LeaseKeepAlive"
    TimeToLiveRequest -> LeaseResponse by "/etcdserverpb.Lease/LeaseTimeToLive"
    AuthenticateRequest -> AuthenticateResponse by "/etcdserverpb.Auth/Authenticate"
    WatchRequest -> WatchResponse by "/etcdserverpb.Watch/Watch"
    StatusRequest -> StatusResponse by "/etcdserverpb.Maintenance/Status"
    MemberListRequest -> MemberListResponse by "/etcdserverpb.Cluster/MemberList"
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Header {
    /// The revision of the store when it responded.
    #[prost(int64, tag = "3")]
    pub(crate) revision: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct KeyValue {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) key: Vec<u8>,
    #[prost(int64, tag = "2")]
    pub(crate) create_revision: i64,
    #[prost(int64, tag = "3")]
    pub(crate) mod_revision: i64,
    #[prost(bytes = "vec", tag = "5")]
    pub(crate) value: Vec<u8>,
    #[prost(int64, tag = "6")]
    pub(crate) lease: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct RangeRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) key: Vec<u8>,
    /// If this is empty, only `key` is read.
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) range_end: Vec<u8>,
    #[prost(int64, tag = "3")]
    pub(crate) limit: i64,
    /// The revision to read at, or 0 for the current one.
    #[prost(int64, tag = "4")]
    pub(crate) revision: i64,
    #[prost(int32, tag = "5")]
    pub(crate) sort_order: i32,
    #[prost(int32, tag = "6")]
    pub(crate) sort_target: i32,
    /// Reads the member's own copy, which may be stale. By default, reads are linearizable.
    #[prost(bool, tag = "7")]
    pub(crate) serializable: bool,
    #[prost(bool, tag = "8")]
    pub(crate) keys_only: bool,
    /// Omits keys that were created before this revision, unless it is 0.
    #[prost(int64, tag = "12")]
    pub(crate) min_create_revision: i64,
    /// Omits keys that were created after this revision, unless it is 0.
    #[prost(int64, tag = "13")]
    pub(crate) max_create_revision: i64,
}

const SORT_ASCENDING: i32 = 1;
const SORT_BY_CREATE_REVISION: i32 = 2;

impl RangeRequest {
    /// Reads everything below a directory. Values are included, because etcd 3.7 omits the leases along with them.
    pub(crate) fn directory(directory: &[u8]) -> RangeRequest {
        RangeRequest { key: directory.to_vec(), range_end: prefix_end(directory), ..RangeRequest::default() }
    }

    /// Reads the `limit` oldest names below a directory.
    pub(crate) fn oldest(limit: i64, directory: &[u8]) -> RangeRequest {
        RangeRequest {
            limit,
            sort_order: SORT_ASCENDING,
            sort_target: SORT_BY_CREATE_REVISION,
            ..RangeRequest::directory(directory)
        }
    }

    /// Reads one name.
    pub(crate) fn name(name: &[u8]) -> RangeRequest {
        RangeRequest { key: name.to_vec(), ..RangeRequest::default() }
    }
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct RangeResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) header: Option<Header>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) kvs: Vec<KeyValue>,
    #[prost(bool, tag = "3")]
    pub(crate) more: bool,
    /// The number of keys in the range, including those beyond the limit.
    #[prost(int64, tag = "4")]
    pub(crate) count: i64,
}

#[derive(Clone, PartialEq, Message)]
struct PutRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
    #[prost(int64, tag = "3")]
    lease: i64,
    /// Keeps the current value.
    #[prost(bool, tag = "5")]
    ignore_value: bool,
    /// Keeps the current lease.
    #[prost(bool, tag = "6")]
    ignore_lease: bool,
}

#[derive(Clone, PartialEq, Message)]
struct DeleteRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bool, tag = "3")]
    prev_kv: bool,
}

#[derive(Clone, PartialEq, Message)]
struct DeleteResponse {
    #[prost(int64, tag = "2")]
    deleted: i64,
}

/// One operation of a transaction. It is a `oneof`, so exactly one field is set.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Op {
    #[prost(message, optional, tag = "1")]
    range: Option<RangeRequest>,
    #[prost(message, optional, tag = "2")]
    put: Option<PutRequest>,
    #[prost(message, optional, tag = "3")]
    delete: Option<DeleteRequest>,
    #[prost(message, optional, tag = "4")]
    txn: Option<TxnRequest>,
}

impl Op {
    pub(crate) fn read(range: RangeRequest) -> Op {
        Op { range: Some(range), ..Op::default() }
    }

    /// Creates an entry, or replaces its value and lease.
    pub(crate) fn put(name: &[u8], value: Vec<u8>, lease: i64) -> Op {
        Op::write(PutRequest { key: name.to_vec(), value, lease, ..PutRequest::default() })
    }

    /// Replaces the value of an entry, and keeps its lease.
    pub(crate) fn set_value(name: &[u8], value: Vec<u8>) -> Op {
        Op::write(PutRequest { key: name.to_vec(), value, ignore_lease: true, ..PutRequest::default() })
    }

    /// Rewrites an entry without changing it, which produces a watch event.
    pub(crate) fn touch(name: &[u8]) -> Op {
        let key = name.to_vec();
        Op::write(PutRequest { key, ignore_value: true, ignore_lease: true, ..PutRequest::default() })
    }

    fn write(put: PutRequest) -> Op {
        Op { put: Some(put), ..Op::default() }
    }

    /// Moves an entry to another lease if it is still on `from_lease`, and reads the entry in either case.
    ///
    /// A move that is overtaken by a later one changes nothing, because an entry never returns to a lease from which a
    /// move is unanswered.
    pub(crate) fn move_entry(name: &[u8], create_revision: i64, from_lease: i64, to_lease: i64) -> Op {
        let attach = Op::write(PutRequest {
            key: name.to_vec(),
            lease: to_lease,
            ignore_value: true,
            ..PutRequest::default()
        });
        let read = Op::read(RangeRequest::name(name));
        Op::nested(TxnRequest::conditional(
            vec![Compare::same_entry(name, create_revision), Compare::on_lease(name, from_lease)],
            vec![attach, read.clone()],
            vec![read],
        ))
    }

    pub(crate) fn delete(name: &[u8]) -> Op {
        Op { delete: Some(DeleteRequest { key: name.to_vec(), prev_kv: false }), ..Op::default() }
    }

    /// A deletion that returns the entry, and therefore needs the permissions of both a renewal and a release.
    pub(crate) fn read_and_delete(name: &[u8]) -> Op {
        Op { delete: Some(DeleteRequest { key: name.to_vec(), prev_kv: true }), ..Op::default() }
    }

    /// Makes a transaction one operation of another transaction.
    pub(crate) fn nested(txn: TxnRequest) -> Op {
        Op { txn: Some(txn), ..Op::default() }
    }
}

/// The result of an operation. It is a `oneof`, from which the result of a put is omitted.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct OpResult {
    #[prost(message, optional, tag = "1")]
    pub(crate) range: Option<RangeResponse>,
    #[prost(message, optional, tag = "3")]
    delete: Option<DeleteResponse>,
    #[prost(message, optional, tag = "4")]
    pub(crate) txn: Option<TxnResponse>,
}

impl OpResult {
    /// Whether this is the result of a deletion that removed something.
    pub(crate) fn has_deleted(&self) -> bool {
        self.delete.as_ref().is_some_and(|deletion| deletion.deleted > 0)
    }

    /// The single entry that a read or an [`Op::move_entry`] returned.
    pub(crate) fn into_key_value(self) -> Option<KeyValue> {
        self.range.or_else(|| self.txn?.responses.pop()?.range)?.kvs.into_iter().next()
    }
}

// The values of `Compare::operator`.
const EQUAL: i32 = 0;
const GREATER: i32 = 1;
const LESS: i32 = 2;

// The values of `Compare::target`.
const CREATE_REVISION: i32 = 1;
const MOD_REVISION: i32 = 2;
const LEASE: i32 = 4;

/// A condition on one key, or on all keys in a range. A key that does not exist has the create revision 0.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Compare {
    #[prost(int32, tag = "1")]
    operator: i32,
    #[prost(int32, tag = "2")]
    target: i32,
    #[prost(bytes = "vec", tag = "3")]
    key: Vec<u8>,
    /// The operands are optional fields, because the protocol requires an operand to be sent even if it is 0.
    #[prost(int64, optional, tag = "5")]
    create_revision: Option<i64>,
    #[prost(int64, optional, tag = "6")]
    mod_revision: Option<i64>,
    #[prost(int64, optional, tag = "8")]
    lease: Option<i64>,
    #[prost(bytes = "vec", tag = "64")]
    range_end: Vec<u8>,
}

impl Compare {
    /// Holds if a directory is empty.
    pub(crate) fn empty(directory: &[u8]) -> Compare {
        Compare::nothing_created_after(directory, 0)
    }

    /// Holds if nothing that exists in a directory was created after `revision`.
    pub(crate) fn nothing_created_after(directory: &[u8], revision: i64) -> Compare {
        Compare::by_create_revision(LESS, directory, prefix_end(directory), revision.saturating_add(1))
    }

    /// Holds if `name` is still the entry that was created at `create_revision`. If that revision is 0, which means
    /// unknown, it holds for any entry with this name.
    pub(crate) fn same_entry(name: &[u8], create_revision: i64) -> Compare {
        match create_revision {
            0 => Compare::by_create_revision(GREATER, name, Vec::new(), 0),
            _ => Compare::by_create_revision(EQUAL, name, Vec::new(), create_revision),
        }
    }

    /// Holds if an entry has not been written since it was created at `create_revision`.
    pub(crate) fn unmodified_entry(name: &[u8], create_revision: i64) -> Compare {
        Compare::last_written_at(name, create_revision)
    }

    /// Holds if `name` has not been written or deleted since `revision`, at which it was written.
    pub(crate) fn last_written_at(name: &[u8], revision: i64) -> Compare {
        Compare {
            operator: EQUAL,
            target: MOD_REVISION,
            key: name.to_vec(),
            mod_revision: Some(revision),
            ..Compare::default()
        }
    }

    /// Holds if an entry is attached to `lease`.
    fn on_lease(name: &[u8], lease: i64) -> Compare {
        Compare {
            operator: EQUAL,
            target: LEASE,
            key: name.to_vec(),
            lease: Some(lease),
            ..Compare::default()
        }
    }

    fn by_create_revision(operator: i32, key: &[u8], range_end: Vec<u8>, revision: i64) -> Compare {
        Compare {
            operator,
            target: CREATE_REVISION,
            key: key.to_vec(),
            create_revision: Some(revision),
            range_end,
            ..Compare::default()
        }
    }
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct TxnRequest {
    #[prost(message, repeated, tag = "1")]
    compare: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    success: Vec<Op>,
    #[prost(message, repeated, tag = "3")]
    failure: Vec<Op>,
}

impl TxnRequest {
    /// Executes all operations atomically.
    pub(crate) fn all(operations: Vec<Op>) -> TxnRequest {
        TxnRequest::conditional(Vec::new(), operations, Vec::new())
    }

    /// Executes `write` only if the entry is still the one that was created at `create_revision`. Names are reused, so
    /// a write that arrives late may find a newer entry under the same name.
    pub(crate) fn if_same_entry(name: &[u8], create_revision: i64, write: Op) -> TxnRequest {
        TxnRequest::conditional(vec![Compare::same_entry(name, create_revision)], vec![write], Vec::new())
    }

    /// Executes `success` if all comparisons hold, and `failure` otherwise.
    pub(crate) fn conditional(compare: Vec<Compare>, success: Vec<Op>, failure: Vec<Op>) -> TxnRequest {
        TxnRequest { compare, success, failure }
    }
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct TxnResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) header: Option<Header>,
    #[prost(bool, tag = "2")]
    pub(crate) succeeded: bool,
    #[prost(message, repeated, tag = "3")]
    pub(crate) responses: Vec<OpResult>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct GrantRequest {
    /// The requested TTL in seconds.
    #[prost(int64, tag = "1")]
    pub(crate) ttl: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct RevokeRequest {
    #[prost(int64, tag = "1")]
    pub(crate) id: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct RevokeResponse {}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct KeepAliveRequest {
    #[prost(int64, tag = "1")]
    pub(crate) id: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct TimeToLiveRequest {
    #[prost(int64, tag = "1")]
    pub(crate) id: i64,
}

/// The fields that the responses to a grant, a keep-alive and a time-to-live request have in common.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct LeaseResponse {
    #[prost(int64, tag = "2")]
    pub(crate) id: i64,
    /// The TTL in seconds. A grant may return more than was requested, and a time-to-live request rounds down. If the
    /// lease no longer exists, a keep-alive returns 0 and a time-to-live request returns a negative number.
    #[prost(int64, tag = "3")]
    pub(crate) ttl: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct AuthenticateRequest {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(string, tag = "2")]
    pub(super) password: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct AuthenticateResponse {
    #[prost(string, tag = "2")]
    pub(super) token: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct StatusRequest {}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct StatusResponse {
    /// The version of the member that has responded.
    #[prost(string, tag = "2")]
    pub(crate) version: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct MemberListRequest {}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct MemberListResponse {
    #[prost(message, repeated, tag = "2")]
    pub(crate) members: Vec<ListedMember>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ListedMember {
    #[prost(bool, tag = "5")]
    pub(crate) is_learner: bool,
}

/// A `oneof`, so exactly one field is set.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct WatchRequest {
    #[prost(message, optional, tag = "1")]
    pub(crate) create: Option<WatchCreate>,
    #[prost(message, optional, tag = "2")]
    pub(crate) cancel: Option<WatchCancel>,
}

// The values of `WatchCreate::filters`. Each suppresses one kind of event.
pub(crate) const NO_PUT: i32 = 0;
pub(crate) const NO_DELETE: i32 = 1;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct WatchCreate {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) range_end: Vec<u8>,
    #[prost(int32, repeated, tag = "5")]
    pub(crate) filters: Vec<i32>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct WatchCancel {
    #[prost(int64, tag = "1")]
    pub(crate) id: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct WatchResponse {
    #[prost(int64, tag = "2")]
    pub(crate) id: i64,
    #[prost(bool, tag = "3")]
    pub(crate) created: bool,
    #[prost(bool, tag = "4")]
    pub(crate) canceled: bool,
    #[prost(message, repeated, tag = "11")]
    pub(crate) events: Vec<Event>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Event {
    #[prost(message, optional, tag = "2")]
    pub(crate) kv: Option<KeyValue>,
}
