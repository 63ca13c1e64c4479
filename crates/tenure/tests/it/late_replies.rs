//! What the core does about replies that are slow, lost, or older than a later event.

use std::time::Duration;

use futures_util::FutureExt as _;
use tenure::engine::{AcquireRequest, Engine as _, Mode, StoreEvent};
use tenure::{ErrorKind, Key, LossCause, Outage, Policy, Released};
use tokio::time::sleep;

use crate::scripted::{Call, Fault, Scripted};
use crate::support::{client, force_release, holders, ms, pause_process, settle, waiting_for};

const SECOND: Duration = Duration::from_secs(1);
const RUN_WITHOUT_LOCK: Policy = Policy::new().outage(Outage::RunWithoutLock(Duration::from_secs(30)));

#[tokio::test(start_paused = true)]
async fn a_deposed_leader_is_told_although_the_reply_to_its_proclamation_is_lost() {
    let (other, memory) = client();
    let (tenure, engine) = Scripted::client(&memory);
    let leadership = tenure.election("k").ttl(3 * SECOND).campaign("a").await.unwrap();
    force_release(&other, "k").await;
    engine.next(Call::Acquire, Fault::LostReply);
    assert!(leadership.proclaim("b").await.unwrap_err().is_lost());
    assert!(!leadership.is_leader());
    sleep(4 * SECOND).await;
    assert_eq!(holders(&memory, "k").await, 0);
}

#[tokio::test(start_paused = true)]
async fn an_unconfirmed_lock_stays_until_its_holder_has_stopped() {
    let (_, memory) = client();
    let (tenure, engine) = Scripted::client(&memory);
    let leadership = tenure.election("k").campaign("a").await.unwrap();
    engine.next(Call::Acquire, Fault::LostReply);
    assert!(leadership.proclaim("b").await.unwrap_err().is_lost());
    assert_eq!(leadership.lost().await, LossCause::Expired);
    sleep(29 * SECOND).await;
    assert_eq!((holders(&memory, "k").await, engine.count(Call::Renew)), (1, 0));
    assert_eq!(leadership.resign().await.unwrap(), Released::WasLost);
    assert_eq!(holders(&memory, "k").await, 0);
}

#[tokio::test(start_paused = true)]
async fn closing_releases_an_unconfirmed_lock() {
    let (_, memory) = client();
    let (tenure, engine) = Scripted::client(&memory);
    let leadership = tenure.election("k").campaign("a").await.unwrap();
    engine.next(Call::Acquire, Fault::LostReply);
    assert!(leadership.proclaim("b").await.unwrap_err().is_lost());
    tenure.close().await.unwrap();
    assert_eq!(holders(&memory, "k").await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_proclamation_that_was_not_sent_costs_no_leadership() {
    let (_, memory) = client();
    let (tenure, engine) = Scripted::client(&memory);
    let leadership = tenure.election("k").campaign("a").await.unwrap();
    engine.next(Call::Acquire, Fault::NotSent);
    assert!(leadership.proclaim("b").await.unwrap_err().is_unavailable());
    sleep(60 * SECOND).await;
    assert!(leadership.is_leader());
}

#[tokio::test(start_paused = true)]
async fn a_release_reports_a_loss_unless_its_first_request_may_have_released_the_lock() {
    let (other, memory) = client();
    let (tenure, engine) = Scripted::client(&memory);
    let lease = tenure.mutex("k").acquire().await.unwrap();
    engine.next(Call::Release, Fault::LostReply);
    assert_eq!(lease.release().await.unwrap(), Released::Released);

    let lease = tenure.mutex("k").acquire().await.unwrap();
    force_release(&other, "k").await;
    engine.next(Call::Release, Fault::NotSent);
    assert_eq!(lease.release().await.unwrap(), Released::WasLost);
}

#[tokio::test(start_paused = true)]
async fn another_ttl_does_not_pass_to_the_next_task() {
    for fault in [Fault::Distance(ms(1)), Fault::LostReply] {
        let (other, memory) = client();
        let (tenure, engine) = Scripted::client(&memory);
        let lock = tenure.mutex("k").ttl(2 * SECOND);
        let first = lock.acquire().await.unwrap();
        let second = waiting_for(lock).await;
        engine.next(Call::Renew, fault);
        let _ = first.extend(3600 * SECOND).await;
        let _ = first.release().await.unwrap();
        let second = second.await.unwrap().unwrap();
        assert!(second.remaining() <= 2 * SECOND, "{second:?}");
        assert!(other.inspect("k").await.unwrap().holders[0].remaining <= 2 * SECOND);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_grant_is_renewed_before_it_expires() {
    let (_, memory) = client();
    let (tenure, engine) = Scripted::client(&memory);
    engine.next(Call::Acquire, Fault::Distance(ms(725)));
    let lease = tenure.mutex("k").ttl(2 * SECOND).acquire().await.unwrap();
    sleep(10 * SECOND).await;
    assert!(lease.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_single_attempt_is_not_blocked_by_its_own_first_request() {
    let (_, memory) = client();
    let (tenure, engine) = Scripted::client(&memory);
    engine.next(Call::Acquire, Fault::LostReply);
    engine.next(Call::Release, Fault::NotSent);
    engine.next(Call::Release, Fault::Distance(ms(50)));
    assert!(tenure.semaphore("k", 1).try_acquire().await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_single_attempt_is_not_blocked_by_a_release_that_is_being_retried() {
    let (_, memory) = client();
    let (tenure, engine) = Scripted::client(&memory);
    let lease = tenure.mutex("k").acquire().await.unwrap();
    for _ in 0..4 {
        engine.next(Call::Release, Fault::NotSent);
    }
    assert!(lease.release().await.unwrap_err().is_unavailable());
    assert!(tenure.mutex("k").try_acquire().await.unwrap().is_some());
}

/// The first single attempt shares the request of a waiter that is then cancelled. The reply leaves a queue entry that
/// no task wants.
#[tokio::test(start_paused = true)]
async fn a_single_attempt_is_not_blocked_by_an_entry_that_an_earlier_one_has_left() {
    for is_reader in [false, true] {
        let (other, memory) = client();
        let (tenure, engine) = Scripted::client(&memory);
        let holder = other.mutex("k").acquire().await.unwrap();
        engine.next(Call::Acquire, Fault::Distance(ms(100)));
        engine.next(Call::Release, Fault::Distance(ms(500)));
        let lock = tenure.mutex("k");
        let waiter = waiting_for(lock.clone()).await;
        let (first, ()) = tokio::join!(biased; lock.try_acquire(), async { waiter.abort() });
        assert!(first.unwrap().is_none());

        let _ = holder.release().await.unwrap();
        let second = if is_reader { tenure.rw_lock("k").read_lock() } else { lock };
        assert!(second.try_acquire().await.unwrap().is_some(), "reader: {is_reader}");
    }
}

/// The waiter's policy gives up while its request is unanswered. The store then queues or grants that request.
#[tokio::test(start_paused = true)]
async fn a_single_attempt_is_not_blocked_by_an_entry_that_an_outage_has_left() {
    for is_queued in [true, false] {
        let (other, memory) = client();
        let (tenure, engine) = Scripted::client(&memory);
        let holder = if is_queued { Some(other.mutex("k").acquire().await.unwrap()) } else { None };
        engine.next(Call::Acquire, Fault::NotSent);
        engine.next(Call::Acquire, Fault::NotSent);
        let reply = engine.hold_next_reply(Call::Acquire);
        engine.next(Call::Release, Fault::Distance(ms(500)));
        let lock = tenure.mutex("k").policy(Policy::new().outage(Outage::Wait(SECOND)));
        assert!(lock.acquire().await.unwrap_err().is_unavailable());

        drop((holder, reply));
        settle().await;
        assert!(tenure.mutex("k").try_acquire().await.unwrap().is_some(), "queued: {is_queued}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_undo_fails_the_single_attempt_but_not_the_waiter_behind_it() {
    let (_, memory) = client();
    let (tenure, engine) = Scripted::client(&memory);
    engine.next(Call::Acquire, Fault::LostReply);
    engine.next(Call::Release, Fault::Distance(3 * SECOND));
    let lock = tenure.mutex("k");
    let (tried, waited) = tokio::join!(biased; lock.try_acquire(), lock.acquire());
    assert!(tried.unwrap_err().is_unavailable());
    assert!(waited.unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn a_proclamation_that_arrives_after_the_resignation_leaves_no_lock() {
    let (_, memory) = client();
    let (tenure, engine) = Scripted::client(&memory);
    let leadership = tenure.election("k").campaign("a").await.unwrap();
    let (key, owner) = (leadership.lease().key().clone(), leadership.lease().owner());
    engine.next(Call::Acquire, Fault::LostReply);
    assert!(leadership.proclaim("b").await.unwrap_err().is_lost());
    let _ = leadership.resign().await.unwrap();
    sleep(SECOND).await;
    let late = AcquireRequest::new(key, owner, Mode::Exclusive, 30 * SECOND);
    memory.acquire(&late).await.unwrap();
    sleep(4 * SECOND).await;
    assert_eq!(holders(&memory, "k").await, 0);
}

#[tokio::test(start_paused = true)]
async fn an_acquire_that_arrives_long_after_its_undo_leaves_no_lock() {
    for delay in [5, 50, 110] {
        let (other, memory) = client();
        let (tenure, engine) = Scripted::client(&memory);
        engine.next(Call::Acquire, Fault::LostReply);
        engine.next(Call::Release, Fault::Distance(SECOND));
        let (failed, owner) = tokio::join!(tenure.mutex("k").try_acquire(), async {
            sleep(ms(10)).await;
            other.inspect("k").await.unwrap().holders[0].owner.unwrap()
        });
        assert!(failed.unwrap_err().is_unavailable());
        sleep(delay * SECOND).await;
        let key = Key::new("k").unwrap();
        let term = 600 * SECOND;
        let late = AcquireRequest::new(key, owner, Mode::Exclusive, term);
        memory.acquire(&late).await.unwrap();
        sleep(11 * SECOND).await;
        assert_eq!(holders(&memory, "k").await, 0, "after {delay} s");
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_renewal_does_not_keep_the_lock_of_an_expired_lease() {
    let (_, memory) = client();
    let (tenure, engine) = Scripted::client(&memory);
    let lease = tenure.mutex("k").ttl(ms(900)).acquire().await.unwrap();
    let reply = engine.hold_next_reply(Call::Renew);
    sleep(ms(310)).await;
    pause_process(ms(650));
    assert_eq!(lease.lost().now_or_never(), Some(LossCause::Expired));
    drop(reply);
    settle().await;
    sleep(5 * SECOND).await;
    assert_eq!(holders(&memory, "k").await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_downgrade_keeps_the_first_renewal_of_a_handoff() {
    let (other, memory) = client();
    let (tenure, _) = Scripted::client(&memory);
    let first = other.mutex("k").acquire().await.unwrap();
    let second = waiting_for(tenure.mutex("k").ttl(30 * SECOND).renewal(false)).await;
    let _ = first.release().await.unwrap();
    let reader = second.await.unwrap().unwrap().downgrade().await.unwrap();
    sleep(20 * SECOND).await;
    assert!(reader.is_held());
    sleep(11 * SECOND).await;
    assert!(!reader.is_held());
}

#[tokio::test(start_paused = true)]
async fn an_older_reply_does_not_postpone_the_refresh_after_a_wakeup() {
    let (other, memory) = client();
    let (tenure, engine) = Scripted::client(&memory);
    let _held = other.mutex("k").acquire().await.unwrap();
    let wakeup = engine.control_next_wakeup();
    let reply = engine.hold_next_reply(Call::Renew);
    let _waiting = waiting_for(tenure.mutex("k")).await;
    sleep(ms(1010)).await;
    assert_eq!(engine.count(Call::Renew), 1);
    // The waiter asks for a refresh, and the older reply is applied before the renewer has sent it.
    drop(wakeup);
    drop(reply);
    sleep(ms(10)).await;
    assert!(engine.count(Call::Renew) >= 2);
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_wait_degrades_no_lease() {
    let (other, memory) = client();
    let (tenure, engine) = Scripted::client(&memory);
    let _held = other.mutex("k").acquire().await.unwrap();
    let lock = tenure.mutex("k").policy(RUN_WITHOUT_LOCK);
    engine.next(Call::Acquire, Fault::Distance(ms(750)));
    assert!(lock.acquire_within(ms(120)).await.unwrap_err().is_unavailable());
    // This caller has waited too briefly to blame the store for the other caller's request.
    assert!(lock.acquire_within(ms(50)).await.unwrap_err().is_timed_out());
}

#[tokio::test(start_paused = true)]
async fn a_stall_of_the_caller_is_not_blamed_on_the_store() {
    let (other, memory) = client();
    let (tenure, engine) = Scripted::client(&memory);
    let _held = other.mutex("k").acquire().await.unwrap();
    engine.next(Call::Acquire, Fault::Distance(ms(1)));
    let acquiring = tenure.mutex("k").policy(RUN_WITHOUT_LOCK).acquire_within(ms(200));
    let (acquired, ()) = tokio::join!(biased; acquiring, async { pause_process(ms(400)) });
    assert_eq!(acquired.unwrap_err().kind(), ErrorKind::TimedOut);
}

#[tokio::test(start_paused = true)]
async fn late_grants_neither_degrade_a_lease_nor_open_the_breaker() {
    let (_, memory) = client();
    let (tenure, engine) = Scripted::client(&memory);
    let lock = tenure.mutex("k").ttl(ms(300)).policy(RUN_WITHOUT_LOCK.breaker(1, 60 * SECOND));
    engine.next(Call::Acquire, Fault::Distance(ms(200)));
    engine.next(Call::Acquire, Fault::Distance(ms(200)));
    assert!(lock.acquire().await.unwrap_err().is_unavailable());
    assert!(lock.acquire().await.unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn a_handoff_without_renewal_survives_a_failure_of_its_extension() {
    let (other, memory) = client();
    let (tenure, engine) = Scripted::client(&memory);
    let first = other.mutex("k").acquire().await.unwrap();
    let second = waiting_for(tenure.mutex("k").ttl(30 * SECOND).renewal(false)).await;
    engine.next(Call::Renew, Fault::LostReply);
    drop(first);
    assert!(second.await.unwrap().unwrap().remaining() > 29 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn a_waiter_that_leaves_during_the_extension_of_its_handoff_frees_the_key() {
    let (other, memory) = client();
    let (tenure, engine) = Scripted::client(&memory);
    let first = other.mutex("k").acquire().await.unwrap();
    let second = waiting_for(tenure.mutex("k").ttl(30 * SECOND).renewal(false)).await;
    let reply = engine.hold_next_reply(Call::Renew);
    drop(first);
    sleep(SECOND).await;
    second.abort();
    assert!(second.await.is_err(), "the lease was delivered before its extension");
    drop(reply);
    sleep(SECOND).await;
    assert_eq!(holders(&memory, "k").await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_loss_hint_during_the_extension_of_a_handoff_is_not_forgotten() {
    let (other, memory) = client();
    let (tenure, engine) = Scripted::client(&memory);
    let first = other.mutex("k").acquire().await.unwrap();
    let second = waiting_for(tenure.mutex("k").ttl(30 * SECOND).renewal(false)).await;
    let reply = engine.hold_next_reply(Call::Renew);
    drop(first);
    sleep(ms(100)).await;
    let owner = other.inspect("k").await.unwrap().holders[0].owner.unwrap();
    force_release(&other, "k").await;
    engine.listener.get().unwrap().send(StoreEvent::LossHint(owner));
    drop(reply);
    let lease = second.await.unwrap().unwrap();
    sleep(ms(10)).await;
    assert!(!lease.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_timeout_degrades_a_lease_unless_the_process_was_paused() {
    let (other, memory) = client();
    let (tenure, engine) = Scripted::client(&memory);
    let _held = other.mutex("k").acquire().await.unwrap();
    let lock = tenure.mutex("k").policy(RUN_WITHOUT_LOCK);

    engine.next(Call::Acquire, Fault::TimedOut(2 * SECOND));
    let attempt = tokio::spawn(lock.try_acquire());
    settle().await;
    pause_process(ms(2600));
    assert!(attempt.await.unwrap().unwrap().is_none(), "the second request finds the key busy");

    engine.next(Call::Acquire, Fault::TimedOut(2 * SECOND));
    assert!(lock.try_acquire().await.unwrap().unwrap().is_degraded());
}

#[tokio::test(start_paused = true)]
async fn a_refresh_that_times_out_without_a_pause_degrades_a_lease() {
    let (other, memory) = client();
    let (tenure, engine) = Scripted::client(&memory);
    let _held = other.mutex("k").acquire().await.unwrap();
    for _ in 0..2 {
        engine.next(Call::Renew, Fault::TimedOut(2 * SECOND));
    }
    let lock = tenure.mutex("k").policy(RUN_WITHOUT_LOCK);
    let _waiter = tokio::spawn(lock.acquire());
    sleep(ms(3100)).await;
    assert!(lock.try_acquire().await.unwrap().unwrap().is_degraded());
}

#[tokio::test(start_paused = true)]
async fn a_refresh_that_times_out_during_a_pause_degrades_no_lease() {
    let (other, memory) = client();
    let (tenure, engine) = Scripted::client(&memory);
    let held = other.mutex("k").acquire().await.unwrap();
    engine.next(Call::Renew, Fault::TimedOut(2 * SECOND));
    let waiter = tokio::spawn(tenure.mutex("k").policy(RUN_WITHOUT_LOCK).acquire());
    sleep(ms(1100)).await;
    pause_process(6 * SECOND);
    engine.next(Call::Renew, Fault::Distance(ms(100)));
    sleep(ms(10)).await;
    let attempt = tenure.mutex("k").policy(RUN_WITHOUT_LOCK).try_acquire().await;
    assert!(!matches!(attempt, Ok(Some(_))), "another client holds the key");
    sleep(2 * SECOND).await;
    drop(held);
    assert!(!waiter.await.unwrap().unwrap().is_degraded());
}
