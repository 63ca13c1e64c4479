//! A minimal ZooKeeper client: the wire protocol, the session handshake and the meaning of errors.
//!
//! The engine does not use a general-purpose client, because a lock depends on details that such a client manages
//! internally:
//!
//! - A lock is valid only as long as the session that owns its node. The engine must choose the session of each
//!   request, move nodes between sessions, and know which timeout the server granted each time a session is resumed.
//! - After a connection fails, the engine must know whether each request was sent. One that may have taken effect must
//!   be undone.
//! - An unresponsive connection must be replaced within a fraction of a short TTL.
//!
//! This module has no tasks. [`sessions`](super::sessions) drives its connections.

mod acl;
mod connector;
pub(super) mod failure;
pub(super) mod framing;
pub(super) mod proto;

pub(super) use self::acl::AclEntry;
pub(super) use self::connector::{Connection, Connector, Handshake};
