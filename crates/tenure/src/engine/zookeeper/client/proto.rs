//! The ZooKeeper wire protocol: the requests and replies that the engine uses.
//!
//! Writes are always sent as a transaction (`multi`), and reads as a `multiRead`, even if there is only one operation.
//! Batches and single requests therefore share one code path. The exceptions are a read that sets a watch, and that of
//! an ACL.

use std::time::Duration;

use super::AclEntry;
use super::failure::{malformed_reply, rejection};
use crate::base::error::Result;

// Every request has an id, its xid, which the reply repeats. These xids are reserved.
pub(crate) const WATCH_EVENT_XID: i32 = -1;
pub(crate) const PING_XID: i32 = -2;
pub(super) const AUTH_XID: i32 = -4;

/// Makes a write apply to every version of a node.
const ANY_VERSION: i32 = -1;

/// The server's error codes that the engine handles.
pub(crate) mod code {
    pub(crate) const OK: i32 = 0;
    /// The operation was skipped, because an earlier one in its transaction failed.
    pub(crate) const SKIPPED: i32 = -2;
    pub(crate) const UNIMPLEMENTED: i32 = -6;
    pub(crate) const BAD_ARGUMENTS: i32 = -8;
    pub(crate) const NO_NODE: i32 = -101;
    pub(crate) const NO_AUTH: i32 = -102;
    pub(crate) const BAD_VERSION: i32 = -103;
    pub(crate) const NO_CHILDREN_FOR_EPHEMERALS: i32 = -108;
    pub(crate) const NODE_EXISTS: i32 = -110;
    pub(crate) const SESSION_EXPIRED: i32 = -112;
    pub(crate) const INVALID_ACL: i32 = -114;
    pub(crate) const AUTH_FAILED: i32 = -115;
    pub(crate) const SESSION_MOVED: i32 = -118;
    pub(crate) const NOT_READ_ONLY: i32 = -119;
    pub(crate) const EPHEMERAL_ON_LOCAL_SESSION: i32 = -120;
    pub(crate) const AUTH_SCHEME_REQUIRED: i32 = -124;
    pub(crate) const QUOTA_EXCEEDED: i32 = -125;
    pub(crate) const THROTTLED: i32 = -127;
}

/// Operation codes.
mod op {
    pub(super) const CREATE: i32 = 1;
    pub(super) const DELETE: i32 = 2;
    pub(super) const GET_DATA: i32 = 4;
    pub(super) const SET_DATA: i32 = 5;
    pub(super) const GET_ACL: i32 = 6;
    pub(super) const GET_CHILDREN: i32 = 8;
    pub(super) const SYNC: i32 = 9;
    pub(super) const PING: i32 = 11;
    pub(super) const CHECK: i32 = 13;
    pub(super) const MULTI: i32 = 14;
    /// The code of the reply to the creation of a container, which includes a stat.
    pub(super) const CREATE2: i32 = 15;
    pub(super) const CREATE_CONTAINER: i32 = 19;
    pub(super) const MULTI_READ: i32 = 22;
    pub(super) const AUTH: i32 = 100;
    pub(super) const CLOSE: i32 = -11;
    pub(super) const ERROR: i32 = -1;
}

/// The kind of a new node. The discriminants are the protocol's flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CreateMode {
    /// The node exists until it is deleted.
    Persistent = 0,
    /// The server deletes the node some time after its last child was deleted.
    Container = 4,
    /// The server deletes the node when its session ends.
    Ephemeral = 1,
    /// An ephemeral node to whose name the server appends the directory's next sequence number.
    EphemeralSequential = 3,
}

/// One operation of a transaction. The first field is always the path of the node.
#[derive(Clone, Debug)]
pub(crate) enum Write {
    Create(String, Vec<u8>, CreateMode),
    /// Creates an empty persistent node with another ACL than the client's.
    CreateWithAcl(String, Vec<AclEntry>),
    Delete(String),
    SetData(String, Vec<u8>),
    /// Deletes the node if its data has this version.
    DeleteVersion(String, i32),
    /// Replaces the node's data if that has this version, and increments the version.
    SetDataVersion(String, Vec<u8>, i32),
    /// Checks that the node exists.
    Check(String),
}

impl Write {
    /// The approximate encoded size, in bytes.
    pub(crate) fn size(&self) -> usize {
        match self {
            Write::Create(path, data, _)
            | Write::SetData(path, data)
            | Write::SetDataVersion(path, data, _) => path.len() + data.len() + 64,
            Write::CreateWithAcl(path, _) => path.len() + 64,
            Write::Delete(path) | Write::Check(path) => path.len() + 16,
            Write::DeleteVersion(path, _) => path.len() + 20,
        }
    }
}

/// A read of the node at a path.
#[derive(Clone, Debug)]
pub(crate) enum Read {
    Data(String),
    Children(String),
    /// A `multiRead` cannot contain this read, so it must be the only one of its step.
    Acl(String),
}

impl Read {
    pub(crate) fn path(&self) -> &String {
        self.op_and_path().1
    }

    fn op_and_path(&self) -> (i32, &String) {
        match self {
            Read::Acl(path) => (op::GET_ACL, path),
            Read::Data(path) => (op::GET_DATA, path),
            Read::Children(path) => (op::GET_CHILDREN, path),
        }
    }
}

/// The result of one operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WriteResult {
    Done,
    Created(String),
    Set(Stat),
    Failed(i32),
}

/// The result of one read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReadResult {
    Data(Vec<u8>, Stat),
    Children(Vec<String>),
    Acl(Vec<AclEntry>),
    Failed(i32),
}

impl ReadResult {
    /// Returns the data of the node, or `None` if the node does not exist.
    pub(crate) fn data(self) -> Result<Option<(Vec<u8>, Stat)>> {
        match self {
            ReadResult::Data(data, stat) => Ok(Some((data, stat))),
            other => other.missing_or_error(),
        }
    }

    /// Returns the names of the node's children, or `None` if the node does not exist.
    pub(crate) fn children(self) -> Result<Option<Vec<String>>> {
        match self {
            ReadResult::Children(names) => Ok(Some(names)),
            other => other.missing_or_error(),
        }
    }

    fn missing_or_error<T>(self) -> Result<Option<T>> {
        match self {
            ReadResult::Failed(code::NO_NODE) => Ok(None),
            ReadResult::Failed(code) => Err(rejection(code)),
            _ => Err(malformed_reply()),
        }
    }
}

/// The fields of a node's metadata that the engine uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Stat {
    /// The id of the transaction that created the node.
    pub(crate) czxid: i64,
    /// When the node was created, in Unix milliseconds by the server's clock.
    pub(crate) ctime: i64,
    /// When the node was last modified, in the same unit.
    pub(crate) mtime: i64,
    /// How often the data has changed since the node was created.
    pub(crate) version: i32,
    /// The session that owns the node, or 0 if the node is not ephemeral.
    pub(crate) ephemeral_owner: i64,
}

/// The start of every reply, except that to a connect request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplyHeader {
    pub(crate) xid: i32,
    /// For a write, the id of its transaction.
    pub(crate) zxid: i64,
    pub(crate) code: i32,
}

/// The parameters of a session, as the client requests them or the server grants them.
#[derive(Clone, Debug, Default)]
pub(crate) struct SessionParams {
    /// The id 0 requests a new session.
    pub(crate) id: i64,
    pub(crate) password: Vec<u8>,
    pub(crate) timeout_ms: i32,
}

impl SessionParams {
    pub(crate) fn timeout(&self) -> Duration {
        Duration::from_millis(u64::try_from(self.timeout_ms).unwrap_or_default())
    }
}

/// Appends requests to a buffer, each prefixed with its length.
#[derive(Debug, Default)]
pub(crate) struct Encoder(pub(crate) Vec<u8>);

impl Encoder {
    fn message(&mut self, fill: impl FnOnce(&mut Encoder)) {
        let start = self.0.len();
        self.int(0);
        fill(self);
        let length = i32::try_from(self.0.len() - start - 4).unwrap_or(i32::MAX);
        self.0[start..start + 4].copy_from_slice(&length.to_be_bytes());
    }

    fn request(&mut self, xid: i32, op: i32, fill: impl FnOnce(&mut Encoder)) {
        self.message(|to| {
            to.int(xid);
            to.int(op);
            fill(to);
        });
    }

    fn int(&mut self, value: i32) {
        self.0.extend_from_slice(&value.to_be_bytes());
    }

    fn long(&mut self, value: i64) {
        self.0.extend_from_slice(&value.to_be_bytes());
    }

    fn flag(&mut self, value: bool) {
        self.0.push(u8::from(value));
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.int(i32::try_from(bytes.len()).unwrap_or(i32::MAX));
        self.0.extend_from_slice(bytes);
    }

    /// Opens or resumes a session.
    pub(crate) fn connect(&mut self, params: &SessionParams) {
        self.message(|to| {
            // The protocol version.
            to.int(0);
            // The last zxid that the client has seen. If the real value were sent, a server that has lost its data
            // would reject the client forever. Each connection starts with a `sync` instead.
            to.long(0);
            to.int(params.timeout_ms);
            to.long(params.id);
            if params.password.is_empty() {
                to.bytes(&[0; 16]);
            } else {
                to.bytes(&params.password);
            }
            // The client does not accept a read-only server.
            to.flag(false);
        });
    }

    pub(crate) fn login(&mut self, user_and_password: &[u8]) {
        self.request(AUTH_XID, op::AUTH, |to| {
            to.int(0);
            to.bytes(b"digest");
            to.bytes(user_and_password);
        });
    }

    pub(crate) fn ping(&mut self) {
        self.request(PING_XID, op::PING, |_| {});
    }

    pub(crate) fn close(&mut self, xid: i32) {
        self.request(xid, op::CLOSE, |_| {});
    }

    /// Makes later reads on this connection at least as recent as the leader's current state.
    pub(crate) fn sync(&mut self, xid: i32) {
        self.request(xid, op::SYNC, |to| to.bytes(b"/"));
    }

    /// Encodes a read outside a `multiRead`. Unless it reads an ACL, it sets a watch for the node's next change.
    pub(crate) fn lone_read(&mut self, xid: i32, read: &Read) {
        let (op, path) = read.op_and_path();
        self.request(xid, op, |to| {
            to.bytes(path.as_bytes());
            if op != op::GET_ACL {
                to.flag(true);
            }
        });
    }

    /// Encodes a transaction. Any nodes that it creates get `acl`.
    pub(crate) fn writes<'a>(&mut self, xid: i32, acl: &[AclEntry], writes: impl Iterator<Item = &'a Write>) {
        self.request(xid, op::MULTI, |to| {
            writes.for_each(|write| to.write(write, acl));
            to.end_of_operations();
        });
    }

    pub(crate) fn reads<'a>(&mut self, xid: i32, reads: impl Iterator<Item = &'a Read>) {
        self.request(xid, op::MULTI_READ, |to| {
            for read in reads {
                let (op, path) = read.op_and_path();
                to.operation_header(op);
                to.bytes(path.as_bytes());
                to.flag(false);
            }
            to.end_of_operations();
        });
    }

    /// Starts an operation inside a `multi` or `multiRead`. The fields are the opcode, a done flag and an error code.
    fn operation_header(&mut self, op: i32) {
        self.int(op);
        self.flag(false);
        self.int(-1);
    }

    /// Ends a `multi` or `multiRead` with a header whose done flag is set.
    fn end_of_operations(&mut self) {
        self.int(op::ERROR);
        self.flag(true);
        self.int(-1);
    }

    /// Encodes what follows the path in the creation of a node.
    fn creation(&mut self, data: &[u8], acl: &[AclEntry], mode: CreateMode) {
        self.bytes(data);
        self.int(i32::try_from(acl.len()).unwrap_or(i32::MAX));
        for entry in acl {
            self.int(entry.permissions);
            self.bytes(entry.scheme.as_bytes());
            self.bytes(entry.id.as_bytes());
        }
        self.int(mode as i32);
    }

    fn write(&mut self, write: &Write, acl: &[AclEntry]) {
        let (op, path) = match write {
            Write::Create(path, _, CreateMode::Container) => (op::CREATE_CONTAINER, path),
            Write::Create(path, ..) | Write::CreateWithAcl(path, _) => (op::CREATE, path),
            Write::Delete(path) | Write::DeleteVersion(path, _) => (op::DELETE, path),
            Write::SetData(path, _) | Write::SetDataVersion(path, ..) => (op::SET_DATA, path),
            Write::Check(path) => (op::CHECK, path),
        };
        self.operation_header(op);
        self.bytes(path.as_bytes());
        match write {
            Write::Create(_, data, mode) => self.creation(data, acl, *mode),
            Write::CreateWithAcl(_, acl) => self.creation(&[], acl, CreateMode::Persistent),
            Write::SetData(_, data) => {
                self.bytes(data);
                self.int(ANY_VERSION);
            }
            Write::SetDataVersion(_, data, version) => {
                self.bytes(data);
                self.int(*version);
            }
            Write::DeleteVersion(_, version) => self.int(*version),
            Write::Delete(_) | Write::Check(_) => self.int(ANY_VERSION),
        }
    }
}

/// What precedes each result in the reply to a `multi` or `multiRead`.
enum ResultHeader {
    Operation(i32),
    End,
}

/// Parses a reply. Every method returns `None` if the reply is malformed.
#[derive(Debug)]
pub(crate) struct Decoder<'a>(pub(crate) &'a [u8]);

impl<'a> Decoder<'a> {
    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(taken)
    }

    fn int(&mut self) -> Option<i32> {
        Some(i32::from_be_bytes(self.take(4)?.try_into().ok()?))
    }

    fn long(&mut self) -> Option<i64> {
        Some(i64::from_be_bytes(self.take(8)?.try_into().ok()?))
    }

    fn bytes(&mut self) -> Option<&'a [u8]> {
        match self.int()? {
            // The server sends this length for a node without data.
            -1 => Some(&[]),
            length => self.take(usize::try_from(length).ok()?),
        }
    }

    fn text(&mut self) -> Option<String> {
        String::from_utf8(self.bytes()?.to_vec()).ok()
    }

    fn texts(&mut self) -> Option<Vec<String>> {
        (0..self.int()?).map(|_| self.text()).collect()
    }

    fn acl(&mut self) -> Option<Vec<AclEntry>> {
        let count = self.int()?;
        let mut entry =
            || Some(AclEntry { permissions: self.int()?, scheme: self.text()?, id: self.text()? });
        (0..count).map(|_| entry()).collect()
    }

    fn stat(&mut self) -> Option<Stat> {
        let czxid = self.long()?;
        let _mzxid = self.long()?;
        let ctime = self.long()?;
        let mtime = self.long()?;
        let version = self.int()?;
        let _child_and_acl_versions = self.take(8)?;
        let ephemeral_owner = self.long()?;
        let _sizes_and_pzxid = self.take(16)?;
        Some(Stat { czxid, ctime, mtime, version, ephemeral_owner })
    }

    /// Parses the reply to a connect request. The id is 0 if the session has expired.
    pub(crate) fn session_params(mut self) -> Option<SessionParams> {
        let _version = self.int()?;
        let timeout_ms = self.int()?;
        Some(SessionParams { timeout_ms, id: self.long()?, password: self.bytes()?.to_vec() })
    }

    pub(crate) fn header(&mut self) -> Option<ReplyHeader> {
        Some(ReplyHeader { xid: self.int()?, zxid: self.long()?, code: self.int()? })
    }

    /// Parses a watch event, and returns its path.
    pub(crate) fn event_path(mut self) -> Option<String> {
        let _type_and_state = self.take(8)?;
        self.text()
    }

    /// Parses the reply to a read outside a `multiRead`.
    pub(crate) fn lone_result(mut self, read: &Read) -> Option<ReadResult> {
        match read {
            Read::Acl(_) => self.acl().map(ReadResult::Acl),
            _ => self.read_result(read.op_and_path().0),
        }
    }

    fn read_result(&mut self, op: i32) -> Option<ReadResult> {
        match op {
            op::GET_DATA => Some(ReadResult::Data(self.bytes()?.to_vec(), self.stat()?)),
            op::GET_CHILDREN => Some(ReadResult::Children(self.texts()?)),
            op::ERROR => Some(ReadResult::Failed(self.int()?)),
            _ => None,
        }
    }

    fn result_header(&mut self) -> Option<ResultHeader> {
        let op = self.int()?;
        let is_done = self.take(1)?[0] != 0;
        let _code = self.int()?;
        Some(if is_done { ResultHeader::End } else { ResultHeader::Operation(op) })
    }

    pub(crate) fn write_results(mut self) -> Option<Vec<WriteResult>> {
        let mut results = Vec::new();
        while let ResultHeader::Operation(op) = self.result_header()? {
            results.push(match op {
                op::CREATE => WriteResult::Created(self.text()?),
                op::CREATE2 | op::CREATE_CONTAINER => {
                    let path = self.text()?;
                    self.stat()?;
                    WriteResult::Created(path)
                }
                op::DELETE | op::CHECK => WriteResult::Done,
                op::SET_DATA => WriteResult::Set(self.stat()?),
                op::ERROR => WriteResult::Failed(self.int()?),
                _ => return None,
            });
        }
        Some(results)
    }

    pub(crate) fn read_results(mut self) -> Option<Vec<ReadResult>> {
        let mut results = Vec::new();
        while let ResultHeader::Operation(op) = self.result_header()? {
            results.push(self.read_result(op)?);
        }
        Some(results)
    }
}

/// The index and error code of the operation that made a transaction fail. Returns `None` if it succeeded.
pub(crate) fn failed_operation(results: &[WriteResult]) -> Option<(usize, i32)> {
    results.iter().enumerate().find_map(|(index, result)| match result {
        WriteResult::Failed(code) if ![code::OK, code::SKIPPED].contains(code) => Some((index, *code)),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_transaction() {
        let mut encoder = Encoder::default();
        let writes = [Write::Check("/".to_owned())];
        encoder.writes(7, &[], writes.iter());
        let golden = b"\0\0\0\x1f\0\0\0\x07\0\0\0\x0e\0\0\0\x0d\0\xff\xff\xff\xff\0\0\0\x01/\xff\xff\xff\xff\xff\xff\xff\xff\x01\xff\xff\xff\xff";
        let length = u8::try_from(golden.len() - 4).unwrap();
        assert_eq!(encoder.0[3], length);
        assert_eq!(encoder.0[4..], golden[4..]);
    }

    /// These replies were captured from ZooKeeper 3.8.0.
    #[test]
    fn transaction_replies_are_parsed() {
        let rejected = b"\xff\xff\xff\xff\0\0\0\0\0\0\0\0\0\xff\xff\xff\xff\0\xff\xff\xff\x9b\xff\xff\xff\x9b\xff\xff\xff\xff\0\xff\xff\xff\xfe\xff\xff\xff\xfe\xff\xff\xff\xff\x01\xff\xff\xff\xff";
        let written = Decoder(rejected).write_results().unwrap();
        assert_eq!(written, [WriteResult::Failed(0), WriteResult::Failed(-101), WriteResult::Failed(-2)]);
        assert_eq!(failed_operation(&written), Some((1, code::NO_NODE)));
        let created = b"\0\0\0\x01\0\0\0\0\0\0\0\0\x14/d/y-lock-0000000001\0\0\0\x0d\0\0\0\0\0\xff\xff\xff\xff\x01\xff\xff\xff\xff";
        let written = Decoder(created).write_results().unwrap();
        assert_eq!(written, [WriteResult::Created("/d/y-lock-0000000001".to_owned()), WriteResult::Done]);
        assert_eq!(failed_operation(&written), None);
        for end in 0..created.len() {
            assert_eq!(Decoder(&created[..end]).write_results(), None, "{end}");
        }
    }
}
