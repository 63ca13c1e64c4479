//! `tenure hold --many`, as a program that holds many locks uses it.

use std::io::Write;

use rustix::process::Signal;
use serde_json::{Value, json};
use tenure_lab::raw::redis;

use crate::piped::Piped;
use crate::support::{Setup, shell};

/// Starts `tenure hold --many`, and waits until it is ready.
fn many(setup: &Setup) -> Piped {
    let mut many = Piped::tenure(&["hold", "--many", "--engine", &setup.url()]);
    assert_eq!(many.event("ready")["engine"], "redis");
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
fn events_carry_their_request_id_and_closing_the_input_releases_all_locks() {
    let setup = Setup::new();
    let mut many = many(&setup);
    let [first, second] = [json!(1), json!("two")];
    send(&mut many, &json!({"id": first, "hold": ["--ttl", "1h", "k"]}));
    let token = event(&mut many, &first, "granted")["token"].clone();
    send(&mut many, &json!({"id": second, "hold": ["--ttl", "1h", "k"]}));
    event(&mut many, &second, "waiting");
    send(&mut many, &json!({"id": first, "release": true}));
    // Events of different requests have no order.
    let events = std::iter::repeat_with(|| many.json()).filter(|event| event["event"] != "waiting");
    let mut events: Vec<Value> = events.take(2).collect();
    events.sort_by_key(|event| event["id"] == second);
    let [released, granted] = &events[..] else { unreachable!("two were taken") };
    assert_eq!(
        [&released["event"], &released["id"], &released["token"]],
        [&json!("released"), &first, &token]
    );
    assert_eq!([&granted["event"], &granted["id"]], [&json!("granted"), &second]);
    // The id of a finished request can be reused, and a waiting request can be cancelled.
    send(&mut many, &json!({"id": first, "hold": ["k"]}));
    event(&mut many, &first, "waiting");
    send(&mut many, &json!({"id": first, "release": true}));
    assert!(event(&mut many, &first, "released")["token"].is_null());
    // A service manager sends SIGTERM to all processes of a service while the program is still working.
    many.signal(Signal::TERM);
    send(&mut many, &json!({"id": first, "hold": ["--no-wait", "k"]}));
    assert_eq!(event(&mut many, &first, "failed")["code"], 75);
    many.close_input();
    event(&mut many, &second, "released");
    many.exits(0).is_silent();
    assert_eq!(setup.stored_keys(), [""; 0]);
}

#[test]
fn invalid_requests_are_rejected_without_affecting_others() {
    let setup = Setup::new();
    let mut many = many(&setup);
    send(&mut many, &json!({"id": 1, "hold": ["--ttl", "1h", "k"]}));
    event(&mut many, &json!(1), "granted");
    let table = [
        (r#"{"id":2}"#, json!(2), "either \"hold\" or \"release\""),
        (r#"{"id":2,"hold":["k"],"release":true}"#, json!(2), "either"),
        (r#"{"id":2,"hold":[]}"#, json!(2), "<KEY>"),
        (r#"{"id":2,"hold":[""]}"#, json!(2), "must not be empty"),
        (r#"{"id":2,"hold":["--ttl","soon","k"]}"#, json!(2), "--ttl"),
        (r#"{"id":2,"hold":["--program","1","k"]}"#, json!(2), "--program"),
        (r#"{"id":1,"hold":["l"]}"#, json!(1), "in use"),
        (r#"{"id":null,"hold":["l"]}"#, Value::Null, "a number or a string"),
        (r#"{"id":2,"hold":"k"}"#, Value::Null, "invalid request"),
        ("release 1", Value::Null, "invalid request"),
    ];
    for (request, id, why) in table {
        writeln!(many.input(), "{request}").unwrap();
        let failed = event(&mut many, &id, "failed");
        assert_eq!(failed["code"], 64, "{failed}");
        assert!(failed["message"].as_str().unwrap().contains(why), "{request}: {failed}");
    }
    send(&mut many, &json!({"id": 1, "release": true}));
    event(&mut many, &json!(1), "released");
}

/// A program that ignores TERM is killed after the grace period. Any other program dies of TERM.
#[test]
fn a_loss_terminates_the_supervised_program() {
    let setup = Setup::new();
    let mut many = many(&setup);
    for (says, signal) in [("trap '' TERM; echo; exec sleep 60", 9), ("echo; exec sleep 60", 15)] {
        let mut program = shell(says).stdout(std::process::Stdio::piped()).spawn().unwrap();
        std::io::Read::read_exact(program.stdout.as_mut().unwrap(), &mut [0]).unwrap();
        let pid = program.id().to_string();
        let words = ["--ttl", "9s", "--grace", "1s", "--program", &pid, "k"];
        send(&mut many, &json!({"id": signal, "hold": words}));
        event(&mut many, &json!(signal), "granted");
        setup.redis(&["DEL", "k"]);
        assert_eq!(event(&mut many, &json!(signal), "lost")["cause"], "taken");
        let status = program.wait().unwrap();
        assert_eq!(std::os::unix::process::ExitStatusExt::signal(&status), Some(signal));
    }
}

#[test]
fn a_line_that_is_too_long_gets_one_error_and_no_part_of_it_is_a_request() {
    let setup = Setup::new();
    let mut many = many(&setup);
    let padding = " ".repeat(3 * 64 * 1024);
    writeln!(many.input(), "{padding}{}", json!({"id": 1, "hold": ["tail"]})).unwrap();
    send(&mut many, &json!({"id": 2, "hold": ["--ttl", "1h", "k"]}));
    let failed = many.event("failed");
    assert!(failed["message"].as_str().unwrap().contains("65536 bytes"), "{failed}");
    event(&mut many, &json!(2), "granted");
    assert_eq!(setup.stored_keys(), ["k"]);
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
        send(&mut many, &json!({"id": id, "hold": ["k"]}));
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
