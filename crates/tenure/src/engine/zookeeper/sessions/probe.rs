//! Finds out whether a silent connection is hung, or the ensemble is slow (slow stores, R22 in `DESIGN.md`).
//!
//! A session has one connection at a time, so moving it discards the replies in flight. A slow ensemble would then
//! never confirm a renewal. The probe sends a transaction in a separate session instead. If that overtakes the requests
//! on the silent connection, the session is better off on the probe's server.
//!
//! Opening the session proves nothing, because a server with `localSessionsEnabled` does that without a quorum.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncWriteExt as _;

use crate::base::error::Result;
use crate::engine::zookeeper::client::proto::{Decoder, Encoder, SessionParams, Write, code};
use crate::engine::zookeeper::client::{Connection, Connector, Handshake, framing};

const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The timeout of the probe's session. It matters only if the probe is dropped before it has closed that session.
const SESSION_TIMEOUT_MS: i32 = 4000;

/// Resumes a session on the server of `position`, or on another one if the probe overtakes a slow login. Two such
/// logins do not race, because the slower one could take the session from the other while a lease depends on it.
pub(super) async fn resume(
    connector: &Arc<Connector>,
    position: usize,
    params: &SessionParams,
) -> Result<Handshake> {
    let timeout = connector.reply_timeout(params);
    let probe = async {
        tokio::time::sleep(timeout).await;
        find_responsive_host(connector.clone(), position, timeout).await
    };
    let faster_turn = tokio::select! {
        biased;
        outcome = connector.connect_to(position, params, timeout) => return outcome,
        faster_turn = probe => faster_turn,
    };
    connector.connect_to(faster_turn, params, timeout).await
}

/// Tries the servers after `position`, and returns the position of the first that opens a session and commits a
/// transaction, each within `timeout`.
pub(super) async fn find_responsive_host(
    connector: Arc<Connector>,
    mut position: usize,
    timeout: Duration,
) -> usize {
    let params = SessionParams { timeout_ms: SESSION_TIMEOUT_MS, ..SessionParams::default() };
    loop {
        position += 1;
        if let Ok(Handshake::Established(mut connection, _)) =
            connector.connect_to(position, &params, timeout).await
            && let Ok(Some(())) = tokio::time::timeout(timeout, commit(&connector, &mut connection)).await
        {
            // After a stall, the server answers its connections in any order.
            tokio::time::sleep(RETRY_DELAY).await;
            return connection.position;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Sends a transaction that changes nothing, and closes the session. Returns `None` unless a quorum has decided it.
async fn commit(connector: &Connector, connection: &mut Connection) -> Option<()> {
    let mut requests = Encoder::default();
    requests.writes(1, &[], [Write::Check(connector.options.names.home())].iter());
    connection.writer.write_all(&requests.0).await.ok()?;
    connection.writer.flush().await.ok()?;
    let reply = framing::read_one(&mut connection.reader).await.ok()??;
    let mut close = Encoder::default();
    close.close(2);
    // If this fails, the session expires.
    let _ = connection.writer.write_all(&close.0).await;
    // A transaction that fails is committed by a quorum too, unless the server has throttled it.
    (Decoder(&reply).header()?.code != code::THROTTLED).then_some(())
}
