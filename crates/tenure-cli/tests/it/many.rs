//! `tenure hold --many`. Most tests of its protocol are in `python/tests/test_protocol.py`.

use std::io::Write;

use rustix::process::Signal;
use serde_json::{Value, json};
use tenure_lab::raw::redis;

use crate::piped::Piped;
use crate::support::{Launch, Setup, tenure};

/// Starts `tenure hold --many`, and waits until it is ready.
fn many(setup: &Setup) -> Piped {
    let mut many = Piped::tenure(&["hold", "--many", "--protocol", "2", "--engine", &setup.url()]);
    many.event("ready");
    many
}

fn send(many: &mut Piped, request: &Value) {
    writeln!(many.input(), "{request}").unwrap();
}

/// Skips to the next event of this name, which must belong to request `id`.
fn event(many: &mut Piped, id: &Value, name: &str) -> Value {
    let event = many.until_event(name);
    assert_eq!(&event["id"], id, "{event}");
    event
}

#[test]
fn a_client_of_another_protocol_is_told_the_step_and_gets_no_event() {
    for protocol in [&[][..], &["--protocol", "1"], &["--protocol", "3"]] {
        let mut command = tenure(&["hold", "--many", "--engine", "memory:"]);
        command.args(protocol).exits(64).prints("").says("pass --protocol 2");
    }
}

#[test]
fn a_single_lock_rejects_the_options_of_many() {
    for option in ["--protocol=2", "--test-store", "--exit-with-parent"] {
        tenure(&["hold", option, "k"]).env("TENURE_URL", "memory:").exits(64).prints("");
    }
}

/// A service manager sends SIGTERM to all processes of a service while the program is still working.
#[test]
fn locks_outlast_sigterm_and_closing_the_input_releases_them() {
    let setup = Setup::new();
    let mut many = many(&setup);
    send(&mut many, &json!({"id": "held", "op": "acquire", "key": "k", "ttl_ms": 3_600_000}));
    event(&mut many, &json!("held"), "granted");
    many.signal(Signal::TERM);
    send(&mut many, &json!({"id": 2, "op": "acquire", "key": "k", "wait_ms": 0}));
    assert_eq!(event(&mut many, &json!(2), "failed")["kind"], "busy");
    many.close_input();
    assert_eq!(event(&mut many, &json!("held"), "lost")["cause"], "closed");
    many.exits(0).is_silent();
    assert_eq!(setup.stored_keys(), [""; 0]);
}

/// A lookup lists all holders of the key, which is expensive for a large semaphore.
#[test]
fn waiters_for_one_key_share_the_lookup_of_its_holder() {
    const WAITERS: usize = 40;
    let setup = Setup::new();
    let _holder = setup.holder(&["--ttl", "1h", "k"]);
    let mut many = many(&setup);
    setup.redis(&["CONFIG", "SET", "slowlog-log-slower-than", "0", "slowlog-max-len", "100000"]);
    let begun = std::time::Instant::now();
    for id in 0..WAITERS {
        send(&mut many, &json!({"id": id, "op": "acquire", "key": "k", "report_holder": true}));
    }
    for _ in 0..WAITERS {
        many.until_event("waiting");
    }
    // Of the scripts that this test causes, only a lookup declares the key of the run record.
    let log = setup.redis(&["SLOWLOG", "GET", "100000"]);
    let lookups = scripts_that_declare(&log, "tenure:{k}:note");
    let one_a_second = begun.elapsed().as_secs() + 2;
    assert!((1..=one_a_second).contains(&lookups), "{lookups} lookups");
}

/// Counts the scripts in a slow log that name `key` among their arguments.
fn scripts_that_declare(log: &redis::Value, key: &str) -> u64 {
    let redis::Value::List(entries) = log else { panic!("no slow log: {log:?}") };
    let mut count = 0;
    for entry in entries {
        let redis::Value::List(fields) = entry else { panic!("no log entry: {entry:?}") };
        let command = fields[3].clone().texts();
        if command[0].starts_with("EVAL") && command.iter().any(|word| word == key) {
            count += 1;
        }
    }
    count
}
