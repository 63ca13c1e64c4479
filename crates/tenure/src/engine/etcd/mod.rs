//! etcd.
//!
//! Whoever holds or wants a key has an entry below it, on a lease; the oldest is first in the queue. That is the layout of
//! Go's package `concurrency`, so programs in Go and Tenure exclude each other and wait in one queue. What is asked at
//! the same time is one transaction. See `docs/engines/etcd.md`.

mod client;
mod leases;
mod messages;
mod names;
mod options;
mod watches;

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::{join_all, try_join_all};

use self::client::{Connection, Failure};
use self::leases::{Ears, Lease, Leases, Own, Owned};
use self::messages::{Do, Done, RangeRequest, TimeToLiveRequest, TxnRequest, TxnResponse};
use self::names::{Entry, Queue, end_of};
use self::options::LONGEST_TERM;
pub use self::options::{DEFAULT_REQUEST_LIMIT, Options};
use self::watches::Watches;
pub use super::Credentials;
use super::batch::{Ask, Batched, Capacity, Database, Kept, Said, Seen};
use super::mailboxes::Mailboxes;
use super::ordered::Place;
use super::{
    Answer, Claim, Cursor, Doubt, Engine, Holder, Mode, Page, Record, Released, Renewed, Stake, View,
};
use crate::background::Background;
use crate::error::{Error, ErrorKind, Result};
use crate::key::{Key, Owner};
use crate::promises::{Ends, Promises, Wakes};
use crate::time::{Moment, pushed_term};

const ENGINE: &str = "etcd";
/// What servers grant at least where nothing is configured; each client asks its own.
const SHORTEST_TERM: Duration = Duration::from_secs(2);
/// Clients that may wait for one key: each that joins reads the whole queue.
const LONGEST_QUEUE: usize = 512;
/// How many of a queue one who joins reads: enough to know who is in.
const LOOK: i64 = 12;
/// Flights on their way at the same time.
const LANES: usize = 4;
/// The most questions in one flight. The server counts those that are nested, too, and takes 128 unless it is told.
const MOST: usize = 120;
/// Names that are read for one page of a listing.
const PAGE: i64 = 1000;
/// The most bytes of values in one flight. Each is in it twice, and the server takes a request of 1.5 MiB, unless it is
/// told.
const MOST_BYTES: usize = 512 << 10;
/// How often a claim is asked for alone, where others change the queue all the time.
const TRIES: usize = 16;
/// So many of a queue tell who is in, and who comes next.
const HEAD: i64 = 3;
/// How often it is looked at least for what has ended.
const LOOKS_AGAIN: Duration = Duration::from_secs(1);
/// How often what could not be taken away is tried again.
const TRY_AGAIN: Duration = Duration::from_millis(200);

/// How its URLs are written.
pub(super) const URLS: &[&str] = &["etcd://[user:password@]host[:port][,host[:port]]", "etcds://…"];

/// Connects to the cluster of a URL: `etcd://` or `etcds://[user:password@]host[:port][,host[:port]…]`, with `?prefix=…`,
/// `max_ttl=…` and, for a private certificate authority, `ca=PATH`.
///
/// # Errors
/// `Invalid` for a bad URL, `Denied` for a wrong password, `Unavailable` if no member can be reached or there is no leader.
pub async fn open(url: &str, background: &Background) -> Result<Arc<dyn Engine>> {
    Ok(Arc::new(Etcd::options(url)?.connect(background).await?))
}

/// What it promises, unless `max_ttl` makes the longest term shorter, or the server has another shortest one.
pub(super) fn promises() -> Promises {
    Promises {
        engine: ENGINE,
        shared: true,
        permits: true,
        converts: false,
        fifo: true,
        wakes: Wakes::Watch,
        notes: false,
        ends: Ends::Term,
        token: "the revision of the cluster when the place in the queue was taken. Tokens grow as long as the cluster keeps its \
                data; one that is restored from a backup, or made anew, must begin at a higher revision",
        exclusion: "whoever deletes entries by hand, or writes into them; a backup that is restored",
        shortest_term: SHORTEST_TERM,
        longest_term: LONGEST_TERM,
        longest_queue: LONGEST_QUEUE,
    }
}

/// The engine for a cluster of etcd.
pub struct Etcd {
    store: Arc<Store>,
    batched: Batched,
}

impl fmt::Debug for Etcd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store.fmt(f)
    }
}

impl Etcd {
    /// How to reach a cluster, from a URL; more can be said before connecting.
    ///
    /// # Errors
    /// `Invalid` for a bad URL.
    pub fn options(url: &str) -> Result<Options> {
        Options::from_url(url).map_err(named("connect"))
    }
}

fn named(operation: &'static str) -> impl Fn(Error) -> Error {
    move |error| error.operation(operation).engine(ENGINE)
}

#[async_trait]
impl Engine for Etcd {
    fn promises(&self) -> Promises {
        self.batched.promises()
    }

    async fn claim(&self, claim: &Claim) -> Result<Answer> {
        self.batched.claim(claim).await
    }

    async fn renew(&self, stakes: &[Stake]) -> Vec<Renewed> {
        self.batched.renew(stakes).await
    }

    async fn release(&self, stake: &Stake) -> Result<Released> {
        self.batched.release(stake).await
    }

    async fn note(&self, stake: &Stake, record: &Record) -> Result<()> {
        self.batched.note(stake, record).await
    }

    async fn look(&self, key: &Key) -> Result<View> {
        self.batched.look(key).await
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        self.batched.list(starts_with, after).await
    }

    fn on_doubt(&self, doubt: Doubt) {
        *self.store.on_doubt.lock().unwrap_or_else(PoisonError::into_inner) = Some(doubt);
    }
}

impl Options {
    /// Connects. Requests and renewals run where `background` says; give it to the client, too.
    ///
    /// # Errors
    /// As [`open`], without those about URLs.
    pub async fn connect(self, background: &Background) -> Result<Etcd> {
        // What is asked here leaves nothing behind.
        self.connect_inner(background).await.map_err(|error| named("connect")(error.surely()))
    }

    async fn connect_inner(self, background: &Background) -> Result<Etcd> {
        let (prefix, longest_term) = (self.prefix.clone(), self.longest_term);
        let renewals = Connection::new(self.for_renewals(), background.renewals(), background);
        let requests = Connection::new(self, background.requests(), background);
        requests.connect().await?;
        requests.check_login().await?;
        // Before it is needed: to a distant server it takes longer than a short term.
        renewals.connect().await?;
        // What a server grants to one who asks for less. It ends by itself.
        let shortest_term = leases::grant(1, &requests, background).await?.term;
        if longest_term < shortest_term {
            let what = format!(
                "max_ttl in the URL is shorter than the shortest term of this server, {shortest_term:?}"
            );
            return Err(Error::new(ErrorKind::Invalid, what));
        }
        let promises = Promises { shortest_term, longest_term, ..promises() };
        let store = Store::new(background, &prefix, promises, (requests, renewals));
        let batched = Batched::new(store.clone(), &prefix, background);
        // It is new, so nothing is there yet.
        let _ = store.mailboxes.set(batched.mailboxes());
        Ok(Etcd { store, batched })
    }
}

struct Store {
    background: Background,
    prefix: String,
    /// What its names end with: `<pid>@<host>`.
    identity: String,
    promises: Promises,
    requests: Arc<Connection>,
    /// Apart, so that claims that wait cannot hold renewals up.
    renewals: Arc<Connection>,
    leases: Leases,
    owned: Owned,
    watches: Arc<Watches>,
    ears: Ears,
    mailboxes: OnceLock<Arc<Mailboxes>>,
    on_doubt: Mutex<Option<Doubt>>,
    me: Weak<Store>,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").field("prefix", &self.prefix).finish_non_exhaustive()
    }
}

impl Store {
    fn new(
        background: &Background,
        prefix: &str,
        promises: Promises,
        (requests, renewals): (Arc<Connection>, Arc<Connection>),
    ) -> Arc<Store> {
        let watches = Arc::new(Watches::new(&requests, background.requests()));
        let store = Arc::new_cyclic(|me| Store {
            background: background.clone(),
            prefix: prefix.to_owned(),
            identity: names::identity(),
            promises,
            requests,
            renewals,
            leases: Leases::default(),
            owned: Owned::default(),
            watches,
            ears: Ears::default(),
            mailboxes: OnceLock::new(),
            on_doubt: Mutex::default(),
            me: me.clone(),
        });
        background.requests().spawn(end_in_time(Arc::downgrade(&store)));
        store
    }

    fn directory(&self, key: &Key) -> Vec<u8> {
        names::directory(&self.prefix, key)
    }

    fn key_of(&self, (directory, entry): (usize, Entry)) -> Option<Key> {
        let name = std::str::from_utf8(&entry.name[..directory - 1]).ok()?;
        Key::new(name.strip_prefix(self.prefix.as_str())?).ok()
    }

    /// The name of an entry that is made now, which is nobody else's from now on, and what stands before its value.
    fn name(&self, claim: &Claim, lease: &Lease) -> (Vec<u8>, Vec<u8>) {
        let (directory, since, identity) = (self.directory(&claim.key), names::unix_ms(), &self.identity);
        if claim.value.is_empty() {
            let named = |number| names::numbered(&directory, lease.id, number, claim.mode, identity);
            return (self.owned.name(claim.owner, named), names::content(claim.owner, since));
        }
        let named = |number| {
            let since = since + u64::from(number);
            names::owned(&directory, lease.id, claim.owner, claim.mode, since, identity)
        };
        (self.owned.name(claim.owner, named), Vec::new())
    }

    /// Those who hold a key or wait for it, as far as a question about its queue finds them.
    async fn queue(&self, key: &Key, range: RangeRequest) -> Result<Queue, Failure> {
        Ok(Queue::read(&self.directory(key), self.requests.ask(&range).await?))
    }

    /// The same, of a question among the operations of a transaction.
    fn queue_of(&self, key: &Key, done: Option<Done>) -> Queue {
        Queue::read(&self.directory(key), messages::found(done).unwrap_or_default())
    }

    /// Keeps leases alive. What is on one that has gone is in doubt.
    async fn keep(&self, leases: &[Arc<Lease>], by: &Arc<Connection>) -> Result<(), Failure> {
        let renewals = leases.iter().map(|lease| async move {
            // If the server does not know it any more, it knows nothing of what was on it.
            if !lease.renew(by, &self.background).await? && lease.lose() {
                self.owned.on(lease).into_iter().for_each(|owner| self.doubt(owner));
            }
            Ok(())
        });
        join_all(renewals).await.into_iter().collect()
    }

    /// For how long from `asked` an entry lasts at least, by its lease and by what we take away; at most `term`.
    fn proved(&self, owner: Owner, asked: Moment, term: Duration) -> Duration {
        let left = self.owned.change(owner, |own| own.proved().since(asked));
        left.unwrap_or_default().min(term)
    }

    /// Lets an owner ask at once for what it has, which is gone.
    fn doubt(&self, owner: Owner) {
        let doubt = self.on_doubt.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some(doubt) = doubt {
            doubt.tell(owner);
        }
    }
}

// Entering and leaving.

/// What one question of a flight waits for.
enum Asked<'a> {
    Claim(&'a Claim, Own),
    Release(&'a Stake, Own),
    /// Whether this owner is there at all: claims that were never sent are released, too.
    Look(&'a Stake),
    /// It is not in the flight.
    Alone,
}

/// An entry that is to be deleted.
#[derive(Clone, Copy)]
struct Leaving<'a> {
    key: &'a Key,
    name: &'a [u8],
    created: i64,
    /// Whether it calls the next one: nobody relies on those who leave room for others.
    calls: bool,
    /// Who comes after it, as far as that is known: the first of them is called.
    after: &'a [Entry],
}

impl<'a> Leaving<'a> {
    /// `alone`: there is no other question about its key in the transaction. An entry cannot be called twice, nor be
    /// called and deleted, in one.
    fn of(own: &'a Own, alone: bool) -> Leaving<'a> {
        let after = if alone { &own.after[..] } else { &[] };
        // Those who came after the first of a queue watch it.
        let calls = own.mode == Mode::Exclusive && !own.came_first;
        Leaving { key: &own.key, name: &own.name, created: own.created, calls, after }
    }
}

impl Store {
    /// Questions about different keys, in one transaction.
    async fn ask_together(&self, asks: &[Ask]) -> Result<Vec<Said>> {
        let now = self.background.now();
        let leases = self.leases_for(asks).await?;
        let (mut asked, mut operations) = (Vec::new(), Vec::new());
        let mut room = MOST_BYTES;
        for (at, ask) in asks.iter().enumerate() {
            asked.push(match ask {
                // One that is there already is not entered twice.
                Ask::Claim(claim) if claim.value.len() <= room && self.owned.get(claim.owner).is_none() => {
                    room -= claim.value.len();
                    let own = self.entry(claim, leases[&claim.term].clone(), now);
                    operations.push(self.enter(claim, &own));
                    Asked::Claim(claim, own)
                }
                Ask::Release(stake) => match self.owned.get(stake.owner) {
                    Some(own) => {
                        let mut others = asks[..at].iter().rev().take(1).chain(asks[at + 1..].iter().take(1));
                        let alone = others.all(|other| other.key() != &stake.key);
                        let leaving = Leaving::of(&own, alone);
                        operations.push(match leaving.calls {
                            true => messages::nested(self.leave(leaving)),
                            false => messages::delete(&own.name),
                        });
                        Asked::Release(stake, own)
                    }
                    None => {
                        // One look at a queue serves all who ask for it.
                        if !matches!(asked.last(), Some(Asked::Look(last)) if last.key == stake.key) {
                            operations.push(messages::read(messages::directory(&self.directory(&stake.key))));
                        }
                        Asked::Look(stake)
                    }
                },
                Ask::Claim(_) => Asked::Alone,
            });
        }
        if operations.is_empty() {
            return Ok(asked.iter().map(|_| Said::Alone).collect());
        }
        let leases: Vec<Arc<Lease>> = leases.into_values().collect();
        // Older servers check no rights within nested transactions, and would grant what can be neither renewed nor
        // released. They do check the branch that is never taken.
        let rights = asked.iter().filter_map(|asked| match asked {
            Asked::Claim(_, own) => Some(messages::delete(&own.name)),
            _ => None,
        });
        let txn = messages::given(Vec::new(), operations, rights.collect());
        let (done, kept) = tokio::join!(self.requests.ask(&txn), self.keep(&leases, &self.requests));
        if let Err(failure) = kept {
            // What was proved before still counts.
            tracing::debug!(error = %Error::from(failure), "a lease was not kept alive");
        }
        match done {
            Ok(done) => Ok(self.take_all_in(asked, done)),
            // It takes no claim, and so nothing that travels with one.
            Err(failure) if failure.is_full() => {
                let error = self.failed(failure, &asked, &leases);
                let said = |asked: &Asked<'_>| match asked {
                    Asked::Claim(..) => Said::Refused(error.clone()),
                    _ => Said::Alone,
                };
                Ok(asked.iter().map(said).collect())
            }
            Err(failure) => Err(self.failed(failure, &asked, &leases)),
        }
    }

    fn take_all_in(&self, asked: Vec<Asked<'_>>, done: TxnResponse) -> Vec<Said> {
        let revision = done.header.map_or(0, |header| header.revision);
        let (mut done, mut looked) = (done.responses.into_iter(), None::<(&Key, Queue)>);
        let mut said = Vec::new();
        for asked in asked {
            let Asked::Look(stake) = asked else {
                looked = None;
                said.push(self.take_in(asked, revision, &mut done));
                continue;
            };
            if looked.as_ref().is_none_or(|(key, _)| **key != stake.key) {
                looked = Some((&stake.key, self.queue_of(&stake.key, done.next())));
            }
            let is_there = looked.as_ref().is_some_and(|(_, queue)| queue.of(stake.owner).is_some());
            said.push(if is_there { Said::Alone } else { Said::Released(false) });
        }
        said
    }

    /// A lease for each term that is asked for.
    async fn leases_for(&self, asks: &[Ask]) -> Result<HashMap<Duration, Arc<Lease>>, Failure> {
        let mut leases = HashMap::new();
        for ask in asks {
            if let Ask::Claim(Claim { term, .. }) = ask
                && !leases.contains_key(term)
            {
                leases.insert(*term, self.leases.of(*term, &self.requests, &self.background).await?);
            }
        }
        Ok(leases)
    }

    /// A new entry. It is known before it is sent, so that it can be taken back whatever becomes of the answer.
    fn entry(&self, claim: &Claim, lease: Arc<Lease>, asked: Moment) -> Own {
        let (name, said) = self.name(claim, &lease);
        // It is not taken away before the answer is there: that would come first, and find nothing yet.
        let (key, mode, until) = (claim.key.clone(), claim.mode, asked + Duration::MAX);
        let hears = claim.join && mode == Mode::Exclusive && self.ears.hear(&name);
        let (term, after, came_first) = (claim.term, Vec::new(), false);
        let own = Own {
            key,
            name,
            said,
            mode,
            lease,
            may_be_on: Vec::new(),
            changed: 0,
            created: 0,
            term,
            hears,
            after,
            came_first,
            holds: false,
            asked,
            until,
        };
        self.owned.insert(claim.owner, own.clone());
        own
    }

    /// Enters where there is no other. Otherwise it takes a place in the queue and looks at it; a try only looks.
    fn enter(&self, claim: &Claim, own: &Own) -> Do {
        let directory = self.directory(&claim.key);
        let put = messages::put(&own.name, own.content(&claim.value), own.lease.id);
        let look = messages::read(match claim.mode {
            Mode::Shared => messages::directory(&directory),
            Mode::Exclusive => messages::oldest(LOOK, &directory),
            Mode::Permits { of, .. } => messages::oldest(LOOK + i64::from(of), &directory),
        });
        messages::nested(match claim.join {
            // Where it waited lately somebody is there: to ask whether costs as much as to look who.
            true if own.hears => messages::given(Vec::new(), vec![put, look], Vec::new()),
            true => messages::given(
                vec![messages::nothing_since(&directory, 0)],
                vec![put.clone()],
                vec![put, look],
            ),
            false => messages::given(vec![messages::nothing_since(&directory, 0)], vec![put], vec![look]),
        })
    }

    /// What a flight that failed means: for entries that may be there, and for leases.
    fn failed(&self, failure: Failure, asked: &[Asked<'_>], leases: &[Arc<Lease>]) -> Error {
        // If one of several is gone, the members find out which when they go alone.
        if failure.may_come_late() || failure.is_lease_gone() {
            leases.iter().for_each(|lease| lease.retire());
        }
        for asked in asked {
            match asked {
                Asked::Claim(claim, own) if failure.maybe => {
                    self.owned.change(claim.owner, |known| known.until = own.asked + claim.term);
                }
                Asked::Claim(claim, _) => drop(self.owned.remove(claim.owner)),
                Asked::Release(_, own) => self.may_leave_late(&failure, own),
                Asked::Look(_) | Asked::Alone => {}
            }
        }
        failure.into()
    }

    fn take_in(&self, asked: Asked<'_>, revision: i64, done: &mut impl Iterator<Item = Done>) -> Said {
        match asked {
            Asked::Alone | Asked::Look(_) => Said::Alone,
            Asked::Release(stake, own) => {
                self.owned.remove(stake.owner);
                let leaving = Leaving::of(&own, false);
                if !leaving.calls {
                    return Said::Released(messages::deleted(done.next()).is_some_and(|deleted| deleted > 0));
                }
                let txn = messages::came_to(done.next()).unwrap_or_default();
                Said::Released(self.left(leaving, txn))
            }
            Asked::Claim(claim, own) => {
                let Some(txn) = messages::came_to(done.next()) else { return Said::Alone };
                if txn.succeeded && txn.responses.len() == 1 {
                    self.owned.change(claim.owner, |own| own.came_first = true);
                    return self.granted(claim, revision, own.asked).unwrap_or(Said::Alone);
                }
                let queue = self.queue_of(&claim.key, txn.responses.into_iter().last());
                if claim.join {
                    let place = queue.place_of_newest(&own.name);
                    let placed = self.placed(claim, (&own.name, revision), place, &queue, own.asked);
                    return placed.unwrap_or(Said::Alone);
                }
                self.owned.remove(claim.owner);
                match queue.order.admits(claim.mode) {
                    Err(error) => Said::Refused(error),
                    // Somebody who shares, or nobody but the holders of longer keys.
                    Ok(true) => Said::Alone,
                    Ok(false) => Said::Busy(queue.way(None)),
                }
            }
        }
    }

    /// The claim's own entry holds the key. `None`: it was removed meanwhile.
    fn granted(&self, claim: &Claim, created: i64, asked: Moment) -> Option<Said> {
        let made = self.owned.change(claim.owner, |own| {
            own.created = created;
            let made = !std::mem::replace(&mut own.holds, true);
            if made {
                own.until = asked + claim.term;
            }
            made
        })?;
        let term = self.proved(claim.owner, asked, claim.term);
        Some(Said::Granted { raw: u64::try_from(created).ok()?, term, made })
    }

    /// Says where a claim's own entry is. `None`: it is gone, or must not be there.
    fn placed(
        &self,
        claim: &Claim,
        (name, created): (&[u8], i64),
        place: Place,
        queue: &Queue,
        asked: Moment,
    ) -> Option<Said> {
        self.owned.change(claim.owner, |own| own.created = created)?;
        queue.order.check(claim.mode, queue.find(name)).ok()?;
        match place {
            Place::In => self.granted(claim, created, asked),
            Place::Waits(ahead) if ahead < LONGEST_QUEUE => {
                self.owned.change(claim.owner, |own| {
                    // It may have been called already.
                    if !own.holds {
                        own.asked = own.asked.max(asked);
                        own.until = asked + pushed_term(claim.term);
                    }
                });
                if claim.mode == Mode::Exclusive {
                    self.listen(name);
                }
                let before = queue.before(name);
                // With one ahead the queue may be a quiet one: then a watch is as quick as a call.
                let hears = self.owned.get(claim.owner).is_some_and(|own| own.hears);
                let is_called = hears && before.len() > 1 && before.iter().all(Entry::calls);
                self.follow((claim.owner, claim.mode), before, is_called);
                Some(Said::Busy(queue.way(Some(ahead))))
            }
            Place::Waits(_) | Place::Gone => None,
        }
    }

    async fn claim_alone(&self, claim: &Claim) -> Result<Said> {
        for _ in 0..TRIES {
            let said = match self.owned.get(claim.owner) {
                Some(own) => self.claim_again(claim, &own).await?,
                None if claim.join => self.ask_together(&[Ask::Claim(claim.clone())]).await?.pop(),
                None => self.try_alone(claim).await?,
            };
            match said {
                None | Some(Said::Alone) => {}
                Some(said) => return Ok(said),
            }
        }
        let what = "the keys below this one change all the time; it was not acquired";
        Err(Error::new(ErrorKind::Unavailable, what).advice("try again, or wait for it"))
    }

    /// Enters only if the queue lets it in at once, and nobody came since that was seen.
    async fn try_alone(&self, claim: &Claim) -> Result<Option<Said>> {
        let (now, directory) = (self.background.now(), self.directory(&claim.key));
        let queue = self.queue(&claim.key, messages::directory(&directory)).await?;
        if !queue.order.admits(claim.mode)? {
            return Ok(Some(Said::Busy(queue.way(None))));
        }
        let lease = self.leases.of(claim.term, &self.requests, &self.background).await?;
        let own = self.entry(claim, lease.clone(), now);
        let put = messages::put(&own.name, own.content(&claim.value), lease.id);
        let after = messages::read(messages::name(&own.name));
        let unchanged = messages::nothing_since(&directory, queue.revision);
        let txn = messages::given(vec![unchanged], vec![put, after], Vec::new());
        match self.requests.ask(&txn).await {
            Ok(txn) if txn.succeeded => {
                // Alone in what was read: those who were there before let it in.
                let queue = self.queue_of(&claim.key, txn.responses.into_iter().last());
                let Some(created) = queue.created(&own.name) else { return Ok(None) };
                Ok(self.placed(claim, (&own.name, created), queue.place(&own.name), &queue, now))
            }
            Ok(_) => {
                self.owned.remove(claim.owner);
                Ok(None)
            }
            Err(failure) => Err(self.failed(failure, &[Asked::Claim(claim, own)], &[lease])),
        }
    }

    /// Asks as one who has an entry: its value changes, its lease and its place do not.
    async fn claim_again(&self, claim: &Claim, own: &Own) -> Result<Option<Said>> {
        if own.mode != claim.mode {
            let what = format!("{ENGINE} keeps the mode of a hold in its name: it cannot become another one");
            let error = Error::new(ErrorKind::Unsupported, what);
            return Ok(Some(Said::Refused(error.advice("release it, and acquire it in the other mode"))));
        }
        let now = self.background.now();
        let say = messages::say(&own.name, own.content(&claim.value));
        let look = messages::read(messages::directory(&self.directory(&claim.key)));
        let is_still = messages::is_still(&own.name, own.created);
        let txn = self.requests.ask(&messages::given(vec![is_still], vec![say, look], Vec::new())).await?;
        if !txn.succeeded {
            self.owned.remove(claim.owner);
            return Ok(None);
        }
        let queue = self.queue_of(&claim.key, txn.responses.into_iter().last());
        let created = queue.created(&own.name).unwrap_or(own.created);
        if let Some(said) = self.placed(claim, (&own.name, created), queue.place(&own.name), &queue, now) {
            return Ok(Some(said));
        }
        // It must not stay there.
        self.release_alone(&claim.stake()).await?;
        queue.order.check(claim.mode, queue.find(&own.name))?;
        let what = format!("{LONGEST_QUEUE} clients wait for this key already");
        Ok(Some(Said::Refused(Error::new(ErrorKind::Full, what).advice("try again later"))))
    }

    /// Releases by owner, also what another client has.
    async fn release_alone(&self, stake: &Stake) -> Result<Said> {
        let Some(own) = self.owned.get(stake.owner) else { return self.release_other(stake).await };
        let left = self.let_go(Leaving::of(&own, false)).await;
        let left = left.inspect_err(|failure| self.may_leave_late(failure, &own))?;
        self.owned.remove(stake.owner);
        Ok(Said::Released(left))
    }

    /// Releases what another client has.
    async fn release_other(&self, stake: &Stake) -> Result<Said> {
        let directory = messages::directory(&self.directory(&stake.key));
        let queue = self.queue(&stake.key, directory).await?;
        let Some(entry) = queue.of(stake.owner) else { return Ok(Said::Released(false)) };
        let (name, created, calls) = (&entry.name, entry.created, entry.calls());
        let leaving = Leaving { key: &stake.key, name, created, calls, after: &[] };
        Ok(Said::Released(self.let_go(leaving).await?))
    }

    /// Deletes an entry. By the time that this arrives it may have left, and another one come by the same name.
    async fn let_go(&self, mut leaving: Leaving<'_>) -> Result<bool, Failure> {
        let is_still = messages::is_still(leaving.name, leaving.created);
        loop {
            let leave = messages::nested(self.leave(leaving));
            let txn = messages::given(vec![is_still.clone()], vec![leave], Vec::new());
            match self.requests.ask(&txn).await {
                Ok(txn) => {
                    let left = messages::came_to(txn.responses.into_iter().next());
                    return Ok(left.is_some_and(|left| self.left(leaving, left)));
                }
                // To call the next one is to write: that one finds its turn by itself.
                Err(failure) if failure.is_full() && leaving.calls => leaving.calls = false,
                Err(failure) => return Err(failure),
            }
        }
    }

    /// A release that was not answered may be carried out later. It must not find another entry with this name.
    fn may_leave_late(&self, failure: &Failure, own: &Own) {
        if failure.may_come_late() {
            own.leases().for_each(|lease| lease.retire());
        }
    }

    /// Deletes an entry, and calls the next one; or looks who that is, if somebody came.
    fn leave(&self, entry: Leaving<'_>) -> TxnRequest {
        let (delete, directory) = (messages::delete(entry.name), self.directory(entry.key));
        if !entry.calls {
            return messages::all(vec![delete]);
        }
        let look = vec![delete.clone(), messages::read(messages::oldest(HEAD, &directory))];
        match entry.after.split_first() {
            Some((next, after)) => {
                let (is_there, call) = match next.call(after).filter(|_| !after.is_empty()) {
                    Some(call) => {
                        (messages::is_as_created(&next.name, next.created), messages::say(&next.name, call))
                    }
                    None => (messages::is_still(&next.name, next.created), messages::call(&next.name)),
                };
                messages::given(vec![is_there], vec![delete, call], look)
            }
            None => {
                messages::given(vec![messages::nothing_since(&directory, entry.created)], vec![delete], look)
            }
        }
    }

    /// Whether an entry was there when it was to leave. If another one has to be called, that is done.
    fn left(&self, entry: Leaving<'_>, txn: TxnResponse) -> bool {
        let mut done = txn.responses.into_iter();
        let was_there = messages::deleted(done.next()).is_some_and(|deleted| deleted > 0);
        let queue = self.queue_of(entry.key, done.next());
        // Who is older than the one that left knows of its turn already. Whoever is behind the holder now has lost the one
        // who would have called it.
        let behind = [queue.order.holders().first(), queue.order.waiters().first()].into_iter().flatten();
        let next = behind.into_iter().find(|next| next.calls() && next.created > entry.created);
        if let Some(Entry { name, created, .. }) = next {
            let is_still = messages::is_still(name, *created);
            let call = messages::given(vec![is_still], vec![messages::call(name)], Vec::new());
            let by = self.requests.clone();
            // Without it, it finds out a little later.
            self.background.requests().spawn(async move { by.ask(&call).await.map(drop) });
        }
        was_there
    }
}

// Renewing.

/// What is asked for one stake: where its answers are.
struct Renewal {
    own: Own,
    /// Among those about names: of one that holds, is moved, or may have been.
    name: Option<usize>,
    /// Among those about queues: of one that waits.
    directory: Option<usize>,
}

/// The operations of a renewal.
#[derive(Default)]
struct Questions {
    /// Looks at single names, or moves of entries, which look first.
    names: Vec<Do>,
    /// Looks at whole queues, one for each.
    directories: Vec<Do>,
    directory_of: HashMap<Vec<u8>, usize>,
    /// What is to be kept alive.
    leases: Vec<Arc<Lease>>,
}

impl Questions {
    fn directory(&mut self, directory: Vec<u8>) -> usize {
        let next = self.directories.len();
        *self.directory_of.entry(directory).or_insert_with_key(|directory| {
            self.directories.push(messages::read(messages::directory(directory)));
            next
        })
    }

    fn lease(&mut self, lease: &Arc<Lease>) {
        if !self.leases.iter().any(|known| known.id == lease.id) {
            self.leases.push(lease.clone());
        }
    }
}

impl Store {
    /// One answer per stake, in order.
    async fn renew_all(&self, stakes: &[Stake], stay: bool) -> Result<Vec<Kept>, Failure> {
        let now = self.background.now();
        let (mut asked, mut questions) = (Vec::new(), Questions::default());
        for stake in stakes {
            asked.push(self.to_renew(stake, now, stay, &mut questions).await?);
        }
        let by = &self.renewals;
        let (names, directories) =
            (self.in_flights(questions.names, by), self.in_flights(questions.directories, by));
        let ((), names, directories) =
            tokio::try_join!(self.keep(&questions.leases, by), names, directories)?;
        let (mut names, directories) = (names.into_iter().map(Some).collect::<Vec<_>>(), directories);
        let mut queues: Vec<Option<Queue>> = directories.iter().map(|_| None).collect();
        let answers = stakes.iter().zip(asked).map(|(stake, asked)| {
            let Some(Renewal { own, name, directory }) = asked else { return Kept::Lost };
            let seen = name.and_then(|at| messages::seen(names[at].take()));
            let seen = seen.filter(|seen| own.created == 0 || seen.create_revision == own.created);
            if let Some(seen) = &seen {
                self.owned.change(stake.owner, |own| own.seen(seen));
            }
            let kept = match directory {
                None => self.kept(stake, seen.is_some(), now),
                Some(at) => {
                    let directory = || self.queue_of(&stake.key, Some(directories[at].clone()));
                    let queue = queues[at].get_or_insert_with(directory);
                    self.still_waits(stake, &own, queue, now)
                }
            };
            if matches!(kept, Kept::Lost) {
                self.owned.remove(stake.owner);
            }
            kept
        });
        Ok(answers.collect())
    }

    /// What is to be asked for a stake. `None`: it has no entry any more. `stays`: it is not moved to another lease.
    async fn to_renew(
        &self,
        stake: &Stake,
        now: Moment,
        stays: bool,
        questions: &mut Questions,
    ) -> Result<Option<Renewal>, Failure> {
        // From here on it is not taken away before the answer counts.
        let Some(own) = self.owned.change(stake.owner, |own| {
            let term = if own.holds { own.lease.term.max(stake.term) } else { pushed_term(stake.term) };
            own.until = own.until.max(now + term);
            own.clone()
        }) else {
            return Ok(None);
        };
        let to = if stays { own.lease.clone() } else { self.lease_for(stake, &own).await? };
        let noted = self.owned.change(stake.owner, |own| {
            // It may have entered meanwhile: then it does not go where it was to wait.
            let moves = to.id != own.lease.id && (!own.holds || to.term >= own.lease.term);
            if moves {
                own.leaves_for(&to);
            }
            (own.clone(), moves)
        });
        let Some((own, moves)) = noted else { return Ok(None) };
        // If it is moved, it does not matter how long it would have stayed.
        own.leases().skip(usize::from(moves)).for_each(|lease| questions.lease(lease));
        let name = (own.holds || !own.may_be_on.is_empty()).then(|| {
            questions.names.push(if moves {
                messages::carry(&own.name, own.created, (own.lease.id, to.id))
            } else {
                messages::read(messages::name(&own.name))
            });
            questions.names.len() - 1
        });
        let directory = (!own.holds).then(|| questions.directory(self.directory(&own.key)));
        Ok(Some(Renewal { own, name, directory }))
    }

    /// One with the term of the stake, but not shorter than what it has; for one who waits a short one, so that a dead
    /// client holds up those behind it for a moment only.
    async fn lease_for(&self, stake: &Stake, own: &Own) -> Result<Arc<Lease>, Failure> {
        let place = pushed_term(stake.term);
        let fits = match own.holds {
            true => own.lease.term >= stake.term,
            false => own.lease.term < place + Duration::from_secs(1),
        };
        if fits && !own.lease.is_retired() {
            return Ok(own.lease.clone());
        }
        let term = if own.holds { stake.term.max(own.lease.term) } else { place };
        self.leases.of(term, &self.renewals, &self.background).await
    }

    /// Carries out operations, as many at a time as the server takes.
    async fn in_flights(&self, mut operations: Vec<Do>, by: &Arc<Connection>) -> Result<Vec<Done>, Failure> {
        let mut flights = Vec::new();
        while !operations.is_empty() {
            let rest = operations.split_off(operations.len().min(MOST));
            let txn = messages::all(std::mem::replace(&mut operations, rest));
            flights.push(async move { by.ask(&txn).await });
        }
        let done = try_join_all(flights).await?;
        Ok(done.into_iter().flat_map(|done| done.responses).collect())
    }

    fn still_waits(&self, stake: &Stake, asked: &Own, queue: &Queue, now: Moment) -> Kept {
        match queue.place(&asked.name) {
            Place::Gone => Kept::Lost,
            Place::In => {
                self.owned.change(stake.owner, |own| own.holds = true);
                self.kept(stake, true, now)
            }
            Place::Waits(ahead) => {
                let is_there = self.owned.change(stake.owner, |own| {
                    own.asked = own.asked.max(now);
                    !own.is_gone()
                });
                self.follow((stake.owner, asked.mode), queue.before(&asked.name), false);
                if is_there == Some(true) { Kept::Waits(queue.way(Some(ahead))) } else { Kept::Lost }
            }
        }
    }

    /// It lasts as long as its lease is proved, if both are there.
    fn kept(&self, stake: &Stake, is_there: bool, now: Moment) -> Kept {
        let term = self.owned.change(stake.owner, |own| (!own.is_gone()).then_some(own.lease.term)).flatten();
        match term.filter(|_| is_there) {
            Some(term) => Kept::Holds(self.proved(stake.owner, now, term)),
            None => Kept::Lost,
        }
    }
}

fn holder(entry: &Entry, remaining: Duration) -> Holder {
    let (host, since_unix_ms) = (entry.host().map(str::to_owned), entry.since);
    let (owner, mode, value) = (entry.owner, entry.mode, entry.value.clone());
    Holder { owner, mode, remaining, raw: u64::try_from(entry.created).ok(), host, since_unix_ms, value }
}

/// Takes entries away whose time is over, as long as the store lives.
async fn end_in_time(store: Weak<Store>) {
    loop {
        let Some(now) = store.upgrade() else { return };
        let time = now.background.now();
        let (ended, next) = now.owned.due(time, time + LOOKS_AGAIN);
        let sooner = now.owned.sooner.clone();
        if !ended.is_empty() {
            let by = now.requests.clone();
            now.background.requests().spawn(take_away(ended, by, store.clone()));
        }
        drop(now);
        tokio::select! {
            () = sooner.notified() => {}
            // A timer stands still while the machine is suspended, the clock does not.
            () = tokio::time::sleep(next.since(time)) => {}
        }
    }
}

/// Deletes entries, or at last sees to it that their leases end. Nobody is called: whoever waits finds its turn by itself.
async fn take_away(ended: Vec<Own>, by: Arc<Connection>, store: Weak<Store>) {
    for some in ended.chunks(MOST) {
        let deletions: Vec<Do> = some.iter().map(|own| messages::delete(&own.name)).collect();
        let txn = messages::all(deletions);
        while by.ask(&txn).await.is_err() {
            some.iter().flat_map(Own::leases).for_each(|lease| lease.retire());
            // Nobody else keeps them alive then.
            if some.iter().all(Own::is_gone) || Arc::strong_count(&by) == 1 {
                break;
            }
            tokio::time::sleep(TRY_AGAIN).await;
        }
        if let Some(store) = store.upgrade() {
            some.iter().for_each(|own| store.owned.free(&own.name));
        }
    }
}

fn timeless() -> Error {
    let what = "etcd tells no time, so a record beside a key could not be given its age";
    Error::new(ErrorKind::Unsupported, what).advice("use another engine for work that is done once")
}

#[async_trait]
impl Database for Store {
    fn promises(&self) -> Promises {
        self.promises.clone()
    }

    fn capacity(&self) -> Capacity {
        let limit = self.requests.limit();
        // Two claims of one key in one transaction would both succeed (R16): what they make has one revision.
        Capacity { limit, flights: LANES, requests: MOST, of_a_key: MOST, ends_with_a_claim: true }
    }

    async fn fly(&self, asks: &[Ask], alone: bool) -> Result<Vec<Said>> {
        match asks {
            [Ask::Claim(claim)] if alone => Ok(vec![self.claim_alone(claim).await?]),
            [Ask::Release(stake)] if alone => Ok(vec![self.release_alone(stake).await?]),
            _ => self.ask_together(asks).await,
        }
    }

    async fn renew(&self, stakes: &[Stake]) -> Result<Vec<Kept>> {
        match self.renew_all(stakes, false).await {
            // What is moved is written.
            Err(failure) if failure.is_full() => Ok(self.renew_all(stakes, true).await?),
            kept => Ok(kept?),
        }
    }

    async fn note(&self, _stake: &Stake, _record: &Record) -> Result<bool> {
        Err(timeless())
    }

    async fn time(&self) -> Result<Duration> {
        Err(timeless())
    }

    async fn look(&self, key: &Key) -> Result<Seen> {
        let directory = self.directory(key);
        let queue = self.queue(key, messages::directory(&directory)).await?;
        let mut left: BTreeMap<i64, Duration> =
            queue.order.holders().iter().map(|entry| (entry.lease, Duration::ZERO)).collect();
        let leases: Vec<i64> = left.keys().copied().collect();
        let asked = leases.into_iter().map(|id| async move {
            let answer = self.requests.ask(&TimeToLiveRequest { id }).await?;
            // Gone since: then its holder is, too.
            Ok::<_, Failure>((id, u64::try_from(answer.ttl).ok()))
        });
        for (lease, seconds) in try_join_all(asked).await? {
            match seconds {
                Some(seconds) => left.insert(lease, Duration::from_secs(seconds)),
                None => left.remove(&lease),
            };
        }
        let holders =
            queue.order.holders().iter().filter_map(|entry| Some(holder(entry, *left.get(&entry.lease)?)));
        Ok(Seen {
            holders: holders.collect(),
            waiters: queue.order.waiters().iter().filter_map(|entry| entry.owner).collect(),
            note: None,
            physical: vec![String::from_utf8_lossy(&directory).into_owned()],
        })
    }

    async fn list(&self, starts_with: &str, after: Option<&Cursor>) -> Result<Page> {
        let start = format!("{}{starts_with}", self.prefix).into_bytes();
        let range_end = end_of(&start);
        let key = match after {
            Some(cursor) => cursor.0.clone().into_bytes(),
            None if start.is_empty() => vec![0],
            None => start,
        };
        let found = self
            .requests
            .ask(&RangeRequest { key, range_end, limit: PAGE, keys_only: true, ..RangeRequest::default() })
            .await?;
        // The name after the last one: a directory is longer than any name in it that was seen.
        let next = found.kvs.last().filter(|_| found.more).map(|last| {
            let mut next = String::from_utf8_lossy(&last.key).into_owned();
            next.push('\0');
            Cursor(next)
        });
        let candidates = found.kvs.iter().filter(|found| names::may_be_entry(&found.key));
        let looks = candidates.map(|found| messages::read(messages::name(&found.key))).collect();
        let seen = self.in_flights(looks, &self.requests).await?.into_iter();
        let mut keys: Vec<Key> =
            seen.filter_map(|seen| self.key_of(names::read(messages::seen(Some(seen))?)?)).collect();
        keys.dedup();
        Ok(Page { keys, next })
    }
}
