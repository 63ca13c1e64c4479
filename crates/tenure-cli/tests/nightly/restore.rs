//! Restores of real dumps while clients are running. From one TTL after the restore, every key has one holder at most.

use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use tenure::{Lease, Tenure};
use tenure_lab::patience::HANG;
use tenure_lab::server::{MariadbOptions, MariadbServer, PostgresOptions, PostgresServer};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::examined::{assert_levels, examined};
use crate::support::{Launch, init};

const TTL: Duration = Duration::from_secs(3);
const CLIENTS: usize = 4;
const KEYS: usize = 6;
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// The holders of one key.
#[derive(Default)]
struct Contest {
    leases: Mutex<Vec<Arc<Lease>>>,
}

impl Contest {
    fn holders(&self) -> usize {
        self.leases.lock().unwrap().iter().filter(|lease| lease.is_held()).count()
    }

    /// Acquires the key repeatedly, whatever fails, and holds it for `duration` or until it is lost.
    async fn contend(self: Arc<Self>, client: Tenure, key: String, duration: Duration) {
        loop {
            if let Ok(lease) = client.mutex(&key).acquire().await.map(Arc::new) {
                self.leases.lock().unwrap().push(lease.clone());
                let _ = timeout(duration, lease.lost()).await;
                self.leases.lock().unwrap().retain(|other| !Arc::ptr_eq(other, &lease));
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Clients that contend for the same keys. Half of the keys change hands often, and the others have a lasting leader.
struct Fleet {
    clients: Vec<Tenure>,
    contests: Vec<Arc<Contest>>,
    rounds: AtomicUsize,
    _tasks: JoinSet<()>,
}

impl Fleet {
    async fn start(url: &str) -> Fleet {
        let url = format!("{url}&ttl={}s", TTL.as_secs());
        let clients = join_all((0..CLIENTS).map(async |_| tenure::connect(&url).await.unwrap())).await;
        let contests: Vec<Arc<Contest>> = (0..KEYS).map(|_| Arc::default()).collect();
        let mut tasks = JoinSet::new();
        for (number, contest) in contests.iter().enumerate() {
            let duration =
                if number % 2 == 0 { Duration::from_millis(30) } else { Duration::from_secs(3600) };
            for client in &clients {
                tasks.spawn(contest.clone().contend(client.clone(), format!("key/{number}"), duration));
            }
        }
        let fleet = Fleet { clients, contests, rounds: AtomicUsize::new(0), _tasks: tasks };
        fleet.until_all_are_held().await;
        fleet
    }

    async fn until_all_are_held(&self) {
        for contest in &self.contests {
            let held = async {
                while contest.holders() == 0 {
                    sleep(RETRY_DELAY).await;
                }
            };
            timeout(HANG, held).await.expect("the key is granted");
        }
    }

    /// Waits for one TTL, and then checks the contested keys for another, and new keys too.
    async fn judge(&self) {
        sleep(TTL).await;
        let watching = async {
            loop {
                for (number, contest) in self.contests.iter().enumerate() {
                    assert!(contest.holders() <= 1, "key/{number} has several holders");
                }
                sleep(RETRY_DELAY).await;
            }
        };
        let _ = timeout(TTL, watching).await;
        self.until_all_are_held().await;
        let round = self.rounds.fetch_add(1, SeqCst);
        for number in 0..60 {
            let key = format!("new/{round}/{number}");
            let tries =
                join_all(self.clients.iter().map(async |client| client.mutex(&key).try_acquire().await))
                    .await;
            assert!(
                tries.iter().filter(|tried| matches!(tried, Ok(Some(_)))).count() <= 1,
                "{key}: {tries:?}"
            );
        }
    }
}

fn run(command: &mut Command) {
    tokio::task::block_in_place(|| command.exits(0));
}

/// Restores a dump repeatedly with `restore`, which gets a function that runs `pg_restore` with further arguments.
async fn restore_postgres(hold: &str, restore: impl AsyncFn(&PostgresServer, &dyn Fn(&[&str]))) {
    let server = PostgresServer::start(PostgresOptions::default()).unwrap();
    init(&server.url());
    let url = format!("{}?{hold}", server.url());
    let fleet = Fleet::start(&url).await;
    let folder = tempfile::tempdir().unwrap();
    let dump = folder.path().join("dump");
    let program = |name: &str| {
        let folder = std::env::var_os("TENURE_POSTGRES_BIN").unwrap_or_default();
        let mut command = Command::new(Path::new(&folder).join(name));
        command.args(["--dbname", &server.url()]);
        command
    };
    for _ in 0..2 {
        run(program("pg_dump").args(["--format=custom", "--no-sync", "--file"]).arg(&dump));
        restore(&server, &|arguments: &[&str]| run(program("pg_restore").args(arguments).arg(&dump))).await;
        fleet.judge().await;
    }
    drop(fleet);
    assert_levels(&examined(&[&format!("{url}&timeout=60s")]).0, &[("keys", "ok")]);
}

async fn restore_by_sections(server: &PostgresServer, pg_restore: &dyn Fn(&[&str])) {
    // A client's transaction can deadlock with a statement that locks several tables.
    while server.try_sql("drop schema tenure cascade").is_err() {}
    for section in ["pre-data", "data"] {
        pg_restore(&["--section", section]);
        // The clients lose their leases, and try to acquire the keys again.
        sleep(TTL).await;
        assert!(tenure::init(server.url()).await.unwrap_err().is_schema_missing());
    }
    pg_restore(&["--section", "post-data"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgres_locks_exclude_after_a_clean_restore() {
    for hold in ["hold=rows", "hold=session"] {
        restore_postgres(hold, async |_, pg_restore| pg_restore(&["--clean"])).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgres_locks_exclude_after_a_restore_by_sections() {
    for hold in ["hold=rows", "hold=session"] {
        restore_postgres(hold, restore_by_sections).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mariadb_locks_exclude_after_a_restore() {
    let server = MariadbServer::start(MariadbOptions::default()).unwrap();
    init(&server.url());
    let url = format!("{}?timeout=2s", server.url());
    let fleet = Fleet::start(&url).await;
    let folder = tempfile::tempdir().unwrap();
    let dump = folder.path().join("dump.sql");
    let program = |name: &str| {
        let mut command = Command::new(name);
        command.args(["--no-defaults", "--user=root", "--socket"]).arg(server.folder().join("socket"));
        command.arg(server.database());
        command
    };
    for _ in 0..4 {
        run(program("mariadb-dump").args(["--routines", "--single-transaction", "--result-file"]).arg(&dump));
        // A client can insert a row between the creation of its table and the load, which then fails for that table.
        let mut load = program("mariadb");
        load.arg("--force").stdin(File::open(&dump).unwrap());
        assert!(tokio::task::block_in_place(|| load.status()).unwrap().success());
        fleet.judge().await;
    }
    drop(fleet);
    assert_levels(&examined(&[&format!("{}?timeout=60s", server.url())]).0, &[("keys", "ok")]);
}
