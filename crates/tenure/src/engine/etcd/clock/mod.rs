//! The cluster's wall clock, which dates run records.
//!
//! etcd's API has no request for the time, but a member's reply to the HTTP request `GET /version` has a `Date` header.
//! That header has whole seconds. One reply therefore gives an *approximate* reading. For a *precise* reading, the
//! client repeats the request until the second changes.
//!
//! Between requests, the client extrapolates with its monotonic clock. It never reads its own wall clock.
//!
//! # Threads and cancellation
//!
//! Each reading runs as a task on the request runtime, and holds the only lock of this module while it asks the
//! members. Callers that wait for that lock reuse the result. Dropping a caller's future does not cancel the task.

mod estimate;
mod version;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_ok;
use tokio::sync::Mutex;

use self::estimate::Estimate;
use self::version::VersionClient;
use super::Options;
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::time::Moment;
use crate::engine_common::host_errors::HostErrors;
use crate::engine_common::members::HostCursor;

/// The resolution of the `Date` header.
pub(super) const RESOLUTION: Duration = Duration::from_secs(1);
/// How long an estimate is used before it is checked again. The client notices a step of the clock within this time.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long callers that can do without the clock leave it alone after a failure.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(10);
/// The pause between two requests while the client waits for the next second.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A `Date` that stays the same for this long is not a clock. A leap second lasts for less.
const MAX_STANDSTILL: Duration = Duration::from_secs(3);
/// The request timeout is divided among the members, but each member gets at least this long.
const MIN_TIMEOUT: Duration = Duration::from_millis(100);

/// A time by the cluster's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Reading {
    /// The time since the Unix epoch.
    pub(super) unix: Duration,
    /// If this is false, the reading may be off by a good part of [`RESOLUTION`].
    pub(super) is_precise: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Accuracy {
    Approximate,
    Precise,
}

pub(super) struct Clock {
    options: Options,
    background: Background,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    estimate: Option<Estimate>,
    /// When the members were last asked, and the error if none of them reported the time.
    last_check: Option<(Moment, Result<()>)>,
    /// The position of the member that is asked first. Clients with the same URL normally read the same clock.
    position: usize,
}

impl Clock {
    pub(super) fn new(options: Options, background: &Background) -> Arc<Clock> {
        Arc::new(Clock { options, background: background.clone(), state: Mutex::default() })
    }

    /// Returns the time since the Unix epoch. Unless there is a recent precise reading, this takes up to a second.
    pub(super) async fn precise(self: &Arc<Self>) -> Result<Duration> {
        let (checked, reading) = self.read(Accuracy::Precise).await;
        checked?;
        Ok(reading.ok_or_else(closed)?.unix)
    }

    /// Returns the time after at most one request to each member. If no member reports the time, this extrapolates an
    /// earlier reading, and returns `None` if there has never been one.
    pub(super) async fn approximate(self: &Arc<Self>) -> Option<Reading> {
        self.read(Accuracy::Approximate).await.1
    }

    /// Returns the version of the first member that reports it. The request for the time reveals it without a login.
    pub(super) async fn server_version(self: &Arc<Self>) -> Option<String> {
        let clock = self.clone();
        let task = self.background.requests().spawn(async move {
            let Clock { options, background, .. } = &*clock;
            let ask = |position| {
                let cursor = HostCursor::new(position, options.members.len());
                let client = VersionClient::new(options, cursor, options.timeout, background);
                Box::pin(async { client.server_version().await.ok_or(()) })
            };
            select_ok((0..options.members.len()).map(ask)).await.ok().map(|(version, _)| version)
        });
        task.await.ok()?
    }

    async fn read(self: &Arc<Self>, accuracy: Accuracy) -> (Result<()>, Option<Reading>) {
        let clock = self.clone();
        let called = self.background.now();
        let task = self.background.requests().spawn(async move {
            let mut state = clock.state.lock().await;
            let checked = match state.recent_check(accuracy, called) {
                Some(checked) => checked,
                None => clock.check(&mut state, accuracy).await,
            };
            (checked, state.estimate.map(|estimate| estimate.reading(clock.background.now())))
        });
        task.await.unwrap_or_else(|_| (Err(closed()), None))
    }

    /// Updates the estimate from the first member that reports the time.
    async fn check(&self, state: &mut State, accuracy: Accuracy) -> Result<()> {
        let members = &self.options.members;
        let mut errors = Vec::new();
        let mut host_errors = HostErrors::default();
        let share = (self.options.timeout / u32::try_from(members.len()).unwrap_or(1)).max(MIN_TIMEOUT);
        for remaining in (0..members.len()).rev() {
            // If no other member has answered in its share of the timeout, the whole cluster may be slow.
            let timeout = if remaining == 0 { share.max(self.options.timeout) } else { share };
            let first = HostCursor::new(state.position, members.len());
            match self.ask_host(first, timeout, state.estimate, accuracy).await {
                Ok((cursor, estimate)) => {
                    state.position = cursor.position();
                    state.estimate = Some(estimate);
                    state.last_check = Some((self.background.now(), Ok(())));
                    return Ok(());
                }
                Err(error) => {
                    host_errors.insert(first.host(), &members[first.host()].to_string(), &error);
                    errors.push(error);
                }
            }
            state.position += 1;
        }
        // A member that could not be reached may have a clock, so the rejection is final only if no member has one.
        errors.sort_by_key(|error| error.kind() != ErrorKind::Unsupported);
        let checked = errors.pop().map_or(Ok(()), |decisive| Err(host_errors.describe(decisive)));
        state.last_check = Some((self.background.now(), checked.clone()));
        checked
    }

    /// Asks the addresses of one host in turn. If none reports the time, this returns the first error.
    async fn ask_host(
        &self,
        mut cursor: HostCursor,
        timeout: Duration,
        known: Option<Estimate>,
        accuracy: Accuracy,
    ) -> Result<(HostCursor, Estimate)> {
        let mut first_error = None;
        loop {
            let mut client = VersionClient::new(&self.options, cursor, timeout, &self.background);
            let error = match ask(&mut client, known, accuracy).await {
                Ok(estimate) => return Ok((client.cursor, estimate)),
                Err(error) => first_error.take().unwrap_or(error),
            };
            cursor = client.cursor;
            if !cursor.try_next_address() {
                return Err(error);
            }
            first_error = Some(error);
        }
    }
}

async fn ask(
    client: &mut VersionClient<'_>,
    known: Option<Estimate>,
    accuracy: Accuracy,
) -> Result<Estimate> {
    let first = client.sample().await?;
    let estimate = known.map_or_else(|| Estimate::from_sample(first), |known| known.corrected_by(first));
    if accuracy == Accuracy::Approximate || estimate.reading(first.received).is_precise {
        return Ok(estimate);
    }
    let mut previous = first;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let next = client.sample().await?;
        if next.date != previous.date {
            return Ok(Estimate::from_change(previous, next));
        }
        if next.sent.since(first.received) > MAX_STANDSTILL {
            return Err(version::no_clock(client.member, "returns a Date header that does not advance"));
        }
        previous = next;
    }
}

impl State {
    /// The result of the last check, if it also serves a caller that began to wait at `called`.
    fn recent_check(&self, accuracy: Accuracy, called: Moment) -> Option<Result<()>> {
        let (ended, checked) = self.last_check.as_ref()?;
        let age = called.since(*ended);
        let is_precise = self.estimate.is_some_and(|estimate| estimate.reading(called).is_precise);
        let serves = match (checked, accuracy) {
            (Ok(()), Accuracy::Approximate) => age < CHECK_INTERVAL,
            (Ok(()), Accuracy::Precise) => age < CHECK_INTERVAL && is_precise,
            (Err(_), Accuracy::Approximate) => age < PAUSE_AFTER_FAILURE,
            (Err(_), Accuracy::Precise) => *ended > called,
        };
        serves.then(|| checked.clone())
    }
}

fn closed() -> Error {
    Error::new(ErrorKind::Closed, "the client was closed")
}
