//! The first command on a Redis server. A setup error is explained in one sentence, and Redlock servers vote as soon as
//! that is safe.

use tenure_lab::server::{RedisOptions, RedisServer, Sentinel};
use tenure_testkit::harness::RedisHarness;

use crate::support::{End, Launch, redis, retry_until_answered, tenure, with_long_timeout};

fn run(url: &str, words: &[&str]) -> End {
    tenure(&["run", "--engine", url]).args(words).args(["k", "--", "true"]).finish()
}

#[test]
fn a_setup_error_takes_one_line() {
    let locked = RedisOptions { password: Some("right".to_owned()), tls: true, ..RedisOptions::default() };
    let locked = RedisServer::start(locked).unwrap();
    let plain = redis(&[]);
    let without_eval = redis(&["--rename-command", "EVAL", ""]);
    let port = plain.address().port().to_string();
    let replica = redis(&["--replicaof", "127.0.0.1", &port]);
    let sentinel = Sentinel::start(plain.address()).unwrap();
    let cluster = RedisHarness::cluster();
    let node = cluster.server().address();
    let tls = locked.tls_address().unwrap();
    for (url, code, found, advice) in [
        (format!("redis://{}", locked.address()), 69, "requires a password", "add the password to the URL"),
        (format!("redis://:wrong@{}", locked.address()), 69, "WRONGPASS", "check the user and password"),
        (format!("redis://ann:right@{}", locked.address()), 69, "WRONGPASS", "check the user and password"),
        (format!("redis://{}/99", plain.address()), 64, "no database with that number", "a smaller number"),
        (format!("redis://{}", sentinel.address()), 64, "is a Sentinel", "redis+sentinel://"),
        (format!("redis://{node}"), 64, "is a cluster node", "redis+cluster://"),
        (format!("redis+cluster://{}", plain.address()), 64, "is a standalone server", "redis://"),
        (format!("redis://:right@{tls}"), 69, "", "use rediss://"),
        (format!("rediss://{}?verify=no", plain.address()), 69, "", "use redis://"),
        (format!("redis://{}", without_eval.address()), 64, "does not support the command EVAL", "enable it"),
        (format!("redis://{}", replica.address()), 69, "is a replica", "connect to the primary"),
    ] {
        // If only one side speaks TLS, the attempt may end only by its timeout.
        let url = if found.is_empty() { url } else { with_long_timeout(&url) };
        let end = run(&url, &["--no-wait"]).exits(code);
        let message = end.err.trim_end();
        assert!(
            message.contains(found) && message.contains(advice) && message.lines().count() == 1,
            "{url}: {message}"
        );
        assert!(
            !message.contains("may have taken effect") && !message.contains("right@"),
            "{url}: {message}"
        );
    }
}

/// Three unused servers. Stepping a server's clock forward simulates that much uptime.
fn voters() -> (Vec<RedisServer>, String) {
    let options = RedisOptions { own_clock: true, ..RedisOptions::default() };
    let servers: Vec<_> = (0..3).map(|_| RedisServer::start(options.clone()).unwrap()).collect();
    let addresses: Vec<String> = servers.iter().map(|server| server.address().to_string()).collect();
    (servers, format!("redlock://{}?max_ttl=1h&timeout=60s", addresses.join(",")))
}

#[test]
fn fresh_redlock_servers_need_a_wait_or_init() {
    let (_servers, url) = voters();
    run(&url, &["--no-wait"]).exits(69).says("started or flushed recently").says("tenure init");
    retry_until_answered(|| run(&url, &["--wait", "300ms"])).exits(75).says("waiting: ").says("vote in ");
    for _ in 0..2 {
        tenure(&["init", &url]).exits(0).shows("is ready for locks");
        run(&url, &["--no-wait"]).exits(0);
    }
}

#[test]
fn servers_with_a_long_uptime_vote_immediately() {
    let (servers, url) = voters();
    servers.iter().for_each(|server| server.step_clock(2 * 3600).unwrap());
    run(&url, &["--no-wait"]).exits(0);
    // A new prefix also works immediately, unless one of the servers has been flushed.
    run(&format!("{url}&prefix=new:"), &["--no-wait"]).exits(0);
    servers[0].raw(0).unwrap().demand(&["FLUSHALL"]).unwrap();
    assert_eq!(run(&url, &["--no-wait"]).code(), 0, "the others are a majority");
    run(&format!("{url}&prefix=late:"), &["--no-wait"]).exits(69);
}

#[test]
fn the_port_of_another_store_is_not_an_internal_error() {
    let setup = crate::support::Setup::new();
    let stores = setup.stores();
    let ports = [
        ("redis", setup.server.address()),
        ("postgres", stores.postgres.address()),
        ("mysql", stores.mariadb.address()),
    ];
    std::thread::scope(|scope| {
        for (store, address) in ports {
            for scheme in
                ["redis", "postgres", "mysql", "etcd", "zk"].into_iter().filter(|scheme| *scheme != store)
            {
                scope.spawn(move || {
                    let path = if scheme == "etcd" { "" } else { "/0" };
                    let end = run(&format!("{scheme}://{address}{path}"), &[]);
                    assert!([64, 69].contains(&end.code()), "{scheme} at {store}: {end:?}");
                    end.omits("taken effect").omits("::");
                });
            }
        }
    });
}
