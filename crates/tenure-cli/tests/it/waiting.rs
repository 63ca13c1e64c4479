//! Waiting for a busy lock, and the options that limit the wait.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use tenure_testkit::patience::check_bound;
use tenure_testkit::proxy::{Direction, Opaque, Proxy};

use crate::support::{Bench, retry_until_answered, until, with_long_timeout};

#[test]
fn a_busy_lock_gives_status_75_with_and_without_a_wait() {
    let bench = Bench::new();
    let mut holder = bench.holder(&["k"]);

    let begun = Instant::now();
    for words in [&["--no-wait"][..], &["--wait", "0"], &["--wait=0s"]] {
        let end = bench.run(&[words, &["k", "--", "touch", "ran"]].concat()).exits(75);
        end.says("\"k\"").says(&format!("held by {}@", holder.pid()));
        assert_eq!(end.err.matches("held by").count(), 1, "{end:?}");
    }
    check_bound(begun.elapsed(), Duration::from_secs(5));

    let begun = Instant::now();
    let end =
        retry_until_answered(|| bench.run(&["--wait", "400ms", "k", "--", "touch", "ran"]).end()).exits(75);
    end.says("not granted within 400ms");
    assert!(begun.elapsed() >= Duration::from_millis(400));
    assert!(!bench.file("ran").exists());
    assert!(holder.is_running());
}

/// CI services kill a job that prints nothing for a long time.
#[test]
fn a_long_wait_is_logged_with_the_holder() {
    let bench = Bench::new();
    let holder = bench.holder(&["k"]);
    let waiting = bench.run(&["k", "--", "true"]);
    waiting.until_stderr_has("s for \"k\" on redis; next in the queue; held by ");
    // The message is due after 30 s, and shows the time that has really passed.
    let shown = (30..60).find(|seconds| waiting.stderr_has(&format!("waiting {seconds}s for"))).unwrap();
    check_bound(Duration::from_secs(shown), Duration::from_secs(31));
    holder.end_by(Signal::TERM).exits(143);
    let end = waiting.end();
    assert_eq!((end.code(), end.err.lines().count()), (0, 1), "{end:?}");
}

#[test]
fn a_lock_that_becomes_free_in_time_is_acquired() {
    let bench = Bench::new();
    let holder = bench.sh(&["--ttl", "1h", "k"], "until [ -e go ]; do sleep 0.2; done");
    bench.until_held("k", true);
    let begun = Instant::now();
    let waiter = bench.run(&["--wait", "1h", "k", "--", "echo", "ran"]);
    until("it waits", || bench.stored_keys().len() > 1);
    bench.write("go", "");
    holder.exits(0);
    waiter.exits(0).prints("ran\n");
    check_bound(begun.elapsed(), Duration::from_secs(5));
}

#[test]
fn a_lock_does_not_block_other_keys() {
    let bench = Bench::new();
    let _holder = bench.holder(&["k"]);
    bench.run(&["--no-wait", "k/1", "--", "true"]).exits(0);
    bench.run(&["--no-wait", "K", "--", "true"]).exits(0);
}

/// Five commands increment a counter non-atomically. The total is correct only if they exclude each other.
#[test]
fn five_concurrent_commands_run_one_at_a_time() {
    let bench = Bench::new();
    bench.write("n", "0\n");
    let script = "n=$(cat n); sleep 0.05; echo $((n + 1)) > n; echo $TENURE_TOKEN >> tokens";
    let all: Vec<_> = (0..5).map(|_| bench.sh(&["--ttl", "1h", "k"], script)).collect();
    for one in all {
        one.exits(0);
    }
    assert_eq!(bench.until_written("n"), "5");
    let tokens = bench.until_written("tokens");
    let tokens: Vec<u64> = tokens.lines().map(|token| token.parse().unwrap()).collect();
    assert_eq!(tokens.len(), 5);
    assert!(tokens.is_sorted_by(|a, b| a < b), "tokens increase in the order of the grants: {tokens:?}");
    assert!(!bench.is_held("k"));
}

/// A proxy in front of the server, and the URL through it.
fn proxy(bench: &Bench) -> (Proxy, String) {
    let proxy = Proxy::start(bench.server.address(), Opaque).unwrap();
    let url = format!("redis://{}", proxy.address());
    (proxy, url)
}

/// A lease from a handoff has a short TTL at first. The command starts only after a renewal to the full TTL.
#[test]
fn after_a_handoff_the_command_waits_for_the_full_ttl() {
    let bench = Bench::new();
    let holder = bench.holder(&["k"]);
    let (proxy, url) = proxy(&bench);
    let waiter =
        bench.sh_on(&with_long_timeout(&url), &["k"], "echo > started; until [ -e go ]; do sleep 0.2; done");
    until("it waits", || bench.stored_keys().len() > 1);

    proxy.hold(Direction::Request, true);
    let left = || bench.redis(&["PTTL", "k"]).int().unwrap();
    holder.end_by(Signal::TERM).exits(143);
    assert!((1..=3000).contains(&left()), "handed over with a short TTL: {}", left());
    std::thread::sleep(Duration::from_millis(300));
    assert!(!bench.file("started").exists(), "the command started before the lease had its full TTL");

    proxy.hold(Direction::Request, false);
    bench.until_written("started");
    assert!(left() > 15_000, "{}", left());
    bench.write("go", "");
    waiter.exits(0);
    assert_eq!(bench.stored_keys(), [""; 0]);
}

/// The handoff's TTL equals the full TTL here, but it has been running since before the handoff.
#[test]
fn after_a_handoff_with_a_short_ttl_the_command_waits_for_a_renewal() {
    let bench = Bench::new();
    let holder = bench.holder(&["--ttl", "3s", "k"]);
    let (proxy, url) = proxy(&bench);
    let waiter = bench.sh_on(&url, &["--ttl", "3s", "k"], "echo > started; sleep 0.3");
    until("it waits", || bench.stored_keys().len() > 1);

    // The queue entry is no longer refreshed, so the grant's validity starts in the past.
    proxy.hold(Direction::Request, true);
    std::thread::sleep(Duration::from_millis(700));
    holder.end_by(Signal::TERM).exits(143);
    std::thread::sleep(Duration::from_millis(200));
    assert!(!bench.file("started").exists(), "the command started before the lease had its full TTL");

    proxy.hold(Direction::Request, false);
    bench.until_written("started");
    waiter.exits(0);
    assert_eq!(bench.stored_keys(), [""; 0]);
}

/// With short TTLs and a queue, each command still runs once, one after another.
#[test]
fn a_queue_with_short_ttls_is_served_in_full() {
    let bench = Bench::new();
    let script = "echo in >> log; sleep 0.2; echo out >> log";
    let all: Vec<_> = (0..5).map(|_| bench.sh(&["--ttl", "9s", "k"], script)).collect();
    for one in all {
        one.exits(0);
    }
    assert_eq!(bench.until_written("log"), ["in\nout"; 5].join("\n"));
}

/// The grant cannot be renewed, so the command never starts.
#[test]
fn a_lease_lost_before_its_full_ttl_starts_no_command() {
    let bench = Bench::new();
    let holder = bench.holder(&["k"]);
    let (proxy, url) = proxy(&bench);
    let waiter = bench.run_on(&url, &["--ttl", "10s", "k", "--", "touch", "started"]);
    until("it waits", || bench.stored_keys().len() > 1);

    proxy.hold(Direction::Request, true);
    holder.end_by(Signal::TERM).exits(143);
    waiter.exits(76).says("the command was not run");
    assert!(!bench.file("started").exists());
}

/// The store stalls for longer than the first TTL of a handoff.
#[test]
fn a_lease_lost_before_its_command_is_waited_for_again() {
    let bench = Bench::new();
    let holder = bench.holder(&["k"]);
    let (proxy, url) = proxy(&bench);
    let waiter = bench.run_on(&url, &["--outlast", "1m", "k", "--", "touch", "started"]);
    until("it waits", || bench.stored_keys().len() > 1);

    proxy.hold(Direction::Request, true);
    holder.end_by(Signal::TERM).exits(143);
    until("the handoff has expired", || bench.stored_keys().is_empty());
    proxy.hold(Direction::Request, false);
    waiter.exits(0);
    assert!(bench.file("started").exists());
}

/// An engine may require only a timer from its caller, and that timer does not outlive a call.
#[test]
fn a_program_without_tokio_holds_the_locks_of_the_command() {
    let bench = Bench::new();
    let crate::support::Stores { postgres, mariadb, etcd, zookeeper, cluster } = bench.stores();
    let others = [format!("etcd://{}", etcd.address()), format!("zk://{}/locks", zookeeper.address())];
    for url in [bench.bare_url(), postgres.url(), mariadb.url(), cluster.url()].iter().chain(&others) {
        let url = bench.with_test_prefix(url);
        let lease = tenure::blocking::connect(&url).unwrap().mutex("k").blocking_acquire().unwrap();
        assert_eq!(bench.run_on(&url, &["--no-wait", "k", "--", "true"]).end().code(), 75, "{url}");
        tenure::blocking::wait(lease.release()).unwrap().or_lost().unwrap();
    }
}
