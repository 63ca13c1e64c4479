//! Multiplexes all watches of a client on one gRPC stream.
//!
//! A watch always starts at the current revision. etcd serves a watch that starts at an older revision from a loop that
//! runs only ten times a second. A caller that must not miss an event therefore creates its watch first, and reads the
//! current state after the watch has been confirmed.
//!
//! The server assigns the watch ids, and confirms watches in the order of the requests. Ids that the client chose could
//! collide with those of other clients behind the same proxy.
//!
//! # Threads and cancellation
//!
//! One task on the request runtime owns the stream, and receives commands through a channel, so there are no locks. It
//! opens the stream when a watch is requested. When the stream fails, all its watches end, and their callers must read
//! the current state and watch again. Dropping a [`Watch`], or the future that creates it, cancels the watch.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::client::proto::{
    KeyValue, NO_DELETE, NO_PUT, WatchCancel, WatchCreate, WatchRequest, WatchResponse,
};
use super::client::{Connection, Stream};
use crate::base::error::Error;

/// The stream is abandoned if the server does not confirm a watch within this time.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether `event` is about the entry with this name and create revision. Names are reused, and a lagging member may
/// still report events of an earlier entry with the same name.
pub(super) fn concerns(event: &KeyValue, name: &[u8], create_revision: i64) -> bool {
    event.mod_revision > create_revision && event.key == name
}

/// A handle for creating watches. The task that owns the stream ends when the last clone is dropped.
#[derive(Clone)]
pub(super) struct Watches(mpsc::UnboundedSender<Command>);

enum Command {
    Create(WatchCreate, EventSender),
    /// Cancels the watches that have been dropped.
    CancelDropped,
    /// Abandons an unresponsive stream. The next watch opens a new one.
    AbandonStream,
}

/// Sends an empty list when the watch is confirmed, and then its events.
type EventSender = mpsc::UnboundedSender<Vec<KeyValue>>;

impl Watches {
    pub(super) fn new(connection: &Arc<Connection>, runtime: &tokio::runtime::Handle) -> Watches {
        let (commands, receiver) = mpsc::unbounded_channel();
        runtime.spawn(run(connection.clone(), receiver));
        Watches(commands)
    }

    /// Watches for deletions in a range, or of `key` alone if `range_end` is empty. Returns `None` if the stream
    /// failed.
    pub(super) async fn deletions(&self, key: &[u8], range_end: Vec<u8>) -> Option<Watch> {
        self.create(NO_PUT, key, range_end).await
    }

    /// Watches for writes to existing keys in a range. Returns `None` if the stream failed.
    pub(super) async fn updates(&self, key: &[u8], range_end: Vec<u8>) -> Option<Watch> {
        self.create(NO_DELETE, key, range_end).await
    }

    async fn create(&self, filter: i32, key: &[u8], range_end: Vec<u8>) -> Option<Watch> {
        let (sender, events) = mpsc::unbounded_channel();
        let create = WatchCreate { key: key.to_vec(), range_end, filters: vec![filter] };
        // The `Watch` exists before the request is sent, so its destructor runs even if this future is dropped.
        let mut watch = Watch { watches: self.clone(), events };
        self.0.send(Command::Create(create, sender)).ok()?;
        let Ok(confirmed) = timeout(CONFIRM_TIMEOUT, watch.next_events()).await else {
            let _ = self.0.send(Command::AbandonStream);
            return None;
        };
        confirmed.map(|_| watch)
    }
}

/// A watch that the server has confirmed. Dropping it cancels the watch.
pub(super) struct Watch {
    watches: Watches,
    events: mpsc::UnboundedReceiver<Vec<KeyValue>>,
}

impl Watch {
    /// Waits for the next events. Returns `None` if the watch has ended, in which case events may have been missed.
    pub(super) async fn next_events(&mut self) -> Option<Vec<KeyValue>> {
        self.events.recv().await
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.events.close();
        // If the task has ended, so has the watch.
        let _ = self.watches.0.send(Command::CancelDropped);
    }
}

/// Opens a stream for the first watch, and again for the first watch after each failure.
async fn run(connection: Arc<Connection>, mut commands: mpsc::UnboundedReceiver<Command>) {
    while let Some(command) = commands.recv().await {
        let Command::Create(create, sender) = command else { continue };
        match connection.open_stream(&WatchRequest { create: Some(create), cancel: None }).await {
            Ok(stream) => match serve(stream, sender, &mut commands).await {
                Ok(StreamEnd::ClientClosed) => {}
                Ok(StreamEnd::WatchRejected) => {
                    tracing::debug!("etcd rejected a watch");
                    connection.forget_login();
                }
                Err(what) => tracing::debug!(what, "the etcd watch stream failed"),
            },
            Err(failure) => {
                tracing::debug!(error = %Error::from(failure), "failed to open an etcd watch stream");
            }
        }
    }
}

/// Why the client closed a stream that had not failed.
enum StreamEnd {
    ClientClosed,
    /// The auth token may have expired, although the server does not say so. A stream keeps the token that it was
    /// opened with, so a new login requires a new stream.
    WatchRejected,
}

/// Serves a stream until it ends. Returning drops the senders of all its watches, which wakes their callers.
async fn serve(
    mut stream: Stream,
    first: EventSender,
    commands: &mut mpsc::UnboundedReceiver<Command>,
) -> Result<StreamEnd, String> {
    let mut unconfirmed = VecDeque::from([first]);
    let mut confirmed = HashMap::<i64, EventSender>::new();
    let cancel = |id| WatchRequest { create: None, cancel: Some(WatchCancel { id }) };
    loop {
        tokio::select! {
            command = commands.recv() => match command {
                None => return Ok(StreamEnd::ClientClosed),
                Some(Command::AbandonStream) => return Err("the server did not confirm a watch in time".to_owned()),
                Some(Command::Create(create, sender)) => {
                    unconfirmed.push_back(sender);
                    stream.send(&WatchRequest { create: Some(create), cancel: None })?;
                }
                Some(Command::CancelDropped) => {
                    for (id, _) in confirmed.extract_if(|_, sender| sender.is_closed()) {
                        stream.send(&cancel(id))?;
                    }
                }
            },
            response = stream.next() => {
                let response = response.map_err(|failure| Error::from(failure).to_string())?;
                let response = response.ok_or("the server ended the call")?;
                let response = WatchResponse::decode(response).map_err(|error| error.to_string())?;
                if response.created {
                    let sender = unconfirmed.pop_front();
                    let sender = sender.ok_or("the server confirmed a watch that was not requested")?;
                    if response.canceled {
                        return Ok(StreamEnd::WatchRejected);
                    }
                    if sender.send(Vec::new()).is_ok() {
                        confirmed.insert(response.id, sender);
                    } else {
                        // The watch was dropped before it was confirmed.
                        stream.send(&cancel(response.id))?;
                    }
                }
                if response.canceled {
                    // If the server cancelled the watch on its own, dropping the sender tells the caller.
                    confirmed.remove(&response.id);
                } else if let Some(sender) = confirmed.get(&response.id) {
                    deliver(sender, response);
                }
            }
        }
    }
}

/// Forwards updates and deletions. The creation of an entry is not a notification, so it is dropped.
fn deliver(sender: &EventSender, response: WatchResponse) {
    let follows_creation = |event: &KeyValue| event.create_revision < event.mod_revision;
    let events: Vec<_> =
        response.events.into_iter().filter_map(|event| event.kv).filter(follows_creation).collect();
    if !events.is_empty() {
        let _ = sender.send(events);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_event_does_not_concern_a_newer_entry_with_the_same_name() {
        let event = KeyValue { key: b"k/5".to_vec(), mod_revision: 7, ..KeyValue::default() };
        assert!(concerns(&event, b"k/5", 6));
        assert!(!concerns(&event, b"k/5", 8), "the entry was deleted and created again after the event");
        assert!(!concerns(&event, b"k/6", 6));
    }
}
