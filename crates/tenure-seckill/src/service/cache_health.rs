//! Decides what a node does without its cache.
//!
//! A bypass sends the late buyers of every node to the database, and voids all reservations. So a node begins one only
//! once no node has reached the cache for a second. While another node reaches it, this node tells its buyers to retry
//! and is not ready. The nodes learn of each other through the database.
//!
//! A wrong verdict costs only time or load. The epochs keep every answer true.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tenure::unpoisoned::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::{Inner, Service};
use crate::cache::Cache;

/// For how long no node must have reached the cache before it is bypassed.
const SILENCE_BEFORE_BYPASS: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
const BRIEF_PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// For how long a failed order outweighs successful probes in the node's reports.
const FAILURE_REPORTED_FOR: Duration = Duration::from_secs(5);

/// What a probe says about the cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Reach {
    #[default]
    Reachable,
    /// This node's probe has failed, and the other nodes have not had the time to answer.
    Unclear,
    /// Only this node lacks the cache, or it cannot ask the others.
    CutOff,
    /// No node reaches the cache.
    Down,
}

#[derive(Default)]
pub(super) struct CacheHealth {
    state: Mutex<State>,
    /// Keeps the orders that wait for a verdict in their order of arrival.
    waiting: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct State {
    /// Since when this node's probes have failed, and the other nodes have had its question.
    asking_since: Option<Instant>,
    last_reach: Reach,
    /// When the cache failed the latest order that asked it, if it did.
    failed_order: Option<Instant>,
    /// The verdict on an outage that an order has met. Its owner is a task that ends with the outage.
    outage: Weak<watch::Sender<Reach>>,
}

impl State {
    /// `answer_age` is the time since a node last reached the cache, or `None` if the database has failed.
    fn judge(&mut self, answer_age: Option<Duration>) -> Reach {
        let Some(answer_age) = answer_age else {
            // A bypass loads the database, and one timeout there must not make every node unready.
            if self.last_reach == Reach::Down {
                return Reach::Down;
            }
            self.asking_since = None;
            self.last_reach = Reach::CutOff;
            return self.last_reach;
        };
        let asking_for = self.asking_since.get_or_insert_with(Instant::now).elapsed();
        // An answer from before the question may be this node's own.
        self.last_reach = if answer_age < asking_for.min(SILENCE_BEFORE_BYPASS) {
            Reach::CutOff
        } else if asking_for < SILENCE_BEFORE_BYPASS {
            Reach::Unclear
        } else {
            Reach::Down
        };
        self.last_reach
    }
}

impl Service {
    /// Probes the cache, and answers the nodes that cannot reach it. Never returns if the cache is shared.
    pub(crate) async fn watch_cache(&self) {
        let Some(cache) = self.cache().filter(|cache| cache.has_epochs()) else { return };
        let mut logged = Reach::Reachable;
        loop {
            let reach = self.probe_cache(cache).await;
            if reach == Reach::Reachable
                && let Err(error) = self.books().attest_the_cache().await
            {
                tracing::debug!(%error, "the other nodes cannot learn that this one reaches the cache");
            }
            if reach != logged && reach != Reach::Unclear {
                log_change(reach);
                logged = reach;
            }
            sleep(PROBE_INTERVAL).await;
        }
    }

    /// Like [`probe_cache`](Service::probe_cache), but relies on the last verdict rather than waiting for a store. A
    /// load balancer would take a slow answer for a failure, and remove every node while the cache hangs.
    pub(super) async fn probe_cache_briefly(&self, cache: &dyn Cache) -> Reach {
        let ping = timeout(BRIEF_PROBE_TIMEOUT, cache.ping()).await;
        match (ping, self.0.cache_health.state.lock().last_reach) {
            (Ok(Ok(())), _) => Reach::Reachable,
            (Ok(Err(_)), Reach::Reachable) => Reach::Unclear,
            (_, last_reach) => last_reach,
        }
    }

    async fn probe_cache(&self, cache: &dyn Cache) -> Reach {
        let health = &self.0.cache_health.state;
        if cache.ping().await.is_ok() {
            let mut state = health.lock();
            state.asking_since = None;
            state.last_reach = Reach::Reachable;
            return Reach::Reachable;
        }
        if !cache.has_epochs() {
            return Reach::Down;
        }
        let answer = self.books().ask_who_reaches_the_cache().await;
        health.lock().judge(answer.ok())
    }

    /// Whether the cache has just failed an order. A probe does not use every command and key that an order needs.
    pub(super) fn has_cache_failed_an_order(&self) -> bool {
        self.0
            .cache_health
            .state
            .lock()
            .failed_order
            .is_some_and(|failed| failed.elapsed() < FAILURE_REPORTED_FOR)
    }

    pub(super) fn record_cache_success(&self) {
        self.0.cache_health.state.lock().failed_order = None;
    }

    /// Keeps orders away from the cache until a probe has reached it.
    pub(super) fn record_cache_failure(&self) {
        let mut state = self.0.cache_health.state.lock();
        state.failed_order = Some(Instant::now());
        if state.outage.strong_count() == 0 {
            let verdict = Arc::new(watch::Sender::new(Reach::Unclear));
            state.outage = Arc::downgrade(&verdict);
            tokio::spawn(follow_outage(Arc::downgrade(&self.0), verdict));
        }
    }

    /// Returns whether orders can use the cache. Waits while that is unclear.
    pub(super) async fn cache_reach(&self) -> Reach {
        let verdict = self.0.cache_health.state.lock().outage.upgrade().map(|outage| outage.subscribe());
        let Some(mut verdict) = verdict else { return Reach::Reachable };
        let _place = self.0.cache_health.waiting.lock().await;
        verdict.wait_for(|reach| *reach != Reach::Unclear).await.map_or(Reach::Reachable, |reach| *reach)
    }
}

/// Ends when the cache is reachable again, or the service has been dropped.
async fn follow_outage(service: Weak<Inner>, verdict: Arc<watch::Sender<Reach>>) {
    while let Some(service) = service.upgrade().map(Service)
        && let Some(cache) = service.cache()
    {
        match service.probe_cache(cache).await {
            Reach::Reachable => return,
            reach => verdict.send_replace(reach),
        };
        drop(service);
        sleep(PROBE_INTERVAL).await;
    }
}

fn log_change(reach: Reach) {
    match reach {
        Reach::Reachable => tracing::warn!("this node reaches the cache again"),
        Reach::CutOff => tracing::warn!(
            "this node cannot reach the cache, but other nodes may, so it is not ready and tells buyers to retry"
        ),
        Reach::Down => tracing::warn!("no node reaches the cache, so the database decides every order"),
        Reach::Unclear => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEVER: Option<Duration> = Some(Duration::MAX);

    #[tokio::test(start_paused = true)]
    async fn the_silence_counts_from_the_first_question_that_the_database_has_stored() {
        let mut state = State::default();
        assert_eq!(state.judge(NEVER), Reach::Unclear);
        assert_eq!(state.judge(None), Reach::CutOff);
        sleep(SILENCE_BEFORE_BYPASS * 5).await;
        assert_eq!(state.judge(NEVER), Reach::Unclear);
        sleep(SILENCE_BEFORE_BYPASS).await;
        assert_eq!(state.judge(NEVER), Reach::Down);
        assert_eq!(state.judge(None), Reach::Down);
        assert_eq!(state.judge(Some(PROBE_INTERVAL)), Reach::CutOff);
    }
}
