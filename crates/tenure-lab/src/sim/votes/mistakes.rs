//! Deliberate mistakes in the Redlock protocol, each of which the history checker must detect.
//!
//! [`WrongVoter`] makes a client's mistakes in voting. The simulated server makes those of a server.

use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use tenure::engine::{Holder, Owner, Page};
use tenure::internals::redlock::{Bid, Held, Release, Silence, Vote, Voter, Votes};
use tenure::internals::unpoisoned::Mutex;
use tenure::{Key, Result};
use tokio::time::timeout;

use crate::chaos::ChaosVoter;

/// A deliberate mistake in the protocol, by a server or by a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Wrong {
    /// A client does not withdraw a bid that failed.
    NoTakingBack,
    /// A majority of the servers that reply is enough for a grant.
    SilenceVotes,
    /// A majority of the servers that reply is enough for a renewal.
    SilenceRenews,
    /// Renewals of different rounds are counted together.
    RoundsMixed,
    /// A client ignores the last ballot that a rejection reports.
    OldIgnored,
    /// A client subtracts no drift allowance from the TTL.
    NoAllowance,
    /// A client measures the validity from the reply instead of the request.
    ValidityAfterReply,
    /// A server accepts the same ballot twice.
    SameBallotTwice,
    /// A server does not record an accepted ballot.
    BallotForgotten,
    /// A renewal recreates a lock that no longer exists.
    RenewalRecreates,
    /// A renewal overwrites any holder's lock.
    RenewalOverwrites,
    /// A release removes any holder.
    ReleaseOfAnybody,
    /// Withdrawing a bid also removes a later bid of the same owner.
    ReleaseOfLaterBids,
    /// A release forgets the last ballot.
    ReleaseForgets,
    /// A release does not block the owner's late bids.
    ReleaseRaisesNothing,
    /// A server that lost its data votes immediately.
    NoSilence,
    /// A server's quarantine lasts only an eighth of the maximum TTL.
    ShortSilence,
    /// A server does not notice that it was flushed.
    LossUnseen,
    /// The protocol is correct, but the servers' clocks step forward, which violates its assumptions.
    ClocksStep,
}

impl Wrong {
    /// All mistakes.
    pub const ALL: [Wrong; 19] = [
        Wrong::NoTakingBack,
        Wrong::SilenceVotes,
        Wrong::SilenceRenews,
        Wrong::RoundsMixed,
        Wrong::OldIgnored,
        Wrong::NoAllowance,
        Wrong::ValidityAfterReply,
        Wrong::SameBallotTwice,
        Wrong::BallotForgotten,
        Wrong::RenewalRecreates,
        Wrong::RenewalOverwrites,
        Wrong::ReleaseOfAnybody,
        Wrong::ReleaseOfLaterBids,
        Wrong::ReleaseForgets,
        Wrong::ReleaseRaisesNothing,
        Wrong::NoSilence,
        Wrong::ShortSilence,
        Wrong::LossUnseen,
        Wrong::ClocksStep,
    ];
}

/// How long a client with a mistake waits for a reply before it invents one.
const REPLY_TIMEOUT: Duration = Duration::from_millis(80);

/// A connection to a voter, as a client with a mistake sees it.
pub(super) struct WrongVoter {
    pub(super) inner: ChaosVoter,
    pub(super) wrong: Wrong,
    /// The remaining TTL of each lock, according to the last renewal that received a reply.
    pub(super) last_renewals: Mutex<HashMap<Owner, Option<Duration>>>,
}

impl fmt::Debug for WrongVoter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}({:?})", self.wrong, self.inner)
    }
}

#[async_trait]
impl Voter for WrongVoter {
    async fn bid(&self, bids: &[Bid]) -> Result<Votes> {
        let votes = self.inner.bid(bids);
        match self.wrong {
            Wrong::SilenceVotes => match timeout(REPLY_TIMEOUT, votes).await {
                Ok(Ok(votes)) if !votes.says.iter().any(|says| matches!(says, Vote::Silent { .. })) => {
                    Ok(votes)
                }
                _ => Ok(Votes { clock: bids[0].ballot, says: vec![Vote::Yes; bids.len()] }),
            },
            Wrong::OldIgnored => {
                let mut votes = votes.await?;
                for says in &mut votes.says {
                    if let Vote::Old { last } = says {
                        *last = 0;
                    }
                }
                Ok(votes)
            }
            _ => votes.await,
        }
    }

    async fn renew(&self, locks: &[Held]) -> Result<Vec<Option<Duration>>> {
        let renewal = self.inner.renew(locks);
        if !matches!(self.wrong, Wrong::SilenceRenews | Wrong::RoundsMixed) {
            return renewal.await;
        }
        let replies = timeout(REPLY_TIMEOUT, renewal).await.ok().and_then(Result::ok);
        let mut last_renewals = self.last_renewals.lock();
        if let Some(replies) = replies {
            last_renewals
                .extend(locks.iter().zip(&replies).map(|(held, remaining)| (held.owner, *remaining)));
            return Ok(replies);
        }
        let invent_reply = |held: &Held| match self.wrong {
            Wrong::SilenceRenews => Some(held.ttl),
            _ => last_renewals.get(&held.owner).copied().flatten(),
        };
        Ok(locks.iter().map(invent_reply).collect())
    }

    async fn release(&self, releases: &[Release]) -> Result<Vec<Option<bool>>> {
        if self.wrong == Wrong::NoTakingBack && releases.iter().all(|release| release.held.ballot.is_some()) {
            return Ok(vec![Some(true); releases.len()]);
        }
        self.inner.release(releases).await
    }

    async fn silent(&self) -> Result<Option<Silence>> {
        self.inner.silent().await
    }

    async fn forgot(&self, mark: &[u8], age: Duration) -> Result<()> {
        self.inner.forgot(mark, age).await
    }

    async fn inspect(&self, key: &Key) -> Result<Option<Holder>> {
        self.inner.inspect(key).await
    }

    async fn list(&self, starts_with: &str, after: Option<&str>) -> Result<Page> {
        self.inner.list(starts_with, after).await
    }
}
