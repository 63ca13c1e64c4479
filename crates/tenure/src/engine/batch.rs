//! The driver of stores that pay for each commit: PostgreSQL, MySQL and etcd (R16).
//!
//! A store implements [`Database`]. Requests that are ready at the same time are one call and one commit, so the cost of a
//! request falls as load grows. One batch is in flight at a time until the next is full; then as many as the database has
//! connections for. Requests of one key are never in two calls at once, so a release never overtakes its claim (R3); they
//! share a batch if the database carries them out in order.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::{Semaphore, oneshot};

use super::mailboxes::{Mailboxes, Registration};
use super::{
    Answer, Busy, Claim, Cursor, Grant, Holder, Page, Record, Released, Renewed, Stake, View, Wake, driver,
};
use crate::background::Background;
use crate::error::{Error, ErrorKind, Result};
use crate::key::{Key, Owner};
use crate::promises::{Promises, Wakes};
use crate::time::{Moment, refresh_interval};

/// One question of a flight.
#[derive(Clone, Debug)]
pub(super) enum Ask {
    /// Enter, or queue.
    Claim(Claim),
    /// Give back, or leave the queue.
    Release(Stake),
}

impl Ask {
    pub(super) fn key(&self) -> &Key {
        match self {
            Ask::Claim(claim) => &claim.key,
            Ask::Release(stake) => &stake.key,
        }
    }
}

/// The answer to one question of a flight.
#[derive(Debug)]
pub(super) enum Said {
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
pub(super) enum Kept {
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
pub(super) struct Way {
    /// How many wait before this one; `None`: it does not wait.
    pub(super) ahead: Option<usize>,
    /// When the first of the holds in the way ends, if it is not renewed.
    pub(super) ends_in: Option<Duration>,
    /// `pid@host` of a holder.
    pub(super) holder: Option<String>,
}

/// What is seen of a key.
#[derive(Debug, Default)]
pub(super) struct Seen {
    pub(super) holders: Vec<Holder>,
    pub(super) waiters: Vec<Owner>,
    pub(super) note: Option<(Record, Duration)>,
    /// Every name under which the database keeps something of the key.
    pub(super) physical: Vec<String>,
}

impl Seen {
    pub(super) fn view(self, wake: Wake) -> View {
        let Seen { holders, waiters, note, physical } = self;
        View { holders, waiters, note, physical, wake }
    }
}

/// How much a database takes at a time.
#[derive(Clone, Copy)]
pub(super) struct Capacity {
    /// How long a call may take. A request may wait as long for its turn before that.
    pub(super) limit: Duration,
    /// How many flights may be on their way at the same time: the connections there are for them.
    pub(super) flights: usize,
    /// The most requests in one flight.
    pub(super) requests: usize,
    /// The most of them about one key; more than one only where they are carried out in order.
    pub(super) of_a_key: usize,
    /// Whether a claim must be the last request about its key in a flight.
    pub(super) ends_with_a_claim: bool,
}

/// Carries calls to a database. Each call has a time limit of the database's own and ends with an error that
/// says whether it may have taken effect. A call that is dropped goes on in the database.
#[async_trait]
pub(super) trait Database: fmt::Debug + Send + Sync + 'static {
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
    pub(super) fn new(database: Arc<dyn Database>, prefix: &str, background: &Background) -> Batched {
        let promises = database.promises();
        let flights = Arc::new(Flights::new(database.clone(), background));
        let mailboxes = Arc::new(Mailboxes::new(prefix, hand_back(&flights, background)));
        let waits = Waits::new(promises.wakes == Wakes::Poll, background);
        Batched { database, promises, background: background.clone(), flights, mailboxes, waits }
    }

    /// Where the database's messages go.
    #[cfg(any(feature = "etcd", feature = "postgres"))]
    pub(super) fn mailboxes(&self) -> Arc<Mailboxes> {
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

/// The most requests that wait for a flight.
const MOST_WAITING: usize = 65_536;
/// How long a flight waits for one more of those who are expected.
const QUIET: Duration = Duration::from_micros(100);
/// How often it looks for them at most: a clock may stand still, as in a simulation.
const MOST_LOOKS: usize = 10_000;

struct Flights {
    database: Arc<dyn Database>,
    capacity: Capacity,
    background: Background,
    state: Mutex<State>,
    /// Bounds those that fly alone, and may wait for a row.
    alone: Semaphore,
}

#[derive(Default)]
struct State {
    waiting: VecDeque<Request>,
    /// How many requests of a key are on their way.
    away: HashMap<Key, usize>,
    flying: usize,
    /// Whether somebody is about to send the next one.
    boarding: bool,
    /// How many it is expected to have, and when it leaves in any case.
    expected: Option<(usize, Moment)>,
}

struct Request {
    ask: Ask,
    asked: Moment,
    to: oneshot::Sender<Result<Said>>,
}

impl Request {
    fn key(&self) -> &Key {
        self.ask.key()
    }

    /// Whether nobody wants it any more. A release is wanted by those who wait.
    fn is_dropped(&self) -> bool {
        matches!(self.ask, Ask::Claim(_)) && self.to.is_closed()
    }
}

impl Flights {
    fn new(database: Arc<dyn Database>, background: &Background) -> Flights {
        let capacity = database.capacity();
        let alone = Semaphore::new(capacity.flights);
        Flights { database, capacity, background: background.clone(), state: Mutex::default(), alone }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Asks. Dropping the future takes nothing back that is on its way.
    async fn ask(self: &Arc<Self>, ask: Ask) -> Result<Said> {
        let (to, answer) = oneshot::channel();
        let request = Request { ask, asked: self.background.now(), to };
        {
            let mut state = self.lock();
            if state.waiting.len() >= MOST_WAITING {
                let what = format!("{MOST_WAITING} requests wait for the database already");
                return Err(Error::new(ErrorKind::Full, what).advice("wait and try again"));
            }
            state.waiting.push_back(request);
            self.board(&mut state);
        }
        answer.await.unwrap_or_else(|_| Err(Error::new(ErrorKind::Closed, "the client was closed").maybe()))
    }

    /// Sends a flight soon, if one may be sent: after whoever is ready at this moment has asked, too.
    fn board(self: &Arc<Self>, state: &mut State) {
        if state.boarding || !state.may_fly(self.capacity) {
            return;
        }
        state.boarding = true;
        let flights = self.clone();
        self.background.requests().spawn(async move {
            flights.gather().await;
            while let Some(flight) = flights.next() {
                flights.background.requests().spawn(flights.clone().fly(flight));
            }
        });
    }

    /// Waits for those who were answered just now, as long as they keep coming: most of them ask again at once. If the
    /// next flight left without them there would be two halves that take turns, and twice as many commits.
    ///
    /// That is a matter of microseconds, for which the runtime has no timer.
    async fn gather(&self) {
        let (mut came, mut last) = (0, self.background.now());
        for _ in 0..MOST_LOOKS {
            tokio::task::yield_now().await;
            let (waiting, expected) = {
                let state = self.lock();
                (state.waiting.len(), state.expected)
            };
            let now = self.background.now();
            if waiting > came {
                (came, last) = (waiting, now);
            }
            let is_late = |leaves: Moment| now >= leaves || now.since(last) >= QUIET;
            if expected.is_none_or(|(company, leaves)| waiting >= company || is_late(leaves)) {
                return;
            }
            std::thread::yield_now();
        }
    }

    /// The next flight, sorted by key; `None` if there is none to be sent now.
    fn next(&self) -> Option<Vec<Request>> {
        let mut state = self.lock();
        if !state.may_fly(self.capacity) {
            state.boarding = false;
            return None;
        }
        let Capacity { requests: most, of_a_key, ends_with_a_claim, .. } = self.capacity;
        // How many more may board of each key.
        let (mut flight, mut left, mut room) = (Vec::new(), VecDeque::new(), HashMap::<Key, usize>::new());
        while let Some(request) = state.waiting.pop_front() {
            if request.is_dropped() {
                continue;
            }
            let room = room
                .entry(request.key().clone())
                .or_insert_with_key(|key| if state.away.contains_key(key) { 0 } else { of_a_key });
            if *room > 0 {
                let is_last = ends_with_a_claim && matches!(request.ask, Ask::Claim(_));
                *room = if is_last { 0 } else { *room - 1 };
                *state.away.entry(request.key().clone()).or_default() += 1;
                flight.push(request);
            } else {
                left.push_back(request);
            }
            if flight.len() == most {
                break;
            }
        }
        left.append(&mut state.waiting);
        state.waiting = left;
        if flight.is_empty() {
            state.boarding = false;
            return None;
        }
        state.flying += 1;
        drop(state);
        flight.sort_by(|one, other| one.key().cmp(other.key()));
        Some(flight)
    }

    async fn fly(self: Arc<Self>, flight: Vec<Request>) {
        let (company, now) = (flight.len(), self.background.now());
        let (late, flight): (Vec<_>, Vec<_>) =
            flight.into_iter().partition(|request| now.since(request.asked) > self.capacity.limit);
        for request in late {
            self.answer(request, Err(too_late(self.capacity.limit)));
        }
        if !flight.is_empty() {
            let asks: Vec<Ask> = flight.iter().map(|request| request.ask.clone()).collect();
            let mut alone = BTreeMap::<Key, Vec<Request>>::new();
            match self.database.fly(&asks, false).await {
                Ok(said) => {
                    for (request, said) in flight.into_iter().zip(said) {
                        match said {
                            Said::Alone => alone.entry(request.key().clone()).or_default().push(request),
                            said => self.answer(request, Ok(said)),
                        }
                    }
                }
                Err(error) if error.may_have_taken_effect() => {
                    for request in flight {
                        self.answer(request, Err(error.clone()));
                    }
                }
                // It changed nothing, because of one of them perhaps.
                Err(_) => {
                    for request in flight {
                        alone.entry(request.key().clone()).or_default().push(request);
                    }
                }
            }
            alone.into_values().for_each(|requests| self.go_alone(requests));
        }
        let mut state = self.lock();
        state.flying -= 1;
        let expected = (company + state.waiting.len()).min(self.capacity.requests);
        let landed = self.background.now();
        state.expected = Some((expected, landed + landed.since(now) / 2));
        self.board(&mut state);
    }

    /// Sends each of these requests of one key alone, once, in order.
    fn go_alone(self: &Arc<Self>, requests: Vec<Request>) {
        let flights = self.clone();
        self.background.requests().spawn(async move {
            for request in requests {
                // Its release may have been answered by now, in the flight that this one could not join.
                let said = if request.is_dropped() { Err(dropped()) } else { flights.alone(&request).await };
                flights.answer(request, said);
            }
            let mut state = flights.lock();
            flights.board(&mut state);
        });
    }

    async fn alone(&self, request: &Request) -> Result<Said> {
        let permit = self.alone.acquire().await;
        if self.background.now().since(request.asked) > self.capacity.limit {
            return Err(too_late(self.capacity.limit));
        }
        let said = self.database.fly(std::slice::from_ref(&request.ask), true).await;
        drop(permit);
        match said?.pop() {
            Some(Said::Alone) => match &request.ask {
                Ask::Claim(claim) if !claim.join => Ok(Said::Busy(Way::default())),
                _ => Err(Error::new(ErrorKind::Unavailable, "another transaction has the row of the key")
                    .advice(
                        "it was not acquired, and nothing was changed; look who holds transactions open",
                    )),
            },
            Some(said) => Ok(said),
            None => Err(unexpected()),
        }
    }

    fn answer(&self, request: Request, said: Result<Said>) {
        if let Entry::Occupied(mut away) = self.lock().away.entry(request.key().clone()) {
            *away.get_mut() -= 1;
            if *away.get() == 0 {
                away.remove();
            }
        }
        // Nobody may wait for it any more.
        let _ = request.to.send(said);
    }
}

impl State {
    /// One at a time, until there is a whole flight more.
    fn may_fly(&self, capacity: Capacity) -> bool {
        match self.flying {
            _ if self.waiting.is_empty() => false,
            0 => true,
            flying => flying < capacity.flights && self.waiting.len() >= capacity.requests,
        }
    }
}

fn dropped() -> Error {
    Error::new(ErrorKind::Closed, "nobody waited for it any more")
}

fn too_late(limit: Duration) -> Error {
    Error::new(ErrorKind::Unavailable, format!("the database was not free for {limit:?}"))
        .advice("see whether the server answers, and whether it can keep up")
}

/// Timers count whole milliseconds: whoever asks when a hold ends asks a little later.
const AFTER_EXPIRY: Duration = Duration::from_millis(2);
/// How soon the head of a queue asks first, where nobody tells it; it doubles from one time to the next, and begins
/// anew when the queue has moved. The second in the queue takes twice as long, the third three times: so the queries
/// for a key grow with the logarithm of its queue only.
const FIRST: Duration = Duration::from_millis(10);
/// How seldom the head asks at last.
const LAST: Duration = Duration::from_millis(100);
/// How much longer than an answer took the head waits with the next question. However many wait, a server that has much to
/// do is asked less: else it would answer nobody in time.
const BREATH: u32 = 4;

/// Waiters, and how often those have asked that are told nothing.
struct Waits {
    /// Whether waiters have to ask because nobody tells them.
    polls: bool,
    background: Background,
    asked: Mutex<HashMap<Owner, Asked>>,
}

/// How often a waiter has asked since its queue last moved.
struct Asked {
    times: u32,
    ahead: usize,
}

impl Waits {
    fn new(polls: bool, background: &Background) -> Waits {
        Waits { polls, background: background.clone(), asked: Mutex::default() }
    }

    /// The latest time to ask for a place again: when it would be refreshed anyway; for the head, also when the hold
    /// ends that is in its way; and, told nothing, every now and then. `took`: how long this answer did.
    fn ask_within(&self, owner: Owner, term: Duration, way: &Way, took: Duration) -> Duration {
        let refresh = refresh_interval(term);
        let Some(ahead) = way.ahead else { return refresh };
        let expiry = way.ends_in.filter(|_| ahead == 0).map_or(refresh, |ends| ends + AFTER_EXPIRY);
        let poll = if self.polls { self.poll(owner, ahead, took) } else { refresh };
        refresh.min(expiry).min(poll)
    }

    fn poll(&self, owner: Owner, ahead: usize, took: Duration) -> Duration {
        let times = {
            let mut asked = self.asked.lock().unwrap_or_else(PoisonError::into_inner);
            let asked = asked.entry(owner).or_insert(Asked { times: 0, ahead });
            if ahead < asked.ahead {
                *asked = Asked { times: 0, ahead };
            }
            asked.times += 1;
            asked.times
        };
        let span = FIRST.saturating_mul(1 << (times - 1).min(10)).min(LAST).max(took * BREATH);
        let span = span.saturating_mul(u32::try_from(ahead).unwrap_or(u32::MAX).saturating_add(1));
        // Not all at once where many keys became free together.
        self.background.jitter(span * 3 / 4..span * 5 / 4)
    }

    /// It waits no longer.
    fn forget(&self, owner: Owner) {
        if self.polls {
            self.asked.lock().unwrap_or_else(PoisonError::into_inner).remove(&owner);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn who_is_told_nothing_asks_the_sooner_the_fewer_are_ahead() {
        let background = Background::on_this_runtime(1);
        let (told, polls) = (Waits::new(false, &background), Waits::new(true, &background));
        let term = Duration::from_secs(30);
        let way = |ahead, ends_in| Way { ahead: Some(ahead), ends_in, holder: None };
        let (owner, quick) = (Owner::from_id(1), Duration::from_millis(1));
        let far = Some(Duration::from_secs(20));
        assert_eq!(told.ask_within(owner, term, &way(0, far), quick), refresh_interval(term));
        let soon = Some(Duration::from_millis(5));
        assert_eq!(told.ask_within(owner, term, &way(0, soon), quick), Duration::from_millis(7));
        assert_eq!(told.ask_within(owner, term, &way(1, soon), quick), refresh_interval(term));
        assert_eq!(polls.ask_within(owner, term, &way(5000, soon), quick), refresh_interval(term));
        polls.forget(owner);

        let about = |span: Duration, found: Duration| found > span * 7 / 10 && found < span * 13 / 10;
        assert!(about(FIRST * 4, polls.ask_within(owner, term, &way(3, far), quick)));
        let at_last = (0..20).map(|_| polls.ask_within(owner, term, &way(3, far), quick)).max().unwrap();
        assert!(about(LAST * 4, at_last), "{at_last:?}");
        let moved = polls.ask_within(owner, term, &way(0, far), quick);
        assert!(about(FIRST, moved), "{moved:?}");
        let at_last = (0..20).map(|_| polls.ask_within(owner, term, &way(0, far), quick)).max().unwrap();
        assert!(about(LAST, at_last), "{at_last:?}");
        polls.forget(owner);
        assert!(about(FIRST, polls.ask_within(owner, term, &way(0, far), quick)));
        let busy = Duration::from_millis(50);
        assert!(about(busy * 8, polls.ask_within(owner, term, &way(1, far), busy)));
    }
}
