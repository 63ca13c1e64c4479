//! When a lock that was waited for is delivered.

use std::time::Duration;

use tenure::engine::memory::Memory;
use tenure::engine::{Engine as _, Owner};
use tenure::{ErrorKind, Key, Lease, Lock, Tenure};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::scripted::{Call, Fault, Scripted};
use crate::support::{client, force_release, holders, ms, pause_process, settle};

const SECOND: Duration = Duration::from_secs(1);

/// A waiter to which the lock is about to be handed off.
struct Scene {
    other: Tenure,
    memory: Memory,
    engine: std::sync::Arc<Scripted>,
    holder: Option<Lease>,
    waiter: JoinHandle<tenure::Result<Lease>>,
    held_replies: Vec<oneshot::Sender<()>>,
}

impl Scene {
    async fn new(lock: impl FnOnce(Tenure) -> Lock) -> Scene {
        Scene::with_waiter(|tenure| tokio::spawn(lock(tenure).acquire())).await
    }

    async fn with_waiter(spawn: impl FnOnce(Tenure) -> JoinHandle<tenure::Result<Lease>>) -> Scene {
        let (other, memory) = client();
        let (tenure, engine) = Scripted::client(&memory);
        let holder = Some(other.mutex("k").acquire().await.unwrap());
        let waiter = spawn(tenure);
        settle().await;
        Scene { other, memory, engine, holder, waiter, held_replies: Vec::new() }
    }

    /// The reply to the waiter's refresh is overdue, so a handoff has used up more than half of its validity.
    async fn stale() -> Scene {
        let mut scene = Scene::new(|tenure| tenure.mutex("k")).await;
        scene.hold_renewal_replies(1);
        sleep(ms(1600)).await;
        scene
    }

    fn hold_renewal_replies(&mut self, count: usize) {
        self.held_replies.extend((0..count).map(|_| self.engine.hold_next_reply(Call::Renew)));
    }

    /// Releases the holder's lock, and returns the owner that has got it.
    async fn hand_off(&mut self) -> Owner {
        let _ = self.holder.take().unwrap().release().await.unwrap();
        self.memory.inspect(&Key::new("k").unwrap()).await.unwrap().holders[0].owner.unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn a_fresh_handoff_is_delivered_without_a_request() {
    let mut scene = Scene::new(|tenure| tenure.mutex("k")).await;
    sleep(ms(950)).await;
    scene.hand_off().await;
    let lease = scene.waiter.await.unwrap().unwrap();
    assert_eq!(scene.engine.count(Call::Renew), 0);
    assert!(lease.remaining() < 3 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn a_client_can_ask_for_the_full_ttl_of_every_handoff() {
    let mut scene = Scene::new(|tenure| tenure.with_full_handoffs().mutex("k")).await;
    scene.hand_off().await;
    let lease = scene.waiter.await.unwrap().unwrap();
    assert!(lease.remaining() > 29 * SECOND);
    sleep(SECOND).await;
    assert_eq!(scene.engine.count(Call::Renew), 1);
}

#[tokio::test(start_paused = true)]
async fn a_handoff_from_a_slow_store_is_extended_first() {
    let mut scene = Scene::new(|tenure| tenure.mutex("k")).await;
    scene.engine.next(Call::Renew, Fault::Distance(ms(350)));
    sleep(ms(1750)).await;
    scene.hand_off().await;
    assert!(scene.waiter.await.unwrap().unwrap().remaining() > 29 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn the_extension_of_a_stale_handoff_counts_however_late_it_is() {
    let mut scene = Scene::stale().await;
    scene.hold_renewal_replies(10);
    let owner = scene.hand_off().await;
    sleep(8 * SECOND).await;
    assert!(!scene.waiter.is_finished());
    scene.held_replies.clear();
    let lease = scene.waiter.await.unwrap().unwrap();
    assert_eq!(lease.owner(), owner);
    assert!((21 * SECOND..22 * SECOND).contains(&lease.remaining()), "validity counts from the request");
    sleep(60 * SECOND).await;
    assert!(lease.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_hung_extension_is_overtaken_while_the_handoff_lasts() {
    let mut scene = Scene::stale().await;
    scene.engine.next(Call::Renew, Fault::TimedOut(3600 * SECOND));
    let owner = scene.hand_off().await;
    assert_eq!(scene.waiter.await.unwrap().unwrap().owner(), owner);
}

#[tokio::test(start_paused = true)]
async fn a_waiter_whose_handoff_is_gone_waits_again_under_a_new_owner() {
    let mut scene = Scene::stale().await;
    scene.engine.next(Call::Renew, Fault::Distance(ms(100)));
    let owner = scene.hand_off().await;
    force_release(&scene.other, "k").await;
    let rival = scene.other.mutex("k").acquire().await.unwrap();
    sleep(10 * SECOND).await;
    assert!(!scene.waiter.is_finished());
    let _ = rival.release().await.unwrap();
    let lease = scene.waiter.await.unwrap().unwrap();
    assert!(lease.is_held() && lease.owner() != owner);
}

#[tokio::test(start_paused = true)]
async fn a_handoff_that_cannot_be_extended_is_not_delivered() {
    let mut scene = Scene::stale().await;
    (0..100).for_each(|_| scene.engine.next(Call::Renew, Fault::NotSent));
    let owner = scene.hand_off().await;
    assert_ne!(scene.waiter.await.unwrap().unwrap().owner(), owner);
}

#[tokio::test(start_paused = true)]
async fn a_waiter_with_a_long_ttl_learns_of_an_outage_during_the_extension() {
    let mut scene = Scene::new(|tenure| tenure.with_full_handoffs().mutex("k").ttl(3600 * SECOND)).await;
    for _ in 0..100 {
        scene.engine.next(Call::Renew, Fault::TimedOut(3600 * SECOND));
        scene.engine.next(Call::Acquire, Fault::TimedOut(2 * SECOND));
    }
    scene.hand_off().await;
    sleep(30 * SECOND).await;
    assert!(scene.waiter.is_finished());
    assert!(scene.waiter.await.unwrap().unwrap_err().is_unavailable());
}

#[tokio::test(start_paused = true)]
async fn a_caller_that_gives_up_during_the_extension_frees_the_key() {
    let mut scene = Scene::stale().await;
    scene.hold_renewal_replies(10);
    scene.hand_off().await;
    sleep(SECOND).await;
    scene.waiter.abort();
    settle().await;
    assert_eq!(holders(&scene.memory, "k").await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_full_handoff_may_outlast_only_the_wait_of_its_own_task() {
    let mut second = None;
    let mut scene = Scene::with_waiter(|tenure| {
        let lock = tenure.with_full_handoffs().mutex("k");
        let first = tokio::spawn(lock.acquire_within(ms(500)));
        second = Some(tokio::spawn(lock.acquire_within(ms(1500))));
        first
    })
    .await;
    scene.hold_renewal_replies(10);
    let owner = scene.hand_off().await;
    assert_eq!(second.unwrap().await.unwrap().unwrap_err().kind(), ErrorKind::TimedOut);
    scene.held_replies.clear();
    assert_eq!(scene.waiter.await.unwrap().unwrap().owner(), owner);
}

#[tokio::test(start_paused = true)]
async fn an_outage_during_the_extension_is_not_a_busy_lock() {
    for wait in [ms(500), 10 * SECOND, ms(20_500)] {
        let began = Instant::now();
        let waiter =
            |tenure: Tenure| tokio::spawn(tenure.with_full_handoffs().mutex("k").acquire_within(wait));
        let mut scene = Scene::with_waiter(waiter).await;
        for _ in 0..100 {
            scene.engine.next(Call::Renew, Fault::TimedOut(3600 * SECOND));
            scene.engine.next(Call::Acquire, Fault::TimedOut(2 * SECOND));
        }
        scene.hand_off().await;
        assert_eq!(scene.waiter.await.unwrap().unwrap_err().kind(), ErrorKind::Unavailable, "{wait:?}");
        assert!(began.elapsed() < wait.max(3 * SECOND) + ms(100), "{wait:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_extension_of_a_stale_handoff_does_not_outlast_the_timeout() {
    for (wait, kind) in [(2 * SECOND, ErrorKind::TimedOut), (3 * SECOND, ErrorKind::Unavailable)] {
        let began = Instant::now();
        let mut scene =
            Scene::with_waiter(|tenure| tokio::spawn(tenure.mutex("k").acquire_within(wait))).await;
        scene.hold_renewal_replies(10);
        sleep(ms(1600)).await;
        scene.hand_off().await;
        assert_eq!(scene.waiter.await.unwrap().unwrap_err().kind(), kind);
        assert!(began.elapsed() < wait + ms(100));
    }
}

#[tokio::test(start_paused = true)]
async fn the_second_waiter_blames_the_store_only_if_the_extension_stays_unanswered() {
    for (is_answered, kind) in [(true, ErrorKind::TimedOut), (false, ErrorKind::Unavailable)] {
        let mut second = None;
        let mut scene = Scene::with_waiter(|tenure| {
            let lock = tenure.with_full_handoffs().mutex("k");
            let first = tokio::spawn(lock.acquire_within(ms(500)));
            second = Some(tokio::spawn(lock.acquire_within(10 * SECOND)));
            first
        })
        .await;
        if !is_answered {
            scene.hold_renewal_replies(100);
        }
        scene.hand_off().await;
        let first = scene.waiter.await.unwrap();
        assert_eq!(first.is_ok(), is_answered);
        assert_eq!(second.unwrap().await.unwrap().unwrap_err().kind(), kind);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pause_during_the_extension_is_not_blamed_on_the_store() {
    // The pause begins before the first wait has ended, and after the second one.
    for wait in [2 * SECOND, ms(500)] {
        let waiter =
            |tenure: Tenure| tokio::spawn(tenure.with_full_handoffs().mutex("k").acquire_within(wait));
        let mut scene = Scene::with_waiter(waiter).await;
        scene.hold_renewal_replies(10);
        let owner = scene.hand_off().await;
        sleep(ms(600)).await;
        pause_process(4 * SECOND);
        sleep(ms(10)).await;
        scene.held_replies.clear();
        assert_eq!(scene.waiter.await.unwrap().unwrap().owner(), owner, "{wait:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_overdue_waiter_whose_handoff_is_gone_waits_for_no_further_holder() {
    for pause in [Duration::ZERO, 10 * SECOND] {
        let waiter =
            |tenure: Tenure| tokio::spawn(tenure.with_full_handoffs().mutex("k").acquire_within(ms(500)));
        let mut scene = Scene::with_waiter(waiter).await;
        (0..2).for_each(|_| scene.engine.next(Call::Renew, Fault::Distance(ms(400))));
        sleep(ms(200)).await;
        scene.hand_off().await;
        force_release(&scene.other, "k").await;
        let rival = scene.other.mutex("k").acquire().await.unwrap();
        sleep(ms(310)).await;
        pause_process(pause);
        sleep(SECOND).await;
        let _ = rival.release().await.unwrap();
        assert_eq!(scene.waiter.await.unwrap().unwrap_err().kind(), ErrorKind::TimedOut, "{pause:?}");
    }
}
