//! Keys on ZooKeeper: entering a queue, waiting, renewing and leaving; looking at keys, and records beside them.
//!
//! Whoever cannot enter watches those who keep it out, and nobody else.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{join_all, select_all};
use tokio::sync::{OwnedMutexGuard, oneshot};

use super::attempt::Attempts;
use super::client::{Found, Kind, Read, Site, Stat, Trouble, Write, Written, code, garbled, refused};
use super::names::{self, Entry, LONGEST_ENTRY, Told, ancestors, find, is_entry, read_queue, stem};
use super::nodes::{Node, Nodes, State};
use super::sessions::{Changed, Landed, Outcome, Room, Session, Sessions, Step, Way};
use super::{LONGEST_QUEUE, Layout, Options};
use crate::Token;
use crate::background::Background;
use crate::engine::ordered::{Ordered, Place};
use crate::engine::{
    Answer, Busy, Claim, Cursor, Doubt, Grant, Holder, Page, Record, Released, Renewed, Stake, View, Wake,
    Woken,
};
use crate::error::{Error, ErrorKind, Result};
use crate::key::{Key, Owner};
use crate::time::{Moment, pushed_term, refresh_interval};

/// So many paths are remembered as made.
const MOST_MADE: usize = 10_000;
/// How soon to try again to delete what has come to its end.
const AGAIN: Duration = Duration::from_millis(100);
/// How often a step is tried whose directory comes and goes: others make it, too, and the server removes it when it is empty.
const DIRECTORY_TRIES: usize = 50;
/// Entries that are asked for in one request, and about how many bytes all paths in it have: the server takes a
/// megabyte.
const MOST_READ: usize = 128;
const MOST_BYTES: usize = 256 << 10;
/// Of those who keep out one who waits, so many are looked at.
const MOST_OTHERS: usize = 8;
/// How long a place lasts whose wake nobody waits on any more, unless it is refreshed.
const UNWANTED: Duration = Duration::from_millis(500);
/// How often a look is worth repeating where nothing tells of a change.
const LOOK_AGAIN: Duration = Duration::from_millis(500);
/// Keys in one page of a listing.
const PAGE: usize = 1000;

pub(super) struct Store {
    pub(super) sessions: Sessions,
    pub(super) nodes: Arc<Nodes>,
    pub(super) doubt: Arc<OnceLock<Doubt>>,
    pub(super) host: String,
    /// Directories that were there, as far as is known.
    made: Mutex<HashSet<String>>,
    /// At making a directory for several.
    making: Attempts,
    /// Held while entries that have come to their end are deleted.
    ending: tokio::sync::Mutex<()>,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Zookeeper").field(&self.sessions.site.options).finish()
    }
}

impl Store {
    pub(super) async fn connect(options: Options, background: &Background) -> Result<Arc<Store>> {
        let (nodes, doubt) = (Arc::new(Nodes::default()), Arc::new(OnceLock::<Doubt>::new()));
        let on_end = {
            let (nodes, doubt) = (nodes.clone(), doubt.clone());
            Arc::new(move |session| {
                for owner in nodes.end_with(session) {
                    doubt.get().into_iter().for_each(|doubt| doubt.tell(owner));
                }
            })
        };
        let sessions = Sessions::new(Arc::new(Site::new(options, background.clone())), on_end);
        let store = Arc::new(Store {
            sessions,
            nodes,
            doubt,
            host: crate::engine::host(),
            made: Mutex::default(),
            making: Attempts::default(),
            ending: tokio::sync::Mutex::default(),
        });
        // The caller's runtime may have no I/O, and may end.
        let meets = store.clone();
        store.carry(async move { meets.sessions.meet().await }).await?;
        background.renewals().spawn(keep_terms(Arc::downgrade(&store), background.clone()));
        Ok(store)
    }

    fn background(&self) -> &Background {
        &self.sessions.site.background
    }

    fn options(&self) -> &Options {
        &self.sessions.site.options
    }

    fn now(&self) -> Moment {
        self.background().now()
    }

    /// Carries something out to its end, whatever becomes of the caller.
    pub(super) async fn carry<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let (done, answer) = oneshot::channel();
        // It is large, and would be moved from place to place.
        let work = Box::pin(work);
        self.background().spawn(async move { drop(done.send(work.await)) });
        answer.await.unwrap_or_else(|_| {
            let what = "the client's runtime ended before the answer came";
            Err(Error::new(ErrorKind::Unavailable, what).maybe())
        })
    }

    /// The queue of a directory. One that does not exist has none.
    async fn queue(&self, session: &Session, directory: &str) -> Result<Ordered<Entry>> {
        let found = session.read(vec![Read::Children(directory.to_owned())]).await?;
        self.read_queue(found)
    }

    fn read_queue(&self, found: Vec<Found>) -> Result<Ordered<Entry>> {
        match found.into_iter().next() {
            Some(Found::Children(names)) => read_queue(names, self.options().layout),
            Some(Found::Failed(code::NO_NODE)) => Ok(Ordered::new(Vec::new())),
            Some(Found::Failed(code)) => Err(refused(code)),
            _ => Err(garbled(())),
        }
    }

    /// Carries out a step in a directory, which is made if it is not there: in one go, where that is to be hoped.
    async fn step_in(&self, session: &Session, directory: &str, step: Step) -> Outcome<Landed> {
        for _ in 0..DIRECTORY_TRIES {
            let missing = self.missing(directory);
            let (above, is_made) = match missing.split_last() {
                None => (&[][..], true),
                Some((_, above)) => (above, false),
            };
            if above.len() > 1 {
                self.making.make(self.make_above(session, above)).await.map_err(Trouble::Broken)?;
                continue;
            }
            let mut step = step.clone();
            if !is_made {
                step.writes.insert(0, self.container(directory));
            }
            // What is above may be there already: that is refused, and as good.
            let above =
                above.iter().map(|path| session.step(Step::writing(Way::Alone, vec![self.container(path)])));
            let (_, outcome) = tokio::join!(biased; join_all(above), session.step(step));
            match outcome {
                Err(Trouble::Refused { at: 0, code: code::NODE_EXISTS }) if !is_made => {
                    self.note_made(directory)
                }
                // The server removes directories that are empty for a while.
                Err(trouble) if trouble.is(code::NO_NODE) => self.lock_made().clear(),
                Err(trouble) => return Err(trouble),
                Ok(mut landed) => {
                    if !is_made {
                        landed.written.remove(0);
                        self.note_made(directory);
                    }
                    return Ok(landed);
                }
            }
        }
        let what = "the directory is deleted as soon as it is made";
        Err(Trouble::Broken(Error::new(ErrorKind::Unavailable, what)))
    }

    /// The directories down to this one that are not known to be there, from the top.
    fn missing<'a>(&self, directory: &'a str) -> Vec<&'a str> {
        let made = self.lock_made();
        ancestors(directory).filter(|path| !made.contains(*path)).collect()
    }

    /// Makes what is above a directory.
    async fn make_above(&self, session: &Session, above: &[&str]) -> Result<()> {
        let Some(last) = above.last().filter(|last| !self.missing(last).is_empty()) else { return Ok(()) };
        self.sessions.make(session, last, Kind::Container, &[]).await?;
        above.iter().for_each(|path| self.note_made(path));
        Ok(())
    }

    fn container(&self, path: &str) -> Write {
        let (path, acl) = (path.to_owned(), self.options().acl);
        Write::Create { path, data: Vec::new(), kind: Kind::Container, acl }
    }

    fn note_made(&self, directory: &str) {
        let mut made = self.lock_made();
        if made.len() >= MOST_MADE {
            made.clear();
        }
        made.extend(ancestors(directory).map(str::to_owned));
    }

    fn lock_made(&self) -> MutexGuard<'_, HashSet<String>> {
        self.made.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

// Entering and leaving.

/// The turn of who claims for an owner.
type Turn = OwnedMutexGuard<()>;

impl Store {
    /// Enters the queue of a key, and answers whether that is holding it.
    pub(super) async fn claim(
        self: Arc<Self>,
        claim: Claim,
        node: Arc<Node>,
        turn: Option<Turn>,
    ) -> Result<Answer> {
        self.end_due().await;
        let _turn = match turn {
            Some(turn) => turn,
            // It is here already, or was when it asked.
            None => {
                let turn = node.turn.clone().lock_owned().await;
                if let Some(answer) = self.claim_again(&claim, &node).await? {
                    return Ok(answer);
                }
                turn
            }
        };
        let answer = self.enter(&claim, &node).await;
        match &answer {
            Ok(Answer::Busy(busy)) if busy.ahead.is_none() => self.nodes.forget(claim.owner),
            Err(error) if !error.may_have_taken_effect() => self.nodes.forget(claim.owner),
            // Whoever asked has to release it. Should it be forgotten, it ends all the same.
            Err(_) => self.nodes.prolong(claim.owner, self.now() + claim.term),
            Ok(_) => {}
        }
        answer
    }

    async fn enter(self: &Arc<Self>, claim: &Claim, node: &Arc<Node>) -> Result<Answer> {
        let directory = self.options().names.directory(&claim.key);
        // Up to here nothing was written, whatever goes wrong.
        let room = self.sessions.lasting(claim.term, directory.len() + LONGEST_ENTRY).await;
        let session = room.map_err(Error::surely)?;
        if !claim.join {
            // A try writes nothing where somebody is.
            let queue = self.queue(&session, &directory).await.map_err(Error::surely)?;
            if !queue.admits(claim.mode)? {
                return Ok(busy_outside(claim));
            }
        }
        let sent = self.now();
        node.change(|state| state.asked = Some(session.clone()));
        let mut queue = match self.write_entry(&session, &directory, claim, node).await {
            Ok(queue) => queue,
            Err(error) => return Err(self.take_back(node, error).await),
        };
        loop {
            let at = match place_in_queue(&queue, claim) {
                Ok(Some(at)) => at,
                Ok(None) => return Ok(Answer::Granted(self.granted(node, &session, sent))),
                Err(error) => return Err(self.take_back(node, error).await),
            };
            if !claim.join {
                // Should that fail, the entry is still there, whatever became of the request.
                self.delete(node).await.map_err(Error::maybe)?;
                return Ok(busy_outside(claim));
            }
            self.nodes.prolong(claim.owner, self.now() + pushed_term(claim.term));
            match self.watch(&session, &directory, node, (&queue, at)).await.map_err(Error::maybe)? {
                Some(changed) => return Ok(Answer::Busy(self.busy(node, self.wake(node, changed, true)))),
                // Somebody left in between.
                None => queue = self.queue(&session, &directory).await.map_err(Error::maybe)?,
            }
        }
    }

    /// Writes the entry and reads the queue it is in now, in one round trip.
    async fn write_entry(
        &self,
        session: &Arc<Room>,
        directory: &str,
        claim: &Claim,
        node: &Node,
    ) -> Result<Ordered<Entry>> {
        let options = self.options();
        let path = format!("{directory}/{}", stem(claim.owner, claim.mode, options.layout));
        let data = self.content(claim, claim.term, None);
        let write = Write::Create { path, data, kind: Kind::OursNumbered, acl: options.acl };
        let reads = vec![Read::Children(directory.to_owned())];
        let step = Step { way: Way::Together, writes: vec![write], reads };
        let (landed, counts_from) =
            tokio::join!(biased; self.step_in(session, directory, step), self.sessions.counts_from(session));
        let landed = landed?;
        let Some(Written::Created(path)) = landed.written.into_iter().next() else { return Err(garbled(())) };
        node.lives(session, path);
        let raw = u64::try_from(landed.number).unwrap_or_default().saturating_add(counts_from?);
        node.change(|state| state.raw = raw);
        if raw >= Token::RAW_END {
            let what = "the server's transactions have come to numbers that no token can carry";
            return Err(Error::new(ErrorKind::Full, what));
        }
        self.read_queue(landed.found)
    }

    /// What the entry of a claim holds.
    fn content(&self, claim: &Claim, term: Duration, raw: Option<u64>) -> Vec<u8> {
        let (host, value) = (self.host.clone(), claim.value.clone());
        Told { host, term, raw, since_ms: None, value }.write(self.options().layout)
    }

    /// An entry that was written and is not wanted: after this the error is definite, if that worked.
    async fn take_back(&self, node: &Node, error: Error) -> Error {
        if node.state().session.is_none() {
            return error;
        }
        match self.delete(node).await {
            Ok(_) => error.surely(),
            Err(_) => error.maybe(),
        }
    }

    fn granted(&self, node: &Node, session: &Room, sent: Moment) -> Grant {
        let (raw, term) = node.change(|state| {
            state.holds = true;
            (state.raw, state.term)
        });
        // It lives with a session for this term, and with no other yet.
        node.promise(session, sent, term, |_| true);
        self.nodes.prolong(node.owner, self.now() + term);
        Grant { raw, term, made: true }
    }

    /// What a waiter is told.
    fn busy(&self, node: &Node, wake: Wake) -> Busy {
        let state = node.state();
        let ask_within = refresh_interval(state.term);
        Busy { ahead: Some(state.ahead), wake, ask_within, holder: state.holder }
    }

    /// Asked by one who is here: its value changes, and its number stays, since that belongs to its place. `None` if
    /// it is here no more.
    async fn claim_again(self: &Arc<Self>, claim: &Claim, node: &Arc<Node>) -> Result<Option<Answer>> {
        let state = node.state();
        let known = self.nodes.get(claim.owner).is_some_and(|known| Arc::ptr_eq(&known, node));
        let Some(session) = state.session.filter(|_| known) else { return Ok(None) };
        if claim.mode != node.mode {
            let what = "a hold cannot be converted to another mode without a gap";
            return Err(Error::new(ErrorKind::Unsupported, what).advice("release it, and acquire it anew"));
        }
        if claim.value != state.value {
            let data = self.content(claim, state.term, Some(state.raw));
            let write = Write::SetData { path: state.path.clone(), data };
            match session.step(Step::writing(Way::Together, vec![write])).await {
                Err(trouble) if trouble.is(code::NO_NODE) => {
                    self.nodes.forget(claim.owner);
                    return Ok(None);
                }
                Err(trouble) => return Err(trouble.into()),
                Ok(_) => node.change(|state| state.value.clone_from(&claim.value)),
            }
        }
        match self.look_again(node).await? {
            Standing::Gone => Ok(None),
            Standing::Holds => {
                let state = node.state();
                let term = state.proved.since(self.now());
                Ok(Some(Answer::Granted(Grant { raw: state.raw, term, made: false })))
            }
            Standing::Waits(changed) => {
                Ok(Some(Answer::Busy(self.busy(node, self.wake(node, changed, false)))))
            }
        }
    }

    /// Leaves a queue, whoever made the entry.
    pub(super) async fn release(self: Arc<Self>, stake: Stake) -> Result<Released> {
        self.end_due().await;
        let mut known = self.nodes.get(stake.owner);
        let was_there = loop {
            let Some(node) = known else {
                break self.remove(&*self.sessions.any().await?, &stake.key, stake.owner).await?;
            };
            let _turn = node.turn.lock().await;
            // It may have ended while we waited for our turn.
            known = self.nodes.get(stake.owner).filter(|known| Arc::ptr_eq(known, &node));
            if known.is_some() {
                break self.delete(&node).await?;
            }
        };
        Ok(if was_there { Released::Released } else { Released::WasLost })
    }

    /// Deletes an entry and forgets it. Whether it was there. To be called in its turn.
    async fn delete(&self, node: &Node) -> Result<bool> {
        let state = node.state();
        let was_there = match (state.session, state.asked) {
            (Some(session), _) => self.delete_at(&session, state.path).await?,
            // Whether it was made is unclear: whatever has the owner's name goes.
            (None, Some(asked)) => match self.remove(&asked, &node.key, node.owner).await {
                Err(_) if asked.is_over() => false,
                removed => removed?,
            },
            (None, None) => false,
        };
        self.nodes.forget(node.owner);
        Ok(was_there)
    }

    async fn delete_at(&self, session: &Session, path: String) -> Result<bool> {
        match session.step(Step::writing(Way::Together, vec![Write::Delete { path }])).await {
            Ok(_) => Ok(true),
            // It went with its session.
            Err(Trouble::Over) => Ok(false),
            Err(trouble) if trouble.is(code::NO_NODE) => Ok(false),
            Err(trouble) => Err(trouble.into()),
        }
    }

    /// Deletes an entry that is found by its owner's name.
    async fn remove(&self, session: &Session, key: &Key, owner: Owner) -> Result<bool> {
        let names = &self.options().names;
        let directory = names.directory(key);
        // A write comes first, so that what is read is not older than now, whatever server we are connected to.
        let check = Write::Check { path: names.home() };
        let reads = vec![Read::Children(directory.clone())];
        let landed = session.step(Step { way: Way::Together, writes: vec![check], reads }).await?;
        let Some(Found::Children(children)) = landed.found.into_iter().next() else { return Ok(false) };
        let head = names::head(owner);
        match children.into_iter().find(|name| name.starts_with(&head)) {
            Some(name) => self.delete_at(session, format!("{directory}/{name}")).await,
            None => Ok(false),
        }
    }

    /// Deletes what has come to its end, and waits for whoever does that already: so a request finds what a store
    /// with expiring holds would show.
    async fn end_due(&self) {
        let is_due = self.nodes.next_end().is_some_and(|end| end <= self.now());
        if !is_due && self.ending.try_lock().is_ok() {
            return;
        }
        let _ending = self.ending.lock().await;
        let due = self.nodes.take_due(self.now());
        join_all(due.iter().map(|node| self.end(node))).await;
    }

    /// Deletes an entry whose end has come, now or later.
    async fn end(&self, node: &Node) {
        let _turn = node.turn.lock().await;
        if self.nodes.get(node.owner).is_none() {
            return;
        }
        if let Err(error) = self.delete(node).await {
            tracing::debug!(key = %node.key, %error, "a hold that has run out is still there");
            self.nodes.end_again(node.owner, self.now() + AGAIN);
        }
    }
}

/// Ends what nobody renews, as long as the client lives.
async fn keep_terms(store: Weak<Store>, background: Background) {
    loop {
        let Some(nodes) = store.upgrade().map(|store| store.nodes.clone()) else { return };
        let next = nodes.look_at(background.now() + Duration::from_secs(1));
        tokio::select! {
            biased;
            () = nodes.changed.notified() => {}
            () = background.sleep_until(next) => {
                let Some(store) = store.upgrade() else { return };
                store.end_due().await;
            }
        }
    }
}

/// At which index a new entry waits; `None` if it holds the key.
fn place_in_queue(queue: &Ordered<Entry>, claim: &Claim) -> Result<Option<usize>> {
    let Some(at) = find(queue, claim.owner) else {
        let what = "the entry was deleted as soon as it was made";
        return Err(Error::new(ErrorKind::Unavailable, what));
    };
    queue.check(claim.mode, Some(at))?;
    match queue.place(Some(at)) {
        Place::Waits(LONGEST_QUEUE..) => {
            let what = format!("{LONGEST_QUEUE} clients wait for this key already");
            Err(Error::new(ErrorKind::Full, what))
        }
        Place::Waits(_) => Ok(Some(at)),
        Place::In | Place::Gone => Ok(None),
    }
}

/// Somebody is in the way of a try, which has left nothing.
fn busy_outside(claim: &Claim) -> Answer {
    let ask_within = refresh_interval(claim.term);
    Answer::Busy(Busy { ahead: None, wake: Wake::never(), ask_within, holder: None })
}

// Waiting.

/// Where an entry stands now.
enum Standing {
    Holds,
    /// Until one of these has changed.
    Waits(Vec<Changed>),
    Gone,
}

impl Store {
    /// Watches those who are in the way of the entry at an index. `None` if one of them has gone already.
    async fn watch(
        &self,
        session: &Session,
        directory: &str,
        node: &Node,
        (queue, at): (&Ordered<Entry>, usize),
    ) -> Result<Option<Vec<Changed>>> {
        let ahead = at - queue.holders().len();
        let in_the_way = queue.in_the_way(at);
        let paths: Vec<_> = in_the_way.iter().map(|entry| format!("{directory}/{}", entry.name)).collect();
        let watches = join_all(paths.iter().map(|path| session.watch(Read::Data(path.clone())))).await;
        let (mut changed, mut holder) = (Vec::with_capacity(paths.len()), None);
        for watch in watches {
            match watch {
                Ok((found, change)) => {
                    changed.push(change);
                    if let Found::Data(data, _) = found {
                        holder = Told::read(&data).map(|told| told.host);
                    }
                }
                Err(trouble) if trouble.is(code::NO_NODE) => return Ok(None),
                Err(trouble) => return Err(trouble.into()),
            }
        }
        node.change(|state| {
            state.in_the_way = paths;
            state.ahead = ahead;
            // Somebody who waits himself is none who holds it.
            state.holder = holder.filter(|_| ahead == 0);
        });
        Ok(Some(changed))
    }

    /// Reads the queue anew. One who has come to hold does so for a short term, until that is prolonged.
    async fn look_again(&self, node: &Node) -> Result<Standing> {
        let state = node.state();
        let Some(session) = state.session else { return Ok(Standing::Gone) };
        let directory = self.options().names.directory(&node.key);
        loop {
            let queue = self.queue(&session, &directory).await?;
            let Some(at) = find(&queue, node.owner) else { return Ok(Standing::Gone) };
            queue.check(node.mode, Some(at))?;
            if queue.place(Some(at)) == Place::In {
                let entered = node.change(|state| !std::mem::replace(&mut state.holds, true));
                if entered {
                    self.nodes.prolong(node.owner, self.now() + pushed_term(state.term));
                }
                return Ok(Standing::Holds);
            }
            if let Some(changed) = self.watch(&session, &directory, node, (&queue, at)).await? {
                return Ok(Standing::Waits(changed));
            }
        }
    }

    /// What a waiter waits on. `closes`: whether its place is given up with it.
    fn wake(self: &Arc<Self>, node: &Arc<Node>, changed: Vec<Changed>, closes: bool) -> Wake {
        let (store, waiting) = (self.clone(), node.clone());
        let admitted = Box::pin(async move { store.admitted(&waiting, changed).await });
        Wake::new(Waiting { store: self.clone(), node: node.clone(), admitted, closes })
    }

    async fn admitted(&self, node: &Node, mut changed: Vec<Changed>) -> Woken {
        loop {
            // That one of them was deleted proves nothing: a hold that gets a longer term is deleted and made again.
            if !changed.is_empty() {
                let _ = select_all(changed).await;
            }
            match self.look_again(node).await {
                Ok(Standing::Holds) => {
                    let (raw, term) = node.change(|state| (state.raw, pushed_term(state.term)));
                    return Woken::Granted(Grant { raw, term, made: false });
                }
                Ok(Standing::Waits(others)) => changed = others,
                // Refreshing the place tells what has become of it.
                Ok(Standing::Gone) | Err(_) => return Woken::Ask,
            }
        }
    }
}

/// The future of a place's wake.
struct Waiting {
    store: Arc<Store>,
    node: Arc<Node>,
    admitted: Pin<Box<dyn Future<Output = Woken> + Send>>,
    closes: bool,
}

impl Future for Waiting {
    type Output = Woken;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Woken> {
        let woken = self.admitted.as_mut().poll(cx);
        if woken.is_ready() {
            self.closes = false;
        }
        woken
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        if self.closes && !self.node.change(|state| state.holds) {
            // Should it come to hold, nobody here would know.
            self.store.nodes.shorten(self.node.owner, self.store.now() + UNWANTED);
        }
    }
}

// Renewing: proof that sessions live, and that what lived with them is still there.

/// One stake of a renewal: where it stands in the list, and its entry.
struct Asked<'a> {
    at: usize,
    stake: &'a Stake,
    node: Arc<Node>,
    state: State,
    /// The paths of some who keep it out. Watches tell when one of them goes; this finds a message that was lost.
    others: Vec<String>,
}

impl Asked<'_> {
    fn paths(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.state.path).chain(&self.others)
    }
}

impl Store {
    /// One answer per stake, in order.
    pub(super) async fn renew(self: &Arc<Self>, stakes: &[Stake]) -> Vec<Renewed> {
        let sent = self.now();
        let mut answers: Vec<Option<Renewed>> = stakes.iter().map(|_| None).collect();
        let mut groups: HashMap<i64, (Arc<Room>, Vec<Asked<'_>>)> = HashMap::new();
        let mut is_over = false;
        for (at, stake) in stakes.iter().enumerate() {
            let node = self.nodes.get(stake.owner).filter(|node| node.key == stake.key);
            let lasts = self.nodes.lasts(stake.owner, sent);
            is_over |= node.is_some() && !lasts;
            let Some(node) = node.filter(|_| lasts) else {
                answers[at] = Some(Renewed::Lost);
                continue;
            };
            let state = node.state();
            if !state.holds {
                // That it is wanted is enough for a place: it must not be given up because no server answers.
                self.nodes.prolong(stake.owner, sent + pushed_term(stake.term));
            }
            match state.session.clone() {
                Some(session) => {
                    let group = groups.entry(session.id).or_insert_with(|| (session, Vec::new()));
                    let others = some_of(&state.in_the_way, sent);
                    group.1.push(Asked { at, stake, node, state, others });
                }
                None => answers[at] = Some(Renewed::Unknown(unclear())),
            }
        }
        let mut parts = Vec::new();
        for (session, group) in groups.into_values() {
            let (mut part, mut bytes) = (Vec::new(), 0);
            for asked in group {
                bytes += asked.paths().map(String::len).sum::<usize>();
                part.push(asked);
                if part.len() == MOST_READ || bytes >= MOST_BYTES {
                    parts.push(self.renew_with(session.clone(), std::mem::take(&mut part), sent));
                    bytes = 0;
                }
            }
            if !part.is_empty() {
                parts.push(self.renew_with(session, part, sent));
            }
        }
        for (at, answer) in join_all(parts).await.into_iter().flatten() {
            answers[at] = Some(answer);
        }
        if is_over {
            // What has run out is not there any more when that is told.
            let until = self.now() + self.options().limit / 4;
            tokio::select! {
                biased;
                () = self.end_due() => {}
                () = self.background().sleep_until(until) => {}
            }
        }
        answers.into_iter().map(|answer| answer.unwrap_or_else(|| Renewed::Unknown(unclear()))).collect()
    }

    /// Those that live with one session: one write, which only a leader with a quorum carries out, proves that it
    /// lives; what is read after it is not older.
    async fn renew_with(
        self: &Arc<Self>,
        session: Arc<Room>,
        group: Vec<Asked<'_>>,
        sent: Moment,
    ) -> Vec<(usize, Renewed)> {
        // An entry has no children: this is the shortest way to ask whether it is there.
        let reads = group.iter().flat_map(Asked::paths).map(|path| Read::Children(path.clone())).collect();
        let check = Write::Check { path: self.options().names.home() };
        let step = Step { way: Way::AtOnce, writes: vec![check], reads };
        let mut found = match session.step(step).await {
            Ok(Landed { found, .. }) => found.into_iter(),
            Err(Trouble::Over) => return group.into_iter().map(|asked| (asked.at, Renewed::Lost)).collect(),
            Err(trouble) => {
                let error = Error::from(trouble);
                return group.into_iter().map(|asked| (asked.at, Renewed::Unknown(error.clone()))).collect();
            }
        };
        let limit = self.options().limit;
        let patience = if group.len() == 1 { limit * 3 } else { limit / 4 };
        let answers = group.into_iter().map(|asked| {
            let mine = found.next();
            let others: Vec<Found> = found.by_ref().take(asked.others.len()).collect();
            async move {
                let at = asked.at;
                let answer = self.renew_one(asked, mine, &others, sent, patience).await;
                (at, answer.unwrap_or_else(Renewed::Unknown))
            }
        });
        join_all(answers).await
    }

    async fn renew_one(
        self: &Arc<Self>,
        asked: Asked<'_>,
        mine: Option<Found>,
        others: &[Found],
        sent: Moment,
        patience: Duration,
    ) -> Result<Renewed> {
        let Asked { stake, node, state, .. } = asked;
        match mine {
            Some(Found::Children(_)) => {}
            Some(Found::Failed(code::NO_NODE)) => {
                self.nodes.forget(stake.owner);
                return Ok(Renewed::Lost);
            }
            Some(Found::Failed(code)) => return Err(refused(code)),
            _ => return Err(garbled(())),
        }
        let is_moving = node.state().asked.is_some();
        if is_moving {
            let (store, node) = (self.clone(), node.clone());
            self.background().spawn(async move { store.settle(&node).await });
        }
        if is_moving && !state.holds {
            return Err(unclear());
        }
        let has_room = others.iter().any(|other| matches!(other, Found::Failed(code::NO_NODE)));
        let holds = state.holds || has_room && matches!(self.look_again(&node).await?, Standing::Holds);
        if holds {
            let Some(session) = &state.session else { return Err(unclear()) };
            return self.keep(stake, &node, (session, sent), patience).await;
        }
        self.shorten(&node, &state);
        Ok(Renewed::Waiting(self.busy(&node, self.wake(&node, Vec::new(), false))))
    }

    /// A hold, which a session has proved by a request that was sent at this moment. It lasts for the term of the stake
    /// from now on.
    async fn keep(
        self: &Arc<Self>,
        stake: &Stake,
        node: &Arc<Node>,
        (session, sent): (&Room, Moment),
        patience: Duration,
    ) -> Result<Renewed> {
        let lasts = |session: &Room| self.sessions.lasts(session, stake.term);
        let promised = match node.promise(session, sent, stake.term, lasts) {
            Some(until) => until,
            // It is being moved, or was while this was asked.
            None if !node.stays_with(session) => return Err(unclear()),
            None => {
                let (store, moved, term) = (self.clone(), node.clone(), stake.term);
                let moving = self.carry(async move { store.move_to(&moved, sent, term).await });
                let until = self.now() + patience;
                let moved = tokio::select! {
                    biased;
                    moved = moving => moved?,
                    // It goes on; others that are renewed with it must not wait.
                    () = self.background().sleep_until(until) => return Err(unclear()),
                };
                let Some(until) = moved else { return Ok(Renewed::Lost) };
                until
            }
        };
        self.nodes.prolong(stake.owner, self.now() + stake.term);
        // A longer term that was granted before goes on.
        Ok(Renewed::Kept(promised.since(sent)))
    }

    /// A place need not live as long as the term after its client has died: whoever is behind would wait for it.
    fn shorten(self: &Arc<Self>, node: &Arc<Node>, state: &State) {
        let term = pushed_term(state.term);
        let lingers = state.session.as_ref().is_some_and(|session| self.sessions.lingers(session, term));
        if lingers && node.turn.try_lock().is_ok() {
            let (store, node) = (self.clone(), node.clone());
            self.background().spawn(async move {
                if let Err(error) = store.move_to(&node, store.now(), term).await {
                    tracing::debug!(key = %node.key, %error, "a place stays with its first session");
                }
            });
        }
    }

    /// Lets an entry live with a session for another term, and tells until when it is there: for that term from a
    /// moment on, at least. In one transaction it is deleted and made again, under its name, so that it keeps its place
    /// and nobody gets in between. `None` if it is gone.
    async fn move_to(&self, node: &Arc<Node>, since: Moment, term: Duration) -> Result<Option<Moment>> {
        let bytes = node.state().path.len();
        let session = self.sessions.lasting(term, bytes).await?;
        let _turn = node.turn.lock().await;
        let State { path, session: Some(from), raw, .. } = node.state() else { return Ok(None) };
        // Another request may have moved it while this one waited. On a slow server, where many are sent before the first is
        // answered, it would else be moved again and again: that it is there has only to be proved.
        let has_moved = from.id == session.id;
        let (data, stat) = match from.read(vec![Read::Data(path.clone())]).await.map_err(Error::from)?.pop() {
            Some(Found::Data(data, stat)) => (data, stat),
            Some(Found::Failed(code::NO_NODE)) => return Ok(None),
            _ => return Err(garbled(())),
        };
        let data = told_anew(&data, stat, raw, term);
        let acl = self.options().acl;
        let writes = if has_moved {
            vec![Write::Check { path: path.clone() }]
        } else {
            let made_anew = Write::Create { path: path.clone(), data, kind: Kind::Ours, acl };
            vec![Write::Delete { path: path.clone() }, made_anew]
        };
        if !has_moved && !node.leaves_for(&session, self.now() + self.sessions.life(&session)) {
            // More was promised since this was wanted.
            return Err(unclear());
        }
        match session.step(Step::writing(Way::Together, writes)).await {
            Ok(_) => {
                node.lives(&session, path);
                Ok(node.promise(&session, since, term, |_| true))
            }
            Err(trouble) if trouble.is(code::NO_NODE) => Ok(None),
            // The renewal that comes next finds out.
            Err(trouble) => Err(trouble.into()),
        }
    }

    /// Finds out with which of two sessions an entry lives, after an answer was lost. The one that was asked says it:
    /// what it answers now comes after all that it was asked before, also over another connection.
    async fn settle(&self, node: &Node) {
        // While it is being moved, that says what comes of it.
        let Ok(_turn) = node.turn.try_lock() else { return };
        let State { path, asked: Some(asked), .. } = node.state() else { return };
        match asked.read(vec![Read::Data(path.clone())]).await.map(|mut found| found.pop()) {
            Ok(Some(Found::Data(_, stat))) if stat.session == asked.id => node.lives(&asked, path),
            Ok(_) | Err(Trouble::Over) => node.change(|state| state.asked = None),
            Err(_) => {}
        }
    }
}

/// A few of many, and others a second later.
fn some_of(paths: &[String], now: Moment) -> Vec<String> {
    let rounds = paths.len().div_ceil(MOST_OTHERS).max(1);
    let round = usize::try_from(now.since(Moment::default()).as_secs()).unwrap_or_default() % rounds;
    paths.iter().skip(round).step_by(rounds).cloned().collect()
}

/// The number and the time of the first node go on in the next one.
fn told_anew(data: &[u8], stat: Stat, raw: u64, term: Duration) -> Vec<u8> {
    let Some(mut told) = Told::read(data) else { return data.to_vec() };
    told.since_ms = told.since_ms.or_else(|| u64::try_from(stat.made_at).ok());
    told.raw = Some(raw);
    told.term = term;
    told.write(Layout::Lock)
}

fn unclear() -> Error {
    Error::new(ErrorKind::Unavailable, "another request about it is under way")
}

// Looking at keys, listing them, and records beside them.

impl Store {
    pub(super) async fn look(self: Arc<Self>, key: Key) -> Result<View> {
        self.end_due().await;
        let (session, names) = (self.sessions.any().await?, &self.options().names);
        let (directory, note) = (names.directory(&key), names.note(&key));
        let reads = vec![Read::Children(directory.clone()), Read::Data(note.clone())];
        let mut found = session.read(reads).await?;
        let record = found.pop();
        let queue = self.read_queue(found)?;
        let counts_from = self.sessions.counts_from(&session).await?;
        let mut holders = Vec::with_capacity(queue.holders().len());
        for some in queue.holders().chunks(MOST_READ) {
            let reads = some.iter().map(|entry| Read::Data(format!("{directory}/{}", entry.name))).collect();
            for (entry, found) in some.iter().zip(session.read(reads).await?) {
                // One that has gone since is none.
                if let Found::Data(data, stat) = found {
                    holders.push(holder(entry, data, stat, counts_from));
                }
            }
        }
        let note = match record {
            Some(Found::Data(data, stat)) => {
                Some((Record(data), self.sessions.age(&session, stat.changed_at).await?))
            }
            _ => None,
        };
        let physical = vec![directory.clone(), names.note(&key)];
        let waiters = queue.waiters().iter().filter_map(Entry::owner).collect();
        Ok(View { holders, waiters, note, physical, wake: self.next_change(session, directory) })
    }

    /// Resolves when somebody has entered a queue or left it.
    fn next_change(&self, session: Arc<Session>, directory: String) -> Wake {
        let runtime = self.background().requests().clone();
        Wake::new(async move {
            match session.watch(Read::Children(directory)).await {
                Ok((_, changed)) => drop(changed.await),
                // There is no directory yet. The caller's runtime may have no timer; an error means that the client
                // was closed.
                Err(_) => drop(runtime.spawn(async { tokio::time::sleep(LOOK_AGAIN).await }).await),
            }
            Woken::Ask
        })
    }

    /// The first held keys after the cursor, in the order of their bytes, by walking through the directories.
    pub(super) async fn list(self: Arc<Self>, starts_with: String, after: Option<Cursor>) -> Result<Page> {
        self.end_due().await;
        let (session, names) = (self.sessions.any().await?, &self.options().names);
        let after = after.map(|cursor| cursor.0).unwrap_or_default();
        let mut keys: BTreeSet<Key> = BTreeSet::new();
        // Directories that were not read yet.
        let mut open = vec![names.root().to_owned()];
        while !open.is_empty() {
            let some = open.split_off(open.len().saturating_sub(MOST_READ));
            let reads = some.iter().map(|path| Read::Children(path.clone())).collect();
            for (path, found) in some.iter().zip(session.read(reads).await?) {
                // One that has gone since holds nothing.
                let Found::Children(children) = found else { continue };
                if let Some(key) = names.key(path)
                    && key.as_str() > after.as_str()
                    && key.as_str().starts_with(&starts_with)
                    && children.iter().any(|name| is_entry(name))
                {
                    keys.insert(key);
                    // One more than a page tells that there is another.
                    if keys.len() > PAGE + 1 {
                        keys.pop_last();
                    }
                }
                let base = if path == "/" { "" } else { path };
                let below =
                    children.iter().filter(|name| !is_entry(name)).map(|name| format!("{base}/{name}"));
                open.extend(below.filter(|path| {
                    let is_passed =
                        |key: Key| key.as_str() < after.as_str() && !after.starts_with(key.as_str());
                    names.leads_to(path, &starts_with) && !names.key(path).is_some_and(is_passed)
                }));
            }
        }
        let has_more = keys.len() > PAGE;
        let keys: Vec<Key> = keys.into_iter().take(PAGE).collect();
        let next = keys.last().filter(|_| has_more).map(|last| Cursor(last.as_str().to_owned()));
        Ok(Page { keys, next })
    }

    /// How long ago 1970 began.
    pub(super) async fn time(self: Arc<Self>) -> Result<Duration> {
        let session = self.sessions.any().await?;
        // What is written to, to learn the time, is there after this.
        self.sessions.counts_from(&session).await?;
        self.sessions.age(&session, 0).await
    }

    /// Writes a record in one transaction with the proof that the entry is there.
    pub(super) async fn note(self: Arc<Self>, stake: Stake, record: Record) -> Result<()> {
        let lost = crate::engine::driver::not_held;
        let node = self.nodes.get(stake.owner).ok_or_else(lost)?;
        let state = node.state();
        let session = state.session.filter(|_| state.holds).ok_or_else(lost)?;
        let (names, acl) = (&self.options().names, self.options().acl);
        let (note, check) = (names.note(&stake.key), Write::Check { path: state.path });
        for _ in 0..3 {
            let set = Write::SetData { path: note.clone(), data: record.0.clone() };
            match session.step(Step::writing(Way::Alone, vec![check.clone(), set])).await {
                Ok(landed) => {
                    let Some(Written::Set(stat)) = landed.written.last() else { return Err(garbled(())) };
                    self.sessions.told_time(*stat);
                    return Ok(());
                }
                Err(Trouble::Refused { at: 0, code: code::NO_NODE }) => return Err(lost()),
                Err(trouble) if trouble.is(code::NO_NODE) => {}
                Err(trouble) => return Err(trouble.into()),
            }
            self.sessions.make(&session, &names.notes(), Kind::Lasting, &[]).await?;
            // Its time is that of the first writing; should somebody else make it first, it is written over.
            let create =
                Write::Create { path: note.clone(), data: record.0.clone(), kind: Kind::Lasting, acl };
            match session.step(Step::writing(Way::Alone, vec![check.clone(), create])).await {
                Ok(_) => return Ok(()),
                Err(Trouble::Refused { at: 0, code: code::NO_NODE }) => return Err(lost()),
                Err(trouble) if trouble.is(code::NODE_EXISTS) || trouble.is(code::NO_NODE) => {}
                Err(trouble) => return Err(trouble.into()),
            }
        }
        Err(refused(code::NODE_EXISTS))
    }
}

/// A holder as its node tells of it. Of one that says nothing but its value little is known.
fn holder(entry: &Entry, data: Vec<u8>, stat: Stat, counts_from: u64) -> Holder {
    let made_by = u64::try_from(stat.made_by).unwrap_or_default().saturating_add(counts_from);
    let (owner, mode, since_unix_ms) = (entry.owner(), entry.mode, u64::try_from(stat.made_at).ok());
    match Told::read(&data) {
        Some(told) => Holder {
            owner,
            mode,
            remaining: told.term,
            raw: told.raw.or(Some(made_by)),
            host: Some(told.host),
            since_unix_ms: told.since_ms.or(since_unix_ms),
            value: told.value,
        },
        // One of ours may have been made anew, with its old number.
        None => Holder {
            owner,
            mode,
            remaining: Duration::ZERO,
            raw: owner.is_none().then_some(made_by),
            host: None,
            since_unix_ms,
            value: data,
        },
    }
}
