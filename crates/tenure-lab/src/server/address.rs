//! An address that behaves like a DNS name: new connections go to its current target, and open ones stay where they
//! are.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tenure::internals::unpoisoned::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;

use super::free_port;
use super::ports::loopback;

/// The pause after a failed `accept` or `connect`.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// A loopback address that forwards connections to a target that can be changed, like the primary endpoint of a managed
/// service. Its connections close when it is dropped.
#[derive(Debug)]
pub struct MovingAddress {
    address: SocketAddr,
    target: Arc<Mutex<SocketAddr>>,
    /// The thread ends when this is dropped.
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl MovingAddress {
    /// Listens on a free port and forwards to `target`.
    ///
    /// # Errors
    /// If no port or thread is available.
    pub fn start(target: SocketAddr) -> io::Result<MovingAddress> {
        MovingAddress::waiting_for(target, Duration::ZERO)
    }

    /// Like [`start`](MovingAddress::start), but each connection waits up to `timeout` for the target to listen.
    pub(super) fn waiting_for(target: SocketAddr, timeout: Duration) -> io::Result<MovingAddress> {
        let address = loopback(free_port()?);
        let listener = std::net::TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let target = Arc::new(Mutex::new(target));
        let (stop, stopped) = oneshot::channel();
        let accepting = accept(listener, target.clone(), timeout);
        let thread = std::thread::Builder::new().name("address".to_owned()).spawn(move || {
            runtime.spawn(accepting);
            let _ = runtime.block_on(stopped);
        })?;
        Ok(MovingAddress { address, target, stop: Some(stop), thread: Some(thread) })
    }

    /// The address that clients connect to.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The server that new connections lead to.
    #[must_use]
    pub fn target(&self) -> SocketAddr {
        *self.target.lock()
    }

    /// Sends new connections to `target`. Open connections are not affected.
    pub fn point_at(&self, target: SocketAddr) {
        *self.target.lock() = target;
    }
}

impl Drop for MovingAddress {
    fn drop(&mut self) {
        self.stop = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

async fn accept(listener: std::net::TcpListener, target: Arc<Mutex<SocketAddr>>, timeout: Duration) {
    let Ok(listener) = TcpListener::from_std(listener) else { return };
    loop {
        let Ok((client, _)) = listener.accept().await else {
            // No descriptor is free, so retrying immediately would spin.
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };
        let target = *target.lock();
        tokio::spawn(forward(client, target, timeout));
    }
}

async fn forward(mut client: TcpStream, target: SocketAddr, timeout: Duration) -> io::Result<()> {
    let deadline = Instant::now() + timeout;
    let mut server = loop {
        match TcpStream::connect(target).await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(RETRY_DELAY).await,
            connected => break connected?,
        }
    };
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop)
}
