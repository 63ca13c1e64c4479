//! The acquire and run methods that all primitives share, and futures that own their lock.

use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::join_all;
use tenure::{ErrorKind, Leadership, Lease, Lock, LossCause, Result, Retry};
use tokio::time::sleep;

use crate::support::{
    Lossy, assert_error, assert_unused, force_release, holders, ms, settle, two_clients, waiters,
};

/// Tests the methods on one primitive that excludes the holder of `$rival`. An election has a `$value` argument.
macro_rules! has_all_methods {
    ($test:ident, |$tenure:ident| $primitive:expr, $rival:expr, $($value:literal)?) => {
        #[tokio::test(start_paused = true)]
        async fn $test() {
            let (ours, theirs, memory) = two_clients();
            let primitive = { let $tenure = &ours; $primitive };
            let rival = { let $tenure = &theirs; $rival };

            let held = rival.acquire().await.unwrap();
            let must_not_run = primitive.try_run($($value,)? async |_| unreachable!()).await;
            assert_eq!(must_not_run.unwrap(), None::<()>);
            let timed_out = primitive.run_within($($value,)? ms(300), async |_| ()).await.unwrap_err();
            assert_error(&timed_out, ErrorKind::TimedOut, "\"k\"");
            let waiting = tokio::spawn(primitive.run($($value,)? async |_| 1));
            sleep(ms(5000)).await;
            assert!(!waiting.is_finished());
            drop(held);
            assert_eq!(waiting.await.unwrap().unwrap(), 1);

            // The wait is limited, but the work is not.
            let slow = primitive.run_within($($value,)? ms(300), async |_| {
                sleep(ms(100_000)).await;
                rival.try_acquire().await.unwrap().is_none()
            });
            assert!(slow.await.unwrap());
            assert_eq!(primitive.try_run($($value,)? async |_| 2).await.unwrap(), Some(2));
            assert_unused(&memory, &["k"]).await;

            let lost = primitive.try_run($($value,)? async |_| {
                force_release(&theirs, "k").await;
                std::future::pending::<()>().await;
            });
            assert!(lost.await.unwrap_err().is_lost());
        }
    };
}

has_all_methods!(a_mutex_runs_work, |tenure| tenure.mutex("k"), tenure.mutex("k"),);
has_all_methods!(
    a_read_lock_runs_work,
    |tenure| tenure.rw_lock("k").read_lock(),
    tenure.rw_lock("k").write_lock(),
);
has_all_methods!(a_semaphore_runs_work, |tenure| tenure.semaphore("k", 1), tenure.semaphore("k", 1),);
has_all_methods!(
    a_slot_runs_work,
    |tenure| tenure.semaphore("k", 1).permits(1).numbered(),
    tenure.semaphore("k", 1),
);
has_all_methods!(
    a_set_runs_work,
    |tenure| tenure.lock_set(["a", "k"].map(|key| tenure.mutex(key))),
    tenure.mutex("k"),
);
has_all_methods!(an_election_runs_work, |tenure| tenure.election("k"), tenure.mutex("k"), "me");

const RETRY: Retry = Retry::new(3, std::time::Duration::from_secs(1));

#[tokio::test(start_paused = true)]
async fn a_semaphore_acquires_one_permit_in_four_ways() {
    let (tenure, _, _) = two_clients();
    let semaphore = tenure.semaphore("k", 4);
    let _leases = [
        semaphore.acquire().await.unwrap(),
        semaphore.try_acquire().await.unwrap().unwrap(),
        semaphore.acquire_within(ms(10)).await.unwrap(),
        semaphore.acquire_retrying(&RETRY).await.unwrap(),
    ];
    assert!(semaphore.try_acquire().await.unwrap().is_none());
    assert!(semaphore.acquire_within(ms(10)).await.unwrap_err().is_timed_out());
    assert_error(&semaphore.acquire_retrying(&RETRY).await.unwrap_err(), ErrorKind::TimedOut, "3 tries");
}

#[tokio::test(start_paused = true)]
async fn a_candidate_campaigns_in_four_ways() {
    let (ours, theirs, memory) = two_clients();
    let election = ours.election("k");
    let leader: Leadership = theirs.election("k").try_campaign("them").await.unwrap().unwrap();
    assert!(election.try_campaign("us").await.unwrap().is_none());
    let error = election.campaign_within("us", ms(100)).await.unwrap_err();
    assert_error(&error, ErrorKind::TimedOut, "campaign_within \"k\"");
    assert_error(
        &election.campaign_retrying("us", &RETRY).await.unwrap_err(),
        ErrorKind::TimedOut,
        "3 tries",
    );
    assert_eq!(waiters(&memory, "k").await, 0);

    let retrying = tokio::spawn(election.campaign_retrying(String::from("us"), &RETRY));
    settle().await;
    drop(leader);
    let _leadership = retrying.await.unwrap().unwrap();
    assert_eq!(election.leader().await.unwrap().unwrap().value, b"us");
}

#[tokio::test(start_paused = true)]
async fn only_an_unlimited_campaign_waits_through_an_outage() {
    let (_, _, memory) = two_clients();
    let (tenure, connection) = Lossy::client(&memory, 3);
    connection.set_dead(true);
    let election = tenure.election("k");
    assert!(election.try_campaign("us").await.unwrap_err().is_unavailable());
    assert!(election.campaign_within("us", ms(10_000)).await.unwrap_err().is_unavailable());
    assert!(election.campaign_retrying("us", &RETRY).await.unwrap_err().is_unavailable());
}

#[tokio::test(start_paused = true)]
async fn a_retrying_set_holds_nothing_between_attempts_and_outlasts_an_outage() {
    let (_, rival, memory) = two_clients();
    let (tenure, connection) = Lossy::client(&memory, 3);
    let set = tenure.lock_set(["a", "b"].map(|key| tenure.mutex(key)));
    let held = rival.mutex("b").acquire().await.unwrap();
    let retrying = tokio::spawn(set.acquire_retrying(&RETRY));
    sleep(ms(500)).await;
    assert_eq!((holders(&memory, "a").await, waiters(&memory, "b").await), (0, 0));
    let error = retrying.await.unwrap().unwrap_err();
    assert_error(&error, ErrorKind::TimedOut, "acquire_retrying \"b\" on memory: 3 tries failed");

    drop(held);
    connection.set_dead(true);
    let retrying = tokio::spawn(set.acquire_retrying(&RETRY));
    sleep(ms(2500)).await;
    connection.set_dead(false);
    assert!(retrying.await.unwrap().unwrap().is_held());

    let error = tenure.lock_set([]).acquire_retrying(&RETRY).await.unwrap_err();
    assert_error(&error, ErrorKind::Invalid, "at least one lock");
    let error = set.acquire_retrying(&Retry::new(0, ms(1))).await.unwrap_err();
    assert_error(&error, ErrorKind::Invalid, "out of bounds");
}

#[tokio::test(start_paused = true)]
async fn a_retrying_slot_says_that_only_the_slot_is_taken() {
    let (ours, theirs, _) = two_clients();
    let _slot = theirs.mutex("k (slot 0)").acquire().await.unwrap();
    let error = ours.semaphore("k", 1).permits(1).numbered().acquire_retrying(&RETRY).await.unwrap_err();
    assert_error(&error, ErrorKind::TimedOut, "its number is not yet");
}

#[tokio::test(start_paused = true)]
async fn futures_outlive_a_temporary_lock() {
    let (tenure, _, _) = two_clients();
    let selected = tokio::select! {
        lease = tenure.mutex("a").acquire() => lease.unwrap(),
        () = sleep(ms(10)) => unreachable!(),
    };
    assert!(selected.is_held());
    tokio::select! {
        done = tenure.mutex("b").run(async |lease| lease.is_held()) => assert!(done.unwrap()),
        () = sleep(ms(10)) => unreachable!(),
    }

    let leases = join_all(["c", "d"].map(|key| tenure.mutex(key).acquire_within(ms(10)))).await;
    assert!(leases.iter().all(Result::is_ok));
    let runs = join_all(["d", "e"].map(|key| tenure.mutex(key).try_run(async |_| ()))).await;
    assert!(matches!(runs[..], [Ok(None), Ok(Some(()))]));

    let _lease = tokio::spawn(tenure.rw_lock("f").read_lock().acquire()).await.unwrap().unwrap();
    let _permit = tokio::spawn(tenure.semaphore("g", 2).try_acquire()).await.unwrap().unwrap().unwrap();
    let _leases = tokio::spawn(tenure.lock_set([tenure.mutex("h")]).acquire()).await.unwrap().unwrap();
    let _leadership = tokio::spawn(tenure.election("i").campaign("me")).await.unwrap().unwrap();
    let work = async |lease: &Lease| {
        sleep(ms(1)).await;
        lease.is_held()
    };
    assert!(tokio::spawn(tenure.mutex("j").run(work)).await.unwrap().unwrap());
    assert!(tokio::spawn(tenure.mutex("j").run_within(ms(1), work)).await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_future_sends_nothing_until_it_is_polled_and_its_lock_sees_it_wait() {
    let (ours, theirs, memory) = two_clients();
    let unpolled = (ours.mutex("k").acquire(), ours.election("k").campaign("me"), ours.mutex("").acquire());
    settle().await;
    assert_unused(&memory, &["k"]).await;
    assert_eq!(unpolled.2.await.unwrap_err().kind(), ErrorKind::Invalid);

    let _held = theirs.mutex("k").acquire().await.unwrap();
    let reader = ours.rw_lock("k").read_lock();
    let _reading = tokio::spawn(reader.acquire());
    settle().await;
    let set = ours.lock_set(["a", "k"].map(|key| ours.mutex(key)));
    let _writing = tokio::spawn(set.acquire());
    settle().await;
    assert_eq!((reader.ahead(), set.waits_for().unwrap().ahead()), (Some(0), Some(1)));
}

#[tokio::test(start_paused = true)]
async fn generic_borrowing_and_qualified_calls_compile() {
    async fn generic<T>(lock: &Lock, work: impl AsyncFnOnce(&Lease) -> T) -> Result<T> {
        lock.run(work).await
    }
    async fn handler(lock: &Lock, name: &str, seen: &AtomicBool) -> Result<usize> {
        let mut calls = 0;
        let work = lock.run(async |_| {
            calls += 1;
            settle().await;
            seen.store(true, Ordering::SeqCst);
            name
        });
        Ok(work.await?.len() + calls)
    }

    let (tenure, _, _) = two_clients();
    let lock = tenure.mutex("k");
    drop(Lock::acquire(&lock).await.unwrap());
    drop(join_all([lock.clone()].iter().map(Lock::try_acquire)).await);
    assert_eq!(lock.run(async |_| Ok::<u8, ()>(1)).await.unwrap(), Ok(1));
    let not_send = std::rc::Rc::new(2);
    assert_eq!(generic(&lock, async |_| *not_send).await.unwrap(), 2);
    let task =
        tokio::spawn(async move { handler(&lock, &String::from("ab"), &AtomicBool::new(false)).await });
    assert_eq!(task.await.unwrap().unwrap(), 3);

    let leadership: Leadership = tenure.election("e").campaign(Vec::from("me").as_slice()).await.unwrap();
    assert!(leadership.is_leader());
    let both = tenure.rw_lock("rw");
    assert_ne!(both.read_lock().mode(), both.write_lock().mode());
}

#[tokio::test(start_paused = true)]
async fn a_view_can_be_borrowed_across_an_await_in_a_task() {
    async fn count(view: &tenure::engine::View) -> usize {
        settle().await;
        view.holders.len()
    }
    let (tenure, _, _) = two_clients();
    let _lease = tenure.mutex("k").acquire().await.unwrap();
    let task = tokio::spawn(async move { count(&tenure.inspect("k").await.unwrap()).await });
    assert_eq!(task.await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_parts_of_an_error_can_be_read() {
    let (tenure, _, _) = two_clients();
    let error = tenure.mutex("k").acquire_retrying(&Retry::new(0, ms(1))).await.unwrap_err();
    assert_eq!(error.context().operation, Some("acquire_retrying"));
    assert_eq!(error.context().key.as_ref().unwrap().as_str(), "k");
    assert_eq!(error.context().engine, Some("memory"));
    assert_eq!(error.get_advice(), Some("change the retry policy"));
    assert!(!error.is_unavailable() && !error.is_at_connection_limit());
    assert_eq!(error.kind().to_string(), "invalid input");
    assert_eq!(LossCause::Closed.to_string(), "the client was closed");
}
