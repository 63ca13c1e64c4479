//! A server whose disk is full.

use super::*;

/// A small disk, which is gone when this is dropped.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    fn mount() -> Option<SmallDisk> {
        let folder = tempfile::Builder::new().prefix("tenure-disk-").tempdir().ok()?;
        let disk = SmallDisk(folder);
        let mounted = run("mount", &["-t", "tmpfs", "-o", "size=1m,mode=777", "tenure"], disk.0.path());
        mounted.then_some(disk)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        run("umount", &["-l"], self.0.path());
    }
}

fn run(program: &str, arguments: &[&str], path: &Path) -> bool {
    let status = Command::new(program).args(arguments).arg(path).stderr(std::process::Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}

/// An ordinary user may mount a disk only in a namespace of its own, so this runs the current test again in one, and
/// asserts that it passes there. Returns `false` if this process may mount a disk itself.
fn passed_in_a_mount_namespace() -> bool {
    const IS_INSIDE: &str = "TENURE_TEST_MOUNT_NAMESPACE";
    if rustix::process::geteuid().is_root() || std::env::var_os(IS_INSIDE).is_some() {
        return false;
    }
    let thread = std::thread::current();
    let mut command = Command::new("unshare");
    command.args(["--mount", "--map-current-user", "--keep-caps"]).arg(std::env::current_exe().unwrap());
    let output = command.args(["--exact", thread.name().unwrap()]).env(IS_INSIDE, "1").output().unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("ok. 1 passed"), "{report}{}", String::from_utf8_lossy(&output.stderr));
    true
}

/// Puts a table on a small disk.
fn put_on_a_small_disk(server: &PostgresServer, table: &str) -> SmallDisk {
    let disk = SmallDisk::mount().expect("a tmpfs cannot be mounted here");
    server.spoil();
    let folder = disk.0.path().join("space");
    std::fs::create_dir(&folder).unwrap();
    assert!(run("chown", &["--reference", server.folder().to_str().unwrap()], &folder));
    run("chmod", &["755"], disk.0.path());
    server.sql(&format!("create tablespace small location '{}'", folder.display()));
    server.sql(&format!("alter table {table} set tablespace small"));
    disk
}

/// Acquires keys until an error reports a full disk. Returns the leases and the rejected key.
async fn fill(tenure: &Tenure) -> (Vec<Lease>, String) {
    let mut leases = Vec::new();
    let begun = Instant::now();
    // The value must not be compressible.
    let value: Vec<u8> =
        (0..1900u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 13).to_le_bytes()[0]).collect();
    loop {
        let name = format!("full/{}", leases.len());
        match tenure.mutex(&name).ttl(LONG).value(&value).try_acquire().await {
            Ok(lease) => leases.push(lease.expect("it is free")),
            Err(error) => {
                assert_refused(&error, ErrorKind::Unavailable, "disk is full");
                return (leases, name);
            }
        }
        assert!(begun.elapsed() < Duration::from_secs(20), "the disk does not fill");
    }
}

/// The error names the disk. No lock is held without its row, existing locks stay held, and acquires succeed again once
/// there is space.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_locks_survive_a_full_disk() {
    if passed_in_a_mount_namespace() {
        return;
    }
    let Some(server) = server(PostgresOptions::default()) else { return };
    let disk = put_on_a_small_disk(&server, "tenure.session_holds");
    let tenure = Hold::Session.connect(&server).await;
    let held = tenure.mutex("held").ttl(Duration::from_secs(3)).acquire().await.unwrap();
    let (leases, refused) = fill(&tenure).await;
    let locks = "select count(*) from pg_locks where locktype = 'advisory' and objsubid = 1";
    let wanted = (leases.len() + 1).to_string();
    assert_eq!(server.value(locks), Some(wanted), "a lock was left that no client holds");
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert!(held.is_held(), "the answer of its session proves a hold, written down or not");
    release_all(leases).await;
    assert!(run("mount", &["-o", "remount,size=64m"], disk.0.path()));
    in_time(take_a_turn(tenure.mutex(refused).ttl(LONG))).await;
    drop((held, tenure));
    server.kill();
}

/// Lease rows behave in the same way, although the row is the lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_rows_survive_a_full_disk() {
    if passed_in_a_mount_namespace() {
        return;
    }
    let Some(server) = server(PostgresOptions::default()) else { return };
    let disk = put_on_a_small_disk(&server, "tenure.keys");
    let tenure = Hold::Rows.connect(&server).await;
    let (leases, refused) = fill(&tenure).await;
    let rows = "select count(*) from tenure.keys where owner is not null";
    assert_eq!(server.value(rows), Some(leases.len().to_string()), "another owner holds a key");
    assert!(run("mount", &["-o", "remount,size=64m"], disk.0.path()));
    in_time(take_a_turn(tenure.mutex(refused).ttl(LONG))).await;
    for lease in leases {
        assert!(lease.is_held(), "{}", lease.key());
        let _ = lease.release().await.unwrap();
    }
    drop(tenure);
    server.kill();
}
