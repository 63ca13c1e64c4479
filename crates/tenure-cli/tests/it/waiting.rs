//! Waiting for a busy lock, and the options that limit the wait.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use tenure_lab::patience::check_bound;
use tenure_lab::proxy::{Direction, Opaque, Proxy};

use crate::piped::Piped;
use crate::support::{Setup, retry_until_answered, until, with_long_timeout};

#[test]
fn a_busy_lock_gives_status_75_with_and_without_a_wait() {
    let setup = Setup::new();
    let mut holder = setup.holder(&["k"]);

    let begun = Instant::now();
    for words in [&["--no-wait"][..], &["--wait", "0"], &["--wait=0s"]] {
        let end = setup.run(&[words, &["k", "--", "touch", "ran"]].concat()).exits(75);
        end.says("\"k\"").says(&format!("held by {}@", holder.pid()));
        assert_eq!(end.err.matches("held by").count(), 1, "{end:?}");
    }
    check_bound(begun.elapsed(), Duration::from_secs(5));

    let begun = Instant::now();
    let end =
        retry_until_answered(|| setup.run(&["--wait", "400ms", "k", "--", "touch", "ran"]).end()).exits(75);
    end.says("not granted within 400ms");
    assert!(begun.elapsed() >= Duration::from_millis(400));
    assert!(!setup.file("ran").exists());
    assert!(holder.is_running());
}

/// CI services kill a job that prints nothing for a long time.
#[test]
fn a_long_wait_is_logged_with_the_holder() {
    let setup = Setup::new();
    let holder = setup.holder(&["k"]);
    let waiting = setup.run(&["k", "--", "true"]);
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
    let setup = Setup::new();
    let holder = setup.sh(&["--ttl", "1h", "k"], "until [ -e go ]; do sleep 0.2; done");
    setup.until_held("k", true);
    let begun = Instant::now();
    let waiter = setup.run(&["--wait", "1h", "k", "--", "echo", "ran"]);
    until("it waits", || setup.stored_keys().len() > 1);
    setup.write("go", "");
    holder.exits(0);
    waiter.exits(0).prints("ran\n");
    check_bound(begun.elapsed(), Duration::from_secs(5));
}

#[test]
fn a_lock_does_not_block_other_keys() {
    let setup = Setup::new();
    let _holder = setup.holder(&["k"]);
    setup.run(&["--no-wait", "k/1", "--", "true"]).exits(0);
    setup.run(&["--no-wait", "K", "--", "true"]).exits(0);
}

/// Five commands increment a counter non-atomically. The total is correct only if they exclude each other.
#[test]
fn five_concurrent_commands_run_one_at_a_time() {
    let setup = Setup::new();
    setup.write("n", "0\n");
    let script = "n=$(cat n); sleep 0.05; echo $((n + 1)) > n; echo $TENURE_TOKEN >> tokens";
    let all: Vec<_> = (0..5).map(|_| setup.sh(&["--ttl", "1h", "k"], script)).collect();
    for one in all {
        one.exits(0);
    }
    assert_eq!(setup.until_written("n"), "5");
    let tokens = setup.until_written("tokens");
    let tokens: Vec<u64> = tokens.lines().map(|token| token.parse().unwrap()).collect();
    assert_eq!(tokens.len(), 5);
    assert!(tokens.is_sorted_by(|a, b| a < b), "tokens increase in the order of the grants: {tokens:?}");
    assert!(!setup.is_held("k"));
}

/// A proxy in front of the server, and the URL through it.
fn proxy(setup: &Setup) -> (Proxy, String) {
    let proxy = Proxy::start(setup.server.address(), Opaque).unwrap();
    let url = format!("redis://{}?restart_wait=0", proxy.address());
    (proxy, url)
}

/// The store grants the free key, and the wait ends before that reply. The lookup of the holder then finds the grant.
#[test]
fn a_waiter_does_not_name_itself_as_the_holder() {
    let setup = Setup::new();
    let (proxy, url) = proxy(&setup);
    proxy.delay(Direction::Reply, Duration::from_millis(80));
    let end = retry_until_answered(|| {
        setup.sh_on(&with_long_timeout(&url), &["--wait", "20ms", "k"], "true").end()
    });
    let end = end.exits(75);
    end.says("not granted within 20ms");
    assert!(!end.err.contains("holder is"), "{end:?}");
}

/// A lease from a handoff has a short TTL at first. The command starts only after a renewal to the full TTL.
#[test]
fn after_a_handoff_the_command_waits_for_the_full_ttl() {
    let setup = Setup::new();
    let holder = setup.holder(&["k"]);
    let (proxy, url) = proxy(&setup);
    let waiter =
        setup.sh_on(&with_long_timeout(&url), &["k"], "echo > started; until [ -e go ]; do sleep 0.2; done");
    until("it waits", || setup.stored_keys().len() > 1);

    proxy.hold(Direction::Request, true);
    let left = || setup.redis(&["PTTL", "k"]).int().unwrap();
    holder.end_by(Signal::TERM).exits(143);
    assert!((1..=3000).contains(&left()), "handed over with a short TTL: {}", left());
    std::thread::sleep(Duration::from_millis(300));
    assert!(!setup.file("started").exists(), "the command started before the lease had its full TTL");

    proxy.hold(Direction::Request, false);
    setup.until_written("started");
    assert!(left() > 15_000, "{}", left());
    setup.write("go", "");
    waiter.exits(0);
    assert_eq!(setup.stored_keys(), [""; 0]);
}

/// The handoff's TTL equals the full TTL here, but it has been running since before the handoff.
#[test]
fn after_a_handoff_with_a_short_ttl_the_command_waits_for_a_renewal() {
    let setup = Setup::new();
    let holder = setup.holder(&["--ttl", "3s", "k"]);
    let (proxy, url) = proxy(&setup);
    let waiter = setup.sh_on(&url, &["--ttl", "3s", "k"], "echo > started; sleep 0.3");
    until("it waits", || setup.stored_keys().len() > 1);

    // The queue entry is no longer refreshed, so the grant's validity starts in the past.
    proxy.hold(Direction::Request, true);
    std::thread::sleep(Duration::from_millis(700));
    holder.end_by(Signal::TERM).exits(143);
    std::thread::sleep(Duration::from_millis(200));
    assert!(!setup.file("started").exists(), "the command started before the lease had its full TTL");

    proxy.hold(Direction::Request, false);
    setup.until_written("started");
    waiter.exits(0);
    assert_eq!(setup.stored_keys(), [""; 0]);
}

/// With short TTLs and a queue, each command still runs once, one after another.
#[test]
fn a_queue_with_short_ttls_is_served_in_full() {
    let setup = Setup::new();
    let script = "echo in >> log; sleep 0.2; echo out >> log";
    let all: Vec<_> = (0..5).map(|_| setup.sh(&["--ttl", "9s", "k"], script)).collect();
    for one in all {
        one.exits(0);
    }
    assert_eq!(setup.until_written("log"), ["in\nout"; 5].join("\n"));
}

/// The command has never had the lock, so this is an outage and not a loss.
#[test]
fn a_handoff_that_cannot_be_extended_starts_no_command() {
    let setup = Setup::new();
    let holder = setup.holder(&["k"]);
    let (proxy, url) = proxy(&setup);
    let waiter = setup.run_on(&url, &["--ttl", "10s", "k", "--", "touch", "started"]);
    until("it waits", || setup.stored_keys().len() > 1);

    proxy.hold(Direction::Request, true);
    holder.end_by(Signal::TERM).exits(143);
    waiter.exits(69).says("the command was not run");
    assert!(!setup.file("started").exists());
}

/// The extension arrives when the handoff has expired and another client holds the lock.
#[test]
fn hold_waits_again_for_a_handoff_that_it_has_missed() {
    let setup = Setup::new();
    let holder = setup.holder(&["k"]);
    let (proxy, url) = proxy(&setup);
    let mut hold = Piped::hold(&with_long_timeout(&url), &["--ttl", "10m", "k"]);
    until("it waits", || setup.stored_keys().len() > 1);

    proxy.hold(Direction::Request, true);
    holder.end_by(Signal::TERM).exits(143);
    until("the handoff has expired", || setup.stored_keys().is_empty());
    let next = setup.holder(&["k"]);
    proxy.hold(Direction::Request, false);
    until("it waits again", || setup.stored_keys().len() > 1);
    next.end_by(Signal::TERM).exits(143);
    let granted = hold.until_event("granted");
    assert!(granted["valid_ms"].as_u64().unwrap() >= 480_000, "{granted}");
    hold.close_input();
    hold.exits(0);
}

/// The store stalls for longer than the first TTL of a handoff.
#[test]
fn a_lease_lost_before_its_command_is_waited_for_again() {
    let setup = Setup::new();
    let holder = setup.holder(&["k"]);
    let (proxy, url) = proxy(&setup);
    let waiter = setup.run_on(&url, &["--outlast", "1m", "k", "--", "touch", "started"]);
    until("it waits", || setup.stored_keys().len() > 1);

    proxy.hold(Direction::Request, true);
    holder.end_by(Signal::TERM).exits(143);
    until("the handoff has expired", || setup.stored_keys().is_empty());
    proxy.hold(Direction::Request, false);
    waiter.exits(0);
    assert!(setup.file("started").exists());
}

/// An engine may require only a timer from its caller, and that timer does not outlive a call.
#[test]
fn a_program_without_tokio_holds_the_locks_of_the_command() {
    let setup = Setup::new();
    let crate::support::Stores { postgres, mariadb, etcd, zookeeper, cluster } = setup.stores();
    let others = [format!("etcd://{}", etcd.address()), format!("zk://{}/locks", zookeeper.address())];
    for url in [setup.bare_url(), postgres.url(), mariadb.url(), cluster.url()].iter().chain(&others) {
        let url = setup.with_test_prefix(url);
        let lease = tenure::blocking::connect(&url).unwrap().mutex("k").blocking_acquire().unwrap();
        assert_eq!(setup.run_on(&url, &["--no-wait", "k", "--", "true"]).end().code(), 75, "{url}");
        tenure::blocking::wait(lease.release()).unwrap().or_lost().unwrap();
    }
}
