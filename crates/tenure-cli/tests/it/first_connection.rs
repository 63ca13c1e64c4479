//! How long the requests of protocol 2 wait for the helper's first connection.

use std::io::Write as _;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tenure_lab::patience::{HANG, check_bound};
use tenure_lab::proxy::{Direction, Opaque, Proxy, Verdict};

use crate::piped::Piped;
use crate::support::{Setup, until};

const LONGEST_RETRY_DELAY: Duration = Duration::from_secs(8);

/// A helper whose store is behind a proxy.
struct Helper {
    process: Piped,
    proxy: Proxy,
    setup: Setup,
}

impl Helper {
    /// The request timeout is longer than any test.
    fn start() -> Helper {
        Helper::with_timeout("10m")
    }

    fn with_timeout(timeout: &str) -> Helper {
        let setup = Setup::new();
        let proxy = Proxy::start(setup.server.address(), Opaque).unwrap();
        let url = format!("redis://{}?restart_wait=0&timeout={timeout}", proxy.address());
        let process = Piped::tenure(&["hold", "--many", "--protocol", "2", "--engine", &url]);
        Helper { process, proxy, setup }
    }

    fn after_failed_attempt() -> Helper {
        let mut helper = Helper::start();
        helper.fail_first_attempt();
        helper
    }

    fn fail_first_attempt(&mut self) {
        self.proxy.refuse(true);
        self.acquire("first", &json!({}));
        assert_eq!(self.outcome()["kind"], "unavailable");
    }

    /// Asserts that the next request waits for a connection beyond its own wait, and gets a real lock.
    fn assert_waits_for_connection(&mut self) {
        self.freeze();
        let mut fields = without_lock();
        fields["wait_ms"] = json!(2000);
        self.acquire("k", &fields);
        std::thread::sleep(Duration::from_millis(2500));
        self.proxy.heal();
        let outcome = self.outcome();
        assert!(outcome["event"] == "granted" && outcome["token"] != "0", "{outcome}");
    }

    fn acquire(&mut self, key: &str, fields: &Value) {
        let mut request = fields.clone();
        request["op"] = json!("acquire");
        request["id"] = json!(key);
        request["key"] = json!(key);
        writeln!(self.process.input(), "{request}").unwrap();
    }

    fn outcome(&mut self) -> Value {
        let events = std::iter::repeat_with(|| serde_json::from_str::<Value>(&self.process.line()).unwrap());
        events.into_iter().find(|event| event["event"] == "granted" || event["event"] == "failed").unwrap()
    }

    /// Lets the store accept connections, but not reply.
    fn freeze(&self) {
        self.proxy.hold(Direction::Reply, true);
        self.proxy.refuse(false);
    }
}

fn without_lock() -> Value {
    json!({ "wait_ms": 500, "policy": { "run_without_lock_ms": 30_000 } })
}

#[test]
fn the_first_attempt_outlasts_the_wait_and_degrades_nothing() {
    Helper::start().assert_waits_for_connection();
}

#[test]
fn a_rejected_login_is_not_reported_after_its_repair() {
    let mut helper = Helper::start();
    let mut administrator = helper.setup.server.raw(0).unwrap();
    administrator.demand(&["ACL", "SETUSER", "default", "off"]).unwrap();
    helper.acquire("first", &json!({}));
    assert_eq!(helper.outcome()["kind"], "denied");
    administrator.demand(&["ACL", "SETUSER", "default", "on"]).unwrap();
    helper.assert_waits_for_connection();
}

#[test]
fn a_request_does_not_inherit_the_failure_of_a_background_attempt() {
    let mut helper = Helper::with_timeout("5s");
    helper.fail_first_attempt();
    helper.freeze();
    until("an attempt has begun", || helper.proxy.requests() > 0);
    helper.proxy.half_open();
    helper.proxy.heal();
    helper.acquire("k", &json!({}));
    assert_eq!(helper.outcome()["event"], "granted");
}

#[test]
fn an_idle_helper_stops_connecting_and_later_starts_like_a_new_one() {
    let mut helper = Helper::after_failed_attempt();
    // The proxy counts only the connections that it accepts.
    helper.proxy.rule(|_| Verdict::Cut);
    helper.proxy.refuse(false);
    let begun = Instant::now();
    let mut connections = helper.proxy.connections();
    let mut quiet_since = Instant::now();
    while quiet_since.elapsed() < LONGEST_RETRY_DELAY * 2 {
        assert!(begun.elapsed() < HANG, "the helper keeps connecting");
        std::thread::sleep(Duration::from_millis(100));
        if helper.proxy.connections() > connections {
            connections = helper.proxy.connections();
            quiet_since = Instant::now();
        }
    }
    helper.proxy.clear_rule();
    helper.assert_waits_for_connection();
}

#[test]
fn later_requests_keep_their_limits() {
    let mut helper = Helper::after_failed_attempt();
    helper.freeze();
    let begun = Instant::now();
    helper.acquire("plain", &json!({ "wait_ms": 500 }));
    assert_eq!(helper.outcome()["kind"], "unavailable");
    helper.acquire("degraded", &without_lock());
    assert_eq!(helper.outcome()["token"], "0");
    check_bound(begun.elapsed(), Duration::from_millis(1500));
}

#[test]
fn a_policy_does_not_wait_for_a_second_attempt() {
    let mut helper = Helper::with_timeout("2s");
    helper.freeze();
    let begun = Instant::now();
    helper.acquire("k", &without_lock());
    assert_eq!(helper.outcome()["token"], "0");
    check_bound(begun.elapsed(), Duration::from_secs(3));
}

#[test]
fn connecting_continues_without_a_request() {
    let helper = Helper::after_failed_attempt();
    helper.proxy.heal();
    until("the helper has connected", || helper.proxy.replies() > 0);
}

#[test]
fn a_request_gets_its_lock_as_soon_as_the_store_has_returned() {
    for fields in [json!({ "wait_ms": 0 }), json!({ "policy": { "run_without_lock_ms": 30_000 } })] {
        let mut helper = Helper::after_failed_attempt();
        helper.proxy.heal();
        helper.acquire("k", &fields);
        let outcome = helper.outcome();
        assert!(outcome["event"] == "granted" && outcome["token"] != "0", "{outcome}");
    }
}
