//! When a waiter asks for its place.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use super::database::Way;
use crate::background::Background;
use crate::key::Owner;
use crate::time::refresh_interval;

/// Timers count whole milliseconds: whoever asks when a hold ends asks a little later.
const AFTER_EXPIRY: Duration = Duration::from_millis(2);
/// How soon the head of a queue asks first, where nobody tells it; it doubles from one time to the next, and begins
/// anew when the queue has moved. The second in the queue takes twice as long, the third three times: so the queries
/// for a key grow with the logarithm of its queue only.
const FIRST: Duration = Duration::from_millis(10);
/// How seldom the head asks at last.
const LAST: Duration = Duration::from_millis(100);
/// How much longer than an answer took the head waits with the next question. However many wait, a server that has much to
/// do is asked less: else it would answer nobody in time.
const BREATH: u32 = 4;

/// Waiters, and how often those have asked that are told nothing.
pub(super) struct Waits {
    /// Whether waiters have to ask because nobody tells them.
    polls: bool,
    background: Background,
    asked: Mutex<HashMap<Owner, Asked>>,
}

/// How often a waiter has asked since its queue last moved.
struct Asked {
    times: u32,
    ahead: usize,
}

impl Waits {
    pub(super) fn new(polls: bool, background: &Background) -> Waits {
        Waits { polls, background: background.clone(), asked: Mutex::default() }
    }

    /// The latest time to ask for a place again: when it would be refreshed anyway; for the head, also when the hold
    /// ends that is in its way; and, told nothing, every now and then. `took`: how long this answer did.
    pub(super) fn ask_within(&self, owner: Owner, term: Duration, way: &Way, took: Duration) -> Duration {
        let refresh = refresh_interval(term);
        let Some(ahead) = way.ahead else { return refresh };
        let expiry = way.ends_in.filter(|_| ahead == 0).map_or(refresh, |ends| ends + AFTER_EXPIRY);
        let poll = if self.polls { self.poll(owner, ahead, took) } else { refresh };
        refresh.min(expiry).min(poll)
    }

    fn poll(&self, owner: Owner, ahead: usize, took: Duration) -> Duration {
        let times = {
            let mut asked = self.asked.lock().unwrap_or_else(PoisonError::into_inner);
            let asked = asked.entry(owner).or_insert(Asked { times: 0, ahead });
            if ahead < asked.ahead {
                *asked = Asked { times: 0, ahead };
            }
            asked.times += 1;
            asked.times
        };
        let span = FIRST.saturating_mul(1 << (times - 1).min(10)).min(LAST).max(took * BREATH);
        let span = span.saturating_mul(u32::try_from(ahead).unwrap_or(u32::MAX).saturating_add(1));
        // Not all at once where many keys became free together.
        self.background.jitter(span * 3 / 4..span * 5 / 4)
    }

    /// It waits no longer.
    pub(super) fn forget(&self, owner: Owner) {
        if self.polls {
            self.asked.lock().unwrap_or_else(PoisonError::into_inner).remove(&owner);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn who_is_told_nothing_asks_the_sooner_the_fewer_are_ahead() {
        let background = Background::on_this_runtime(1);
        let (told, polls) = (Waits::new(false, &background), Waits::new(true, &background));
        let term = Duration::from_secs(30);
        let way = |ahead, ends_in| Way { ahead: Some(ahead), ends_in, holder: None };
        let (owner, quick) = (Owner::from_id(1), Duration::from_millis(1));
        let far = Some(Duration::from_secs(20));
        assert_eq!(told.ask_within(owner, term, &way(0, far), quick), refresh_interval(term));
        let soon = Some(Duration::from_millis(5));
        assert_eq!(told.ask_within(owner, term, &way(0, soon), quick), Duration::from_millis(7));
        assert_eq!(told.ask_within(owner, term, &way(1, soon), quick), refresh_interval(term));
        assert_eq!(polls.ask_within(owner, term, &way(5000, soon), quick), refresh_interval(term));
        polls.forget(owner);

        let about = |span: Duration, found: Duration| found > span * 7 / 10 && found < span * 13 / 10;
        assert!(about(FIRST * 4, polls.ask_within(owner, term, &way(3, far), quick)));
        let at_last = (0..20).map(|_| polls.ask_within(owner, term, &way(3, far), quick)).max().unwrap();
        assert!(about(LAST * 4, at_last), "{at_last:?}");
        let moved = polls.ask_within(owner, term, &way(0, far), quick);
        assert!(about(FIRST, moved), "{moved:?}");
        let at_last = (0..20).map(|_| polls.ask_within(owner, term, &way(0, far), quick)).max().unwrap();
        assert!(about(LAST, at_last), "{at_last:?}");
        polls.forget(owner);
        assert!(about(FIRST, polls.ask_within(owner, term, &way(0, far), quick)));
        let busy = Duration::from_millis(50);
        assert!(about(busy * 8, polls.ask_within(owner, term, &way(1, far), busy)));
    }
}
