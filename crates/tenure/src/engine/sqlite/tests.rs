//! Tests for conditions that cannot be produced from outside: a reboot, a suspended machine and a file that disappears.

mod permits;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use futures_util::future::try_join_all;
use rusqlite::Connection;
use tempfile::TempDir;

use super::*;
use crate::base::background::Clock;
use crate::base::key::Owner;
use crate::base::time::Moment;
use crate::client::Tenure;
use crate::contract::{Grant, Mode};
use crate::core::hold::LossCause;

/// A TTL so long that nothing expires or is renewed during a test, however slow the machine is.
const LONG: Duration = Duration::from_secs(3600);
/// The timeout that ends a test that hangs.
const HANG: Duration = Duration::from_secs(60);

/// The machine's clock, plus the simulated time spent in suspend.
#[derive(Debug, Default)]
struct Suspended(AtomicU64);

impl Suspended {
    fn sleep(&self, span: Duration) {
        self.0.fetch_add(u64::try_from(span.as_nanos()).unwrap(), Ordering::SeqCst);
    }
}

impl Clock for Suspended {
    fn now(&self) -> Moment {
        Moment::now() + Duration::from_nanos(self.0.load(Ordering::SeqCst))
    }
}

struct Fixture {
    folder: TempDir,
    clock: Arc<Suspended>,
    background: Background,
    _stops_the_clock: Option<mpsc::Sender<()>>,
}

impl Fixture {
    fn new() -> Fixture {
        let folder = tempfile::Builder::new().prefix("tenure-sqlite-").tempdir().unwrap();
        let clock = Arc::new(Suspended::default());
        let background = Background::on_this_runtime_with(1, clock.clone());
        Fixture { folder, clock, background, _stops_the_clock: None }
    }

    /// Prevents requests from timing out while the fixture exists. A paused clock does not advance while a blocking
    /// task runs.
    fn without_time_limits() -> Fixture {
        let (guard, dropped) = mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || dropped.recv_timeout(HANG));
        Fixture { _stops_the_clock: Some(guard), ..Fixture::new() }
    }

    fn path(&self) -> PathBuf {
        self.folder.path().join("locks.sqlite")
    }

    fn clients(&self) -> PathBuf {
        self.folder.path().join("locks.sqlite.clients")
    }

    /// Opens another connection and runs `statements` on it.
    fn after(&self, statements: &str) -> Connection {
        let connection = Connection::open(self.path()).unwrap();
        connection.execute_batch(statements).unwrap();
        connection
    }

    async fn open(&self) -> Sqlite {
        Sqlite::at(self.path(), &self.background).await.unwrap()
    }

    async fn open_in(&self, boot: &str) -> Sqlite {
        let options = Options::at(self.path());
        Sqlite::start(Boot(boot.into()), options, &self.background).await.unwrap()
    }

    fn acquire(&self) -> AcquireRequest {
        let key = Key::new("a/key").unwrap();
        let owner = self.background.owner();
        AcquireRequest::new(key, owner, Mode::Exclusive, LONG)
    }

    /// Deletes the database as a user's cleanup would.
    fn delete(&self) {
        for end in ["", "-wal", "-shm"] {
            let _ = std::fs::remove_file(format!("{}{end}", self.path().display()));
        }
    }
}

async fn granted(engine: &Sqlite, request: &AcquireRequest) -> Grant {
    match engine.acquire(request).await {
        Ok(Answer::Granted(grant)) => grant,
        other => panic!("{other:?}"),
    }
}

async fn is_busy(engine: &Sqlite, request: &AcquireRequest) -> bool {
    matches!(engine.acquire(request).await, Ok(Answer::Busy(_)))
}

#[tokio::test]
async fn r1_ttls_elapse_while_the_machine_is_suspended() {
    let fixture = Fixture::new();
    let engine = Arc::new(fixture.open().await);
    let holder = Tenure::with_background(engine.clone(), fixture.background.clone());
    let lease = holder.mutex("a/key").ttl(LONG).acquire().await.unwrap();
    let other = fixture.open().await;
    let request = fixture.acquire();
    // Less than a third of the TTL passes, so no renewal is due yet.
    fixture.clock.sleep(LONG / 4);
    assert!(lease.is_held());
    assert!(is_busy(&other, &request).await);
    // The renewer is suspended too, so the lease is not renewed in time.
    fixture.clock.sleep(LONG);
    assert!(!lease.is_held(), "valid after its term");
    let next = granted(&other, &request).await;
    assert!(next.raw > lease.token().raw());
    assert_eq!(tokio::time::timeout(LONG / 10, lease.lost()).await.unwrap(), LossCause::Expired);
}

#[tokio::test(start_paused = true)]
async fn max_ttl_bounds_acquires_but_not_what_was_renewed() {
    let fixture = Fixture::without_time_limits();
    let options = Options { max_ttl: LONG, ..Options::at(fixture.path()) };
    let engine = Sqlite::connect(options, &fixture.background).await.unwrap();
    let held = fixture.acquire();
    let error = engine.acquire(&fixture.acquire().with_ttl(LONG * 2)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    granted(&engine, &held).await;
    assert!(matches!(engine.renew(&RenewRequest::new(&[held.lock_entry()])).await[..], [Renewed::Kept(_)]));
    fixture.clock.sleep(LONG * 2);
    assert!(is_busy(&engine, &fixture.acquire()).await, "a suspended machine lost its lock");
}

/// Inserts a lock like one left behind by a process that died with the machine.
fn leave_behind(fixture: &Fixture, key: &str, client: u128) {
    let database = Connection::open(fixture.path()).unwrap();
    let hold = "INSERT INTO holds VALUES (?1, ?2, 1, 0, 0, ?3, 9000000000000000000, 1, 'somebody', 0, x'')";
    let owner = fixture.background.owner().id().to_be_bytes();
    let client = client.to_be_bytes();
    database.execute(hold, (key, &owner[..], &client[..])).unwrap();
}

#[tokio::test(start_paused = true)]
async fn what_was_held_in_another_boot_is_over() {
    let fixture = Fixture::without_time_limits();
    let before = fixture.open_in("before").await;
    let first = granted(&before, &fixture.acquire()).await;
    drop(before);
    leave_behind(&fixture, "a/key", 7);
    std::fs::write(fixture.clients().join(format!("{:032x}", 7)), "").unwrap();
    let after = fixture.open_in("after").await;
    let next = granted(&after, &fixture.acquire()).await;
    assert!(next.raw > first.raw, "{next:?} after {first:?}");
}

/// A liveness file that cannot be opened may belong to a live client in a container or of another user.
#[tokio::test(start_paused = true)]
async fn a_client_whose_liveness_is_unknown_keeps_its_locks() {
    let fixture = Fixture::without_time_limits();
    drop(fixture.open_in("before").await);
    leave_behind(&fixture, "a/key", 7);
    let file = fixture.clients().join(format!("{:032x}", 7));
    std::os::unix::fs::symlink(&file, &file).unwrap();
    let after = fixture.open_in("after").await;
    assert!(is_busy(&after, &fixture.acquire()).await);
}

/// The rows of a key are ordered by owner. In this test, a whole page of dead or expired holders precedes the live one.
#[tokio::test(start_paused = true)]
async fn a_key_is_listed_whose_live_holder_comes_after_many_expired_or_dead_ones() {
    let fixture = Fixture::without_time_limits();
    let engine = fixture.open().await;
    let keys = ["dead", "expired"].map(|name| Key::new(name).unwrap());
    for key in keys.clone() {
        let last =
            AcquireRequest { key, owner: Owner::from_id(u128::MAX), mode: Mode::Shared, ..fixture.acquire() };
        granted(&engine, &last).await;
    }
    // No process has locked the file of client 0, so it is dead. Client 1 has no file, so only its expiry times count.
    std::fs::write(fixture.clients().join(format!("{:032x}", 0)), "").unwrap();
    for (key, client, until) in [("dead", 0, i64::MAX), ("expired", 1, 0), ("free", 1, 0)] {
        drop(fixture.after(&format!(
            "WITH RECURSIVE owners (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM owners WHERE n < 1000)
             INSERT INTO holds SELECT '{key}', CAST(printf('%016d', n) AS BLOB), 1, 0, 0, x'{client:032x}', {until},
             1, 'somebody', 0, x'' FROM owners"
        )));
    }
    assert_eq!(engine.list("", None).await.unwrap(), Page { keys: keys.to_vec(), next: None });
}

/// Containers on one kernel may have different boot IDs. They must exclude each other in whatever order they start and
/// stop.
#[tokio::test(start_paused = true)]
async fn containers_with_boot_ids_of_their_own_share_a_file() {
    let fixture = Fixture::without_time_limits();
    let mut engine = fixture.open_in("0").await;
    for round in 1..20 {
        let held = fixture.acquire();
        granted(&engine, &held).await;
        let other = fixture.open_in(&round.to_string()).await;
        assert!(is_busy(&other, &fixture.acquire()).await, "two hold in round {round}");
        assert!(matches!(
            engine.renew(&RenewRequest::new(&[held.lock_entry()])).await[..],
            [Renewed::Kept(_)]
        ));
        assert_eq!(engine.release(&held.lock_entry()).await.unwrap(), Released::Released);
        engine = other;
    }
}

#[tokio::test(start_paused = true)]
async fn r6_numbers_grow_whatever_becomes_of_the_file() {
    let fixture = Fixture::without_time_limits();
    let mut last = 0;
    let mut engine = fixture.open().await;
    for round in 0..12 {
        let request = fixture.acquire();
        let raw = granted(&engine, &request).await.raw;
        assert!(raw > last, "{raw} after {last} in round {round}");
        last = raw;
        assert_eq!(engine.release(&request.lock_entry()).await.unwrap(), Released::Released);
        match round % 4 {
            0 => fixture.delete(),
            1 => std::fs::remove_file(fixture.path()).unwrap(),
            2 => {
                drop(engine);
                fixture.delete();
                engine = fixture.open().await;
            }
            _ => drop(fixture.after("DELETE FROM holds; UPDATE state SET raw = 0")),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_deleted_file_is_reported_as_a_loss_and_recreated() {
    let fixture = Fixture::without_time_limits();
    let one = fixture.open().await;
    let two = fixture.open().await;
    let held = fixture.acquire();
    let first = granted(&one, &held).await;
    fixture.delete();
    assert!(matches!(one.renew(&RenewRequest::new(&[held.lock_entry()])).await[..], [Renewed::Lost]));
    let next = fixture.acquire();
    assert!(granted(&two, &next).await.raw > first.raw);
    // Both clients see the same new file.
    assert!(is_busy(&one, &held).await);
    assert_eq!(one.release(&next.lock_entry()).await.unwrap(), Released::Released);
}

#[tokio::test(start_paused = true)]
async fn requests_fail_until_the_file_can_be_recreated() {
    let fixture = Fixture::without_time_limits();
    let engine = Arc::new(fixture.open().await);
    let client = Tenure::with_background(engine.clone(), fixture.background.clone());
    let away = fixture.folder.path().with_extension("away");
    std::fs::rename(fixture.folder.path(), &away).unwrap();
    let error = client.mutex("a/key").try_acquire().await.unwrap_err();
    assert!(error.to_string().contains("\"a/key\" on sqlite: cannot access the directory"), "{error}");
    assert!(!error.may_have_taken_effect());
    std::fs::rename(&away, fixture.folder.path()).unwrap();
    granted(&engine, &fixture.acquire()).await;
}

/// While another connection writes, more than one batch of acquire requests is queued ahead of the renewal.
#[tokio::test(start_paused = true)]
async fn r16_a_renewal_passes_acquires_that_wait() {
    let fixture = Fixture::without_time_limits();
    let engine = Arc::new(fixture.open().await);
    let held = fixture.acquire();
    granted(&engine, &held).await;
    let slow = fixture.after("BEGIN IMMEDIATE");
    // Tasks resume in the order of their replies, however slow the machine is.
    let answered = Arc::new(AtomicUsize::new(0));
    let mut requests = Vec::new();
    for number in 0..600 {
        let engine = engine.clone();
        let key = Key::new(format!("behind/{number}")).unwrap();
        let request = AcquireRequest { key, ..fixture.acquire() };
        let answered = answered.clone();
        requests.push(tokio::spawn(async move {
            let _ = engine.acquire(&request).await;
            answered.fetch_add(1, Ordering::Relaxed);
        }));
    }
    tokio::task::yield_now().await;
    let renewal = tokio::spawn(async move {
        let entries = [held.lock_entry()];
        let go_on = async move { slow.execute_batch("ROLLBACK").unwrap() };
        let renewal = RenewRequest::new(&entries);
        let (renewed, ()) = tokio::join!(biased; engine.renew(&renewal), go_on);
        assert!(matches!(renewed[..], [Renewed::Kept(_)]), "{renewed:?}");
        answered.load(Ordering::Relaxed)
    });
    assert!(renewal.await.unwrap() < 600, "the renewal came after all claims");
    try_join_all(requests).await.unwrap();
}

#[tokio::test]
async fn r3_a_request_that_nobody_could_take_up_is_given_up_for_certain() {
    let fixture = Fixture::new();
    let engine = fixture.open().await;
    let slow = fixture.after("BEGIN IMMEDIATE");
    let request = fixture.acquire();
    let error = engine.acquire(&request).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(!error.may_have_taken_effect() && error.to_string().contains("could not be written"), "{error}");
    slow.execute_batch("ROLLBACK").unwrap();
    let other = fixture.open().await;
    granted(&other, &fixture.acquire()).await;
    assert_eq!(engine.release(&request.lock_entry()).await.unwrap(), Released::WasLost);
}

#[tokio::test]
async fn r16_a_failed_batch_changes_nothing_and_its_requests_are_retried_alone() {
    let fixture = Fixture::new();
    let engine = Arc::new(fixture.open().await);
    // Inserting this key fails, because it is not JSON.
    let refuse = "CREATE INDEX refuse ON holds (json(key)) WHERE key = 'bad'";
    let slow = fixture.after(&format!("{refuse}; BEGIN IMMEDIATE"));
    let asked = ["good", "bad", "well"].map(|key| {
        let engine = engine.clone();
        let request = AcquireRequest { key: Key::new(key).unwrap(), ..fixture.acquire() };
        tokio::spawn(async move { engine.acquire(&request).await })
    });
    tokio::time::sleep(Duration::from_millis(20)).await;
    slow.execute_batch("ROLLBACK").unwrap();
    let answers = try_join_all(asked).await.unwrap();
    let [Ok(Answer::Granted(good)), Err(error), Ok(Answer::Granted(well))] = &answers[..] else {
        panic!("{answers:?}");
    };
    assert!(well.raw > good.raw);
    assert!(!error.may_have_taken_effect(), "{error}");
    let holds: i64 = slow.query_row("SELECT count(*) FROM holds", [], |row| row.get(0)).unwrap();
    assert_eq!(holds, 2);
    let client = Tenure::with_background(engine, fixture.background.clone());
    let error = client.mutex("bad").try_acquire().await.unwrap_err();
    assert!(error.to_string().contains("\"bad\" on sqlite"), "{error}");
}

/// Without the client files, deaths are not detected and waiters are not notified. The engine then relies on TTLs and
/// queue refreshes, like a store without liveness checks.
#[tokio::test(start_paused = true)]
async fn without_the_clients_files_ttls_and_refreshes_decide() {
    let fixture = Fixture::without_time_limits();
    let one = fixture.open().await;
    let two = fixture.open().await;
    let held = fixture.acquire();
    let waits = fixture.acquire().with_join(true);
    granted(&one, &held).await;
    let Ok(Answer::Busy(_busy)) = two.acquire(&waits).await else { panic!("it is held") };
    std::fs::remove_dir_all(fixture.clients()).unwrap();
    assert!(matches!(two.renew(&RenewRequest::new(&[waits.lock_entry()])).await[..], [Renewed::Waiting(_)]));
    assert!(matches!(one.renew(&RenewRequest::new(&[held.lock_entry()])).await[..], [Renewed::Kept(_)]));
    assert_eq!(one.release(&held.lock_entry()).await.unwrap(), Released::Released);
    assert!(matches!(two.renew(&RenewRequest::new(&[waits.lock_entry()])).await[..], [Renewed::Kept(_)]));
    // A new client recreates the folder.
    assert!(is_busy(&fixture.open().await, &fixture.acquire()).await);
}

#[tokio::test(start_paused = true)]
async fn the_first_wait_succeeds_after_the_client_directory_was_deleted() {
    let fixture = Fixture::without_time_limits();
    let engine = fixture.open().await;
    let held = fixture.acquire().with_join(true);
    let waits = fixture.acquire().with_join(true);
    granted(&engine, &held).await;
    assert_eq!(std::fs::read_dir(fixture.clients()).unwrap().count(), 1, "a free lock needs no pipe");
    std::fs::remove_dir_all(fixture.clients()).unwrap();
    let Ok(Answer::Busy(_busy)) = engine.acquire(&waits).await else { panic!("it is held") };
    assert_eq!(engine.release(&held.lock_entry()).await.unwrap(), Released::Released);
    assert!(matches!(engine.renew(&RenewRequest::new(&[waits.lock_entry()])).await[..], [Renewed::Kept(_)]));
}

#[tokio::test(start_paused = true)]
async fn a_client_with_nothing_left_removes_its_files_though_a_copy_of_its_liveness_is_open() {
    let fixture = Fixture::without_time_limits();
    let engine = fixture.open().await;
    let request = fixture.acquire().with_join(true);
    granted(&engine, &request).await;
    assert!(is_busy(&engine, &fixture.acquire().with_join(true)).await);
    let copy = engine.liveness().try_clone_to_owned().unwrap();
    assert_eq!(std::fs::read_dir(fixture.clients()).unwrap().count(), 2);
    for owner in engine.inspect(&request.key).await.unwrap().waiters {
        let _ = engine.release(&AcquireRequest { owner, ..request.clone() }.lock_entry()).await.unwrap();
    }
    assert_eq!(engine.release(&request.lock_entry()).await.unwrap(), Released::Released);
    drop(engine);
    // Dropping the engine waits only briefly for the worker thread, which removes the files.
    let until = Moment::now() + HANG;
    while std::fs::read_dir(fixture.clients()).unwrap().count() > 0 {
        assert!(Moment::now() < until, "the client's files are still there");
        std::thread::sleep(Duration::from_millis(5));
    }
    drop(copy);
}

/// Another client sees this one as dead and removes its files before its queued acquire request runs.
#[tokio::test]
async fn an_acquire_that_is_queued_when_the_client_ends_is_not_sent() {
    let fixture = Fixture::new();
    let engine = Arc::new(fixture.open().await);
    let folder = engine.shared.me.folder.clone();
    let shared = engine.shared.clone();
    let slow = fixture.after("BEGIN IMMEDIATE");
    let claiming = engine.clone();
    let request = fixture.acquire();
    let asked = tokio::spawn(async move { claiming.acquire(&request).await });
    tokio::time::sleep(Duration::from_millis(20)).await;
    asked.abort();
    assert!(asked.await.unwrap_err().is_cancelled());
    drop(engine);
    let dead = folder.dead();
    assert_eq!(dead.len(), 1);
    dead.into_iter().for_each(|client| folder.remove(client));
    slow.execute_batch("ROLLBACK").unwrap();
    while Arc::strong_count(&shared) > 1 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let holds: i64 = slow.query_row("SELECT count(*) FROM holds", [], |row| row.get(0)).unwrap();
    assert_eq!(holds, 0, "no client could tell that the holder is dead");
}

#[tokio::test(start_paused = true)]
async fn a_pipe_that_was_made_before_something_failed_is_taken_again() {
    let fixture = Fixture::without_time_limits();
    let engine = fixture.open().await;
    drop(engine.shared.me.folder.create_pipe(engine.shared.me.id).unwrap());
    let held = fixture.acquire();
    let waits = fixture.acquire().with_join(true);
    granted(&engine, &held).await;
    assert!(is_busy(&engine, &waits).await);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_is_being_made_is_not_taken_for_dead() {
    let fixture = Fixture::without_time_limits();
    let engine = fixture.open().await;
    let folder = engine.shared.me.folder.clone();
    let stop = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let sweeper = folder.clone();
    let stopped = stop.clone();
    let sweeping = std::thread::spawn(move || {
        while !stopped.load(Ordering::SeqCst) {
            sweeper.dead().into_iter().for_each(|client| sweeper.remove(client));
        }
    });
    for _ in 0..2_000 {
        let (id, file) = folder.register(&fixture.background).unwrap();
        assert!(!folder.is_dead(id));
        assert!(folder.dead().iter().all(|dead| *dead != id));
        drop(file);
    }
    stop.store(true, Ordering::SeqCst);
    sweeping.join().unwrap();
    let owner = Owner::from_id(1);
    granted(&engine, &AcquireRequest { owner, ..fixture.acquire() }).await;
    folder.dead().into_iter().for_each(|client| folder.remove(client));
    assert_eq!(std::fs::read_dir(fixture.clients()).unwrap().count(), 1);
}

#[test]
fn a_caller_whose_runtime_has_no_timer_is_answered() {
    let background = Background::threads().unwrap();
    let folder = tempfile::Builder::new().prefix("tenure-sqlite-").tempdir().unwrap();
    let bare = tokio::runtime::Builder::new_current_thread().build().unwrap();
    bare.block_on(async {
        let engine = Arc::new(Sqlite::at(folder.path().join("locks.sqlite"), &background).await.unwrap());
        let tenure = Tenure::with_background(engine, background.clone());
        assert!(tenure.inspect("a/key").await.unwrap().holders.is_empty());
        assert!(tenure.list_held("", 10).await.unwrap().keys.is_empty());
    });
}
