//! Minimal blocking clients, which read the ground truth from a server without going through Tenure.
//!
//! The clients share no code with Tenure's engines, so a bug in an engine cannot affect what they observe. Each client
//! has one connection and sends one request at a time.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

pub mod http;
pub mod redis;
pub mod resp;
#[cfg(feature = "full")]
pub mod tls;
pub mod zookeeper;

/// Opens a TCP connection. The timeout applies to connecting, and to each later read and write.
///
/// # Errors
/// If the server cannot be reached within `timeout`.
pub fn dial(address: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}
