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
        loop {
            let wanted = self.wanted.notified();
            self.current.send_replace(None);
            wanted.await;
            let entries = board.0.lock().jobs.values().cloned().collect();
            board.0.lock().is_reading = true;
            let began = Instant::now();
            let views = store::with_client(engine, async |tenure| read_rows(tenure, entries).await).await;
            let views = views.and_then(Views::of);
            board.0.lock().is_reading = false;
            let cause = views.as_ref().err().and_then(|failure| failure.reason.clone());
            let cause = cause.or_else(|| {
                (began.elapsed() > MAX_WAIT).then(|| format!("that takes more than {MAX_WAIT:?}"))
            });
            logged.log_new("the state of the jobs cannot be read", cause);
            self.current.send_replace(Some(Arc::new(views.unwrap_or_else(|_| Views::unreadable()))));
            sleep(MAX_AGE).await;
        }
    }
}

async fn read_rows(tenure: &Tenure, entries: Vec<Entry>) -> Result<Vec<Row>, Failure> {
    let mut rows = Vec::new();
    for entry in entries {
        let status = tenure.job_status(&entry.job.key).await?;
        rows.push(Row::new(entry, status));
    }
    Ok(rows)
}
