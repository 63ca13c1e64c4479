//! A connection to a Redis server, for many requests at a time: answers in order, a new socket when one breaks.
//!
//! If nothing is in flight, the caller writes to the socket itself: a lone request waits for nobody. So does who completes
//! a flight: the server works on that while the next one is made. The connection's task writes whatever is left, reads, and
//! keeps the time limits. It waits one `yield_now()` before it writes, so that all tasks that are ready have asked; that
//! makes the flights. At its limit a caller is told, while the place of the answer stays, so that later answers still find
//! their requests.

use std::collections::{HashSet, VecDeque};
use std::future::poll_fn;
use std::io;
use std::ops::Deref;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep};

use super::ENGINE;
use super::lock::Script;
use super::options::Options;
use super::resp::{
    Elsewhere, Established, Reader, Server, Value, Writer, command, establish, is_demoted, is_no_script,
    refusal,
};
use crate::engine::mailboxes::Mailboxes;
use crate::error::{Error, ErrorKind, Result};
use crate::observe::{Counter, Histogram};

/// Requests that one connection keeps at most, written or not (R14).
pub(super) const MOST_OUTSTANDING: usize = if cfg!(test) { 4096 } else { 65_536 };
/// Bytes that may wait for a socket that takes no more. What is beyond stays unsent, and is told so.
const MOST_UNSENT: usize = 1 << 20;
/// The most requests in one write: the server works on these while the next are written. Measured;
/// without a bound, client and server take turns.
const FLIGHT: usize = 32;
/// The same where callers and the connection's task share a thread. They cannot work side by side, so
/// the callers complete flights themselves, and small ones.
const FLIGHT_ON_ONE_THREAD: usize = 16;
/// How long it is believed that a node has the reign that it named. One that was demoted and promoted again behind
/// an open socket has another one, and may lack numbers that were given elsewhere meanwhile.
const REIGN_HOLDS: Duration = Duration::from_secs(10);
/// The pauses between attempts to connect.
const FIRST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// How long a socket may be silent while somebody waits for a message on it.
const SILENCE: Duration = Duration::from_secs(1);

/// Commands that travel together and are answered together.
#[derive(Default)]
pub(super) struct Request {
    pub(super) bytes: Vec<u8>,
    /// How many replies belong to it.
    pub(super) replies: usize,
    /// The script that it calls by hash, as its only command.
    pub(super) script: Option<&'static Script>,
    /// Whether it is to be carried out even if nobody waits for its answer.
    pub(super) must: bool,
    /// In the name of which reign it asks for numbers, on a cluster: see [`Counter`](super::lock::Counter).
    pub(super) reign: Option<u64>,
    pub(super) answer: Option<oneshot::Sender<Result<Vec<Value>>>>,
    /// When the caller is told that it took too long. Set when the connection takes it in.
    pub(super) deadline: Option<Instant>,
}

impl Request {
    /// Plain commands.
    pub(super) fn plain(bytes: Vec<u8>, replies: usize) -> Request {
        Request { bytes, replies, ..Request::default() }
    }

    /// One call of a script by hash.
    pub(super) fn script(script: &'static Script, bytes: Vec<u8>) -> Request {
        Request { script: Some(script), ..Request::plain(bytes, 1) }
    }
}

/// A connection. Once it is dropped, it ends when all that was asked is done.
pub(super) struct Connection(Arc<Shared>);

impl Deref for Connection {
    type Target = Arc<Shared>;

    fn deref(&self) -> &Arc<Shared> {
        &self.0
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let mut pipeline = self.lock();
        pipeline.closed = true;
        let task = pipeline.task.take();
        drop(pipeline);
        task.into_iter().for_each(Waker::wake);
    }
}

impl Connection {
    /// Takes requests in, which are sent once it has [started](Connection::start).
    pub(super) fn new(options: &Options, one_thread: bool) -> Connection {
        // What comes a little too late shows that the socket is there, and is of use to whoever asked later.
        Connection::with(options.limit, options.limit / 2, one_thread)
    }

    /// One whose socket is given up with its first late answer.
    pub(super) fn for_renewals(options: &Options) -> Connection {
        Connection::with(options.limit, Duration::ZERO, false)
    }

    fn with(limit: Duration, grace: Duration, one_thread: bool) -> Connection {
        let pipeline = Pipeline { limit, grace, one_thread, ..Pipeline::default() };
        Connection(Arc::new(Shared { pipeline: Mutex::new(pipeline), floor: AtomicU64::new(0) }))
    }

    /// Runs its task. `first`: a socket that was made already.
    pub(super) fn start(
        &self,
        runtime: &Handle,
        sockets: &Arc<Sockets>,
        options: Arc<Options>,
        subscriber: Option<Subscriber>,
        first: Option<Established>,
    ) {
        if let Some(first) = &first {
            // The first request may be made before the task begins.
            self.set_floor(first.floor);
        }
        // Made here: if the runtime ends before it runs, whoever asks must still be told.
        let actor = {
            let _runtime = runtime.enter();
            Actor {
                shared: self.0.clone(),
                sockets: sockets.clone(),
                options,
                subscriber,
                write_all: false,
                was_alone: false,
                replies: Vec::new(),
                told: Vec::new(),
                heard: Instant::now(),
                tick: Box::pin(tokio::time::sleep(Duration::ZERO)),
                trouble: None,
            }
        };
        runtime.spawn(actor.run(first));
    }
}

/// Makes the first socket of a connection on a runtime of the client; tries again while the server still loads its data.
pub(super) async fn connect(
    runtime: &Handle,
    options: &Arc<Options>,
    channel: Option<Vec<u8>>,
) -> Result<Established> {
    let options = options.clone();
    let connecting = runtime.spawn(async move {
        let over = Instant::now() + options.limit;
        loop {
            match establish(&options, channel.as_deref(), options.connect_limit).await {
                Err(error) if error.to_string().contains("LOADING") && Instant::now() < over => {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                result => return result,
            }
        }
    });
    connecting.await.unwrap_or_else(|_| Err(closed().engine(ENGINE)))
}

/// What the callers of a connection share with its task.
pub(super) struct Shared {
    pipeline: Mutex<Pipeline>,
    /// The counter of tokens when the socket was made: a grant's number must be above it.
    floor: AtomicU64,
}

impl Shared {
    /// Held for short, and never while something of ours is called that may ask again.
    pub(super) fn lock(&self) -> MutexGuard<'_, Pipeline> {
        self.pipeline.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn floor(&self) -> u64 {
        self.floor.load(Ordering::Acquire)
    }

    fn set_floor(&self, floor: u64) {
        self.floor.fetch_max(floor, Ordering::AcqRel);
    }

    /// Hands a request over at once; the returned future only waits for the answer.
    pub(super) fn ask(
        &self,
        mut request: Request,
    ) -> impl Future<Output = Result<Vec<Value>>> + Send + use<> {
        let (answer, answered) = oneshot::channel();
        request.answer = Some(answer);
        let sent = self.send(request);
        async move {
            sent?;
            answered.await.unwrap_or_else(|_| Err(closed().maybe()))
        }
    }

    /// Asks what has one answer.
    pub(super) async fn ask_one(&self, request: Request) -> Result<Value> {
        Ok(self.ask(request).await?.pop().unwrap_or(Value::Nil))
    }

    /// What the server says of itself now.
    pub(super) async fn info(&self, section: &str) -> Result<String> {
        match self.ask_one(Request::plain(command(&[b"INFO", section.as_bytes()]), 1)).await? {
            Value::Error(text) => Err(refusal(&text)),
            answer => Ok(answer.lossy()),
        }
    }

    /// Takes a request in, and writes it if it need not wait.
    pub(super) fn send(&self, request: Request) -> Result<()> {
        let mut pipeline = self.lock();
        pipeline.take_in(request)?;
        while let Some(mut socket) = pipeline.socket_to_write_now() {
            pipeline.fill(&mut socket);
            drop(pipeline);
            let written = socket.write_now();
            pipeline = self.lock();
            pipeline.give_back(socket, written);
        }
        let task = pipeline.task_if_needed();
        drop(pipeline);
        task.into_iter().for_each(Waker::wake);
        Ok(())
    }

    /// For the task: writes what the socket takes; with `all`, also what waits, flight by flight. Where
    /// a caller writes at this moment, that one goes on or wakes the task.
    pub(super) fn poll_write(&self, all: bool, cx: &mut Context<'_>) -> io::Result<()> {
        let mut pipeline = self.lock();
        loop {
            if let Some(error) = &mut pipeline.broken {
                // It stays broken, so that nobody writes on it before the task has taken it away.
                return Err(std::mem::replace(error, io::ErrorKind::NotConnected.into()));
            }
            let Some(mut socket) = pipeline.socket.take() else { return Ok(()) };
            if all && socket.unsent() == 0 {
                pipeline.fill(&mut socket);
            }
            if socket.is_done() {
                pipeline.socket = Some(socket);
                return Ok(());
            }
            drop(pipeline);
            let written = socket.poll_write(cx);
            pipeline = self.lock();
            // A socket that took it all, but still has to be flushed (TLS), has told the task to wait.
            let more = all && socket.is_done();
            pipeline.give_back(socket, written);
            if !more && pipeline.broken.is_none() {
                return Ok(());
            }
        }
    }

    /// Another server has taken the place of this one: all who wait are told to look for it.
    pub(super) fn leave(&self) {
        let error = soon();
        let mut pipeline = self.lock();
        let mut told = pipeline.socket_broke(&error);
        told.extend(pipeline.refuse_waiting(&error));
        (pipeline.closed, pipeline.left) = (true, true);
        let task = pipeline.task.take();
        drop(pipeline);
        tell(told);
        task.into_iter().for_each(Waker::wake);
    }
}

/// The figures of one connection. Made where the caller connects, with the recorder there is then.
struct Meters {
    flights: Counter,
    flight_size: Histogram,
    roundtrip: Histogram,
}

impl Default for Meters {
    fn default() -> Meters {
        Meters {
            flights: Counter::new("tenure_flights_total", &[("engine", ENGINE)]),
            flight_size: Histogram::new("tenure_flight_size", &[("engine", ENGINE)]),
            roundtrip: Histogram::new("tenure_engine_roundtrip_seconds", &[("engine", ENGINE)]),
        }
    }
}

/// The side of a socket that is written, and what is on its way to it. Whoever writes takes it out of the pipeline meanwhile, so
/// that nobody waits for a system call.
struct Socket {
    writer: Writer,
    /// Which of the connection's sockets it is.
    number: u64,
    bytes: Vec<u8>,
    sent: usize,
    /// All bytes that it ever took, and ever was given.
    taken: u64,
    given: u64,
    unflushed: bool,
}

impl Socket {
    fn new(writer: Writer, number: u64) -> Socket {
        Socket { writer, number, bytes: Vec::new(), sent: 0, taken: 0, given: 0, unflushed: false }
    }

    fn unsent(&self) -> usize {
        self.bytes.len() - self.sent
    }

    /// Whether nothing is left to do for it.
    fn is_done(&self) -> bool {
        self.unsent() == 0 && !self.unflushed
    }

    fn give(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
        self.given += bytes.len() as u64;
    }

    /// Writes what it takes; the task is woken when it takes more.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let before = self.taken;
        self.write(|writer, bytes| writer.stream().poll_write(cx, bytes))?;
        self.unflushed |= self.taken > before;
        if self.unflushed
            && let Poll::Ready(result) = self.writer.stream().poll_flush(cx)
        {
            self.unflushed = false;
            result?;
        }
        Ok(())
    }

    /// Writes what it takes at once, from whatever thread.
    fn write_now(&mut self) -> io::Result<()> {
        self.write(|writer, bytes| match writer.write_now(bytes) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
            written => Poll::Ready(written),
        })
    }

    fn write(
        &mut self,
        mut write: impl FnMut(&mut Writer, &[u8]) -> Poll<io::Result<usize>>,
    ) -> io::Result<()> {
        while self.unsent() > 0 {
            let Poll::Ready(written) = write(&mut self.writer, &self.bytes[self.sent..]) else { break };
            let count = written?;
            if count == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            self.sent += count;
            self.taken += count as u64;
        }
        if self.unsent() == 0 {
            self.bytes.clear();
            self.sent = 0;
        } else if self.sent >= MOST_UNSENT / 4 {
            self.bytes.drain(..self.sent);
            self.sent = 0;
        }
        Ok(())
    }
}

struct Flying {
    request: Request,
    /// Where it starts in all that was given to this socket.
    start: u64,
    got: Vec<Value>,
}

/// Somebody to be told, once the pipeline is not locked any more.
type Told = (oneshot::Sender<Result<Vec<Value>>>, Result<Vec<Value>>);

/// Whoever does not wait any more has no use for an answer.
fn tell(told: impl IntoIterator<Item = Told>) {
    for (answer, result) in told {
        let _ = answer.send(result);
    }
}

/// A node of a cluster cannot be asked at the moment.
pub(super) fn soon() -> Error {
    let what = "the connection to a node was lost, or another one has taken its place";
    Error::new(ErrorKind::Unavailable, what).source_error(Elsewhere::Soon)
}

pub(super) fn closed() -> Error {
    Error::new(ErrorKind::Closed, "the client was closed")
}

/// The requests on their way to the socket.
#[derive(Default)]
pub(super) struct Pipeline {
    /// Taken in, not yet given to the socket.
    waiting: VecDeque<Request>,
    /// Given to the socket, unanswered, in order.
    flying: VecDeque<Flying>,
    /// How many of these, from the front, were told that it took too long.
    told: usize,
    /// While there is one, and nobody writes on it.
    socket: Option<Socket>,
    /// How many sockets began and ended.
    pub(super) sockets: u64,
    /// When the last one began.
    begun: Option<Instant>,
    /// Why a write failed, or why it was given up.
    broken: Option<io::Error>,
    /// The connection's task, asleep.
    task: Option<Waker>,
    /// Whether it was needed while it was awake.
    wanted: bool,
    /// Whether it wakes by itself in time to look at the limits.
    ticks: bool,
    closed: bool,
    /// Whether it was closed because another server has taken the place of this one.
    left: bool,
    /// In the name of which reign numbers may be asked for on this socket: see [`Counter`](super::lock::Counter).
    pub(super) reign: Option<u64>,
    /// When it was last asked for.
    reign_asked: Option<Instant>,
    /// The channels in slots of a cluster that this socket listens to.
    pub(super) heard: HashSet<Vec<u8>>,
    one_thread: bool,
    limit: Duration,
    /// How long after a request's limit its answer is still waited for, before the socket is given up.
    grace: Duration,
    meters: Meters,
}

impl Pipeline {
    pub(super) fn take_in(&mut self, mut request: Request) -> Result<()> {
        if self.waiting.len() + self.flying.len() >= MOST_OUTSTANDING {
            let what = format!("{MOST_OUTSTANDING} requests are outstanding on the connection");
            return Err(Error::new(ErrorKind::Full, what));
        }
        if self.left || (request.reign.is_some() && request.reign != self.reign) {
            return Err(soon());
        }
        if self.closed {
            return Err(closed());
        }
        request.deadline.get_or_insert_with(|| Instant::now() + self.limit);
        self.waiting.push_back(request);
        Ok(())
    }

    /// Whether the caller has to ask who answers here, by its reign on a cluster, else by its run id: that was told long ago. One
    /// asks for all.
    pub(super) fn is_reign_due(&mut self) -> bool {
        let now = Instant::now();
        let is_due = self.reign_asked.is_none_or(|asked| now.duration_since(asked) >= REIGN_HOLDS);
        if is_due {
            self.reign_asked = Some(now);
        }
        is_due
    }

    /// Notes the reign that the server named, unless the socket is another one than when it was asked.
    pub(super) fn begin_reign(&mut self, reign: u64, sockets: u64) {
        if self.sockets == sockets {
            self.reign = Some(reign);
        }
    }

    /// The socket, if nothing is under way or a flight is complete: then the caller writes.
    fn socket_to_write_now(&mut self) -> Option<Socket> {
        let complete = (self.one_thread && self.waiting.len() >= self.flight())
            || (self.flying.is_empty() && !self.waiting.is_empty());
        let sound = complete && self.broken.is_none();
        self.socket.take_if(|socket| sound && socket.writer.takes_at_once() && socket.unsent() == 0)
    }

    fn flight(&self) -> usize {
        if self.one_thread { FLIGHT_ON_ONE_THREAD } else { FLIGHT }
    }

    fn give_back(&mut self, socket: Socket, written: io::Result<()>) {
        // It may have been found broken meanwhile.
        if socket.number == self.sockets {
            self.socket = Some(socket);
            // It may have been given up meanwhile.
            self.broken = self.broken.take().or(written.err());
        }
    }

    /// Nothing more is written on this socket: the task is to make a new one when it is needed.
    fn give_up(&mut self, why: io::Error) -> Option<Waker> {
        self.broken = Some(why);
        self.task_if_needed()
    }

    /// The task, if it has to write the rest, to keep the time, or to see that the socket is broken.
    fn task_if_needed(&mut self) -> Option<Waker> {
        // While somebody writes, that one asks this when it has written.
        let unsent =
            self.socket.as_ref().is_some_and(|socket| socket.unsent() > 0 || !self.waiting.is_empty());
        let needed = !self.ticks || unsent || self.broken.is_some();
        if !needed {
            return None;
        }
        self.wanted = self.task.is_none();
        self.task.take()
    }

    /// From now on a request wakes the task, if it needs it.
    fn sleep(&mut self, cx: &Context<'_>) {
        match &mut self.task {
            Some(task) => task.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
    }

    fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.flying.is_empty()
    }

    fn waits(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn flies(&self) -> bool {
        !self.flying.is_empty()
    }

    /// A new socket, to a server of this reign.
    pub(super) fn begin(&mut self, writer: Writer, reign: Option<u64>) {
        self.broken = None;
        self.begun = Some(Instant::now());
        (self.reign, self.reign_asked) = (reign, self.begun);
        self.sockets += 1;
        self.socket = Some(Socket::new(writer, self.sockets));
    }

    /// Gives what waits to the socket: one flight.
    fn fill(&mut self, socket: &mut Socket) {
        let mut size: u16 = 0;
        while socket.unsent() < MOST_UNSENT && usize::from(size) < self.flight() {
            let Some(request) = self.waiting.pop_front() else { break };
            if !request.must && request.answer.as_ref().is_some_and(|answer| answer.is_closed()) {
                // Its caller went away before it was sent: nobody would undo it.
                continue;
            }
            let start = socket.given;
            socket.give(&request.bytes);
            self.flying.push_back(Flying { request, start, got: Vec::new() });
            size += 1;
        }
        if size > 0 {
            self.meters.flights.increment(1);
            self.meters.flight_size.record(f64::from(size));
        }
    }

    /// The next answer of the server. Who is to be told of it, if it is complete.
    fn complete(&mut self, reply: Value, now: Instant) -> Result<Option<Told>> {
        let Some(front) = self.flying.front_mut() else {
            return Err(Error::new(ErrorKind::Internal, "the server answered what was not asked"));
        };
        front.got.push(reply);
        if front.got.len() < front.request.replies {
            return Ok(None);
        }
        let Some(Flying { mut request, got, .. }) = self.flying.pop_front() else { return Ok(None) };
        let told = self.told > 0;
        self.told = self.told.saturating_sub(1);
        if let Some(deadline) = request.deadline {
            self.meters.roundtrip.record((now + self.limit - deadline).as_secs_f64());
        }
        if let (Some(script), [reply]) = (request.script, &got[..]) {
            // Nothing was run. Whoever was told, or went away, may have undone it: then it must not run late.
            let wanted = request.must || request.answer.as_ref().is_some_and(|answer| !answer.is_closed());
            if is_no_script(reply) && !told && wanted {
                tracing::debug!(script = script.name, "the server did not know a script");
                request.bytes = script.in_full(&request.bytes);
                request.script = None;
                self.waiting.push_back(request);
                return Ok(None);
            }
        }
        Ok(request.answer.map(|answer| (answer, Ok(got))))
    }

    /// Those whose time is up; an error if the socket is to be given up.
    pub(super) fn check_limits(&mut self, now: Instant) -> (Vec<Told>, Result<()>) {
        let mut late = self.expire_waiting(now, None);
        while let Some(flying) = self.flying.get_mut(self.told) {
            if flying.request.deadline.is_none_or(|deadline| deadline > now) {
                break;
            }
            self.told += 1;
            if let Some(answer) = flying.request.answer.take() {
                let what = format!("no answer within {:?}", self.limit);
                late.push((answer, Err(Error::new(ErrorKind::Unavailable, what).maybe())));
            }
        }
        let oldest = self.flying.front().and_then(|flying| flying.request.deadline);
        // What was asked before there was this socket says nothing against it: it has had no time to answer yet.
        let is_new = self.begun.is_some_and(|begun| begun + self.limit > now);
        let dead = !is_new && oldest.is_some_and(|deadline| deadline + self.grace <= now);
        let socket = match dead {
            true => Err(Error::new(ErrorKind::Unavailable, "the server does not answer any more")),
            false => Ok(()),
        };
        (late, socket)
    }

    /// Those who waited too long for a socket, told of the trouble with it.
    fn expire_waiting(&mut self, now: Instant, trouble: Option<&Error>) -> Vec<Told> {
        let mut late = Vec::new();
        while self.waiting.front().is_some_and(|front| front.deadline.is_none_or(|deadline| deadline <= now))
        {
            let Some(Request { answer: Some(answer), .. }) = self.waiting.pop_front() else { continue };
            let limit = self.limit;
            let error = match trouble {
                Some(trouble) => {
                    Error::new(ErrorKind::Unavailable, format!("not sent within {limit:?}: {trouble}"))
                        .source_error(trouble.clone())
                }
                None => Error::new(ErrorKind::Unavailable, format!("not sent within {limit:?}")),
            };
            late.push((answer, Err(error)));
        }
        late
    }

    /// Those who wait, when no socket can be had.
    fn refuse_waiting(&mut self, error: &Error) -> Vec<Told> {
        let waiting = std::mem::take(&mut self.waiting);
        waiting.into_iter().filter_map(|request| Some((request.answer?, Err(error.clone())))).collect()
    }

    /// The socket is no more. What was under way may have been carried out, and its callers are to be
    /// told; what was not sent goes with the next socket.
    fn socket_broke(&mut self, error: &Error) -> Vec<Told> {
        // If somebody writes on it at this moment, everything may get through.
        let taken = self.socket.take().map_or(u64::MAX, |socket| socket.taken);
        self.broken = None;
        self.sockets += 1;
        let mut cut = Vec::new();
        let told = std::mem::take(&mut self.told);
        let flying = std::mem::take(&mut self.flying);
        let mut carried = VecDeque::new();
        for (place, Flying { request, start, .. }) in flying.into_iter().enumerate() {
            let unsent = start >= taken;
            // A hand-back is of no caller and idempotent.
            let again = request.must && request.answer.is_none();
            if place >= told && (unsent || again) {
                carried.push_back(request);
            } else if let Some(answer) = request.answer {
                cut.push((answer, Err(error.clone().maybe())));
            }
        }
        carried.append(&mut self.waiting);
        // A server that was started again may have lost the last numbers of its reign.
        self.reign = None;
        let (waiting, stale) = carried.into_iter().partition(|request| request.reign.is_none());
        self.waiting = stale;
        cut.extend(self.refuse_waiting(&soon()));
        self.waiting = waiting;
        cut
    }

    /// The task has ended: nothing will be written or answered any more. What is returned is to be
    /// dropped once the pipeline is not locked any more: that tells those who wait.
    #[must_use]
    fn end(&mut self) -> impl Drop + use<> {
        self.closed = true;
        self.socket = None;
        self.sockets += 1;
        let waiting = std::mem::take(&mut self.waiting);
        let flying = std::mem::take(&mut self.flying);
        waiting.into_iter().chain(flying.into_iter().map(|flying| flying.request)).collect::<Vec<_>>()
    }
}

/// Who listens on a connection.
pub(super) struct Subscriber {
    /// What is listened to from the beginning; nothing on a cluster.
    pub(super) channel: Option<Vec<u8>>,
    pub(super) mailboxes: Arc<Mailboxes>,
}

/// The task behind a connection.
struct Actor {
    shared: Arc<Shared>,
    sockets: Arc<Sockets>,
    options: Arc<Options>,
    subscriber: Option<Subscriber>,
    /// Whether all that waits may be written now: whoever was ready has asked.
    write_all: bool,
    /// Whether the last answer was to a lone request: who asks next writes itself.
    was_alone: bool,
    replies: Vec<Value>,
    told: Vec<Told>,
    heard: Instant,
    tick: Pin<Box<Sleep>>,
    /// Why the last attempt to connect failed.
    trouble: Option<Error>,
}

enum Event {
    Asked,
    Heard,
    Tick,
    Closed,
}

impl Actor {
    /// Runs until all handles are gone and what they asked is done.
    async fn run(mut self, first: Option<Established>) {
        let mut next = match first {
            None => self.reconnect().await,
            first => first,
        };
        while let Some(established) = next {
            let Err(error) = self.serve(established).await else { return };
            tracing::debug!(%error, "a connection to redis broke");
            let cut = self.shared.lock().socket_broke(&error);
            tell(cut);
            self.trouble = Some(error);
            next = self.reconnect().await;
            if next.is_some() {
                tracing::debug!("a connection to redis was made again");
            }
        }
    }

    /// Uses a socket until nothing is left to do, or until it breaks.
    async fn serve(&mut self, established: Established) -> Result<()> {
        let Established { mut reader, writer, floor, server, early } = established;
        self.shared.set_floor(floor);
        self.trouble = None;
        self.heard = Instant::now();
        early.into_iter().for_each(|push| self.deliver(push));
        self.sockets.begin(&self.shared, writer, server);
        self.write_all = true;
        loop {
            match poll_fn(|cx| self.poll_event(&mut reader, cx)).await? {
                Event::Asked => {}
                Event::Heard => {
                    self.read(&mut reader)?;
                    if self.was_alone {
                        continue;
                    }
                }
                Event::Tick => {
                    self.check_limits()?;
                    continue;
                }
                Event::Closed => return Ok(()),
            }
            // Whoever is ready, or was just answered, asks before the next write.
            tokio::task::yield_now().await;
            self.write_all = true;
        }
    }

    fn poll_event(&mut self, reader: &mut Reader, cx: &mut Context<'_>) -> Poll<Result<Event>> {
        let mut pipeline = loop {
            self.shared.poll_write(self.write_all, cx).map_err(cut)?;
            let mut pipeline = self.shared.lock();
            // A caller may have left something to us just before this: nobody was asleep to be woken.
            if !std::mem::take(&mut pipeline.wanted) {
                break pipeline;
            }
        };
        self.write_all &= pipeline.waits();
        if pipeline.closed && pipeline.is_empty() {
            return Poll::Ready(Ok(Event::Closed));
        }
        let asked = pipeline.waits() && !self.write_all;
        // Once it ticks, it does until a tick finds nothing to do: else each lone request had to wake this task.
        pipeline.ticks |= !pipeline.is_empty() || self.mailboxes() > 0;
        let ticks = pipeline.ticks;
        pipeline.sleep(cx);
        drop(pipeline);
        if reader.poll_read(cx).map_err(cut)?.is_ready() {
            return Poll::Ready(Ok(Event::Heard));
        }
        if asked {
            return Poll::Ready(Ok(Event::Asked));
        }
        if ticks && self.tick.as_mut().poll(cx).is_ready() {
            self.restart_tick();
            return Poll::Ready(Ok(Event::Tick));
        }
        Poll::Pending
    }

    fn restart_tick(&mut self) {
        let span = (self.options.limit / 32).clamp(Duration::from_millis(2), Duration::from_millis(100));
        self.tick.as_mut().reset(Instant::now() + span);
    }

    fn mailboxes(&self) -> usize {
        self.subscriber.as_ref().map_or(0, |subscriber| subscriber.mailboxes.count())
    }

    fn read(&mut self, reader: &mut Reader) -> Result<()> {
        self.heard = Instant::now();
        loop {
            match reader.incoming.next() {
                Ok(None) => return self.complete(),
                Ok(Some(push @ Value::Push(_))) if !self.is_answer(&push) => {
                    // In the server's order.
                    self.complete()?;
                    self.deliver(push);
                }
                Ok(Some(reply)) => self.replies.push(reply),
                Err(nonsense) => {
                    // What came before it is sound, and must not be taken for answers on the next socket.
                    self.complete()?;
                    return Err(Error::new(ErrorKind::Internal, nonsense));
                }
            }
        }
    }

    /// A subscription that was asked for is answered by a message.
    fn is_answer(&self, push: &Value) -> bool {
        let Value::Push(items) = push else { return false };
        let [kind, channel, ..] = &items[..] else { return false };
        let is_answer = kind.text() == Some(b"ssubscribe");
        if is_answer {
            self.shared.lock().heard.extend(channel.text().map(<[u8]>::to_vec));
        }
        is_answer
    }

    fn deliver(&self, push: Value) {
        let (Some(subscriber), Value::Push(items)) = (&self.subscriber, push) else { return };
        let [kind, channel, payload] = &items[..] else { return };
        let payload = payload.text().unwrap_or_default();
        // Where replicas may not have heard of it, who is told that it got the key has to ask.
        let floor = if self.options.min_replicas > 0 { u64::MAX } else { self.shared.floor() };
        match kind.text() {
            Some(b"message") if channel.text() == subscriber.channel.as_deref() => {
                subscriber.mailboxes.deliver(payload, floor);
            }
            Some(b"smessage") => {
                if let Some(message) = self.of_this_reign(payload) {
                    subscriber.mailboxes.deliver(message, floor);
                }
            }
            // The slot has left this node, and with it those who wait there.
            Some(b"sunsubscribe") => {
                self.shared.lock().heard.remove(channel.text().unwrap_or_default());
                subscriber.mailboxes.ask_all();
            }
            _ => {}
        }
    }

    /// What a node of a cluster says itself. One that has become a replica passes on what its primary says to those who
    /// listen there: they may be here by two sockets, or may have been passed over.
    fn of_this_reign<'a>(&self, payload: &'a [u8]) -> Option<&'a [u8]> {
        let (reign, message) = payload.split_at_checked(17)?;
        let reign = u64::from_str_radix(std::str::from_utf8(&reign[..16]).ok()?, 16).ok()?;
        (self.shared.lock().reign == Some(reign)).then_some(message)
    }

    /// Gives the replies that were read to those who asked.
    fn complete(&mut self) -> Result<()> {
        let mut sound = Ok(());
        let mut pipeline = self.shared.lock();
        for reply in self.replies.drain(..) {
            if is_demoted(&reply) {
                // A new socket may lead to the one that took its place. From now on nothing is written on this one.
                let _ = pipeline.give_up(io::Error::other("the server is a replica now"));
            }
            match pipeline.complete(reply, self.heard) {
                Ok(told) => self.told.extend(told),
                Err(error) => sound = Err(error),
            }
        }
        self.was_alone = pipeline.is_empty() && self.told.len() < 2;
        drop(pipeline);
        tell(self.told.drain(..));
        sound
    }

    /// Tells those whose time is up; an error if the socket is to be given up.
    fn check_limits(&mut self) -> Result<()> {
        let now = Instant::now();
        let mut pipeline = self.shared.lock();
        let (late, socket) = pipeline.check_limits(now);
        pipeline.ticks = !pipeline.is_empty();
        let silent = !pipeline.flies() && self.mailboxes() > 0 && now.duration_since(self.heard) >= SILENCE;
        if socket.is_ok() && silent {
            let mut ping = Request::plain(command(&[b"PING"]), 1);
            // A check of the socket, and no question: a silent one is not waited for as long.
            ping.deadline = Some(now + self.options.limit / 4);
            // A socket that is full of requests is not silent for long.
            let _ = pipeline.take_in(ping);
        }
        drop(pipeline);
        tell(late);
        socket
    }

    /// Makes a new socket once one is needed; `None` when none will be any more.
    async fn reconnect(&mut self) -> Option<Established> {
        let mut pause = FIRST_PAUSE;
        // A dead path is given up early, and another tried; a distant server gets the time it takes.
        let mut within = self.options.limit;
        loop {
            if self.until_needed().await? {
                pause = FIRST_PAUSE;
            }
            match self.attempt(within).await {
                Ok(established) => {
                    // With a socket before this one messages may have been lost, and nothing is listened to any more: whoever
                    // asks from here on has to say so first.
                    let is_first = {
                        let mut pipeline = self.shared.lock();
                        pipeline.heard.clear();
                        pipeline.sockets == 0
                    };
                    if let Some(subscriber) = self.subscriber.as_ref().filter(|_| !is_first) {
                        subscriber.mailboxes.ask_all();
                    }
                    return Some(established);
                }
                Err(error) if error.kind() == ErrorKind::Unavailable => {
                    self.trouble = Some(error);
                    within = (within * 2).min(self.options.connect_limit);
                }
                // A wrong password does not become right by waiting.
                Err(error) => {
                    let refused = self.shared.lock().refuse_waiting(&error);
                    tell(refused);
                }
            }
            let over = Instant::now() + pause;
            while Instant::now() < over {
                tokio::select! {
                    () = tokio::time::sleep_until(over) => {}
                    () = self.meanwhile() => {}
                }
            }
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    /// Waits until somebody needs a socket: whether that took time. `None`: nobody will.
    async fn until_needed(&self) -> Option<bool> {
        let mut slept = false;
        poll_fn(|cx| {
            let mut pipeline = self.shared.lock();
            // With a socket gone, what flies is none.
            match pipeline.waits() || (!pipeline.closed && self.mailboxes() > 0) {
                true => Poll::Ready(Some(slept)),
                false if pipeline.closed => Poll::Ready(None),
                false => {
                    slept = true;
                    pipeline.ticks = false;
                    pipeline.sleep(cx);
                    Poll::Pending
                }
            }
        })
        .await
    }

    async fn attempt(&mut self, within: Duration) -> Result<Established> {
        let options = self.options.clone();
        let channel = self.subscriber.as_ref().and_then(|subscriber| subscriber.channel.clone());
        let mut connecting = std::pin::pin!(establish(&options, channel.as_deref(), within));
        loop {
            tokio::select! {
                biased;
                result = &mut connecting => return result,
                () = self.meanwhile() => {}
            }
        }
    }

    /// Tells those whose time is up, while there is no socket.
    async fn meanwhile(&mut self) {
        self.tick.as_mut().await;
        self.restart_tick();
        let late = self.shared.lock().expire_waiting(Instant::now(), self.trouble.as_ref());
        tell(late);
    }
}

impl Drop for Actor {
    fn drop(&mut self) {
        let left = self.shared.lock().end();
        drop(left);
    }
}

fn cut(error: io::Error) -> Error {
    let what = match error.kind() {
        io::ErrorKind::UnexpectedEof => "the server closed the connection".to_owned(),
        _ => format!("the connection broke: {error}"),
    };
    Error::new(ErrorKind::Unavailable, what).source_error(error)
}

/// What the connections of one client have in common: all lead to one server.
///
/// Where the server is asked for by a name, or by its sentinels, a new socket may lead to another one than those that are
/// open. Claims would go there then and renewals elsewhere.
#[derive(Default)]
pub(super) struct Sockets {
    known: Mutex<Known>,
    changes: AtomicU64,
}

#[derive(Default)]
struct Known {
    server: Option<Server>,
    connections: Vec<Arc<Shared>>,
}

impl Sockets {
    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How often they came to lead to another server. What was asked between two equal answers was asked of one.
    pub(super) fn changes(&self) -> u64 {
        self.changes.load(Ordering::SeqCst)
    }

    /// Begins a socket. Those that lead elsewhere are given up before.
    fn begin(&self, shared: &Arc<Shared>, writer: Writer, server: Server) {
        let (mut known, reign) = (self.lock(), server.reign);
        if !known.connections.iter().any(|other| Arc::ptr_eq(other, shared)) {
            known.connections.push(shared.clone());
        }
        let mut wakers = Vec::new();
        if known.server.as_ref() != Some(&server) {
            if known.server.replace(server).is_some() {
                self.changes.fetch_add(1, Ordering::SeqCst);
            }
            wakers = known.give_up("another connection found another server");
        }
        shared.lock().begin(writer, reign);
        drop(known);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// A server answered on an open socket. Where it is another one than at the beginning, a proxy has failed over behind the
    /// socket: all sockets are given up, and new ones raise the counter of tokens.
    pub(super) fn is_led_to(&self, run_id: &str) -> bool {
        let why = "another server answers behind the open connection";
        !self.give_up_if(|server| server.run_id != run_id, why)
    }

    /// A sentinel says which configuration counts. Sockets that were made by an older one are given up, also those to a
    /// server that still answers.
    pub(super) fn epoch_is(&self, epoch: u64) {
        self.give_up_if(|server| server.epoch < Some(epoch), "the sentinels name another primary");
    }

    fn give_up_if(&self, is_wrong: impl FnOnce(&Server) -> bool, why: &'static str) -> bool {
        let known = self.lock();
        let gives_up = known.server.as_ref().is_some_and(is_wrong);
        let wakers = if gives_up { known.give_up(why) } else { Vec::new() };
        drop(known);
        wakers.into_iter().for_each(Waker::wake);
        gives_up
    }
}

impl Known {
    fn give_up(&self, why: &'static str) -> Vec<Waker> {
        self.connections.iter().filter_map(|one| one.lock().give_up(io::Error::other(why))).collect()
    }
}
