//! The findings of `tenure doctor` on correctly and incorrectly configured servers.

mod redis_full;
mod redis_managed;

use rustix::process::Signal;
use serde_json::json;
use tenure_lab::server::{
    MariadbOptions, MariadbServer, Member, PostgresOptions, PostgresServer, RedisOptions, RedisServer,
    can_run,
};

use crate::examined::{assert_levels, examined, levels};
use crate::support::{Launch, Setup, redis, tenure, until};

#[test]
fn redis_eviction_and_missing_persistence_are_reported() {
    let good = redis(&["--appendfsync", "always"]);
    let (json, code) =
        examined(&[&format!("redis://{}?timeout=60s", good.address()), "--ttl", "1h", "--fail-on", "note"]);
    let passed = ["line", "version", "eviction", "persistence", "connections", "clock", "term"];
    assert_levels(&json, &passed.map(|check| (check, "ok")));
    assert_eq!((code, &json["kind"], &json["engine"]), (0, &json!("doctor"), &json!("redis")), "{json:#}");
    assert!(json["roundtrip_p50_us"].as_u64().unwrap() > 0, "{json:#}");

    let bad = redis(&["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru", "--appendonly", "no"]);
    let url = format!("redis://{}?timeout=60s", bad.address());
    let (json, code) = examined(&[&url]);
    assert_levels(&json, &[("eviction", "error"), ("persistence", "warning")]);
    assert_eq!(code, 1);
    assert_eq!(json["findings"][0]["check"], "eviction", "the most severe finding comes first");
    assert_levels(&examined(&[&format!("{url}&accept=eviction")]).0, &[("eviction", "warning")]);
    let end = tenure(&["doctor", &url]).finish();
    end.shows("\nERROR    eviction: maxmemory-policy is allkeys-lru\n");
    end.shows(" connection security: ").shows(" TTL: ");
    end.shows("\n         Set maxmemory-policy noeviction");
    assert!(end.out.ends_with("\n1 error, 1 warning\n"), "{}", end.out);
}

#[test]
fn a_redis_with_too_few_replicas_is_reported() {
    let primary = redis(&[]);
    let _replica = redis(&["--replicaof", "127.0.0.1", &primary.address().port().to_string()]);
    let ask = |words: &[&str]| primary.raw(0).unwrap().demand(words).unwrap().text().unwrap_or_default();
    until("the replica is connected", || ask(&["INFO"]).contains("connected_slaves:1"));
    let (json, _) = examined(&[&format!("redis://{}?min_replicas=2&timeout=60s", primary.address())]);
    assert_levels(&json, &[("replicas", "warning")]);
}

/// The primary that is ahead has no slots yet, like a node that was just added.
#[test]
fn cluster_primaries_whose_clocks_differ_are_reported() {
    if !can_run(RedisServer::clock_missing()) {
        return;
    }
    let node = |member| {
        RedisServer::start(RedisOptions { member, own_clock: true, ..RedisOptions::default() }).unwrap()
    };
    let old = node(Member::Alone);
    let new = node(Member::New);
    new.step_clock(3600).unwrap();
    let id = new.raw(0).unwrap().demand(&["CLUSTER", "MYID"]).unwrap().text().unwrap();
    let ask = |words: &[&str]| old.raw(0).unwrap().demand(words).unwrap().text().unwrap_or_default();
    let port = new.address().port().to_string();
    let bus = new.bus_port().unwrap().to_string();
    ask(&["CLUSTER", "MEET", "127.0.0.1", &port, &bus]);
    until("the nodes have met", || ask(&["CLUSTER", "NODES"]).contains(&id));

    let (json, _) = examined(&[&format!("redis+cluster://{}?timeout=60s", old.address())]);
    assert_levels(&json, &[("skew", "warning"), ("cluster", "ok")]);
    assert!(json.to_string().contains(&format!("the clock of {} is at least 3", new.address())), "{json:#}");
}

#[test]
fn a_world_writable_file_is_reported() {
    let setup = Setup::new();
    // The second path is percent-encoded in the URL.
    for path in [setup.file("locks.sqlite"), setup.file("our locks, 100%?.sqlite")] {
        let url = tenure::engine::sqlite::url_of(&path);
        let (json, code) = examined(&[&url]);
        assert_levels(&json, &[("place", "ok"), ("access", "ok")]);
        assert_eq!(code, 0, "{json:#}");
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o666);
        std::fs::set_permissions(&path, mode).unwrap();
        assert_levels(&examined(&[&url]).0, &[("access", "warning")]);
    }
}

#[test]
fn connection_failures_are_reported_without_secrets() {
    let setup = Setup::with_password("hush");
    let address = setup.server.address();
    for (url, code) in [
        (format!("redis://:wrongly@{address}"), 69),
        ("redis://127.0.0.1:1".to_owned(), 69),
        ("gopher://x".to_owned(), 64),
    ] {
        let end = tenure(&["doctor", &url]).exits(code);
        end.prints("");
        assert!(!end.err.contains("wrongly") && end.err.starts_with("tenure: "), "{end:?}");
    }
    let (json, code) =
        examined(&[&format!("redis://:hush@{address}?timeout=60s"), "--ttl", "100ms", "--fail-on", "error"]);
    assert_eq!(json["term_ms"], 100);
    assert_eq!(levels(&json, "term") == ["error"], code == 1, "{json:#}");
    assert!(!json.to_string().contains("hush"), "{json:#}");

    // The doctor measures for 2 s: on a busy machine it may be done before the signal comes.
    until("it is interrupted", || {
        let running = tenure(&["doctor", &format!("redis://:hush@{address}?timeout=60s")]).launch();
        running.until_it_catches_signals();
        std::thread::sleep(std::time::Duration::from_millis(500));
        let end = running.end_by(Signal::INT);
        let was_done = end.code() <= 1 && end.out.contains("version");
        assert!(was_done || end.code() == 130, "{end:?}");
        !was_done
    });
}

/// The certificate parameters of a URL apply to every command, not only to those that lock.
#[test]
fn all_commands_read_the_same_certificates() {
    let extra = ["--tls-auth-clients", "yes"].map(str::to_owned).to_vec();
    let redis = RedisServer::start(RedisOptions { tls: true, extra, ..RedisOptions::default() }).unwrap();
    let port = redis.tls_address().unwrap().port();
    let ca = redis.certificate();
    let key = ca.with_file_name("key.pem");
    let ca = ca.display();
    let url = format!("rediss://localhost:{port}?ca={ca}&cert={ca}&key={}&timeout=60s", key.display());
    let (json, code) = examined(&[&url]);
    assert_levels(&json, &[("line", "ok"), ("version", "ok")]);
    assert_eq!((code, levels(&json, "settings").len()), (0, 0), "{json:#}");

    let postgres = PostgresServer::start(PostgresOptions { tls: true, ..Default::default() }).unwrap();
    let mariadb = MariadbServer::start(MariadbOptions { tls: true, ..Default::default() }).unwrap();
    for (url, ca) in [(postgres.url(), postgres.certificate()), (mariadb.url(), mariadb.certificate())] {
        let joint = if url.contains('?') { '&' } else { '?' };
        for proof in
            [format!("sslmode=verify-full&ca={}", ca.display()), "sslmode=require&verify=no".to_owned()]
        {
            let url = format!("{url}{joint}{proof}&timeout=60s");
            for command in [&["init"][..], &["init", "--only", "fence"], &["prune"], &["fence", "show"]] {
                tenure(&[command, &[&url]].concat()).exits(0);
            }
            let (json, _) = examined(&[&url]);
            assert_levels(&json, &[("version", "ok")]);
        }
    }
}
