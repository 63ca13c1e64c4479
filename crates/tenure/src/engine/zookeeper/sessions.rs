//! Sessions. The server deletes a session's ephemeral nodes when it has received nothing from it for the session's timeout.
//!
//! A client has one session for each range of similar terms, and more if one would own too many nodes. Each session has a task
//! that sends requests in batches, receives the replies in order, keeps the session alive, and resumes it on a new connection
//! when one breaks.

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
    Decoder, EVENT, Encoder, Found, Kind, LONGEST_MESSAGE, PING, Params, Read, Site, Stat, Stream, TRY_AGAIN,
    Trouble, Write, Written, blame, code, cut, garbled, refused, write_or_flush,
};
use super::names::ancestors;
use super::{LONGEST_TERM, SHORTEST_TERM};
use crate::error::{Error, ErrorKind, Result};
use crate::time::Moment;

/// Limit on the bytes of one session's paths. They are deleted in one transaction when the session ends, and at about a megabyte
/// the server can no longer read its own log.
const MOST_PATHS: usize = 512 << 10;

/// The content of the node from whose creation time tokens count.
const HOME_DATA: &[u8] =
    b"Tenure counts its fencing tokens from the time at which this node was made. Do not delete it.";

pub(super) struct Sessions {
    pub(super) site: Arc<Site>,
    open: Mutex<Vec<Arc<Session>>>,
    beginning: Attempts,
    /// Attempts to read the time from which tokens count.
    counting: Attempts,
    on_end: OnEnd,
    bounds: OnceLock<Bounds>,
    clock: Mutex<Option<Clock>>,
}

/// The session timeouts that the server grants.
#[derive(Clone, Copy, Debug)]
struct Bounds {
    /// Two of the server's ticks, unless configured otherwise.
    shortest: Duration,
    longest: Duration,
}

/// A reading of the server's clock, and when it was taken.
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

    /// Finds out which timeouts the server grants, and opens the session for the default term.
    pub(super) async fn meet(&self) -> Result<()> {
        let long = || self.dial(Params { timeout_ms: i32::MAX, ..Params::default() });
        // A client that resumes a session may request another timeout. One of the two sessions is resumed with the shortest and
        // left to expire: it could do so before the next reply.
        let shortest = async {
            let (_, params) = long().await?;
            self.dial(Params { timeout_ms: 0, ..params }).await
        };
        let (shortest, longest) = tokio::try_join!(shortest, long())?;
        let (shortest, params) = (shortest.1.timeout(), longest.1);
        let bounds = Bounds { shortest, longest: params.timeout() };
        if shortest.is_zero() || bounds.longest < shortest * 2 {
            let what = format!("the server keeps sessions from {shortest:?} to {:?} only", bounds.longest);
            return Err(Error::new(ErrorKind::Unsupported, what)
                .advice("set maxSessionTimeout to twice minSessionTimeout at least"));
        }
        let _ = self.bounds.set(bounds);
        let term =
            self.site.options.term.clamp(self.shortest_term(), self.longest_term().max(self.shortest_term()));
        let session = self.begin(params, term).await?;
        self.counts_from(&session).await.map(drop)
    }

    async fn dial(&self, params: Params) -> Result<(Stream, Params)> {
        // A session without nodes may be local to one server: on another server, a new session is opened.
        for params in [&params, &Params { timeout_ms: params.timeout_ms, ..Params::default() }] {
            if let Some((stream, params)) = self.site.dial_each(params).await? {
                return Ok((stream, params));
            }
        }
        let what = "the session ended as soon as it was begun";
        Err(Error::new(ErrorKind::Unavailable, what).advice(TRY_AGAIN))
    }

    /// Opens a session that lasts for `term`, or resumes one that owns no nodes yet.
    async fn begin(&self, params: Params, term: Duration) -> Result<Arc<Session>> {
        let timeout = (term + self.margin()).as_millis();
        let wanted = Params { timeout_ms: i32::try_from(timeout).unwrap_or(i32::MAX), ..params };
        let (stream, params) = self.dial(wanted).await?;
        let session = Session::serve(&self.site, stream, params, self.margin() / 2, self.on_end.clone());
        if !self.lasts(&session, term) {
            let what = format!("the server keeps a session for {:?} only", session.timeout);
            return Err(
                Error::new(ErrorKind::Unavailable, what).advice("its settings were changed: connect again")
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

    /// How much longer a session lasts than the terms that rest on it. A follower reports live sessions to the leader every half
    /// tick, and we ping the follower every tick: if the follower dies in between, the leader counts from the earlier ping.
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

    /// How long a session's nodes are sure to exist after a request has proved the session alive.
    pub(super) fn guaranteed(&self, session: &Session) -> Duration {
        session.timeout.saturating_sub(self.margin())
    }

    pub(super) fn lasts(&self, session: &Session, term: Duration) -> bool {
        self.guaranteed(session) >= term
    }

    /// Whether a session would keep its nodes much longer than needed after its client has died.
    pub(super) fn lingers(&self, session: &Session, term: Duration) -> bool {
        session.timeout > (term + self.margin()) * 5 / 4
    }

    fn ready(&self, term: Duration, bytes: usize) -> Option<Arc<Reservation>> {
        let mut open = self.lock();
        open.retain(|session| !session.is_over());
        let fits = |session: &&Arc<Session>| {
            self.lasts(session, term) && !self.lingers(session, term) && session.load() < MOST_PATHS
        };
        let session = open.iter().filter(fits).min_by_key(|session| session.timeout)?;
        // Reserved under the lock, so that the next caller sees the load.
        Some(Arc::new(Reservation::on(session, bytes)))
    }

    /// Reserves room for a path of `bytes` bytes on a session that lasts for `term`.
    pub(super) async fn reserve(&self, term: Duration, bytes: usize) -> Result<Arc<Reservation>> {
        if let Some(ready) = self.ready(term, bytes) {
            return Ok(ready);
        }
        let reservation = async {
            match self.ready(term, bytes) {
                Some(ready) => Ok(ready),
                None => Ok(Arc::new(Reservation::on(&self.begin(Params::default(), term).await?, bytes))),
            }
        };
        self.beginning.make(reservation).await
    }

    /// A session for requests that belong to no lease.
    pub(super) async fn any(&self) -> Result<Arc<Session>> {
        let alive = self.lock().iter().find(|session| !session.is_over()).cloned();
        match alive {
            Some(session) => Ok(session),
            None => Ok(self.reserve(self.longest_term(), 0).await?.session.clone()),
        }
    }

    /// The offset that turns a transaction id of this session into a token.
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
            match session.read_one(Read::Data(home.clone())).await?.data()? {
                Some((_, stat)) => return Ok(micros(stat)),
                None => session.make(&home, Kind::Persistent, HOME_DATA).await?,
            }
        }
        Err(Error::new(
            ErrorKind::Unavailable,
            "another client keeps deleting the node from which tokens count",
        ))
    }

    /// Records the server's clock from the stat of a node that was just written.
    pub(super) fn record_time(&self, stat: Stat) {
        let clock = Clock { server_ms: stat.changed_at, at: self.site.background.now() };
        *self.clock.lock().unwrap_or_else(PoisonError::into_inner) = Some(clock);
    }

    /// How long ago something was, by the server's clock.
    pub(super) async fn age(&self, session: &Session, then: i64) -> Result<Duration> {
        let known = *self.clock.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.site.background.now();
        // The two clocks drift little enough in an hour.
        let clock = match known.filter(|clock| now.since(clock.at) < Duration::from_secs(3600)) {
            Some(clock) => clock,
            None => {
                let write = Write::SetData(self.site.options.names.home(), HOME_DATA.to_vec());
                let result = session.write(Dispatch::Alone, vec![write]).await?;
                let Some(Written::Set(stat)) = result.written.first() else { return Err(garbled()) };
                self.record_time(*stat);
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

/// How a step is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dispatch {
    /// In one transaction with other steps that are ready.
    Together,
    /// In a transaction of its own, since it may be refused.
    Alone,
    /// Ahead of the queue: requests that leases rest on, and reads.
    AtOnce,
}

/// Writes that are applied atomically, and the reads that follow them.
#[derive(Clone, Debug)]
pub(super) struct Step {
    pub(super) dispatch: Dispatch,
    pub(super) writes: Vec<Write>,
    pub(super) reads: Vec<Read>,
}

impl Step {
    /// The directory in whose queue the step creates an entry.
    fn enters(&self) -> Option<&str> {
        self.writes.iter().find_map(|write| match write {
            Write::Create(path, _, Kind::EphemeralSequential) => {
                path.rsplit_once('/').map(|(directory, _)| directory)
            }
            _ => None,
        })
    }
}

/// The result of a step.
#[derive(Clone, Debug, Default)]
pub(super) struct StepResult {
    /// The transaction id (zxid).
    pub(super) number: i64,
    pub(super) written: Vec<Written>,
    pub(super) found: Vec<Found>,
}

pub(super) type Outcome<T> = Result<T, Trouble>;
pub(super) type Done<T> = oneshot::Sender<Outcome<T>>;

/// Resolves, with either result, when the watched node may have changed.
pub(super) type Changed = oneshot::Receiver<()>;

/// A request to the session's task.
#[derive(Debug)]
pub(super) enum Request {
    Step(Step, Done<StepResult>),
    Watch(Read, Done<(Found, Changed)>),
}

/// What a session and its task share.
#[derive(Debug, Default)]
pub(super) struct Shared {
    over: AtomicBool,
    /// Bytes of the paths of the session's nodes.
    load: AtomicUsize,
}

/// Room on a session for the bytes of one node's path. Released on drop.
#[derive(Debug)]
pub(super) struct Reservation {
    session: Arc<Session>,
    bytes: usize,
}

impl Reservation {
    fn on(session: &Arc<Session>, bytes: usize) -> Reservation {
        session.shared.load.fetch_add(bytes, Ordering::Relaxed);
        Reservation { session: session.clone(), bytes }
    }
}

impl std::ops::Deref for Reservation {
    type Target = Session;

    fn deref(&self) -> &Session {
        &self.session
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.session.shared.load.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Called when a session is over, with its id.
type OnEnd = Arc<dyn Fn(i64) + Send + Sync>;

/// A session. It outlives its connections, until it is dropped or the server expires it.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) id: i64,
    pub(super) timeout: Duration,
    /// The offset that turns a transaction id into a token.
    pub(super) counts_from: OnceLock<u64>,
    shared: Arc<Shared>,
    requests: mpsc::UnboundedSender<Request>,
}

impl Session {
    /// Starts the task of a session on a new connection. `tick`: the longest interval between messages to the server while the
    /// session owns nodes.
    fn serve(site: &Arc<Site>, stream: Stream, params: Params, tick: Duration, on_end: OnEnd) -> Session {
        let (requests, receiver) = mpsc::unbounded_channel();
        let shared = Arc::new(Shared::default());
        let (id, timeout) = (params.id, params.timeout());
        let actor = Actor {
            site: site.clone(),
            shared: shared.clone(),
            params,
            tick,
            requests: receiver,
            queue: VecDeque::new(),
            out: Encoder::default(),
            sent: VecDeque::new(),
            last_sent: site.background.now(),
            number: 0,
            in_flight: 0,
            watches: HashMap::new(),
        };
        // On the renewer's runtime: a blocked task must not stop the pings.
        site.background.renewals().spawn(actor.run(stream, on_end));
        Session { id, timeout, counts_from: OnceLock::new(), shared, requests }
    }

    pub(super) fn is_over(&self) -> bool {
        self.shared.over.load(Ordering::Acquire)
    }

    fn load(&self) -> usize {
        self.shared.load.load(Ordering::Relaxed)
    }

    async fn request<T>(&self, request: impl FnOnce(Done<T>) -> Request) -> Outcome<T> {
        let (done, reply) = oneshot::channel();
        // If the task has ended, the reply channel closes, which is handled below.
        let _ = self.requests.send(request(done));
        reply.await.unwrap_or(Err(Trouble::Over))
    }

    /// Executes a step. Completes within the time limit of a request, on any runtime.
    pub(super) async fn step(&self, step: Step) -> Outcome<StepResult> {
        self.request(|done| Request::Step(step, done)).await
    }

    pub(super) async fn write(&self, dispatch: Dispatch, writes: Vec<Write>) -> Outcome<StepResult> {
        self.step(Step { dispatch, writes, reads: Vec::new() }).await
    }

    pub(super) async fn read(&self, reads: Vec<Read>) -> Outcome<Vec<Found>> {
        Ok(self.step(Step { dispatch: Dispatch::AtOnce, writes: Vec::new(), reads }).await?.found)
    }

    pub(super) async fn read_one(&self, read: Read) -> Outcome<Found> {
        self.read(vec![read]).await?.pop().ok_or_else(|| Trouble::Broken(garbled()))
    }

    /// Creates a node and its ancestors. Existing nodes are not an error.
    pub(super) async fn make(&self, path: &str, kind: Kind, data: &[u8]) -> Outcome<()> {
        let steps = ancestors(path).map(|ancestor| {
            let (kind, data) = if ancestor == path { (kind, data) } else { (Kind::Container, &[][..]) };
            self.write(Dispatch::Alone, vec![Write::Create(ancestor.to_owned(), data.to_vec(), kind)])
        });
        let refused = |outcome: Outcome<_>| outcome.err().filter(|trouble| !trouble.is(code::NODE_EXISTS));
        join_all(steps).await.into_iter().find_map(refused).map_or(Ok(()), Err)
    }

    /// Reads a node and watches it for its next change.
    pub(super) async fn watch(&self, what: Read) -> Outcome<(Found, Changed)> {
        self.request(|done| Request::Watch(what, done)).await
    }
}

/// Batches of writes in flight at once; meanwhile the next one fills. The server syncs all pending writes to disk together: with
/// fewer batches, a request that arrives just after a batch was sent waits for two syncs.
const MOST_IN_FLIGHT: usize = 4;
/// The most steps in a batch, and about how many bytes: the server accepts a megabyte.
const MOST_STEPS: usize = 128;
const MOST_BYTES: usize = 256 << 10;
/// Queued requests are not encoded while the output buffer holds this much.
const FULL: usize = 1 << 20;
const FIRST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_millis(200);
const GOODBYE: Duration = Duration::from_millis(200);

/// A step, and the channel for its reply.
struct Member {
    step: Step,
    done: Done<StepResult>,
}

/// A request in flight. Replies arrive in the order of the requests.
enum Sent {
    /// A ping or a sync, whose reply has no receiver.
    Nothing,
    /// `counted`: whether the batch counts towards `MOST_IN_FLIGHT`.
    Writes {
        members: Vec<Member>,
        counted: bool,
    },
    /// Members whose writes are done, or that have none.
    Reads(Vec<(Member, StepResult)>),
    Watch(Read, Done<(Found, Changed)>),
}

enum End {
    /// The session was dropped.
    Left,
    Broken(Error),
}

struct Actor {
    site: Arc<Site>,
    shared: Arc<Shared>,
    params: Params,
    tick: Duration,
    requests: mpsc::UnboundedReceiver<Request>,
    /// Requests not yet sent, with the time at which each was queued.
    queue: VecDeque<(Moment, Request)>,
    out: Encoder,
    sent: VecDeque<(i32, Moment, Sent)>,
    last_sent: Moment,
    number: i32,
    in_flight: usize,
    watches: HashMap<String, Vec<oneshot::Sender<()>>>,
}

impl Actor {
    /// Runs until the session is dropped or expires.
    async fn run(mut self, first: Stream, on_end: OnEnd) {
        let (mut next, mut over) = (Some(first), Trouble::Over);
        while let Some(stream) = next {
            let error = match self.serve(stream).await {
                End::Left => break,
                End::Broken(error) => error,
            };
            tracing::debug!(session = self.params.id, %error, "a connection to zookeeper broke");
            self.give_up_sent(&error);
            if error.kind() == ErrorKind::Denied {
                over = Trouble::Broken(error);
                break;
            }
            next = self.reconnect(error).await;
        }
        self.shared.over.store(true, Ordering::Release);
        self.requests.close();
        while let Some(request) =
            self.queue.pop_front().map(|(_, request)| request).or_else(|| self.requests.try_recv().ok())
        {
            refuse(request, over.clone());
        }
        self.watches.clear();
        on_end(self.params.id);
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

    /// `buffers`: the stream may buffer writes until it is flushed.
    async fn talk(
        &mut self,
        mut reader: impl AsyncRead + Unpin,
        mut writer: impl AsyncWrite + Unpin,
        buffers: bool,
    ) -> End {
        let (mut received, background) = (Vec::new(), self.site.background.clone());
        let mut is_buffered = false;
        self.out.0.clear();
        // Reads on this connection must not return older data than reads on the previous one.
        let number = self.next_number();
        self.out.sync(number);
        self.push(number, Sent::Nothing);
        self.fill();
        loop {
            let broken = |error: std::io::Error| End::Broken(cut(&error.to_string()));
            let due = self.due();
            tokio::select! {
                biased;
                read = reader.read_buf(&mut received) => match read {
                    Ok(0) => return End::Broken(cut("the server closed it")),
                    Ok(_) => {
                        if let Err(end) = self.receive(&mut received) {
                            return end;
                        }
                        self.fill();
                    }
                    Err(error) => return broken(error),
                },
                wrote = write_or_flush(&mut writer, &self.out.0), if is_buffered || !self.out.0.is_empty() => match wrote {
                    Ok(length) => {
                        drop(self.out.0.drain(..length));
                        is_buffered = buffers && length > 0;
                    }
                    Err(error) => return broken(error),
                },
                request = self.requests.recv() => {
                    let Some(request) = request else {
                        let number = self.next_number();
                        self.out.close(number);
                        let goodbye = async {
                            writer.write_all(&self.out.0).await?;
                            writer.flush().await
                        };
                        let _ = tokio::time::timeout(GOODBYE, goodbye).await;
                        return End::Left;
                    };
                    self.accept(request);
                    // Let other ready tasks add their requests to the same batch.
                    tokio::task::yield_now().await;
                    while let Ok(request) = self.requests.try_recv() {
                        self.accept(request);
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

    /// How often to ping. The leader learns of a ping from a follower a little later, and that delay must not cost the session
    /// its nodes.
    fn interval(&self) -> Duration {
        let timeout = self.params.timeout();
        let is_carrying = self.shared.load.load(Ordering::Relaxed) > 0;
        if is_carrying { self.tick.min(timeout / 3) } else { timeout / 3 }
    }

    fn due(&self) -> Moment {
        let sign_of_life = self.last_sent + self.interval();
        self.sent
            .front()
            .map_or(sign_of_life, |(_, at, _)| sign_of_life.min(*at + self.site.silence(&self.params)))
    }

    fn check_time(&mut self) -> Result<(), End> {
        let now = self.site.background.now();
        if self.sent.front().is_some_and(|(_, at, _)| *at + self.site.silence(&self.params) <= now) {
            return Err(End::Broken(cut("the server did not answer in time")));
        }
        if self.last_sent + self.interval() <= now {
            self.out.ping();
            self.push(PING, Sent::Nothing);
        }
        Ok(())
    }

    fn accept(&mut self, request: Request) {
        let at_once = match &request {
            Request::Step(step, _) => step.dispatch == Dispatch::AtOnce,
            Request::Watch(..) => true,
        };
        match at_once {
            true => self.send(request),
            false => self.queue.push_back((self.site.background.now(), request)),
        }
    }

    /// Sends as many queued requests as the limits allow, in order.
    fn fill(&mut self) {
        while self.out.0.len() < FULL {
            let is_full = self.in_flight >= MOST_IN_FLIGHT;
            let together = |request: &Request| matches!(request, Request::Step(step, _) if step.dispatch == Dispatch::Together);
            match self.queue.front() {
                None => return,
                Some((_, request)) if !together(request) => {
                    let request = self.queue.pop_front().map(|(_, request)| request);
                    request.into_iter().for_each(|request| self.send(request));
                }
                Some(_) if is_full => return,
                Some(_) => {
                    let (members, counts) = self.next_batch();
                    self.send_batch(members, counts);
                }
            }
        }
    }

    /// Takes the steps of the next transaction from the queue, and returns whether it counts towards `MOST_IN_FLIGHT`.
    ///
    /// The number of a transaction becomes the token of an entry that it makes. So a second entry of a queue goes in
    /// the next transaction, which follows at once: the server writes both with one commit to its disk.
    fn next_batch(&mut self) -> (Vec<Member>, bool) {
        let (mut members, mut bytes, mut directories) = (Vec::new(), 0, HashSet::new());
        while members.len() < MOST_STEPS && bytes < MOST_BYTES {
            let Some((_, Request::Step(step, _))) = self.queue.front() else { break };
            if step.dispatch != Dispatch::Together {
                break;
            }
            if step.enters().is_some_and(|directory| !directories.insert(directory.to_owned())) {
                return (members, false);
            }
            bytes += step.writes.iter().map(Write::size).sum::<usize>();
            if let Some((_, Request::Step(step, done))) = self.queue.pop_front() {
                members.push(Member { step, done });
            }
        }
        (members, true)
    }

    fn send(&mut self, request: Request) {
        match request {
            Request::Step(step, done) => self.send_batch(vec![Member { step, done }], false),
            Request::Watch(what, done) => {
                let number = self.next_number();
                self.out.watch(number, &what);
                self.push(number, Sent::Watch(what, done));
            }
        }
    }

    fn send_batch(&mut self, mut members: Vec<Member>, counted: bool) {
        // Skip steps whose callers have gone away.
        members.retain(|member| !member.done.is_closed());
        let reads: Vec<&Read> = members.iter().flat_map(|member| &member.step.reads).collect();
        let writes: Vec<_> = members.iter().flat_map(|member| &member.step.writes).collect();
        let writes_as = (!writes.is_empty()).then(|| self.next_number());
        let reads_as = (!reads.is_empty()).then(|| self.next_number());
        if let Some(number) = writes_as {
            self.out.writes(number, self.site.options.acl, writes.into_iter());
        }
        if let Some(number) = reads_as {
            self.out.reads(number, reads.into_iter());
        }
        // Members with writes are added to the reads when their writes are done.
        let mut results = Vec::new();
        match writes_as {
            Some(number) => {
                self.in_flight += usize::from(counted);
                self.push(number, Sent::Writes { members, counted });
            }
            None => results = members.into_iter().map(|member| (member, StepResult::default())).collect(),
        }
        if let Some(number) = reads_as {
            self.push(number, Sent::Reads(results));
        }
    }

    /// Handles all complete messages in the buffer.
    fn receive(&mut self, received: &mut Vec<u8>) -> Result<(), End> {
        let mut at = 0;
        while let Some(head) = received.get(at..at + 4) {
            let length = usize::try_from(i32::from_be_bytes([head[0], head[1], head[2], head[3]]));
            let length = length.ok().filter(|length| *length <= LONGEST_MESSAGE);
            let length = length.ok_or_else(|| End::Broken(garbled()))?;
            let Some(message) = received.get(at + 4..at + 4 + length) else { break };
            self.handle_message(message)?;
            at += 4 + length;
        }
        received.drain(..at);
        Ok(())
    }

    fn handle_message(&mut self, message: &[u8]) -> Result<(), End> {
        let malformed = || End::Broken(garbled());
        let mut body = Decoder(message);
        let (number, transaction, code) = body.header().ok_or_else(malformed)?;
        if number == EVENT {
            // Dropping the senders wakes the watchers.
            self.watches.remove(&body.event().ok_or_else(malformed)?);
            return Ok(());
        }
        let Some((expected, _, sent)) = self.sent.pop_front() else { return Err(End::Broken(garbled())) };
        if expected != number {
            return Err(End::Broken(garbled()));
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
            Sent::Writes { members, counted } => {
                self.in_flight -= usize::from(counted);
                if code == code::OK {
                    self.written(members, transaction, body).ok_or_else(malformed)?;
                } else {
                    members.into_iter().for_each(|member| drop(member.done.send(Err(refused()))));
                }
            }
            Sent::Reads(members) if code == code::OK => {
                let mut found = body.found().ok_or_else(malformed)?.into_iter();
                for (member, mut result) in members {
                    result.found = found.by_ref().take(member.step.reads.len()).collect();
                    let _ = member.done.send(Ok(result));
                }
            }
            Sent::Reads(members) => {
                members.into_iter().for_each(|(member, _)| drop(member.done.send(Err(refused()))));
            }
            Sent::Watch(_, done) if code != code::OK => drop(done.send(Err(refused()))),
            Sent::Watch(what, done) => {
                let found = body.watched(&what).ok_or_else(malformed)?;
                let (notify, changed) = oneshot::channel();
                let (Read::Data(path) | Read::Children(path)) = what;
                let watchers = self.watches.entry(path).or_default();
                watchers.retain(|watcher| !watcher.is_closed());
                watchers.push(notify);
                let _ = done.send(Ok((found, changed)));
            }
        }
        Ok(())
    }

    /// Passes each member of a batch the result of its writes. A batch that was refused changed nothing: its members are retried
    /// one by one.
    fn written(&mut self, members: Vec<Member>, number: i64, body: Decoder<'_>) -> Option<()> {
        let written = body.written()?;
        let reads_follow = members.iter().any(|member| !member.step.reads.is_empty());
        let mut results = Vec::new();
        match blame(&written) {
            Some((at, code)) if members.len() == 1 => {
                members
                    .into_iter()
                    .for_each(|member| drop(member.done.send(Err(Trouble::Refused { at, code }))));
            }
            Some(_) => {
                let now = self.site.background.now();
                for Member { step, done } in members.into_iter().rev() {
                    self.queue
                        .push_front((now, Request::Step(Step { dispatch: Dispatch::Alone, ..step }, done)));
                }
            }
            None => {
                let mut written = written.into_iter();
                for member in members {
                    let written = written.by_ref().take(member.step.writes.len()).collect();
                    results.push((member, StepResult { number, written, found: Vec::new() }));
                }
            }
        }
        if !reads_follow {
            results.into_iter().for_each(|(member, result)| drop(member.done.send(Ok(result))));
        } else if let Some((_, _, Sent::Reads(waiting))) = self.sent.front_mut() {
            *waiting = results;
        }
        Some(())
    }

    /// Fails the requests in flight on a broken connection; they may have taken effect. Watched nodes may have changed.
    fn give_up_sent(&mut self, error: &Error) {
        self.in_flight = 0;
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

    /// Resumes the session on a new connection; `None` if the session has expired or was dropped.
    async fn reconnect(&mut self, mut trouble: Error) -> Option<Stream> {
        let (site, mut pause) = (self.site.clone(), Duration::ZERO);
        loop {
            let params = self.params.clone();
            // Jitter keeps the clients of a restarted server from all reconnecting at once.
            let from = site.background.now() + pause / 2;
            let begin =
                if pause.is_zero() { from } else { from + site.background.jitter(Duration::ZERO..pause) };
            let dialling = async {
                site.background.sleep_until(begin).await;
                site.dial(&params, site.silence(&params)).await
            };
            match self.meanwhile(dialling, &trouble).await? {
                Ok(Some((stream, params))) => {
                    self.params = params;
                    return Some(stream);
                }
                Ok(None) => return None,
                Err(error) => trouble = error,
            }
            pause = (pause * 2).clamp(FIRST_PAUSE, LONGEST_PAUSE);
        }
    }

    /// Runs `work` while there is no connection, and fails queued requests at their time limit.
    async fn meanwhile<T>(&mut self, work: impl Future<Output = T>, trouble: &Error) -> Option<T> {
        let (background, limit) = (self.site.background.clone(), self.site.options.limit);
        tokio::pin!(work);
        loop {
            let far = background.now() + Duration::from_secs(3600);
            let due = self.queue.front().map_or(far, |(since, _)| *since + limit);
            tokio::select! {
                biased;
                done = &mut work => return Some(done),
                request = self.requests.recv() => self.queue.push_back((background.now(), request?)),
                () = background.sleep_until(due) => {
                    // The request was never sent.
                    let late = self.queue.pop_front().map(|(_, request)| request);
                    let error = trouble.clone().surely();
                    late.into_iter().for_each(|request| refuse(request, Trouble::Broken(error.clone())));
                }
            }
        }
    }
}

fn refuse(request: Request, trouble: Trouble) {
    match request {
        Request::Step(_, done) => drop(done.send(Err(trouble))),
        Request::Watch(_, done) => drop(done.send(Err(trouble))),
    }
}
