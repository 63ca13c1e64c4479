//! Accepts connections, and determines the server for each of them.
//!
//! A listener normally has a fixed server. Otherwise the client first sends a line with the server's address.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, lookup_host};

use super::connection::relay;
use super::shared::Shared;

/// The maximum length of the line `HOST:PORT`, with which a client names its server.
const MAX_DESTINATION_BYTES: usize = 300;

/// A listener, and the server behind it unless each client names its own.
pub(super) type Frontend = (std::net::TcpListener, Option<SocketAddr>);

/// Listens on a reserved port. The kernel might choose a port to which the client of a finished test still
/// connects.
pub(super) fn listen() -> io::Result<std::net::TcpListener> {
    std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, crate::server::free_port()?))
}

pub(super) async fn accept((listener, server): Frontend, shared: Arc<Shared>) {
    let Ok(listener) = TcpListener::from_std(listener) else { return };
    loop {
        let Ok((mut client, _)) = listener.accept().await else {
            // No file descriptor is free, so an immediate retry would spin.
            tokio::time::sleep(Duration::from_millis(10)).await;
            continue;
        };
        if shared.state.borrow().refuse {
            continue;
        }
        let number = shared.connections.fetch_add(1, Ordering::SeqCst);
        shared.open.fetch_add(1, Ordering::SeqCst);
        let shared = shared.clone();
        tokio::spawn(async move {
            let server = match server {
                Some(server) => Some(server),
                None => read_destination(&mut client).await,
            };
            if let Some(server) = server {
                relay(client, server, number, &shared).await;
            }
            shared.open.fetch_sub(1, Ordering::SeqCst);
        });
    }
}

/// Connects to a server through a proxy that was started with [`Proxy::to_anywhere`](super::Proxy::to_anywhere).
///
/// # Errors
/// If the proxy cannot be reached. An unreachable server shows as a closed connection.
pub async fn through(proxy: SocketAddr, host: &str, port: u16) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(proxy).await?;
    stream.write_all(format!("{host}:{port}\n").as_bytes()).await?;
    Ok(stream)
}

/// Reads the address that a client names, and nothing after it.
async fn read_destination(client: &mut TcpStream) -> Option<SocketAddr> {
    let mut text = Vec::new();
    loop {
        match client.read_u8().await.ok()? {
            b'\n' => break,
            byte if text.len() < MAX_DESTINATION_BYTES => text.push(byte),
            _ => return None,
        }
    }
    let text = String::from_utf8(text).ok()?;
    let (host, port) = text.rsplit_once(':')?;
    let addresses: Vec<SocketAddr> = lookup_host((host, port.parse().ok()?)).await.ok()?.collect();
    addresses.iter().find(|address| address.is_ipv4()).or(addresses.first()).copied()
}
