//! Watches for entries that are deleted or notified, all on one stream per client; and how a waiter learns of its turn.
//!
//! A watch begins *now*. One that began at an older revision would be served by a loop of the server that runs ten times a
//! second. So a caller that needs earlier events has to read after the watch was confirmed.
//!
//! The server numbers the watches, and confirms them in the order of the requests. Numbers of our own would collide with those of
//! other clients behind a proxy.
//!
//! A waiter near the head watches all deletions, and so knows its turn without a read. That would be too many events in a long
//! queue: a waiter farther back first waits for the deletion of an entry some positions ahead.
//!
//! A release notifies the next entry by writing to it, in the transaction that deletes its own. The next entry's client receives
//! that through one watch for all its entries of a key, which is kept as long as it is used. A watch for each wait would come too
//! late where holds are short: if something is written at the moment a watch begins, the server serves it only ten times a
//! second.
//!
//! Only a holder that releases writes a notification that lists successors, so its receiver holds the key. Any other notification
//! is a hint: the receiver reads the queue, and learns the holder and its own successors. A waiter that is not notified, because
//! its predecessor died or is a program in Go, finds its turn by itself.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::client::{Connection, Failure, Responses, framed};
use super::leases::{Own, start_of};
use super::messages::{
    self, KeyValue, NO_DELETE, NO_PUT, RangeRequest, WatchCancel, WatchCreate, WatchRequest, WatchResponse,
};
use super::names::{self, Entry, Queue, end_of};
use super::{LOOK, Store};
use crate::engine::Mode;
use crate::engine::admission;
use crate::engine::ordered::Position;
use crate::error::Error;
use crate::key::Owner;
use crate::time::pushed_term;

/// How long to wait after the connection to the server broke.
const PAUSE: std::ops::Range<Duration> = Duration::from_millis(20)..Duration::from_millis(200);
/// How long a waiter relies on a notification, per entry ahead of it: one of their owners may be dead.
const NOTIFICATION_WAIT: Duration = Duration::from_millis(250);
/// How long a waiter far back in the queue does nothing, per entry ahead of it.
const FAR: Duration = Duration::from_millis(2);
/// A waiter with fewer waiters ahead is near the head.
const NEAR: usize = 8;

/// The stream is given up if a watch is not confirmed within this time.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ChangeKind {
    /// Names that are deleted.
    Gone,
    /// Names that are written again.
    Notified,
}

/// The name of an entry that changed, and the revision of the change.
#[derive(Debug)]
pub(super) struct Change {
    pub(super) name: Vec<u8>,
    pub(super) at: i64,
    /// What was written.
    pub(super) value: Vec<u8>,
}

impl Change {
    /// Whether the change concerns the entry with this name and create revision. A member that lags also reports changes of an
    /// earlier entry.
    pub(super) fn is(&self, name: &[u8], created: i64) -> bool {
        self.at > created && self.name == name
    }
}

/// Creates watches. Dropping it ends the stream.
pub(super) struct Watches {
    commands: mpsc::UnboundedSender<Command>,
    last: AtomicI64,
}

enum Command {
    Watch {
        create: WatchCreate,
        watcher: Watcher,
    },
    /// By our own number.
    End(i64),
    /// The stream is silent: another connection may do better.
    GiveUp,
}

struct Watcher {
    /// Our own number.
    own: i64,
    confirmed: Option<oneshot::Sender<()>>,
    kind: ChangeKind,
    sender: mpsc::UnboundedSender<Vec<Change>>,
}

/// A confirmed watch. Dropping it cancels it.
pub(super) struct Watch {
    id: i64,
    commands: mpsc::UnboundedSender<Command>,
    changes: mpsc::UnboundedReceiver<Vec<Change>>,
}

impl Watches {
    pub(super) fn new(connection: &Arc<Connection>, runtime: &tokio::runtime::Handle) -> Watches {
        let (commands, receiver) = mpsc::unbounded_channel();
        runtime.spawn(run(connection.clone(), receiver));
        Watches { commands, last: AtomicI64::new(0) }
    }

    /// Watches a name, or a range of them, from now on. `None`: the connection broke; look, and watch again.
    async fn watch(&self, kind: ChangeKind, key: Vec<u8>, range_end: Vec<u8>) -> Option<Watch> {
        let id = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        let (confirmed, is_confirmed) = oneshot::channel();
        let (sender, changes) = mpsc::unbounded_channel();
        let not = if kind == ChangeKind::Gone { NO_PUT } else { NO_DELETE };
        let create = WatchCreate { key, range_end, filters: vec![not] };
        let watcher = Watcher { own: id, confirmed: Some(confirmed), kind, sender };
        // Made before the request is sent, so that the watch is cancelled in any case.
        let watch = Watch { id, commands: self.commands.clone(), changes };
        self.commands.send(Command::Watch { create, watcher }).ok()?;
        match timeout(CONFIRMED_WITHIN, is_confirmed).await {
            Ok(confirmed) => confirmed.ok().map(|()| watch),
            Err(_) => {
                let _ = self.commands.send(Command::GiveUp);
                None
            }
        }
    }
}

impl Watch {
    /// The next changes; `None`: the connection broke.
    pub(super) async fn next(&mut self) -> Option<Vec<Change>> {
        self.changes.recv().await
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        // If the task is gone, the watch has ended.
        let _ = self.commands.send(Command::End(self.id));
    }
}

/// Opens the stream for the first watch, and again after it broke.
async fn run(connection: Arc<Connection>, mut commands: mpsc::UnboundedReceiver<Command>) {
    while let Some(command) = commands.recv().await {
        let Command::Watch { create, watcher } = command else { continue };
        let mut watchers = Watchers { unconfirmed: VecDeque::from([Some(watcher)]), known: HashMap::new() };
        let first = WatchRequest { create: Some(create), cancel: None };
        match connection.open(&first).await {
            Ok(stream) => {
                let ended = serve(stream.requests, stream.responses, &mut commands, &mut watchers).await;
                if let Err(what) = ended {
                    tracing::debug!(what, "watches on etcd broke off");
                    if what == REFUSED {
                        connection.forget_login();
                    }
                }
            }
            Err(failure) => {
                tracing::debug!(error = %Error::from(failure), "etcd cannot be watched");
            }
        }
        // Dropping the watchers closes their channels, which tells the watching tasks.
    }
}

/// The login may have expired, which the server does not say. One login counts for the whole stream.
const REFUSED: &str = "the server refused a watch";

/// The watchers of a stream.
struct Watchers {
    /// Not confirmed yet, in order; `None` for a watch that was dropped.
    unconfirmed: VecDeque<Option<Watcher>>,
    /// By the server's numbers.
    known: HashMap<i64, Watcher>,
}

async fn serve(
    mut requests: h2::SendStream<Bytes>,
    mut responses: Responses,
    commands: &mut mpsc::UnboundedReceiver<Command>,
    watchers: &mut Watchers,
) -> Result<(), String> {
    loop {
        let action = tokio::select! {
            command = commands.recv() => match command {
                None => return Ok(()),
                Some(Command::GiveUp) => return Err("the server does not answer".to_owned()),
                Some(Command::Watch { create, watcher }) => {
                    watchers.unconfirmed.push_back(Some(watcher));
                    Some(WatchRequest { create: Some(create), cancel: None })
                }
                Some(Command::End(own)) => watchers.end(own).map(|id| WatchRequest { create: None, cancel: Some(WatchCancel { id }) }),
            },
            response = responses.next() => {
                let response = response.map_err(|failure| Error::from(failure).to_string())?;
                let response = response.ok_or("the server ended the call")?;
                let unwanted = watchers.receive(WatchResponse::decode(response).map_err(|error| error.to_string())?)?;
                unwanted.map(|id| WatchRequest { create: None, cancel: Some(WatchCancel { id }) })
            }
        };
        if let Some(action) = action {
            let sent = requests.send_data(framed(&action), false);
            sent.map_err(|error| error.to_string())?;
        }
    }
}

impl Watchers {
    /// Forgets a dropped watch. Returns the server's number, if there is one to cancel.
    fn end(&mut self, own: i64) -> Option<i64> {
        let is_it = |watcher: &Watcher| watcher.own == own;
        if let Some(unconfirmed) =
            self.unconfirmed.iter_mut().find(|unconfirmed| unconfirmed.as_ref().is_some_and(is_it))
        {
            *unconfirmed = None;
            return None;
        }
        let id = self.known.iter().find(|(_, watcher)| is_it(watcher)).map(|(id, _)| *id)?;
        self.known.remove(&id);
        Some(id)
    }

    /// Handles a response. Returns the number of a watch that was just created, but dropped before.
    fn receive(&mut self, response: WatchResponse) -> Result<Option<i64>, String> {
        if response.created {
            let unconfirmed =
                self.unconfirmed.pop_front().ok_or("the server confirmed a watch that was not requested")?;
            if response.canceled {
                return Err(REFUSED.to_owned());
            }
            let Some(mut watcher) = unconfirmed else { return Ok(Some(response.id)) };
            let _ = watcher.confirmed.take().map(|confirmed| confirmed.send(()));
            self.known.insert(response.id, watcher);
        }
        if response.canceled {
            // Cancelled by us, or because the watch cannot go on: then its watcher ends.
            self.known.remove(&response.id);
            return Ok(None);
        }
        if let Some(watcher) = self.known.get(&response.id) {
            watcher.deliver(response);
        }
        Ok(None)
    }
}

impl Watcher {
    fn deliver(&self, response: WatchResponse) {
        // Creating an entry is no notification.
        let counts =
            |entry: &KeyValue| self.kind == ChangeKind::Gone || entry.create_revision < entry.mod_revision;
        let entries = response.events.into_iter().filter_map(|event| event.kv).filter(counts);
        let change = |entry: KeyValue| Change { name: entry.key, at: entry.mod_revision, value: entry.value };
        let changes: Vec<Change> = entries.map(change).collect();
        if !changes.is_empty() {
            let _ = self.sender.send(changes);
        }
    }
}

/// The most keys that have a listener.
const MOST_LISTENERS: usize = 1024;
/// How long an unused listener is kept.
const IDLE: Duration = Duration::from_secs(5);

impl Store {
    /// Starts the task that hands the key to a waiter when its turn comes. `before`: the older entries. `is_notified`: they will
    /// notify it, so it watches only if that takes long.
    pub(super) fn follow(&self, (owner, mode): (Owner, Mode), before: &[Entry], is_notified: bool) {
        self.owned.follow(owner, || {
            let before = before.to_vec();
            let waiting = wait(self.me.clone(), self.watches.clone(), owner, mode, before, is_notified);
            self.background.requests().spawn(waiting).abort_handle()
        });
    }

    /// The entries ahead of one of ours; `None` if ours is gone.
    async fn before(&self, own: &Own) -> Result<Option<Vec<Entry>>, Failure> {
        let range = RangeRequest { newest: own.created, ..messages::directory(&self.directory(&own.key)) };
        let queue = self.queue(&own.key, range).await?;
        Ok(queue.find(&own.name).map(|at| queue.order.before(Some(at)).to_vec()))
    }

    /// Notifies an owner that it holds the key, for a short term: it may be dead, and renews the hold if it is not.
    fn hand_over(&self, owner: Owner) {
        let now = self.background.now();
        let held = self.owned.change(owner, |own| {
            if std::mem::replace(&mut own.holds, true) {
                return None;
            }
            let term = pushed_term(own.term);
            own.until = now + term;
            // The owner counts the term from its last request that was answered *not yet*, which began before `sent`.
            Some((own.clone(), own.proved().since(own.sent).min(term)))
        });
        let Some((Own { key, created, .. }, term)) = held.flatten() else { return };
        if let Some(mailboxes) = self.mailboxes.get() {
            let message = format!("g1:{owner}:{created}:{}:{}{key}", term.as_millis(), self.prefix);
            mailboxes.deliver(message.as_bytes(), 0);
        }
    }

    /// Starts a listener for the notifications of entries that are named like this one.
    pub(super) fn listen(&self, name: &[u8]) {
        let start = start_of(name).to_vec();
        let listener = {
            let mut listeners = self.listeners.lock();
            if listeners.contains_key(&start) || listeners.len() >= MOST_LISTENERS {
                return;
            }
            listeners.entry(start.clone()).or_default().clone()
        };
        let (store, watches) = (self.me.clone(), self.watches.clone());
        self.background.requests().spawn(async move {
            if let Some(mut watch) = watches.watch(ChangeKind::Notified, start.clone(), end_of(&start)).await
            {
                listener.open.store(true, Ordering::Release);
                loop {
                    let changes = match timeout(IDLE, watch.next()).await {
                        Ok(Some(changes)) => changes,
                        Err(_) if listener.used.swap(false, Ordering::Relaxed) => continue,
                        Ok(None) | Err(_) => break,
                    };
                    let Some(store) = store.upgrade() else { return };
                    changes.iter().for_each(|change| store.notified(change));
                }
            }
            // Waiters that rely on this listener find their turn by themselves.
            if let Some(store) = store.upgrade() {
                store.listeners.lock().remove(&start);
            }
        });
    }

    /// An entry of ours was notified: it holds the key, or reads whether it does.
    fn notified(&self, change: &Change) {
        let Some(owner) = self.owned.owner_of(&change.name) else { return };
        let is_in = self.owned.change(owner, |own| {
            // The reply to its claim may still be in flight, and an old notification may be for an earlier entry of this name.
            let is_it = own.created > 0 && change.is(&own.name, own.created);
            let after = names::successors(&own.name, &own.header, &change.value).filter(|_| is_it);
            after.map(|after| own.after = after).is_some()
        });
        if is_in == Some(true) {
            return self.hand_over(owner);
        }
        let Some(store) = self.me.upgrade() else { return };
        self.background.requests().spawn(async move {
            let Some(own) = store.owned.get(owner).filter(|own| !own.holds) else { return };
            let head = messages::oldest(LOOK, &store.directory(&own.key));
            // Older entries never come back, so a stale read can only show the grant too late, unless it shows an earlier entry
            // of this name. A linearizable read waits for the disk that the next change is being written to, so it is sent only
            // if it must be.
            for local in [true, false] {
                let head = RangeRequest { local, ..head.clone() };
                let Ok(queue) = store.queue(&own.key, head).await else { return };
                let is_it = !local || queue.created(&own.name) == Some(own.created);
                match queue.position(&own.name) {
                    Position::In if is_it => return store.enters(owner, &queue),
                    // The predecessor gave up: no entry is left that would notify this one.
                    Position::Waits(_) if !local => {
                        store.owned.stop_following(owner);
                        store.follow((owner, own.mode), queue.before(&own.name), false);
                    }
                    _ => {}
                }
            }
        });
    }

    /// A read showed that an entry of ours holds the key, and which waiters follow it.
    fn enters(&self, owner: Owner, queue: &Queue) {
        let known = self.owned.change(owner, |own| {
            own.created = queue.created(&own.name).unwrap_or(own.created);
            own.after = queue.order.waiters().iter().take_while(|next| next.notifies()).cloned().collect();
        });
        if known.is_some() {
            self.hand_over(owner);
        }
    }
}

/// How a while of watching ended.
enum Watched {
    /// The entry is admitted.
    In,
    /// The entry itself was deleted.
    Gone,
    /// The connection to the server broke, or the entry is far from the head: watch again.
    Again,
}

async fn wait(
    store: Weak<Store>,
    watches: Arc<Watches>,
    owner: Owner,
    mode: Mode,
    mut before: Vec<Entry>,
    is_notified: bool,
) {
    let ahead = u32::try_from(before.len()).unwrap_or(u32::MAX);
    if is_notified {
        tokio::time::sleep(NOTIFICATION_WAIT * ahead).await;
    } else if before.len() > near(mode) {
        // Many waiters that far back give up before it would matter.
        tokio::time::sleep(FAR * ahead).await;
    }
    loop {
        let own = store.upgrade().and_then(|store| store.owned.get(owner)).filter(|own| !own.holds);
        let Some(own) = own else { return };
        if let Some(at) = before.len().checked_sub(near(own.mode)) {
            let far = &before[at];
            // The read follows the confirmation of the watch, so no deletion is missed.
            match watches.watch(ChangeKind::Gone, far.name.clone(), Vec::new()).await {
                Some(mut watch) if is_there(&store, far).await => drop(watch.next().await),
                Some(_) => {}
                None => pause(&store).await,
            }
        }
        let directory = own.name.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1);
        let watch = watches
            .watch(ChangeKind::Gone, own.name[..directory].to_vec(), end_of(&own.name[..directory]))
            .await;
        let Some(now) = store.upgrade() else { return };
        let looked = now.before(&own).await;
        drop(now);
        let ended = match (watch, looked) {
            (_, Ok(None)) => Watched::Gone,
            (Some(watch), Ok(Some(now))) => {
                before = now;
                room(watch, &mut before, &own).await
            }
            _ => {
                pause(&store).await;
                Watched::Again
            }
        };
        let Some(store) = store.upgrade() else { return };
        match ended {
            Watched::In => return store.hand_over(owner),
            Watched::Gone => return store.doubt(owner),
            Watched::Again => {}
        }
    }
}

/// With so many entries ahead a waiter is far from the head: at least one of them has to go before there can be room.
fn near(mode: Mode) -> usize {
    match mode {
        Mode::Exclusive => NEAR,
        // The holders of permits are ahead of it, too.
        Mode::Permits { of, .. } => NEAR + of as usize,
        // A reader enters beside any number of others.
        Mode::Shared => usize::MAX,
    }
}

async fn is_there(store: &Weak<Store>, entry: &Entry) -> bool {
    let Some(by) = store.upgrade().map(|store| store.requests.clone()) else { return false };
    let found = by.send(&messages::name(&entry.name)).await;
    // The entry may have been deleted, and created again behind ours.
    found.is_ok_and(|found| found.kvs.first().is_some_and(|found| found.create_revision == entry.created))
}

/// Jitter after the connection broke, so that the waiters do not all retry at once.
async fn pause(store: &Weak<Store>) {
    if let Some(pause) = store.upgrade().map(|store| store.background.jitter(PAUSE)) {
        tokio::time::sleep(pause).await;
    }
}

/// Waits until an entry fits beside those ahead of it, which only ever become fewer.
async fn room(mut watch: Watch, before: &mut Vec<Entry>, own: &Own) -> Watched {
    while !admission::fits(before.iter().map(|entry| entry.mode), own.mode) {
        // The queue was longer than was known.
        if before.len() > near(own.mode).saturating_mul(2) {
            return Watched::Again;
        }
        let Some(gone) = watch.next().await else { return Watched::Again };
        if gone.iter().any(|gone| gone.is(&own.name, own.created)) {
            return Watched::Gone;
        }
        before.retain(|entry| !gone.iter().any(|gone| gone.is(&entry.name, entry.created)));
    }
    Watched::In
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_news_are_not_about_a_new_entry() {
        let change = Change { name: b"k/5".to_vec(), at: 7, value: Vec::new() };
        assert!(change.is(b"k/5", 6));
        assert!(!change.is(b"k/5", 8), "it left, and came again since");
        assert!(!change.is(b"k/6", 6));
    }

    #[test]
    fn entries_of_one_client_and_key_begin_alike() {
        assert_eq!(start_of(b"app:a.b/c/694d.00ab.x.19af.12@host.example"), b"app:a.b/c/694d.");
    }
}
