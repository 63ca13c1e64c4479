//! An HTTP/2 relay that withholds one gRPC request, and delivers it after its client has given up on it.
//! It also counts the calls that are open concurrently.

use std::collections::HashSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use tenure_lab::server::free_port;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};

use crate::support::in_time;

const PREFACE_BYTES: usize = 24;
const HEADER_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const END_STREAM: u8 = 1;

/// The bytes that identify the request to withhold, and where to put that request.
type Trap = Arc<Mutex<Option<(Vec<u8>, oneshot::Sender<LateRequest>)>>>;

pub(super) struct Relay {
    pub(super) address: SocketAddr,
    trap: Trap,
    peak_calls: Arc<AtomicUsize>,
}

/// A request that the server has not received yet. The client's side of its connection is closed.
pub(super) struct LateRequest {
    frame: Vec<u8>,
    to_server: OwnedWriteHalf,
    from_server: mpsc::UnboundedReceiver<Vec<u8>>,
}

impl Relay {
    pub(super) async fn start(server: SocketAddr) -> Relay {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, free_port().unwrap())).await.unwrap();
        let relay = Relay {
            address: listener.local_addr().unwrap(),
            trap: Trap::default(),
            peak_calls: Arc::default(),
        };
        let peak_calls = relay.peak_calls.clone();
        let trap = relay.trap.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(relay_connection(client, server, trap.clone(), peak_calls.clone()));
            }
        });
        relay
    }

    /// Returns the largest number of calls that one connection has had open.
    pub(super) fn peak_calls(&self) -> usize {
        self.peak_calls.load(Ordering::SeqCst)
    }

    /// Runs `action`, and withholds the first request that contains `pattern`.
    pub(super) async fn withhold(&self, pattern: Vec<u8>, action: impl Future<Output = ()>) -> LateRequest {
        let (sender, withheld) = oneshot::channel();
        *self.trap.lock().unwrap() = Some((pattern, sender));
        in_time(action).await;
        in_time(withheld).await.unwrap()
    }
}

impl LateRequest {
    /// Delivers the request, and waits until the server has finished the call.
    pub(super) async fn deliver(mut self) {
        self.to_server.write_all(&self.frame).await.unwrap();
        loop {
            let reply = in_time(self.from_server.recv()).await.expect("the server replies");
            let is_same_stream = reply[5..HEADER_BYTES] == self.frame[5..HEADER_BYTES];
            if is_same_stream && reply[3] == HEADERS && reply[4] & END_STREAM != 0 {
                return;
            }
        }
    }
}

async fn read_frame(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; HEADER_BYTES];
    from.read_exact(&mut frame).await?;
    let length = u32::from_be_bytes([0, frame[0], frame[1], frame[2]]) as usize;
    frame.resize(HEADER_BYTES + length, 0);
    from.read_exact(&mut frame[HEADER_BYTES..]).await?;
    Ok(frame)
}

/// Reads frames on a separate task, because `read_frame` is not cancel safe.
fn frames_of(mut socket: OwnedReadHalf) -> mpsc::UnboundedReceiver<Vec<u8>> {
    let (sender, frames) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Ok(frame) = read_frame(&mut socket).await
            && sender.send(frame).is_ok()
        {}
    });
    frames
}

async fn relay_connection(
    mut client: TcpStream,
    server: SocketAddr,
    trap: Trap,
    peak_calls: Arc<AtomicUsize>,
) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let mut preface = [0; PREFACE_BYTES];
    client.read_exact(&mut preface).await?;
    server.write_all(&preface).await?;
    // The client reads the member's clock over HTTP/1.
    if preface.starts_with(b"GET ") {
        return tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop);
    }
    let (from_client, mut to_client) = client.into_split();
    let (from_server, mut to_server) = server.into_split();
    let mut from_client = frames_of(from_client);
    let mut from_server = frames_of(from_server);
    let mut open_calls = HashSet::new();
    loop {
        tokio::select! {
            frame = from_server.recv() => {
                let frame = frame.ok_or(io::ErrorKind::BrokenPipe)?;
                if frame[3] == HEADERS && frame[4] & END_STREAM != 0 {
                    open_calls.remove(&frame[5..HEADER_BYTES]);
                }
                to_client.write_all(&frame).await?;
            }
            frame = from_client.recv() => {
                let frame = frame.ok_or(io::ErrorKind::BrokenPipe)?;
                if frame[3] == HEADERS {
                    open_calls.insert(frame[5..HEADER_BYTES].to_vec());
                    peak_calls.fetch_max(open_calls.len(), Ordering::SeqCst);
                } else if frame[3] == RST_STREAM {
                    open_calls.remove(&frame[5..HEADER_BYTES]);
                }
                let matches = |pattern: &[u8]| frame.windows(pattern.len()).any(|part| part == pattern);
                let sprung = trap.lock().unwrap().take_if(|(pattern, _)| frame[3] == DATA && matches(pattern));
                if let Some((_, sender)) = sprung {
                    let _ = sender.send(LateRequest { frame, to_server, from_server });
                    return Ok(());
                }
                to_server.write_all(&frame).await?;
            }
        }
    }
}
