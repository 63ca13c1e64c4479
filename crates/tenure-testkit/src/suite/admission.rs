//! The admission rule, which decides who may hold a key together.
//!
//! Rust, Lua and two SQL dialects each implement the rule. One table of cases keeps them consistent.

use tenure::engine::{Answer, Engine, LockEntry, Mode, RenewRequest, Renewed};
use tenure_lab::patience::HANG;

use super::tools::assertions::assert_no_leftovers;
use super::tools::keys::{LONG_TTL, key};
use super::tools::polling::{eventually, settle};
use super::tools::requests::{release, wait_for_handoff, waiting_request};

const X: Mode = Mode::Exclusive;
const S: Mode = Mode::Shared;

const fn of_three(take: u32) -> Mode {
    Mode::Permits { take, of: 3 }
}

/// Each row has the requested modes in order of arrival, the number of immediate grants, the index of the
/// owner that then leaves, and the number of holders afterwards.
const TABLE: &[(&[Mode], usize, usize, usize)] = &[
    (&[X, X, X], 1, 0, 1),
    (&[X, S, S, X], 1, 0, 2),
    (&[S, S, X], 2, 0, 1),
    (&[S, X, S], 1, 0, 1),
    (&[S, X, S], 1, 1, 2),
    (&[of_three(1), of_three(2), of_three(1)], 2, 0, 2),
    (&[of_three(1), of_three(2), of_three(2)], 2, 0, 1),
    (&[of_three(2), of_three(2), of_three(1)], 1, 1, 2),
    (&[of_three(3), of_three(1), of_three(2), of_three(1)], 1, 0, 2),
];

/// Returns whether each entry holds the lock. It retries until the outcome of every renewal is known.
async fn holding(engine: &dyn Engine, entries: &[LockEntry]) -> Vec<bool> {
    loop {
        let holds = |reply| match reply {
            Renewed::Kept(_) => Some(true),
            Renewed::Waiting(_) => Some(false),
            Renewed::Unknown(_) => None,
            Renewed::Lost => panic!("one of {entries:?} was lost"),
        };
        match engine.renew(&RenewRequest::new(entries)).await.into_iter().map(holds).collect() {
            Some(holding) => return holding,
            None => settle().await,
        }
    }
}

cases! { admission:

/// A request is granted if it is compatible with all earlier ones, both on arrival and after a departure.
async fn grants_follow_the_admission_rule(h) needs [Queue, Shared, Permits] {
    let engine = h.engine().await;
    for &(modes, granted, leaving, holders_after) in TABLE {
        // The replies are kept, because dropping a wakeup releases its grant.
        let key = key("admission");
        let mut entries = Vec::new();
        let mut replies = Vec::new();
        for (index, &mode) in modes.iter().enumerate() {
            let request = waiting_request(&key, LONG_TTL).with_mode(mode);
            replies.push(engine.acquire(&request).await.expect("a reply"));
            assert_eq!(matches!(replies[index], Answer::Granted(_)), index < granted, "{index} of {modes:?}");
            entries.push(request.lock_entry());
            holding(&*engine, &entries).await;
        }
        release(&*engine, &entries.remove(leaving)).await;
        drop(replies.remove(leaving));
        // The wakeups are checked before any refresh, which would hide a lost one.
        for (entry, reply) in entries.iter().zip(replies.drain(..holders_after)) {
            if let Answer::Busy(busy) = reply {
                wait_for_handoff(&*engine, entry, busy).await;
            }
        }
        let expected: Vec<bool> = (0..entries.len()).map(|index| index < holders_after).collect();
        eventually(HANG, &format!("{modes:?} without {leaving}"), expected, || holding(&*engine, &entries))
            .await;
        for entry in entries.iter().rev() {
            release(&*engine, entry).await;
        }
    }
    assert_no_leftovers(h).await;
}

}
