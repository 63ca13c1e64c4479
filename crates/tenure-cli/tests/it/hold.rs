//! `tenure hold`, as a program in another language uses it.

use std::io::{Read as _, Write};
use std::os::unix::process::ExitStatusExt as _;
use std::process::Stdio;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tenure_lab::patience::check_bound;

use crate::piped::{Piped, urls};
use crate::support::{Launch, Setup, retry_until_answered, shell, tenure, until, until_queued};

/// The holders of a key, according to `tenure who`.
fn holders(url: &str, key: &str) -> Vec<serde_json::Value> {
    let row = tenure(&["who", "--json", "--engine", url, key]).exits(0).json();
    row["holders"].as_array().unwrap().clone()
}

#[test]
fn the_lock_is_held_until_the_input_is_closed() {
    let setup = Setup::new();
    for url in urls(&setup) {
        let (mut hold, granted) = Piped::holding(&url, &["--ttl", "20s", "--value", "build 7", "jobs/1"]);
        let fields: Vec<&String> = granted.as_object().unwrap().keys().collect();
        let wanted = "at engine event key owner raw_token term_ms token v valid_ms valid_until_boot_ms";
        assert_eq!(fields, wanted.split(' ').collect::<Vec<_>>(), "{granted}");
        assert_eq!((&granted["key"], &granted["term_ms"]), (&"jobs/1".into(), &20_000.into()));
        let token: u64 = granted["token"].as_str().unwrap().parse().unwrap();
        let raw: u64 = granted["raw_token"].as_str().unwrap().parse().unwrap();
        assert_eq!(token >> 10, raw);
        assert!((15_000..20_000).contains(&granted["valid_ms"].as_u64().unwrap()), "{granted}");
        let at = granted["at"].as_str().unwrap();
        assert!(at.len() == 24 && at.starts_with("20") && at.ends_with('Z'), "{at}");
        let holders = holders(&url, "jobs/1");
        assert_eq!(holders.len(), 1);
        assert_eq!(holders[0]["owner"], granted["owner"]);
        assert_eq!(holders[0]["pid"], hold.pid());
        assert_eq!(holders[0]["value"], "build 7");

        // Input is discarded, however long it is.
        hold.input().write_all(&vec![b'x'; 1_000_000]).unwrap();
        assert_eq!(hold.line_within(Duration::from_millis(300)), None, "one event, one line");
        hold.close_input();
        let released = hold.event("released");
        assert_eq!(released["token"], granted["token"]);
        hold.exits(0).prints("").is_silent();
        assert_eq!(crate::hold::holders(&url, "jobs/1"), [] as [serde_json::Value; 0]);

        let mut next = Piped::hold(&url, &["jobs/1"]);
        let next = next.event("granted")["token"].as_str().unwrap().parse::<u64>().unwrap();
        assert!(next > token);
    }
}

#[test]
fn an_input_that_is_already_closed_releases_immediately() {
    let setup = Setup::new();
    tenure(&["hold", "--engine", &setup.url(), "k"]).exits(0);
    assert_eq!(setup.stored_keys(), [""; 0]);
}

/// This includes a store that the first clients have to create.
#[test]
fn concurrent_first_clients_all_acquire() {
    let setup = Setup::new();
    for url in urls(&setup) {
        let mut all: Vec<_> = (0..6).map(|n| Piped::hold(&url, &[&format!("k{n}")])).collect();
        for hold in &mut all {
            hold.event("granted");
        }
    }
}

#[test]
fn a_signal_releases_the_lock() {
    let setup = Setup::new();
    for url in urls(&setup) {
        for (signal, code) in [(Signal::INT, 130), (Signal::TERM, 143), (Signal::HUP, 129)] {
            let (mut hold, _) = Piped::holding(&url, &["k"]);
            hold.signal(signal);
            hold.event("released");
            hold.exits(code);
            assert_eq!(holders(&url, "k").len(), 0);
        }
    }
}

#[test]
fn waiting_events_name_the_holder() {
    let setup = Setup::new();
    // Redlock has no queue.
    for url in urls(&setup).into_iter().filter(|url| !url.starts_with("redlock:")) {
        eprintln!("testing {url}");
        let mut first = Piped::hold(&url, &["k"]);
        let token = first.event("granted")["token"].clone();
        let mut second = Piped::hold(&url, &["k"]);
        let waiting = second.waiting_with("pid");
        assert_eq!(waiting["pid"], first.pid(), "{waiting}");
        assert!(waiting["host"].is_string() && waiting["at"].is_string(), "{waiting}");
        until_queued(&url, "k");
        let mut third = Piped::hold(&url, &["k"]);
        assert_eq!(third.waiting_with("ahead")["ahead"], 1);
        first.close_input();
        first.event("released");
        let granted = second.until_event("granted");
        assert!(granted["valid_ms"].as_u64().unwrap() > 20_000, "it waited for its full TTL: {granted}");
        let number = |token: &serde_json::Value| token.as_str().unwrap().parse::<u64>().unwrap();
        assert!(number(&granted["token"]) > number(&token));
        // The third client is notified of the new holder.
        let pid = second.pid();
        while third.event("waiting")["pid"] != pid {}
        third.end_by(Signal::INT).exits(130);
        second.close_input();
        second.event("released");
    }
    assert_eq!(setup.stored_keys(), [""; 0], "nothing is left in a queue");
}

#[test]
fn a_loss_is_reported_and_gives_76() {
    let setup = Setup::new();
    let (mut hold, granted) = Piped::holding(&setup.url(), &["--ttl", "9s", "k"]);
    setup.redis(&["SET", "k", "somebody-else", "PX", "3600000"]);
    let lost = hold.event("lost");
    assert_eq!((&lost["cause"], &lost["token"]), (&"taken".into(), &granted["token"]));
    hold.exits(76);

    setup.redis(&["DEL", "k"]);
    let (mut hold, _) = Piped::holding(&setup.bare_url(), &["--ttl", "3s", "k"]);
    setup.server.pause().unwrap();
    assert_eq!(hold.event("lost")["cause"], "expired");
    hold.exits(76);
    setup.server.resume().unwrap();
}

/// A program that ignores TERM is killed after the grace period. Any other program dies of TERM.
#[test]
fn a_loss_terminates_the_supervised_program() {
    let setup = Setup::new();
    for (script, signal) in [("trap '' TERM; echo; exec sleep 60", 9), ("echo; exec sleep 60", 15)] {
        let mut program = shell(script).stdout(Stdio::piped()).spawn().unwrap();
        program.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let pid = program.id().to_string();
        let words = ["--ttl", "9s", "--grace", "1s", "--program", &pid, "k"];
        let (mut hold, _) = Piped::holding(&setup.url(), &words);
        setup.redis(&["DEL", "k"]);
        assert_eq!(hold.event("lost")["cause"], "taken");
        assert_eq!(program.wait().unwrap().signal(), Some(signal));
        hold.exits(76);
    }
    tenure(&["hold", "--engine", &setup.url(), "--program", "1", "k"]).exits(64).says("--program");
}

#[test]
fn a_busy_lock_gives_75() {
    let setup = Setup::new();
    let (_first, _) = Piped::holding(&setup.url(), &["k"]);
    let alone = setup.stored_keys();
    for words in [&["--no-wait", "k"][..], &["--wait", "300ms", "k"], &["--wait", "0", "k"]] {
        let end = retry_until_answered(|| Piped::hold(&setup.url(), words).end()).exits(75);
        assert!(end.err.contains("\"k\"") && !end.out.contains("granted"), "{end:?}");
        assert_eq!(setup.stored_keys(), alone);
    }
}

#[test]
fn renewals_are_reported_on_request() {
    let setup = Setup::new();
    let (mut hold, granted) = Piped::holding(&setup.url(), &["--ttl", "3s", "--renewals", "k"]);
    for _ in 0..5 {
        let renewed = hold.event("renewed");
        assert_eq!(renewed["token"], granted["token"]);
        assert!((1500..3000).contains(&renewed["valid_ms"].as_u64().unwrap()), "{renewed}");
    }
}

/// A full pipe makes `tenure hold` neither lose the lock nor keep it for too long.
#[test]
fn a_stalled_reader_affects_neither_renewal_nor_release() {
    let setup = Setup::new();
    let mut hold = Piped::hold(&setup.url(), &["--ttl", "9s", "--renewals", "k"]);
    hold.shrink_output_pipe();
    hold.event("granted");
    hold.fill_output();
    // This is longer than the TTL of the first renewal whose event finds the pipe full.
    std::thread::sleep(Duration::from_secs(13));
    assert!(setup.is_held("k"));
    hold.close_input();
    assert_eq!(hold.code(), Some(0));
    assert!(!setup.is_held("k"), "released, not left to expire");
}

#[test]
fn a_closed_output_releases() {
    let setup = Setup::new();
    let url = setup.url();
    let (mut hold, _) = Piped::holding(&url, &["--ttl", "1h", "k"]);
    let mut waiter = Piped::hold(&url, &["k"]);
    assert!(waiter.line().contains("waiting"));
    let alone = 1;
    until("it waits", || setup.stored_keys().len() > alone);
    waiter.close_output();
    assert_eq!(waiter.code(), Some(141));
    assert_eq!(setup.stored_keys().len(), alone, "it left the queue: {:?}", setup.stored_keys());

    let closed = Instant::now();
    hold.close_output();
    setup.until_held("k", false);
    check_bound(closed.elapsed(), Duration::from_secs(2));
    assert_eq!(hold.code(), Some(141));
}

/// The program is killed, which closes the pipe.
#[test]
fn the_lock_is_released_when_the_calling_program_is_killed() {
    let setup = Setup::new();
    let script = r#""$0" hold --engine "$1" --ttl 1h k < fifo & exec 3> fifo; wait"#;
    let user =
        shell(&format!("mkfifo fifo; {script}")).arg(setup.url()).current_dir(setup.file(".")).launch();
    setup.until_held("k", true);
    user.end_by(Signal::KILL);
    setup.until_held("k", false);
}

#[test]
fn invalid_input_and_store_errors_have_their_exit_statuses() {
    let setup = Setup::with_password("right");
    let free = std::net::SocketAddr::from(([127, 0, 0, 1], tenure_lab::server::free_port().unwrap()));
    let address = setup.server.address();
    let table = [
        (format!("redis://{free}"), "k", 69, "connect"),
        (format!("redis://:wrong-secret@{address}"), "k", 69, "connect"),
        (format!("redis://:right@{address}"), "", 64, "must not be empty"),
        (format!("redis://:right@{address}"), "a\u{1b}b", 64, "a\\u{1b}b"),
        ("nosuch:".to_owned(), "k", 64, "no engine is known"),
    ];
    for words in [&["hold"][..], &["who"], &["release", "--force"]] {
        for (url, key, code, says) in &table {
            let end = tenure(&[words, &["--engine", url, key]].concat()).exits(*code);
            end.prints("").omits("secret");
            assert!(end.err.starts_with("tenure: ") && end.err.contains(says), "{words:?} {url}: {end:?}");
        }
    }
    tenure(&["hold", "--engine", &setup.url(), "--ttl", "0s", "k"]).exits(64);
}
