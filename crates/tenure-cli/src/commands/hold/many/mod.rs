//! Protocol 2 of `tenure hold --many`, which `docs/reference/protocol.md` specifies.
//!
//! # Threads
//!
//! One thread reads requests ([`input`]), sends them to the store and writes events ([`output`]), so a request causes
//! no thread switch. That thread never blocks on a pipe. The library renews leases on another thread, and the
//! [watchdog](super::watchdog) stops programs on a third.
//!
//! # Invariants
//!
//! - Each request is one task, which owns a [`Reply`]. Finishing or dropping the reply writes the only final event.
//! - An id is free again when its final event is written. A lost lock keeps it while its holder has time to stop.
//! - A client that does not read delays neither renewal nor the signals to its program. Only `waiting` and `log` events
//!   are dropped. `renewed` and `leader` events wait for room, and then report the newest state.
//!
//! The mutexes of the table of requests and of the output are never held together.

mod acquire;
mod connector;
mod event;
mod fields;
mod grant;
mod input;
mod lease;
mod output;
mod query;
mod ready;
mod reply;
mod request;
mod store;

use std::pin::pin;
use std::sync::Arc;

use rustix::process::Signal;
use tokio::sync::mpsc;

use self::event::{Event, Outcome, Problem};
use self::fields::{Id, Line, Malformed};
use self::input::Input;
use self::output::Output;
use self::ready::Capabilities;
use self::reply::{Command, Reply, Table};
use self::request::{LeaseAction, Message, Operation};
use self::store::Store;
use super::lookups::Lookups;
use crate::args::engine_url::EngineArgs;
use crate::exit::{Exit, Failure};
use crate::output::streams::{self, Watched};
use crate::platform::parent_exited;
use crate::signals::Signals;

/// The version of the protocol.
pub(super) const PROTOCOL: u32 = 2;
/// How many requests may be open at the same time.
const MAX_REQUESTS: usize = 100_000;

/// The options of the command line that apply only to `--many`.
#[derive(Clone, Copy)]
pub(super) struct Settings {
    pub(super) test_store: bool,
    pub(super) exit_with_parent: bool,
}

/// What all requests share.
struct Server {
    store: Store,
    lookups: Lookups,
    table: Arc<Table>,
    output: Arc<Output>,
}

/// Serves requests until the input ends, then releases everything.
pub(super) async fn serve(engine: &EngineArgs, settings: Settings) -> Result<Exit, Failure> {
    let mut signals = Signals::catch()?;
    let output = Output::open()?;
    let store = if settings.test_store { Ok(Store::for_tests()) } else { Store::configured(engine) };
    let store = match store {
        Ok(store) => store,
        Err(Failure { exit, reason }) => {
            output.send(None, &Event::Fatal(Problem::invalid(reason.unwrap_or_default())));
            output.finish().await;
            return Ok(exit);
        }
    };
    output.forward_library_warnings();
    output.send(None, &Event::Ready(Capabilities::current()));
    let table = Arc::new(Table::new(output.clone()));
    let server = Arc::new(Server { store, lookups: Lookups::default(), table, output });

    // Each task holds a sender, so the channel closes when the last task has ended.
    let (running, mut all_ended) = mpsc::channel::<()>(1);
    // A task is cheaper to wake than the runtime's main future.
    let mut reader = tokio::spawn(server.clone().read_requests(Input::open()?, running));
    let output_closed = pin!(streams::closed(Watched::Output)?);
    let exit = tokio::select! {
        signal = keyboard_signal(&mut signals) => Exit::of_signal(signal.as_raw()),
        exit = output_closed => exit,
        () = parent_exited(), if settings.exit_with_parent => Exit::OK,
        read = &mut reader => if read.is_ok() { Exit::OK } else { Exit::Internal },
    };
    reader.abort();
    server.table.close();
    all_ended.recv().await;
    server.store.close().await;
    server.output.finish().await;
    Ok(exit)
}

/// Waits for a signal from the keyboard, and ignores all others. A service manager signals all processes of a service
/// together, and the locks must last until the program has exited.
async fn keyboard_signal(signals: &mut Signals) -> Signal {
    // Without a terminal, SIGINT and SIGQUIT also come from a service manager.
    let has_terminal = std::fs::File::open("/dev/tty").is_ok();
    loop {
        let signal = signals.next().await;
        if has_terminal && [Signal::INT, Signal::QUIT].contains(&signal) {
            return signal;
        }
    }
}

impl Server {
    async fn read_requests(self: Arc<Self>, mut input: Input, running: mpsc::Sender<()>) {
        while let Some(lines) = input.next_lines().await {
            for line in lines {
                match line.and_then(Line::message) {
                    Ok(Message::Close) => return,
                    Ok(Message::Release { id, result }) => self.table.release(&id, result),
                    Ok(Message::Request { id, client, operation }) => {
                        self.start(id, client, operation, &running);
                    }
                    Err(malformed) => self.reject(malformed),
                }
            }
            self.output.until_below_limit().await;
        }
    }

    fn reject(&self, Malformed { id, reason }: Malformed) {
        match id {
            Some(id) if !self.table.is_open(&id) => {
                self.output.send(Some(&id), &Event::Failed(Problem::invalid(reason)));
            }
            // This event is not final, because the id belongs to another request.
            id => self.output.send(id.as_ref(), &Event::Rejected(Problem::invalid(reason))),
        }
    }

    fn start(self: &Arc<Self>, id: Id, client: u32, operation: Operation, running: &mpsc::Sender<()>) {
        if self.table.is_open(&id) {
            let reason = "this id belongs to a request that is still open; use a new id for each request";
            return self.reject(Malformed { id: Some(id), reason: reason.to_owned() });
        }
        // Requests about a lease stay possible at the limit, because a holder must be able to check its lease.
        if self.table.len() >= MAX_REQUESTS && !matches!(operation, Operation::Lease { .. }) {
            let message = format!("at most {MAX_REQUESTS} requests can be open at the same time");
            return self.output.send(Some(&id), &Event::Failed(Problem::new("full", message)));
        }
        let (reply, commands) = self.table.open(id);
        let server = self.clone();
        let running = running.clone();
        match operation {
            Operation::Lease { lease, action } => self.forward(&lease, action, reply),
            Operation::ValidateSchedule(key, fields) => match acquire::validate_schedule(&key, &fields) {
                Ok(()) => reply.finish(&Event::Done(Outcome::Nothing {})),
                Err(problem) => reply.fail(problem),
            },
            Operation::Acquire(request) => {
                tokio::spawn(async move {
                    acquire::serve(&server, client, &request, reply, commands).await;
                    drop(running);
                });
            }
            Operation::Query(query) => {
                tokio::spawn(async move {
                    query::serve(&server, client, query, reply, commands).await;
                    drop(running);
                });
            }
        }
    }

    /// Passes a request to the task that holds its lease. If there is none, the dropped reply reports that.
    fn forward(&self, lease: &Id, action: LeaseAction, reply: Reply) {
        self.table.send(lease, Command::Act(Box::new((action, reply.about_a_lease()))));
    }
}
