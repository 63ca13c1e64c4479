//! Lists the jobs of a store, one page at a time.

#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "wall times are only shown, and decide nothing"
)]

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime};

use futures_util::Stream;
use futures_util::future::{BoxFuture, join_all};
use tokio::sync::OnceCell;

use super::record::{RunRecord, StoredRun};
use super::status::{JobStatus, Reading};
use crate::base::error::{ErrorKind, Result};
use crate::base::key::Key;
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::client::Tenure;
use crate::contract::{Cursor, Record};

/// How many jobs of a listing are inspected concurrently.
const CONCURRENT_READS: usize = 64;

/// The jobs of a store, from [`Tenure::list_jobs`]. It is also a [`Stream`], which ends after its first error.
pub struct Jobs {
    /// The remaining jobs of the current page.
    read: VecDeque<JobStatus>,
    next_page: Option<Position>,
    /// The stream's read of the next page. The mutex only makes this type `Sync`.
    reading: Mutex<Option<BoxFuture<'static, Result<Page>>>>,
    has_stream_failed: bool,
}

/// Where a page begins.
#[derive(Clone, Debug)]
struct Position {
    tenure: Tenure,
    starts_with: String,
    after: Option<Cursor>,
}

struct Page {
    jobs: VecDeque<JobStatus>,
    next: Option<Position>,
}

/// When a page was read.
struct PageTimes {
    read_at: Moment,
    wall_time: SystemTime,
    /// The store's time and the moment of that reading, once a job with a schedule has needed it.
    clock: OnceCell<Option<(Duration, Moment)>>,
}

impl Tenure {
    /// Lists the jobs whose keys start with a prefix, one page of the store at a time.
    ///
    /// This is meant for operators, not for hot paths. The order is not defined, and Redis can list a job twice.
    ///
    /// # Examples
    /// ```
    /// # async fn example(tenure: tenure::Tenure) -> tenure::Result<()> {
    /// let mut jobs = tenure.list_jobs("reports/");
    /// while let Some(job) = jobs.next().await? {
    ///     if job.needs_attention() {
    ///         println!("{} needs attention", job.key);
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use = "nothing is read until `next` is called"]
    pub fn list_jobs(&self, starts_with: &str) -> Jobs {
        let first = Position { tenure: self.clone(), starts_with: starts_with.to_owned(), after: None };
        Jobs {
            read: VecDeque::new(),
            next_page: Some(first),
            reading: Mutex::default(),
            has_stream_failed: false,
        }
    }
}

impl Jobs {
    /// Returns the next job, or `None` after the last one.
    ///
    /// # Errors
    /// `Unavailable` if the store does not reply, `Unsupported` if the engine cannot list run records or has no clock
    /// for a job with a schedule, and `Closed` after [`Tenure::close`]. Calling it again continues at the same job.
    ///
    /// # Cancel safety
    /// Dropping the future loses no job.
    pub async fn next(&mut self) -> Result<Option<JobStatus>> {
        // The read belongs to this future, so that cancelling it frees the client's slot for listings.
        *self.reading.get_mut() = None;
        while let Some(position) = self.needed_page() {
            let page = position.read().await?;
            self.turn_to(page);
        }
        Ok(self.read.pop_front())
    }

    fn needed_page(&self) -> Option<Position> {
        self.next_page.as_ref().filter(|_| self.read.is_empty()).cloned()
    }

    fn turn_to(&mut self, page: Page) {
        self.read = page.jobs;
        self.next_page = page.next;
    }
}

impl Stream for Jobs {
    type Item = Result<JobStatus>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while let Some(position) = self.needed_page().filter(|_| !self.has_stream_failed) {
            let reading = self.reading.get_mut();
            let page = ready!(reading.get_or_insert_with(|| Box::pin(position.read())).as_mut().poll(cx));
            *reading = None;
            self.has_stream_failed = page.is_err();
            self.turn_to(page?);
        }
        Poll::Ready(self.read.pop_front().map(Ok))
    }
}

impl fmt::Debug for Jobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Jobs")
            .field("read", &self.read)
            .field("next_page", &self.next_page)
            .finish_non_exhaustive()
    }
}

impl Position {
    async fn read(self) -> Result<Page> {
        self.read_page().await.map_err(|error| self.tenure.with_context("list_jobs", error))
    }

    async fn read_page(&self) -> Result<Page> {
        let core = self.tenure.core();
        core.check_open()?;
        self.tenure.check_run_records()?;
        let page = core.listings.run(core.engine.list_records(&self.starts_with, self.after.clone())).await?;
        let times = PageTimes {
            read_at: core.background.now(),
            wall_time: SystemTime::now(),
            clock: OnceCell::new(),
        };
        let mut jobs = VecDeque::new();
        for chunk in page.records.chunks(CONCURRENT_READS) {
            let statuses = chunk.iter().map(|(key, record, age)| self.status(key, record, *age, &times));
            for status in join_all(statuses).await {
                match status {
                    Ok(job) => jobs.extend(job),
                    // The record belongs to another program.
                    Err(error) if error.kind() == ErrorKind::NotALock => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(Page { jobs, next: page.next.map(|after| Position { after: Some(after), ..self.clone() }) })
    }

    /// Interprets a record of a page. Only a run without a recorded end, or without an age, needs a request of its own.
    async fn status(
        &self,
        key: &Key,
        record: &Record,
        age: Duration,
        times: &PageTimes,
    ) -> Result<Option<JobStatus>> {
        let tenure = &self.tenure;
        let record = RunRecord::decode(&record.0)?;
        if !record.has_ended() {
            return tenure.job_status(key).await;
        }
        let Some(stored) = record.with_age(age).filter(StoredRun::is_of_a_job) else { return Ok(None) };
        let reading = Reading { stored, at: times.read_at, wall_time: times.wall_time };
        let clock = match reading.timed_schedule() {
            None => None,
            Some(_) if reading.has_not_aged() => return tenure.job_status(key).await,
            Some(schedule) => *times.clock.get_or_try_init(|| tenure.read_clock(key, &schedule)).await?,
        };
        Ok(Some(tenure.status(key, reading, clock)))
    }
}
