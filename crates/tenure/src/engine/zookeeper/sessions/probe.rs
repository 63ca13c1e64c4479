//! Finds out whether a silent connection is hung, or the ensemble is slow (slow stores, R22 in `DESIGN.md`).
//!
//! A session has one connection at a time, so moving it discards the replies in flight. A slow ensemble would then
//! never confirm a renewal. The probe opens a separate session instead, which is a write that needs a quorum. If that
//! overtakes the requests on the silent connection, the session is better off on the probe's server.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncWriteExt as _;

use crate::engine::zookeeper::client::proto::{Encoder, SessionParams};
use crate::engine::zookeeper::client::{Connector, Handshake};

const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The timeout of the probe's session. It matters only if the probe is dropped before it has closed that session.
const SESSION_TIMEOUT_MS: i32 = 4000;

/// Tries the hosts after `host` in turn, and returns the first that opens a session within `timeout`.
pub(super) async fn find_responsive_host(
    connector: Arc<Connector>,
    mut host: usize,
    timeout: Duration,
) -> usize {
    let params = SessionParams { timeout_ms: SESSION_TIMEOUT_MS, ..SessionParams::default() };
    loop {
        host += 1;
        if let Ok(Handshake::Established(mut connection, _)) =
            connector.connect_to(host, &params, timeout).await
        {
            let mut close = Encoder::default();
            close.close(1);
            // If this fails, the session expires.
            let _ = connection.writer.write_all(&close.0).await;
            // After a stall, the server answers its connections in any order.
            tokio::time::sleep(RETRY_DELAY).await;
            return connection.host;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
