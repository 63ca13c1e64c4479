//! A lane: one session of the server's, and all that the client does in it.
//!
//! Several holds share a session. The server lets a session take a lock twice, so that two owners of one client
//! are told apart here: a statement that may take a lock is sent for one owner at a time, and only where no
//! other has it. One task owns all this; requests are written in the order in which it decides.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::task::noop_waker_ref;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::{mpsc, oneshot};

use super::link::{How, Link, Session, Told};
use super::{Shared, gone, unlock_refused};
use crate::engine::batch::Way;
use crate::engine::postgres::connection::failure;
use crate::engine::{Answer, Busy, Claim, Grant, Record, Released, Renewed, Wake, Woken};
use crate::error::{Error, ErrorKind, Result};
use crate::key::Owner;
use crate::time::{Moment, pushed_term, refresh_interval};

/// The head of a queue asks again after so long: a client that dies wakes nobody.
const RECHECK: std::ops::Range<Duration> = Duration::from_millis(50)..Duration::from_millis(150);
/// What the server's patience with a silent session is more than the longest term in it.
const MARGIN: Duration = Duration::from_secs(2);
/// The least of that patience.
pub(super) const PATIENCE: Duration = Duration::from_secs(4);
/// What holders are given to learn of a loss, before anything is done that lets others in.
const NEWS: Duration = Duration::from_millis(100);
/// A session that is asleep is looked at after so long.
const FAR: Duration = Duration::from_secs(3600);
/// How often a number is asked for anew that is not above the floor.
const RAISES: u8 = 3;

/// What a lane is told to do.
pub(super) enum Command {
    /// Something for an owner, who wants or has this lock.
    For(i64, Owner, Request),
    /// All places should be refreshed: the client is another one to those who wake it.
    Rewake,
}

/// What is done for an owner.
pub(super) enum Request {
    Claim(Claim, Reply),
    Release(Giver),
    Renew(Duration, oneshot::Sender<Renewed>),
    /// Stores a record under the key's name in rows.
    Note(String, Record, oneshot::Sender<Result<bool>>),
    /// A place may try now.
    Wake,
    /// An operator takes it away.
    Revoke,
}

/// Who gives something back, and may wait to be told: `None` if there was nothing of this owner here.
type Giver = Option<oneshot::Sender<Result<Option<Released>>>>;

type Reply = oneshot::Sender<Result<Answer>>;

/// A hold that a renewal prolongs.
pub(super) struct Prolonged {
    pub(super) lock: i64,
    pub(super) row: String,
    pub(super) owner: Owner,
    pub(super) term: Duration,
    done: oneshot::Sender<Renewed>,
}

/// A place in a queue that is refreshed.
pub(super) struct Place {
    pub(super) lock: i64,
    pub(super) owner: Owner,
    pub(super) linger: Duration,
    done: oneshot::Sender<Renewed>,
}

/// What is done with an answer. An error is one after which nobody knows what the session holds.
type TakeIn = Box<dyn FnOnce(&mut Lane) -> Result<()> + Send>;
type Flight = Pin<Box<dyn Future<Output = TakeIn> + Send>>;

/// How serving a session ended.
enum End {
    /// The client is gone.
    Closed,
    /// The session is.
    Broken(Error),
}

pub(super) struct Lane {
    shared: Arc<Shared>,
    commands: mpsc::UnboundedReceiver<Command>,
    locks: HashMap<i64, Lock>,
    /// When to look at which lock again.
    agenda: BTreeSet<(Moment, i64)>,
    link: Option<Link>,
    flying: FuturesUnordered<Flight>,
    /// When those that are not answered were sent: the server answers in order.
    sent: VecDeque<Moment>,
    last_sent: Moment,
    patience: Duration,
    /// Whether the server was told to wait for ever: nothing is held.
    asleep: bool,
    renewals: Vec<Prolonged>,
    places: Vec<Place>,
    /// What came while there was no session.
    later: VecDeque<Command>,
}

/// A lane that is dropped, because its runtime ends, takes its session with it.
impl Drop for Lane {
    fn drop(&mut self) {
        self.link = None;
        for held in self.locks.values_mut().filter_map(|entry| entry.held.take()) {
            self.shared.doubt(held.owner);
        }
    }
}

/// One session after another.
impl Lane {
    pub(super) fn new(shared: Arc<Shared>, commands: mpsc::UnboundedReceiver<Command>, link: Link) -> Lane {
        Lane {
            last_sent: shared.background.now(),
            shared,
            commands,
            locks: HashMap::new(),
            agenda: BTreeSet::new(),
            link: Some(link),
            flying: FuturesUnordered::new(),
            sent: VecDeque::new(),
            patience: PATIENCE,
            asleep: false,
            renewals: Vec::new(),
            places: Vec::new(),
            later: VecDeque::new(),
        }
    }

    /// Serves until the client is gone: over one session after another.
    pub(super) async fn run(mut self) {
        loop {
            if self.link.is_some() {
                match self.serve().await {
                    End::Closed => return self.close().await,
                    End::Broken(error) => self.broken(&error).await,
                }
            }
            let command = match self.later.pop_front() {
                Some(command) => command,
                None => match self.commands.recv().await {
                    Some(command) => command,
                    None => return,
                },
            };
            if let Some(command) = self.without_a_session(command) {
                match Link::open(&self.shared, self.patience).await {
                    Ok(link) => {
                        self.last_sent = self.now();
                        self.asleep = false;
                        self.link = Some(link);
                        self.carry_out(command);
                        for command in std::mem::take(&mut self.later) {
                            self.carry_out(command);
                        }
                    }
                    Err(error) => self.refuse_all(command, &error),
                }
            }
        }
    }

    fn now(&self) -> Moment {
        self.shared.background.now()
    }

    async fn serve(&mut self) -> End {
        let background = self.shared.background.clone();
        let sleep_until = |moment| {
            let background = background.clone();
            async move { background.sleep_until(moment).await }
        };
        let mut sleeps_until = self.next_look();
        let mut sleep = Box::pin(sleep_until(sleeps_until));
        loop {
            self.fly_renewals();
            // A timer that is early enough is left alone: most requests change nothing about it.
            let look_at = self.next_look();
            if look_at < sleeps_until {
                sleeps_until = look_at;
                sleep.set(sleep_until(sleeps_until));
            }
            let Some(link) = self.link.as_mut() else { return End::Broken(gone("the session is gone")) };
            tokio::select! {
                biased;
                message = link.messages.next() => match message {
                    Some(Ok(_)) => {}
                    Some(Err(error)) => return End::Broken(failure(&error)),
                    None => return End::Broken(gone("the server closed the session")),
                },
                Some(take_in) = self.flying.next(), if !self.flying.is_empty() => {
                    let mut next = Some(take_in);
                    while let Some(take_in) = next {
                        self.sent.pop_front();
                        if let Err(error) = take_in(self) {
                            return End::Broken(error);
                        }
                        next = self.flying.next().now_or_never().flatten();
                    }
                }
                command = self.commands.recv() => {
                    let Some(command) = command else { return End::Closed };
                    self.carry_out(command);
                    while let Ok(more) = self.commands.try_recv() {
                        self.carry_out(more);
                    }
                }
                () = &mut sleep => {
                    if let Err(error) = self.look_around() {
                        return End::Broken(error);
                    }
                    sleeps_until = self.next_look();
                    sleep.set(sleep_until(sleeps_until));
                }
            }
        }
    }

    /// When something is due: a hold's end, a recheck, a request that is not answered, a sign of life.
    fn next_look(&self) -> Moment {
        let alive = self.last_sent + if self.asleep { FAR } else { self.patience / 3 };
        let answered = self.sent.front().map(|sent| *sent + self.shared.options.limit);
        let agenda = self.agenda.first().map(|(at, _)| *at);
        [answered, agenda].into_iter().flatten().fold(alive, Moment::min)
    }

    fn look_around(&mut self) -> Result<()> {
        let now = self.now();
        if self.sent.front().is_some_and(|sent| *sent + self.shared.options.limit <= now) {
            return Err(gone("the session did not answer in time and was given up"));
        }
        while let Some(&(at, lock)) = self.agenda.first().filter(|(at, _)| *at <= now) {
            self.agenda.remove(&(at, lock));
            self.look_at(lock, now);
        }
        if !self.asleep && self.last_sent + self.patience / 3 <= now {
            self.show_life();
        }
        Ok(())
    }

    /// Tells the server that the client is there; or, where nothing is held, that it need not be told any more.
    fn show_life(&mut self) {
        if self.locks.values().any(|entry| entry.taker.is_some()) {
            return self.send_renewal(Vec::new(), false);
        }
        self.asleep = true;
        self.fly(|session| async move { session.sleep().await }, |_, answer| answer);
    }

    /// Ends a hold whose term is over, lets the place at the head try, and says when to come again.
    fn look_at(&mut self, lock: i64, now: Moment) {
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        entry.planned = None;
        if let Some(held) = &entry.held
            && held.until <= now
        {
            let owner = held.owner;
            self.give_back(lock, owner, None);
        }
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        if let Some(owner) = entry.due(now) {
            self.try_again(lock, owner);
        }
        self.plan(lock);
    }

    /// Notes when to look at a lock, and forgets it if there is nothing.
    fn plan(&mut self, lock: i64) {
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        let (planned, next) = (entry.planned, entry.next_look());
        if entry.is_empty() {
            self.locks.remove(&lock);
        } else if planned.is_some_and(|planned| next.is_none_or(|next| planned <= next)) {
            // It is looked at early enough; then it is planned again.
            return;
        } else {
            entry.planned = next;
            self.agenda.extend(next.map(|next| (next, lock)));
        }
        if let Some(planned) = planned {
            self.agenda.remove(&(planned, lock));
        }
    }

    /// The session is gone, and all that it held: whoever held something is told at once.
    async fn broken(&mut self, error: &Error) {
        let backend = self.link.take().map(|link| link.session.backend);
        while let Some(take_in) = self.flying.next().await {
            let _ = take_in(self);
        }
        self.sent.clear();
        self.agenda.clear();
        for one in std::mem::take(&mut self.renewals) {
            let _ = one.done.send(Renewed::Lost);
        }
        for one in std::mem::take(&mut self.places) {
            let _ = one.done.send(Renewed::Unknown(error.clone()));
        }
        let mut lost = Vec::new();
        self.locks.retain(|_, entry| {
            lost.extend(entry.held.take().map(|held| held.owner));
            (entry.taker, entry.planned) = (None, None);
            !entry.waiting.is_empty()
        });
        if !lost.is_empty() {
            tracing::warn!(%error, holds = lost.len(), "a session ended, and what it held is lost");
        }
        for owner in lost {
            self.shared.doubt(owner);
        }
        self.wake_all();
        if let Some(backend) = backend {
            // The server may not have noticed. Another session ends this one, once those who lost it know.
            let (shared, background) = (self.shared.clone(), self.shared.background.clone());
            background.renewals().spawn(async move {
                let told = shared.background.now() + NEWS;
                shared.background.sleep_until(told).await;
                shared.end(backend);
            });
        }
    }

    /// Ends the session in an orderly way; what it holds is free then.
    async fn close(&mut self) {
        let Some(mut link) = self.link.take() else { return };
        drop(link.session);
        let until_closed = async { while let Some(Ok(_)) = link.messages.next().await {} };
        let _ = tokio::time::timeout(Duration::from_millis(100), until_closed).await;
    }
}

/// What the lane is told.
impl Lane {
    fn carry_out(&mut self, command: Command) {
        match command {
            command if self.link.is_none() => self.later.push_back(command),
            Command::Rewake => self.wake_all(),
            Command::For(lock, owner, request) => self.handle(lock, owner, request),
        }
    }

    fn handle(&mut self, lock: i64, owner: Owner, request: Request) {
        // One request of an owner at a time: what it came to decides about the next.
        if let Some(ask) = self.locks.get_mut(&lock).and_then(|entry| entry.asks.get_mut(&owner)) {
            ask.then.push_back(request);
            return;
        }
        match request {
            Request::Claim(claim, done) => self.claim(lock, claim, done),
            Request::Release(done) => self.release(lock, owner, done),
            Request::Renew(term, done) => self.renew(lock, owner, term, done),
            Request::Note(row, record, done) => self.note(lock, owner, row, record, done),
            Request::Wake => self.try_again(lock, owner),
            Request::Revoke => {
                self.release(lock, owner, None);
                self.shared.doubt(owner);
            }
        }
        self.plan(lock);
    }

    /// Carries out what needs no session, because nothing is held without one.
    fn without_a_session(&mut self, command: Command) -> Option<Command> {
        let Command::For(lock, owner, request) = command else {
            self.wake_all();
            return None;
        };
        let waits = self.locks.get(&lock).is_some_and(|entry| entry.waiting.contains_key(&owner));
        match request {
            Request::Release(done) if !waits => drop(done.map(|done| done.send(Ok(None)))),
            Request::Renew(_, done) if !waits => drop(done.send(Renewed::Lost)),
            Request::Note(_, _, done) => drop(done.send(Ok(false))),
            Request::Wake | Request::Revoke => {}
            request => return Some(Command::For(lock, owner, request)),
        }
        None
    }

    /// There is no session to be had: everybody who asks is told.
    fn refuse_all(&mut self, first: Command, error: &Error) {
        let mut command = Some(first);
        while let Some(one) = command {
            match self.without_a_session(one) {
                Some(Command::For(_, _, Request::Claim(_, done))) => drop(done.send(Err(error.clone()))),
                Some(Command::For(_, _, Request::Release(Some(done)))) => drop(done.send(Err(error.clone()))),
                Some(Command::For(_, _, Request::Renew(_, done))) => {
                    drop(done.send(Renewed::Unknown(error.clone())));
                }
                _ => {}
            }
            command = self.later.pop_front().or_else(|| self.commands.try_recv().ok());
        }
    }

    /// All who wait are told to refresh their places.
    fn wake_all(&mut self) {
        for waiter in self.locks.values_mut().flat_map(|entry| entry.waiting.values_mut()) {
            if let Some(wake) = waiter.wake.take() {
                let _ = wake.send(Woken::Ask);
            }
        }
    }

    /// Writes a request, now; `take_in` gets its answer.
    fn fly<A: Future<Output: Send> + Send + 'static>(
        &mut self,
        ask: impl FnOnce(Arc<Session>) -> A,
        take_in: impl FnOnce(&mut Lane, A::Output) -> Result<()> + Send + 'static,
    ) {
        let Some(link) = &self.link else { return };
        let asked = ask(link.session.clone());
        let mut flight: Flight = Box::pin(async move {
            let answer = asked.await;
            Box::new(move |lane: &mut Lane| take_in(lane, answer)) as TakeIn
        });
        // Polled once, so that requests are written in the order in which they were decided on.
        let flight: Flight = match flight.as_mut().poll(&mut Context::from_waker(noop_waker_ref())) {
            Poll::Ready(take_in) => Box::pin(std::future::ready(take_in)),
            Poll::Pending => flight,
        };
        self.last_sent = self.now();
        self.sent.push_back(self.last_sent);
        self.flying.push(flight);
    }
}

/// Claims.
impl Lane {
    fn claim(&mut self, lock: i64, claim: Claim, done: Reply) {
        let owner = claim.owner;
        if !self.locks.get(&lock).is_some_and(|entry| entry.is_held_by(owner)) {
            let (how, term) = (if claim.join { How::Join } else { How::Try }, claim.term);
            return self.ask(lock, Ask::new(claim, how, term, Some(done)));
        }
        let again = move |session: Arc<Session>| async move { session.again(lock, owner, claim.value).await };
        self.fly(again, move |lane, answer| {
            let held = lane.locks.get(&lock).and_then(|entry| entry.held.as_ref());
            let until = held.filter(|held| held.owner == owner).map(|held| held.until);
            let answer = match (answer, until) {
                (Ok(Some(raw)), Some(until)) => grant(raw, until.since(lane.now()), false),
                (Ok(_), _) => Err(gone("the hold ended meanwhile").maybe()),
                (Err(error), _) => Err(error),
            };
            let _ = done.send(answer.map(Answer::Granted));
            Ok(())
        });
    }

    /// Lets a place try, if there is one.
    fn try_again(&mut self, lock: i64, owner: Owner) {
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        if entry.asks.contains_key(&owner) {
            return;
        }
        let Some(waiter) = entry.waiting.get(&owner) else { return };
        let claim = waiter.claim.clone();
        entry.no_recheck(owner);
        let term = pushed_term(claim.term);
        self.ask(lock, Ask::new(claim, How::Again, term, None));
    }

    fn ask(&mut self, lock: i64, mut ask: Ask) {
        self.be_patient(ask.claim.term);
        if self.link.is_none() {
            ask.answer(Err(gone("the session is gone")));
            return;
        }
        let entry = self.locks.entry(lock).or_default();
        let owner = ask.claim.owner;
        ask.takes = entry.taker.is_none();
        if ask.takes {
            entry.taker = Some(owner);
        }
        let (claim, how, takes, term) = (ask.claim.clone(), ask.how, ask.takes, ask.term);
        ask.sent = self.shared.background.now();
        entry.asks.insert(owner, ask);
        let claim =
            move |session: Arc<Session>| async move { session.claim(lock, claim, how, takes, term).await };
        self.fly(claim, move |lane, answer| lane.asked(lock, owner, answer));
    }

    /// Before a hold of a long term is asked for, the server is told to wait longer for a sign of life.
    fn be_patient(&mut self, term: Duration) {
        if term + MARGIN <= self.patience && !self.asleep {
            return;
        }
        self.patience = self.patience.max(term + MARGIN);
        self.asleep = false;
        let patience = self.patience;
        self.fly(move |session| async move { session.patience(patience).await }, |_, answer| answer);
    }

    fn asked(&mut self, lock: i64, owner: Owner, answer: Result<Told>) -> Result<()> {
        let Some(ask) = self.locks.get_mut(&lock).and_then(|entry| entry.asks.get_mut(&owner)) else {
            return Ok(());
        };
        match answer {
            Ok(Told::Granted { raw }) => self.granted(lock, owner, raw),
            Ok(Told::Busy(way)) => self.busy(lock, owner, way),
            Ok(Told::Full) => {
                self.refuse(lock, owner, &Error::new(ErrorKind::Full, "the queue of this key is full"));
            }
            Ok(Told::Gone) => self.place_gone(lock, owner),
            Ok(Told::Low) if ask.raises < RAISES => {
                ask.raises += 1;
                let raise = |session: Arc<Session>| async move { session.raise().await };
                self.fly(raise, move |lane, answer| {
                    match answer {
                        Ok(()) => lane.ask_once_more(lock, owner, None),
                        Err(error) => lane.refuse(lock, owner, &error),
                    }
                    Ok(())
                });
            }
            Ok(Told::Low) => self.refuse(lock, owner, &numbers_went_back()),
            Err(error) => return self.failed(lock, owner, error),
        }
        Ok(())
    }

    /// A claim that failed may have left the lock taken: it is given back before anything else happens to it.
    fn failed(&mut self, lock: i64, owner: Owner, error: Error) -> Result<()> {
        let ask = self.locks.get(&lock).and_then(|entry| entry.asks.get(&owner));
        let taken = ask.filter(|ask| ask.takes).map(|ask| self.shared.names.row(&ask.claim.key));
        if error.kind() == ErrorKind::Unsupported {
            self.refuse(lock, owner, &error);
            return Err(error);
        }
        match (&self.link, taken) {
            (Some(_), Some(row)) => {
                let settle =
                    move |session: Arc<Session>| async move { session.release(lock, row, owner, true).await };
                self.fly(settle, move |lane, answer| {
                    lane.refuse(lock, owner, &error);
                    answer.map(drop)
                });
            }
            (Some(_), None) => self.refuse(lock, owner, &error),
            (None, _) => self.refuse(lock, owner, &error.maybe()),
        }
        Ok(())
    }

    fn refuse(&mut self, lock: i64, owner: Owner, error: &Error) {
        self.end_ask(lock, owner, |ask| ask.answer(Err(error.clone())));
    }

    /// Ends a request: what came meanwhile for its owner is carried out now.
    fn end_ask<T>(&mut self, lock: i64, owner: Owner, end: impl FnOnce(Ask) -> T) -> Option<T> {
        let entry = self.locks.get_mut(&lock)?;
        let mut ask = entry.asks.remove(&owner)?;
        if ask.takes && !entry.is_held_by(owner) {
            entry.taker = None;
        }
        let then = std::mem::take(&mut ask.then);
        let ended = end(ask);
        for request in then {
            self.carry_out(Command::For(lock, owner, request));
        }
        self.plan(lock);
        Some(ended)
    }

    fn granted(&mut self, lock: i64, owner: Owner, raw: i64) {
        let now = self.now();
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        let Some(ask) = entry.asks.get(&owner) else { return };
        let term = ask.term;
        let row = self.shared.names.row(&ask.claim.key);
        entry.held = Some(Held { owner, row, until: now + term });
        let wake = entry.waiting.remove(&owner).and_then(|waiter| waiter.wake);
        let undelivered = self.end_ask(lock, owner, |ask| {
            let wanted_back = ask.is_unwanted();
            let delivered = match ask.reply {
                Some(done) => done.send(grant(raw, term, true).map(Answer::Granted)).is_ok(),
                None => wake.is_none_or(|wake| {
                    grant(raw, term, false).is_ok_and(|grant| wake.send(Woken::Granted(grant)).is_ok())
                }),
            };
            !delivered && !wanted_back
        });
        if undelivered == Some(true) && self.locks.get(&lock).is_some_and(|entry| entry.is_held_by(owner)) {
            self.give_back(lock, owner, None);
            self.plan(lock);
        }
    }

    fn busy(&mut self, lock: i64, owner: Owner, way: Way) {
        let recheck = self.shared.background.jitter(RECHECK);
        let now = self.now();
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        let Some(ask) = entry.asks.get(&owner) else { return };
        if ask.how == How::Try {
            self.end_ask(lock, owner, |ask| ask.answer(Ok(Answer::Busy(busy_outside(way)))));
            return;
        }
        let (joined, is_unwanted) = (ask.how == How::Join, ask.is_unwanted());
        if joined || !entry.waiting.contains_key(&owner) {
            let (over_at, claim) = (ask.sent + linger(ask.claim.term), ask.claim.clone());
            entry.wait(&claim, over_at);
        }
        match way.ahead {
            Some(0) => entry.recheck(now + recheck, owner),
            _ => entry.no_recheck(owner),
        }
        // It is in the queue now, and whoever gives the key back from here on sees it. Whoever did before did
        // not: it has to try once more.
        if joined && !is_unwanted {
            return self.ask_once_more(lock, owner, Some(How::Again));
        }
        self.tell_of_the_place(lock, owner, way);
    }

    fn ask_once_more(&mut self, lock: i64, owner: Owner, how: Option<How>) {
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        let Some(ask) = entry.asks.remove(&owner) else { return };
        if ask.takes {
            entry.taker = None;
        }
        self.ask(lock, Ask { how: how.unwrap_or(ask.how), ..ask });
    }

    /// Tells the one who asked that it waits.
    fn tell_of_the_place(&mut self, lock: i64, owner: Owner, way: Way) {
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        let Some(waiter) = entry.waiting.get_mut(&owner) else { return };
        let wake = match entry.asks.get(&owner).map(|ask| &ask.reply) {
            Some(Some(_)) => waiter.new_wake(),
            _ => Wake::never(),
        };
        let busy = waiter.busy(way, wake);
        let deserted = self.end_ask(lock, owner, |ask| {
            let unwanted = ask.is_unwanted();
            !ask.answer(Ok(Answer::Busy(busy))) && !unwanted
        });
        if deserted == Some(true) {
            self.release(lock, owner, None);
            self.plan(lock);
        }
    }

    /// The place has run out, or the client was taken for dead.
    fn place_gone(&mut self, lock: i64, owner: Owner) {
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        let wake = entry.waiting.remove(&owner).and_then(|waiter| waiter.wake);
        if let Some(wake) = wake {
            let _ = wake.send(Woken::Ask);
        }
        self.end_ask(lock, owner, |ask| {
            let wake = Wake::new(std::future::ready(Woken::Ask));
            ask.answer(Ok(Answer::Busy(Busy { ahead: None, wake, ask_within: RECHECK.start, holder: None })))
        });
    }
}

/// Releases.
impl Lane {
    fn release(&mut self, lock: i64, owner: Owner, done: Giver) {
        let (mut held, mut waited) = (false, None);
        if let Some(entry) = self.locks.get_mut(&lock) {
            held = entry.is_held_by(owner);
            waited = entry.waiting.remove(&owner);
        }
        if held {
            self.give_back(lock, owner, done);
        } else if let Some(waiter) = waited {
            let row = self.shared.names.row(&waiter.claim.key);
            self.send_release(lock, row, owner, false, done);
        } else if let Some(done) = done {
            let _ = done.send(Ok(None));
        }
    }

    fn give_back(&mut self, lock: i64, owner: Owner, done: Giver) {
        let Some(entry) = self.locks.get_mut(&lock) else { return };
        let Some(held) = entry.held.take() else { return };
        // From here on another owner may ask: its request comes after this one.
        entry.taker = None;
        self.send_release(lock, held.row, owner, true, done);
    }

    fn send_release(&mut self, lock: i64, row: String, owner: Owner, held: bool, done: Giver) {
        let release =
            move |session: Arc<Session>| async move { session.release(lock, row, owner, held).await };
        self.fly(release, move |_, answer| {
            let failed = answer.as_ref().err().filter(|_| held).cloned();
            if held && matches!(answer, Ok(false)) {
                unlock_refused();
            }
            if let Some(done) = done {
                let told = |was| Some(if was { Released::Released } else { Released::WasLost });
                let _ = done.send(answer.map(told).map_err(Error::maybe));
            }
            // Whether it holds the lock still is not known.
            failed.map_or(Ok(()), Err)
        });
    }
}

/// Renewals and notes.
impl Lane {
    fn renew(&mut self, lock: i64, owner: Owner, term: Duration, done: oneshot::Sender<Renewed>) {
        match self.locks.get(&lock) {
            Some(Lock { held: Some(held), .. }) if held.owner == owner => {
                let row = held.row.clone();
                self.renewals.push(Prolonged { lock, row, owner, term, done });
            }
            Some(entry) if entry.waiting.contains_key(&owner) => {
                self.places.push(Place { lock, owner, linger: Duration::ZERO, done });
            }
            _ => drop(done.send(Renewed::Lost)),
        }
    }

    /// Renewals that came together travel together, and so do refreshes.
    fn fly_renewals(&mut self) {
        if !self.renewals.is_empty() {
            let those = std::mem::take(&mut self.renewals);
            self.send_renewal(those, true);
        }
        if !self.places.is_empty() {
            let those = std::mem::take(&mut self.places);
            self.send_refresh(those);
        }
    }

    /// `noted`: others are told until when, which needs room in the database. The proof does not.
    fn send_renewal(&mut self, those: Vec<Prolonged>, noted: bool) {
        let longest = those.iter().map(|one| one.term).max().unwrap_or_default();
        self.be_patient(longest);
        let renew = move |session: Arc<Session>| async move {
            let answer = session.renew(if noted { &those[..] } else { &[] }).await;
            (those, answer)
        };
        self.fly(renew, move |lane, (those, answer)| {
            if noted && answer.is_err() && lane.link.is_some() {
                lane.send_renewal(those, false);
            } else {
                lane.renewed(those, &answer);
            }
            Ok(())
        });
    }

    fn renewed(&mut self, those: Vec<Prolonged>, answer: &Result<()>) {
        let now = self.now();
        for one in those {
            let held = self.locks.get_mut(&one.lock).and_then(|entry| entry.held.as_mut());
            let told = match (answer, held.filter(|held| held.owner == one.owner)) {
                (Ok(()), Some(held)) => {
                    held.until = held.until.max(now + one.term);
                    Renewed::Kept(held.until.since(now))
                }
                (Ok(()), None) => Renewed::Lost,
                (Err(error), _) => Renewed::Unknown(error.clone()),
            };
            let _ = one.done.send(told);
        }
    }

    /// Refreshes places in one call: a client may have thousands of them. Whether the key can be had is found out by the
    /// head of its queue.
    fn send_refresh(&mut self, those: Vec<Place>) {
        let (mut sent, now) = (Vec::with_capacity(those.len()), self.now());
        for mut one in those {
            let waiter = self.locks.get_mut(&one.lock).and_then(|entry| entry.waiting.get_mut(&one.owner));
            let Some(waiter) = waiter else {
                // It left the queue just now, or has the key.
                self.answer_for_place(one, None);
                continue;
            };
            one.linger = linger(waiter.claim.term);
            // Here it lasts until the answer says otherwise: it may last at the server.
            waiter.over_at = waiter.over_at.max(now + one.linger);
            sent.push(one);
        }
        if sent.is_empty() {
            return;
        }
        let refresh = |session: Arc<Session>| async move { (session.refresh(&sent).await, sent) };
        self.fly(refresh, |lane, (answer, those)| {
            match answer {
                Ok(ways) => {
                    for (one, way) in those.into_iter().zip(ways) {
                        let lock = one.lock;
                        lane.answer_for_place(one, way);
                        lane.plan(lock);
                    }
                }
                Err(error) => {
                    for one in those {
                        let _ = one.done.send(Renewed::Unknown(error.clone()));
                    }
                }
            }
            Ok(())
        });
    }

    /// What is told is what is known now: the key may have been had since it was asked.
    fn answer_for_place(&mut self, one: Place, way: Option<Way>) {
        let Place { lock, owner, done, .. } = one;
        let now = self.now();
        let told = match self.locks.get_mut(&lock) {
            None => Renewed::Lost,
            Some(entry) => match (entry.held.as_ref(), entry.waiting.get_mut(&owner), way) {
                (Some(held), ..) if held.owner == owner => Renewed::Kept(held.until.since(now)),
                (_, Some(waiter), Some(way)) => {
                    // The wake of the first answer stays the one that counts.
                    let has_wake = waiter.wake.as_ref().is_some_and(|wake| !wake.is_closed());
                    let wake = if has_wake { Wake::never() } else { waiter.new_wake() };
                    let (is_head, busy) = (way.ahead == Some(0), waiter.busy(way, wake));
                    if is_head && !entry.rechecks(owner) && !entry.asks.contains_key(&owner) {
                        // It has come to the head: those before it may have gone without a word.
                        entry.recheck(now, owner);
                    }
                    Renewed::Waiting(busy)
                }
                (_, waiter, _) => {
                    let wake = waiter.and_then(|waiter| waiter.wake.take());
                    wake.map(|wake| wake.send(Woken::Ask));
                    entry.waiting.remove(&owner);
                    Renewed::Lost
                }
            },
        };
        let _ = done.send(told);
    }

    fn note(
        &mut self,
        lock: i64,
        owner: Owner,
        row: String,
        record: Record,
        done: oneshot::Sender<Result<bool>>,
    ) {
        if !self.locks.get(&lock).is_some_and(|entry| entry.is_held_by(owner)) {
            return drop(done.send(Ok(false)));
        }
        let note = move |session: Arc<Session>| async move { session.note(lock, owner, row, record.0).await };
        self.fly(note, move |_, answer| {
            let _ = done.send(answer);
            Ok(())
        });
    }
}

/// What a lane knows of one lock: who of this client has it, who asks for it, and who waits.
#[derive(Default)]
struct Lock {
    /// The owner that has it, or for which a statement is under way that may take it.
    taker: Option<Owner>,
    held: Option<Held>,
    /// Requests that are not answered: one for each owner.
    asks: HashMap<Owner, Ask>,
    waiting: HashMap<Owner, Waiter>,
    /// No place is over before this. There may be thousands: they are looked through when it comes, not before.
    first_over: Option<Moment>,
    /// The place at the head, and when it asks again unasked.
    recheck: Option<(Moment, Owner)>,
    /// When the lane looks at it again.
    planned: Option<Moment>,
}

/// A hold of this client.
#[derive(Debug)]
struct Held {
    owner: Owner,
    /// The key, as rows have it.
    row: String,
    /// When its term is over. It is given back then: nobody renewed it.
    until: Moment,
}

/// A request to enter that is under way.
struct Ask {
    claim: Claim,
    how: How,
    term: Duration,
    takes: bool,
    sent: Moment,
    raises: u8,
    /// Who waits for the answer; `None`: a place that tries again, and is told by its wake.
    reply: Option<Reply>,
    /// What came meanwhile for this owner.
    then: VecDeque<Request>,
}

/// A place of this client in the queue.
struct Waiter {
    claim: Claim,
    wake: Option<oneshot::Sender<Woken>>,
    /// When the place is over unless it is refreshed.
    over_at: Moment,
}

impl Lock {
    fn is_held_by(&self, owner: Owner) -> bool {
        self.held.as_ref().is_some_and(|held| held.owner == owner)
    }

    fn is_empty(&self) -> bool {
        self.taker.is_none() && self.asks.is_empty() && self.waiting.is_empty()
    }

    /// Keeps a place, until `over_at` unless that is refreshed.
    fn wait(&mut self, claim: &Claim, over_at: Moment) {
        self.first_over = Some(self.first_over.map_or(over_at, |first| first.min(over_at)));
        let new = || Waiter { claim: claim.clone(), wake: None, over_at };
        self.waiting.entry(claim.owner).or_insert_with(new).over_at = over_at;
    }

    /// The place at the head asks again at this time, unless somebody tells it to before.
    fn recheck(&mut self, at: Moment, owner: Owner) {
        self.recheck = Some((at, owner));
    }

    fn rechecks(&self, owner: Owner) -> bool {
        self.recheck.is_some_and(|(_, whose)| whose == owner)
    }

    /// It asks now, or is not at the head.
    fn no_recheck(&mut self, owner: Owner) {
        self.recheck = self.recheck.filter(|(_, whose)| *whose != owner);
    }

    /// The place that is to ask again now. Places that are over are forgotten.
    fn due(&mut self, now: Moment) -> Option<Owner> {
        if self.first_over.is_some_and(|first| first <= now) {
            self.waiting.retain(|_, waiter| waiter.over_at > now);
            self.first_over = self.waiting.values().map(|waiter| waiter.over_at).min();
        }
        if self.taker.is_some() {
            // It is ours, or soon may be: there is nothing to be had by asking.
            return None;
        }
        self.recheck.take_if(|(at, _)| *at <= now).map(|(_, owner)| owner)
    }

    /// When there is something to do.
    fn next_look(&self) -> Option<Moment> {
        let end = self.held.as_ref().map(|held| held.until);
        let recheck = self.recheck.filter(|_| self.taker.is_none()).map(|(at, _)| at);
        [end, recheck, self.first_over].into_iter().flatten().min()
    }
}

impl Waiter {
    /// Another wake: the one that counts from now on.
    fn new_wake(&mut self) -> Wake {
        let (tell, told) = oneshot::channel();
        self.wake = Some(tell);
        Wake::new(async move {
            match told.await {
                Ok(woken) => woken,
                Err(_) => std::future::pending().await,
            }
        })
    }

    /// What the one who waits is told.
    fn busy(&self, way: Way, wake: Wake) -> Busy {
        let ask_within = refresh_interval(self.claim.term);
        Busy { ahead: Some(way.ahead.unwrap_or_default()), wake, ask_within, holder: way.holder }
    }
}

impl Ask {
    fn new(claim: Claim, how: How, term: Duration, reply: Option<Reply>) -> Ask {
        let sent = Moment::default();
        Ask { claim, how, term, takes: false, sent, raises: 0, reply, then: VecDeque::new() }
    }

    /// False if the one who waited for the answer has gone.
    fn answer(self, answer: Result<Answer>) -> bool {
        self.reply.is_none_or(|done| done.send(answer).is_ok())
    }

    /// Whether it was asked meanwhile to give back what this brings.
    fn is_unwanted(&self) -> bool {
        self.then.iter().any(|request| matches!(request, Request::Release(_) | Request::Revoke))
    }
}

/// How long a place lasts that is not refreshed.
pub(super) fn linger(term: Duration) -> Duration {
    refresh_interval(term) * 3
}

fn busy_outside(way: Way) -> Busy {
    let ask_within = way.ends_in.map_or(RECHECK.end, |left| left.clamp(RECHECK.start, RECHECK.end * 2));
    Busy { ahead: None, wake: Wake::never(), ask_within, holder: way.holder }
}

fn grant(raw: i64, term: Duration, made: bool) -> Result<Grant> {
    let raw = u64::try_from(raw).map_err(|_| Error::new(ErrorKind::Internal, "a negative number"))?;
    Ok(Grant { raw, term, made })
}

fn numbers_went_back() -> Error {
    Error::new(ErrorKind::Internal, "the numbers of this database went back under an open connection")
        .advice("was a backup restored? see the page on postgres about tokens")
}
