//! One run of random operations. Each is applied to both the store and the model, and the results are
//! compared.
//!
//! The parameter `index` selects the key that an operation uses.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tenure::ErrorKind;
use tenure::engine::{
    AcquireRequest, Answer, Ends, Engine, Grant, LockEntry, Mode, Owner, Released, Renewed, Wakes, Woken,
};
use tenure_lab::judge::fits;
use tokio::time::{Instant, sleep_until};

use super::Played;
use super::reference::{KeyModel, Participant};
use crate::suite::tools::keys::key;
use crate::suite::tools::requests::{has_token_per_entry, poll_for_grant, renew, wait_for_handoff};

/// The TTL of live participants, which outlasts a run.
const LONG_TTL: Duration = Duration::from_secs(30);

/// The TTL of participants that die right after their acquire request. It also applies to their queue
/// entries.
const SHORT_TTL: Duration = Duration::from_secs(1);

/// No request is sent if a participant may expire within this time, because a request may take that long.
const EXPIRY_MARGIN: Duration = Duration::from_millis(250);

/// How long after its TTL an entry has certainly expired.
const EXPIRY_DELAY: Duration = Duration::from_millis(25);

/// How often live participants renew. A queue entry lasts for three seconds.
const REFRESH_INTERVAL: Duration = Duration::from_millis(900);

/// After this time without a refresh, the queue entries of live participants may have expired.
const MAX_REFRESH_GAP: Duration = Duration::from_millis(2_700);

/// How soon a waiter must learn that it was admitted.
const GRANT_TIMEOUT: Duration = Duration::from_millis(600);

/// How many permits there are.
const TOTAL_PERMITS: u32 = 5;

/// The machine stalled, so it is unknown which participants had expired at what time.
pub(super) struct Stalled;

type StepResult = Result<(), Stalled>;

pub(super) struct Run<'a> {
    clients: &'a [Arc<dyn Engine>],
    random: StdRng,
    models: Vec<KeyModel>,
    /// Every acquire request that was sent, with the index of its client.
    pub(super) requests: Vec<(usize, LockEntry)>,
    refreshed: Instant,
    log: Vec<String>,
    pub(super) played: Played,
}

impl<'a> Run<'a> {
    pub(super) fn new(clients: &'a [Arc<dyn Engine>], seed: u64) -> Run<'a> {
        let mut models = Vec::new();
        for (name, permits) in [("one", false), ("two", clients[0].guarantees().permits), ("three", false)] {
            models.push(KeyModel {
                key: key(name),
                permits,
                holders: Vec::new(),
                waiting: VecDeque::new(),
                last: 0,
                departed: None,
            });
        }
        let random = StdRng::seed_from_u64(seed);
        let refreshed = Instant::now();
        let played = Played::default();
        Run { clients, random, models, requests: Vec::new(), refreshed, log: Vec::new(), played }
    }

    pub(super) async fn execute(&mut self, steps: u32) -> StepResult {
        for _ in 0..steps {
            let index = self.random.random_range(0..self.models.len());
            self.wait_for_expiries(false).await?;
            self.refresh(REFRESH_INTERVAL).await?;
            let start = Instant::now();
            match self.random.random_range(0..100) {
                0..45 => self.acquire(index, start).await?,
                45..75 => self.release(index).await?,
                75..83 => self.convert(index).await?,
                83..88 => self.acquire_conflicting(index).await?,
                88..96 => self.renew(index).await?,
                _ => self.wait_for_expiries(true).await?,
            }
            self.check_handoffs(index, start).await?;
            self.compare(index).await?;
            self.played.steps += 1;
        }
        Ok(())
    }

    fn mode(&mut self, index: usize) -> Mode {
        let shared = self.clients[0].guarantees().shared;
        if self.models[index].permits {
            Mode::Permits { take: self.random.random_range(1..=TOTAL_PERMITS), of: TOTAL_PERMITS }
        } else if shared && self.random.random_bool(0.65) {
            Mode::Shared
        } else {
            Mode::Exclusive
        }
    }

    /// Sends the acquire request of a new participant, which may die right afterwards.
    async fn acquire(&mut self, index: usize, start: Instant) -> StepResult {
        let mode = self.mode(index);
        let owner = Owner::from_id(self.random.random());
        let client = self.random.random_range(0..self.clients.len());
        let dies = self.random.random_bool(0.1);
        let join = self.random.random_bool(0.75);
        let model = &mut self.models[index];
        // An engine that binds locks to connections takes a lock for its waiter as soon as that is free. A waiter
        // therefore cannot play dead behind a participant that expires just before it.
        let is_kept_alive = self.clients[client].guarantees().ends == Ends::Connection
            && model.participants().any(|participant| participant.expiry.is_some());
        let dies = dies && !is_kept_alive;
        let ttl = if dies { SHORT_TTL } else { LONG_TTL };
        let request = AcquireRequest::new(model.key.clone(), owner, mode, ttl).with_join(join);
        let expects_grant = model.grants_immediately(mode);
        let waiting = model.waiting.len();
        // Expired queue entries may still be counted.
        let is_position =
            |ahead: Option<usize>| ahead.is_some() == join && ahead.is_none_or(|ahead| ahead >= waiting);
        self.requests.push((client, request.lock_entry()));
        let reply = self.clients[client].acquire(&request).await;
        self.log.push(format!("{index}: acquire {owner} {mode:?} dies: {dies} join: {join} -> {reply:?}"));
        let expiry = dies.then(|| (start + SHORT_TTL, Instant::now() + SHORT_TTL));
        let participant = Participant {
            lock_entry: request.lock_entry(),
            client,
            busy: None,
            raw: 0,
            granted_by_refresh: false,
            expiry,
        };
        match reply {
            Ok(Answer::Granted(grant)) if expects_grant && grant.made => {
                model.holders.push(Participant { raw: grant.raw, ..participant });
                self.played.entered += 1;
                self.check_token(index, grant, self.models[index].last)
            }
            Ok(Answer::Busy(busy)) if !expects_grant && is_position(busy.ahead) => {
                if join {
                    model.waiting.push_back(Participant { busy: Some(busy), ..participant });
                }
                Ok(())
            }
            _ => self.mismatch("the reply differs from the model"),
        }
    }

    /// Releases a holder or a waiter, or repeats the release of a participant that has left.
    async fn release(&mut self, index: usize) -> StepResult {
        let prefers_holder = self.random.random_bool(0.7);
        let model = &mut self.models[index];
        let holder_count = model.holders.len();
        let waiting = model.waiting.len();
        let left = match (prefers_holder, holder_count, waiting) {
            (true, 1.., _) => Some(model.holders.remove(self.random.random_range(0..holder_count))),
            (_, _, 1..) => model.waiting.remove(self.random.random_range(0..waiting)),
            _ => None,
        };
        let (own_client, entry, expiry, expected) = match (left, model.departed.clone()) {
            (Some(participant), _) => {
                (participant.client, participant.lock_entry, participant.expiry, Released::Released)
            }
            (None, Some(departed)) => (0, departed, None, Released::WasLost),
            (None, None) => return Ok(()),
        };
        // Sometimes another client releases a holder's lock, as an operator would.
        let client =
            if self.random.random_bool(0.8) || !prefers_holder || holder_count == 0 { own_client } else { 0 };
        let reply = self.clients[client].release(&entry).await;
        self.log.push(format!("{index}: release {} by {client} -> {reply:?}", entry.owner));
        self.models[index].departed = Some(entry);
        check_not_expired(expiry)?;
        match reply {
            Ok(released) if released == expected => Ok(()),
            _ => self.mismatch("the reply differs from the model"),
        }
    }

    /// Requests another mode for a holder, which must either get it without a gap or keep its current mode.
    async fn convert(&mut self, index: usize) -> StepResult {
        let mode = self.mode(index);
        let guarantees = self.clients[0].guarantees();
        let model = &mut self.models[index];
        if model.permits || model.holders.is_empty() {
            return Ok(());
        }
        let holder = self.random.random_range(0..model.holders.len());
        let LockEntry { key, owner, mode: old_mode, .. } = model.holders[holder].lock_entry.clone();
        let mode = if guarantees.converts { mode } else { old_mode };
        let others = model.holders.iter().filter(|other| other.lock_entry.owner != owner);
        let expects_grant = fits(mode, others.map(|other| other.lock_entry.mode));
        let participant = &mut model.holders[holder];
        let request = AcquireRequest::new(key, owner, mode, LONG_TTL).with_value("converted");
        let Ok(reply) =
            tokio::time::timeout(GRANT_TIMEOUT, self.clients[participant.client].acquire(&request)).await
        else {
            return self.mismatch("a holder waits for another mode");
        };
        self.log.push(format!("{index}: convert {owner} from {old_mode:?} to {mode:?} -> {reply:?}"));
        match reply {
            Ok(Answer::Granted(grant)) if expects_grant && !grant.made => {
                participant.lock_entry.mode = mode;
                self.played.converted += 1;
                if has_token_per_entry(&guarantees) && grant.raw == participant.raw {
                    return Ok(());
                }
                participant.raw = grant.raw;
                self.check_token(index, grant, self.models[index].last)
            }
            Ok(Answer::Busy(busy)) if !expects_grant && busy.ahead.is_none() => Ok(()),
            _ => self.mismatch("the reply differs from the model"),
        }
    }

    /// Requests a different total of permits, or mixes a lock with a semaphore. The store must reject that
    /// without effect.
    async fn acquire_conflicting(&mut self, index: usize) -> StepResult {
        let model = &self.models[index];
        if model.holders.is_empty() && model.waiting.is_empty() {
            return Ok(());
        }
        let guarantees = self.clients[0].guarantees();
        let other_total = Mode::Permits { take: 1, of: TOTAL_PERMITS + 1 };
        let conflicting = [
            other_total,
            if model.permits { Mode::Exclusive } else { Mode::Permits { take: 1, of: TOTAL_PERMITS } },
        ];
        let mode = *conflicting.choose(&mut self.random).expect("there are two modes");
        if !guarantees.permits {
            return Ok(());
        }
        let owner = Owner::from_id(self.random.random());
        let request = AcquireRequest::new(model.key.clone(), owner, mode, LONG_TTL).with_join(true);
        let reply = self.clients[0].acquire(&request).await;
        self.log.push(format!("{index}: acquire {owner} {mode:?}, conflicting -> {reply:?}"));
        let is_rejection = |error: &tenure::Error| {
            matches!(error.kind(), ErrorKind::Invalid | ErrorKind::NotALock) && !error.may_have_taken_effect()
        };
        if reply.as_ref().is_err_and(is_rejection) {
            Ok(())
        } else {
            self.mismatch("a conflicting request was not rejected")
        }
    }

    /// Checks that the live participants of a key can renew, and that one that has left cannot.
    async fn renew(&mut self, index: usize) -> StepResult {
        if let Some(departed) = self.models[index].departed.clone() {
            let reply = renew(&*self.clients[0], &departed).await;
            self.log.push(format!("{index}: renew {}, who left -> {reply:?}", departed.owner));
            if !matches!(reply, Renewed::Lost) {
                return self.mismatch("the renewal of a released entry reported no loss");
            }
        }
        self.renew_all(index, false).await
    }

    /// Renews the live participants. With `after_expiry`, it also refreshes the queue entries of the dying
    /// ones.
    async fn renew_all(&mut self, index: usize, after_expiry: bool) -> StepResult {
        let KeyModel { holders, waiting, .. } = &mut self.models[index];
        let holder_count = holders.len();
        for (position, participant) in holders.iter_mut().chain(waiting).enumerate() {
            let waits = position >= holder_count;
            let start = Instant::now();
            if participant.expiry.is_some() && !(after_expiry && waits) {
                continue;
            }
            match renew(&*self.clients[participant.client], &participant.lock_entry).await {
                Renewed::Kept(ttl) if !waits && ttl > LONG_TTL - EXPIRY_MARGIN * 4 => {}
                // After an expiry, the refresh itself may have granted the lock.
                Renewed::Kept(_) if waits && after_expiry => participant.granted_by_refresh = true,
                Renewed::Waiting(busy) if waits => {
                    participant.expiry =
                        participant.expiry.map(|_| (start + SHORT_TTL, Instant::now() + SHORT_TTL));
                    participant.busy.get_or_insert(busy);
                }
                reply => {
                    self.log.push(format!("{index}: renew {} -> {reply:?}", participant.lock_entry.owner));
                    return self.mismatch("the reply differs from the model");
                }
            }
        }
        Ok(())
    }

    fn expiries(&self) -> impl Iterator<Item = (Instant, Instant)> {
        self.models.iter().flat_map(KeyModel::participants).filter_map(|participant| participant.expiry)
    }

    /// Returns the time by which all participants whose earliest expiry is due have certainly expired.
    fn expired_by(&self, is_due: impl Fn(Instant) -> bool) -> Option<Instant> {
        self.expiries()
            .filter(|(earliest, _)| is_due(*earliest))
            .map(|(_, latest)| latest + EXPIRY_DELAY)
            .max()
    }

    /// Waits until no participant is about to expire or, with `all_dying`, until all dying ones have expired.
    /// The remaining waiters then refresh their entries, as the engine contract requires.
    async fn wait_for_expiries(&mut self, all_dying: bool) -> StepResult {
        loop {
            let soon = Instant::now() + if all_dying { SHORT_TTL * 2 } else { EXPIRY_MARGIN };
            let Some(mut deadline) = self.expired_by(|earliest| earliest < soon) else { return Ok(()) };
            // Also wait for those that may expire meanwhile.
            while let Some(later) =
                self.expired_by(|earliest| earliest <= deadline).filter(|later| *later > deadline)
            {
                deadline = later;
            }
            self.refresh(Duration::ZERO).await?;
            sleep_until(deadline).await;
            for index in self.remove_expired(deadline) {
                let start = Instant::now();
                self.renew_all(index, true).await?;
                self.check_handoffs(index, start).await?;
                self.compare(index).await?;
            }
        }
    }

    /// Removes the expired participants from the model, and returns the indices of their keys.
    fn remove_expired(&mut self, deadline: Instant) -> Vec<usize> {
        let lives =
            |participant: &Participant| participant.expiry.is_none_or(|(earliest, _)| earliest > deadline);
        let mut affected = Vec::new();
        for (index, model) in self.models.iter_mut().enumerate() {
            let died = model.participants().filter(|participant| !lives(participant)).count();
            model.holders.retain(lives);
            model.waiting.retain(lives);
            if died > 0 {
                self.played.died += u32::try_from(died).expect("the count is small");
                self.log.push(format!("{index}: {died} expired"));
                affected.push(index);
            }
        }
        affected
    }

    /// Checks that the waiters that the model admits get the key and are notified, and that no other waiter
    /// is woken.
    async fn check_handoffs(&mut self, index: usize, start: Instant) -> StepResult {
        let admitted = self.models[index].admit();
        let before = self.models[index].last;
        for mut participant in admitted {
            let client = &*self.clients[participant.client];
            let entry = &participant.lock_entry;
            self.log.push(format!("{index}: {} is admitted", entry.owner));
            let busy = participant.busy.take();
            let granted_by_refresh = participant.granted_by_refresh;
            let granted = async {
                match busy {
                    Some(busy) if !granted_by_refresh => wait_for_handoff(client, entry, busy).await,
                    // The unread wakeup is kept, because dropping it would release the grant.
                    _unread => poll_for_grant(client, entry).await,
                }
            };
            let granted = tokio::time::timeout(GRANT_TIMEOUT, granted).await;
            check_not_expired(participant.expiry)?;
            let Ok(grant) = granted else {
                return self.mismatch("an admitted waiter was not notified");
            };
            participant.expiry = participant.expiry.map(|_| (start + SHORT_TTL, Instant::now() + SHORT_TTL));
            if participant.expiry.is_none() && !matches!(renew(client, entry).await, Renewed::Kept(_)) {
                return self.mismatch("an admitted waiter cannot renew its lock");
            }
            self.check_token(index, grant, before)?;
            self.models[index].holders.push(Participant { raw: grant.raw, ..participant });
            self.played.handed += 1;
        }
        self.check_no_spurious_wakeup(index).await
    }

    async fn check_no_spurious_wakeup(&mut self, index: usize) -> StepResult {
        let polls = self.clients[0].guarantees().wakes == Wakes::Poll;
        for participant in &mut self.models[index].waiting {
            let Some(busy) = &mut participant.busy else { continue };
            let Poll::Ready(woken) = poll_fn(|cx| Poll::Ready(busy.wake.poll_unpin(cx))).await else {
                continue;
            };
            participant.busy = None;
            // Where waiters poll, a timer wakes them.
            if !(polls && woken == Woken::Ask) {
                self.log.push(format!("{index}: {} was woken with {woken:?}", participant.lock_entry.owner));
                return self.mismatch("a blocked waiter was woken");
            }
        }
        Ok(())
    }

    fn check_token(&mut self, index: usize, grant: Grant, before: u64) -> StepResult {
        if grant.raw <= before {
            self.log.push(format!("{index}: token {} after {before}", grant.raw));
            return self.mismatch("the token did not increase");
        }
        self.models[index].last = self.models[index].last.max(grant.raw);
        Ok(())
    }

    /// Checks that a random client's view equals the model.
    async fn compare(&mut self, index: usize) -> StepResult {
        let key = self.models[index].key.clone();
        let client = self.random.random_range(0..self.clients.len());
        let Ok(view) = self.clients[client].inspect(&key).await else {
            return self.mismatch("the key cannot be inspected");
        };
        let model = &self.models[index];
        let mut seen: Vec<_> =
            view.holders.iter().filter_map(|holder| Some((holder.owner?, holder.mode))).collect();
        let mut holders: Vec<_> = model
            .holders
            .iter()
            .map(|participant| (participant.lock_entry.owner, participant.lock_entry.mode))
            .collect();
        seen.sort_unstable();
        holders.sort_unstable();
        let waiting: Vec<Owner> =
            model.waiting.iter().map(|participant| participant.lock_entry.owner).collect();
        if seen != holders || view.waiters != waiting {
            self.log.push(format!("{index}: {view:#?}\nshould be {holders:?}, then {waiting:?}"));
            return self.mismatch("the store's state differs from the model");
        }
        Ok(())
    }

    /// Renews the live participants if their last renewal is at least `min_age` old.
    async fn refresh(&mut self, min_age: Duration) -> StepResult {
        if self.refreshed.elapsed() >= min_age {
            let start = Instant::now();
            for index in 0..self.models.len() {
                self.renew_all(index, false).await?;
            }
            self.refreshed = start;
        }
        Ok(())
    }

    /// Panics with the recent operations, unless a stall could explain the mismatch.
    #[track_caller]
    fn mismatch(&self, what: &str) -> StepResult {
        self.expiries().try_for_each(|expiry| check_not_expired(Some(expiry)))?;
        if self.refreshed.elapsed() > MAX_REFRESH_GAP {
            return Err(Stalled);
        }
        let last = &self.log[self.log.len().saturating_sub(25)..];
        panic!("{what}, after {} operations. The last:\n{}", self.played.steps, last.join("\n"));
    }
}

/// Fails if the participant may have expired.
fn check_not_expired(expiry: Option<(Instant, Instant)>) -> StepResult {
    match expiry {
        Some((earliest, _)) if earliest <= Instant::now() => Err(Stalled),
        _ => Ok(()),
    }
}
