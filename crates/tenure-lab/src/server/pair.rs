//! A primary and its replica behind one address, and the ways in which swapping their roles can fail.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{fmt, io};

use super::MovingAddress;

/// Two servers, and an address that follows the primary.
#[derive(Debug)]
pub struct Replicated<S> {
    // Declared before the servers, so that its connections close first.
    address: MovingAddress,
    servers: [S; 2],
    /// The index of the primary.
    primary: AtomicUsize,
}

impl<S> Replicated<S> {
    /// `address` must lead to `primary`.
    pub(super) fn new(primary: S, replica: S, address: MovingAddress) -> Replicated<S> {
        Replicated { address, servers: [primary, replica], primary: AtomicUsize::new(0) }
    }

    /// The address for clients.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address.address()
    }

    /// Both servers, beginning with the original primary.
    #[must_use]
    pub fn servers(&self) -> &[S] {
        &self.servers
    }

    /// The current primary.
    #[must_use]
    pub fn primary(&self) -> &S {
        &self.servers[self.primary.load(Ordering::SeqCst)]
    }

    /// The current replica.
    #[must_use]
    pub fn replica(&self) -> &S {
        &self.servers[1 - self.primary.load(Ordering::SeqCst)]
    }

    /// Records that the replica, which listens at `promoted`, is now the primary, and sends new connections there.
    pub(super) fn swap_roles(&self, promoted: SocketAddr) {
        self.primary.fetch_xor(1, Ordering::SeqCst);
        self.address.point_at(promoted);
    }
}

/// Why an operation on a deployment failed.
#[derive(Debug)]
pub enum OperationError {
    /// The replica no longer applies the primary's writes. The text is the server's explanation.
    ReplicationStopped(String),
    /// A server did not start, did not reply, or rejected a command.
    Io(io::Error),
}

impl fmt::Display for OperationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OperationError::ReplicationStopped(why) => write!(f, "replication has stopped: {why}"),
            OperationError::Io(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for OperationError {}

impl From<io::Error> for OperationError {
    fn from(error: io::Error) -> OperationError {
        OperationError::Io(error)
    }
}
