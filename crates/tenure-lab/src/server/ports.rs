//! Reserves ports, so that no other test takes one even while its server is down.

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::ops::Range;
use std::os::fd::OwnedFd;

use rand::RngExt;
use tenure::internals::unpoisoned::Mutex;

/// These ports are below the range that the kernel uses for outgoing connections.
const PORTS: Range<u16> = 20_000..32_000;
/// A block belongs to the process that listens on its first port.
const BLOCK_SIZE: u16 = 100;
/// A process with more blocks releases its oldest.
const MAX_BLOCKS: usize = 30;
const MAX_ATTEMPTS: usize = 1000;

/// The blocks of this process, and the unused ports of the newest block.
static RESERVED: Mutex<(VecDeque<TcpListener>, Range<u16>)> = Mutex::new((VecDeque::new(), 0..0));

/// Returns a loopback port that was free a moment ago. No other test receives it soon, even in another
/// process.
///
/// # Errors
/// If no free port is found.
pub fn free_port() -> io::Result<u16> {
    let (blocks, unused) = &mut *RESERVED.lock();
    let bind = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
    for _ in 0..MAX_ATTEMPTS {
        if let Some(port) = unused.find(|port| bind(*port).map(close).is_ok()) {
            return Ok(port);
        }
        let first = rand::rng().random_range(PORTS) / BLOCK_SIZE * BLOCK_SIZE;
        let Ok(block) = bind(first) else { continue };
        blocks.push_front(block);
        blocks.truncate(MAX_BLOCKS);
        *unused = first + 1..first + BLOCK_SIZE;
    }
    Err(io::Error::other(format!("no port of {PORTS:?} is free")))
}

pub(super) fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

/// A child that another thread has just forked has a copy of the socket, which would keep listening until the child's
/// exec.
fn close(listener: TcpListener) {
    let _ = TcpStream::from(OwnedFd::from(listener)).shutdown(Shutdown::Both);
}
