//! Inspection, listings and run records at the engine interface.

use std::collections::BTreeSet;
use std::time::Duration;

use tenure::ErrorKind;
use tenure::engine::{Mode, Record};
use tenure_lab::patience::HANG;

use super::tools::assertions::{assert_held_by, assert_no_leftovers};
use super::tools::clients::{assert_error, grant_of};
use super::tools::keys::{LONG_TTL, key, stored_name};
use super::tools::requests::{acquire_all_free, acquire_free, join_queue, release, waiting_request};

cases! { views:

/// An inspection shows the holder with its remaining TTL and its value, and the waiters in order.
async fn a_view_shows_holder_and_waiters(h) {
    let engine = h.engine().await;
    let other = h.engine().await;
    let key = key("view");
    let empty = engine.inspect(&key).await.expect("a view");
    assert!(empty.holders.is_empty() && empty.waiters.is_empty() && empty.record.is_none(), "{empty:?}");

    let value = b"\0\xff:value \r\n".to_vec();
    let request = waiting_request(&key, LONG_TTL).with_value(value.clone());
    grant_of(engine.acquire(&request).await);
    let (second, _wakeup) = join_queue(&*other, &key, LONG_TTL).await;
    let (third, _wakeup) = join_queue(&*engine, &key, LONG_TTL).await;
    let view = other.inspect(&key).await.expect("a view");
    let queue = if h.guarantees().fifo { vec![second.owner, third.owner] } else { Vec::new() };
    assert_eq!(view.waiters, queue);
    let [holder] = &view.holders[..] else { panic!("{view:?}") };
    assert_eq!((holder.owner, holder.mode, &holder.value), (Some(request.owner), Mode::Exclusive, &value));
    assert!(holder.remaining <= LONG_TTL && holder.remaining > LONG_TTL - HANG, "{holder:?}");
    let host = holder.host.as_deref().expect("the holder has a host");
    assert!(host.starts_with(&format!("{}@", std::process::id())), "{host}");
}

/// An inspection does not change the store.
async fn a_view_changes_nothing(h) {
    let engine = h.engine().await;
    let key = key("look");
    engine.inspect(&key).await.expect("a view");
    assert_no_leftovers(h).await;
    let entry = acquire_free(&*engine, &key, LONG_TTL / 2).await;
    engine.inspect(&key).await.expect("a view");
    assert_held_by(h, &entry).await;
    assert!(h.remaining(&key).await.expect("held") <= LONG_TTL / 2);
}

/// An inspection lists every name under which the store keeps the key's data. No other key uses any of these
/// names.
async fn r9_a_view_has_the_physical_names(h) {
    let engine = h.engine().await;
    let other = h.engine().await;
    let key = key("names");
    let free = engine.inspect(&key).await.expect("a view").physical;
    assert!(free.first().is_some_and(|name| name.contains(&stored_name(h, &key))), "{free:?}");
    let entry = acquire_free(&*engine, &key, LONG_TTL).await;
    let (_waiter, _wakeup) = join_queue(&*other, &key, LONG_TTL).await;
    if engine.guarantees().run_records {
        engine.write_record(&entry, &Record(b"done".to_vec())).await.expect("stored");
    }
    let names = other.inspect(&key).await.expect("a view").physical;
    assert_eq!(names, free, "the names must not depend on the key's state");
    if let Some(redis) = h.redis() {
        let mut kept = redis.all_keys();
        kept.retain(|name| !redis.counters().contains(name));
        // Some names are used only while others share the key.
        assert!(kept.len() >= 4 && kept.iter().all(|name| names.contains(name)), "{kept:?} {names:?}");
    }
    for longer in [format!("{key}/1"), format!("{key}:queue"), format!("{key}}}")] {
        let others = tenure::Key::new(longer).expect("a valid key");
        let others = engine.inspect(&others).await.expect("a view").physical;
        assert!(others.iter().all(|name| !names.contains(name)), "{others:?} {names:?}");
    }
}

/// The pages of a listing contain exactly the held keys that start with the prefix.
async fn a_listing_has_every_key(h) needs [Processors] {
    let engine = h.engine().await;
    let base = key("list");
    let named = |number| tenure::Key::new(format!("{base}/a{{x}}*{number}")).expect("a valid key");
    let wanted: BTreeSet<_> = (0..1500).map(named).collect();
    acquire_all_free(&*engine, wanted.iter().cloned(), LONG_TTL).await;
    let other = tenure::Key::new(format!("{base}/b")).expect("a valid key");
    acquire_free(&*engine, &other, LONG_TTL).await;
    let (_waiter, _wakeup) = join_queue(&*engine, &other, LONG_TTL).await;
    let mut found = BTreeSet::new();
    let mut cursor = None;
    let mut pages = 0;
    loop {
        let page = engine.list(&format!("{base}/a{{x}}*"), cursor).await.expect("a page");
        found.extend(page.keys);
        cursor = page.next;
        pages += 1;
        assert!(pages < 10_000, "the listing does not end");
        if cursor.is_none() {
            break;
        }
    }
    assert_eq!(found, wanted);
}

/// Only the holder can store a run record, and the record outlives the lock. An engine without run records
/// rejects the request.
async fn run_records_are_stored_or_rejected(h) {
    let engine = h.engine().await;
    let key = key("note");
    let record = Record(b"done\0\xff".to_vec());
    let entry = acquire_free(&*engine, &key, LONG_TTL).await;
    if !engine.guarantees().run_records {
        let error = engine.write_record(&entry, &record).await.expect_err("the engine does not support it");
        assert_error(&error, ErrorKind::Unsupported, engine.guarantees().engine);
        release(&*engine, &entry).await;
        return assert_no_leftovers(h).await;
    }
    engine.write_record(&entry, &record).await.expect("stored");
    release(&*engine, &entry).await;
    let error = engine.write_record(&entry, &Record(b"late".to_vec())).await.expect_err("it is not held");
    assert_eq!(error.kind(), ErrorKind::Lost, "{error}");
    tokio::time::sleep(Duration::from_millis(30)).await;
    let (kept, age) = engine.inspect(&key).await.expect("a view").record.expect("the record outlives the lock");
    assert_eq!(kept, record);
    assert!(age >= Duration::from_millis(30) && age < HANG, "{age:?}");
}

}
