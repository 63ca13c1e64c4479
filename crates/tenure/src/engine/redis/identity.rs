//! The identity of the server behind a socket, and how long it is trusted.
//!
//! A proxy may fail over behind an open socket, and a server may be demoted and promoted again without closing its
//! sockets. The token counter may then be lower than tokens that were already issued. A connection therefore checks
//! the identity periodically, in the same write as a request that relies on it. Replies arrive in order, so the
//! result of the check is known before the reply to that request. A socket that fails the check is replaced, and the
//! next handshake raises the counter.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use super::resp::{Value, command, field};
use super::sentinel::Primary;
use crate::base::error::{Error, ErrorKind, Result};

/// How long after a successful check a handoff message still counts as a grant.
const TRUSTED_FOR: Duration = Duration::from_secs(10);
/// The age at which a check is repeated. It is short enough that a connection with waiters stays trusted.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The identity of a server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Server {
    /// Changes with every start. It is empty on services that do not report it.
    pub(super) run_id: String,
    /// Changes with every start and promotion, and when the first replica attaches. It is empty on services that do
    /// not report it.
    replication_id: String,
    pub(super) is_replica: bool,
    /// The Sentinel configuration that named this server.
    pub(super) named: Option<Primary>,
}

impl Server {
    /// Parses the `server` and `replication` sections of `INFO`.
    pub(super) fn read(info: &str, named: Option<Primary>) -> Server {
        Server {
            run_id: field(info, "run_id").unwrap_or_default().to_owned(),
            replication_id: field(info, "master_replid").unwrap_or_default().to_owned(),
            is_replica: field(info, "role").is_some_and(|role| role != "master"),
            named,
        }
    }

    /// Returns the run id as it is stored with the token counter. With Sentinel, the configuration epoch is appended.
    pub(super) fn stored_run_id(&self) -> String {
        match &self.named {
            Some(primary) => format!("{}:{}", self.run_id, primary.epoch),
            None => self.run_id.clone(),
        }
    }

    /// Returns the 64-bit replication id that a cluster's [counters](super::lock::counter::Counter) use.
    pub(super) fn short_repl_id(&self) -> Result<u64> {
        let Some(id) = self.replication_id.get(..16).and_then(|id| u64::from_str_radix(id, 16).ok()) else {
            let what = "INFO does not report the server's replication id, which fencing tokens depend on";
            return Err(Error::new(ErrorKind::Unsupported, what));
        };
        // A replica reports its primary's id. Inverting the bits keeps the two apart.
        Ok(if self.is_replica { !id } else { id })
    }
}

/// Returns the replication id of a primary that used to be a replica, and an empty string for any other server.
pub(super) fn promotion_in(info: &str) -> &str {
    let has_earlier_id =
        field(info, "master_replid2").is_some_and(|id| id.bytes().any(|digit| digit != b'0'));
    if has_earlier_id { field(info, "master_replid").unwrap_or_default() } else { "" }
}

/// How a request relates to the check of the server's identity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Check {
    /// The request needs no check.
    #[default]
    Never,
    /// If a check is due, it precedes the request. The reply counts even if the check fails.
    Ahead,
    /// If a check is due, it precedes the request. The reply counts only if the check succeeds.
    Required,
    /// The request is the check.
    Itself,
}

/// What one socket knows about its server.
pub(super) struct Identity {
    pub(super) server: Server,
    /// When the latest check was sent.
    last_check_sent: Instant,
    /// Whether the next request needs a check, however recent the last one is.
    is_requested: bool,
    /// When the checks that have no reply yet were sent, oldest first.
    pending: VecDeque<Instant>,
    /// When the latest successful check was sent. It stays `None` once a check has failed.
    verified: Option<Instant>,
}

impl Identity {
    /// The number of replies to [`start_check`](Identity::start_check).
    pub(super) const REPLIES: usize = 2;

    /// Starts with the identity that a handshake has just reported.
    pub(super) fn new(server: Server, now: Instant) -> Identity {
        let pending = VecDeque::new();
        Identity { server, last_check_sent: now, is_requested: false, pending, verified: Some(now) }
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        !self.has_changed() && (self.is_requested || now >= self.last_check_sent + CHECK_INTERVAL)
    }

    pub(super) fn request_check(&mut self) {
        self.is_requested = true;
    }

    pub(super) fn has_changed(&self) -> bool {
        self.verified.is_none()
    }

    pub(super) fn is_trusted(&self) -> bool {
        self.verified.is_some_and(|verified| verified.elapsed() < TRUSTED_FOR)
    }

    /// Returns the commands of a check. There are two, because Redis 6 accepts only one section per `INFO`.
    pub(super) fn start_check(&mut self, now: Instant) -> Vec<u8> {
        self.last_check_sent = now;
        self.is_requested = false;
        self.pending.push_back(self.last_check_sent);
        [command(&[b"INFO", b"server"]), command(&[b"INFO", b"replication"])].concat()
    }

    /// Evaluates the replies to the oldest pending check. An error reply confirms nothing, so it fails the check.
    pub(super) fn finish_check(&mut self, replies: &Value) {
        let is_same = match replies.list() {
            Ok([server @ Value::Text(_), replication @ Value::Text(_)]) => {
                let info = format!("{}\n{}", server.lossy(), replication.lossy());
                Server::read(&info, self.server.named.clone()) == self.server
            }
            _ => false,
        };
        let sent = self.pending.pop_front();
        self.verified = if is_same && !self.has_changed() { sent } else { None };
    }
}

/// Returns the error for a request whose reply came from a server that failed the check.
pub(super) fn changed() -> Error {
    let what = "the server behind the open connection was replaced or has changed its role";
    Error::new(ErrorKind::Unavailable, what).maybe().advice("try again")
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRIMARY: [&str; 2] = ["run_id:a\r\n", "role:master\r\nmaster_replid:b\r\n"];

    fn check(identity: &mut Identity, sections: [&str; 2]) {
        identity.start_check(Instant::now());
        let replies = sections.map(|section| Value::Text(section.as_bytes().to_vec()));
        identity.finish_check(&Value::List(replies.to_vec()));
    }

    #[tokio::test(start_paused = true)]
    async fn trust_ends_unless_a_check_succeeds() {
        let mut identity = Identity::new(Server::read(&PRIMARY.concat(), None), Instant::now());
        tokio::time::advance(CHECK_INTERVAL).await;
        assert!(identity.is_due(Instant::now()) && identity.is_trusted());
        identity.start_check(Instant::now());
        tokio::time::advance(TRUSTED_FOR - CHECK_INTERVAL).await;
        assert!(!identity.is_trusted());
        check(&mut identity, PRIMARY);
        assert!(identity.is_trusted() && !identity.is_due(Instant::now()));
        // That reply belonged to the earlier check, so trust counts from when that check was sent.
        tokio::time::advance(CHECK_INTERVAL).await;
        assert!(!identity.is_trusted());
    }

    #[tokio::test(start_paused = true)]
    async fn another_run_history_or_role_fails_the_check_for_good() {
        for sections in [
            ["run_id:c\r\n", PRIMARY[1]],
            [PRIMARY[0], "role:master\r\nmaster_replid:c\r\n"],
            [PRIMARY[0], "role:slave\r\nmaster_replid:b\r\n"],
        ] {
            let mut identity = Identity::new(Server::read(&PRIMARY.concat(), None), Instant::now());
            check(&mut identity, sections);
            check(&mut identity, PRIMARY);
            assert!(identity.has_changed() && !identity.is_trusted(), "{sections:?}");
        }
    }
}
