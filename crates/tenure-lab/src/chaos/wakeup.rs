//! Applies faults to the notifications that wake waiters.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::poll_immediate;
use tenure::engine::{Wake, Woken};
use tokio::time::{sleep, timeout};

use super::connection::Connection;

/// The fault of one waiter's notification, which is drawn when the acquire request is sent.
#[derive(Clone, Copy, Debug)]
pub(super) enum WakeFault {
    /// The notification arrives normally.
    Timely,
    /// The store counts the notification as delivered, but it never arrives.
    Lost,
    /// The notification is delayed by up to this duration.
    Late(Duration),
    /// The subscription breaks after this duration, so the store finds no listener.
    Unsubscribed(Duration),
}

impl Connection {
    pub(super) fn draw_wake_fault(&self) -> WakeFault {
        let mut state = self.lock();
        let faults = state.faults.clone();
        let lost = state.chance(faults.lost_push);
        let late = state.chance(faults.late_push);
        let deaf = state.chance(faults.deaf);
        let span = state.draw_duration(faults.limit / 4);
        match (lost, late, deaf) {
            (true, _, _) => WakeFault::Lost,
            (_, true, _) => WakeFault::Late(span + Duration::from_millis(1)),
            (_, _, true) => WakeFault::Unsubscribed(span),
            _ => WakeFault::Timely,
        }
    }
}

/// How long the subscription for a lost notification stays open.
const ORPHAN_SUBSCRIPTION_LIFETIME: Duration = Duration::from_secs(60);

/// Applies a fault to a wakeup. A waiter that is partitioned when the notification arrives misses it.
pub(super) fn with_fault(connection: Arc<Connection>, mut wake: Wake, fault: WakeFault) -> Wake {
    match fault {
        WakeFault::Timely => Wake::new(async move {
            let woken = wake.await;
            deliver(&connection, woken).await
        }),
        WakeFault::Lost => {
            // A task listens in the waiter's place, so the notification counts as delivered. That holds even
            // if the reply with this wakeup is lost, or the waiter stops listening.
            tokio::spawn(timeout(ORPHAN_SUBSCRIPTION_LIFETIME, wake));
            Wake::never()
        }
        WakeFault::Late(span) => Wake::new(deliver_late(connection, wake, span)),
        WakeFault::Unsubscribed(span) => Wake::new(async move {
            match timeout(span, &mut wake).await {
                Ok(woken) => deliver(&connection, woken).await,
                Err(_) => {
                    drop(wake);
                    std::future::pending().await
                }
            }
        }),
    }
}

/// Polls the wakeup only once per `span`. Between polls the notification is in flight. If the waiter stops
/// listening meanwhile, the store revokes the grant.
async fn deliver_late(connection: Arc<Connection>, mut wake: Wake, span: Duration) -> Woken {
    loop {
        if let Some(woken) = poll_immediate(&mut wake).await {
            return deliver(&connection, woken).await;
        }
        sleep(span).await;
    }
}

async fn deliver(connection: &Connection, woken: Woken) -> Woken {
    if connection.is_partitioned() { std::future::pending().await } else { woken }
}
