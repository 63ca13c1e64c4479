//! The driver of stores that pay for each commit: PostgreSQL, MySQL and etcd.
//!
//! One call carries a whole flight of requests and commits once. `flights.rs` decides which requests travel together, and
//! `waits.rs` when a waiter asks again. A store implements `Database`, which carries the calls.

pub(super) mod database;
mod flights;
mod waits;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use self::database::{Ask, Database, Kept, Said, Way};
use self::flights::Flights;
use self::waits::Waits;
use super::mailboxes::{Mailboxes, Registration};
use super::{Answer, Busy, Claim, Cursor, Grant, Page, Record, Released, Renewed, Stake, View, Wake};
use crate::background::Background;
use crate::engine::driver;
use crate::error::{Error, ErrorKind, Result};
use crate::key::Key;
use crate::promises::{Promises, Wakes};
use crate::time::Moment;

/// An engine that sends its requests to a database in batches.
pub struct Batched {
    database: Arc<dyn Database>,
    promises: Promises,
    background: Background,
    flights: Arc<Flights>,
    /// Who waits to be told; used only where the database tells.
    mailboxes: Arc<Mailboxes>,
    waits: Waits,
}

impl fmt::Debug for Batched {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Batched").field(&self.database).finish()
    }
}

impl Batched {
    /// An engine over a database that is connected. Keys have `prefix` before them in what the database tells.
    pub(in crate::engine) fn new(
        database: Arc<dyn Database>,
        prefix: &str,
        background: &Background,
    ) -> Batched {
        let promises = database.promises();
        let flights = Arc::new(Flights::new(database.clone(), background));
        let mailboxes = Arc::new(Mailboxes::new(prefix, hand_back(&flights, background)));
        let waits = Waits::new(promises.wakes == Wakes::Poll, background);
        Batched { database, promises, background: background.clone(), flights, mailboxes, waits }
    }

    /// Where the database's messages go.
    #[cfg(any(feature = "etcd", feature = "postgres"))]
    pub(in crate::engine) fn mailboxes(&self) -> Arc<Mailboxes> {
        self.mailboxes.clone()
    }

    fn is_told(&self) -> bool {
        self.promises.wakes != Wakes::Poll
    }

    /// `asked`: when the answer was asked for.
    fn busy(&self, stake: &Stake, way: Way, wake: Wake, asked: Moment) -> Busy {
        let took = self.background.now().since(asked);
        let ask_within = self.waits.ask_within(stake.owner, stake.term, &way, took);
        Busy { ahead: way.ahead, wake, ask_within, holder: way.holder }
    }

    fn renewed(&self, stake: &Stake, kept: Kept, asked: Moment) -> Renewed {
        match kept {
            Kept::Holds(term) => Renewed::Kept(term),
            Kept::Waits(way) => {
                let wake =
                    if self.is_told() { self.mailboxes.listen_again(stake.owner) } else { Wake::never() };
                Renewed::Waiting(self.busy(stake, way, wake, asked))
            }
            Kept::Lost => {
                self.forget(stake);
                Renewed::Lost
            }
            Kept::Unclear => {
                let what = "another transaction has its row: it was not renewed yet";
                Renewed::Unknown(Error::new(ErrorKind::Unavailable, what).contended())
            }
        }
    }

    fn forget(&self, stake: &Stake) {
        self.mailboxes.forget(stake.owner);
        self.waits.forget(stake.owner);
    }
}

/// Gives back what was handed to a waiter that is not there any more.
fn hand_back(flights: &Arc<Flights>, background: &Background) -> super::mailboxes::HandBack {
    let (flights, background) = (Arc::downgrade(flights), background.clone());
    Box::new(move |(key, owner)| {
        let Some(flights) = flights.upgrade() else { return };
        let mode = super::Mode::Exclusive;
        let stake = Stake { key, owner, mode, term: Duration::ZERO, raw: None };
        background.spawn(async move {
            // It ends with its short term if this fails.
            let _ = flights.ask(Ask::Release(stake)).await;
        });
    })
}

fn unexpected() -> Error {
    Error::new(ErrorKind::Internal, "the database answered another question").maybe()
}

impl driver::Driver for Batched {
    fn promises(&self) -> Promises {
        self.promises.clone()
    }

    async fn claim(&self, claim: &Claim) -> Result<Answer> {
        // A whole flight of the longest values is half of what MariaDB takes in one message.
        driver::check_value(claim)?;
        let told = claim.join && self.is_told();
        // Registered before it is asked, so that no message comes too early.
        let mailbox = told.then(|| self.mailboxes.register(&claim.key, claim.owner));
        let asked = self.background.now();
        match self.flights.ask(Ask::Claim(claim.clone())).await? {
            Said::Granted { raw, term, made } => {
                self.mailboxes.granted(claim.owner);
                self.waits.forget(claim.owner);
                Ok(Answer::Granted(Grant { raw, term, made }))
            }
            Said::Busy(way) => {
                let waits = way.ahead.is_some();
                let wake = mailbox.filter(|_| waits).map_or_else(Wake::never, Registration::into_wake);
                Ok(Answer::Busy(self.busy(&claim.stake(), way, wake, asked)))
            }
            Said::Refused(error) => Err(error),
            Said::Released(_) | Said::Alone => Err(unexpected()),
        }
    }

    async fn renew(&self, stakes: &[Stake]) -> Result<Vec<Renewed>> {
        let asked = self.background.now();
        let kept = self.database.renew(stakes).await?;
        Ok(stakes.iter().zip(kept).map(|(stake, kept)| self.renewed(stake, kept, asked)).collect())
    }

    async fn release(&self, stake: &Stake) -> Result<Released> {
        self.forget(stake);
        match self.flights.ask(Ask::Release(stake.clone())).await? {
            Said::Released(true) => Ok(Released::Released),
            Said::Released(false) => Ok(Released::WasLost),
            Said::Refused(error) => Err(error),
            Said::Granted { .. } | Said::Busy(_) | Said::Alone => Err(unexpected()),
        }
    }

    async fn note(&self, stake: &Stake, record: &Record) -> Result<()> {
        self.database.note(stake, record).await?.then_some(()).ok_or_else(driver::not_held)
    }

    async fn look(&self, key: &Key) -> Result<View> {
        let seen = self.database.look(key).await?;
        Ok(seen.view(super::look_again(&self.background)))
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        self.database.list(starts_with, after.as_ref()).await
    }

    async fn time(&self, _key: &Key) -> Result<Duration> {
        self.database.time().await
    }
}
