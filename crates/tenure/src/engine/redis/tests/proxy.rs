//! A proxy that can fall silent, or fail over, while both ends believe that the connection is alive.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::Server;

pub(super) struct Proxy {
    pub(super) url: String,
    port: AtomicU16,
    silent: AtomicBool,
    /// A port moves the open connections there; `None` cuts them.
    moved: watch::Sender<Option<u16>>,
}

impl Proxy {
    pub(super) async fn start(server: &Server) -> Arc<Proxy> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("redis://{}", listener.local_addr().unwrap());
        let proxy = Arc::new(Proxy {
            url,
            port: server.port().into(),
            silent: false.into(),
            moved: watch::Sender::new(None),
        });
        let accepting = proxy.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(accepting.clone().carry(client));
            }
        });
        proxy
    }

    /// Drops all further replies on the existing connections; requests still arrive.
    pub(super) fn swallow_answers(&self) {
        self.silent.store(true, Ordering::Release);
    }

    /// Routes new connections to another server.
    pub(super) fn lead_to(&self, server: &Server) {
        self.port.store(server.port(), Ordering::Release);
    }

    /// Routes the existing connections to another server.
    pub(super) fn fail_over(&self, server: &Server) {
        self.moved.send_replace(Some(server.port()));
    }

    pub(super) fn cut(&self) {
        self.moved.send_replace(None);
    }

    async fn carry(self: Arc<Self>, mut client: TcpStream) {
        // Connections opened after the silence began work.
        let (is_old, mut moved) = (!self.silent.load(Ordering::Acquire), self.moved.subscribe());
        let mut server = TcpStream::connect(("127.0.0.1", self.port.load(Ordering::Acquire))).await.unwrap();
        loop {
            let (mut from_client, mut to_client) = client.split();
            let (mut from_server, mut to_server) = server.split();
            let back = async {
                let mut bytes = vec![0; 4096];
                while let Ok(count @ 1..) = from_server.read(&mut bytes).await {
                    let swallow = is_old && self.silent.load(Ordering::Acquire);
                    if !swallow && to_client.write_all(&bytes[..count]).await.is_err() {
                        return;
                    }
                }
            };
            // When one end is closed, so is the other.
            tokio::select! {
                biased;
                _ = moved.changed() => {}
                _ = tokio::io::copy(&mut from_client, &mut to_server) => return,
                () = back => return,
            }
            let Some(port) = *moved.borrow() else { return };
            server = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            server.write_all(b"HELLO 3\r\n").await.unwrap();
            assert!(server.read(&mut [0; 4096]).await.unwrap() > 0);
        }
    }
}
