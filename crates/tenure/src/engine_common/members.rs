//! The order in which a client tries the members of a cluster.
//!
//! A name with several addresses is as good as a list of them. A member that is cut off from its peers still accepts
//! connections, so a client that always took the first address would never leave it.

use std::io;
use std::net::SocketAddr;

use tokio::net::TcpStream;

use super::dial::{HEAD_START, address_error, dial_address, race};
use crate::base::lookup::resolve;

/// A position among the hosts of a URL and their addresses.
///
/// Positions are numbers. Consecutive positions are at consecutive hosts, and each round of the hosts begins one
/// address further. A client therefore leaves a member by adding one to its position.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HostCursor {
    first: usize,
    host_count: usize,
    /// How many of the host's addresses have been passed over.
    skipped: usize,
    /// How many addresses follow the one that has accepted a connection.
    remaining: usize,
}

impl HostCursor {
    pub(crate) fn new(position: usize, host_count: usize) -> HostCursor {
        HostCursor { first: position, host_count, skipped: 0, remaining: 0 }
    }

    pub(crate) fn position(self) -> usize {
        self.first + self.skipped * self.host_count
    }

    /// Returns the index of the host in the URL.
    pub(crate) fn host(self) -> usize {
        self.first % self.host_count
    }

    /// Returns the host's addresses from this position on, each with its own cursor.
    pub(crate) async fn addresses(self, host: &str, port: u16) -> io::Result<Vec<(HostCursor, SocketAddr)>> {
        self.arrange(resolve(host, port).await?)
    }

    fn arrange(self, mut addresses: Vec<SocketAddr>) -> io::Result<Vec<(HostCursor, SocketAddr)>> {
        // Name servers shuffle their answers.
        addresses.sort_unstable();
        addresses.dedup();
        let count = addresses.len();
        if self.skipped >= count {
            return Err(io::Error::other("the host name resolves to no further address"));
        }
        addresses.rotate_left(self.first / self.host_count % count);
        let cursor = |skipped| HostCursor { skipped, remaining: count - skipped - 1, ..self };
        Ok((self.skipped..count).map(|skipped| (cursor(skipped), addresses[skipped])).collect())
    }

    /// Connects to the first address that responds, and moves to it.
    pub(crate) async fn dial(&mut self, host: &str, port: u16) -> io::Result<TcpStream> {
        self.remaining = 0;
        let attempt =
            |(cursor, address)| async move { io::Result::Ok((cursor, dial_address(address).await?)) };
        let attempts = self.addresses(host, port).await?.into_iter().map(attempt).collect();
        let (cursor, stream) = race(attempts, HEAD_START).await.map_err(address_error)?;
        *self = cursor;
        Ok(stream)
    }

    /// Moves on from a server that has accepted the connection and then failed. Returns false if the host has no
    /// further address.
    pub(crate) fn try_next_address(&mut self) -> bool {
        let has_next = std::mem::take(&mut self.remaining) > 0;
        self.skipped += usize::from(has_next);
        has_next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(cursor: HostCursor, answer: &[u16]) -> Vec<(usize, u16)> {
        let addresses = answer.iter().map(|port| SocketAddr::from(([127, 0, 0, 1], *port))).collect();
        let arranged = cursor.arrange(addresses).unwrap();
        arranged.into_iter().map(|(cursor, address)| (cursor.position(), address.port())).collect()
    }

    #[test]
    fn the_next_position_begins_with_another_address_however_the_answer_is_shuffled() {
        assert_eq!(order(HostCursor::new(0, 1), &[3, 1, 2]), [(0, 1), (1, 2), (2, 3)]);
        assert_eq!(order(HostCursor::new(1, 1), &[2, 1, 3, 1]), [(1, 2), (2, 3), (3, 1)]);
    }

    #[test]
    fn each_round_of_the_hosts_begins_one_address_further() {
        assert_eq!(order(HostCursor::new(1, 2), &[1, 2]), [(1, 1), (3, 2)]);
        assert_eq!(order(HostCursor::new(3, 2), &[1, 2]), [(3, 2), (5, 1)]);
    }
}
