//! The secrets and the database without which a node does not start.

use std::process::Command;

use tempfile::TempDir;

use crate::support::served::{
    ADMIN_TOKEN, Log, SECRET, Served, assert_failed, free_port, seckill, serve, wait_until,
};
use crate::support::{TestDatabase, redis, redis_url, with_parameter};

/// Asserts that a node exits with status 69 instead of serving, and returns its log.
#[track_caller]
fn rejection(command: &mut Command) -> String {
    let log = Log::of(command);
    let mut node = Served::spawn(command, free_port());
    wait_until("the node exits", || {
        assert!(!log.text().contains("serving"), "{}", log.text());
        node.child.try_wait().unwrap().is_some()
    });
    assert_eq!(node.child.wait().unwrap().code(), Some(69), "{}", log.text());
    log.text()
}

#[test]
fn missing_short_and_equal_secrets_are_rejected() {
    const SHORTEST: &str = "0123456789abcdef";
    let database = TestDatabase::sqlite();
    let node = |buyers: &str, admin: &str| {
        let mut command = serve(&database.url(), "memory");
        command.env("SECKILL_SECRET", buyers).env("SECKILL_ADMIN_TOKEN", admin);
        command
    };
    assert!(rejection(&mut serve(&database.url(), "memory")).contains("--dev"));
    for (buyers, admin, cause) in [
        (SHORTEST, "", "--dev"),
        ("'0123456789abcde'\n", SHORTEST, "SECKILL_SECRET must be a text of at least 16 bytes"),
        (SHORTEST, "boss", "SECKILL_ADMIN_TOKEN must be a text of at least 16 bytes"),
        (SHORTEST, "\"0123456789abcdef\"", "must differ"),
    ] {
        let log = rejection(&mut node(buyers, admin));
        assert!(log.contains(cause) && !log.contains("0123456789") && !log.contains("boss"), "{log}");
    }
    Served::ready(&mut node(SHORTEST, "fedcba9876543210"));
}

#[test]
fn dev_is_rejected_together_with_either_secret() {
    let database = TestDatabase::sqlite();
    for variable in ["SECKILL_SECRET", "SECKILL_ADMIN_TOKEN"] {
        let log = rejection(serve(&database.url(), "memory").arg("--dev").env(variable, SECRET));
        assert!(log.contains("remove --dev") && !log.contains(SECRET), "{log}");
        Served::ready(serve(&database.url(), "memory").arg("--dev").env(variable, ""));
    }
}

#[test]
fn only_dev_has_a_default_database() {
    let folder = TempDir::new().unwrap();
    let command = |words: &[&str]| {
        let mut command = seckill(words);
        command.env_remove("SECKILL_DB").current_dir(&folder);
        command
    };
    let secrets = [("SECKILL_SECRET", SECRET), ("SECKILL_ADMIN_TOKEN", ADMIN_TOKEN)];
    let log = rejection(command(&["serve"]).envs(secrets));
    assert!(log.contains("--db") && log.contains("sqlite:seckill.sqlite"), "{log}");
    rejection(command(&["serve"]).envs(secrets).env("SECKILL_DB", ""));
    assert_eq!(folder.path().read_dir().unwrap().count(), 0);

    Served::ready(command(&["serve", "--dev"]).env("RUST_LOG", "off")).open(1);
    assert_failed(&command(&["audit", "s"]).output().unwrap(), "pass --db");
    let audit = command(&["audit", "s", "--db", "sqlite:seckill.sqlite"]).output().unwrap();
    assert!(audit.status.success(), "{audit:?}");
}

#[test]
fn the_log_names_the_three_stores_without_their_secrets() {
    let database = TestDatabase::sqlite();
    let redis = redis();
    redis
        .raw(0)
        .unwrap()
        .demand(&["ACL", "SETUSER", "shop", "on", ">open-sesame", "~*", "&*", "+@all"])
        .unwrap();
    let url = redis_url(&redis).replace("://", "://shop:open-sesame@");
    let shown = format!("redis://{}", redis.address());
    for (cache, lock, expected) in [
        ("memory", None, "cache=memory lock=none".to_owned()),
        (&url, Some(&url), format!("cache={shown} lock={shown}")),
    ] {
        let mut command = serve(&database.url(), cache);
        command.arg("--dev").env("NO_COLOR", "1").envs(lock.map(|url| ("SECKILL_LOCK", url)));
        let log = Log::of(&mut command);
        let _node = Served::ready(&mut command);
        let line = format!("database={} {expected}", database.plain_url());
        wait_until("the node logs its address", || log.text().contains("serving"));
        assert!(log.text().contains(&line) && !log.text().contains("sesame"), "{}", log.text());
    }
}

#[test]
fn the_cache_accepts_the_parameters_of_a_lock_store() {
    let database = TestDatabase::sqlite();
    let redis = redis();
    let url = with_parameter(redis_url(&redis), "accept=eviction");
    let node = Served::start(&database.url(), &url);
    node.open(1);
    assert_eq!(node.buy_until_decided("ann").0, 201);
    assert_eq!(redis.raw(0).unwrap().demand(&["KEYS", "*:counts"]).unwrap().texts(), ["seckill:{s}:counts"]);
}

#[test]
fn a_lock_store_that_evicts_is_rejected() {
    let database = TestDatabase::sqlite();
    let redis = redis();
    for setting in [["maxmemory", "100mb"], ["maxmemory-policy", "volatile-lru"]] {
        redis.raw(0).unwrap().demand(&[&["CONFIG", "SET"], &setting[..]].concat()).unwrap();
    }
    let log = rejection(serve(&database.url(), "memory").args(["--dev", "--lock", &redis_url(&redis)]));
    assert!(log.contains("--lock") && log.contains("accept=eviction"), "{log}");
}
