//! The servers that vote: bids and returns that are ready together travel together (R16), one request to each voter, and one
//! task counts the answers.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::oneshot;

use super::protocol::{AHEAD, Bid, Held, Return, Says, Voter};
use crate::background::Background;
use crate::engine::Released;
use crate::engine::redis::client::closed;
use crate::engine::redis::resp::micros;
use crate::error::{Error, ErrorKind, Result};
use crate::time::Moment;

/// How long to wait for the last voters, once a majority has answered, where more answers tell more.
const LAST_ANSWERS: Duration = Duration::from_millis(50);

/// When a release is repeated that was not answered.
const ASK_AGAIN: Duration = Duration::from_millis(250);
/// The most that travel together: a server does nothing else meanwhile.
const TOGETHER: usize = 64;
/// Flights of a kind that may be under way. Whoever comes meanwhile gathers for the next one.
const UNDER_WAY: usize = 2;
/// For how long a flight that is not answered holds the next ones up.
const HOLDS_UP: Duration = Duration::from_millis(20);
/// The most that may wait for a flight (R14).
const MOST_WAITING: usize = 65_536;

/// The servers, and who wants something of them.
pub(super) struct Voters {
    pub(super) all: Vec<Arc<dyn Voter>>,
    pub(super) ballots: Ballots,
    pub(super) background: Background,
    /// How long a round may take.
    pub(super) limit: Duration,
    bidders: Gathering<Bidder>,
    returners: Gathering<Returner>,
}

/// Answers under way, each with the number of the voter. Those that nobody waited for are still carried out.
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

    /// What everybody says who answers soon: a majority at least.
    pub(super) async fn all(mut self) -> Result<Vec<(usize, T)>> {
        let (mut said, mut trouble) = (Vec::new(), None);
        let mut until = self.background.now() + self.limit;
        while let Some((voter, answer)) = self.next(until).await {
            match answer {
                Ok(answer) => said.push((voter, answer)),
                Err(error) => trouble = Some(error),
            }
            if said.len() == self.majority {
                until = self.background.now() + LAST_ANSWERS;
            }
        }
        if said.len() < self.majority { Err(no_majority(said.len(), trouble)) } else { Ok(said) }
    }

    /// Whether all have answered.
    pub(super) fn is_over(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Nobody goes on with what is not answered yet. What was sent may still be carried out.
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
    pub(super) fn new(all: Vec<Arc<dyn Voter>>, limit: Duration, background: &Background) -> Voters {
        Voters {
            limit,
            ballots: Ballots::new(all.len()),
            all,
            background: background.clone(),
            bidders: Gathering::default(),
            returners: Gathering::default(),
        }
    }

    pub(super) fn majority(&self) -> usize {
        self.all.len() / 2 + 1
    }

    /// As many as may fail.
    pub(super) fn minority(&self) -> usize {
        self.all.len() - self.majority()
    }

    /// Asks all voters at once.
    pub(super) fn ask_all<T, F>(&self, mut ask: impl FnMut(&Arc<dyn Voter>) -> F) -> Answers<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let waiting = FuturesUnordered::new();
        for (number, voter) in self.all.iter().enumerate() {
            let answer = ask(voter);
            waiting.push(Box::pin(async move { (number, answer.await) }) as BoxFuture<'static, _>);
        }
        Answers { waiting, majority: self.majority(), limit: self.limit, background: self.background.clone() }
    }

    /// Gives back everywhere, and tries again where nothing was answered, until the holds would have ended by themselves.
    pub(super) fn take_back(&self, backs: Arc<[Return]>) -> Answers<Vec<Option<bool>>> {
        let longest = backs.iter().map(|back| back.held.term).max().unwrap_or_default();
        let over = self.background.now() + longest;
        self.ask_all(|voter| {
            let (voter, backs, background) = (voter.clone(), backs.clone(), self.background.clone());
            async move {
                loop {
                    match voter.release(&backs).await {
                        Err(error) if background.now() >= over => return Err(error),
                        // Soon, so that it is there when the socket is.
                        Err(_) => background.sleep_until(background.now() + ASK_AGAIN).await,
                        done => return done,
                    }
                }
            }
        })
    }

    /// Asks all voters for a key. Whoever goes away after that has to give it back.
    pub(super) async fn vote(self: &Arc<Self>, bid: Bid, until: Moment) -> Result<Tally> {
        let (told, tally) = oneshot::channel();
        if self.bidders.add(Bidder { bid, until, told })? {
            self.begin(|voters| &voters.bidders, Voters::count);
        }
        tally.await.map_err(|_| closed().maybe())
    }

    /// Gives back everywhere; answers when a majority has. What is not answered then goes on without us; after an error
    /// the caller asks again.
    pub(super) async fn give_back(self: &Arc<Self>, held: Held, last: u64) -> Result<Released> {
        let (told, released) = oneshot::channel();
        if self.returners.add(Returner { back: Return { held, last }, told })? {
            self.begin(|voters| &voters.returners, Voters::take_back_all);
        }
        released.await.unwrap_or_else(|_| Err(closed().maybe()))
    }

    fn begin<T: Send + 'static, F: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        gathering: fn(&Voters) -> &Gathering<T>,
        fly: fn(Arc<Voters>, Vec<T>) -> F,
    ) {
        let voters = self.clone();
        self.background.requests().spawn(async move {
            loop {
                // Whoever is ready asks before it begins.
                tokio::task::yield_now().await;
                let aboard = gathering(&voters).board();
                if !aboard.is_empty() {
                    let flight = tokio::spawn(fly(voters.clone(), aboard));
                    tokio::select! {
                        _ = flight => {}
                        () = voters.background.sleep_until(voters.background.now() + HOLDS_UP) => {}
                    }
                }
                if !gathering(&voters).goes_on() {
                    return;
                }
            }
        });
    }

    /// Collects votes until it is clear for each what they come to.
    async fn count(self: Arc<Self>, bidders: Vec<Bidder>) {
        let (sent, all) = (self.background.now(), self.all.len());
        let (mut bids, mut open) = (Vec::with_capacity(bidders.len()), Vec::with_capacity(bidders.len()));
        for Bidder { bid, until, told } in bidders {
            if until <= sent {
                let _ = told.send(Tally::of_nobody(all));
            } else if !told.is_closed() {
                open.push(Open { place: bids.len(), until, told, tally: Tally::default() });
                bids.push(bid);
            }
        }
        if bids.is_empty() {
            return;
        }
        let bids: Arc<[Bid]> = bids.into();
        let mut answers = self.ask_all(|voter| {
            let (voter, bids) = (voter.clone(), bids.clone());
            async move { voter.bid(&bids).await }
        });
        while let Some(until) = open.iter().map(|one| one.until).min() {
            let answer = answers.next(until).await;
            let now = self.background.now();
            if let Some((voter, Ok(votes))) = &answer {
                self.ballots.heard(*voter, votes.clock, sent, now);
            }
            for Open { place, until, tally, .. } in &mut open {
                match &answer {
                    Some((voter, Ok(votes))) => tally.take_in(*voter, &votes.says[*place]),
                    Some((_, Err(error))) => tally.take_error(error),
                    None if *until <= now || answers.is_over() => tally.give_up(all),
                    None => {}
                }
            }
            let clear: Vec<Open>;
            (clear, open) = open.into_iter().partition(|one| one.tally.is_clear(all));
            for Open { told, tally, .. } in clear {
                // Whoever went away gives back.
                let _ = told.send(tally);
            }
        }
    }

    async fn take_back_all(self: Arc<Self>, returners: Vec<Returner>) {
        // A socket that has died unnoticed is made anew meanwhile.
        let until = self.background.now() + self.limit * 2;
        let (backs, told): (Vec<Return>, Vec<_>) =
            returners.into_iter().map(|Returner { back, told }| (back, Some(told))).unzip();
        // How many found it, how many did not, and who is to be told.
        let mut open: Vec<_> = told.into_iter().map(|told| (0, 0, told)).collect();
        let mut answers = self.take_back(backs.into());
        let (mut answered, mut trouble) = (0, None);
        while open.iter().any(|(.., told)| told.is_some()) {
            match answers.next(until).await {
                Some((_, Ok(found))) => {
                    answered += 1;
                    for ((there, gone, told), found) in open.iter_mut().zip(found) {
                        *there += usize::from(found == Some(true));
                        *gone += usize::from(found == Some(false));
                        let released = if *there >= self.majority() {
                            Released::Released
                        } else if *gone > self.minority() {
                            Released::WasLost
                        } else {
                            continue;
                        };
                        told.take().into_iter().for_each(|told| drop(told.send(Ok(released))));
                    }
                }
                Some((_, Err(error))) => trouble = Some(error),
                None => break,
            }
        }
        for told in open.into_iter().filter_map(|(.., told)| told) {
            let _ = told.send(Err(no_majority(answered, trouble.clone()).maybe()));
        }
        if answered < self.majority() {
            // All of them ask again.
            answers.abandon();
        }
    }
}

/// Those who wait for a flight of one kind.
struct Gathering<T>(Mutex<Waiting<T>>);

struct Waiting<T> {
    all: VecDeque<T>,
    under_way: usize,
}

impl<T> Default for Gathering<T> {
    fn default() -> Gathering<T> {
        Gathering(Mutex::new(Waiting { all: VecDeque::new(), under_way: 0 }))
    }
}

impl<T> Gathering<T> {
    fn lock(&self) -> MutexGuard<'_, Waiting<T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds one. Whether a flight is to begin.
    fn add(&self, one: T) -> Result<bool> {
        let mut waiting = self.lock();
        if waiting.all.len() >= MOST_WAITING {
            return Err(Error::new(ErrorKind::Full, format!("{MOST_WAITING} requests wait for the servers")));
        }
        waiting.all.push_back(one);
        let begins = waiting.under_way < UNDER_WAY;
        waiting.under_way += usize::from(begins);
        Ok(begins)
    }

    fn board(&self) -> Vec<T> {
        let mut waiting = self.lock();
        let count = waiting.all.len().min(TOGETHER);
        waiting.all.drain(..count).collect()
    }

    /// A flight is over. Whether somebody waits for another one.
    fn goes_on(&self) -> bool {
        let mut waiting = self.lock();
        let more = !waiting.all.is_empty();
        waiting.under_way -= usize::from(!more);
        more
    }
}

/// Somebody who bids.
struct Bidder {
    bid: Bid,
    /// What comes later is not worth having.
    until: Moment,
    told: oneshot::Sender<Tally>,
}

/// A bid that is under way.
struct Open {
    /// Which of its flight it is.
    place: usize,
    until: Moment,
    told: oneshot::Sender<Tally>,
    tally: Tally,
}

/// Somebody who gives back.
struct Returner {
    back: Return,
    told: oneshot::Sender<Result<Released>>,
}

/// The votes on one bid.
#[derive(Default)]
pub(super) struct Tally {
    pub(super) yes: usize,
    pub(super) no: usize,
    /// The greatest ballots that voters have seen.
    pub(super) seen: Vec<(usize, u64)>,
    /// Those of the noes that name somebody else.
    pub(super) held: usize,
    pub(super) taken: Option<(Duration, Option<String>)>,
    /// How many are silent, and until when the last of them is.
    pub(super) silent: (usize, Duration),
    /// Those who said nothing that counts.
    pub(super) mute: usize,
    /// Those of them that may have said yes.
    pub(super) unknown: usize,
    pub(super) trouble: Option<Error>,
}

impl Tally {
    /// Of a bid that was never sent.
    fn of_nobody(voters: usize) -> Tally {
        Tally { mute: voters, ..Tally::default() }
    }

    /// Whether more votes would change nothing.
    fn is_clear(&self, voters: usize) -> bool {
        let majority = voters / 2 + 1;
        self.yes >= majority || self.no + self.mute > voters - majority
    }

    fn take_in(&mut self, voter: usize, says: &Says) {
        match says {
            Says::Yes => self.yes += 1,
            Says::Held { remaining, holder } => {
                self.no += 1;
                self.held += 1;
                // Of several holders, the one who stays longest is in the way.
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

    /// Whoever has not answered by now may have said yes.
    fn give_up(&mut self, voters: usize) {
        self.unknown += voters - self.yes - self.no - self.mute;
        self.mute = voters - self.yes - self.no;
    }
}

/// What is known of the clocks of the voters. Those of clients count for nothing.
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

    /// Takes in what a voter said was the time between those moments. An answer that comes late makes its clock look
    /// slow, so of two the one that was faster counts more.
    pub(super) fn heard(&self, voter: usize, clock: u64, asked: Moment, answered: Moment) {
        let (least, most) = (i128::from(clock) - of_moment(answered), i128::from(clock) - of_moment(asked));
        let known = &mut self.lock()[voter];
        *known = Some(match *known {
            // As before, as far as this answer can tell.
            Some(before) if (least..=most).contains(&before) => before,
            _ => least,
        });
    }

    /// The ballot that most voters will take. `last`: the greatest that each has said it has seen.
    ///
    /// Their own clocks give nearly always one that all take, and the later of two clients the greater one. What was seen
    /// is passed only if that wins voters. A clock that is far from most gives none, and what it has seen neither: it would draw all ballots after it, up to
    /// where the slower voters take none.
    pub(super) fn next(&self, now: Moment, last: &[Option<u64>]) -> u64 {
        let clocks: Vec<Option<u64>> = self.lock().iter().map(|ahead| at(*ahead, now)).collect();
        let takes = |ballot: u64| {
            let voters = clocks.iter().zip(last);
            voters
                .filter(|(clock, last)| {
                    clock.is_some_and(|clock| ballot <= latest(clock))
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
        // Before any answer: too old everywhere, but a ballot. 0 is none.
        best.map_or(1, |(ballot, _)| ballot)
    }
}

fn latest(clock: u64) -> u64 {
    clock + micros(AHEAD)
}

fn of_moment(moment: Moment) -> i128 {
    i128::from(moment.as_nanos() / 1_000)
}

fn at(ahead: Option<i128>, now: Moment) -> Option<u64> {
    u64::try_from(ahead? + of_moment(now)).ok()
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
            ballots.heard(voter, *clock, now, now);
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
        // One has seen what the others do not take yet.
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
        // The clock said this a second before the answer came.
        ballots.heard(0, NOW + 1_000_000, now, later);
        assert_eq!(ballots.next(later, &[None; 3]), NOW + 2_000_000);
        // One that was set back is followed.
        ballots.heard(0, NOW - HOUR, later, later);
        ballots.heard(1, NOW - HOUR, later, later);
        ballots.heard(2, NOW - HOUR, later, later);
        assert_eq!(ballots.next(later, &[None; 3]), NOW - HOUR);
    }
}
