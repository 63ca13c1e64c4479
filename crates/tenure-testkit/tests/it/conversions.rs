//! A conversion changes a lock's mode atomically, or leaves it unchanged. The tests run on each engine that converts.

use tenure::ErrorKind;
use tenure::engine::{AcquireRequest, Answer, Engine, Mode, Owner, Record};
use tenure_testkit::harness::{
    Harness, MemoryHarness, MysqlHarness, PostgresHarness, RedisHarness, SqliteHarness,
};

use crate::requests::{Requests as _, TTL, acquire_request, attempt, key};

async fn held(engine: &dyn Engine, name: &str) -> Vec<(Owner, Mode)> {
    let view = engine.inspect(&key(name)).await.unwrap();
    let mut held: Vec<_> = view.holders.iter().map(|held| (held.owner.unwrap(), held.mode)).collect();
    held.sort_by_key(|(owner, _)| *owner);
    held
}

async fn assert_conversions_are_atomic(harness: &dyn Harness) {
    let one = harness.engine().await;
    let other = harness.engine().await;
    let me = Owner::from_id(1);
    let you = Owner::from_id(2);
    let third = Owner::from_id(3);
    let alone = Mode::Exclusive;
    let shared = Mode::Shared;

    // A downgrade succeeds immediately, with a new token and the old TTL. It admits the waiting readers in order.
    let mine = attempt("down", 1, alone);
    let written = one.granted(&mine).await;
    let reader = acquire_request("down", 2, shared);
    let writer = acquire_request("down", 3, alone);
    let queued = (other.busy(&reader).await, other.busy(&writer).await);
    assert_eq!((queued.0.ahead, queued.1.ahead), (Some(0), Some(1)));
    let read = one.granted(&mine.clone().with_ttl(TTL * 2).with_mode(shared)).await;
    assert!(read.raw > written.raw && !read.made && read.ttl <= TTL, "{read:?} after {written:?}");
    assert_eq!(held(&*one, "down").await, [(me, shared), (you, shared)]);
    other.kept(&reader).await;
    let _waits = other.waiting(&writer).await;
    // The mode of an entry may be stale: only the owner counts.
    one.kept(&mine).await;
    one.write_record(&mine.lock_entry(), &Record(b"x".to_vec())).await.unwrap();

    // An upgrade is rejected while there is another reader. The lock is unchanged, and no queue entry is left.
    assert_eq!(one.busy(&acquire_request("down", 1, alone)).await.ahead, None);
    assert_eq!(held(&*one, "down").await, [(me, shared), (you, shared)]);
    assert_eq!(one.inspect(&reader.key).await.unwrap().waiters, [third]);
    other.released(&reader).await;
    // The only reader may upgrade although a writer waits: that writer never held.
    let again = one.granted(&mine).await;
    assert!(again.raw > read.raw && !again.made, "{again:?} after {read:?}");
    assert_eq!(held(&*one, "down").await, [(me, alone)]);
    one.released(&mine).await;
    other.kept(&writer).await;

    // The same holds for a key that never had a queue.
    for (from, to) in [(alone, shared), (shared, alone)] {
        let key = format!("quiet {from:?}");
        one.granted(&attempt(&key, 1, from)).await;
        one.granted(&attempt(&key, 1, to)).await;
        assert_eq!(held(&*one, &key).await, [(me, to)]);
        let beside = other.acquire(&attempt(&key, 2, shared)).await.unwrap();
        assert_eq!(matches!(beside, Answer::Granted(_)), to == shared, "{from:?} to {to:?}: {beside:?}");
        one.released(&attempt(&key, 1, from)).await;
    }
}

/// Holders and waiters in every mode keep a value of the maximum size.
async fn keeps_large_values(harness: &dyn Harness) {
    let one = harness.engine().await;
    let other = harness.engine().await;
    let value: Vec<u8> =
        (0..65_536u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 11).to_le_bytes()[0]).collect();
    // An owner waits for only one key, because a late notification of its handoff would end its next wait.
    for (mode, waiter) in [(Mode::Exclusive, 2), (Mode::Shared, 3), (Mode::Permits { take: 2, of: 2 }, 4)] {
        let key = format!("large {mode:?}");
        let large = |request: AcquireRequest| request.with_value(value.clone());
        one.granted(&large(attempt(&key, 1, mode))).await;
        let blocker = if mode == Mode::Shared { Mode::Exclusive } else { mode };
        let next = large(acquire_request(&key, waiter, blocker));
        let queued = other.busy(&next).await;
        assert_eq!(queued.ahead, Some(0));
        for owner in [1, waiter] {
            let view = one.inspect(&next.key).await.unwrap();
            assert_eq!(view.holders[0].owner, Some(Owner::from_id(owner)));
            assert!(view.holders[0].value == value, "{} bytes", view.holders[0].value.len());
            let _ = one.release(&attempt(&key, owner, mode).lock_entry()).await.unwrap();
        }
        drop(queued);
    }
    if ["postgres", "mysql"].contains(&harness.name()) {
        let more = attempt("more", 1, Mode::Exclusive).with_value(vec![0; 65_537]);
        assert_eq!(one.fails(&more).await.kind(), ErrorKind::Invalid);
    }
}

macro_rules! on_each {
    ($($engine:ident: $harness:expr),*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $engine() {
            let harness = $harness;
            assert_conversions_are_atomic(&harness).await;
            keeps_large_values(&harness).await;
        }
    )*};
}

on_each! {
    memory: MemoryHarness::default(),
    sqlite: SqliteHarness::default(),
    redis: RedisHarness::plain(),
    postgres: PostgresHarness::plain(),
    mysql: MysqlHarness::plain()
}
