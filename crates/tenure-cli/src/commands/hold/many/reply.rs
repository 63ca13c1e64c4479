//! The open requests, and the guarantee that each of them gets exactly one final event.

use std::collections::HashMap;
use std::sync::{Arc, MutexGuard};

use tenure::internals::unpoisoned::Mutex;
use tokio::sync::mpsc;

use super::event::{Event, Problem};
use super::fields::Id;
use super::output::Output;
use super::request::{JobResult, LeaseAction};

/// A message for the task of an open request. The channel closes when the input has ended.
pub(super) enum Command {
    Release { result: JobResult },
    Act(Box<(LeaseAction, Reply)>),
}

/// The channel is unbounded, but each action in it is an open request, and the task reads it continuously.
pub(super) type Commands = mpsc::UnboundedReceiver<Command>;

/// The open requests, by id.
pub(super) struct Table {
    open: Mutex<HashMap<Id, mpsc::UnboundedSender<Command>>>,
    output: Arc<Output>,
}

impl Table {
    pub(super) fn new(output: Arc<Output>) -> Table {
        Table { open: Mutex::default(), output }
    }

    fn requests(&self) -> MutexGuard<'_, HashMap<Id, mpsc::UnboundedSender<Command>>> {
        self.open.lock()
    }

    pub(super) fn len(&self) -> usize {
        self.requests().len()
    }

    pub(super) fn is_open(&self, id: &Id) -> bool {
        self.requests().contains_key(id)
    }

    /// Opens a request. Its id must be free.
    pub(super) fn open(self: &Arc<Self>, id: Id) -> (Reply, Commands) {
        let (sender, commands) = mpsc::unbounded_channel();
        self.requests().insert(id.clone(), sender);
        (Reply { id, table: self.clone(), state: State::Open }, commands)
    }

    /// Ends a request. An id that is not open needs no reply, because its final event has been written.
    pub(super) fn release(&self, id: &Id, result: JobResult) {
        self.send(id, Command::Release { result });
    }

    /// Passes a command to the task of a request, or drops it if there is none.
    pub(super) fn send(&self, id: &Id, command: Command) {
        // Dropping a command can drop a reply, which locks the table.
        let sender = self.requests().get(id).cloned();
        if let Some(sender) = sender {
            drop(sender.send(command));
        }
    }

    /// Tells all requests that the input has ended.
    pub(super) fn close(&self) {
        let senders = std::mem::take(&mut *self.requests());
        drop(senders);
    }
}

#[derive(Clone, Copy)]
enum State {
    Open,
    /// The request is about a lease, and is dropped if that lease ends first.
    AboutALease,
    Finished,
}

/// The right to write the events of one request. Dropping it frees the id.
pub(super) struct Reply {
    id: Id,
    table: Arc<Table>,
    state: State,
}

impl Reply {
    pub(super) fn about_a_lease(mut self) -> Reply {
        self.state = State::AboutALease;
        self
    }

    /// Writes an event that is not final.
    pub(super) fn send(&self, event: &Event<'_>) {
        self.table.output.send(Some(&self.id), event);
    }

    /// Writes the final event, and frees the id.
    pub(super) fn finish(mut self, event: &Event<'_>) {
        self.finish_but_keep_id(event);
    }

    /// Writes the final event. The task receives commands until the reply is dropped.
    pub(super) fn finish_but_keep_id(&mut self, event: &Event<'_>) {
        self.state = State::Finished;
        self.send(event);
    }

    pub(super) fn fail(self, problem: impl Into<Problem>) {
        self.finish(&Event::Failed(problem.into()));
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        let sender = self.table.requests().remove(&self.id);
        drop(sender);
        let problem = match self.state {
            State::Finished => return,
            State::AboutALease => Problem::new("lost", "the lease is not held"),
            State::Open => Problem::new("internal", "the request ended unexpectedly; please report this bug"),
        };
        self.send(&Event::Failed(problem));
    }
}

/// Waits until a request that holds no lease is ended, and returns its final event.
pub(super) async fn interruption(commands: &mut Commands) -> Event<'static> {
    match release(commands).await {
        Some(_) => Event::Cancelled,
        None => Event::Failed(Problem::closed()),
    }
}

/// Waits for the release of a request that holds no lease. Returns `None` if the input ends first.
pub(super) async fn release(commands: &mut Commands) -> Option<JobResult> {
    loop {
        match commands.recv().await? {
            Command::Release { result } => return Some(result),
            // The dropped reply reports that no lease is held.
            Command::Act(_) => {}
        }
    }
}
