//! Accepts connections: an incomplete request times out, and no client can block the shutdown.

use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use axum::extract::ConnectInfo;
use axum::serve::Listener;
use axum::{Extension, Router};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, TcpSocket};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower_layer::Layer;

/// How long the head of a request may take to arrive. It counts from the request before, and proxies keep connections for a minute.
const HEAD: Duration = Duration::from_secs(75);
/// Connections that wait to be accepted. Past the usual 128 the kernel drops them, and a buyer tries again seconds later.
const BACKLOG: u32 = 4096;

pub(crate) fn bind(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Serves until `shutdown` completes. The returned tracker ends when open requests have; the caller may stop waiting for it.
pub(crate) async fn serve(
    mut listener: TcpListener,
    app: Router,
    shutdown: impl Future<Output = ()>,
) -> TaskTracker {
    let (open, ending) = (TaskTracker::new(), CancellationToken::new());
    let mut http = Builder::new(TokioExecutor::new()).http1_only();
    http.http1().timer(TokioTimer::new()).header_read_timeout(HEAD);
    let mut shutdown = pin!(shutdown);
    loop {
        let (stream, peer): (_, SocketAddr) = tokio::select! {
            accepted = Listener::accept(&mut listener) => accepted,
            () = &mut shutdown => break,
        };
        // Around the router: `Router::layer` would build every route anew for each connection.
        let app = TowerToHyperService::new(Extension(ConnectInfo(peer)).layer(app.clone()));
        let serving = http.serve_connection(TokioIo::new(stream), app).into_owned();
        let ending = ending.clone();
        open.spawn(async move {
            let mut serving = pin!(serving);
            tokio::select! {
                _ = serving.as_mut() => return,
                () = ending.cancelled() => serving.as_mut().graceful_shutdown(),
            }
            // A connection error has no recipient.
            let _ = serving.await;
        });
    }
    ending.cancel();
    open.close();
    open
}
