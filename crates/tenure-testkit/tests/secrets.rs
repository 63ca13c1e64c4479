//! No password appears in a log at any level, whatever fails (R12). This is a separate test program, because clients
//! have their own threads and therefore need the global subscriber.

#[path = "support/secret_urls.rs"]
mod secret_urls;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use tempfile::NamedTempFile;
use tenure::engine::redis::{Redis, cluster::Cluster, redlock::Redlock};
use tenure::engine::{etcd::Etcd, mysql::Mysql, postgres::Postgres, zookeeper::Zookeeper};
use tenure::{Background, ErrorKind};
use tenure_lab::patience::{HANG, until};
use tenure_lab::proxy::{Opaque, Proxy};
use tenure_lab::server::{Data, MariadbServer, PostgresServer, RedisOptions, RedisServer};

use self::secret_urls::{SECRET, SecretUrls, echoed_by_database};

const PASSWORD: &str = "open-sesame-4711";
const WRONG: &str = "wrong-sesame-0815";

/// Everything that this process traces from the first use on. The file has no name, since a static is never dropped.
static TRACE: LazyLock<std::fs::File> = LazyLock::new(|| {
    let captured = NamedTempFile::new().unwrap();
    tracing_subscriber::fmt()
        .with_max_level(tracing_subscriber::filter::LevelFilter::TRACE)
        .with_span_events(tracing_subscriber::fmt::format::FmtSpan::FULL)
        .with_ansi(false)
        .with_writer(Arc::new(captured.reopen().unwrap()))
        .init();
    captured.into_file()
});

fn traced() -> String {
    let mut text = vec![0; usize::try_from(TRACE.metadata().unwrap().len()).unwrap()];
    std::os::unix::fs::FileExt::read_exact_at(&*TRACE, &mut text, 0).unwrap();
    String::from_utf8_lossy(&text).into_owned()
}

/// Connects through every public entry point, and returns the `Debug` output of each, with the sources of errors.
async fn through_each_entry_point(url: &str, background: &Background) -> Vec<String> {
    fn printed<T>(result: tenure::Result<T>) -> String {
        let Err(error) = result else { return String::new() };
        format!("{error:?} {:?}", std::error::Error::source(&error))
    }
    let mut output = vec![
        printed(tenure::connect(url).await),
        format!("{:?}", tenure::Tenure::builder().url(url).lazy().connect().await),
        printed(tenure::init(url).await),
        printed(tenure::init_script(url)),
    ];
    macro_rules! by_options {
        ($($engine:ident)+) => {$(
            let options = $engine::options(url);
            output.push(format!("{options:?}"));
            if let Ok(options) = options {
                output.push(printed(options.connect(background).await));
            }
        )+};
    }
    by_options!(Redis Cluster Redlock Postgres Mysql Etcd Zookeeper);
    output
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_entry_point_prints_or_traces_a_secret() {
    LazyLock::force(&TRACE);
    let generated = SecretUrls::new();
    let mut urls = generated.all();
    let postgres = PostgresServer::start(Default::default()).unwrap();
    let address = postgres.address().to_string();
    urls.extend(echoed_by_database("postgres", &address, &postgres.login(), postgres.database()));
    let mariadb = MariadbServer::start(Default::default()).unwrap();
    let address = mariadb.address().to_string();
    urls.extend(echoed_by_database("mysql", &address, &mariadb.login(), mariadb.database()));
    let background = Background::threads().unwrap();
    let mut output = Vec::new();
    // Some engines retry a rejected connection for a while.
    for batch in urls.chunks(32) {
        let calls = batch.iter().map(|url| through_each_entry_point(url, &background));
        output.extend(futures_util::future::join_all(calls).await.into_iter().flatten());
    }
    let trace = traced();
    assert!(trace.contains("the URL has a fragment"));
    let lines = output.iter().map(String::as_str).chain(trace.lines());
    let leaks: Vec<&str> = lines.filter(|line| generated.leaks(line)).collect();
    assert!(leaks.is_empty(), "{} lines:\n{}", leaks.len(), leaks.join("\n"));
}

#[test]
fn the_options_of_each_engine_make_the_login_check() {
    // An event that is first reached while another test installs the subscriber can stay disabled for all tests.
    LazyLock::force(&TRACE);
    type Read = fn(&str) -> tenure::Result<()>;
    let engines: [(&str, Read); 7] = [
        ("redis", |url| Redis::options(url).map(drop)),
        ("redis+cluster", |url| Cluster::options(url).map(drop)),
        ("redlock", |url| Redlock::options(url).map(drop)),
        ("postgres", |url| Postgres::options(url).map(drop)),
        ("mysql", |url| Mysql::options(url).map(drop)),
        ("etcd", |url| Etcd::options(url).map(drop)),
        ("zk", |url| Zookeeper::options(url).map(drop)),
    ];
    for (scheme, read) in engines {
        let delimiters = if scheme == "zk" { &["?", "/a?"][..] } else { &["#", "?", "/a#"] };
        for delimiter in delimiters {
            let url = format!("{scheme}://app:57{delimiter}{SECRET}@localhost/0");
            let error = read(&url).expect_err(&url);
            assert!(error.to_string().contains("%23 for #"), "{url}: {error}");
        }
    }
    // These readers end the login at its last @, so that no piece of the password is taken for another part.
    assert!(format!("{:?}", Redis::options("redis://app:a/b@localhost").unwrap()).contains("localhost:6379"));
    assert!(Zookeeper::options("zk://app:a#b@localhost").is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r12_no_password_is_traced() {
    LazyLock::force(&TRACE);
    let options = RedisOptions { password: Some(PASSWORD.to_owned()), ..RedisOptions::default() };
    let server = RedisServer::start(options).unwrap();
    let proxy = Proxy::start(server.address(), Opaque).unwrap();
    let url = |password: &str| format!("redis://:{password}@{}", proxy.address());

    // One client connects and works, and another is denied.
    let tenure = tenure::connect(url(PASSWORD)).await.unwrap();
    let lock = tenure.mutex("secret").ttl(Duration::from_secs(30));
    let _ = lock.acquire().await.unwrap().release().await.unwrap();
    let error = tenure::connect(url(WRONG)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
    assert!(tenure::connect(format!("nope://app:{PASSWORD}@h")).await.is_err());
    let error = tenure::connect(format!("{PASSWORD}@h:1")).await.unwrap_err();
    assert!(!format!("{error:?}").contains(PASSWORD), "{error:?}");

    // The client reconnects after a cut, to a server whose password has changed.
    let lease = lock.acquire().await.unwrap();
    proxy.cut();
    tokio::time::sleep(Duration::from_millis(200)).await;
    let _ = lease.release().await;
    let _ = lock.acquire().await.unwrap().release().await.unwrap();
    server.raw(0).unwrap().demand(&["CONFIG", "SET", "requirepass", WRONG]).unwrap();
    proxy.cut();
    let is_denied = async || lock.acquire().await.is_err_and(|error| error.kind() == ErrorKind::Denied);
    until("it is refused", HANG, is_denied).await;

    // The server stops and restarts.
    server.kill();
    assert!(lock.acquire().await.is_err());
    server.restart(Data::Dropped).unwrap();
    let takes_a_turn = async || match lock.acquire().await {
        Ok(lease) => lease.release().await.is_ok(),
        Err(_) => false,
    };
    until("it works again", HANG, takes_a_turn).await;
    tenure.close().await.unwrap();

    let text = traced();
    // The subscriber did capture the client's events.
    assert!(text.contains("lost a connection to Redis"), "{text}");
    assert!(text.contains("TRACE") || text.contains("DEBUG"), "{text}");
    for secret in [PASSWORD, WRONG] {
        assert!(!text.contains(secret), "{text}");
    }
}
