//! A helper that supervises a program, and has as many open requests as it accepts.

use std::io::{BufRead as _, BufReader, BufWriter, Write as _};
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use tenure_lab::proxy::{Direction, Opaque, Proxy};

use crate::support::{Launch, Running, Setup, runs, tenure, until_queued};

const OPEN_REQUESTS: usize = 100_000;

/// Sends a helper the requests that `fields` describes, and cuts it off from its store before the request `cut_at`.
fn the_program_ends_before_the_next_holder_begins(cut_at: usize, fields: fn(usize) -> Value) {
    let setup = Setup::new();
    let proxy = Proxy::start(setup.server.address(), Opaque).unwrap();
    let url = format!("redis://{}?timeout=60s", proxy.address());
    let mut command = tenure(&["hold", "--many", "--protocol", "2", "--engine", &url]);
    let mut helper = Running::start(command.stdin(Stdio::piped()), Some(Stdio::piped()));
    let mut requests = BufWriter::new(helper.child.stdin.take().unwrap());
    let mut events = BufReader::new(helper.child.stdout.take().unwrap()).lines().map_while(Result::ok);

    // It ignores the first signal, so only the last deadline ends it.
    let program = Command::new("sleep").arg("600").launch();
    let supervised = json!({"pid": program.child.id(), "signal": "WINCH"});
    let acquire = json!({"id": "held", "op": "acquire", "key": "k", "ttl_ms": 3000, "program": supervised});
    writeln!(requests, "{acquire}").and_then(|()| requests.flush()).unwrap();
    assert!(events.any(|event| event.contains(r#""event":"granted""#)));
    let next_holder = setup.sh(&["k"], &format!("grep State: /proc/{}/status", program.pid()));
    until_queued(&setup.url(), "k");
    assert!(runs(&program.pid()));

    let reader =
        std::thread::spawn(move || events.filter(|event| event.contains(r#""event":"failed""#)).count());
    for id in 1..OPEN_REQUESTS {
        if id == cut_at {
            proxy.hold(Direction::Request, true);
        }
        let mut request = fields(id);
        request["id"] = json!(id);
        request["op"] = json!("acquire");
        writeln!(requests, "{request}").unwrap();
    }
    requests.flush().unwrap();
    // The program is a zombie, because this test has not reaped it.
    next_holder.exits(0).shows("zombie");
    drop(requests);
    assert_eq!(reader.join().unwrap(), OPEN_REQUESTS - 1);
}

#[test]
fn timeouts_do_not_delay_the_stop_of_a_program() {
    the_program_ends_before_the_next_holder_begins(
        1,
        |id| json!({"key": format!("other/{id}"), "wait_ms": 50}),
    );
}

#[test]
fn open_requests_do_not_delay_the_stop_of_a_program() {
    the_program_ends_before_the_next_holder_begins(OPEN_REQUESTS - 1, |_| json!({"key": "k"}));
}
