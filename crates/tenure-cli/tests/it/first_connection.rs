//! How long the requests of protocol 2 wait for the helper's first connection.

use std::io::Write as _;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tenure_testkit::patience::check_bound;
use tenure_testkit::proxy::{Direction, Opaque, Proxy};

use crate::piped::Piped;
use crate::support::{Setup, until};

/// A helper whose store is behind a proxy. Its request timeout is longer than any test.
struct Helper {
    process: Piped,
    proxy: Proxy,
    _setup: Setup,
}

impl Helper {
    fn start() -> Helper {
        let setup = Setup::new();
        let proxy = Proxy::start(setup.server.address(), Opaque).unwrap();
        let url = format!("redis://{}?timeout=10m", proxy.address());
        let process = Piped::tenure(&["hold", "--many", "--protocol", "2", "--engine", &url]);
        Helper { process, proxy, _setup: setup }
    }

    fn after_failed_attempt() -> Helper {
        let mut helper = Helper::start();
        helper.proxy.refuse(true);
        helper.acquire("first", &json!({}));
        assert_eq!(helper.outcome()["kind"], "unavailable");
        helper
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
    let mut helper = Helper::start();
    helper.freeze();
    let mut fields = without_lock();
    fields["wait_ms"] = json!(2000);
    helper.acquire("k", &fields);
    std::thread::sleep(Duration::from_millis(2500));
    helper.proxy.heal();
    let outcome = helper.outcome();
    assert!(outcome["event"] == "granted" && outcome["token"] != "0", "{outcome}");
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
    let setup = Setup::new();
    let proxy = Proxy::start(setup.server.address(), Opaque).unwrap();
    let url = format!("redis://{}", proxy.address());
    let process = Piped::tenure(&["hold", "--many", "--protocol", "2", "--engine", &url]);
    let mut helper = Helper { process, proxy, _setup: setup };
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
