//! The pending replies to a request that was sent to all voters.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;

use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::time::Moment;
use crate::contract::interest::Interest;

/// How long to wait for the remaining voters after a majority has replied, when their replies are still useful.
const STRAGGLER_WAIT: Duration = Duration::from_millis(50);
/// How long after the timeout to wait for a voter's error. A connection notices its own timeout a little later, and
/// only its error says why it has no socket.
const CAUSE_WAIT: Duration = Duration::from_millis(125);

/// The pending replies, each with its voter's index. If this is dropped, the requests still run to completion.
pub(super) struct Answers<T: Send + 'static> {
    pub(super) pending: FuturesUnordered<BoxFuture<'static, (usize, Result<T>)>>,
    pub(super) majority: usize,
    pub(super) timeout: Duration,
    pub(super) background: Background,
}

impl<T: Send + 'static> Answers<T> {
    /// Returns the next reply, or `None` if all voters have replied or the deadline has passed.
    pub(super) async fn next(&mut self, deadline: Moment) -> Option<(usize, Result<T>)> {
        self.next_with_interest(deadline, &Interest::default()).await
    }

    /// Like [`next`](Answers::next), but waits beyond the deadline while `interest` is active.
    pub(super) async fn next_with_interest(
        &mut self,
        deadline: Moment,
        interest: &Interest,
    ) -> Option<(usize, Result<T>)> {
        tokio::select! {
            biased;
            answer = self.pending.next() => answer,
            () = interest.outlast(self.background.sleep_until(deadline)) => None,
        }
    }

    /// Returns the replies of a majority, and of the voters that reply shortly after it.
    pub(super) async fn all(self) -> Result<Vec<T>> {
        self.until_conclusive(|_, _| true).await
    }

    /// Like [`all`](Answers::all), but waits up to the timeout while the remaining voters can change the result.
    /// `is_conclusive` receives the replies so far, and the number of pending ones.
    pub(super) async fn until_conclusive(
        mut self,
        is_conclusive: impl Fn(&[T], usize) -> bool,
    ) -> Result<Vec<T>> {
        let mut replies = Vec::new();
        let mut last_error = None;
        let mut deadline = self.background.now() + self.timeout;
        while let Some((_, answer)) = self.next(deadline).await {
            match answer {
                Ok(answer) => replies.push(answer),
                Err(error) => last_error = Some(error),
            }
            if replies.len() >= self.majority && is_conclusive(&replies, self.pending.len()) {
                deadline = deadline.min(self.background.now() + STRAGGLER_WAIT);
            }
        }
        if replies.len() >= self.majority {
            return Ok(replies);
        }
        if last_error.is_none() {
            let deadline = self.background.now() + CAUSE_WAIT;
            last_error = self.next(deadline).await.and_then(|(_, answer)| answer.err());
        }
        Err(no_majority(replies.len(), last_error))
    }

    /// Whether all voters have replied.
    pub(super) fn is_finished(&self) -> bool {
        self.pending.is_empty()
    }

    /// Drops the pending requests. Those already sent may still take effect.
    pub(super) fn abandon(mut self) {
        self.pending.clear();
    }
}

impl<T: Send + 'static> Drop for Answers<T> {
    fn drop(&mut self) {
        if self.pending.is_empty() {
            return;
        }
        let mut rest = std::mem::take(&mut self.pending);
        let background = self.background.clone();
        let owed = self.background.owe();
        self.background.requests().spawn(async move {
            let deadline = background.now() + STRAGGLER_WAIT;
            tokio::select! {
                biased;
                () = async { while rest.next().await.is_some() {} } => return,
                () = background.sleep_until(deadline) => {}
            }
            // From here on, an exiting program no longer waits for these servers, which may be dead.
            drop(owed);
            while rest.next().await.is_some() {}
        });
    }
}

pub(super) fn no_majority(answered: usize, last_error: Option<Error>) -> Error {
    let what = format!("only {answered} of the servers replied, which is not a majority");
    let error = Error::new(ErrorKind::Unavailable, what);
    match last_error {
        Some(cause) => error.suffixed("; one of the others").because_of(&cause),
        None => error,
    }
}
