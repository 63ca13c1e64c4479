//! A request for security in a URL is honored or rejected, on every connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tenure::ErrorKind;
use tenure_lab::proxy::{Direction, Verdict};
use tenure_lab::server::percent;

use super::tools::clients::{acquiring, pass_on};
use super::tools::keys::{LONG_TTL, key};
use super::tools::network::{proxy, uses_tls};
use super::tools::runner::omit;
use super::tools::scenarios::wait_until_queued;

cases! { security:

/// A URL is rejected if it takes back its own request, or asks for something that no engine can do.
async fn r26_a_request_that_cannot_be_honored_is_rejected(h) {
    let Some(url) = h.client_url() else { return omit("the deployment has no URL") };
    for request in [
        "sslMode=VERIFY_IDENTITY&sslmode=disable",
        "sslmode=verify-full&ssl-mode=disabled",
        "sslmode=disable&ssl-mode=required",
        "sslmode=verify-full&ssl_mode=verify-ca",
        "ssl=true&sslmode=disable",
        "tls=true&sslmode=disable",
        "requireSSL=true&sslmode=disable",
        "sslmode=verify-full&sslrootcert=private.pem&ca=system",
        "channelBinding=require&channel_binding=disable",
        "sslcrl=revoked.pem",
        "_pragma=key('x')",
    ] {
        let Err(error) = h.connect_to(&with(&url, request)).await else { panic!("{request} is ignored") };
        assert_eq!(error.kind(), ErrorKind::Invalid, "{request}: {error}");
    }
}

/// No client connects to a server that has no TLS, or whose authority is not the one in the URL.
async fn r26_a_server_that_cannot_be_verified_is_not_used(h) {
    let Some(url) = h.client_url() else { return omit("the deployment has no URL") };
    let file = tempfile::NamedTempFile::new().expect("a test can create a file");
    let stranger = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate");
    std::fs::write(&file, stranger.cert.pem()).expect("a test can write a file");
    let ca = percent(&file.path().to_string_lossy());
    for request in [
        format!("sslmode=verify-full&ca={ca}"),
        format!("sslmode=verify-ca&ca={ca}"),
        "sslmode=verify-ca&ca=system".to_owned(),
        "ssl=true&sslmode=prefer&statement-cache-capacity=100&ca=system".to_owned(),
    ] {
        assert!(h.connect_to(&with(&url, &request)).await.is_err(), "{request} is ignored");
    }
}

/// With TLS in the URL, the connections for renewals, notifications, the clock and maintenance use it too.
async fn r26_every_connection_is_encrypted(h) needs [Faults] is [LongTimeout] {
    if !uses_tls(h) {
        return omit("the URL does not ask for TLS");
    }
    let plain = Arc::new(AtomicUsize::new(0));
    let counted = plain.clone();
    proxy(h).rule(move |message| {
        if message.direction == Direction::Request && message.index == 0 && !starts_tls(message.bytes) {
            counted.fetch_add(1, Ordering::SeqCst);
        }
        Verdict::Pass
    });
    let holder = h.tenure().await;
    let waiter = h.tenure().await;
    let key = key("encrypted");
    let lease = holder.mutex(&key).ttl(LONG_TTL).acquire().await.expect("acquired");
    let waiting = acquiring(waiter.mutex(&key).ttl(LONG_TTL));
    wait_until_queued(&holder, &key, 1).await;
    lease.extend(LONG_TTL).await.expect("renewed");
    holder.engine().time(&key).await.expect("the time");
    holder.engine().prune(LONG_TTL, None).await.expect("pruned");
    let _ = pass_on(lease, waiting).await.release().await.expect("released");
    assert_eq!(plain.load(Ordering::SeqCst), 0, "connections began in plain text");
}

}

fn with(url: &str, parameters: &str) -> String {
    format!("{url}{}{parameters}", if url.contains('?') { '&' } else { '?' })
}

/// Whether a client's first bytes are a TLS handshake, or a database's request to start one.
fn starts_tls(bytes: &[u8]) -> bool {
    const HANDSHAKE: &[u8] = &[0x16, 0x03];
    const POSTGRES: &[u8] = &[0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];
    /// The header of a login packet that ends before the user name.
    const MYSQL: &[u8] = &[32, 0, 0, 1];
    [HANDSHAKE, POSTGRES, MYSQL].iter().any(|start| bytes.starts_with(start))
}
