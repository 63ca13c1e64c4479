//! The voters. Bids and releases that are ready together are sent as a batch (R16), in one request to each voter, and one task
//! counts the replies.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::oneshot;

use super::protocol::{AHEAD, Bid, Held, Return, Says, Voter};
use crate::background::Background;
use crate::engine::Released;
use crate::engine::redis::lock::micros;
use crate::error::{Error, ErrorKind, Result, closed};
use crate::time::Moment;

/// How long to wait for the remaining voters after a majority has replied, if more replies are useful.
const LAST_ANSWERS: Duration = Duration::from_millis(50);

/// The pause before a failed release is retried.
const RETRY_AFTER: Duration = Duration::from_millis(250);
/// The largest batch: a server does nothing else while it runs one.
const BATCH: usize = 64;
/// Batches of one kind that may be in flight. Requests that arrive meanwhile wait for the next batch.
const MOST_IN_FLIGHT: usize = 2;
/// How long a batch without a reply delays the next one.
const HOLDS_UP: Duration = Duration::from_millis(20);
/// The most requests that may wait for a batch (R14).
const MOST_WAITING: usize = 65_536;

/// The servers, and the requests queued for them.
pub(super) struct Voters {
    pub(super) all: Vec<Arc<dyn Voter>>,
    pub(super) ballots: Ballots,
    pub(super) background: Background,
    /// How long a round may take.
    pub(super) limit: Duration,
    bidders: BatchQueue<Bidder>,
    releasers: BatchQueue<Releaser>,
}

/// Pending replies, each with its voter's index. After a drop the requests still run to completion.
pub(super) struct Answers<T: Send + 'static> {
    waiting: FuturesUnordered<BoxFuture<'static, (usize, Result<T>)>>,
    majority: usize,
    limit: Duration,
    background: Background,
}

impl<T: Send + 'static> Answers<T> {
    /// The next answer; `None` when there is no more, or when the time is over.
    pub(super) async fn next(&mut self, until: Moment) -> Option<(usize, Result<T>)> {
        tokio::select! {
            biased;
            answer = self.waiting.next() => answer,
            () = self.background.sleep_until(until) => None,
        }
    }

    /// The replies of all voters that reply soon: at least a majority.
    pub(super) async fn all(mut self) -> Result<Vec<T>> {
        let (mut replies, mut trouble) = (Vec::new(), None);
        let mut until = self.background.now() + self.limit;
        while let Some((_, answer)) = self.next(until).await {
            match answer {
                Ok(answer) => replies.push(answer),
                Err(error) => trouble = Some(error),
            }
            if replies.len() == self.majority {
                until = self.background.now() + LAST_ANSWERS;
            }
        }
        if replies.len() < self.majority { Err(no_majority(replies.len(), trouble)) } else { Ok(replies) }
    }

    /// Whether all have answered.
    pub(super) fn is_over(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Drops the pending requests. Those already sent may still take effect.
    pub(super) fn abandon(mut self) {
        self.waiting.clear();
    }
}

impl<T: Send + 'static> Drop for Answers<T> {
    fn drop(&mut self) {
        if self.waiting.is_empty() {
            return;
        }
        let mut rest = std::mem::take(&mut self.waiting);
        let (background, owed) = (self.background.clone(), self.background.owe());
        self.background.requests().spawn(async move {
            let until = background.now() + LAST_ANSWERS;
            tokio::select! {
                biased;
                () = async { while rest.next().await.is_some() {} } => return,
                () = background.sleep_until(until) => {}
            }
            // A program that ends does not wait for servers that are dead.
            drop(owed);
            while rest.next().await.is_some() {}
        });
    }
}

pub(super) fn no_majority(answered: usize, trouble: Option<Error>) -> Error {
    let trouble = trouble.map_or_else(String::new, |error| format!("; one of the others: {error}"));
    Error::new(
        ErrorKind::Unavailable,
        format!("only {answered} of the servers answered, and no majority{trouble}"),
    )
}

impl Voters {
    pub(super) fn new(
        all: Vec<Arc<dyn Voter>>,
        ballots: Ballots,
        limit: Duration,
        background: &Background,
    ) -> Voters {
        Voters {
            limit,
            ballots,
            all,
            background: background.clone(),
            bidders: BatchQueue::new(),
            releasers: BatchQueue::new(),
        }
    }

    pub(super) fn majority(&self) -> usize {
        self.all.len() / 2 + 1
    }

    /// As many as may fail.
    pub(super) fn minority(&self) -> usize {
        self.all.len() - self.majority()
    }

    /// Sends a request to all voters at once. Each request gets its own clone of `about`.
    pub(super) fn broadcast<A: Clone, T, F>(
        &self,
        about: A,
        mut request: impl FnMut(Arc<dyn Voter>, A) -> F,
    ) -> Answers<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let requests = self.all.iter().map(|voter| request(voter.clone(), about.clone()));
        let waiting = requests
            .enumerate()
            .map(|(number, answer)| answer.map(move |answer| (number, answer)).boxed())
            .collect();
        Answers { waiting, majority: self.majority(), limit: self.limit, background: self.background.clone() }
    }

    /// Releases on all voters, and retries on those that fail until the holds would have expired.
    pub(super) fn release_everywhere(&self, backs: Arc<[Return]>) -> Answers<Vec<Option<bool>>> {
        let longest = backs.iter().map(|back| back.held.term).max().unwrap_or_default();
        let over = self.background.now() + longest;
        self.broadcast((backs, self.background.clone()), |voter, (backs, background)| async move {
            loop {
                match voter.release(&backs).await {
                    // A short pause, so that the release is queued when the socket is back.
                    Err(_) if background.now() < over => {
                        background.sleep_until(background.now() + RETRY_AFTER).await
                    }
                    done => return done,
                }
            }
        })
    }

    /// Sends a bid to all voters. A caller that cancels afterwards must release it.
    pub(super) async fn vote(self: &Arc<Self>, bid: Bid, until: Moment) -> Result<Tally> {
        let (sender, tally) = oneshot::channel();
        self.enqueue(Bidder { bid, until, sender }, |voters| &voters.bidders, Voters::count)?;
        tally.await.map_err(|_| closed().maybe())
    }

    /// Releases on all voters, and returns once a majority has. The other requests continue in the background; after an error the
    /// caller retries.
    pub(super) async fn release(self: &Arc<Self>, held: Held, last: u64) -> Result<Released> {
        let (sender, released) = oneshot::channel();
        self.enqueue((Return { held, last }, sender), |voters| &voters.releasers, Voters::release_batch)?;
        released.await.unwrap_or_else(|_| Err(closed().maybe()))
    }

    /// Adds a request to its queue, and starts a task that sends batches unless enough of them run.
    fn enqueue<T: Send + 'static, F: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        request: T,
        queue: fn(&Voters) -> &BatchQueue<T>,
        send: fn(Arc<Voters>, Vec<T>) -> F,
    ) -> Result<()> {
        if !queue(self).add(request)? {
            return Ok(());
        }
        let voters = self.clone();
        self.background.requests().spawn(async move {
            loop {
                // Lets ready tasks add their requests before the batch is taken.
                tokio::task::yield_now().await;
                let batch = queue(&voters).take_batch();
                if !batch.is_empty() {
                    let sending = tokio::spawn(send(voters.clone(), batch));
                    tokio::select! {
                        _ = sending => {}
                        () = voters.background.sleep_until(voters.background.now() + HOLDS_UP) => {}
                    }
                }
                if !queue(&voters).goes_on() {
                    return;
                }
            }
        });
        Ok(())
    }

    /// Collects votes until each bid is decided.
    async fn count(self: Arc<Self>, bidders: Vec<Bidder>) {
        let (sent, all) = (self.background.now(), self.all.len());
        let (mut bids, mut open) = (Vec::with_capacity(bidders.len()), Vec::with_capacity(bidders.len()));
        for Bidder { bid, until, sender } in bidders {
            if until <= sent {
                // The bid is never sent, so no voter casts a vote.
                let _ = sender.send(Tally { mute: all, ..Tally::default() });
            } else if !sender.is_closed() {
                open.push(Open { index: bids.len(), until, sender, tally: Tally::default() });
                bids.push(bid);
            }
        }
        if bids.is_empty() {
            return;
        }
        let mut answers =
            self.broadcast(Arc::<[Bid]>::from(bids), |voter, bids| async move { voter.bid(&bids).await });
        while let Some(until) = open.iter().map(|one| one.until).min() {
            let answer = answers.next(until).await;
            let now = self.background.now();
            if let Some((voter, Ok(votes))) = &answer {
                self.ballots.observe(*voter, votes.clock, sent, now);
            }
            for Open { index, until, tally, .. } in &mut open {
                match &answer {
                    Some((voter, Ok(votes))) => tally.add_vote(*voter, &votes.says[*index]),
                    Some((_, Err(error))) => tally.take_error(error),
                    None if *until <= now || answers.is_over() => tally.give_up(all),
                    None => {}
                }
            }
            for Open { sender, tally, .. } in open.extract_if(.., |one| one.tally.is_clear(all)) {
                // A caller that cancelled releases its bid.
                let _ = sender.send(tally);
            }
        }
    }

    async fn release_batch(self: Arc<Self>, releasers: Vec<Releaser>) {
        // Long enough to replace a socket that died unnoticed.
        let until = self.background.now() + self.limit * 2;
        // For each hold: how many voters had it, how many did not, and the caller to notify.
        let (backs, mut open): (Vec<Return>, Vec<_>) =
            releasers.into_iter().map(|(back, sender)| (back, (0, 0, Some(sender)))).unzip();
        let mut answers = self.release_everywhere(backs.into());
        let (mut answered, mut trouble) = (0, None);
        while open.iter().any(|(.., sender)| sender.is_some()) {
            match answers.next(until).await {
                Some((_, Ok(found))) => {
                    answered += 1;
                    for ((there, gone, sender), found) in open.iter_mut().zip(found) {
                        *there += usize::from(found == Some(true));
                        *gone += usize::from(found == Some(false));
                        let released = if *there >= self.majority() {
                            Released::Released
                        } else if *gone > self.minority() {
                            Released::WasLost
                        } else {
                            continue;
                        };
                        sender.take().into_iter().for_each(|sender| drop(sender.send(Ok(released))));
                    }
                }
                Some((_, Err(error))) => trouble = Some(error),
                None => break,
            }
        }
        for sender in open.into_iter().filter_map(|(.., sender)| sender) {
            let _ = sender.send(Err(no_majority(answered, trouble.clone()).maybe()));
        }
        if answered < self.majority() {
            // All callers retry.
            answers.abandon();
        }
    }
}

/// The requests of one kind that wait for a batch.
struct BatchQueue<T>(Mutex<Waiting<T>>);

struct Waiting<T> {
    all: VecDeque<T>,
    in_flight: usize,
}

impl<T> BatchQueue<T> {
    fn new() -> BatchQueue<T> {
        BatchQueue(Mutex::new(Waiting { all: VecDeque::new(), in_flight: 0 }))
    }

    fn lock(&self) -> MutexGuard<'_, Waiting<T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Enqueues a request. Returns whether the caller must start a task that sends batches.
    fn add(&self, one: T) -> Result<bool> {
        let mut waiting = self.lock();
        if waiting.all.len() >= MOST_WAITING {
            return Err(Error::new(ErrorKind::Full, format!("{MOST_WAITING} requests wait for the servers")));
        }
        waiting.all.push_back(one);
        let begins = waiting.in_flight < MOST_IN_FLIGHT;
        waiting.in_flight += usize::from(begins);
        Ok(begins)
    }

    fn take_batch(&self) -> Vec<T> {
        let mut waiting = self.lock();
        let count = waiting.all.len().min(BATCH);
        waiting.all.drain(..count).collect()
    }

    /// Called after a batch. Returns whether requests wait for another one.
    fn goes_on(&self) -> bool {
        let mut waiting = self.lock();
        let more = !waiting.all.is_empty();
        waiting.in_flight -= usize::from(!more);
        more
    }
}

struct Bidder {
    bid: Bid,
    /// A later grant is not worth having.
    until: Moment,
    sender: oneshot::Sender<Tally>,
}

/// A bid in flight.
struct Open {
    /// The bid's index in its batch.
    index: usize,
    until: Moment,
    sender: oneshot::Sender<Tally>,
    tally: Tally,
}

type Releaser = (Return, oneshot::Sender<Result<Released>>);

/// The votes on one bid.
#[derive(Default)]
pub(super) struct Tally {
    pub(super) yes: usize,
    pub(super) no: usize,
    /// The greatest ballots that voters have seen.
    pub(super) seen: Vec<(usize, u64)>,
    /// How many of the noes name another holder.
    pub(super) held: usize,
    pub(super) taken: Option<(Duration, Option<String>)>,
    /// How many are silent, and until when the last of them is.
    pub(super) silent: (usize, Duration),
    /// Voters that cast no vote.
    pub(super) mute: usize,
    /// How many of those may have voted yes.
    pub(super) unknown: usize,
    pub(super) trouble: Option<Error>,
}

impl Tally {
    /// Whether more votes would change nothing.
    fn is_clear(&self, voters: usize) -> bool {
        let majority = voters / 2 + 1;
        self.yes >= majority || self.no + self.mute > voters - majority
    }

    fn add_vote(&mut self, voter: usize, says: &Says) {
        match says {
            Says::Yes => self.yes += 1,
            Says::Held { remaining, holder } => {
                self.no += 1;
                self.held += 1;
                // Of several holders, report the one with the longest remaining term.
                if self.taken.as_ref().is_none_or(|(longest, _)| remaining > longest) {
                    self.taken = Some((*remaining, holder.clone()));
                }
            }
            Says::Old { last } => {
                self.no += 1;
                self.seen.push((voter, *last));
            }
            Says::Far => self.no += 1,
            Says::Refused(error) => self.take_error(error),
            Says::Silent { remaining } => {
                self.mute += 1;
                self.silent = (self.silent.0 + 1, self.silent.1.max(*remaining));
            }
        }
    }

    fn take_error(&mut self, error: &Error) {
        self.mute += 1;
        self.unknown += usize::from(error.may_have_taken_effect());
        self.trouble = Some(error.clone());
    }

    /// A voter that has not replied by now may have voted yes.
    fn give_up(&mut self, voters: usize) {
        self.unknown += voters - self.yes - self.no - self.mute;
        self.mute = voters - self.yes - self.no;
    }
}

/// Estimates of the voters' clocks. The clocks of clients do not count.
///
/// How far each is ahead of ours, in microseconds; `None` before its first answer.
#[derive(Debug)]
pub(super) struct Ballots(Mutex<Vec<Option<i128>>>);

impl Ballots {
    pub(super) fn new(voters: usize) -> Ballots {
        Ballots(Mutex::new(vec![None; voters]))
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Option<i128>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a voter's clock, read between those moments. A late reply makes the clock look slow, so an earlier estimate is
    /// kept if it fits.
    pub(super) fn observe(&self, voter: usize, clock: u64, asked: Moment, answered: Moment) {
        let (least, most) = (i128::from(clock) - of_moment(answered), i128::from(clock) - of_moment(asked));
        let known = &mut self.lock()[voter];
        *known = Some(match *known {
            // This reply is consistent with the earlier estimate.
            Some(before) if (least..=most).contains(&before) => before,
            _ => least,
        });
    }

    /// The ballot that most voters will accept. `last`: the greatest ballot that each has reported.
    ///
    /// The voters' clocks nearly always give a ballot that all accept, and give the later of two clients the greater one. A
    /// reported ballot is exceeded only if that wins voters. A voter whose clock is far from the median contributes neither its
    /// clock nor its last ballot: it would pull all ballots ahead until the slower voters accept none.
    pub(super) fn next(&self, now: Moment, last: &[Option<u64>]) -> u64 {
        let clock = |ahead: &Option<i128>| u64::try_from((*ahead)? + of_moment(now)).ok();
        let clocks: Vec<Option<u64>> = self.lock().iter().map(clock).collect();
        let takes = |ballot: u64| {
            let voters = clocks.iter().zip(last);
            voters
                .filter(|(clock, last)| {
                    clock.is_some_and(|clock| ballot <= clock + micros(AHEAD))
                        && last.is_none_or(|last| ballot > last)
                })
                .count()
        };
        let mut sorted: Vec<u64> = clocks.iter().flatten().copied().collect();
        sorted.sort_unstable();
        let is_right = |clock: &u64| clock.abs_diff(sorted[sorted.len() / 2]) <= micros(AHEAD);
        let by_clock = clocks.iter().flatten().filter(|clock| is_right(clock)).map(|clock| (*clock, true));
        let seen = clocks.iter().zip(last).filter(|(clock, _)| clock.as_ref().is_some_and(is_right));
        let after_last = seen.filter_map(|(_, last)| Some((last.as_ref()? + 1, false)));
        let best = by_clock.chain(after_last).max_by_key(|(ballot, clock)| (takes(*ballot), *clock, *ballot));
        // Before any reply: too old for every voter, but valid. 0 is not a ballot.
        best.map_or(1, |(ballot, _)| ballot)
    }
}

fn of_moment(moment: Moment) -> i128 {
    i128::from(moment.as_nanos() / 1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000_000;
    const NOW: u64 = 1_700_000_000_000_000;

    fn ballots(clocks: &[u64]) -> (Ballots, Moment) {
        let ballots = Ballots::new(clocks.len());
        let now = Moment::from_nanos(5_000_000_000);
        for (voter, clock) in clocks.iter().enumerate() {
            ballots.observe(voter, *clock, now, now);
        }
        (ballots, now)
    }

    #[test]
    fn the_clocks_of_the_voters_are_followed() {
        let (ballots, now) = ballots(&[NOW, NOW + 300, NOW - 20]);
        assert_eq!(ballots.next(now, &[None; 3]), NOW + 300);
        assert_eq!(ballots.next(now + Duration::from_secs(1), &[None; 3]), NOW + 1_000_300);
    }

    #[test]
    fn one_clock_that_is_wrong_does_not_count() {
        let (ballots, now) = ballots(&[NOW + HOUR, NOW, NOW + 7]);
        assert_eq!(ballots.next(now, &[None; 3]), NOW + 7);
        let (ballots, now) = self::ballots(&[NOW - HOUR, NOW, NOW + 7]);
        assert_eq!(ballots.next(now, &[None; 3]), NOW + 7);
    }

    #[test]
    fn what_was_seen_is_passed() {
        let (ballots, now) = ballots(&[NOW, NOW, NOW]);
        assert_eq!(ballots.next(now, &[Some(NOW + 5_000), None, None]), NOW + 5_001);
        // One voter has seen a ballot that the others do not accept yet.
        let far = NOW + HOUR;
        assert_eq!(ballots.next(now, &[Some(far), Some(NOW + 9_000), None]), NOW + 9_001);
    }

    #[test]
    fn a_clock_that_is_ahead_draws_nobody_after_it() {
        // The first one has forgotten nothing that the others would take; the last one is a little slow.
        let (ballots, now) = ballots(&[NOW + HOUR, NOW, NOW - 3_000_000]);
        let seen = Some(NOW + 6_000_000);
        assert_eq!(ballots.next(now, &[seen, None, None]), NOW);
        assert_eq!(ballots.next(now, &[seen, Some(NOW + 5), None]), NOW + 6);
    }

    #[test]
    fn a_late_answer_does_not_slow_a_clock() {
        let (ballots, now) = ballots(&[NOW, NOW, NOW]);
        let later = now + Duration::from_secs(2);
        // The clock was read a second before the reply arrived.
        ballots.observe(0, NOW + 1_000_000, now, later);
        assert_eq!(ballots.next(later, &[None; 3]), NOW + 2_000_000);
        // A clock that was set back is followed.
        ballots.observe(0, NOW - HOUR, later, later);
        ballots.observe(1, NOW - HOUR, later, later);
        ballots.observe(2, NOW - HOUR, later, later);
        assert_eq!(ballots.next(later, &[None; 3]), NOW - HOUR);
    }
}
