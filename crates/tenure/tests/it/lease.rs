//! Leases: renewal, loss, extension, dropping, closing.

use tenure::engine::{Engine, LockEntry, Mode, Moment};
use tenure::{Background, ErrorKind, Key, Lease, LossCause, Released};

use crate::support::{Lossy, client, client_on, holders, ms, settle, two_clients, waiting_for};

fn entry_of(lease: &Lease) -> LockEntry {
    LockEntry {
        key: lease.key().clone(),
        owner: lease.owner(),
        mode: Mode::Exclusive,
        term: ms(300),
        raw: None,
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_is_renewed_for_as_long_as_it_is_held() {
    let (tenure, other, _memory) = two_clients();
    let lease = tenure.mutex("k").ttl(ms(300)).acquire().await.unwrap();
    for _ in 0..100 {
        tokio::time::sleep(ms(37)).await;
        assert!(lease.is_held());
        assert!(lease.remaining() > ms(150), "{:?}", lease.remaining());
    }
    assert!(other.mutex("k").try_acquire().await.unwrap().is_none());
    assert_eq!(lease.release().await.unwrap(), Released::Released);
}

#[tokio::test(start_paused = true)]
async fn the_deadline_uses_the_runtimes_clock() {
    let (tenure, _memory) = client();
    let lease = tenure.mutex("k").ttl(ms(300)).renewal(false).acquire().await.unwrap();
    let begun = tokio::time::Instant::now();
    assert_eq!(lease.deadline(), (begun + lease.remaining()).into_std());
    tokio::time::sleep_until(lease.deadline().into()).await;
    assert!(!lease.is_held() && begun.elapsed() <= ms(300));
    assert_eq!(lease.deadline(), tokio::time::Instant::now().into_std());
}

#[tokio::test(start_paused = true)]
async fn a_removed_lock_is_reported_by_the_next_renewal() {
    let (tenure, memory) = client();
    let lease = tenure.mutex("k").ttl(ms(300)).acquire().await.unwrap();
    let _ = memory.release(&entry_of(&lease)).await.unwrap();
    let began = tokio::time::Instant::now();
    assert_eq!(lease.lost().await, LossCause::Taken);
    assert!(began.elapsed() <= ms(101));
    assert!(!lease.is_held());
    assert!(lease.remaining().is_zero());
    assert_eq!(lease.run(async { 1 }).await.unwrap_err().kind(), ErrorKind::Lost);
    assert_eq!(lease.extend(ms(300)).await.unwrap_err().kind(), ErrorKind::Lost);
    assert_eq!(lease.release().await.unwrap(), Released::WasLost);
}

#[tokio::test(start_paused = true)]
async fn without_renewal_the_loss_is_reported_before_the_ttl_ends() {
    let (tenure, _memory) = client();
    let lease = tenure.mutex("k").ttl(ms(1000)).renewal(false).acquire().await.unwrap();
    let began = tokio::time::Instant::now();
    assert_eq!(lease.lost().await, LossCause::Expired);
    assert!(began.elapsed() < ms(1000 - 22), "before its validity ends");
    assert!(began.elapsed() > ms(940));
}

#[tokio::test(start_paused = true)]
async fn a_lost_lease_does_not_block_the_next_local_task() {
    let (tenure, _memory) = client();
    let lost = tenure.mutex("k").ttl(ms(300)).renewal(false).acquire().await.unwrap();
    let next = tenure.mutex("k").acquire_within(ms(400)).await.expect("claimed anew");
    assert!(!lost.is_held());
    assert!(next.token() > lost.token());
    // The late release of the old lease does not affect the new one.
    assert_eq!(lost.release().await.unwrap(), Released::WasLost);
    settle().await;
    assert!(next.is_held());
    assert_eq!(next.release().await.unwrap(), Released::Released);
}

#[tokio::test(start_paused = true)]
async fn work_is_stopped_when_the_lease_is_lost() {
    let (tenure, memory) = client();
    let lease = tenure.mutex("k").ttl(ms(300)).acquire().await.unwrap();
    assert_eq!(lease.run(async { 7 }).await.unwrap(), 7);
    let _ = memory.release(&entry_of(&lease)).await.unwrap();
    let error = lease.run(std::future::pending::<()>()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Lost);
    assert!(error.to_string().starts_with("run \"k\" on memory: the lease was lost"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn extend_also_sets_the_ttl_of_later_renewals() {
    let (tenure, memory) = client();
    let lease = tenure.mutex("k").ttl(ms(300)).renewal(false).acquire().await.unwrap();
    lease.extend(ms(2000)).await.unwrap();
    assert!(lease.remaining() > ms(1900));
    assert_eq!(lease.extend(ms(1)).await.unwrap_err().kind(), ErrorKind::Invalid);
    assert!(lease.remaining() > ms(1900), "a refused extension changes nothing");
    let renewed = tenure.mutex("r").ttl(ms(300)).acquire().await.unwrap();
    renewed.extend(ms(900)).await.unwrap();
    tokio::time::sleep(ms(3000)).await;
    assert!(renewed.remaining() > ms(550));
    assert_eq!(holders(&memory, "r").await, 1);
}

#[tokio::test(start_paused = true)]
async fn dropping_a_lease_releases_it() {
    let (tenure, memory) = client();
    drop(tenure.mutex("k").acquire().await.unwrap());
    settle().await;
    assert_eq!(holders(&memory, "k").await, 0);
}

#[tokio::test(start_paused = true)]
async fn closing_notifies_holders_and_waiters_and_releases_everything() {
    let (tenure, memory) = client();
    let lease = tenure.mutex("k").acquire().await.unwrap();
    let waiting = waiting_for(tenure.mutex("k")).await;
    tenure.clone().close().await.unwrap();
    assert_eq!(lease.lost().await, LossCause::Closed);
    assert_eq!(waiting.await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
    assert_eq!(holders(&memory, "k").await, 0);
    assert_eq!(tenure.mutex("k").acquire().await.unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test(start_paused = true)]
async fn thousands_of_leases_are_renewed_together() {
    let (tenure, memory) = client();
    let mut leases = Vec::new();
    for n in 0..3000 {
        leases.push(tenure.mutex(format!("k{n}")).ttl(ms(900)).acquire().await.unwrap());
    }
    tokio::time::sleep(ms(5000)).await;
    assert!(leases.iter().all(Lease::is_held));
    // One lease's loss does not touch the others.
    let _ = memory.release(&entry_of(&leases[5])).await.unwrap();
    assert_eq!(leases[5].lost().await, LossCause::Taken);
    tokio::time::sleep(ms(2000)).await;
    assert_eq!(leases.iter().filter(|lease| !lease.is_held()).count(), 1);
}

#[test]
fn dropping_the_last_handle_waits_for_the_release_even_without_a_runtime() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (tenure, memory) = runtime.block_on(async { client_on(Background::threads().unwrap()) });
    let lease = runtime.block_on(tenure.mutex("k").acquire()).unwrap();
    assert!(lease.valid_until() > Moment::now());
    drop(runtime);
    drop(tenure);
    drop(lease);
    let look = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let begun = std::time::Instant::now();
    while !look.block_on(memory.inspect(&Key::new("k").unwrap())).unwrap().holders.is_empty() {
        assert!(begun.elapsed() < ms(60_000), "it is still renewed");
        std::thread::sleep(ms(20));
    }
}

/// A lease must be usable when its task receives it. This one would be reported lost before its holder could use it.
#[tokio::test(start_paused = true)]
async fn a_nearly_expired_lease_is_not_returned() {
    let (_, memory) = client();
    let (tenure, connection) = Lossy::client(&memory, 2);
    // Valid for 880 ms, and reported lost after 866.
    connection.answer_next_after(870);
    let lease = tenure.mutex("k").ttl(ms(900)).acquire().await.unwrap();
    assert!(lease.remaining() > ms(800), "{:?}", lease.remaining());
    assert_eq!(connection.claims(), 2);
    assert_eq!(holders(&memory, "k").await, 1);
}

/// A clock that a test advances, as if the process had been paused.
#[derive(Debug, Default)]
struct Jumping(std::sync::atomic::AtomicU64);

impl tenure::engine::Clock for Jumping {
    fn now(&self) -> tenure::engine::Moment {
        tenure::engine::Moment::from_nanos(self.0.load(std::sync::atomic::Ordering::Relaxed))
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_pause_no_work_begins_under_an_expired_lease() {
    let clock = std::sync::Arc::new(Jumping::default());
    let (tenure, _memory) = client_on(Background::on_this_runtime_with(1, clock.clone()));
    let lock = tenure.mutex("a").ttl(ms(900));
    let lease = lock.acquire().await.unwrap();
    let waiting = tokio::spawn(async move { lock.acquire_within(ms(3000)).await });
    settle().await;
    assert_eq!(lease.run(async { 1 }).await.unwrap(), 1);
    // The renewer was paused too, and has not run since.
    clock.0.fetch_add(1_000_000_000, std::sync::atomic::Ordering::Relaxed);
    assert!(!lease.is_held());
    let mut worked = false;
    let error = lease.run(async { worked = true }).await.unwrap_err();
    assert!(error.is_lost() && !worked, "{error}");
    assert_eq!(lease.lost().await, tenure::LossCause::Expired);
    // The clock revealed the loss, and the local waiters need not wait for the old holder.
    let next = waiting.await.unwrap().expect("claimed anew");
    assert!(next.token() > lease.token());
}

#[tokio::test(start_paused = true)]
async fn work_that_the_last_handle_started_completes() {
    let (tenure, other) = client();
    let lease = tenure.mutex("a").ttl(ms(900)).acquire().await.unwrap();
    drop(tenure);
    drop(lease);
    settle().await;
    assert_eq!(holders(&other, "a").await, 0);
}

#[tokio::test]
async fn dropping_the_last_handle_does_not_block_the_callers_runtime() {
    let (tenure, other) = client_on(Background::current_runtime().unwrap());
    let lease = tenure.mutex("a").ttl(ms(3_600_000)).acquire().await.unwrap();
    drop(tenure);
    let began = std::time::Instant::now();
    drop(lease);
    assert!(began.elapsed() < ms(60_000), "blocked for {:?}", began.elapsed());
    while holders(&other, "a").await > 0 {
        assert!(began.elapsed() < ms(60_000), "the lock was not released");
        tokio::time::sleep(ms(1)).await;
    }
}

/// A session ends while its grant is on the way to the caller: the loss hint arrives before the hold is known.
#[tokio::test(start_paused = true)]
async fn a_loss_hint_that_overtakes_its_grant_is_not_forgotten() {
    for renewal in [true, false] {
        let (operator, memory) = client();
        let (tenure, connection) = Lossy::client(&memory, 7);
        connection.answer_next_after(100);
        let acquiring = waiting_for(tenure.mutex("k").ttl(ms(3_600_000)).renewal(renewal)).await;
        let holders = operator.inspect("k").await.unwrap().holders;
        operator.force_release("k", &holders).await.unwrap();
        connection.hints(holders[0].owner.unwrap());
        let lease = acquiring.await.unwrap().unwrap();
        assert_eq!(tokio::time::timeout(ms(10), lease.lost()).await, Ok(LossCause::Taken), "{renewal}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_with_a_short_extension_is_still_renewed() {
    for ttl in [100, 300, 380] {
        let (tenure, _memory) = client();
        let lease = tenure.mutex("k").ttl(ms(30_000)).acquire().await.unwrap();
        lease.extend(ms(ttl)).await.unwrap();
        tokio::time::sleep(ms(40_000)).await;
        assert!(lease.is_held(), "extended by {ttl} ms");
    }
}

/// The store keeps the longer TTL that it granted first, so retrying for the short one is not enough.
#[tokio::test(start_paused = true)]
async fn a_failed_release_is_retried_for_as_long_as_the_lock_could_remain() {
    let (_tenure, memory) = client();
    let (tenure, connection) = Lossy::client(&memory, 2);
    let lease = tenure.mutex("k").ttl(ms(600_000)).acquire().await.unwrap();
    lease.extend(ms(1000)).await.unwrap();
    connection.set_dead(true);
    lease.release().await.unwrap_err();
    tokio::time::sleep(ms(60_000)).await;
    connection.set_dead(false);
    tokio::time::sleep(ms(10_000)).await;
    assert_eq!(holders(&memory, "k").await, 0);
}
