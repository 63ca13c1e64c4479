//! Reads the jobs from the store when a request needs them.

use std::sync::Arc;
use std::time::Duration;

use tenure::Tenure;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use super::views::{Row, Views};
use super::{Board, Entry};
use crate::args::engine_url::EngineArgs;
use crate::commands::cron::causes::Causes;
use crate::commands::cron::store;
use crate::commands::jobs::statuses;
use crate::errors;
use crate::exit::Failure;

/// The result of a read answers all requests for this long, even if it is a failure.
const MAX_AGE: Duration = Duration::from_secs(5);
/// How long a request waits for a read, whatever the timeout in the URL is.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(25);

#[derive(Default)]
pub(super) struct Reader {
    current: watch::Sender<Option<Arc<Views>>>,
    wanted: Notify,
}

impl Reader {
    pub(super) async fn views(&self) -> Arc<Views> {
        let mut current = self.current.subscribe();
        self.wanted.notify_waiters();
        let views = timeout(MAX_WAIT, current.wait_for(Option::is_some)).await;
        views.ok().and_then(|views| views.ok()?.clone()).unwrap_or_else(|| Arc::new(Views::unreadable()))
    }

    /// Makes the reads, so that a client which disconnects cancels none.
    pub(super) async fn run(&self, engine: &EngineArgs, board: &Board) {
        let mut logged = Causes::default();
        let mut logged_for_keys = Causes::default();
        loop {
            let wanted = self.wanted.notified();
            self.current.send_replace(None);
            wanted.await;
            let entries = board.0.lock().jobs.values().cloned().collect();
            board.0.lock().is_reading = true;
            let began = Instant::now();
            let read = store::with_client(engine, async |tenure| read_rows(tenure, entries).await).await;
            board.0.lock().is_reading = false;
            let mut causes = Vec::new();
            let views = read.and_then(|(rows, errors)| {
                logged_for_keys.log_new("the state of a job cannot be read", errors);
                Views::of(rows)
            });
            causes.extend(views.as_ref().err().and_then(|failure| failure.reason.clone()));
            if causes.is_empty() && began.elapsed() > MAX_WAIT {
                causes.push(format!("that takes more than {MAX_WAIT:?}"));
            }
            logged.log_new("the state of the jobs cannot be read", causes);
            self.current.send_replace(Some(Arc::new(views.unwrap_or_else(|_| Views::unreadable()))));
            sleep(MAX_AGE).await;
        }
    }
}

/// Also returns the errors that concern single keys.
async fn read_rows(tenure: &Tenure, entries: Vec<Entry>) -> Result<(Vec<Row>, Vec<String>), Failure> {
    let keys: Vec<String> = entries.iter().map(|entry| entry.job.key.clone()).collect();
    let readings = statuses::read(tenure, &keys).await?;
    let errors = readings.iter().filter_map(|reading| reading.as_ref().err()).map(errors::describe).collect();
    let rows = entries.into_iter().zip(readings).map(|(entry, reading)| Row::new(entry, reading)).collect();
    Ok((rows, errors))
}
