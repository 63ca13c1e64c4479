//! A client on each host, which compete for one key.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tempfile::TempDir;
use tenure::Tenure;
use tenure::engine::{Moment, refresh_interval};
use tenure_lab::judge::{Expectations, MachineClock, Recorder, What, exclusion, no_stale_write, tokens_grow};
use tenure_lab::patience::{HANG, check_bound, until};
use tenure_lab::register::Register;
use tenure_lab::work::{Pace, Protected, Worker, longest_term};
use tokio::task::JoinSet;

use super::hosts::{CLIENTS, Hosts};

pub(super) const TTL: Duration = Duration::from_secs(4);
/// The time within which the manual promises recovery (R30).
pub(super) const RECOVERY: Duration = Duration::from_secs(15);

pub(super) struct Workload {
    pub(super) clients: Vec<Tenure>,
    recorder: Recorder,
    is_over: Arc<AtomicBool>,
    workers: JoinSet<()>,
    _resource: TempDir,
}

impl Workload {
    /// Returns when each client has had the lock.
    pub(super) async fn start(hosts: &Hosts, url: &str) -> Workload {
        let clients = join_all((0..CLIENTS.len()).map(|client| hosts.connect(client, url))).await;
        let clients: Vec<Tenure> = clients.into_iter().map(Result::unwrap).collect();
        let recorder = Recorder::new(Arc::new(MachineClock));
        let is_over = Arc::new(AtomicBool::new(false));
        let resource = tempfile::tempdir().unwrap();
        let mut workers = JoinSet::new();
        for (client, tenure) in (0..).zip(&clients) {
            let worker = Worker { client, longest_term: longest_term(TTL), recorder: recorder.clone() };
            let protected = Protected::Fenced(Register::within(resource.path()));
            let lock = tenure.mutex("contended").ttl(TTL);
            let is_over = is_over.clone();
            workers.spawn(async move {
                worker
                    .work(Pace::Steady, || lock.clone(), &protected, || is_over.load(Ordering::Relaxed))
                    .await
                    .unwrap();
            });
        }
        let workload = Workload { clients, recorder, is_over, workers, _resource: resource };
        workload.all_are_served(RECOVERY).await;
        workload
    }

    /// Returns how many times a client has got the lock since a moment.
    pub(super) fn grants(&self, client: u32, since: Moment) -> usize {
        let history = self.recorder.history();
        let later = history.events().iter().filter(|event| event.client == client && event.at > since);
        later.filter(|event| matches!(event.what, What::Acquired { .. })).count()
    }

    pub(super) async fn is_served(&self, client: u32, within: Duration) {
        let (began, since) = (Instant::now(), Moment::now());
        // The first grant may have been on its way.
        until("a client gets the lock", HANG, async || self.grants(client, since) > 1).await;
        check_bound(began.elapsed(), within);
    }

    pub(super) async fn all_are_served(&self, within: Duration) {
        join_all((0..).zip(CLIENTS).map(|(client, _)| self.is_served(client, within))).await;
    }

    /// Ends the work, and checks its history.
    pub(super) async fn finish(mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        while let Some(ended) = self.workers.join_next().await {
            ended.unwrap();
        }
        let term = longest_term(TTL);
        let expectations = Expectations {
            fifo: false,
            term,
            refresh: refresh_interval(term),
            request_limit: Duration::from_secs(2),
            slack: Duration::from_millis(500),
            patience: RECOVERY,
            woken_in_vain: 0,
        };
        let history = self.recorder.history();
        for check in [exclusion::check, tokens_grow::check, no_stale_write::check] {
            check(&history, &expectations).unwrap();
        }
    }
}
