//! Which requests travel together (R16).
//!
//! What is ready at the same time is one call and one commit, so the cost of a request falls as load grows. One flight
//! is on its way at a time until it is full; then as many as the database has connections for. Requests of one key are never on
//! their way in two calls, so a release never overtakes the claim it belongs to (R3); they share a flight if the
//! database carries them out in order.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};

use super::database::{Ask, Capacity, Database, Said, Way};
use crate::background::Background;
use crate::error::{Error, ErrorKind, Result};
use crate::key::Key;
use crate::time::Moment;

/// The most requests that wait for a flight.
const MOST_WAITING: usize = 65_536;
/// How long a flight waits for one more of those who are expected.
const QUIET: Duration = Duration::from_micros(100);
/// How often it looks for them at most: a clock may stand still, as in a simulation.
const MOST_LOOKS: usize = 10_000;

pub(super) struct Flights {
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
    pub(super) fn new(database: Arc<dyn Database>, background: &Background) -> Flights {
        let capacity = database.capacity();
        let alone = Semaphore::new(capacity.flights);
        Flights { database, capacity, background: background.clone(), state: Mutex::default(), alone }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Asks. Dropping the future takes nothing back that is on its way.
    pub(super) async fn ask(self: &Arc<Self>, ask: Ask) -> Result<Said> {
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
            None => Err(super::unexpected()),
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
