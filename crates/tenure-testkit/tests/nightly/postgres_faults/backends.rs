//! Terminated backends, isolation levels, and what a waiter can delay.

use super::*;

with_each_hold! {
    a_waiter_survives_terminated_backends,
    the_default_isolation_level_has_no_effect,
    a_waiter_delays_no_index_build
}

/// The backend that has a key's lock.
fn backend_of(server: &PostgresServer, key: &str) -> i64 {
    let sql = format!("select pid from tenure.session_holds where key = '{key}'");
    server.value(&sql).expect("it is held").parse().unwrap()
}

async fn sixteen_leases(tenure: &Tenure, ttl: Duration) -> Vec<Lease> {
    let mut leases = Vec::new();
    for number in 0..16 {
        leases.push(tenure.mutex(format!("many/{number}")).ttl(ttl).acquire().await.unwrap());
    }
    leases
}

/// Terminating a backend immediately notifies the holders that use it, and no others. The waiter soon gets the key,
/// with a greater token.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn terminating_a_backend_ends_its_session_locks() {
    let Some(server) = server(PostgresOptions::default()) else { return };
    let tenure = Hold::Session.connect(&server).await;
    let other = Hold::Session.connect(&server).await;
    let leases = sixteen_leases(&tenure, LONG).await;
    let victim = backend_of(&server, "many/0");
    let waiting = acquiring(other.mutex("many/0").ttl(LONG));
    settle().await;
    let lost: Vec<bool> =
        leases.iter().map(|lease| backend_of(&server, lease.key().as_str()) == victim).collect();
    assert!(lost.contains(&true) && lost.contains(&false), "{lost:?}");
    let begun = Instant::now();
    server.sql(&format!("select pg_terminate_backend({victim})"));
    for (lease, _) in leases.iter().zip(&lost).filter(|(_, lost)| **lost) {
        assert_eq!(lost_in_time(lease, SOON).await, LossCause::Taken);
        assert!(begun.elapsed() < Duration::from_millis(250), "told after {:?}", begun.elapsed());
        assert!(!lease.is_held());
    }
    let next = in_time(waiting).await.unwrap();
    assert!(begun.elapsed() < Duration::from_millis(500), "free after {:?}", begun.elapsed());
    assert!(next.token() > leases[0].token());
    settle().await;
    for (lease, lost) in leases.iter().zip(lost) {
        assert_eq!(lease.is_held(), !lost, "{}", lease.key());
    }
    release_all(leases).await;
    // The client continues on a new session.
    for number in 1..16 {
        in_time(take_a_turn(tenure.mutex(format!("many/{number}")).ttl(LONG))).await;
    }
}

/// The rows remain, and new backends renew them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_rows_survive_terminated_backends() {
    let Some(server) = server(PostgresOptions::default()) else { return };
    let tenure = Hold::Rows.connect(&server).await;
    let leases = sixteen_leases(&tenure, Duration::from_secs(3)).await;
    for _ in 0..8 {
        server
            .sql("select pg_terminate_backend(pid) from pg_stat_activity where application_name = 'tenure'");
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert!(leases.iter().all(Lease::is_held), "lost with a connection");
    }
    for lease in leases {
        assert_eq!(lease.release().await.unwrap(), Released::Released);
    }
}

/// Terminating a waiter's backends, including its listener, costs it at most its position. It still gets the lock soon.
async fn a_waiter_survives_terminated_backends(hold: Hold) {
    let Some(server) = server(PostgresOptions::default()) else { return };
    let holder = hold.connect(&server).await;
    let pids = || {
        let sql = "select pid from pg_stat_activity where application_name = 'tenure'";
        server.sql(sql).into_iter().flatten().flatten().collect::<Vec<_>>()
    };
    let lease = holder.mutex("waited").ttl(LONG).acquire().await.unwrap();
    let before = pids();
    let waiter = hold.connect(&server).await;
    let waiting = acquiring(waiter.mutex("waited").ttl(LONG));
    settle().await;
    for _ in 0..3 {
        for pid in pids().into_iter().filter(|pid| !before.contains(pid)) {
            server.sql(&format!("select pg_terminate_backend({pid})"));
        }
        tokio::time::sleep(Duration::from_millis(400)).await;
        assert!(lease.is_held() && !waiting.is_finished());
    }
    release_all([pass_on(lease, in_time(waiting)).await]).await;
}

/// The default isolation level of the database or the user has no effect.
async fn the_default_isolation_level_has_no_effect(hold: Hold) {
    let Some(server) = server(PostgresOptions::default()) else { return };
    for level in ["serializable", "repeatable read"] {
        let database = server.database();
        server.sql(&format!("alter database {database} set default_transaction_isolation = '{level}'"));
        let mut tasks = tokio::task::JoinSet::new();
        for _ in 0..4 {
            let tenure = hold.connect(&server).await;
            tasks.spawn(async move {
                let mut last = None;
                for _ in 0..25 {
                    let lease = in_time(tenure.mutex("isolated").ttl(LONG).acquire()).await.unwrap();
                    grows(&mut last, &lease);
                    let _ = lease.release().await.unwrap();
                }
            });
        }
        tasks.join_all().await;
        // Other tests share the server's log, and those of the fences cause this error on purpose.
        let log = server.log();
        let mut failed = log.split("could not serialize").skip(1).filter_map(|after| after.lines().nth(1));
        assert!(failed.all(|statement| statement.contains("\"marks\"")), "{log}");
    }
}

/// A waiter has no snapshot that `CREATE INDEX CONCURRENTLY` would wait for.
async fn a_waiter_delays_no_index_build(hold: Hold) {
    let Some(server) = server(PostgresOptions::default()) else { return };
    let one = hold.connect(&server).await;
    let other = hold.connect(&server).await;
    let lease = one.mutex("index").ttl(LONG).acquire().await.unwrap();
    let waiting = acquiring(other.mutex("index").ttl(LONG));
    settle().await;
    server.sql("create table public.things (n integer); insert into public.things values (1)");
    let begun = Instant::now();
    server.sql("create index concurrently things_n on public.things (n)");
    assert!(begun.elapsed() < Duration::from_secs(1), "{:?}", begun.elapsed());
    let idle = "select count(*) from pg_stat_activity where application_name = 'tenure' and backend_xmin is not null";
    // A poll or a renewal has a snapshot for a moment.
    until("no client keeps a snapshot", HANG, async || server.value(idle).as_deref() == Some("0")).await;
    assert!(lease.is_held() && !waiting.is_finished());
    let _lease = pass_on(lease, in_time(waiting)).await;
}

/// The server ends the session of a paused client a few seconds after its longest TTL. When the client resumes, it
/// learns that the lease is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_session_of_a_paused_client_is_terminated() {
    let Some(server) = server(PostgresOptions::default()) else { return };
    let folder = tempfile::Builder::new().prefix("tenure-still-").tempdir().unwrap();
    let url = Hold::Session.url(&server);
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_tenure-worker"));
    command.args(["watch", &url, "still"]).arg(folder.path()).arg("1000");
    let mut worker = Process::start(command, &folder.path().join("log"), None).unwrap();
    until("it holds", HANG, async || folder.path().join("held").exists()).await;
    let first: u64 = std::fs::read_to_string(folder.path().join("held")).unwrap().parse().unwrap();
    worker.pause().unwrap();
    let begun = Instant::now();
    let tenure = Hold::Session.connect(&server).await;
    let lease = in_time(tenure.mutex("still").ttl(LONG).acquire()).await.unwrap();
    assert!(begun.elapsed() > Duration::from_secs(1), "while it was valid: {:?}", begun.elapsed());
    assert!(lease.token().get() > first);
    worker.resume().unwrap();
    until("it ends", HANG, async || worker.ended().unwrap().is_some()).await;
    let status = worker.ended().unwrap().expect("it ended");
    let log = std::fs::read_to_string(folder.path().join("log")).unwrap();
    assert!(!status.success() && log.contains("told too late"), "{log}");
    assert!(lease.is_held());
    let _ = lease.release().await.unwrap();
}
