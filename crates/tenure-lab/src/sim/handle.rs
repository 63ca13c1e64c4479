//! The ways in which a task acquires a key, and what it then holds.

use std::task::Poll;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use tenure::engine::Released;
use tenure::{Election, Leadership, Lease, Lock, Result, Run};
use tokio::time::sleep;

use crate::judge::Outcome;

/// How a task acquires.
#[derive(Clone, Copy, Debug)]
pub(crate) enum How {
    Try,
    Within(Duration),
    Wait,
    CancelAfter(Duration),
    CancelAtPoll(u32),
}

impl How {
    pub(super) fn draw(random: &mut StdRng) -> How {
        let span =
            |random: &mut StdRng, max_micros: u64| Duration::from_micros(random.random_range(0..max_micros));
        match random.random_range(0..10) {
            0 => How::Try,
            1 => How::CancelAtPoll(random.random_range(1..6)),
            2 => How::CancelAfter(span(random, 5_000)),
            3 => How::CancelAfter(span(random, 2_000_000)),
            4..7 => How::Within(span(random, 6_000_000)),
            _ => How::Wait,
        }
    }
}

/// The result of an attempt. The inner error is the outcome of an attempt that gave up.
pub(super) type Attempted = Result<Result<Handle, Outcome>>;

/// The primitive through which a task acquires a key.
pub(super) enum Primitive {
    Lock(Lock),
    Election(Election),
}

const CANDIDATE: &str = "candidate";

impl Primitive {
    pub(super) async fn acquire(&self, how: How) -> Attempted {
        match how {
            How::Try => Ok(self.try_once().await?.ok_or(Outcome::Busy)),
            How::Within(span) => self.wait_within(span).await.map(Ok),
            How::Wait => self.wait().await.map(Ok),
            How::CancelAfter(span) => {
                tokio::select! {
                    biased;
                    handle = self.wait() => handle.map(Ok),
                    () = sleep(span) => Ok(Err(Outcome::Cancelled)),
                }
            }
            How::CancelAtPoll(polls) => give_up_at_poll(self.wait(), polls).await,
        }
    }

    async fn try_once(&self) -> Result<Option<Handle>> {
        Ok(match self {
            Primitive::Lock(lock) => lock.try_acquire().await?.map(Handle::Lease),
            Primitive::Election(election) => election.try_campaign(CANDIDATE).await?.map(Handle::Leader),
        })
    }

    async fn wait_within(&self, span: Duration) -> Result<Handle> {
        Ok(match self {
            Primitive::Lock(lock) => Handle::Lease(lock.acquire_within(span).await?),
            Primitive::Election(election) => Handle::Leader(election.campaign_within(CANDIDATE, span).await?),
        })
    }

    async fn wait(&self) -> Result<Handle> {
        Ok(match self {
            Primitive::Lock(lock) => Handle::Lease(lock.acquire().await?),
            Primitive::Election(election) => Handle::Leader(election.campaign(CANDIDATE).await?),
        })
    }
}

/// Drops a future when it is polled for the `polls`th time.
async fn give_up_at_poll(acquire: impl Future<Output = Result<Handle>>, polls: u32) -> Attempted {
    let mut acquire = std::pin::pin!(acquire);
    let mut left = polls;
    std::future::poll_fn(|cx| {
        left = left.saturating_sub(1);
        match acquire.as_mut().poll(cx) {
            Poll::Ready(handle) => Poll::Ready(handle.map(Ok)),
            Poll::Pending if left == 0 => Poll::Ready(Ok(Err(Outcome::Cancelled))),
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}

/// What a primitive returns to the task that has acquired it.
pub(super) enum Handle {
    Lease(Lease),
    Leader(Leadership),
    Job(Box<Run>),
}

impl Handle {
    pub(super) fn lease(&self) -> &Lease {
        match self {
            Handle::Lease(lease) => lease,
            Handle::Leader(leader) => leader.lease(),
            Handle::Job(run) => run.lease(),
        }
    }

    /// Releases the lock. A job first records its success.
    pub(super) async fn release(self) -> Result<Released> {
        match self {
            Handle::Lease(lease) => lease.release().await,
            Handle::Leader(leader) => leader.resign().await,
            Handle::Job(run) => run.succeed().await,
        }
    }
}
