//! `--on-failure`: runs the user's command for each failure. One execution of that command is a *notice*.
//!
//! A notice is queued, then running, and then done. Everything runs in the caller's task, and makes progress only
//! during [`Notices::advance`]. After [`Notices::hurry`], the notices that are not done in time are killed or dropped.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::StreamExt as _;
use futures_util::future::{LocalBoxFuture, OptionFuture};
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::{self, Instant};

use super::attempt::{FailedRun, Outcome, Report};
use super::crontab::{Job, Variables};
use crate::args::engine_url::EngineUrl;
use crate::args::inheritance;
use crate::exit::Exit;
use crate::output::log;
use crate::output::names::{escape_controls, quoted};
use crate::supervisor::timed::{self, End};

const TIMEOUT: Duration = Duration::from_secs(30);
/// The time for all remaining notices together, once the user wants no graceful stop.
const HURRIED_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_RUNNING: usize = 10;
const MAX_QUEUED: usize = 100;

/// Rejects an empty command. It usually comes from an unset variable, and would silently report nothing.
pub(super) fn parse_command(text: &str) -> Result<String, &'static str> {
    if text.trim().is_empty() { Err("the command must not be empty") } else { Ok(text.to_owned()) }
}

struct Notice {
    key: String,
    variables: Arc<Variables>,
    failure: FailedRun,
}

/// The scheduled times for which a job could not be started. The run record does not count them.
#[derive(Default)]
struct Unstarted {
    last_time: Option<String>,
    /// How many there were since this runner has last run the job.
    count: u32,
}

pub(super) struct Notices<'a> {
    command: Option<&'a str>,
    /// The variables that name the store for the command.
    store: Vec<(String, String)>,
    queue: VecDeque<Notice>,
    running: FuturesUnordered<LocalBoxFuture<'a, ()>>,
    unstarted: HashMap<String, Unstarted>,
    abort_at: Option<Instant>,
    is_aborted: watch::Sender<bool>,
}

impl<'a> Notices<'a> {
    /// Without a command, there are never any notices.
    pub(super) fn new(command: Option<&'a str>, url: &EngineUrl) -> Notices<'a> {
        Notices {
            command,
            store: inheritance::variables(url),
            queue: VecDeque::new(),
            running: FuturesUnordered::new(),
            unstarted: HashMap::new(),
            abort_at: None,
            is_aborted: watch::Sender::new(false),
        }
    }

    /// Returns whether all notices are done. The queue is empty unless some are running.
    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    /// Adds the notice for an attempt that has ended, if it needs one. `job` is the job as it was attempted.
    pub(super) fn record(&mut self, job: &Job, report: &Report, failure: Option<FailedRun>) {
        match &report.outcome {
            Outcome::Rejected(reason) => {
                let now = report.clock.map_or_else(wall_clock, |reading| reading.time);
                // The attempt at the start or after a reload may be far from any scheduled time.
                let is_due = now <= job.schedule.latest(now).saturating_add(job.catch_up);
                if let Some(failure) = failure.or_else(|| is_due.then(|| rejection(job, reason, now))) {
                    self.add_unstarted(job, failure);
                }
                return;
            }
            Outcome::Succeeded | Outcome::Failed => {
                if let Some(unstarted) = self.unstarted.get_mut(&job.key) {
                    unstarted.count = 0;
                }
            }
            _ => {}
        }
        if let Some(failure) = failure {
            self.add(job, failure);
        }
    }

    /// Like [`record`](Notices::record), for `--run`, whose job is always due.
    pub(super) fn record_forced(&mut self, job: &Job, report: &Report, failure: Option<FailedRun>) {
        let rejected = match &report.outcome {
            Outcome::Rejected(reason) => Some(rejection(job, reason, wall_clock())),
            _ => None,
        };
        self.record(job, report, failure.or(rejected));
    }

    /// Forgets the jobs that a reload has removed.
    pub(super) fn retain_jobs(&mut self, exists: impl Fn(&str) -> bool) {
        self.unstarted.retain(|key, _| exists(key));
    }

    /// Limits the time that is left for all notices. Later calls do not extend it.
    pub(super) fn hurry(&mut self) {
        self.abort_at.get_or_insert_with(|| Instant::now() + HURRIED_TIMEOUT);
    }

    /// Runs the notices until one is done, or until they are aborted. Cancel safe.
    pub(super) async fn advance(&mut self) {
        let abort_at = self.abort_at.filter(|_| !*self.is_aborted.borrow());
        tokio::select! {
            biased;
            Some(()) = OptionFuture::from(abort_at.map(time::sleep_until)) => {
                self.is_aborted.send_replace(true);
                for notice in self.queue.drain(..) {
                    notice.warn("was not started, because tenure is stopping");
                }
            }
            Some(()) = self.running.next() => self.start_next(),
            else => std::future::pending().await,
        }
    }

    fn add_unstarted(&mut self, job: &Job, mut failure: FailedRun) {
        let unstarted = self.unstarted.entry(job.key.clone()).or_default();
        if unstarted.last_time.replace(failure.scheduled_at.clone()) != unstarted.last_time {
            failure.consecutive_failures = failure.consecutive_failures.saturating_add(unstarted.count);
            unstarted.count = unstarted.count.saturating_add(1);
            self.add(job, failure);
        }
    }

    fn add(&mut self, job: &Job, failure: FailedRun) {
        let notice = Notice { key: job.key.clone(), variables: job.variables.clone(), failure };
        if self.queue.len() == MAX_QUEUED {
            notice.warn(&format!("was not started, because {MAX_QUEUED} others are already waiting"));
            return;
        }
        self.queue.push_back(notice);
        self.start_next();
    }

    fn start_next(&mut self) {
        if self.running.len() < MAX_RUNNING
            && let Some(notice) = self.queue.pop_front()
            && let Some(command) = self.command
        {
            self.running.push(Box::pin(notice.send(
                command,
                self.store.clone(),
                self.is_aborted.subscribe(),
            )));
        }
    }
}

impl Notice {
    async fn send(self, command: &str, store: Vec<(String, String)>, mut is_aborted: watch::Receiver<bool>) {
        let own = [
            ("TENURE_KEY", self.key.clone()),
            ("TENURE_SCHEDULED_AT", self.failure.scheduled_at.clone()),
            ("TENURE_CAUSE", self.failure.cause.clone()),
            ("TENURE_FAILURES", self.failure.consecutive_failures.to_string()),
        ];
        let variables = self.variables.iter().map(|(name, value)| (name.to_string(), value.to_string()));
        let own = own.map(|(name, value)| (name.to_owned(), value));
        let variables = store.into_iter().chain(variables).chain(own).collect();
        let abort = async {
            let _ = is_aborted.wait_for(|is_aborted| *is_aborted).await;
        };
        self.warn(&match timed::run(command, variables, TIMEOUT, abort).await {
            End::Exited(status) if status.success() => return,
            End::Exited(status) => format!("failed with exit status {}", Exit::of_child(status).code()),
            End::NotStarted(error) => format!("could not be started: {error}"),
            End::TimedOut => format!("was killed after {TIMEOUT:?}"),
            End::Aborted => "was killed, because tenure is stopping".to_owned(),
            End::SupervisorDied => "has no known result, because its supervisor was killed".to_owned(),
        });
    }

    /// The command's text is never logged, because it may contain a secret.
    fn warn(&self, problem: &str) {
        log::message(&format!("the --on-failure command for {} {problem}", quoted(&self.key)));
    }
}

/// Describes a job that was rejected before its run could begin.
fn rejection(job: &Job, reason: &str, now: Duration) -> FailedRun {
    FailedRun {
        scheduled_at: job.schedule.display(job.schedule.latest(now)),
        cause: escape_controls(reason).to_string(),
        consecutive_failures: 1,
    }
}

fn wall_clock() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}
