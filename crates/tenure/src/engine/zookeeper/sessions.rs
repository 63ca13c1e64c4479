//! Sessions: what lives with one is gone when the server has not heard of it for its timeout.
//!
//! A client has one for each term that differs much, and more where one would carry too much. Behind each is a task: it
//! writes what is asked, in flights, hears the answers in order, keeps the session alive, and goes on with it on another
//! connection when one breaks.

use std::collections::{HashMap, HashSet, VecDeque};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, oneshot};

use super::attempt::Attempts;
use super::client::{
    Decoder, Dialled, EVENT, Encoder, Found, Kind, LONGEST_MESSAGE, Life, Malformed, PING, Read, Site, Stat,
    Stream, TRY_AGAIN, Trouble, Write, Written, blame, code, cut, garbled, refused, write_or_flush,
};
use super::names::ancestors;
use super::{LONGEST_TERM, SHORTEST_TERM};
use crate::error::{Error, ErrorKind, Result};
use crate::time::Moment;

/// Bytes of paths that live with one session. When it ends they are in one transaction, and at about a megabyte
/// the server cannot read its own log any more.
const MOST_PATHS: usize = 512 << 10;

/// What is kept in the node from whose making tokens count.
const WORDS: &[u8] =
    b"Tenure counts its fencing tokens from the time at which this node was made. Do not delete it.";

pub(super) struct Sessions {
    pub(super) site: Arc<Site>,
    open: Mutex<Vec<Arc<Session>>>,
    beginning: Attempts,
    /// At reading from when tokens count.
    counting: Attempts,
    on_end: OnEnd,
    bounds: OnceLock<Bounds>,
    clock: Mutex<Option<Clock>>,
}

/// What the server grants.
#[derive(Clone, Copy, Debug)]
struct Bounds {
    /// The shortest timeout: two of the server's ticks, unless it is told otherwise.
    shortest: Duration,
    longest: Duration,
}

/// What the server's clock said, and when.
#[derive(Clone, Copy, Debug)]
struct Clock {
    server_ms: i64,
    at: Moment,
}

impl Sessions {
    pub(super) fn new(site: Arc<Site>, on_end: OnEnd) -> Sessions {
        Sessions {
            site,
            open: Mutex::default(),
            beginning: Attempts::default(),
            counting: Attempts::default(),
            on_end,
            bounds: OnceLock::new(),
            clock: Mutex::default(),
        }
    }

    /// Finds out what the server grants, and begins the session for the usual term.
    pub(super) async fn meet(&self) -> Result<()> {
        let long = || self.dial(Life { timeout_ms: i32::MAX, ..Life::default() });
        // Whoever goes on with a session may ask for another timeout. One of the two is asked for the shortest, and
        // left to end by itself: it could do so before the next answer.
        let shortest = async {
            let (_, life) = long().await?;
            self.dial(Life { timeout_ms: 0, ..life }).await
        };
        let (shortest, longest) = tokio::try_join!(shortest, long())?;
        let (shortest, life) = (shortest.1.timeout(), longest.1);
        let bounds = Bounds { shortest, longest: life.timeout() };
        if shortest.is_zero() || bounds.longest < shortest * 2 {
            let what = format!("the server keeps sessions from {shortest:?} to {:?} only", bounds.longest);
            return Err(Error::new(ErrorKind::Unsupported, what)
                .advice("set maxSessionTimeout to twice minSessionTimeout at least"));
        }
        let _ = self.bounds.set(bounds);
        let term =
            self.site.options.term.clamp(self.shortest_term(), self.longest_term().max(self.shortest_term()));
        let session = self.begin(life, term).await?;
        self.counts_from(&session).await.map(drop)
    }

    async fn dial(&self, life: Life) -> Result<(Stream, Life)> {
        // A server may keep its sessions to itself as long as nothing lives with them: another one begins anew.
        for life in [&life, &Life { timeout_ms: life.timeout_ms, ..Life::default() }] {
            if let Dialled::Connected(stream, life) = self.site.dial_each(life).await? {
                return Ok((stream, life));
            }
        }
        let what = "the session ended as soon as it was begun";
        Err(Error::new(ErrorKind::Unavailable, what).advice(TRY_AGAIN))
    }

    /// Begins a session for what lasts so long, or goes on with one that nothing lives with yet.
    async fn begin(&self, life: Life, term: Duration) -> Result<Arc<Session>> {
        let timeout = (term + self.margin()).as_millis();
        let wanted = Life { timeout_ms: i32::try_from(timeout).unwrap_or(i32::MAX), ..life };
        let (stream, life) = self.dial(wanted).await?;
        let session = Session::serve(&self.site, stream, life, self.margin() / 2, self.on_end.clone());
        if !self.lasts(&session, term) {
            let what = format!("the server keeps a session for {:?} only", session.timeout);
            return Err(
                Error::new(ErrorKind::Unavailable, what).advice("its settings were changed: connect anew")
            );
        }
        let session = Arc::new(session);
        self.lock().push(session.clone());
        Ok(session)
    }

    fn bounds(&self) -> Bounds {
        let unmet = Bounds { shortest: SHORTEST_TERM, longest: LONGEST_TERM };
        self.bounds.get().copied().unwrap_or(unmet)
    }

    /// How much longer a session lasts than what rests on it. A follower tells the leader who is alive every
    /// half tick, and we tell the follower every tick: if it dies in between, the leader counts from before.
    fn margin(&self) -> Duration {
        self.bounds().shortest
    }

    pub(super) fn shortest_term(&self) -> Duration {
        self.bounds().shortest.max(SHORTEST_TERM)
    }

    pub(super) fn longest_term(&self) -> Duration {
        (self.bounds().longest - self.margin()).min(self.site.options.longest_term)
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Arc<Session>>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How long what lives with a session is there after that has proved that it lives.
    pub(super) fn life(&self, session: &Session) -> Duration {
        session.timeout.saturating_sub(self.margin())
    }

    pub(super) fn lasts(&self, session: &Session, term: Duration) -> bool {
        self.life(session) >= term
    }

    /// Whether a session keeps what lives with it much longer than needed, after its client has died.
    pub(super) fn lingers(&self, session: &Session, term: Duration) -> bool {
        session.timeout > (term + self.margin()) * 5 / 4
    }

    fn ready(&self, term: Duration, bytes: usize) -> Option<Arc<Room>> {
        let mut open = self.lock();
        open.retain(|session| !session.is_over());
        let fits = |session: &&Arc<Session>| {
            self.lasts(session, term) && !self.lingers(session, term) && session.load() < MOST_PATHS
        };
        let session = open.iter().filter(fits).min_by_key(|session| session.timeout)?;
        // Taken before the next one looks.
        Some(Arc::new(Room::on(session, bytes)))
    }

    /// Room for a node with a path of so many bytes, on a session for what lasts so long.
    pub(super) async fn lasting(&self, term: Duration, bytes: usize) -> Result<Arc<Room>> {
        if let Some(ready) = self.ready(term, bytes) {
            return Ok(ready);
        }
        let room = async {
            match self.ready(term, bytes) {
                Some(ready) => Ok(ready),
                None => Ok(Arc::new(Room::on(&self.begin(Life::default(), term).await?, bytes))),
            }
        };
        self.beginning.make(room).await
    }

    /// A session for what belongs to no lease.
    pub(super) async fn any(&self) -> Result<Arc<Session>> {
        let alive = self.lock().iter().find(|session| !session.is_over()).cloned();
        match alive {
            Some(session) => Ok(session),
            None => Ok(self.lasting(self.longest_term(), 0).await?.session.clone()),
        }
    }

    /// What is added to the number of a transaction of this session to make it a token.
    pub(super) async fn counts_from(&self, session: &Session) -> Result<u64> {
        let known = || session.counts_from.get().copied();
        if let Some(known) = known() {
            return Ok(known);
        }
        let read = async {
            let first = if let Some(known) = known() { known } else { self.first_used(session).await? };
            Ok(*session.counts_from.get_or_init(|| first))
        };
        self.counting.make(read).await
    }

    /// The time, in microseconds since 1970, at which these servers were first used by Tenure. Tokens count from
    /// it, so that they grow also where the servers have lost everything.
    async fn first_used(&self, session: &Session) -> Result<u64> {
        let home = self.site.options.names.home();
        let micros = |stat: Stat| u64::try_from(stat.made_at).unwrap_or_default() * 1000;
        for _ in 0..3 {
            match session.read(vec![Read::Data(home.clone())]).await?.pop() {
                Some(Found::Data(_, stat)) => return Ok(micros(stat)),
                Some(Found::Failed(code::NO_NODE)) => self.make(session, &home, Kind::Lasting, WORDS).await?,
                Some(Found::Failed(code)) => return Err(refused(code)),
                _ => return Err(garbled(())),
            }
        }
        Err(Error::new(ErrorKind::Unavailable, "somebody deletes the node from which tokens count"))
    }

    /// Makes a node and what is above it. One that is there already is as good.
    pub(super) async fn make(&self, session: &Session, path: &str, kind: Kind, data: &[u8]) -> Outcome<()> {
        let acl = self.site.options.acl;
        let steps = ancestors(path).map(|ancestor| {
            let (kind, data) = if ancestor == path { (kind, data) } else { (Kind::Container, &[][..]) };
            let write = Write::Create { path: ancestor.to_owned(), data: data.to_vec(), kind, acl };
            session.step(Step::writing(Way::Alone, vec![write]))
        });
        let refused = |outcome: Outcome<_>| outcome.err().filter(|trouble| !trouble.is(code::NODE_EXISTS));
        match join_all(steps).await.into_iter().find_map(refused) {
            Some(trouble) => Err(trouble),
            None => Ok(()),
        }
    }

    /// Takes in what a record that was just written says of the server's clock.
    pub(super) fn told_time(&self, stat: Stat) {
        let clock = Clock { server_ms: stat.changed_at, at: self.site.background.now() };
        *self.clock.lock().unwrap_or_else(PoisonError::into_inner) = Some(clock);
    }

    /// How long ago something was, by the server's clock.
    pub(super) async fn age(&self, session: &Session, then: i64) -> Result<Duration> {
        let known = *self.clock.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.site.background.now();
        // Two clocks go together for an hour well enough.
        let clock = match known.filter(|clock| now.since(clock.at) < Duration::from_secs(3600)) {
            Some(clock) => clock,
            None => {
                let write = Write::SetData { path: self.site.options.names.home(), data: WORDS.to_vec() };
                let landed = session.step(Step::writing(Way::Alone, vec![write])).await?;
                let Some(Written::Set(stat)) = landed.written.first() else { return Err(garbled(())) };
                self.told_time(*stat);
                Clock { server_ms: stat.changed_at, at: self.site.background.now() }
            }
        };
        let between = Duration::from_millis(u64::try_from(clock.server_ms - then).unwrap_or_default());
        Ok(between + self.site.background.now().since(clock.at))
    }
}

impl fmt::Debug for Sessions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sessions")
            .field("site", &self.site)
            .field("open", &self.lock())
            .finish_non_exhaustive()
    }
}

/// What travels how.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Way {
    /// In one transaction with others that are ready.
    Together,
    /// In a transaction of its own, since it may be refused.
    Alone,
    /// Before all others: what leases rest on, and what is only read.
    AtOnce,
}

/// Writes that are carried out as one, and what is read after them.
#[derive(Clone, Debug)]
pub(super) struct Step {
    pub(super) way: Way,
    pub(super) writes: Vec<Write>,
    pub(super) reads: Vec<Read>,
}

impl Step {
    fn reading(reads: Vec<Read>) -> Step {
        Step { way: Way::AtOnce, writes: Vec::new(), reads }
    }

    pub(super) fn writing(way: Way, writes: Vec<Write>) -> Step {
        Step { way, writes, reads: Vec::new() }
    }

    /// The directory in whose queue it makes an entry.
    fn enters(&self) -> Option<&str> {
        self.writes.iter().find_map(|write| match write {
            Write::Create { path, kind: Kind::OursNumbered, .. } => {
                path.rsplit_once('/').map(|(directory, _)| directory)
            }
            _ => None,
        })
    }
}

/// What a step came to.
#[derive(Clone, Debug, Default)]
pub(super) struct Landed {
    /// The transaction.
    pub(super) number: i64,
    pub(super) written: Vec<Written>,
    pub(super) found: Vec<Found>,
}

pub(super) type Outcome<T> = Result<T, Trouble>;
pub(super) type Done<T> = oneshot::Sender<Outcome<T>>;

/// Resolves, in whatever way, when what is watched may have changed.
pub(super) type Changed = oneshot::Receiver<()>;

/// What the session's task is asked for.
#[derive(Debug)]
pub(super) enum Ask {
    Step(Step, Done<Landed>),
    Watch(Read, Done<(Found, Changed)>),
}

/// What a session and its task share.
#[derive(Debug, Default)]
pub(super) struct Shared {
    over: AtomicBool,
    /// Bytes of the paths of nodes that live with it.
    load: AtomicUsize,
}

/// Room that a session has for a node: so many bytes of its path. Given back when it is dropped.
#[derive(Debug)]
pub(super) struct Room {
    session: Arc<Session>,
    bytes: usize,
}

impl Room {
    fn on(session: &Arc<Session>, bytes: usize) -> Room {
        session.shared.load.fetch_add(bytes, Ordering::Relaxed);
        Room { session: session.clone(), bytes }
    }
}

impl std::ops::Deref for Room {
    type Target = Session;

    fn deref(&self) -> &Session {
        &self.session
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        self.session.shared.load.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Called when a session is over, with its id.
type OnEnd = Arc<dyn Fn(i64) + Send + Sync>;

/// A session. It lives, over one connection after another, until it is dropped or the server has let it go.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) id: i64,
    pub(super) timeout: Duration,
    /// What is added to the number of a transaction to make it a token.
    pub(super) counts_from: OnceLock<u64>,
    shared: Arc<Shared>,
    asks: mpsc::UnboundedSender<Ask>,
}

impl Session {
    /// Begins a session, or goes on with one, on a connection that was just made. `tick`: how often the server
    /// hears of it at least, while something lives with it.
    fn serve(site: &Arc<Site>, stream: Stream, life: Life, tick: Duration, on_end: OnEnd) -> Session {
        let (asks, asked) = mpsc::unbounded_channel();
        let shared = Arc::new(Shared::default());
        let (id, timeout) = (life.id, life.timeout());
        let actor = Actor {
            site: site.clone(),
            shared: shared.clone(),
            life,
            tick,
            asks: asked,
            queue: VecDeque::new(),
            out: Encoder::default(),
            sent: VecDeque::new(),
            last_sent: site.background.now(),
            number: 0,
            flights: 0,
            watches: HashMap::new(),
        };
        // Where renewals run: a blocked task must not silence it.
        site.background.renewals().spawn(actor.run(stream, on_end));
        Session { id, timeout, counts_from: OnceLock::new(), shared, asks }
    }

    pub(super) fn is_over(&self) -> bool {
        self.shared.over.load(Ordering::Acquire)
    }

    fn load(&self) -> usize {
        self.shared.load.load(Ordering::Relaxed)
    }

    async fn ask<T>(&self, ask: impl FnOnce(Done<T>) -> Ask) -> Outcome<T> {
        let (done, answer) = oneshot::channel();
        // The task has ended: the answer does not come, which is told below.
        let _ = self.asks.send(ask(done));
        answer.await.unwrap_or(Err(Trouble::Over))
    }

    /// Carries out a step. Answered within the time limit of a request, on whatever runtime.
    pub(super) async fn step(&self, step: Step) -> Outcome<Landed> {
        self.ask(|done| Ask::Step(step, done)).await
    }

    pub(super) async fn read(&self, reads: Vec<Read>) -> Outcome<Vec<Found>> {
        Ok(self.step(Step::reading(reads)).await?.found)
    }

    /// Reads, and tells of the next change of what was there.
    pub(super) async fn watch(&self, what: Read) -> Outcome<(Found, Changed)> {
        self.ask(|done| Ask::Watch(what, done)).await
    }
}

/// Flights of writes that are under way at once. While they are, the next one fills. The server writes to its disk all
/// that has come meanwhile: with fewer, what is asked just after a flight has left waits for two writes.
const FLIGHTS: usize = 4;
/// The most steps in a flight, and about how many bytes: the server takes a megabyte.
const MOST_STEPS: usize = 128;
const MOST_BYTES: usize = 256 << 10;
/// Nothing more is put on the wire before the server has taken this much.
const FULL: usize = 1 << 20;
const FIRST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_millis(200);
const GOODBYE: Duration = Duration::from_millis(200);

/// A step, and who wants to know.
struct Member {
    step: Step,
    done: Done<Landed>,
}

/// What is on the wire, in the order in which it will be answered.
enum Sent {
    /// A sign of life.
    Nothing,
    /// `flight`: one of those that are counted.
    Writes {
        members: Vec<Member>,
        flight: bool,
    },
    /// Those whose writes are done, or who wrote nothing.
    Reads(Vec<(Member, Landed)>),
    Watch(Read, Done<(Found, Changed)>),
}

enum End {
    /// Nobody wants the session any more.
    Left,
    Broken(Error),
}

struct Actor {
    site: Arc<Site>,
    shared: Arc<Shared>,
    life: Life,
    tick: Duration,
    asks: mpsc::UnboundedReceiver<Ask>,
    /// What was not sent yet, and since when it waits.
    queue: VecDeque<(Moment, Ask)>,
    out: Encoder,
    sent: VecDeque<(i32, Moment, Sent)>,
    last_sent: Moment,
    number: i32,
    flights: usize,
    watches: HashMap<String, Vec<oneshot::Sender<()>>>,
}

impl Actor {
    /// Runs until nobody wants the session, or the server has let it go.
    async fn run(mut self, first: Stream, on_end: OnEnd) {
        let (mut next, mut over) = (Some(first), Trouble::Over);
        while let Some(stream) = next {
            let error = match self.serve(stream).await {
                End::Left => break,
                End::Broken(error) => error,
            };
            tracing::debug!(session = self.life.id, %error, "a connection to zookeeper broke");
            self.give_up_sent(&error);
            if error.kind() == ErrorKind::Denied {
                over = Trouble::Broken(error);
                break;
            }
            next = self.reconnect(error).await;
        }
        self.shared.over.store(true, Ordering::Release);
        self.asks.close();
        while let Some(ask) = self.queue.pop_front().map(|(_, ask)| ask).or_else(|| self.asks.try_recv().ok())
        {
            refuse(ask, over.clone());
        }
        self.watches.clear();
        on_end(self.life.id);
    }

    async fn serve(&mut self, stream: Stream) -> End {
        match stream {
            Stream::Plain(mut stream) => {
                let (reader, writer) = stream.split();
                self.talk(reader, writer, false).await
            }
            Stream::Tls(stream) => {
                let (reader, writer) = tokio::io::split(stream);
                self.talk(reader, writer, true).await
            }
        }
    }

    /// `keeps`: the way may keep back what was written until it is flushed.
    async fn talk(
        &mut self,
        mut reader: impl AsyncRead + Unpin,
        mut writer: impl AsyncWrite + Unpin,
        keeps: bool,
    ) -> End {
        let (mut heard, background) = (Vec::new(), self.site.background.clone());
        let mut is_kept = false;
        self.out.0.clear();
        // What is read from now on is not older than what was read over the last connection.
        let number = self.next_number();
        self.out.sync(number);
        self.push(number, Sent::Nothing);
        self.fill();
        loop {
            let broken = |error: std::io::Error| End::Broken(cut(&error.to_string()));
            let due = self.due();
            tokio::select! {
                biased;
                read = reader.read_buf(&mut heard) => match read {
                    Ok(0) => return End::Broken(cut("the server closed it")),
                    Ok(_) => {
                        if let Err(end) = self.hear(&mut heard) {
                            return end;
                        }
                        self.fill();
                    }
                    Err(error) => return broken(error),
                },
                wrote = write_or_flush(&mut writer, &self.out.0), if is_kept || !self.out.0.is_empty() => match wrote {
                    Ok(length) => {
                        drop(self.out.0.drain(..length));
                        is_kept = keeps && length > 0;
                    }
                    Err(error) => return broken(error),
                },
                ask = self.asks.recv() => {
                    let Some(ask) = ask else {
                        let number = self.next_number();
                        self.out.close(number);
                        let goodbye = async {
                            writer.write_all(&self.out.0).await?;
                            writer.flush().await
                        };
                        let _ = tokio::time::timeout(GOODBYE, goodbye).await;
                        return End::Left;
                    };
                    self.take_in(ask);
                    // Whoever is ready asks now, and travels with it.
                    tokio::task::yield_now().await;
                    while let Ok(ask) = self.asks.try_recv() {
                        self.take_in(ask);
                    }
                    self.fill();
                }
                () = background.sleep_until(due) => {
                    if let Err(end) = self.check_time() {
                        return end;
                    }
                }
            }
        }
    }

    fn next_number(&mut self) -> i32 {
        self.number = self.number % i32::MAX + 1;
        self.number
    }

    fn push(&mut self, number: i32, sent: Sent) {
        self.last_sent = self.site.background.now();
        self.sent.push_back((number, self.last_sent, sent));
    }

    /// How often the server must hear of the session: the leader learns of it from a follower a little later, and
    /// what lives with the session must not suffer from that.
    fn interval(&self) -> Duration {
        let timeout = self.life.timeout();
        let is_carrying = self.shared.load.load(Ordering::Relaxed) > 0;
        if is_carrying { self.tick.min(timeout / 3) } else { timeout / 3 }
    }

    fn due(&self) -> Moment {
        let sign_of_life = self.last_sent + self.interval();
        self.sent
            .front()
            .map_or(sign_of_life, |(_, at, _)| sign_of_life.min(*at + self.site.silence(&self.life)))
    }

    fn check_time(&mut self) -> Result<(), End> {
        let now = self.site.background.now();
        if self.sent.front().is_some_and(|(_, at, _)| *at + self.site.silence(&self.life) <= now) {
            return Err(End::Broken(cut("the server did not answer in time")));
        }
        if self.last_sent + self.interval() <= now {
            self.out.ping();
            self.push(PING, Sent::Nothing);
        }
        Ok(())
    }

    fn take_in(&mut self, ask: Ask) {
        let at_once = match &ask {
            Ask::Step(step, _) => step.way == Way::AtOnce,
            Ask::Watch(..) => true,
        };
        match at_once {
            true => self.send(ask),
            false => self.queue.push_back((self.site.background.now(), ask)),
        }
    }

    /// Puts on the wire what may be there by now, in order.
    fn fill(&mut self) {
        while self.out.0.len() < FULL {
            let is_full = self.flights >= FLIGHTS;
            let together = |ask: &Ask| matches!(ask, Ask::Step(step, _) if step.way == Way::Together);
            match self.queue.front() {
                None => return,
                Some((_, ask)) if !together(ask) => {
                    let ask = self.queue.pop_front().map(|(_, ask)| ask);
                    ask.into_iter().for_each(|ask| self.send(ask));
                }
                Some(_) if is_full => return,
                Some(_) => {
                    let (members, counts) = self.next_flight();
                    self.launch(members, counts);
                }
            }
        }
    }

    /// Takes from the queue what travels in the next transaction, and whether it counts as a flight.
    ///
    /// The number of a transaction becomes the token of an entry that it makes. So a second entry of a queue goes in
    /// the next transaction, which follows at once: the server writes both with one commit to its disk.
    fn next_flight(&mut self) -> (Vec<Member>, bool) {
        let (mut members, mut bytes, mut directories) = (Vec::new(), 0, HashSet::new());
        while members.len() < MOST_STEPS && bytes < MOST_BYTES {
            let Some((_, Ask::Step(step, _))) = self.queue.front() else { break };
            if step.way != Way::Together {
                break;
            }
            if step.enters().is_some_and(|directory| !directories.insert(directory.to_owned())) {
                return (members, false);
            }
            bytes += step.writes.iter().map(Write::size).sum::<usize>();
            if let Some((_, Ask::Step(step, done))) = self.queue.pop_front() {
                members.push(Member { step, done });
            }
        }
        (members, true)
    }

    fn send(&mut self, ask: Ask) {
        match ask {
            Ask::Step(step, done) => self.launch(vec![Member { step, done }], false),
            Ask::Watch(what, done) => {
                let number = self.next_number();
                self.out.watch(number, &what);
                self.push(number, Sent::Watch(what, done));
            }
        }
    }

    fn launch(&mut self, mut members: Vec<Member>, flight: bool) {
        // Who has gone away before it was sent wants nothing any more.
        members.retain(|member| !member.done.is_closed());
        let reads: Vec<&Read> = members.iter().flat_map(|member| &member.step.reads).collect();
        let writes: Vec<_> = members.iter().flat_map(|member| &member.step.writes).collect();
        let writes_as = (!writes.is_empty()).then(|| self.next_number());
        let reads_as = (!reads.is_empty()).then(|| self.next_number());
        if let Some(number) = writes_as {
            self.out.writes(number, writes.into_iter());
        }
        if let Some(number) = reads_as {
            self.out.reads(number, reads.into_iter());
        }
        // Those who write come to the reads when that is done.
        let mut landed = Vec::new();
        match writes_as {
            Some(number) => {
                self.flights += usize::from(flight);
                self.push(number, Sent::Writes { members, flight });
            }
            None => landed = members.into_iter().map(|member| (member, Landed::default())).collect(),
        }
        if let Some(number) = reads_as {
            self.push(number, Sent::Reads(landed));
        }
    }

    /// Takes in all messages that are there as a whole.
    fn hear(&mut self, heard: &mut Vec<u8>) -> Result<(), End> {
        let mut at = 0;
        while let Some(head) = heard.get(at..at + 4) {
            let length = usize::try_from(i32::from_be_bytes([head[0], head[1], head[2], head[3]]));
            let length = length.ok().filter(|length| *length <= LONGEST_MESSAGE);
            let length = length.ok_or_else(|| End::Broken(garbled(())))?;
            let Some(message) = heard.get(at + 4..at + 4 + length) else { break };
            self.answer(message)?;
            at += 4 + length;
        }
        heard.drain(..at);
        Ok(())
    }

    fn answer(&mut self, message: &[u8]) -> Result<(), End> {
        let malformed = |_: Malformed| End::Broken(garbled(()));
        let mut body = Decoder(message);
        let (number, transaction, code) = body.header().map_err(malformed)?;
        if number == EVENT {
            // Dropping the senders tells whoever watches.
            self.watches.remove(&body.event().map_err(malformed)?);
            return Ok(());
        }
        let Some((expected, _, sent)) = self.sent.pop_front() else { return Err(End::Broken(garbled(()))) };
        if expected != number {
            return Err(End::Broken(garbled(())));
        }
        if [code::SESSION_EXPIRED, code::SESSION_MOVED].contains(&code) {
            self.sent.push_front((expected, self.last_sent, sent));
            return Err(End::Broken(cut("the server does not know the session here any more")));
        }
        if code == code::LOGIN_WANTED {
            return Err(End::Broken(self::refused(code)));
        }
        let refused = || Trouble::Refused { at: 0, code };
        match sent {
            Sent::Nothing => {}
            Sent::Writes { members, flight } => {
                self.flights -= usize::from(flight);
                if code == code::OK {
                    self.written(members, transaction, body).map_err(malformed)?;
                } else {
                    members.into_iter().for_each(|member| drop(member.done.send(Err(refused()))));
                }
            }
            Sent::Reads(members) if code == code::OK => {
                let mut found = body.found().map_err(malformed)?.into_iter();
                for (member, mut landed) in members {
                    landed.found = found.by_ref().take(member.step.reads.len()).collect();
                    let _ = member.done.send(Ok(landed));
                }
            }
            Sent::Reads(members) => {
                members.into_iter().for_each(|(member, _)| drop(member.done.send(Err(refused()))));
            }
            Sent::Watch(_, done) if code != code::OK => drop(done.send(Err(refused()))),
            Sent::Watch(what, done) => {
                let found = body.watched(&what).map_err(malformed)?;
                let (tell, changed) = oneshot::channel();
                let (Read::Data(path) | Read::Children(path)) = what;
                let watchers = self.watches.entry(path).or_default();
                watchers.retain(|watcher| !watcher.is_closed());
                watchers.push(tell);
                let _ = done.send(Ok((found, changed)));
            }
        }
        Ok(())
    }

    /// Tells each member of a flight what came of its part. A flight that was refused as a whole changed nothing:
    /// its members go alone.
    fn written(&mut self, members: Vec<Member>, number: i64, body: Decoder<'_>) -> Result<(), Malformed> {
        let written = body.written()?;
        let reads_follow = members.iter().any(|member| !member.step.reads.is_empty());
        let mut landed = Vec::new();
        match blame(&written) {
            Some((at, code)) if members.len() == 1 => {
                members
                    .into_iter()
                    .for_each(|member| drop(member.done.send(Err(Trouble::Refused { at, code }))));
            }
            Some(_) => {
                let now = self.site.background.now();
                for Member { step, done } in members.into_iter().rev() {
                    self.queue.push_front((now, Ask::Step(Step { way: Way::Alone, ..step }, done)));
                }
            }
            None => {
                let mut written = written.into_iter();
                for member in members {
                    let written = written.by_ref().take(member.step.writes.len()).collect();
                    landed.push((member, Landed { number, written, found: Vec::new() }));
                }
            }
        }
        if !reads_follow {
            landed.into_iter().for_each(|(member, landed)| drop(member.done.send(Ok(landed))));
        } else if let Some((_, _, Sent::Reads(waiting))) = self.sent.front_mut() {
            *waiting = landed;
        }
        Ok(())
    }

    /// The connection broke: what was on it may have been carried out. Whatever is watched may have changed.
    fn give_up_sent(&mut self, error: &Error) {
        self.flights = 0;
        self.watches.clear();
        let broken = |member: Member| drop(member.done.send(Err(Trouble::Broken(error.clone()))));
        for (_, _, sent) in self.sent.drain(..) {
            match sent {
                Sent::Nothing => {}
                Sent::Writes { members, .. } => members.into_iter().for_each(broken),
                Sent::Reads(members) => members.into_iter().for_each(|(member, _)| broken(member)),
                Sent::Watch(_, done) => drop(done.send(Err(Trouble::Broken(error.clone())))),
            }
        }
    }

    /// Goes on with the session on another connection; `None` if it is over, or nobody wants it.
    async fn reconnect(&mut self, mut trouble: Error) -> Option<Stream> {
        let (site, mut pause) = (self.site.clone(), Duration::ZERO);
        loop {
            let life = self.life.clone();
            // Not all clients of a server that was restarted come in the same moment.
            let from = site.background.now() + pause / 2;
            let begin =
                if pause.is_zero() { from } else { from + site.background.jitter(Duration::ZERO..pause) };
            let dialling = async {
                site.background.sleep_until(begin).await;
                site.dial(&life, site.silence(&life)).await
            };
            match self.meanwhile(dialling, &trouble).await? {
                Ok(Dialled::Connected(stream, life)) => {
                    self.life = life;
                    return Some(stream);
                }
                Ok(Dialled::Over) => return None,
                Err(error) => trouble = error,
            }
            pause = (pause * 2).clamp(FIRST_PAUSE, LONGEST_PAUSE);
        }
    }

    /// Does something without a connection, and tells those in time who wait for one.
    async fn meanwhile<T>(&mut self, work: impl Future<Output = T>, trouble: &Error) -> Option<T> {
        let (background, limit) = (self.site.background.clone(), self.site.options.limit);
        tokio::pin!(work);
        loop {
            let far = background.now() + Duration::from_secs(3600);
            let due = self.queue.front().map_or(far, |(since, _)| *since + limit);
            tokio::select! {
                biased;
                done = &mut work => return Some(done),
                ask = self.asks.recv() => self.queue.push_back((background.now(), ask?)),
                () = background.sleep_until(due) => {
                    // It was never sent.
                    let late = self.queue.pop_front().map(|(_, ask)| ask);
                    let error = trouble.clone().surely();
                    late.into_iter().for_each(|ask| refuse(ask, Trouble::Broken(error.clone())));
                }
            }
        }
    }
}

fn refuse(ask: Ask, trouble: Trouble) {
    match ask {
        Ask::Step(_, done) => drop(done.send(Err(trouble))),
        Ask::Watch(_, done) => drop(done.send(Err(trouble))),
    }
}
