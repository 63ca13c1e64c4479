//! Checks the server every second while the client has leases (restarts, R33 in `DESIGN.md`).
//!
//! A check only makes the renewal connection look at its server. The connection reports what it finds: a closed socket,
//! a failed identity check, or a new socket to another server. The core then renews every lease.
//!
//! Like a renewal, a check is awaited for as long as it takes, and second attempts run alongside it. A slow server
//! therefore loses no connection, while the successor of a silent one is found through the spare.
//!
//! The watch is one task on the renewal runtime. It exits after the engine has been dropped.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::connection::{Connection, Request};
use crate::base::background::Background;
use crate::base::error::Result;
use crate::contract::interest::{AttemptKind, InterestGuard};
use crate::engine_common::events::EventSender;
use crate::engine_common::renewal_connections::RenewalConnections;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Makes a cluster's client find out whether a node has been replaced.
pub(super) type RefreshMap = Arc<dyn Fn() + Send + Sync>;

pub(super) struct Watch {
    pub(super) connections: Weak<RenewalConnections<Connection>>,
    pub(super) events: EventSender,
    /// Set on a cluster, where the successor of a silent node has another address.
    pub(super) refresh_map: Option<RefreshMap>,
    pub(super) background: Background,
}

impl Watch {
    pub(super) async fn run(self) {
        let mut next_check = self.background.now() + CHECK_INTERVAL;
        loop {
            self.background.sleep_until(next_check).await;
            next_check = self.background.now() + CHECK_INTERVAL;
            let Some(connections) = self.connections.upgrade() else { return };
            if !self.events.has_leases() {
                continue;
            }
            tokio::select! {
                biased;
                result = check(&connections, AttemptKind::First) => if result.is_err() {
                    self.look_for_successor();
                },
                () = self.second_attempts(&connections) => {}
            }
        }
    }

    /// Repeats an overdue check every second, until one succeeds or the client has no lease.
    async fn second_attempts(&self, connections: &RenewalConnections<Connection>) {
        let interval = || self.background.sleep_until(self.background.now() + CHECK_INTERVAL);
        interval().await;
        while self.events.has_leases() {
            self.look_for_successor();
            tokio::select! {
                biased;
                Ok(()) = check(connections, AttemptKind::Second) => return,
                () = interval() => {}
            }
        }
    }

    fn look_for_successor(&self) {
        if let Some(refresh_map) = &self.refresh_map {
            refresh_map();
        }
    }
}

async fn check(connections: &RenewalConnections<Connection>, kind: AttemptKind) -> Result<()> {
    let waiting = InterestGuard::new(kind);
    let ping = |connection: &Connection| {
        connection.lock().request_identity_check();
        connection.request(Request::command(&[b"PING"]).into_renewal())
    };
    waiting.interest().scope(connections.send(ping)).await.map(drop)
}
