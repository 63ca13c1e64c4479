//! Sends bids and releases to all voters in batches, and counts the replies.
//!
//! # Tasks
//!
//! Bids and releases each have a [`BatchQueue`]. A caller adds its request and waits on a channel. Sender tasks on
//! the request runtime take batches from the queue. A sender sends one request to each voter, and answers each caller
//! as soon as its result is decided. After [`MAX_BATCH_DELAY`], it leaves its batch to a new task, so an unresponsive
//! voter does not stall the queue. Renewals bypass the queues.
//!
//! The mutexes of the queues and of [`Ballots`] are never held together, or across an `await`.
//!
//! # Cancellation
//!
//! A bid whose caller has cancelled or timed out before its batch is formed is not sent. Once a bid is sent, its
//! requests run to completion, and a caller that cancels must release it. A queued release is sent even if its caller
//! cancels.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::oneshot;

use super::answers::{Answers, no_majority};
use super::ballots::Ballots;
use super::batch_queue::{BatchQueue, SenderTask};
use super::protocol::{Bid, Held, Release, Removal, Vote, Voter};
use super::tally::Tally;
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result, closed};
use crate::base::time::Moment;
use crate::contract::Released;
use crate::engine::redis::lock::requests::micros;

/// The delay before a failed release is retried.
const RELEASE_RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long an undecided batch delays its sender's next one.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(20);

/// How long a vote may take.
#[derive(Clone, Copy)]
pub(super) struct VoteLimits {
    /// The time after which a grant is no longer worth having.
    pub(super) deadline: Moment,
    /// How long a contested vote waits for the remaining voters after a majority has voted. Those may be down, and
    /// until the bid is undone, its votes keep everybody else from a majority.
    pub(super) straggler_timeout: Option<Duration>,
}

/// The decided result of a release.
pub(super) struct ReleaseOutcome {
    pub(super) released: Released,
    /// The number of waiting clients to which it was announced.
    pub(super) waiters: usize,
    /// For how long one of them has reserved the key.
    pub(super) reserved: Duration,
}

/// One voter's reply to a batch of releases.
pub(super) struct ReleaseReply {
    removals: Vec<Option<Removal>>,
    /// Whether an earlier attempt may have been executed. A lock that is missing may then have been removed by it.
    is_repeated: bool,
}

/// The servers, and the requests queued for them.
pub(super) struct Voters {
    pub(super) all: Vec<Arc<dyn Voter>>,
    pub(super) ballots: Ballots,
    pub(super) background: Background,
    /// How long a round may take.
    pub(super) timeout: Duration,
    /// How long a majority took to reply to the last batch of bids, in microseconds.
    round_trip: AtomicU64,
    queued_bids: BatchQueue<QueuedBid>,
    queued_releases: BatchQueue<QueuedRelease>,
}

impl Voters {
    pub(super) fn new(
        all: Vec<Arc<dyn Voter>>,
        ballots: Ballots,
        timeout: Duration,
        background: &Background,
    ) -> Voters {
        Voters {
            timeout,
            ballots,
            all,
            background: background.clone(),
            round_trip: AtomicU64::new(0),
            queued_bids: BatchQueue::new(),
            queued_releases: BatchQueue::new(),
        }
    }

    pub(super) fn majority(&self) -> usize {
        self.all.len() / 2 + 1
    }

    /// Returns how many voters may fail.
    pub(super) fn minority(&self) -> usize {
        self.all.len() - self.majority()
    }

    /// Returns how long a majority took to reply to the last batch of bids.
    pub(super) fn round_trip(&self) -> Duration {
        Duration::from_micros(self.round_trip.load(Ordering::Relaxed))
    }

    /// Sends a request to all voters concurrently. Each request gets its own clone of `argument`.
    pub(super) fn broadcast<A: Clone, T, F>(
        &self,
        argument: A,
        mut request: impl FnMut(Arc<dyn Voter>, A) -> F,
    ) -> Answers<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let requests = self.all.iter().map(|voter| request(voter.clone(), argument.clone()));
        let pending = requests
            .enumerate()
            .map(|(voter, answer)| answer.map(move |answer| (voter, answer)).boxed())
            .collect();
        Answers {
            pending,
            majority: self.majority(),
            timeout: self.timeout,
            background: self.background.clone(),
        }
    }

    /// Releases locks on all voters. A voter that fails is retried until the locks would have expired.
    pub(super) fn release_everywhere(&self, releases: Arc<[Release]>) -> Answers<ReleaseReply> {
        let longest = releases.iter().map(|release| release.held.ttl).max().unwrap_or_default();
        let deadline = self.background.now() + longest;
        self.broadcast((releases, self.background.clone()), |voter, (releases, background)| async move {
            let mut is_repeated = false;
            loop {
                match voter.release_and_announce(&releases).await {
                    Ok(removals) => return Ok(ReleaseReply { removals, is_repeated }),
                    Err(error) if background.now() >= deadline => return Err(error),
                    Err(error) => is_repeated |= error.may_have_taken_effect(),
                }
                // The delay is short, so that the release is queued by the time the socket is replaced.
                background.sleep_until(background.now() + RELEASE_RETRY_DELAY).await;
            }
        })
    }

    /// Sends a bid to all voters. A caller that cancels afterwards must release it.
    pub(super) async fn vote(self: &Arc<Self>, bid: Bid, limits: VoteLimits) -> Result<Tally> {
        let (sender, tally) = oneshot::channel();
        self.enqueue(QueuedBid { bid, limits, sender }, |voters| &voters.queued_bids, Voters::run_vote)?;
        tally.await.map_err(|_| closed().maybe())
    }

    /// Releases a lock on all voters, and returns once the result is decided. The remaining requests continue in the
    /// background. After an error, the caller must retry.
    pub(super) async fn release(self: &Arc<Self>, held: Held, last: u64) -> Result<ReleaseOutcome> {
        let (sender, released) = oneshot::channel();
        let request = QueuedRelease { release: Release { held, last }, sender };
        self.enqueue(request, |voters| &voters.queued_releases, Voters::release_batch)?;
        released.await.unwrap_or_else(|_| Err(closed().maybe()))
    }

    /// Adds a request to its queue, and spawns a sender task unless enough are running.
    fn enqueue<T: Send + 'static, F: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        request: T,
        queue: fn(&Voters) -> &BatchQueue<T>,
        send: fn(Arc<Voters>, Vec<T>) -> F,
    ) -> Result<()> {
        if queue(self).add(request)? == SenderTask::NotNeeded {
            return Ok(());
        }
        let voters = self.clone();
        self.background.requests().spawn(async move {
            loop {
                if queue(&voters).expects_more() {
                    // Ready callers can add their requests before the batch is taken.
                    tokio::task::yield_now().await;
                }
                let batch = queue(&voters).take_batch();
                if !batch.is_empty() {
                    let mut sending = Box::pin(send(voters.clone(), batch));
                    tokio::select! {
                        biased;
                        () = &mut sending => {}
                        () = voters.background.sleep_until(voters.background.now() + MAX_BATCH_DELAY) => {
                            tokio::spawn(sending);
                        }
                    }
                }
                if queue(&voters).after_batch() == SenderTask::NotNeeded {
                    return;
                }
            }
        });
        Ok(())
    }

    /// Sends a batch of bids, and collects votes until each bid is decided.
    async fn run_vote(self: Arc<Self>, queued_bids: Vec<QueuedBid>) {
        let sent = self.background.now();
        let all = self.all.len();
        let mut bids = Vec::with_capacity(queued_bids.len());
        let mut open = Vec::with_capacity(queued_bids.len());
        for QueuedBid { bid, limits, sender } in queued_bids {
            if limits.deadline <= sent {
                // The bid is never sent, so every voter counts as having abstained.
                let _ = sender.send(Tally { abstained: all, ..Tally::default() });
            } else if !sender.is_closed() {
                open.push(OpenBid { index: bids.len(), limits, sender, tally: Tally::default() });
                bids.push(bid);
            }
        }
        if bids.is_empty() {
            return;
        }
        let bids = Arc::<[Bid]>::from(bids);
        let mut answers = self.broadcast(bids.clone(), |voter, bids| async move { voter.bid(&bids).await });
        let mut replied = 0;
        while let Some(deadline) = open.iter().map(|bid| bid.limits.deadline).min() {
            let answer = answers.next(deadline).await;
            let now = self.background.now();
            if let Some((voter, Ok(votes))) = &answer {
                self.ballots.observe(*voter, votes.clock, sent, now);
                replied += 1;
                if replied == self.majority() {
                    self.round_trip.store(micros(now.since(sent)), Ordering::Relaxed);
                }
            }
            for OpenBid { index, limits, tally, .. } in &mut open {
                match &answer {
                    Some((voter, Ok(votes))) => match &votes.says[*index] {
                        Vote::Yes if !self.was_voting_at(*voter, sent) => {
                            tally.add_early_vote(*voter, bids[*index].ballot);
                        }
                        says => tally.add_vote(*voter, says),
                    },
                    Some((_, Err(error))) => tally.add_error(error),
                    None if limits.deadline <= now || answers.is_finished() => tally.time_out(all),
                    None => {}
                }
                if let Some(timeout) = limits.straggler_timeout.take_if(|_| tally.is_contested(all)) {
                    // Once the other owner's lock has expired, a new bid no longer needs the remaining voters.
                    let expiry = tally.other_holder.as_ref().map_or(timeout, |other| other.remaining);
                    limits.deadline = limits.deadline.min(now + timeout.min(expiry));
                }
            }
            for OpenBid { sender, tally, .. } in open.extract_if(.., |bid| bid.tally.is_decided(all)) {
                // A caller that has cancelled releases its bid.
                let _ = sender.send(tally);
            }
        }
    }

    /// Sends a batch of releases, and collects replies until each release is decided.
    async fn release_batch(self: Arc<Self>, queued: Vec<QueuedRelease>) {
        // This leaves time to replace a socket that has died unnoticed.
        let deadline = self.background.now() + self.timeout * 2;
        let mut releases = Vec::with_capacity(queued.len());
        let mut open = Vec::with_capacity(queued.len());
        for QueuedRelease { release, sender } in queued {
            releases.push(release);
            open.push(OpenRelease {
                found: 0,
                missing: 0,
                unclear: 0,
                waiters: 0,
                reserved: Duration::ZERO,
                sender: Some(sender),
            });
        }
        let mut answers = self.release_everywhere(releases.into());
        let mut answered = 0;
        let mut last_error = None;
        while open.iter().any(|release| release.sender.is_some()) {
            match answers.next(deadline).await {
                Some((_, Ok(ReleaseReply { removals, is_repeated }))) => {
                    answered += 1;
                    for (release, removal) in open.iter_mut().zip(removals) {
                        let Some(removal) = removal else { continue };
                        release.count(removal, is_repeated);
                        if let Some(outcome) = release.outcome(&self)
                            && let Some(sender) = release.sender.take()
                        {
                            let _ = sender.send(outcome);
                        }
                    }
                }
                Some((_, Err(error))) => last_error = Some(error),
                None => break,
            }
        }
        for sender in open.into_iter().filter_map(|release| release.sender) {
            let _ = sender.send(Err(no_majority(answered, last_error.clone()).maybe()));
        }
        if answered < self.majority() {
            // Every caller retries, so these requests need not continue.
            answers.abandon();
        }
    }
}

struct QueuedBid {
    bid: Bid,
    limits: VoteLimits,
    sender: oneshot::Sender<Tally>,
}

/// A bid in flight.
struct OpenBid {
    /// The bid's index in its batch.
    index: usize,
    limits: VoteLimits,
    sender: oneshot::Sender<Tally>,
    tally: Tally,
}

struct QueuedRelease {
    release: Release,
    sender: oneshot::Sender<Result<ReleaseOutcome>>,
}

/// A release in flight.
struct OpenRelease {
    /// How many voters had the lock.
    found: usize,
    /// How many voters did not have it.
    missing: usize,
    /// How many voters did not have it when the release was repeated.
    unclear: usize,
    /// The most waiters that a voter has reported.
    waiters: usize,
    /// The longest reservation that a voter has reported.
    reserved: Duration,
    /// The channel to the caller, until the release is decided.
    sender: Option<oneshot::Sender<Result<ReleaseOutcome>>>,
}

impl OpenRelease {
    fn count(&mut self, removal: Removal, is_repeated: bool) {
        if removal.existed {
            self.found += 1;
        } else if is_repeated {
            self.unclear += 1;
        } else {
            self.missing += 1;
        }
        self.waiters = self.waiters.max(removal.waiters);
        self.reserved = self.reserved.max(removal.reserved);
    }

    /// Returns the result, once enough voters have replied. If it depends on what an unanswered attempt did, it is
    /// unknown, as on a single server. The core then decides by the validity of the lease.
    fn outcome(&self, voters: &Voters) -> Option<Result<ReleaseOutcome>> {
        let released = if self.found >= voters.majority() {
            Released::Released
        } else if self.missing > voters.minority() {
            Released::WasLost
        } else if self.found + self.unclear >= voters.majority() {
            let what = "the connections to the servers broke before they confirmed the release";
            return Some(Err(Error::new(ErrorKind::Unavailable, what).maybe()));
        } else {
            return None;
        };
        Some(Ok(ReleaseOutcome { released, waiters: self.waiters, reserved: self.reserved }))
    }
}
