//! A [`MemoryStore`] behind a loopback port. The module `remote` has its client, and describes the protocol.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::thread::JoinHandle;

use tenure::Guarantees;
use tenure::engine::cas::{CellStore, Version, Write, Written};
use tenure::engine::{Connect, Cursor};
use tenure_lab::proxy::{Direction, Protocol, Proxy};
use tenure_lab::server::{Data, free_port};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::MemoryStore;
use super::remote::{self, MISSING, unless_missing, version_text};
use crate::harness::{CasDeployment, RawCell, RawHolder};

/// A memory store that clients reach over TCP. It has a dedicated thread, which ends when it is dropped.
#[derive(Debug)]
pub struct CellServer {
    store: MemoryStore,
    address: SocketAddr,
    state: watch::Sender<State>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct State {
    is_paused: bool,
    is_stopped: bool,
    /// A restart closes the connections that were accepted before it.
    restarts: u64,
}

impl CellServer {
    /// Starts a server with an empty store, and registers its URL scheme, `cells+tcp:`.
    ///
    /// # Errors
    /// If no port or thread is available.
    pub fn start() -> io::Result<CellServer> {
        remote::register().map_err(io::Error::other)?;
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, free_port()?))?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let store = MemoryStore::new();
        let (state, mut changes) = watch::channel(State::default());
        runtime.spawn(accept(listener, store.clone(), changes.clone()));
        let thread = std::thread::Builder::new().name("cell-server".to_owned()).spawn(move || {
            let _ = runtime.block_on(changes.wait_for(|state| state.is_stopped));
        })?;
        Ok(CellServer { store, address, state, thread: Some(thread) })
    }
}

impl Drop for CellServer {
    fn drop(&mut self) {
        self.state.send_modify(|state| state.is_stopped = true);
        if let Some(thread) = self.thread.take() {
            // An error means that the thread panicked, and then the test has failed already.
            let _ = thread.join();
        }
    }
}

async fn accept(listener: std::net::TcpListener, store: MemoryStore, state: watch::Receiver<State>) {
    let listener = TcpListener::from_std(listener).expect("the runtime has an I/O driver");
    while let Ok((stream, _)) = listener.accept().await {
        let serving = serve(stream, store.clone(), state.clone());
        let mut state = state.clone();
        let restarts = state.borrow().restarts;
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = state.wait_for(|state| state.restarts > restarts) => {}
                _ = serving => {}
            }
        });
    }
}

async fn serve(stream: TcpStream, store: MemoryStore, mut state: watch::Receiver<State>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut connection = BufReader::new(stream);
    loop {
        let mut request = String::new();
        connection.read_line(&mut request).await?;
        if request.pop() != Some('\n') || state.wait_for(|state| !state.is_paused).await.is_err() {
            return Ok(());
        }
        let reply = execute(&store, &request).await.map_err(io::Error::other)?;
        connection.write_all((reply + "\n").as_bytes()).await?;
    }
}

async fn execute(store: &MemoryStore, request: &str) -> tenure::Result<String> {
    let words: Vec<&str> = request.splitn(4, ' ').collect();
    Ok(match words[..] {
        ["GET", name] => {
            let reading = store.read(name).await?;
            let cell = reading.cell.map_or_else(
                || MISSING.to_owned(),
                |cell| {
                    format!("{} {}", version_text(Some(&cell.version)), text(cell.body.unwrap_or_default()))
                },
            );
            format!("{} {cell}", reading.time.as_secs())
        }
        ["PUT", name, expected, body] => {
            let write =
                Write::new(name.to_owned(), unless_missing(expected).map(Version::new), body.to_owned());
            match store.write(&write).await? {
                Written::Done { version, time: Some(time) } => {
                    format!("{} {}", time.as_secs(), version_text(Some(&version)))
                }
                _ => format!("{MISSING} {MISSING}"),
            }
        }
        ["LIST", after] => {
            let (names, next) = store.list(unless_missing(after).map(|name| Cursor(name.to_owned()))).await?;
            format!("{} {}", next.as_ref().map_or(MISSING, |cursor| &cursor.0), names.join(" "))
        }
        ["DELETE", name, version] => store.remove(name, &Version::new(version)).await?.to_string(),
        _ => return Err(tenure::Error::new(tenure::ErrorKind::Invalid, "the request is malformed")),
    })
}

fn text(body: Vec<u8>) -> String {
    String::from_utf8(body).expect("a body is text")
}

/// Each line is a message, and each request has one reply.
struct Lines;

impl Protocol for Lines {
    fn first(&self, _direction: Direction, bytes: &[u8]) -> Option<usize> {
        bytes.iter().position(|byte| *byte == b'\n').map(|end| end + 1)
    }

    fn is_push(&self, _reply: &[u8]) -> bool {
        false
    }

    fn answers(&self, _request: &[u8]) -> usize {
        1
    }
}

impl CasDeployment for CellServer {
    fn name(&self) -> &'static str {
        "cas"
    }

    fn guarantees(&self) -> Guarantees {
        remote::profile().guarantees()
    }

    fn address(&self) -> SocketAddr {
        self.address
    }

    fn url(&self, address: SocketAddr) -> String {
        format!("cells+tcp://{address}")
    }

    fn open(&self) -> Connect {
        |url, background| Box::pin(remote::open(url, background))
    }

    fn get(&self, name: &str) -> Option<RawCell> {
        let cell = self.store.get(name)?;
        Some(RawCell::new(version_text(Some(&cell.version)), cell.body.map(text)))
    }

    fn put(&self, name: &str, expected: Option<&str>, body: &str, _holder: Option<RawHolder>) -> bool {
        self.store.put(name, expected.map(Version::new).as_ref(), body).is_some()
    }

    fn delete(&self, name: &str) {
        self.store.delete(name);
    }

    fn list(&self) -> Vec<String> {
        self.store.names()
    }

    fn pause(&self) {
        self.state.send_modify(|state| state.is_paused = true);
    }

    fn resume(&self) {
        self.state.send_modify(|state| state.is_paused = false);
    }

    fn restart(&self, data: Data) {
        self.state.send_modify(|state| state.restarts += 1);
        if data == Data::Dropped {
            for name in self.store.names() {
                self.store.delete(&name);
            }
        }
    }

    fn proxy(&self) -> Proxy {
        Proxy::start(self.address, Lines).expect("a test can start a proxy")
    }

    fn is_readable(&self) -> bool {
        true
    }
}
