//! The checks that replace a case if the engine does not offer a guarantee that the case needs (R11).

use tenure::{ErrorKind, Key, Tenure};

use super::assertions::{assert_free, assert_no_leftovers, release_and_assert_empty};
use super::clients::{acquiring, assert_refused, busy_of, pass_on, tries};
use super::keys::{LONG_TTL, key};
use super::network::message_count_when_idle;
use super::polling::settle;
use super::requests::waiting_request;
use crate::harness::{Harness, Need};

/// Asserts that the engine rejects an unsupported operation before it sends anything, and that the error
/// names the engine.
pub(crate) async fn assert_unsupported(h: &dyn Harness, need: Need) {
    let tenure = h.tenure().await;
    let key = key("refused");
    let before = message_count_when_idle(h).await;
    let replies = match need {
        Need::Shared => tries(tenure.rw_lock(&key).read_lock()).await,
        Need::Permits => tries(tenure.semaphore(&key, 3).permits(1)).await,
        Need::Queue => return assert_waits_without_queue(h, &tenure, &key).await,
        Need::Converts => return assert_downgrade_rejected(h, &tenure, &key).await,
        Need::Notes => vec![tenure.once(&key).tick("1").begin().await.map(drop)],
        _ => panic!("{} does not meet {need:?}: add it to `Contender::lacks`", h.name()),
    };
    for result in replies {
        assert_refused(
            &result.expect_err("the engine does not support it"),
            ErrorKind::Unsupported,
            tenure.guarantees().engine,
        );
    }
    assert_eq!(message_count_when_idle(h).await, before, "something was sent");
    assert_free(h, &key).await;
    assert_no_leftovers(h).await;
}

/// Without a queue no position is reported, and a waiter still gets the key.
async fn assert_waits_without_queue(h: &dyn Harness, tenure: &Tenure, key: &Key) {
    let engine = h.engine().await;
    let other = h.tenure().await;
    let lease = tenure.mutex(key).ttl(LONG_TTL).acquire().await.expect("acquired");
    assert_eq!(busy_of(engine.acquire(&waiting_request(key, LONG_TTL)).await).ahead, None);
    let waiting = acquiring(other.mutex(key).ttl(LONG_TTL));
    settle().await;
    assert_eq!(tenure.inspect(key).await.expect("a view").waiters, []);
    release_and_assert_empty(h, pass_on(lease, waiting).await).await;
}

async fn assert_downgrade_rejected(h: &dyn Harness, tenure: &Tenure, key: &Key) {
    if !tenure.guarantees().shared {
        return;
    }
    let writer = tenure.rw_lock(key).write_lock().acquire().await.expect("acquired");
    let error = writer.downgrade().await.expect_err("the engine does not support it");
    assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
    // The lease is released in the background.
    assert_no_leftovers(h).await;
}
