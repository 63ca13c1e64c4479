//! A hold changes its mode without a gap, or stays what it is: on each engine that keeps rows.

use std::time::Duration;

use tenure::engine::{Answer, Busy, Claim, Engine, Grant, Mode, Released, Renewed};
use tenure::{Key, Owner};
use tenure_testkit::harness::{Harness, MemoryHarness, MysqlHarness, PostgresHarness, SqliteHarness};

use crate::support::{busy_of, grant_of};

const TERM: Duration = Duration::from_secs(3600);

fn claim(key: &str, owner: u128, mode: Mode) -> Claim {
    let key = Key::new(key).unwrap();
    Claim { key, owner: Owner::from_id(owner), mode, term: TERM, value: vec![1], join: false }
}

fn waits(key: &str, owner: u128, mode: Mode) -> Claim {
    Claim { join: true, ..claim(key, owner, mode) }
}

async fn granted(engine: &dyn Engine, claim: &Claim) -> Grant {
    grant_of(engine.claim(claim).await)
}

/// Keep the result: a waiter that cannot be notified is skipped.
async fn busy(engine: &dyn Engine, claim: &Claim) -> Busy {
    busy_of(engine.claim(claim).await)
}

async fn held(engine: &dyn Engine, key: &str) -> Vec<(Owner, Mode)> {
    let view = engine.look(&Key::new(key).unwrap()).await.unwrap();
    let mut held: Vec<_> = view.holders.iter().map(|held| (held.owner.unwrap(), held.mode)).collect();
    held.sort_by_key(|(owner, _)| *owner);
    held
}

/// Whether a refresh of the queue entry reports that the waiter holds now.
async fn is_let_in(engine: &dyn Engine, claim: &Claim) -> bool {
    matches!(engine.renew(&[claim.stake()]).await[..], [Renewed::Kept(_)])
}

async fn converts(harness: &dyn Harness) {
    let (one, other) = (harness.engine().await, harness.engine().await);
    let (me, you, third) = (Owner::from_id(1), Owner::from_id(2), Owner::from_id(3));
    let (alone, shared) = (Mode::Exclusive, Mode::Shared);

    // Downgrade: at once, with a new number and the old term; waiting readers enter, and no other waiter before them.
    let written = granted(&*one, &claim("down", 1, alone)).await;
    let (reader, writer) = (waits("down", 2, shared), waits("down", 3, alone));
    let queued = (busy(&*other, &reader).await, busy(&*other, &writer).await);
    assert_eq!((queued.0.ahead, queued.1.ahead), (Some(0), Some(1)));
    let read = granted(&*one, &Claim { term: TERM * 2, ..claim("down", 1, shared) }).await;
    assert!(read.raw > written.raw && !read.made && read.term <= TERM, "{read:?} after {written:?}");
    assert_eq!(held(&*one, "down").await, [(me, shared), (you, shared)]);
    assert!(is_let_in(&*other, &reader).await && !is_let_in(&*other, &writer).await);

    // Upgrade: refused while another reader holds. The hold is unchanged, and no queue entry is left.
    assert_eq!(busy(&*one, &waits("down", 1, alone)).await.ahead, None);
    assert_eq!(held(&*one, "down").await, [(me, shared), (you, shared)]);
    assert_eq!(one.look(&reader.key).await.unwrap().waiters, [third]);
    assert_eq!(other.release(&reader.stake()).await.unwrap(), Released::Released);
    // The only reader may upgrade although a writer waits: that writer never held.
    let again = granted(&*one, &claim("down", 1, alone)).await;
    assert!(again.raw > read.raw && !again.made, "{again:?} after {read:?}");
    assert_eq!(held(&*one, "down").await, [(me, alone)]);
    assert_eq!(one.release(&claim("down", 1, alone).stake()).await.unwrap(), Released::Released);
    assert!(is_let_in(&*other, &writer).await);

    // The same on a key that never had a queue.
    for (from, to) in [(alone, shared), (shared, alone)] {
        let key = format!("quiet {from:?}");
        granted(&*one, &claim(&key, 1, from)).await;
        granted(&*one, &claim(&key, 1, to)).await;
        assert_eq!(held(&*one, &key).await, [(me, to)]);
        let beside = other.claim(&claim(&key, 2, shared)).await.unwrap();
        assert_eq!(matches!(beside, Answer::Granted(_)), to == shared, "{from:?} to {to:?}: {beside:?}");
        assert_eq!(one.release(&claim(&key, 1, to).stake()).await.unwrap(), Released::Released);
    }
}

/// The largest value, in every mode, held and waiting.
async fn keeps_large_values(harness: &dyn Harness) {
    let (one, other) = (harness.engine().await, harness.engine().await);
    let value: Vec<u8> =
        (0..65_536u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 11).to_le_bytes()[0]).collect();
    for mode in [Mode::Exclusive, Mode::Shared, Mode::Permits { take: 2, of: 2 }] {
        let key = format!("large {mode:?}");
        let large = |claim: Claim| Claim { value: value.clone(), ..claim };
        granted(&*one, &large(claim(&key, 1, mode))).await;
        let blocker = if mode == Mode::Shared { Mode::Exclusive } else { mode };
        let next = large(waits(&key, 2, blocker));
        let queued = busy(&*other, &next).await;
        assert_eq!(queued.ahead, Some(0));
        for owner in [1, 2] {
            let view = one.look(&next.key).await.unwrap();
            assert_eq!(view.holders[0].owner, Some(Owner::from_id(owner)));
            assert!(view.holders[0].value == value, "{} bytes", view.holders[0].value.len());
            let _ = one.release(&claim(&key, owner, mode).stake()).await.unwrap();
        }
        drop(queued);
    }
    if harness.name() != "memory" && harness.name() != "sqlite" {
        let error = one.claim(&Claim { value: vec![0; 65_537], ..claim("more", 1, Mode::Exclusive) }).await;
        assert_eq!(error.unwrap_err().kind(), tenure::ErrorKind::Invalid);
    }
}

macro_rules! on_each {
    ($($engine:ident: $harness:expr),*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $engine() {
            let harness = $harness;
            converts(&harness).await;
            keeps_large_values(&harness).await;
        }
    )*};
}

on_each! {
    memory: MemoryHarness::default(),
    sqlite: SqliteHarness::default(),
    postgres: PostgresHarness::plain(),
    mysql: MysqlHarness::plain()
}
