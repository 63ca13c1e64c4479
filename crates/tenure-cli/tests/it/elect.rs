//! `tenure elect`, whose command runs only on the leader, and `tenure observe`, which shows the leader.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;

use tenure_lab::patience::HANG;
use tenure_lab::raw::redis::Raw;
use tenure_lab::server::{Data, PRIMARY, Sentinel, can_run};

use crate::piped::Piped;
use crate::support::{Launch, Running, Setup, runs, tenure, until, until_queued};

/// A job that logs its name and whether the previous leader's job still runs. It then runs until it is terminated.
const LEAD: &str = "\
    [ -f last ] && kill -0 $(cat last) 2>/dev/null && echo \"$0 beside another\" >> beside; \
    echo $$ > last; echo $0 >> leaders; while :; do sleep 0.2; done";

fn elect(setup: &Setup, url: &str, words: &[&str]) -> Running {
    tenure(&["elect", "--engine", url]).args(words).current_dir(setup.file(".")).launch()
}

/// A candidate whose command is [`LEAD`].
fn candidate(setup: &Setup, url: &str, options: &[&str], name: &str) -> Running {
    elect(setup, url, &[options, &["k", "--", "sh", "-c", LEAD, name]].concat())
}

fn until_leaders(setup: &Setup, leaders: &str) {
    until(&format!("{leaders} have led"), || setup.read("leaders").replace('\n', " ") == leaders);
    assert!(!setup.file("beside").exists(), "{:?}", std::fs::read_to_string(setup.file("beside")));
}

#[test]
fn a_standby_ignores_reload_signals() {
    let setup = Setup::new();
    let url = setup.url();
    let one = candidate(&setup, &url, &[], "one");
    until_leaders(&setup, "one ");
    let two = candidate(&setup, &url, &[], "two");
    until_queued(&url, "k");
    for signal in [Signal::HUP, Signal::USR1, Signal::USR2] {
        two.signal(signal);
    }
    drop(one);
    until_leaders(&setup, "one two ");
}

#[test]
fn a_killed_leaders_command_is_dead_before_the_next_one_leads() {
    let setup = Setup::new();
    for url in [setup.sqlite(), setup.url()] {
        let start = |name| candidate(&setup, &url, &["--ttl", "4s"], name);
        let one = start("one");
        until_leaders(&setup, "one ");
        let two = start("two");
        until_queued(&url, "k");
        until_leaders(&setup, "one ");
        let pid = setup.until_written("last");
        one.signal(Signal::KILL);
        until_leaders(&setup, "one two ");
        assert!(!runs(&pid));
        two.end_by(Signal::TERM).exits(143);
        setup.remove(&["last", "leaders"]);
    }
}

/// Starts the leader "one", and suspends it while its lock can still expire. On SQLite, a renewed lock lasts as long as
/// its process, so a leader that has renewed before the signal is started again.
fn suspended_leader(setup: &Setup, url: &str) -> Running {
    let begun = Instant::now();
    loop {
        let leader = candidate(setup, url, &["--ttl", "4s"], "one");
        until_leaders(setup, "one ");
        leader.suspend_between_writes();
        let who = tenure(&["who", "--json", "--engine", url, "k"]).finish();
        let status: Value = serde_json::from_str(&who.out).unwrap_or_default();
        if status["holders"][0]["remaining_ms"].as_u64().is_some_and(|remaining_ms| remaining_ms <= 4000) {
            return leader;
        }
        assert!(begun.elapsed() < HANG, "the leader was never suspended in time: {who:?}");
        leader.signal(Signal::CONT);
        leader.end_by(Signal::TERM);
        setup.remove(&["last", "leaders"]);
    }
}

#[test]
fn a_leader_paused_past_its_ttl_becomes_a_candidate_again() {
    let setup = Setup::new();
    for url in [setup.sqlite(), setup.url()] {
        let mut one = suspended_leader(&setup, &url);
        let two = candidate(&setup, &url, &["--ttl", "4s"], "two");
        until_leaders(&setup, "one two ");
        one.signal(Signal::CONT);
        std::thread::sleep(Duration::from_millis(500));
        // A signal that is ignored by default does not end a candidate either.
        one.signal(Signal::WINCH);
        std::thread::sleep(Duration::from_millis(200));
        assert!(one.is_running(), "{:?}", one.end());
        until_leaders(&setup, "one two ");
        two.end_by(Signal::TERM).exits(143);
        until_leaders(&setup, "one two one ");
        let end = one.end_by(Signal::INT).exits(130);
        assert_eq!(end.err.matches("lost \"k\"").count(), 1, "{end:?}");
        setup.remove(&["last", "leaders"]);
    }
}

#[test]
fn the_leader_resigns_with_the_commands_status() {
    let setup = Setup::new();
    let script = "echo $TENURE_KEY $TENURE_TOKEN; exit 7";
    let end = elect(&setup, &setup.url(), &["k", "--", "sh", "-c", script]).exits(7);
    end.is_silent();
    assert!(end.out.strip_prefix("k ").unwrap().trim().parse::<u64>().unwrap() > 0, "{end:?}");
    assert_eq!(setup.stored_keys(), [""; 0]);

    elect(&setup, &setup.url(), &["k", "--", "/nowhere/at/all"]).exits(127);
    let script = "trap 'exit 5' TERM; echo > ready; while :; do sleep 0.2; done";
    let run = elect(&setup, &setup.url(), &["k", "--", "sh", "-c", script]);
    setup.until_written("ready");
    let waiting = elect(&setup, &setup.url(), &["k", "--", "touch", "led"]);
    until("another one waits", || setup.stored_keys().len() > 1);
    waiting.end_by(Signal::INT).exits(130);
    until("the waiter has left the queue", || setup.stored_keys() == ["k"]);
    run.end_by(Signal::TERM).exits(5);
    assert!(!setup.file("led").exists());
}

/// Each hook logs its name and its token.
const HOOKS: [&str; 4] = [
    "--on-gain",
    "echo \"gain $TENURE_TOKEN\" >> log",
    "--on-loss",
    "sleep 0.3; echo \"loss $TENURE_TOKEN\" >> log",
];

#[test]
fn hooks_run_around_the_command_and_before_the_next_leader() {
    let setup = Setup::new();
    let work = "echo \"work $TENURE_TOKEN\" >> log; until [ -f stop ]; do sleep 0.2; done; exit 4";
    for url in [setup.sqlite(), setup.url()] {
        let start = || elect(&setup, &url, &[&HOOKS[..], &["k", "--", "sh", "-c", work]].concat());
        let log = || setup.read("log");
        let one = start();
        until("it works", || log().contains("work"));
        let two = start();
        until_queued(&url, "k");
        one.end_by(Signal::TERM).exits(143).is_silent();
        until("the other one works", || log().matches("work").count() == 2);
        setup.write("stop", "");
        two.exits(4);
        let log = log();
        let lines: Vec<_> = log.lines().map(|line| line.split_once(' ').unwrap()).collect();
        let words: Vec<_> = lines.iter().map(|(word, _)| *word).collect();
        assert_eq!(words, ["gain", "work", "loss", "gain", "work", "loss"]);
        let token = |line: usize| lines[line].1;
        assert!(token(0) == token(2) && token(3) == token(5) && token(0) != token(3), "{lines:?}");
        setup.remove(&["log", "stop"]);
    }
}

/// The hooks also run after a loss, and the candidate then leads again.
#[test]
fn hooks_run_after_a_loss_and_their_failures_are_only_reported() {
    let setup = Setup::new();
    let options = ["--ttl=9s", "--on-gain=exit 3", "--on-loss=echo loss >> log; exit 5"];
    let run = candidate(&setup, &setup.url(), &options, "one");
    until_leaders(&setup, "one ");
    setup.redis(&["DEL", "k"]);
    until_leaders(&setup, "one one ");
    let end = run.end_by(Signal::TERM).exits(143);
    for message in ["--on-gain exited with status 3", "--on-loss exited with status 5"] {
        assert_eq!(end.err.matches(message).count(), 2, "{end:?}");
    }
    assert_eq!(setup.until_written("log"), "loss\nloss");
}

#[test]
fn a_hanging_hook_is_stopped_by_a_signal_or_its_timeout() {
    let setup = Setup::new();
    let hangs = "echo $$ > hangs; while :; do sleep 0.2; done";
    let start = |words: &[&str]| elect(&setup, &setup.url(), words);
    let run = start(&["--on-gain", hangs, "--on-loss", "echo > lost", "k", "--", "touch", "ran"]);
    let pid = setup.until_written("hangs");
    run.end_by(Signal::TERM).exits(143);
    assert!(!runs(&pid) && setup.file("lost").exists() && !setup.file("ran").exists());
    assert_eq!(setup.stored_keys(), [""; 0]);

    let end = start(&["--on-loss", &format!("trap '' TERM; {hangs}"), "k", "--", "true"]).exits(0);
    end.says("--on-loss did not finish in time");
    assert!(!runs(&setup.until_written("hangs")));

    // Killing `tenure` also ends the hook that it waits for.
    setup.remove(&["hangs"]);
    let run = start(&["--on-gain", hangs, "k", "--", "touch", "ran"]);
    let pid = setup.until_written("hangs");
    run.signal(Signal::KILL);
    until("the line is ended", || !runs(&pid));
}

#[test]
fn a_loss_during_the_first_hook_is_reported_despite_a_signal() {
    let setup = Setup::new();
    let hook = "trap 'echo > asked' TERM; echo > started; while :; do sleep 0.2; done";
    let run = elect(&setup, &setup.url(), &["--ttl=9s", "--grace=3s", "--on-gain", hook, "k", "--", "true"]);
    setup.until_written("started");
    setup.redis(&["DEL", "k"]);
    setup.until_written("asked");
    run.end_by(Signal::TERM).exits(143).says("lost \"k\"");
}

/// Runs the manual's example in a separate network namespace.
#[test]
fn the_documented_hooks_move_an_ip_address() {
    let works = std::process::Command::new("unshare").args(["-rn", "ip", "link"]).output();
    let works = works.is_ok_and(|output| output.status.success());
    if !can_run((!works).then(|| "networks cannot be made here (unshare, ip)".to_owned())) {
        return;
    }
    let page = include_str!("../../../../docs/guides/running-commands.md");
    let example = page.split("```sh\n").skip(1).find(|block| block.contains("ip address")).unwrap();
    let example = example.split("```").next().unwrap();
    let setup = Setup::new();
    setup.write("serve", "ip -4 -o address show eth0 > seen; echo >> seen");
    let bin = std::path::Path::new(env!("CARGO_BIN_EXE_tenure")).parent().unwrap().display();
    let script = format!(
        "set -e; ip link add eth0 type bridge; ip link set eth0 up; chmod +x serve; PATH={bin}:$PATH; {example}\n\
         ip -4 -o address show eth0"
    );
    let mut command = std::process::Command::new("unshare");
    command.args(["-rn", "sh", "-c", &script]).current_dir(setup.file("."));
    command.env("TENURE_URL", setup.sqlite());
    let end = command.finish();
    assert_eq!((end.code(), end.out.as_str()), (0, ""), "it is gone: {end:?}");
    assert!(setup.until_written("seen").contains("192.0.2.10/24"), "{end:?}");
}

/// The outage ends the leadership, but the process stays a candidate.
#[test]
fn an_outage_stops_the_command_but_keeps_the_candidacy() {
    let setup = Setup::new();
    let run = candidate(&setup, &setup.bare_url(), &["--ttl", "4s"], "one");
    until_leaders(&setup, "one ");
    let pid = setup.until_written("last");
    setup.server.pause().unwrap();
    until("the command is terminated", || !runs(&pid));
    std::thread::sleep(Duration::from_secs(7));
    setup.server.resume().unwrap();
    until_leaders(&setup, "one one ");
    let end = run.end_by(Signal::TERM).exits(143);
    let retries: Vec<_> =
        end.err.lines().filter(|line| line.ends_with("retrying until the store responds")).collect();
    assert!(!retries.is_empty(), "{end:?}");
    assert_eq!(HashSet::<_>::from_iter(&retries).len(), retries.len(), "an error was logged twice: {end:?}");
}

#[test]
fn a_leader_a_standby_and_an_observer_outlast_a_sentinel_that_has_forgotten_its_primary() {
    let setup = Setup::new();
    let sentinel = Sentinel::start(setup.server.address()).unwrap();
    let tell_sentinel = |words: &[&str]| {
        Raw::connect(sentinel.address(), None, 0, HANG)
            .unwrap()
            .demand(&[&["SENTINEL"], words].concat())
            .unwrap();
    };
    let url = format!("redis+sentinel://{}?restart_wait=0&master={PRIMARY}", sentinel.address());
    let leader = candidate(&setup, &url, &["--ttl", "3s"], "any");
    until_leaders(&setup, "any ");
    let standby = candidate(&setup, &url, &["--ttl", "3s"], "any");
    until_queued(&url, "k");
    let mut observer = Piped::tenure(&["observe", "--engine", &url, "k"]);
    observer.event("leader");

    tell_sentinel(&["REMOVE", PRIMARY]);
    setup.server.restart(Data::Dropped).unwrap();
    for candidate in [&leader, &standby] {
        candidate.until_stderr_has("set master=NAME to the name that the Sentinels use; retrying");
    }
    while !observer.event("unknown")["error"].as_str().unwrap().contains("set master=NAME") {}

    tell_sentinel(&["MONITOR", PRIMARY, "127.0.0.1", &setup.server.address().port().to_string(), "1"]);
    until_leaders(&setup, "any any ");
    observer.until_event("leader");
    for candidate in [leader, standby] {
        candidate.end_by(Signal::TERM).exits(143);
    }
}

#[test]
fn a_wrong_request_ends_a_candidate_at_startup() {
    let setup = Setup::new();
    let _permit = Piped::holding(&setup.url(), &["--permits", "1", "--of", "2", "permits"]);
    let value = "x".repeat(65_537);
    elect(&setup, &setup.url(), &["permits", "--", "true"]).exits(64).says("as a semaphore");
    elect(&setup, &setup.url(), &["--value", &value, "k", "--", "true"]).exits(64).says("campaign");
}

#[test]
fn a_key_that_has_become_a_semaphore_ends_a_running_candidate() {
    let setup = Setup::new();
    let run = candidate(&setup, &setup.url(), &["--ttl", "3s"], "one");
    until_leaders(&setup, "one ");
    run.signal(Signal::STOP);
    tenure(&["release", "--engine", &setup.url(), "--force", "--yes", "k"]).finish().exits(0);
    let _permit = Piped::holding(&setup.url(), &["--permits", "1", "--of", "2", "k"]);
    run.signal(Signal::CONT);
    run.exits(64).says("as a semaphore");
}

/// A service may start before its store does.
#[test]
fn candidates_and_observers_wait_for_the_store_from_the_start() {
    let setup = Setup::new();
    let url = setup.bare_url();
    setup.server.kill();
    let run = candidate(&setup, &url, &[], "one");
    let observer = tenure(&["observe", "--engine", &url, "k"]).current_dir(setup.file(".")).launch();
    for waiting in [&run, &observer] {
        waiting.until_stderr_has("retrying until the store responds");
    }
    setup.server.restart(Data::Dropped).unwrap();
    until_leaders(&setup, "one ");
    for waiting in [run, observer] {
        waiting.end_by(Signal::TERM).exits(143);
    }
    let wrong = url.replace("redis://", "redis://nobody:wrong@");
    assert_eq!(
        elect(&setup, &wrong, &["k", "--", "true"]).end().code(),
        69,
        "a wrong password must not be retried"
    );
}

#[test]
fn an_observer_reports_a_leader_a_vacancy_and_the_next_leader() {
    let setup = Setup::new();
    for url in [setup.sqlite(), setup.url()] {
        let mut observer = Piped::tenure(&["observe", "--engine", &url, "k"]);
        let nobody = observer.event("nobody");
        assert_eq!(nobody["key"], "k");
        assert_eq!(nobody["at"].as_str().unwrap().len(), 24);
        for value in ["http://a", "http://b"] {
            let leader = elect(&setup, &url, &["--value", value, "k", "--", "sleep", "600"]);
            let seen = observer.event("leader");
            assert_eq!((&seen["value"], &seen["pid"].to_string()), (&value.into(), &leader.pid()), "{seen}");
            assert_eq!(seen["owner"].as_str().unwrap().len(), 32);
            leader.end_by(Signal::TERM).exits(143);
            observer.event("nobody");
        }
        observer.end_by(Signal::INT).exits(130).prints("").is_silent();
    }
}

#[test]
fn an_observer_reports_an_outage_and_exits_when_its_output_closes() {
    let setup = Setup::new();
    let mut observer = Piped::tenure(&["observe", "--engine", &setup.bare_url(), "k"]);
    observer.event("nobody");
    setup.server.pause().unwrap();
    let unknown = observer.event("unknown");
    assert!(unknown["error"].as_str().unwrap().contains("redis"), "{unknown}");
    setup.server.resume().unwrap();
    observer.event("nobody");

    let mut observer = Piped::tenure(&["observe", "--engine", &setup.url(), "k"]);
    assert!(observer.line().contains("nobody"));
    observer.close_output();
    assert_eq!(observer.code(), Some(141));

    // An error that retrying cannot fix ends the observer.
    setup.redis(&["LPUSH", "list", "x"]);
    let end = tenure(&["observe", "--engine", &setup.url(), "list"]).finish();
    assert_eq!((end.code(), end.out.lines().count()), (69, 1), "{end:?}");
}
