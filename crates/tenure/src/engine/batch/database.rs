//! What a store does for the driver that batches its requests.

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;

use crate::engine::{Claim, Cursor, Holder, Page, Record, Stake, View, Wake};
use crate::error::{Error, Result};
use crate::key::{Key, Owner};
use crate::promises::Promises;

/// One question of a flight.
#[derive(Clone, Debug)]
pub(in crate::engine) enum Ask {
    /// Enter, or queue.
    Claim(Claim),
    /// Give back, or leave the queue.
    Release(Stake),
}

impl Ask {
    pub(in crate::engine) fn key(&self) -> &Key {
        match self {
            Ask::Claim(claim) => &claim.key,
            Ask::Release(stake) => &stake.key,
        }
    }
}

/// The answer to one question of a flight.
#[derive(Debug)]
pub(in crate::engine) enum Said {
    /// It is held. `made`: by this very request.
    Granted { raw: u64, term: Duration, made: bool },
    /// Somebody is in the way.
    Busy(Way),
    /// It was given back; false: there was nothing (any more).
    Released(bool),
    /// Another transaction has its row. Nothing was done: ask for it alone.
    Alone,
    /// It was refused, and nothing was done: another total, a full queue.
    Refused(Error),
}

/// The answer to a renewal.
#[derive(Debug)]
pub(in crate::engine) enum Kept {
    /// It holds, for so long.
    Holds(Duration),
    /// It waits; its place was refreshed.
    Waits(Way),
    /// It neither holds nor waits.
    Lost,
    /// Another transaction has its row: nothing was done.
    Unclear,
}

/// What is in the way of a claim.
#[derive(Clone, Debug, Default)]
pub(in crate::engine) struct Way {
    /// How many wait before this one; `None`: it does not wait.
    pub(in crate::engine) ahead: Option<usize>,
    /// When the first of the holds in the way ends, if it is not renewed.
    pub(in crate::engine) ends_in: Option<Duration>,
    /// `pid@host` of a holder.
    pub(in crate::engine) holder: Option<String>,
}

/// What is seen of a key.
#[derive(Debug, Default)]
pub(in crate::engine) struct Seen {
    pub(in crate::engine) holders: Vec<Holder>,
    pub(in crate::engine) waiters: Vec<Owner>,
    pub(in crate::engine) note: Option<(Record, Duration)>,
    /// Every name under which the database keeps something of the key.
    pub(in crate::engine) physical: Vec<String>,
}

impl Seen {
    pub(in crate::engine) fn view(self, wake: Wake) -> View {
        let Seen { holders, waiters, note, physical } = self;
        View { holders, waiters, note, physical, wake }
    }
}

/// How much a database takes at a time.
#[derive(Clone, Copy)]
pub(in crate::engine) struct Capacity {
    /// How long a call may take. A request may wait as long for its turn before that.
    pub(in crate::engine) limit: Duration,
    /// How many flights may be on their way at the same time: the connections there are for them.
    pub(in crate::engine) flights: usize,
    /// The most requests in one flight.
    pub(in crate::engine) requests: usize,
    /// The most of them about one key; more than one only where they are carried out in order.
    pub(in crate::engine) of_a_key: usize,
    /// Whether a claim must be the last request about its key in a flight.
    pub(in crate::engine) ends_with_a_claim: bool,
}

/// Carries calls to a database. Each call has a time limit of the database's own and ends with an error that
/// says whether it may have taken effect. A call that is dropped goes on in the database.
#[async_trait]
pub(in crate::engine) trait Database: fmt::Debug + Send + Sync + 'static {
    /// What the engine promises on this database.
    fn promises(&self) -> Promises;

    fn capacity(&self) -> Capacity;

    /// One call, one commit: questions sorted by key, one answer for each, in order.
    ///
    /// It never waits for a row that another transaction has: such a question is answered `Alone`. With
    /// `alone` there is one question, and it waits, for less than the time limit; a deadlock or a wait that is
    /// over means that nothing was done.
    async fn fly(&self, asks: &[Ask], alone: bool) -> Result<Vec<Said>>;

    /// Renews holds and refreshes places, on a connection of its own. One answer per stake, in order. The
    /// stakes are in any order, and two of them may be of one key.
    async fn renew(&self, stakes: &[Stake]) -> Result<Vec<Kept>>;

    /// Stores a record if the stake holds the key; `false` if it does not.
    async fn note(&self, stake: &Stake, record: &Record) -> Result<bool>;

    /// Looks at a key and changes nothing.
    async fn look(&self, key: &Key) -> Result<Seen>;

    /// A page of the keys that are held.
    async fn list(&self, starts_with: &str, after: Option<&Cursor>) -> Result<Page>;

    /// How long ago 1970 began.
    async fn time(&self) -> Result<Duration>;
}
