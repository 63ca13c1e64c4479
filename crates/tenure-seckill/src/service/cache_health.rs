//! Decides what a node does without its cache.
//!
//! A bypass sends the late buyers of every node to the database, and voids all reservations. So a node begins one only
//! once no node has reached the cache for a second. While another node reaches it, this node tells its buyers to retry
//! and is not ready. The nodes learn of each other through the database.
//!
//! One task probes the cache, and everything else follows its verdict. A failed order only makes the verdict unclear
//! until the next probe.
//!
//! A wrong verdict costs only time or load. The epochs keep every answer true.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tenure::internals::unpoisoned::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::recent_failure::RecentFailure;
use super::{Inner, Service};
use crate::cache::{Cache, CacheError};

/// For how long no node must have reached the cache before it is bypassed.
const SILENCE_BEFORE_BYPASS: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
const BRIEF_PROBE_TIMEOUT: Duration = Duration::from_millis(500);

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
    verdict: watch::Sender<Reach>,
    prober: Mutex<Option<JoinHandle<()>>>,
    pub(super) failed_order: RecentFailure,
    /// Keeps the orders that wait for a verdict in their order of arrival.
    waiting: tokio::sync::Mutex<()>,
}

/// What the probing task remembers.
#[derive(Default)]
struct State {
    /// Since when this node's probes have failed, and the other nodes have had its question.
    asking_since: Option<Instant>,
    last_reach: Reach,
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
    /// Has the cache probed, and answers the nodes that cannot reach it. Never returns if the cache is shared.
    pub(crate) async fn watch_cache(&self) {
        if !self.cache().is_some_and(Cache::has_epochs) {
            return;
        }
        let mut probes = self.follow_probes();
        while probes.changed().await.is_ok() {
            if self.cache_verdict() == Reach::Reachable
                && let Err(error) = self.database().attest_the_cache().await
            {
                tracing::debug!(%error, "the other nodes cannot learn that this one reaches the cache");
            }
        }
    }

    /// Starts the probing task unless it runs. It ends with the service, or with the caller's runtime.
    fn follow_probes(&self) -> watch::Receiver<Reach> {
        let health = &self.0.cache_health;
        let mut prober = health.prober.lock();
        if prober.as_ref().is_none_or(JoinHandle::is_finished) {
            *prober = Some(tokio::spawn(keep_probing(Arc::downgrade(&self.0))));
        }
        health.verdict.subscribe()
    }

    pub(super) fn cache_verdict(&self) -> Reach {
        *self.0.cache_health.verdict.borrow()
    }

    /// Returns the cache, unless it is known to be out of reach. The reconciler makes up for what it then misses.
    pub(crate) fn usable_cache(&self) -> Option<&dyn Cache> {
        self.cache().filter(|_| matches!(self.cache_verdict(), Reach::Reachable | Reach::Unclear))
    }

    /// Returns the verdict, unless a quick probe contradicts it. A load balancer would take a slow answer for a
    /// failure, and remove every node while the cache hangs.
    pub(super) async fn probe_cache_briefly(&self, cache: &dyn Cache) -> Reach {
        match (timeout(BRIEF_PROBE_TIMEOUT, cache.ping()).await, self.cache_verdict()) {
            (Ok(Ok(())), _) => Reach::Reachable,
            (Ok(Err(_)), Reach::Reachable) => Reach::Unclear,
            (_, verdict) => verdict,
        }
    }

    /// Keeps orders away from the cache until a probe has reached it.
    pub(super) fn doubt_cache(&self) {
        self.0.cache_health.verdict.send_if_modified(|verdict| {
            let was_reachable = *verdict == Reach::Reachable;
            if was_reachable {
                *verdict = Reach::Unclear;
            }
            was_reachable
        });
        self.follow_probes();
    }

    pub(super) fn record_cache_failure(&self) {
        self.0.cache_health.failed_order.record();
        self.doubt_cache();
    }

    /// Returns whether orders can use the cache. Waits while that is unclear.
    pub(super) async fn cache_reach(&self) -> Reach {
        if self.cache_verdict() == Reach::Reachable {
            return Reach::Reachable;
        }
        let mut verdict = self.follow_probes();
        let _place = self.0.cache_health.waiting.lock().await;
        verdict.wait_for(|reach| *reach != Reach::Unclear).await.map_or(Reach::Reachable, |reach| *reach)
    }
}

async fn keep_probing(service: Weak<Inner>) {
    let mut state = State::default();
    let mut logged = Reach::Reachable;
    while let Some(service) = service.upgrade().map(Service)
        && let Some(cache) = service.cache()
    {
        let failure = cache.ping().await.err();
        let reach = match failure {
            None => {
                state = State::default();
                Reach::Reachable
            }
            Some(_) if !cache.has_epochs() => Reach::Down,
            Some(_) => {
                service.doubt_cache();
                state.judge(service.database().ask_who_reaches_the_cache().await.ok())
            }
        };
        let verdict = &service.0.cache_health.verdict;
        verdict.send_replace(reach);
        let mut doubts = verdict.subscribe();
        let is_shared = cache.has_epochs();
        drop(service);
        if reach != logged && reach != Reach::Unclear {
            log_change(reach, failure);
            logged = reach;
        }
        if is_shared || reach != Reach::Reachable {
            let _ = timeout(PROBE_INTERVAL, doubts.changed()).await;
        } else {
            let _ = doubts.wait_for(|reach| *reach != Reach::Reachable).await;
        }
    }
}

fn log_change(reach: Reach, failure: Option<CacheError>) {
    match failure {
        None => tracing::warn!("this node reaches the cache again"),
        Some(error) if reach == Reach::Down => {
            tracing::warn!(%error, "no node reaches the cache, so the database decides every order");
        }
        Some(error) => tracing::warn!(
            %error,
            "this node cannot reach the cache, but other nodes may, so it is not ready and tells buyers to retry"
        ),
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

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
