//! The events of all tests, and a log writer that blocks. The renewer has its own thread, so the subscriber must be
//! the global one.

use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, Once};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use tenure::engine::memory::Memory;
use tenure::{Background, Tenure};
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::scripted::{Call, Fault, Scripted};

const KEY: &str = "blocks-the-log";
static WRITER: Mutex<()> = Mutex::new(());
static HAS_WARNED: AtomicBool = AtomicBool::new(false);
const ENDING_KEY: &str = "blocks-the-log-at-its-end";
static END_WRITER: Mutex<()> = Mutex::new(());
static HAS_ENDED: AtomicBool = AtomicBool::new(false);
/// The level of each event, and the values of its fields.
static EVENTS: Mutex<Vec<(Level, Vec<String>)>> = Mutex::new(Vec::new());

/// Keeps every event, and waits for [`WRITER`] on each warning about [`KEY`]. It waits for [`END_WRITER`] when a
/// lease or a job of [`ENDING_KEY`] ends.
struct Blocking;

/// The warnings about one key, which no other test may use.
pub(crate) struct Warnings(String);

pub(crate) fn warnings_about(key: &str) -> Warnings {
    subscribe();
    Warnings(key.to_owned())
}

impl Warnings {
    pub(crate) fn count(&self, word: &str) -> usize {
        events_about(&self.0, Level::WARN).iter().filter(|event| event.contains(word)).count()
    }
}

/// Returns the values of each event since [`subscribe`], separated by bars.
pub(crate) fn events_about(key: &str, wanted: Level) -> Vec<String> {
    let events = EVENTS.lock().unwrap();
    let about_key =
        events.iter().filter(|(level, values)| *level == wanted && values.iter().any(|value| value == key));
    about_key.map(|(_, values)| values.join("|")).collect()
}

pub(crate) fn subscribe() {
    static SUBSCRIBED: Once = Once::new();
    SUBSCRIBED.call_once(|| tracing::subscriber::set_global_default(Blocking).unwrap());
}

impl Subscriber for Blocking {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event()
    }

    fn event(&self, event: &Event<'_>) {
        let mut values = Vec::new();
        event.record(&mut |_: &Field, value: &dyn Debug| values.push(format!("{value:?}")));
        let level = *event.metadata().level();
        if level == Level::WARN && values.iter().any(|value| value == KEY) {
            HAS_WARNED.store(true, Ordering::SeqCst);
            drop(WRITER.lock());
        }
        let is_end =
            ["released", "resigned", "ended", "cancelled"].iter().any(|word| values[0].ends_with(word));
        if is_end && values.iter().any(|value| value == ENDING_KEY) {
            HAS_ENDED.store(true, Ordering::SeqCst);
            drop(END_WRITER.lock());
        }
        EVENTS.lock().unwrap().push((level, values));
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

fn becomes_true(condition: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !condition() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(5));
    }
    condition()
}

#[test]
fn a_blocked_log_writer_stops_no_renewal() {
    subscribe();
    let background = Background::threads().unwrap();
    let engine = Scripted::new(Memory::new(&background));
    let tenure = Tenure::with_background(engine.clone(), background);
    let lease = tenure.mutex(KEY).ttl(Duration::from_secs(3600)).blocking_acquire().unwrap();
    let writer = WRITER.lock().unwrap();
    engine.next(Call::Renew, Fault::NotSent);
    assert!(lease.extend(Duration::from_secs(3600)).now_or_never().is_none_or(|extended| extended.is_err()));
    assert!(becomes_true(|| HAS_WARNED.load(Ordering::SeqCst)));
    let is_retried = becomes_true(|| engine.count(Call::Renew) > 1);
    drop(writer);
    assert!(is_retried);
}

#[test]
fn a_blocked_log_writer_keeps_no_lock() {
    fn assert_releases(name: &str, locks: usize, work: impl AsyncFnOnce(&Tenure) + Send) {
        let background = Background::threads().unwrap();
        let engine = Scripted::new(Memory::new(&background));
        let tenure = Tenure::with_background(engine.clone(), background);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        HAS_ENDED.store(false, Ordering::SeqCst);
        std::thread::scope(|scope| {
            let _writer = END_WRITER.lock().unwrap();
            scope.spawn(|| runtime.block_on(work(&tenure)));
            assert!(becomes_true(|| HAS_ENDED.load(Ordering::SeqCst)), "{name} is logged");
            assert!(becomes_true(|| engine.count(Call::Release) >= locks), "{name} waits for the log");
        });
    }

    subscribe();
    assert_releases("a drop", 1, async |tenure| drop(tenure.mutex(ENDING_KEY).acquire().await.unwrap()));
    assert_releases("a resignation", 1, async |tenure| {
        tenure.election(ENDING_KEY).run("", async |_| ()).await.unwrap();
    });
    assert_releases("the drop of a set", 2, async |tenure| {
        drop(tenure.lock_set([ENDING_KEY, "other"].map(|key| tenure.mutex(key))).acquire().await.unwrap());
    });
    assert_releases("the loss of a part of a set", 2, async |tenure| {
        let expiring = tenure.mutex(ENDING_KEY).ttl(Duration::from_secs(3)).renewal(false);
        let set = tenure.lock_set([expiring, tenure.mutex("other")]);
        assert!(set.run(async |_| std::future::pending::<()>().await).await.unwrap_err().is_lost());
    });
    assert_releases("the end of a job", 1, async |tenure| {
        let _ = tenure.once(ENDING_KEY).tick("1").run(async |_| Ok::<(), String>(())).await.unwrap();
    });
}

#[test]
fn a_dropped_lease_expires_while_the_request_thread_is_blocked() {
    let background = Background::threads().unwrap();
    let other_background = Background::threads().unwrap();
    let store = Memory::new(&other_background);
    let tenure = Tenure::with_background(Scripted::new(store.client(&background)), background.clone());
    let other = Tenure::with_background(Scripted::new(store), other_background);
    let lease = tenure.mutex("dropped").ttl(Duration::from_secs(1)).blocking_acquire().unwrap();
    let (_unblock, blocked) = std::sync::mpsc::channel::<()>();
    background.requests().spawn(async move { blocked.recv() });
    drop(lease);
    assert!(tenure::blocking::wait(other.mutex("dropped").acquire_within(Duration::from_secs(30))).is_ok());
}
