//! Many tasks of one client want one key, in any mode.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tenure::engine::Owner;
use tenure::engine::memory::Memory;
use tenure::{ErrorKind, Lease, Lock, Outage, Policy, Released, Tenure};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::scripted::{Call, Fault, Scripted};
use crate::support::{
    Lossy, another, assert_unused, client, force_release, holders, ms, settle, waiters, waiting_for,
};

const SECOND: Duration = Duration::from_secs(1);

type LockOf = fn(&Tenure) -> Lock;

const MUTEX: LockOf = |tenure| tenure.mutex("k");
const PERMIT: LockOf = |tenure| tenure.semaphore("k", 3).permits(1);
const ALL_PERMITS: LockOf = |tenure| tenure.semaphore("k", 3).permits(3);
const READER: LockOf = |tenure| tenure.rw_lock("k").read_lock();

/// Returns a client whose requests are scripted, its engine, and another client of its store.
fn clients() -> (Tenure, Arc<Scripted>, Tenure, Memory) {
    let (other, store) = client();
    let (tenure, engine) = Scripted::client(&store);
    (tenure, engine, other, store)
}

async fn release(lease: Lease) {
    assert_eq!(lease.release().await.unwrap(), Released::Released);
}

/// Lets two tasks wait for another client. Returns the owner of the first one's lease, and the lease of the second.
async fn two_turns_after_a_handoff(lock: Lock, other: &Tenure) -> (Owner, Lease) {
    let holder = MUTEX(other).acquire().await.unwrap();
    let first = waiting_for(lock.clone()).await;
    let second = waiting_for(lock).await;
    release(holder).await;
    let first = first.await.unwrap().unwrap();
    let owner = first.owner();
    release(first).await;
    (owner, second.await.unwrap().unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_handoff_is_handed_on_locally_and_then_renewed() {
    let (tenure, engine, other, _) = clients();
    let (owner, second) = two_turns_after_a_handoff(MUTEX(&tenure), &other).await;
    assert_eq!((second.owner(), engine.count(Call::Release)), (owner, 0));
    sleep(60 * SECOND).await;
    assert!(second.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_task_that_plans_with_its_first_deadline_gets_its_ttl() {
    let locks: [LockOf; 2] =
        [|tenure| MUTEX(tenure).renewal(false), |tenure| MUTEX(&tenure.clone().with_full_handoffs())];
    for lock in locks {
        let (tenure, _, other, _) = clients();
        let (_, second) = two_turns_after_a_handoff(lock(&tenure), &other).await;
        assert!(second.remaining() > 29 * SECOND, "{second:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_hold_whose_validity_runs_out_is_not_handed_on() {
    let (tenure, engine, ..) = clients();
    let lock = MUTEX(&tenure).ttl(ms(100));
    let _renewals: Vec<_> = (0..5).map(|_| engine.hold_next_reply(Call::Renew)).collect();
    let first = lock.acquire().await.unwrap();
    let second = waiting_for(lock).await;
    sleep(ms(48)).await;
    release(first).await;
    assert!(second.await.unwrap().unwrap().remaining() > ms(90));
}

#[tokio::test(start_paused = true)]
async fn a_permit_passes_to_the_next_task_that_wants_as_many() {
    let (tenure, engine, other, _) = clients();
    let _theirs = other.semaphore("k", 3).permits(2).acquire().await.unwrap();
    let first = PERMIT(&tenure).acquire().await.unwrap();
    let larger = waiting_for(tenure.semaphore("k", 3).permits(2)).await;
    let second = waiting_for(PERMIT(&tenure)).await;
    let (owner, token) = (first.owner(), first.token());
    release(first).await;
    settle().await;
    assert!(second.is_finished());
    let second = second.await.unwrap().unwrap();
    assert!(second.owner() == owner && second.token() > token && !larger.is_finished());
    assert_eq!(engine.count(Call::Release), 1, "only the entry of the second task leaves");
}

#[tokio::test(start_paused = true)]
async fn an_entry_outlives_the_task_that_began_it() {
    for (theirs, ours) in [(ALL_PERMITS, PERMIT), (MUTEX, READER), (MUTEX, MUTEX)] {
        let (tenure, engine, other, store) = clients();
        let holder = theirs(&other).acquire().await.unwrap();
        let first = waiting_for(ours(&tenure)).await;
        let mut later = Vec::new();
        for _ in 0..50 {
            later.push(waiting_for(ours(&tenure)).await);
        }
        first.abort();
        settle().await;
        assert_eq!((waiters(&store, "k").await, engine.count(Call::Acquire)), (1, 1));
        release(holder).await;
        let mut tokens = BTreeSet::new();
        for task in later {
            tokens.insert(task.await.unwrap().unwrap().token());
        }
        assert_eq!(tokens.len(), 50);
        settle().await;
        assert_unused(&store, &["k"]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_window_bounds_the_requests_and_the_newest_entries_leave() {
    let (tenure, engine, other, store) = clients();
    let _holder = other.semaphore("k", 100).permits(100).acquire().await.unwrap();
    engine.slow_down(&[Call::Acquire, Call::Release], ms(10));
    let mut tasks: Vec<_> = (0..500).map(|_| tokio::spawn(tenure.semaphore("k", 100).acquire())).collect();
    sleep(SECOND).await;
    assert_eq!(engine.count(Call::Acquire), 32);
    let queue = tenure.inspect("k").await.unwrap().waiters;
    for task in tasks.drain(..498) {
        task.abort();
    }
    sleep(SECOND).await;
    assert_eq!(tenure.inspect("k").await.unwrap().waiters, queue[..2]);
    for task in tasks {
        task.abort();
    }
    sleep(SECOND).await;
    assert_eq!(waiters(&store, "k").await, 0);
}

#[tokio::test(start_paused = true)]
async fn an_entry_that_is_leaving_serves_no_task_and_makes_no_try_busy() {
    let (tenure, engine, other, _) = clients();
    let holder = ALL_PERMITS(&other).acquire().await.unwrap();
    let first = waiting_for(PERMIT(&tenure)).await;
    let leaving = tenure.inspect("k").await.unwrap().waiters[0];
    engine.next(Call::Release, Fault::Distance(ms(100)));
    first.abort();
    settle().await;
    release(holder).await;
    let second = waiting_for(PERMIT(&tenure)).await;
    let tried = PERMIT(&tenure).try_acquire().await.unwrap().expect("two permits are free");
    assert!(second.await.unwrap().unwrap().owner() != leaving && tried.owner() != leaving);
}

#[tokio::test(start_paused = true)]
async fn readers_share_a_hold_until_the_last_one_ends() {
    let (tenure, engine, _, store) = clients();
    engine.slow_down(&[Call::Acquire, Call::Release], ms(10));
    let mut leases = try_join_all((0..2500).map(|_| READER(&tenure).acquire())).await.unwrap();
    assert_eq!(leases.iter().map(Lease::token).collect::<BTreeSet<_>>().len(), 2500);
    assert_eq!(holders(&store, "k").await, 3);
    let last = leases.pop().unwrap();
    let watch = leases[2001].watch();
    join_all(leases.into_iter().map(release)).await;
    assert!(last.is_held() && !watch.is_held());
    assert_eq!(holders(&store, "k").await, 1);
    release(last).await;
    assert_unused(&store, &["k"]).await;
}

#[tokio::test(start_paused = true)]
async fn readers_without_renewal_or_with_other_settings_share_nothing() {
    let (tenure, _, _, store) = clients();
    let reader = READER(&tenure);
    let locks = [
        reader.clone().renewal(false),
        reader.clone().renewal(false),
        reader.clone().value("a"),
        reader.clone().ttl(5 * SECOND),
        reader,
    ];
    let _leases = try_join_all(locks.iter().map(Lock::acquire)).await.unwrap();
    assert_eq!(holders(&store, "k").await, 5);
}

#[tokio::test(start_paused = true)]
async fn one_readers_extension_harms_no_other() {
    let (tenure, _, other, _) = clients();
    let leases = try_join_all((0..3).map(|_| READER(&tenure).acquire())).await.unwrap();
    assert_eq!(leases[0].owner(), leases[2].owner());
    leases[0].extend(ms(200)).await.unwrap();
    sleep(100 * SECOND).await;
    assert!(leases[2].remaining() > 19 * SECOND, "{leases:?}");

    tokio::try_join!(leases[0].extend(600 * SECOND), leases[1].extend(SECOND)).unwrap();
    leases[1].extend(SECOND).await.unwrap();
    sleep(2000 * SECOND).await;
    assert!(leases[0].remaining() > 380 * SECOND, "{leases:?}");

    force_release(&other, "k").await;
    sleep(11 * SECOND).await;
    assert!(!leases[2].is_held(), "the loss is noticed as late as the longest TTL allows");
}

#[tokio::test(start_paused = true)]
async fn no_reader_joins_a_hold_with_another_ttl() {
    let (tenure, ..) = clients();
    let first = READER(&tenure).acquire().await.unwrap();
    first.extend(ms(200)).await.unwrap();
    assert_ne!(READER(&tenure).acquire().await.unwrap().owner(), first.owner());
}

#[tokio::test(start_paused = true)]
async fn closing_ends_every_hold_of_a_queue() {
    for lock in [PERMIT, READER] {
        let (tenure, _, _, store) = clients();
        let leases = try_join_all((0..3).map(|_| lock(&tenure).acquire())).await.unwrap();
        tenure.close().await.unwrap();
        assert!(leases.iter().all(Lease::should_stop));
        assert_unused(&store, &["k"]).await;
    }
}

/// Two busy clients could each keep all that they hold among their own tasks.
#[tokio::test(start_paused = true)]
async fn a_writer_or_a_quiet_client_waits_for_a_bounded_time() {
    const WORK: Duration = Duration::from_millis(7);
    for (busy, quiet) in
        [(READER, MUTEX), (PERMIT, PERMIT), (PERMIT, ALL_PERMITS), (MUTEX, READER), (MUTEX, MUTEX)]
    {
        let (other, store) = client();
        let mut tasks = JoinSet::new();
        for tenure in [another(&store, 2), another(&store, 3)] {
            for number in 0..16 {
                let lock = busy(&tenure);
                tasks.spawn(async move {
                    sleep(ms(number)).await;
                    while let Ok(_lease) = lock.acquire().await {
                        sleep(WORK).await;
                    }
                });
            }
        }
        for _ in 0..20 {
            sleep(ms(333)).await;
            // The holders finish their time for new turns, and so does the one entry of each client that is ahead.
            let lease = quiet(&other).acquire_within(3 * (ms(50) + WORK)).await;
            release(lease.unwrap_or_else(|error| panic!("behind {:?}: {error}", busy(&other).mode()))).await;
        }
        assert!(tasks.try_join_next().is_none(), "a busy task has failed");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_request_that_is_newer_than_a_try_makes_it_busy() {
    for (theirs, ours) in [(MUTEX, MUTEX), (MUTEX, READER), (ALL_PERMITS, ALL_PERMITS), (ALL_PERMITS, PERMIT)]
    {
        let (tenure, engine, other, _) = clients();
        let holder = theirs(&other).acquire().await.unwrap();
        let reply = engine.hold_next_reply(Call::Acquire);
        let earlier = tokio::spawn(ours(&tenure).try_acquire());
        settle().await;
        release(holder).await;
        let later = tokio::spawn(ours(&tenure).try_acquire());
        settle().await;
        drop(reply);
        let (earlier, later) = (earlier.await.unwrap().unwrap(), later.await.unwrap().unwrap());
        assert!(earlier.is_some() || later.is_some(), "nobody has {:?}", ours(&tenure).mode());
    }
}

#[tokio::test(start_paused = true)]
async fn later_tries_share_the_next_request() {
    let (tenure, engine, other, _) = clients();
    let _holder = MUTEX(&other).acquire().await.unwrap();
    engine.slow_down(&[Call::Acquire, Call::Release], ms(10));
    let tries = try_join_all((0..100).map(|_| MUTEX(&tenure).try_acquire())).await.unwrap();
    assert!(tries.iter().all(Option::is_none));
    assert_eq!(engine.count(Call::Acquire), 2);
}

#[tokio::test(start_paused = true)]
async fn a_try_gets_the_last_permit_although_the_busy_reply_to_another_arrives_first() {
    let (tenure, engine, other, _) = clients();
    let _theirs = other.semaphore("k", 3).permits(2).acquire().await.unwrap();
    let grant = engine.hold_next_reply(Call::Acquire);
    let first = tokio::spawn(PERMIT(&tenure).try_acquire());
    settle().await;
    assert!(PERMIT(&tenure).try_acquire().await.unwrap().is_none());
    drop(grant);
    assert!(first.await.unwrap().unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_backlog_of_tries_is_bounded_and_never_busy() {
    let (tenure, engine, ..) = clients();
    engine.slow_down(&[Call::Acquire, Call::Release], ms(500));
    let began = Instant::now();
    let tries = join_all((0..1000).map(|_| tenure.semaphore("k", 1000).try_acquire())).await;
    assert!(began.elapsed() <= 3 * SECOND);
    assert!(tries[..128].iter().all(|attempt| matches!(attempt, Ok(Some(_)))));
    assert!(tries[200..].iter().all(|attempt| attempt.as_ref().is_err_and(tenure::Error::is_unavailable)));
}

#[tokio::test(start_paused = true)]
async fn tasks_fail_only_with_the_last_acquisition() {
    let (tenure, engine, ..) = clients();
    engine.next(Call::Acquire, Fault::Distance(ms(800)));
    engine.next(Call::Acquire, Fault::TimedOut(ms(1100)));
    try_join_all((0..2).map(|_| PERMIT(&tenure).acquire())).await.unwrap();

    settle().await;
    for _ in 0..3 {
        engine.next(Call::Acquire, Fault::TimedOut(2 * SECOND));
    }
    let began = Instant::now();
    for result in join_all((0..100).map(|_| PERMIT(&tenure).acquire())).await {
        assert_eq!(result.unwrap_err().kind(), ErrorKind::Unavailable);
    }
    assert_eq!(began.elapsed(), 2 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn a_failure_beside_an_entry_is_forgotten() {
    let (tenure, engine, other, _) = clients();
    let holder = ALL_PERMITS(&other).acquire().await.unwrap();
    engine.next(Call::Acquire, Fault::Distance(ms(5)));
    engine.next(Call::Acquire, Fault::TimedOut(2 * SECOND));
    engine.slow_down(&[Call::Acquire, Call::Release], ms(10));
    let lock = PERMIT(&tenure).policy(Policy::new().outage(Outage::Wait(3 * SECOND)));
    let waiting = tokio::spawn(try_join_all([lock.acquire(), lock.acquire()]));
    sleep(10 * SECOND).await;
    assert_eq!(lock.acquire_within(SECOND).await.unwrap_err().kind(), ErrorKind::TimedOut);
    release(holder).await;
    waiting.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_wait_behind_the_queues_own_entry_reports_an_outage() {
    for (theirs, lock) in [(MUTEX, MUTEX), (ALL_PERMITS, PERMIT)] {
        let (other, store) = client();
        let (tenure, connection) = Lossy::client(&store, 2);
        let _holder = theirs(&other).acquire().await.unwrap();
        let first = waiting_for(lock(&tenure)).await;
        connection.set_dead(true);
        sleep(ms(3100)).await;
        assert_eq!(lock(&tenure).acquire_within(ms(200)).await.unwrap_err().kind(), ErrorKind::Unavailable);
        // The entry is now leaving.
        first.abort();
        settle().await;
        assert_eq!(lock(&tenure).acquire_within(ms(200)).await.unwrap_err().kind(), ErrorKind::Unavailable);
    }
}

#[tokio::test(start_paused = true)]
async fn a_try_gets_a_free_permit_while_a_handoff_is_extended() {
    let (tenure, engine, other, _) = clients();
    let lock = PERMIT(&tenure).renewal(false);
    let holder = ALL_PERMITS(&other).acquire().await.unwrap();
    let waiter = waiting_for(lock.clone()).await;
    engine.next(Call::Renew, Fault::Distance(ms(50)));
    release(holder).await;
    settle().await;
    assert!(lock.try_acquire().await.unwrap().is_some());
    drop(waiter.await.unwrap().unwrap());
}
