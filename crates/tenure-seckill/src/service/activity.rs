//! What one node is doing for one sale: the backlog, which decides admission, and the history for the dashboard.

use std::collections::{BTreeMap, VecDeque};
use std::sync::MutexGuard;
use std::time::Duration;

use crossbeam_utils::CachePadded;
use serde::Serialize;
use tenure::internals::unpoisoned::Mutex;
use thread_local::ThreadLocal;
use tokio::time::Instant;

use super::purchase::Outcome;
use super::refusal::{Refusal, Rejection};
use crate::database::Bought;
use crate::now_ms;
use crate::sale::{Basket, Name};

/// A backlog below this is always admitted. It fits into one batch, and says nothing about the node's capacity.
const ALWAYS_ADMITTED: usize = 64;
/// The time constant with which past orders fade from the measured throughput.
const THROUGHPUT_WINDOW: Duration = Duration::from_secs(1);
const HISTORY_SECONDS: usize = 120;
/// An item is stuck if, within this time, a buyer of it was told to retry and none got an order.
const STUCK_WINDOW: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Activity {
    shared: Mutex<State>,
    /// A thread's mutex comes before the shared one.
    unreported: ThreadLocal<CachePadded<Mutex<Streak>>>,
}

/// Rejections of one kind that a thread has counted within one second. Crowds would contend for the shared state.
#[derive(Default)]
struct Streak {
    kind: RejectionKind,
    second: i64,
    count: u64,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct RejectionKind {
    code: &'static str,
    layer: &'static str,
    is_deferred: bool,
}

#[derive(Default)]
struct State {
    /// When each order in the backlog was admitted, by a growing number.
    backlog: BTreeMap<u64, Instant>,
    next_ticket: u64,
    throughput: Throughput,
    outcomes: BTreeMap<&'static str, u64>,
    rejected_by: BTreeMap<&'static str, u64>,
    history: VecDeque<Second>,
    current: Second,
    current_latencies: Vec<Duration>,
    /// By item, when a buyer last got an order, and when one was last told to retry.
    last_accepted: BTreeMap<Name, Instant>,
    last_deferred: BTreeMap<Name, Instant>,
}

/// An exponentially weighted rate of decided orders.
#[derive(Default)]
struct Throughput {
    per_second: f64,
    updated: Option<Instant>,
}

impl Throughput {
    fn at(&self, now: Instant) -> f64 {
        let idle = self.updated.map_or(Duration::ZERO, |updated| now - updated);
        self.per_second * (-idle.div_duration_f64(THROUGHPUT_WINDOW)).exp()
    }

    fn count(&mut self, now: Instant) {
        self.per_second = self.at(now) + THROUGHPUT_WINDOW.as_secs_f64().recip();
        self.updated = Some(now);
    }
}

/// One second of the history.
#[derive(Clone, Debug, Default, Serialize)]
struct Second {
    /// In seconds since 1970.
    at: i64,
    accepted: u64,
    /// Requests that were rejected for good.
    rejected: u64,
    /// Requests whose buyers were told to retry.
    deferred: u64,
    /// The largest backlog within the second.
    backlog: usize,
    p50_ms: Option<f64>,
    p99_ms: Option<f64>,
}

/// The activity as the dashboard receives it.
#[derive(Debug, Serialize)]
pub(crate) struct ActivityReport {
    backlog: usize,
    /// For how long the oldest order of the backlog has waited. The latencies show only the orders that have ended.
    oldest_waiting_ms: Option<u64>,
    stuck_items: Vec<Name>,
    outcomes: BTreeMap<&'static str, u64>,
    rejected_by: BTreeMap<&'static str, u64>,
    history: VecDeque<Second>,
}

/// An order's place in the backlog. Dropping it frees the place.
pub(super) struct Ticket<'a> {
    activity: &'a Activity,
    number: u64,
}

impl Activity {
    /// Admits an order, unless it would probably wait for longer than `max_wait`.
    ///
    /// The measured throughput is too low at the start of a burst, before the batches have grown. So it counts only
    /// once the oldest order has really waited for half of `max_wait`.
    pub(super) fn admit(&self, max_wait: Duration) -> Option<Ticket<'_>> {
        let mut state = self.state();
        let now = Instant::now();
        let backlog = state.backlog.len();
        let is_standing = state.backlog.values().next().is_some_and(|oldest| now - *oldest > max_wait / 2);
        if backlog >= ALWAYS_ADMITTED
            && is_standing
            && backlog as f64 > state.throughput.at(now) * max_wait.as_secs_f64()
        {
            return None;
        }
        let number = state.next_ticket;
        state.next_ticket += 1;
        state.backlog.insert(number, now);
        state.current.backlog = state.current.backlog.max(backlog + 1);
        Some(Ticket { activity: self, number })
    }

    pub(super) fn record_accepted(&self, latency: Duration) {
        let mut state = self.state();
        *state.outcomes.entry("accepted").or_default() += 1;
        state.current.accepted += 1;
        state.current_latencies.push(latency);
    }

    /// Counts a repeated request that got its existing order. It is neither a new order nor a rejection.
    pub(super) fn record_repeated(&self) {
        *self.state().outcomes.entry("repeated").or_default() += 1;
    }

    pub(super) fn record_rejected(&self, rejection: &Rejection) {
        let kind = RejectionKind {
            code: rejection.refusal.code(),
            layer: rejection.layer.label(),
            is_deferred: matches!(
                rejection.refusal,
                Refusal::Overloaded(_) | Refusal::Away(_) | Refusal::Busy(_)
            ),
        };
        let second = now_ms() / 1000;
        let mut streak = self.unreported.get_or_default().lock();
        if streak.second != second || streak.kind != kind {
            self.flush(&mut streak);
            *streak = Streak { kind, second, count: 0 };
        }
        streak.count += 1;
    }

    /// Also advances the history, so that it has the second of the next streak.
    fn flush(&self, streak: &mut Streak) {
        let state = &mut *self.state();
        let count @ 1.. = std::mem::take(&mut streak.count) else { return };
        *state.outcomes.entry(streak.kind.code).or_default() += count;
        *state.rejected_by.entry(streak.kind.layer).or_default() += count;
        match state.history.iter_mut().chain([&mut state.current]).rfind(|second| second.at == streak.second)
        {
            Some(second) if streak.kind.is_deferred => second.deferred += count,
            Some(second) => second.rejected += count,
            None => {}
        }
    }

    /// Notes for each item of a request whether its orders get through.
    pub(super) fn record_progress(&self, basket: &Basket, outcome: &Outcome) {
        let mut state = self.shared.lock();
        let times = match outcome {
            Ok(Bought::New(_)) => &mut state.last_accepted,
            Err(rejection) if rejection.refusal.is_transient() && !rejection.has_lost_race => {
                &mut state.last_deferred
            }
            _ => return,
        };
        let now = Instant::now();
        times.extend(basket.lines().iter().map(|line| (line.item.clone(), now)));
    }

    pub(super) fn report(&self) -> ActivityReport {
        for streak in &self.unreported {
            self.flush(&mut streak.lock());
        }
        let state = self.state();
        let oldest_wait = state.backlog.values().next().map(Instant::elapsed);
        ActivityReport {
            backlog: state.backlog.len(),
            oldest_waiting_ms: oldest_wait.map(|wait| u64::try_from(wait.as_millis()).unwrap_or(u64::MAX)),
            stuck_items: state.stuck_items(),
            outcomes: state.outcomes.clone(),
            rejected_by: state.rejected_by.clone(),
            history: state.history.clone(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.shared.lock();
        state.advance_to(now_ms() / 1000);
        state
    }
}

impl State {
    fn stuck_items(&self) -> Vec<Name> {
        let is_recent = |time: &Instant| time.elapsed() < STUCK_WINDOW;
        let deferred = self.last_deferred.iter().filter(|(_, time)| is_recent(time)).map(|(item, _)| item);
        deferred.filter(|item| !self.last_accepted.get(*item).is_some_and(is_recent)).cloned().collect()
    }

    /// Moves the seconds that have ended into the history.
    fn advance_to(&mut self, second: i64) {
        let elapsed = second - self.current.at;
        if !usize::try_from(elapsed).is_ok_and(|elapsed| elapsed <= HISTORY_SECONDS) {
            // The node was idle for longer than the history, or the clock stepped.
            self.history.clear();
            self.start_second(second);
        }
        while self.current.at < second {
            self.current_latencies.sort_unstable();
            self.current.p50_ms = percentile_ms(&self.current_latencies, 50);
            self.current.p99_ms = percentile_ms(&self.current_latencies, 99);
            if self.history.len() == HISTORY_SECONDS {
                self.history.pop_front();
            }
            self.history.push_back(self.current.clone());
            self.start_second(self.current.at + 1);
        }
    }

    fn start_second(&mut self, at: i64) {
        self.current = Second { at, backlog: self.backlog.len(), ..Second::default() };
        self.current_latencies.clear();
    }
}

fn percentile_ms(sorted: &[Duration], percent: usize) -> Option<f64> {
    let rank = (sorted.len() * percent).div_ceil(100);
    Some(sorted.get(rank.checked_sub(1)?)?.as_micros() as f64 / 1000.0)
}

impl Ticket<'_> {
    /// Counts the order towards the throughput, because the database has decided it.
    pub(super) fn complete(self) {
        self.activity.shared.lock().throughput.count(Instant::now());
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.activity.state().backlog.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::service::refusal::Layer;

    const MAX_WAIT: Duration = Duration::from_secs(2);

    #[tokio::test(start_paused = true)]
    async fn a_burst_is_admitted_and_a_standing_backlog_only_while_it_drains_fast_enough() {
        let activity = Activity::default();
        let mut tickets: Vec<_> = (0..1000).map(|_| activity.admit(MAX_WAIT).unwrap()).collect();
        sleep(MAX_WAIT).await;
        assert!(activity.admit(MAX_WAIT).is_none(), "nothing was decided");
        tickets.drain(900..).for_each(Ticket::complete);
        assert!(activity.admit(MAX_WAIT).is_none(), "900 orders take 9 s at this rate");
        tickets.drain(500..).for_each(Ticket::complete);
        assert!(activity.admit(MAX_WAIT).is_some(), "500 orders take 1 s at this rate");
        sleep(MAX_WAIT).await;
        assert!(activity.admit(MAX_WAIT).is_none(), "the database has stalled again");
        tickets.truncate(1);
        sleep(MAX_WAIT * 10).await;
        assert!(activity.admit(MAX_WAIT).is_some(), "one stuck order is no overload");
    }

    #[test]
    fn the_rejections_of_all_threads_count_in_the_second_in_which_they_happened() {
        let activity = Activity::default();
        let sold_out = Rejection::sold_out(Layer::Flag, None);
        let overloaded = Layer::Admission.rejects(Refusal::overloaded());
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope
                    .spawn(|| [&overloaded, &sold_out, &sold_out].map(|kind| activity.record_rejected(kind)));
            }
        });
        std::thread::sleep(Duration::from_secs(1));
        for ActivityReport { outcomes, rejected_by, history, .. } in [activity.report(), activity.report()] {
            assert_eq!([outcomes["sold-out"], rejected_by["flag"], rejected_by["queue"]], [6, 6, 3]);
            assert_eq!(history.iter().map(|second| second.rejected).sum::<u64>(), 6);
            assert_eq!(history.iter().map(|second| second.deferred).sum::<u64>(), 3);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_report_has_the_age_of_the_oldest_waiting_order() {
        let activity = Activity::default();
        let first = activity.admit(MAX_WAIT);
        sleep(Duration::from_secs(3)).await;
        let second = activity.admit(MAX_WAIT);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(activity.report().oldest_waiting_ms, Some(4000));
        drop(first);
        assert_eq!(activity.report().oldest_waiting_ms, Some(1000));
        drop(second);
        assert_eq!(activity.report().oldest_waiting_ms, None);
    }
}
