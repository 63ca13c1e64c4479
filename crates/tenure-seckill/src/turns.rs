//! One request of a buyer at a time: a Tenure lock for each buyer and sale, whose token the database checks.
//!
//! It spares the database requests that it would refuse. Without it everything is as exact.

use std::sync::Arc;
use std::time::Duration;

use tenure::{ErrorKind, Lease, Outage, Policy, Tenure};
use tokio::sync::SetOnce;

use crate::sale::Wish;

/// After a few claims without a reply the breaker opens for a moment.
const POLICY: Policy =
    Policy::new().outage(Outage::Fail).breaker(5, Duration::from_secs(1)).most_waiting(10_000);
const TERM: Duration = Duration::from_secs(10);
/// How long a buyer's second request waits for the first.
const PATIENCE: Duration = Duration::from_secs(3);
/// How often a store is looked for that was away when the service began.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// A client for locks. A service that starts while their store is away gets it later.
#[derive(Clone, Debug)]
pub struct Locks(Arc<SetOnce<Tenure>>);

impl Locks {
    /// Connects, now or later.
    ///
    /// # Errors
    /// On permanent errors: a wrong URL or login.
    pub async fn connect(url: &str) -> tenure::Result<Locks> {
        match tenure::connect(url).await {
            Err(error) if error.kind() == ErrorKind::Unavailable => {
                tracing::warn!(%error, "there are no locks until their store answers");
                let (later, url) = (Arc::new(SetOnce::new()), url.to_owned());
                let found = later.clone();
                tokio::spawn(async move {
                    let tenure = loop {
                        tokio::time::sleep(LOOK_AGAIN).await;
                        if let Ok(tenure) = tenure::connect(&url).await {
                            break tenure;
                        }
                    };
                    tracing::warn!("the store of locks answers now");
                    let _ = found.set(tenure);
                });
                Ok(Locks(later))
            }
            connected => connected.map(Locks::from),
        }
    }

    /// The client, if its store has answered.
    #[must_use]
    pub fn get(&self) -> Option<&Tenure> {
        self.0.get()
    }
}

impl From<Tenure> for Locks {
    fn from(tenure: Tenure) -> Locks {
        Locks(Arc::new(SetOnce::new_with(Some(tenure))))
    }
}

/// Why a request got no turn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoTurn {
    /// Another request of the same buyer is in flight.
    Busy,
    /// The lock's store does not answer.
    Away(String),
}

/// Gives buyers their turns.
#[derive(Clone, Debug)]
pub struct Turns(Locks);

impl Turns {
    /// Turns by the locks of a client.
    #[must_use]
    pub fn new(locks: impl Into<Locks>) -> Turns {
        Turns(locks.into())
    }

    /// Waits for the buyer's turn.
    ///
    /// # Errors
    /// Why there is none.
    pub async fn take(&self, wish: &Wish) -> Result<Lease, NoTurn> {
        let Some(tenure) = self.0.get() else {
            return Err(NoTurn::Away("its store has not answered yet".to_owned()));
        };
        let key = format!("seckill/{}/{}", wish.sale, wish.buyer);
        let lock = tenure.mutex(key).ttl(TERM).class("seckill").policy(POLICY);
        lock.acquire_within(PATIENCE).await.map_err(|error| match error.kind() {
            ErrorKind::TimedOut | ErrorKind::Full => NoTurn::Busy,
            _ => NoTurn::Away(error.to_string()),
        })
    }
}
