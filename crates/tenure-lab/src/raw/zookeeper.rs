//! A blocking ZooKeeper client.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use super::dial;

/// The code for a node that does not exist.
pub const NO_NODE: i32 = -101;
/// The code for a missing permission.
const NO_AUTH: i32 = -102;

/// A connection with a dedicated session.
#[derive(Debug)]
pub struct Zk<S = TcpStream> {
    stream: S,
    xid: i32,
    session: i64,
}

/// The create mode of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lives {
    /// Persistent: the node exists until it is deleted.
    On,
    /// Ephemeral: the node is deleted when the session ends.
    WithSession,
    /// Ephemeral and sequential: the server appends a sequence number to the name.
    WithSessionNumbered,
}

/// The data and metadata of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// The data.
    pub data: Vec<u8>,
    /// The id of the transaction that created the node (`czxid`).
    pub made_by: i64,
    /// The session that owns an ephemeral node, or 0 (`ephemeralOwner`).
    pub session: i64,
    /// How many times a child was created or deleted (`cversion`).
    pub changes: i32,
    /// The number of children.
    pub children: i32,
}

impl Node {
    /// Returns how many children were ever created, which determines the next sequence number.
    #[must_use]
    pub fn entries(&self) -> i32 {
        // `changes` counts a deleted child twice and an existing child once.
        self.changes / 2 + (self.changes % 2 + self.children) / 2
    }
}

impl Zk {
    /// Connects and starts a session with the session timeout `timeout`.
    ///
    /// # Errors
    /// If the server cannot be reached, or does not reply within `limit`.
    pub fn connect(address: SocketAddr, timeout: Duration, limit: Duration) -> io::Result<Zk> {
        Zk::begin(dial(address, limit)?, timeout)
    }
}

impl<S: Read + Write> Zk<S> {
    /// Starts a session on an existing connection.
    ///
    /// # Errors
    /// If the server does not reply.
    pub fn begin(stream: S, timeout: Duration) -> io::Result<Zk<S>> {
        let mut zk = Zk { stream, xid: 0, session: 0 };
        let mut handshake = vec![0; 12];
        handshake.extend(i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX).to_be_bytes());
        handshake.extend([0; 8]);
        handshake.extend(16_i32.to_be_bytes());
        handshake.extend([0; 17]);
        zk.session = long(&zk.exchange(&handshake)?, 8)?;
        Ok(zk)
    }

    /// The session's id.
    #[must_use]
    pub fn session(&self) -> i64 {
        self.session
    }

    /// Sends a message and returns the server's next message.
    fn exchange(&mut self, message: &[u8]) -> io::Result<Vec<u8>> {
        self.stream.write_all(&bytes(message))?;
        let mut length = [0; 4];
        self.stream.read_exact(&mut length)?;
        let mut reply = vec![0; u32::from_be_bytes(length) as usize];
        self.stream.read_exact(&mut reply)?;
        Ok(reply)
    }

    /// Sends one operation on a node and returns its reply; `None` if the node does not exist.
    fn request(&mut self, operation: i32, path: &str, rest: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.xid += 1;
        let head = [self.xid.to_be_bytes(), operation.to_be_bytes()].concat();
        let reply = self.exchange(&[&head, &text(path), rest].concat())?;
        match int(&reply, 12)? {
            0 => Ok(Some(reply[16..].to_vec())),
            NO_NODE => Ok(None),
            code => Err(rejected(path, code)),
        }
    }

    /// Creates a node that every client may use, and returns its path.
    ///
    /// # Errors
    /// If the server does not reply, or rejects the request.
    pub fn create(&mut self, path: &str, data: &[u8], lives: Lives) -> io::Result<String> {
        let made = self.request(1, path, &creation(data, lives))?.ok_or_else(|| rejected(path, NO_NODE))?;
        String::from_utf8(made[4..].to_vec()).map_err(io::Error::other)
    }

    /// Creates persistent nodes from their paths and data, in one transaction.
    ///
    /// # Errors
    /// If the server does not reply, or rejects the request.
    pub fn create_all<'a>(&mut self, nodes: impl Iterator<Item = (String, &'a [u8])>) -> io::Result<()> {
        const CREATE: i32 = 1;
        const MULTI: i32 = 14;
        const END: i32 = -1;
        let header =
            |step: i32| [&step.to_be_bytes()[..], &[u8::from(step == END)], &END.to_be_bytes()].concat();
        self.xid += 1;
        let mut message = [self.xid.to_be_bytes(), MULTI.to_be_bytes()].concat();
        for (path, data) in nodes {
            message.extend([header(CREATE), text(&path), creation(data, Lives::On)].concat());
        }
        message.extend(header(END));
        // If any step has failed, the first result is an error too.
        match int(&self.exchange(&message)?, 16)? {
            CREATE => Ok(()),
            _ => Err(io::Error::other("the server rejected the creation of a node")),
        }
    }

    /// Gives every client exactly these permissions on a node, as letters of `rwcda`.
    ///
    /// # Errors
    /// If the server does not reply, or rejects the request.
    pub fn set_permissions(&mut self, path: &str, letters: &str) -> io::Result<()> {
        self.set_acl(path, &[("world", "anyone", letters)])
    }

    /// Replaces the ACL of a node. Each entry has a scheme, an ID and letters of `rwcda`.
    ///
    /// # Errors
    /// If the server does not reply, or rejects the request.
    pub fn set_acl(&mut self, path: &str, entries: &[(&str, &str, &str)]) -> io::Result<()> {
        const ANY_VERSION: i32 = -1;
        let mut rest = i32::try_from(entries.len()).map_err(io::Error::other)?.to_be_bytes().to_vec();
        for (scheme, id, letters) in entries {
            let granted = "rwcda".chars().enumerate().filter(|(_, letter)| letters.contains(*letter));
            let permissions: i32 = granted.map(|(bit, _)| 1 << bit).sum();
            rest.extend([permissions.to_be_bytes().to_vec(), text(scheme), text(id)].concat());
        }
        rest.extend(ANY_VERSION.to_be_bytes());
        self.request(7, path, &rest)?.map(drop).ok_or_else(|| rejected(path, NO_NODE))
    }

    /// Returns the ACL of a node, as the server encodes it.
    ///
    /// # Errors
    /// If the server does not reply, or rejects the request.
    pub fn acl(&mut self, path: &str) -> io::Result<Vec<u8>> {
        const STAT_BYTES: usize = 68;
        let mut reply = self.request(6, path, &[])?.ok_or_else(|| rejected(path, NO_NODE))?;
        reply.truncate(reply.len().saturating_sub(STAT_BYTES));
        Ok(reply)
    }

    /// Adds the `digest` identity `user:password` to the connection.
    ///
    /// # Errors
    /// If the server does not reply.
    pub fn log_in(&mut self, login: &str) -> io::Result<()> {
        const AUTH_XID: i32 = -4;
        const AUTH: i32 = 100;
        let head = [AUTH_XID, AUTH, 0].map(i32::to_be_bytes).concat();
        self.exchange(&[head, text("digest"), text(login)].concat()).map(drop)
    }

    /// Deletes a node. Returns false if it did not exist.
    ///
    /// # Errors
    /// If the server does not reply, or rejects the request.
    pub fn delete(&mut self, path: &str) -> io::Result<bool> {
        Ok(self.request(2, path, &(-1_i32).to_be_bytes())?.is_some())
    }

    /// Reads a node. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// If the server does not reply, or rejects the request.
    pub fn node(&mut self, path: &str) -> io::Result<Option<Node>> {
        let Some(reply) = self.request(4, path, &[0])? else { return Ok(None) };
        let record = 4 + usize::try_from(int(&reply, 0)?).unwrap_or(0);
        Ok(Some(Node {
            data: reply[4..record].to_vec(),
            made_by: long(&reply, record)?,
            session: long(&reply, record + 44)?,
            changes: int(&reply, record + 36)?,
            children: int(&reply, record + 56)?,
        }))
    }

    /// Returns the sorted names of a node's children. The list is empty if the node does not exist.
    ///
    /// # Errors
    /// If the server does not reply, or rejects the request.
    pub fn children(&mut self, path: &str) -> io::Result<Vec<String>> {
        let Some(reply) = self.request(8, path, &[0])? else { return Ok(Vec::new()) };
        let mut names = Vec::new();
        let mut at = 4;
        for _ in 0..int(&reply, 0)? {
            let end = at + 4 + usize::try_from(int(&reply, at)?).unwrap_or(0);
            names.push(String::from_utf8_lossy(&reply[at + 4..end]).into_owned());
            at = end;
        }
        names.sort_unstable();
        Ok(names)
    }
}

/// Encodes what follows the path in a request to create a node that every client may use.
fn creation(data: &[u8], lives: Lives) -> Vec<u8> {
    let flags: i32 = match lives {
        Lives::On => 0,
        Lives::WithSession => 1,
        Lives::WithSessionNumbered => 3,
    };
    let open_acl = [1_i32.to_be_bytes(), 31_i32.to_be_bytes()].concat();
    [bytes(data), open_acl, text("world"), text("anyone"), flags.to_be_bytes().to_vec()].concat()
}

/// Sends a four-letter command and returns the reply.
///
/// # Errors
/// If the server does not reply within `limit`.
pub fn word(address: SocketAddr, word: &str, limit: Duration) -> io::Result<String> {
    word_over(dial(address, limit)?, word)
}

/// Like [`word`], but over an existing connection, which the server closes after the reply.
///
/// # Errors
/// If the server does not reply.
pub fn word_over(mut stream: impl Read + Write, word: &str) -> io::Result<String> {
    stream.write_all(word.as_bytes())?;
    let mut reply = String::new();
    stream.read_to_string(&mut reply)?;
    Ok(reply)
}

fn rejected(path: &str, code: i32) -> io::Error {
    let kind = if code == NO_AUTH { io::ErrorKind::PermissionDenied } else { io::ErrorKind::Other };
    io::Error::new(kind, format!("{path}: the server rejected the request with code {code}"))
}

fn text(text: &str) -> Vec<u8> {
    bytes(text.as_bytes())
}

fn bytes(data: &[u8]) -> Vec<u8> {
    let length = i32::try_from(data.len()).unwrap_or(i32::MAX);
    [&length.to_be_bytes(), data].concat()
}

fn int(bytes: &[u8], at: usize) -> io::Result<i32> {
    let four = bytes.get(at..at + 4).and_then(|four| four.try_into().ok());
    four.map(i32::from_be_bytes).ok_or_else(|| io::Error::other("the reply is too short"))
}

fn long(bytes: &[u8], at: usize) -> io::Result<i64> {
    let eight = bytes.get(at..at + 8).and_then(|eight| eight.try_into().ok());
    eight.map(i64::from_be_bytes).ok_or_else(|| io::Error::other("the reply is too short"))
}
