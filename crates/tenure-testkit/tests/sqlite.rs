//! The SQLite engine with killed processes, copied file descriptors, namespaces and a full disk.

use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;
use tenure::engine::sqlite::{Sqlite, url_of};
use tenure::engine::{AcquireRequest, Answer, Engine, Mode, Owner};
use tenure::{Background, ErrorKind, Key, Lease, Lock, Tenure};
use tenure_lab::patience::{HANG, until};
use tenure_lab::server::{Process, can_run};
use tenure_testkit::harness::{Harness as _, SqliteHarness};

const KEY: &str = "a/key";
const LONG: Duration = Duration::from_secs(3600);

fn folder() -> TempDir {
    tempfile::Builder::new().prefix("tenure-hold-").tempdir().unwrap()
}

/// A worker, perhaps under a wrapper command.
fn worker(around: &[&str], task: &str, url: &str, folder: &Path) -> Process {
    let words = [around, &[env!("CARGO_BIN_EXE_tenure-worker"), task, url, KEY]].concat();
    let mut command = Command::new(words[0]);
    command.args(&words[1..]).arg(folder).arg(LONG.as_millis().to_string());
    Process::start(command, &folder.join("log"), None).unwrap()
}

fn log(folder: &Path) -> String {
    std::fs::read_to_string(folder.join("log")).unwrap_or_default()
}

async fn held(folder: &Path) {
    let marker = folder.join("held");
    let there = async || {
        assert!(!log(folder).contains("Error"), "{}", log(folder));
        marker.exists()
    };
    until("the worker's hold", HANG, there).await;
}

async fn until_one_waits(tenure: &Tenure) {
    let key = Key::new(KEY).unwrap();
    until("the waiter", HANG, async || tenure.engine().inspect(&key).await.unwrap().waiters.len() == 1).await;
}

/// Waits for the lock, and gets it once `free` has run. `tenure` sees that it waits.
async fn acquire_after(tenure: &Tenure, lock: Lock, free: impl AsyncFnOnce()) -> Lease {
    let waiting = tokio::spawn(async move { lock.acquire().await.unwrap() });
    until_one_waits(tenure).await;
    let begun = Instant::now();
    free().await;
    let next = tokio::time::timeout(HANG, waiting).await.expect("the lock is granted").unwrap();
    println!("followed after {:?}", begun.elapsed());
    next
}

/// Returns whether this machine allows namespaces. If not, the test is skipped, unless all tests are required.
fn namespaces() -> bool {
    let tried =
        Command::new("unshare").args(["-rm", "--pid", "--fork", "true"]).stderr(Stdio::null()).status();
    let works = tried.is_ok_and(|status| status.success());
    can_run((!works).then(|| "namespaces cannot be made here (unshare)".to_owned()))
}

/// After SIGKILL, both a waiter and a later caller get the lock immediately. The dead holder leaves no file.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lock_of_a_killed_holder_is_free_immediately() {
    for waits in [true, false] {
        let file = SqliteHarness::default();
        let marks = folder();
        let holder = worker(&[], "hold", &file.url(), marks.path());
        held(marks.path()).await;
        let tenure = file.tenure().await;
        let lock = tenure.mutex(KEY).ttl(LONG);
        assert!(lock.try_acquire().await.unwrap().is_none(), "it is held");
        let next = match waits {
            true => acquire_after(&tenure, lock.clone(), async || drop(holder)).await,
            false => {
                drop(holder);
                lock.try_acquire().await.unwrap().expect("it is free")
            }
        };
        let before: u64 = std::fs::read_to_string(marks.path().join("held")).unwrap().parse().unwrap();
        assert!(next.token().get() > before, "{} after {before}", next.token());
        let _ = next.release().await.unwrap();
        drop(lock);
        tenure.close().await.unwrap();
        until("nothing but the locks is left", HANG, async || file.files() == ["locks.sqlite"]).await;
    }
}

/// A copy of the liveness descriptor in another process keeps the locks of a client that has exited, until it is
/// closed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copied_liveness_descriptor_keeps_the_lock() {
    let file = SqliteHarness::default();
    let background = Background::threads().unwrap();
    let engine = Sqlite::at(file.path(), &background).await.unwrap();
    let key = Key::new(KEY).unwrap();
    let owner = Owner::from_id(7);
    let request = AcquireRequest::new(key, owner, Mode::Exclusive, LONG);
    assert!(matches!(engine.acquire(&request).await, Ok(Answer::Granted(_))));
    let copy = engine.liveness().as_fd().try_clone_to_owned().unwrap();
    let mut child = Command::new("sleep").arg("600").stdin(Stdio::from(copy)).spawn().unwrap();
    drop(engine);
    let tenure = file.tenure().await;
    let lock = tenure.mutex(KEY).ttl(LONG);
    for _ in 0..5 {
        assert!(lock.try_acquire().await.unwrap().is_none(), "the copy lives");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let end_the_copy = async move || {
        child.kill().unwrap();
        child.wait().unwrap();
    };
    let next = acquire_after(&tenure, lock, end_the_copy).await;
    let _ = next.release().await.unwrap();
    tenure.close().await.unwrap();
    until("nothing but the locks is left", HANG, async || file.files() == ["locks.sqlite"]).await;
}

/// Two pid namespaces that share a folder exclude each other, and see each other's deaths.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pid_namespaces_share_a_folder() {
    if !namespaces() {
        return;
    }
    let apart = ["unshare", "-r", "--pid", "--fork", "--kill-child"];
    let file = SqliteHarness::default();
    let one = folder();
    let two = folder();
    let first = worker(&apart, "hold", &file.url(), one.path());
    held(one.path()).await;
    let _second = worker(&apart, "hold", &file.url(), two.path());
    let tenure = file.tenure().await;
    let key = Key::new(KEY).unwrap();
    until_one_waits(&tenure).await;
    assert!(!two.path().join("held").exists(), "both are in");
    let host = tenure.engine().inspect(&key).await.unwrap().holders[0].host.clone().unwrap();
    assert!(host.starts_with("1@"), "not in a namespace of its own: {host}");
    drop(first);
    until("the other's hold", HANG, async || two.path().join("held").exists()).await;
}

async fn ended(process: &mut Process) -> bool {
    let mut status = None;
    until("the worker's end", HANG, async || {
        status = process.ended().unwrap();
        status.is_some()
    })
    .await;
    status.unwrap().success()
}

/// On a full disk, requests fail with the reason, and a holder keeps its lock. They succeed again once there is space.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_is_reported() {
    if !namespaces() {
        return;
    }
    // The worker writes its filler into the folder it is given: that is the small disk.
    let disk = folder();
    let marks = folder();
    let url = url_of(&disk.path().join("locks.sqlite"));
    let script = format!("mount -t tmpfs -o size=1m tenure \"{}\" && exec \"$@\"", disk.path().display());
    let mut command = Command::new("unshare");
    command.args(["-rm", "sh", "-c", &script, "sh", env!("CARGO_BIN_EXE_tenure-worker"), "full"]);
    command.arg(url).arg(KEY).arg(disk.path()).arg("1500");
    let mut process = Process::start(command, &marks.path().join("log"), None).unwrap();
    let success = ended(&mut process).await;
    let log = log(marks.path());
    println!("{log}");
    assert!(success, "{log}");
    assert!(log.contains("refused: Unavailable") && log.contains("full") && log.contains("again"), "{log}");
}

/// A read-only disk is reported at connect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_only_disk_is_reported() {
    if !namespaces() {
        return;
    }
    let disk = folder();
    let marks = folder();
    let url = url_of(&disk.path().join("locks.sqlite"));
    // One disk is empty, and the other already has a database.
    let used = r#""$@" & until [ -e "$5/held" ]; do sleep 0.05; done; kill -9 $!; wait;"#;
    for before in ["", used] {
        let mount = "mount -t tmpfs -o size=1m tenure \"$0\"";
        // By default `mount` repeats the owner of the disk, whose id is not valid in an ordinary user's namespace.
        let remount = "mount --options-mode ignore -o remount,ro";
        let script = format!("{mount} && {before} {remount} \"$0\" && exec \"$@\"");
        let around = ["unshare", "-rm", "sh", "-c", &script, disk.path().to_str().unwrap()];
        let mut process = worker(&around, "hold", &url, marks.path());
        assert!(!ended(&mut process).await, "it worked on a disk that cannot be written");
        let log = log(marks.path());
        assert!(log.contains("Denied") && log.contains("write access"), "{log}");
        std::fs::write(marks.path().join("log"), "").unwrap();
    }
}

/// The paths are a folder, a missing folder, a file of another kind, and databases of another program and a newer
/// version.
#[tokio::test]
async fn a_path_that_is_not_a_tenure_database_is_rejected_and_left_alone() {
    let folder = folder();
    let path_of = |name: &str| folder.path().join(name);
    let text = "important, and no database at all, for it is longer than a head ".repeat(20);
    std::fs::write(path_of("text"), text).unwrap();
    std::fs::create_dir(path_of("folder")).unwrap();
    let made = rusqlite::Connection::open(path_of("other")).unwrap();
    made.execute_batch("CREATE TABLE people (name TEXT); INSERT INTO people VALUES ('Ada')").unwrap();
    drop(made);
    connect(&path_of("ours")).await.unwrap().close().await.unwrap();
    // The tables reach the file when the client's thread closes it, and a client waits only briefly for that.
    until("the log is merged into the file", HANG, async || !path_of("ours-wal").exists()).await;
    std::fs::copy(path_of("ours"), path_of("newer")).unwrap();
    rusqlite::Connection::open(path_of("newer")).unwrap().pragma_update(None, "user_version", 2).unwrap();
    std::fs::copy(path_of("ours"), path_of("twice")).unwrap();
    std::fs::hard_link(path_of("twice"), path_of("again")).unwrap();
    for (name, kind, part) in [
        ("text", ErrorKind::Invalid, "not a SQLite database"),
        ("folder", ErrorKind::Invalid, "is a directory"),
        ("missing/locks", ErrorKind::Invalid, "cannot access the directory"),
        ("other", ErrorKind::Invalid, "another program"),
        ("newer", ErrorKind::Unsupported, "version 2"),
        ("twice", ErrorKind::Unsupported, "hard links"),
    ] {
        let before = std::fs::read(path_of(name)).ok();
        let error = connect(&path_of(name)).await.expect_err(name);
        assert_eq!(error.kind(), kind, "{name}: {error}");
        let text = error.to_string();
        assert!(text.starts_with("connect on sqlite: ") && text.contains(part), "{name}: {text}");
        assert!(!error.may_have_taken_effect(), "{name}: {text}");
        assert_eq!(std::fs::read(path_of(name)).ok(), before, "{name} was changed");
    }
}

async fn connect(path: &Path) -> tenure::Result<Tenure> {
    tenure::connect(url_of(path)).await
}

/// Names that lead to one file are one store.
#[tokio::test]
async fn symbolic_links_lead_to_the_same_store() {
    let folder = folder();
    let real = folder.path().join("real");
    let link = folder.path().join("link");
    // That holds even before the file exists.
    std::os::unix::fs::symlink("real", &link).unwrap();
    let one = connect(&link).await.unwrap();
    let two = connect(&real).await.unwrap();
    let lease = one.mutex(KEY).ttl(LONG).acquire().await.unwrap();
    assert!(two.mutex(KEY).ttl(LONG).try_acquire().await.unwrap().is_none());
    let next =
        acquire_after(&one, two.mutex(KEY).ttl(LONG), async || _ = lease.release().await.unwrap()).await;
    let _ = next.release().await.unwrap();
}
