//! Being told that names are gone, or called: one call that goes on, with all watches of this client on it; and on these,
//! waiting for one's turn.
//!
//! A watch begins *now*. One that began at an older revision would be served by a loop of the server that runs ten
//! times a second. So whoever wants to know what happened before has to look after the watch was confirmed.
//!
//! The server gives each watch its number, and confirms them in the order in which they were asked for. Numbers of our own would collide
//! with those of others behind a proxy.
//!
//! Whoever waits near the head hears of all who leave, and so knows its turn without asking. That would be too much to
//! hear for all in a long queue: who is farther back waits first until one goes who is some places ahead.
//!
//! Whoever leaves writes to the entry that comes next, in the transaction in which it deletes its own. Its client hears
//! of that by one watch for all its entries of a key, which is kept as long as it is used.
//! A watch for each wait would come too late where holds are short: the server looks after a new one ten times a
//! second only, if something is written at the moment it begins.
//!
//! A call that says who comes after the called one is written by a holder as it leaves, and by nobody else: whoever hears it
//! is in. Any other call is a hint: who is called looks who is in, and finds out by that who comes next. Whoever is not
//! called, as the one before it died or is a program in Go, finds its turn by itself.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::client::{Answers, Connection, Failure, framed};
use super::leases::{Own, start_of};
use super::messages::{
    self, KeyValue, NO_DELETE, NO_PUT, RangeRequest, WatchCancel, WatchCreate, WatchRequest, WatchResponse,
    Wish,
};
use super::names::{self, Entry, Queue, end_of};
use super::{LOOK, Store};
use crate::engine::Mode;
use crate::engine::admission;
use crate::engine::ordered::Place;
use crate::error::Error;
use crate::key::Owner;
use crate::time::pushed_term;

/// How long to wait after the connection to the server broke.
const PAUSE: std::ops::Range<Duration> = Duration::from_millis(20)..Duration::from_millis(200);
/// For how long one who should be called relies on that, for each who is before it: one of them may be dead.
const UNCALLED: Duration = Duration::from_millis(250);
/// For how long one who is far back in the queue does nothing, for each who is before it.
const FAR: Duration = Duration::from_millis(2);
/// How many who wait are before one who is near the head.
const NEAR: usize = 8;

/// After so long a silence a call is given up.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(2);

/// What one watches for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum News {
    /// Names that are deleted.
    Gone,
    /// Names that are written again.
    Called,
}

/// A name that it happened to, and the revision at which it did.
#[derive(Debug)]
pub(super) struct Told {
    pub(super) name: Vec<u8>,
    pub(super) at: i64,
    /// What was written.
    pub(super) value: Vec<u8>,
}

impl Told {
    /// Whether it is about the entry with this name that was created at a revision. A member that is behind tells
    /// of what happened to an earlier one, too.
    pub(super) fn is(&self, name: &[u8], created: i64) -> bool {
        self.at > created && self.name == name
    }
}

/// Where watches are asked for. The call ends with this.
pub(super) struct Watches {
    wishes: mpsc::UnboundedSender<Order>,
    last: AtomicI64,
}

enum Order {
    Watch {
        create: WatchCreate,
        watcher: Watcher,
    },
    /// By our own number.
    End(i64),
    /// Nothing is heard on the call: another connection may do better.
    GiveUp,
}

struct Watcher {
    /// Our own number.
    own: i64,
    confirmed: Option<oneshot::Sender<()>>,
    news: News,
    tells: mpsc::UnboundedSender<Vec<Told>>,
}

/// A watch that was confirmed. Dropped, it is cancelled.
pub(super) struct Watch {
    id: i64,
    wishes: mpsc::UnboundedSender<Order>,
    told: mpsc::UnboundedReceiver<Vec<Told>>,
}

impl Watches {
    pub(super) fn new(connection: &Arc<Connection>, runtime: &tokio::runtime::Handle) -> Watches {
        let (wishes, ordered) = mpsc::unbounded_channel();
        runtime.spawn(carry(connection.clone(), ordered));
        Watches { wishes, last: AtomicI64::new(0) }
    }

    /// Watches a name, or a range of them, from now on. `None`: the connection broke; look, and watch again.
    async fn watch(&self, news: News, key: Vec<u8>, range_end: Vec<u8>) -> Option<Watch> {
        let id = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        let (confirmed, is_confirmed) = oneshot::channel();
        let (tells, told) = mpsc::unbounded_channel();
        let not = if news == News::Gone { NO_PUT } else { NO_DELETE };
        let create = WatchCreate { key, range_end, filters: vec![not] };
        let watcher = Watcher { own: id, confirmed: Some(confirmed), news, tells };
        // Made before it is asked for, so that it is cancelled in any case.
        let watch = Watch { id, wishes: self.wishes.clone(), told };
        self.wishes.send(Order::Watch { create, watcher }).ok()?;
        match timeout(CONFIRMED_WITHIN, is_confirmed).await {
            Ok(confirmed) => confirmed.ok().map(|()| watch),
            Err(_) => {
                let _ = self.wishes.send(Order::GiveUp);
                None
            }
        }
    }
}

impl Watch {
    /// What it happened to next; `None`: the connection broke.
    pub(super) async fn next(&mut self) -> Option<Vec<Told>> {
        self.told.recv().await
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        // If nobody listens, it has ended.
        let _ = self.wishes.send(Order::End(self.id));
    }
}

/// Opens the call when the first watch is wanted, and anew after it broke.
async fn carry(connection: Arc<Connection>, mut orders: mpsc::UnboundedReceiver<Order>) {
    while let Some(order) = orders.recv().await {
        let Order::Watch { create, watcher } = order else { continue };
        let mut watchers = Watchers { asked: VecDeque::from([Some(watcher)]), known: HashMap::new() };
        let first = WatchRequest { wish: Some(Wish::Create(create)) };
        match connection.open(&first).await {
            Ok(stream) => {
                let ended = converse(stream.questions, stream.answers, &mut orders, &mut watchers).await;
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
        // Whoever watched is told so by the loss of its watcher.
    }
}

/// The login may have run out, which the server does not say. It counts for the whole call.
const REFUSED: &str = "the server refused a watch";

/// Who watches on a call.
struct Watchers {
    /// Those that are not confirmed yet, in order; `None` where nobody wants it any more.
    asked: VecDeque<Option<Watcher>>,
    /// By the server's numbers.
    known: HashMap<i64, Watcher>,
}

async fn converse(
    mut questions: h2::SendStream<Bytes>,
    mut answers: Answers,
    orders: &mut mpsc::UnboundedReceiver<Order>,
    watchers: &mut Watchers,
) -> Result<(), String> {
    loop {
        let wish = tokio::select! {
            order = orders.recv() => match order {
                None => return Ok(()),
                Some(Order::GiveUp) => return Err("the server does not answer".to_owned()),
                Some(Order::Watch { create, watcher }) => {
                    watchers.asked.push_back(Some(watcher));
                    Some(Wish::Create(create))
                }
                Some(Order::End(own)) => watchers.end(own).map(|id| Wish::Cancel(WatchCancel { id })),
            },
            answer = answers.next() => {
                let answer = answer.map_err(|failure| Error::from(failure).to_string())?;
                let answer = answer.ok_or("the server ended the call")?;
                let unwanted = watchers.hear(WatchResponse::decode(answer).map_err(|error| error.to_string())?)?;
                unwanted.map(|id| Wish::Cancel(WatchCancel { id }))
            }
        };
        if let Some(wish) = wish {
            let sent = questions.send_data(framed(&WatchRequest { wish: Some(wish) }), false);
            sent.map_err(|error| error.to_string())?;
        }
    }
}

impl Watchers {
    /// Nobody wants it any more. The server's number, if it has one to cancel.
    fn end(&mut self, own: i64) -> Option<i64> {
        let is_it = |watcher: &Watcher| watcher.own == own;
        if let Some(asked) = self.asked.iter_mut().find(|asked| asked.as_ref().is_some_and(is_it)) {
            *asked = None;
            return None;
        }
        let id = self.known.iter().find(|(_, watcher)| is_it(watcher)).map(|(id, _)| *id)?;
        self.known.remove(&id);
        Some(id)
    }

    /// Takes in what the server says. The number of a watch that nobody wants any more, if it was just made.
    fn hear(&mut self, answer: WatchResponse) -> Result<Option<i64>, String> {
        if answer.created {
            let asked = self.asked.pop_front().ok_or("the server confirmed what nobody asked for")?;
            if answer.canceled {
                return Err(REFUSED.to_owned());
            }
            let Some(mut watcher) = asked else { return Ok(Some(answer.id)) };
            let _ = watcher.confirmed.take().map(|confirmed| confirmed.send(()));
            self.known.insert(answer.id, watcher);
        }
        if answer.canceled {
            // By us, or because it cannot go on: then its watcher ends.
            self.known.remove(&answer.id);
            return Ok(None);
        }
        if let Some(watcher) = self.known.get(&answer.id) {
            watcher.tell(answer);
        }
        Ok(None)
    }
}

impl Watcher {
    fn tell(&self, answer: WatchResponse) {
        // What is made is not called by that.
        let counts = |entry: &KeyValue| self.news == News::Gone || entry.create_revision < entry.mod_revision;
        let entries = answer.events.into_iter().filter_map(|event| event.kv).filter(counts);
        let told = |entry: KeyValue| Told { name: entry.key, at: entry.mod_revision, value: entry.value };
        let told: Vec<Told> = entries.map(told).collect();
        if !told.is_empty() {
            let _ = self.tells.send(told);
        }
    }
}

/// The most keys for which calls are heard.
const MOST_EARS: usize = 1024;
/// How long a watch is kept that nobody uses.
const IDLE: Duration = Duration::from_secs(5);

impl Store {
    /// Sees to it that an entry that waits is told when it enters. `before`: those who are older. `is_called`: they call it,
    /// so it watches only if that takes long.
    pub(super) fn follow(&self, (owner, mode): (Owner, Mode), before: &[Entry], is_called: bool) {
        self.owned.follow(owner, || {
            let before = before.to_vec();
            let waiting = wait(self.me.clone(), self.watches.clone(), owner, mode, before, is_called);
            self.background.requests().spawn(waiting).abort_handle()
        });
    }

    /// Those who are before an entry of ours; `None` if it is not there any more.
    async fn before(&self, own: &Own) -> Result<Option<Vec<Entry>>, Failure> {
        let range = RangeRequest { newest: own.created, ..messages::directory(&self.directory(&own.key)) };
        let queue = self.queue(&own.key, range).await?;
        Ok(queue.find(&own.name).map(|at| queue.order.before(Some(at)).to_vec()))
    }

    /// Tells an owner that it holds the key, for a short time: it may be dead, and prolongs it if it is not.
    fn hand_over(&self, owner: Owner) {
        let now = self.background.now();
        let held = self.owned.change(owner, |own| {
            if std::mem::replace(&mut own.holds, true) {
                return None;
            }
            let term = pushed_term(own.term);
            own.until = now + term;
            // What it is told counts from the last answer that was *not yet*, which it asked for before `asked`.
            Some((own.clone(), own.proved().since(own.asked).min(term)))
        });
        let Some((Own { key, created, .. }, term)) = held.flatten() else { return };
        if let Some(mailboxes) = self.mailboxes.get() {
            let message = format!("g1:{owner}:{created}:{}:{}{key}", term.as_millis(), self.prefix);
            mailboxes.deliver(message.as_bytes(), 0);
        }
    }

    /// Begins to hear calls for entries that are named like this one.
    pub(super) fn listen(&self, name: &[u8]) {
        let start = start_of(name).to_vec();
        let ear = {
            let mut ears = self.ears.lock();
            if ears.contains_key(&start) || ears.len() >= MOST_EARS {
                return;
            }
            ears.entry(start.clone()).or_default().clone()
        };
        let (store, watches) = (self.me.clone(), self.watches.clone());
        self.background.requests().spawn(async move {
            if let Some(mut watch) = watches.watch(News::Called, start.clone(), end_of(&start)).await {
                ear.open.store(true, Ordering::Release);
                loop {
                    let told = match timeout(IDLE, watch.next()).await {
                        Ok(Some(told)) => told,
                        Err(_) if ear.used.swap(false, Ordering::Relaxed) => continue,
                        Ok(None) | Err(_) => break,
                    };
                    let Some(store) = store.upgrade() else { return };
                    told.iter().for_each(|told| store.called(told));
                }
            }
            // Whoever relies on it finds its turn by itself.
            if let Some(store) = store.upgrade() {
                store.ears.lock().remove(&start);
            }
        });
    }

    /// An entry of ours was called: it is in, or looks whether it is.
    fn called(&self, told: &Told) {
        let Some(owner) = self.owned.owner_of(&told.name) else { return };
        let is_in = self.owned.change(owner, |own| {
            // The answer to its claim may be still to come, and an old call may be for an earlier entry of this name.
            let is_it = own.created > 0 && told.is(&own.name, own.created);
            let after = names::called(&own.name, &own.said, &told.value).filter(|_| is_it);
            after.map(|after| own.after = after).is_some()
        });
        if is_in == Some(true) {
            return self.hand_over(owner);
        }
        let Some(store) = self.me.upgrade() else { return };
        self.background.requests().spawn(async move {
            let Some(own) = store.owned.get(owner).filter(|own| !own.holds) else { return };
            let head = messages::oldest(LOOK, &store.directory(&own.key));
            // Whoever is older than it never comes back, so old news can only say too late that it is in; unless they are of
            // an earlier entry with this name. To hear the latest takes as long as the disk that the next change is being
            // written to: that is asked for only if it must be.
            for local in [true, false] {
                let head = RangeRequest { local, ..head.clone() };
                let Ok(queue) = store.queue(&own.key, head).await else { return };
                let is_it = !local || queue.created(&own.name) == Some(own.created);
                match queue.place(&own.name) {
                    Place::In if is_it => return store.enters(owner, &queue),
                    // The one before it gave up: nobody is left who would call it.
                    Place::Waits(_) if !local => {
                        store.owned.stop_following(owner);
                        store.follow((owner, own.mode), queue.before(&own.name), false);
                    }
                    _ => {}
                }
            }
        });
    }

    /// An entry of ours is in, as was seen; and so was who comes next.
    fn enters(&self, owner: Owner, queue: &Queue) {
        let known = self.owned.change(owner, |own| {
            own.created = queue.created(&own.name).unwrap_or(own.created);
            own.after = queue.order.waiters().iter().take_while(|next| next.calls()).cloned().collect();
        });
        if known.is_some() {
            self.hand_over(owner);
        }
    }
}

/// How a while of watching ended.
enum Watched {
    /// There is room.
    In,
    /// Its own entry went.
    Gone,
    /// The connection to the server broke, or it is far from the head: watch again.
    Again,
}

async fn wait(
    store: Weak<Store>,
    watches: Arc<Watches>,
    owner: Owner,
    mode: Mode,
    mut before: Vec<Entry>,
    is_called: bool,
) {
    let ahead = u32::try_from(before.len()).unwrap_or(u32::MAX);
    if is_called {
        tokio::time::sleep(UNCALLED * ahead).await;
    } else if before.len() > near(mode) {
        // Many who are that far back give up before it would matter.
        tokio::time::sleep(FAR * ahead).await;
    }
    loop {
        let own = store.upgrade().and_then(|store| store.owned.get(owner)).filter(|own| !own.holds);
        let Some(own) = own else { return };
        if let Some(at) = before.len().checked_sub(near(own.mode)) {
            let far = &before[at];
            // What is looked at after a watch was confirmed cannot have gone unnoticed.
            match watches.watch(News::Gone, far.name.clone(), Vec::new()).await {
                Some(mut watch) if is_there(&store, far).await => drop(watch.next().await),
                Some(_) => {}
                None => pause(&store).await,
            }
        }
        let directory = own.name.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1);
        let watch =
            watches.watch(News::Gone, own.name[..directory].to_vec(), end_of(&own.name[..directory])).await;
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

/// From how many on somebody is far from the head: one of them at least has to go before there can be room.
fn near(mode: Mode) -> usize {
    match mode {
        Mode::Exclusive => NEAR,
        // Those who have some are before it, too.
        Mode::Permits { of, .. } => NEAR + of as usize,
        // It enters beside any number of others.
        Mode::Shared => usize::MAX,
    }
}

async fn is_there(store: &Weak<Store>, entry: &Entry) -> bool {
    let Some(by) = store.upgrade().map(|store| store.requests.clone()) else { return false };
    let found = by.ask(&messages::name(&entry.name)).await;
    // It may have left, and come again behind us.
    found.is_ok_and(|found| found.kvs.first().is_some_and(|found| found.create_revision == entry.created))
}

/// After the connection to the server broke, so that not all come back at once.
async fn pause(store: &Weak<Store>) {
    if let Some(pause) = store.upgrade().map(|store| store.background.jitter(PAUSE)) {
        tokio::time::sleep(pause).await;
    }
}

/// Waits until an entry fits beside those who are before it. Nobody ever joins those.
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
        let told = Told { name: b"k/5".to_vec(), at: 7, value: Vec::new() };
        assert!(told.is(b"k/5", 6));
        assert!(!told.is(b"k/5", 8), "it left, and came again since");
        assert!(!told.is(b"k/6", 6));
    }

    #[test]
    fn entries_of_one_client_and_key_begin_alike() {
        assert_eq!(start_of(b"app:a.b/c/694d.00ab.x.19af.12@host.example"), b"app:a.b/c/694d.");
    }
}
