//! Stands in for a member's port: gRPC reaches a real server, and `GET /version` gets the reply that a test chooses.
//! Go programs ignore libfaketime, so this is how a test gives a member another clock.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use tenure_lab::server::free_port;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// What the port does with an HTTP/1 request.
#[derive(Clone, Copy, Debug)]
pub(super) enum Http {
    /// Replies with a clock that is ahead by this much.
    Ahead(Duration),
    /// Closes the connection, as a port for gRPC with TLS does.
    HangUp,
    /// Replies with these bytes, and closes the connection.
    Reply(&'static str),
}

pub(super) struct Front {
    pub(super) address: SocketAddr,
    http: Arc<Mutex<Http>>,
}

impl Front {
    pub(super) async fn start(server: SocketAddr, http: Http) -> Front {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, free_port().unwrap())).await.unwrap();
        let front = Front { address: listener.local_addr().unwrap(), http: Arc::new(Mutex::new(http)) };
        let http = front.http.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(serve(client, server, http.clone()));
            }
        });
        front
    }

    pub(super) fn set(&self, http: Http) {
        *self.http.lock().unwrap() = http;
    }
}

async fn serve(mut client: TcpStream, server: SocketAddr, http: Arc<Mutex<Http>>) -> io::Result<()> {
    client.set_nodelay(true)?;
    let mut request = [0; 1024];
    client.peek(&mut request).await?;
    if request.starts_with(b"P") {
        let mut server = TcpStream::connect(server).await?;
        server.set_nodelay(true)?;
        return tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop);
    }
    while client.read(&mut request).await? > 0 {
        let http = *http.lock().unwrap();
        match http {
            Http::Ahead(ahead) => {
                let date = httpdate::fmt_http_date(SystemTime::now() + ahead);
                let reply = format!("HTTP/1.1 200 OK\r\nDate: {date}\r\nContent-Length: 2\r\n\r\n{{}}");
                client.write_all(reply.as_bytes()).await?;
            }
            Http::HangUp => break,
            Http::Reply(reply) => return client.write_all(reply.as_bytes()).await,
        }
    }
    Ok(())
}
