//! The PostgreSQL test servers, and the engine's behavior with particular deployments.

mod commits;
mod crashes;
mod demotion;
mod sessions;

use std::process::Command;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use sqlx::Connection as _;
use sqlx::postgres::{PgConnectOptions, PgConnection, PgSslMode};
use tenure::engine::{AcquireRequest, Answer, Mode, Owner, RenewRequest, Renewed};
use tenure::{ErrorKind, Key, Tenure};
use tenure_lab::patience::{HANG, check_bound, until};
use tenure_lab::proxy::{Direction, Opaque, Proxy, Verdict};
use tenure_lab::server::{Data, PgBouncer, PostgresOptions, PostgresServer};

use crate::support::{connect, take_a_turn, wait_for};

fn server() -> PostgresServer {
    PostgresServer::start(PostgresOptions::default()).unwrap()
}

async fn with_schema() -> PostgresServer {
    let server = server();
    tenure::init(server.url()).await.unwrap();
    server
}

fn filled() -> PostgresServer {
    let server = server();
    server.sql("create table a (b int); insert into a values (1)");
    server
}

fn count(server: &PostgresServer) -> Option<String> {
    server.value("select count(*) from a")
}

#[test]
fn a_reused_server_is_empty() {
    let one = filled();
    let address = one.address();
    let database = one.database().to_owned();
    let other = server();
    assert_ne!(other.address(), address, "a server belongs to one test at a time");
    drop((one, other));
    let again: Vec<_> = (0..2).map(|_| server()).collect();
    for server in &again {
        assert_eq!(server.sql("select 1 from pg_tables where tablename = 'a'"), Vec::<Vec<_>>::new());
        let there = format!("select 1 from pg_database where datname = '{database}'");
        assert_eq!(server.value(&there), None);
    }
}

#[test]
fn restart_keeps_or_drops_the_data() {
    let server = filled();
    for _ in 0..2 {
        server.restart(Data::Kept).unwrap();
        assert_eq!(count(&server).as_deref(), Some("1"));
    }
    server.kill();
    assert!(server.try_sql("select 1").is_err());
    server.restart(Data::Dropped).unwrap();
    assert!(server.try_sql("select * from a").is_err());
}

#[tokio::test]
async fn a_paused_server_and_its_backends_do_not_reply() {
    let server = filled();
    let mut connection = PgConnection::connect(&server.url()).await.unwrap();
    server.pause().unwrap();
    let asked = tokio::time::timeout(Duration::from_millis(300), connection.ping()).await;
    assert!(asked.is_err(), "a backend went on");
    let connecting = PgConnection::connect(&server.url());
    assert!(tokio::time::timeout(Duration::from_millis(300), connecting).await.is_err());
    server.resume().unwrap();
    assert_eq!(count(&server).as_deref(), Some("1"));
}

#[tokio::test]
async fn passwords_and_tls_are_required() {
    let password = Some("open:sesame/%'".to_owned());
    let options = PostgresOptions { tls: true, password, ..PostgresOptions::default() };
    let server = PostgresServer::start(options).unwrap();
    let url: PgConnectOptions = server.url().parse().unwrap();
    let verified = url.clone().ssl_mode(PgSslMode::VerifyFull).ssl_root_cert(server.certificate());
    let mut connection = PgConnection::connect_with(&verified).await.unwrap();
    let user: String =
        sqlx::query_scalar("select current_user::text").fetch_one(&mut connection).await.unwrap();
    assert_eq!(user, "app");
    assert!(PgConnection::connect_with(&verified.clone().password("wrong")).await.is_err());
    assert!(PgConnection::connect_with(&url.ssl_mode(PgSslMode::Disable)).await.is_err());
    server.restart(Data::Dropped).unwrap();
    PgConnection::connect_with(&verified).await.unwrap();
}

#[test]
fn a_server_can_have_its_own_clock() {
    assert_eq!(PostgresServer::clock_missing(), None);
    let options = PostgresOptions { own_clock: true, ..PostgresOptions::default() };
    let server = PostgresServer::start(options).unwrap();
    let hours = || {
        let ahead = server.value("select extract(epoch from clock_timestamp())::bigint").unwrap();
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
        (ahead.parse::<i64>().unwrap() - i64::try_from(now.as_secs()).unwrap() + 1800).div_euclid(3600)
    };
    assert_eq!(hours(), 0);
    server.step_clock(7200).unwrap();
    assert_eq!(hours(), 2);
    server.step_clock(-3600).unwrap();
    assert_eq!(hours(), -1);
}

#[test]
fn a_standby_follows_is_detached_and_promoted() {
    let primary = filled();
    let standby = primary.standby().unwrap();
    primary.sql("insert into a values (2)");
    standby.catch_up(&primary).unwrap();
    assert_eq!(count(&standby).as_deref(), Some("2"));
    assert!(standby.try_sql("insert into a values (3)").unwrap_err().to_string().contains("read-only"));
    standby.detach().unwrap();
    primary.sql("insert into a values (3)");
    primary.kill();
    standby.promote().unwrap();
    standby.sql("insert into a values (4)");
    assert_eq!(count(&standby).as_deref(), Some("3"));
}

#[tokio::test]
async fn a_pooler_shares_connections_and_closes_old_ones() {
    let server = server();
    let pooler = PgBouncer::start(&server, Duration::from_secs(1)).unwrap();
    let mut connections = Vec::new();
    let options: PgConnectOptions = server.url_at(pooler.address()).parse().unwrap();
    let options = options.extra_float_digits(None);
    for _ in 0..3 {
        connections.push(PgConnection::connect_with(&options).await.unwrap());
    }
    let mut backends = std::collections::BTreeSet::new();
    let begun = Instant::now();
    while begun.elapsed() < HANG && backends.len() < 2 {
        for connection in &mut connections {
            // The statement is not prepared, because the next one may reach another backend.
            let row = sqlx::raw_sql("select pg_backend_pid()").fetch_one(&mut *connection).await.unwrap();
            backends.insert(sqlx::Row::get::<i32, _>(&row, 0));
        }
    }
    assert!(backends.len() >= 2, "connections do not age: {backends:?}");
    check_bound(begun.elapsed(), Duration::from_secs(10));
    assert!(backends.len() < 30, "they are not shared");
}

#[test]
fn a_failed_start_shows_the_log() {
    let options =
        PostgresOptions { extra: vec!["no_such_setting=1".to_owned()], ..PostgresOptions::default() };
    let message = PostgresServer::start(options).unwrap_err().to_string();
    assert!(message.contains("no_such_setting"), "{message}");
}

/// If a test program is killed, its servers stop and their folders are removed.
#[test]
fn nothing_outlives_a_run_that_is_killed() {
    const ROLE: &str = "TENURE_TEST_STARTS_SERVERS";
    if std::env::var_os(ROLE).is_some() {
        let postgres = filled();
        let redis = tenure_lab::server::RedisServer::start(Default::default()).unwrap();
        let folders =
            [postgres.certificate(), redis.certificate()].map(|file| file.parent().unwrap().to_owned());
        println!("\n{}\n{}", folders[0].display(), folders[1].display());
        std::thread::sleep(Duration::from_secs(60));
        return;
    }
    let mut run = Command::new(std::env::current_exe().unwrap());
    run.args(["--exact", "postgres_server::nothing_outlives_a_run_that_is_killed", "--nocapture"]);
    let mut run = run.env(ROLE, "1").stdout(std::process::Stdio::piped()).spawn().unwrap();
    let lines = std::io::BufRead::lines(std::io::BufReader::new(run.stdout.take().unwrap()));
    let folders: Vec<String> =
        lines.map(Result::unwrap).filter(|line| line.starts_with('/')).take(2).collect();
    run.kill().unwrap();
    run.wait().unwrap();
    let users = |folder: &str| {
        let processes = std::fs::read_dir("/proc").unwrap().flatten();
        let words = processes.filter_map(|process| std::fs::read(process.path().join("cmdline")).ok());
        words.filter(|words| String::from_utf8_lossy(words).contains(folder)).count()
    };
    let is_gone = |folder: &String| !std::path::Path::new(folder).exists() && users(folder) == 0;
    let begun = Instant::now();
    wait_for(&format!("{folders:?} are gone"), HANG, || folders.iter().all(is_gone).then_some(()));
    check_bound(begun.elapsed(), Duration::from_secs(10));
}

/// Of several hosts the writable one is found, behind one that accepts connections but never replies, and behind a
/// replica.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_writable_one_of_several_hosts_is_found() {
    let (server, silent) = (server(), server());
    tenure::init(&server.url()).await.unwrap();
    let replica = server.standby().unwrap();
    silent.pause().unwrap();
    for (other, limit) in [(silent.address(), ""), (replica.address(), "?timeout=60s")] {
        let url = server.url().replacen("@", &format!("@{other},"), 1) + limit;
        take_a_turn(connect(url).await.mutex("k")).await;
    }
}

/// Two hosts that never reply use up the timeout of a whole attempt to connect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_primary_is_found_behind_two_silent_hosts() {
    let server = with_schema().await;
    let silent = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let [first, second] = silent.each_ref().map(|listener| listener.local_addr().unwrap());
    let url = server.url().replacen("@", &format!("@{first},{second},"), 1) + "?timeout=6s";
    take_a_turn(connect(url).await.mutex("k")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_fails_later_does_not_hide_a_rejected_login() {
    let options = PostgresOptions { password: Some("x".to_owned()), ..PostgresOptions::default() };
    let server = PostgresServer::start(options).unwrap();
    let failing = Proxy::start(server.address(), Opaque).unwrap();
    // The second host has its turn after 3 s, and the first times out 2 s later.
    failing.rule(|message| match (message.direction, message.index) {
        (Direction::Request, _) => Verdict::Pass,
        (Direction::Reply, 0) => Verdict::Delay(Duration::from_secs(2)),
        (Direction::Reply, _) => Verdict::Mute,
    });
    let url = server.url().replacen(":x@", &format!(":wrong@{},", failing.address()), 1) + "?timeout=6s";
    // The clones share the order of the hosts, as the connections of one client do.
    let options = tenure::engine::postgres::Postgres::options(&url).unwrap();
    let background = tenure::Background::threads().unwrap();
    for _ in 0..2 {
        let error = options.clone().connect(&background).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
    }
}

/// Aurora does not allow querying the position in the write-ahead log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_locks_work_without_the_log_position() {
    let options = PostgresOptions { password: Some("x".to_owned()), ..PostgresOptions::default() };
    let server = PostgresServer::start(options).unwrap();
    server.sql("revoke execute on function pg_current_wal_lsn() from public");
    let url = format!("{}?hold=session&timeout=60s", server.url());
    tenure::init(&url).await.unwrap();
    let tenure = connect(url).await;
    let token = take_a_turn(tenure.mutex("k")).await;
    assert!(tenure.mutex("k").acquire().await.unwrap().token() > token);
}

/// A client with session locks. Its workers run on this runtime: on one thread, only while the test waits.
async fn session_client_on_this_runtime(server: &PostgresServer) -> Tenure {
    let url = format!("{}?hold=session&timeout=60s&application_name=beside", server.url());
    tenure::init(&server.url()).await.unwrap();
    Tenure::builder().url(url).current_runtime().connect().await.unwrap()
}

fn attempt(owner: u128) -> AcquireRequest {
    let key = Key::new("k").unwrap();
    let owner = Owner::from_id(owner);
    let ttl = Duration::from_secs(600);
    AcquireRequest::new(key, owner, Mode::Exclusive, ttl)
}

#[tokio::test]
async fn a_cancelled_acquire_does_not_undo_the_next_one_of_its_owner() {
    let server = server();
    let tenure = session_client_on_this_runtime(&server).await;
    let engine = tenure.engine();
    let first = attempt(1);
    let second = attempt(2);
    assert!(matches!(engine.acquire(&first).await.unwrap(), Answer::Granted(_)));
    // The worker gets these three together. The cancelled request finds the key busy, and its repetition finds it free.
    assert!(engine.acquire(&second).now_or_never().is_none());
    assert!(engine.release(&first.lock_entry()).now_or_never().is_none());
    assert!(matches!(engine.acquire(&second).await.unwrap(), Answer::Granted(_)));
    let renewed = engine.renew(&RenewRequest::new(&[second.lock_entry()])).await;
    assert!(matches!(renewed[..], [Renewed::Kept(_)]), "{renewed:?}");
}

fn sessions_left(server: &PostgresServer) -> usize {
    server.sql("select 1 from pg_stat_activity where application_name = 'beside'").len()
}

#[tokio::test]
async fn a_dropped_client_releases_and_closes_its_sessions() {
    let server = server();
    let tenure = session_client_on_this_runtime(&server).await;
    let lease = tenure.mutex("k").ttl(Duration::from_secs(600)).acquire().await.unwrap();
    assert_eq!(sessions_left(&server), 5);
    // The session would stay open for the TTL of a lock that was not released.
    drop((lease, tenure));
    until("all sessions are closed", HANG, async || sessions_left(&server) == 0).await;
}

#[tokio::test]
async fn a_lock_keeps_its_session_when_the_engine_is_dropped() {
    let server = server();
    let tenure = session_client_on_this_runtime(&server).await;
    let held = attempt(1);
    assert!(matches!(tenure.engine().acquire(&held).await.unwrap(), Answer::Granted(_)));
    drop(tenure);
    until("the hold's and the control session are left", HANG, async || sessions_left(&server) == 2).await;
    let operator = session_client_on_this_runtime(&server).await;
    assert!(matches!(operator.engine().acquire(&attempt(2)).await.unwrap(), Answer::Busy(_)));
    let _ = operator.engine().release(&held.lock_entry()).await.unwrap();
    drop(operator);
    until("all sessions are closed", HANG, async || sessions_left(&server) == 0).await;
}
