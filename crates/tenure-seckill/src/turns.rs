//! A Tenure lock for each buyer and sale, so that a buyer has one request in the database at a time.
//!
//! The database checks the lock's fencing token. It stays exact without the lock, so an outage of the lock store does
//! not stop the sale.

use std::sync::Arc;
use std::time::Duration;

use tenure::{ErrorKind, Lease, Outage, Policy, Tenure};
use tokio::sync::SetOnce;

use crate::sale::Purchase;

/// After a few acquire requests without a reply, the circuit breaker opens for a second.
const POLICY: Policy =
    Policy::new().outage(Outage::Fail).breaker(5, Duration::from_secs(1)).max_waiters(10_000);
const TTL: Duration = Duration::from_secs(10);
/// How long a buyer's second request waits for the first.
const MAX_WAIT: Duration = Duration::from_secs(3);
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// A client for the lock store. If the store is unavailable at the start, the client connects in the background.
#[derive(Clone, Debug)]
pub struct Locks(Arc<SetOnce<Tenure>>);

impl Locks {
    /// Connects, now or later.
    ///
    /// # Errors
    /// On permanent errors: a wrong URL or login, or a store that would lose locks.
    pub async fn connect(url: &str) -> tenure::Result<Locks> {
        match connect(url).await {
            Err(error) if error.kind() == ErrorKind::Unavailable => {
                tracing::warn!(%error, "orders are created without locks until the lock store is available");
                let later = Arc::new(SetOnce::new());
                let url = url.to_owned();
                let found = later.clone();
                tokio::spawn(async move {
                    let mut logged = error.to_string();
                    let tenure = loop {
                        tokio::time::sleep(RECONNECT_INTERVAL).await;
                        let error = match connect(&url).await {
                            Ok(tenure) => break tenure,
                            Err(error) => error,
                        };
                        if std::mem::replace(&mut logged, error.to_string()) != logged {
                            tracing::warn!(%error, "the lock store is still unavailable");
                        }
                    };
                    tracing::warn!("the lock store is available now");
                    let _ = found.set(tenure);
                });
                Ok(Locks(later))
            }
            connected => connected.map(Locks::from),
        }
    }

    /// Returns the client, if it has connected.
    #[must_use]
    pub fn get(&self) -> Option<&Tenure> {
        self.0.get()
    }
}

/// Requests run on the caller's runtime, which saves each batch of orders several thread switches.
async fn connect(url: &str) -> tenure::Result<Tenure> {
    let tenure = Tenure::builder().url(url).current_runtime().connect().await?;
    // Only an acquire shows that a store is unfit for locks, and every order would otherwise go without one. It also
    // outlasts the wait for a server that has just started, which no buyer should meet.
    match tenure.mutex("seckill/start").ttl(TTL).try_acquire().await {
        Err(error) if error.kind() == ErrorKind::Unsupported => Err(error),
        _ => Ok(tenure),
    }
}

impl From<Tenure> for Locks {
    fn from(tenure: Tenure) -> Locks {
        Locks(Arc::new(SetOnce::new_with(Some(tenure))))
    }
}

/// Why a request did not get its buyer's lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoTurn {
    /// Another request of the same buyer is in flight.
    Busy,
    /// The lock store is unavailable.
    Away(String),
}

/// Acquires the locks of buyers.
#[derive(Clone, Debug)]
pub struct Turns(Locks);

impl Turns {
    /// Uses the given client.
    #[must_use]
    pub fn new(locks: impl Into<Locks>) -> Turns {
        Turns(locks.into())
    }

    pub(crate) fn locks(&self) -> &Locks {
        &self.0
    }

    /// Waits for the buyer's lock.
    ///
    /// # Errors
    /// If the wait times out, or the store is unavailable.
    pub async fn take(&self, purchase: &Purchase) -> Result<Lease, NoTurn> {
        let Some(tenure) = self.0.get() else {
            return Err(NoTurn::Away("the lock store has not been reached yet".to_owned()));
        };
        let key = format!("seckill/{}/{}", purchase.sale, purchase.buyer);
        let lock = tenure.mutex(key).ttl(TTL).class("seckill").policy(POLICY);
        lock.acquire_within(MAX_WAIT).await.map_err(|error| match error.kind() {
            ErrorKind::TimedOut | ErrorKind::Full => NoTurn::Busy,
            _ => NoTurn::Away(error.to_string()),
        })
    }
}
