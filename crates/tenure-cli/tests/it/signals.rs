//! Signals are forwarded to a running command, and cancel a wait for the lock.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use tenure_lab::patience::check_bound;

use crate::support::{Launch, Setup, runs, until};

#[test]
fn each_signal_is_forwarded_and_the_lock_is_released_after_the_command_exits() {
    let setup = Setup::new();
    for (signal, name, code) in [
        (Signal::INT, "INT", 130),
        (Signal::TERM, "TERM", 143),
        (Signal::HUP, "HUP", 129),
        (Signal::QUIT, "QUIT", 131),
    ] {
        let run = setup.sh(&["k"], "ulimit -c 0; echo > started; exec sleep 600");
        setup.until_written("started");
        setup.remove(&["started"]);
        run.end_by(signal).exits(code);
        assert_eq!(setup.stored_keys(), [""; 0], "{name}");
    }
}

#[test]
fn the_lock_is_held_until_a_slow_signal_handler_has_finished() {
    let setup = Setup::new();
    let script = "trap 'echo > signalled; sleep 0.5; until [ -e go ]; do sleep 0.2; done; echo > done; exit 5' TERM; echo > started; for i in $(seq 1200); do sleep 0.2; done";
    let run = setup.sh(&["k"], script);
    setup.until_written("started");
    run.signal(Signal::TERM);
    setup.until_written("signalled");
    assert!(setup.is_held("k"), "still held");
    setup.write("go", "");
    run.exits(5);
    assert!(setup.file("done").exists());
    assert_eq!(setup.stored_keys(), [""; 0]);
}

#[test]
fn the_whole_group_gets_the_signal() {
    let setup = Setup::new();
    let script = "sh -c 'trap \"echo > grandchild; exit\" TERM; echo > started; for i in $(seq 1200); do sleep 0.2; done' & wait $!; wait";
    let run = setup.sh(&["--ttl=1h", "--grace=10m", "k"], script);
    setup.until_written("started");
    run.end_by(Signal::TERM).exits(143);
    setup.until_written("grandchild");
}

/// A background process that reads from the terminal is stopped in the same way.
#[test]
fn a_child_that_was_stopped_gets_the_signal_too() {
    let setup = Setup::new();
    let run = setup.sh(&["k"], "echo $$ > started; kill -STOP $$; sleep 600");
    let pid = setup.until_written("started");
    let stat = format!("/proc/{pid}/stat");
    until("it is stopped", || std::fs::read_to_string(&stat).is_ok_and(|stat| stat.contains(") T ")));
    run.end_by(Signal::INT).exits(130);
    assert_eq!(setup.stored_keys(), [""; 0]);
}

#[test]
fn an_interrupt_while_waiting_leaves_the_queue() {
    let setup = Setup::new();
    let mut holder = setup.holder(&["k"]);
    let alone = setup.stored_keys().len();
    for (signal, code) in [(Signal::INT, 130), (Signal::TERM, 143), (Signal::HUP, 129)] {
        let waiter = setup.run(&["k", "--", "touch", "ran"]);
        until("it waits", || setup.stored_keys().len() > alone);
        waiter.end_by(signal).exits(code);
        assert_eq!(setup.stored_keys().len(), alone, "it left the queue: {:?}", setup.stored_keys());
    }
    assert!(holder.is_running());
    holder.end_by(Signal::TERM).exits(143);
    assert_eq!(setup.stored_keys(), [""; 0], "nothing is left");
    assert!(!setup.file("ran").exists());
}

#[test]
fn an_interrupt_while_connecting_exits_immediately() {
    let setup = Setup::new();
    setup.server.pause().unwrap();
    let waiter = setup.run(&["-v", "k", "--", "touch", "ran"]);
    waiter.until_stderr_has("engine ");
    waiter.until_it_catches_signals();
    std::thread::sleep(Duration::from_millis(200));
    let interrupted = Instant::now();
    waiter.end_by(Signal::INT).exits(130);
    check_bound(interrupted.elapsed(), Duration::from_secs(1));
    setup.server.resume().unwrap();
}

/// `nohup` relies on this, and so do shells that start a job in the background.
#[test]
fn a_signal_that_was_ignored_stays_ignored() {
    let setup = Setup::new();
    // SIGCHLD is included, because ignoring it makes the kernel discard the exit status of a child.
    let mut command = std::process::Command::new("env");
    command.args(["--ignore-signal=HUP,INT,CHLD", env!("CARGO_BIN_EXE_tenure")]);
    command.args(["run", "--engine", &setup.url()]);
    let script = "echo > started; until [ -e go ]; do sleep 0.1; done; sleep 0.5; exit 3";
    command.args(["k", "--", "sh", "-c", script]).current_dir(setup.file("."));
    let run = command.launch();
    setup.until_written("started");
    run.signal(Signal::HUP);
    run.signal(Signal::INT);
    setup.write("go", "");
    run.exits(3);
}

/// Logs each signal, and cleans up after the first one until the file `go` exists.
const CLEANS_UP: &str = r#"
import os, signal, time
received = []
def log(line):
    with open("log", "a") as file:
        print(line, file=file)
def handle(number, _frame):
    received.append(number)
    log(signal.Signals(number).name)
signal.signal(signal.SIGTERM, handle)
signal.signal(signal.SIGINT, handle)
open("started", "w").write("\n")
give_up = time.monotonic() + 120
while not (received and os.path.exists("go")) and time.monotonic() < give_up:
    time.sleep(0.001)
log("done")
"#;

/// Many programs treat a second signal as a request to abort, and leave their state half written.
#[test]
fn one_stop_request_is_one_signal_for_a_program_below_a_script() {
    // The inner command forwards the signal to a process group of its own.
    let nested = format!(
        "'{}' run --engine sqlite:inner.sqlite inner -- python3 program.py; echo next",
        env!("CARGO_BIN_EXE_tenure")
    );
    for (signal, script, expected) in [
        (Signal::TERM, "python3 program.py; echo next", "SIGTERM\ndone\n"),
        (Signal::TERM, nested.as_str(), "SIGTERM\ndone\n"),
        (Signal::TERM, "setsid -w python3 program.py; echo next", "SIGTERM\ndone\n"),
        (
            Signal::INT,
            "env --default-signal=INT python3 program.py & trap 'exit 130' INT; wait",
            "SIGINT\ndone\n",
        ),
    ] {
        let setup = Setup::new();
        setup.write("program.py", CLEANS_UP);
        // The POSIX backend limits a cleanup after SIGINT to the grace period.
        let grace = if cfg!(tenure_posix) && signal == Signal::INT { "--grace=10s" } else { "--grace=200ms" };
        let run = setup.sh(&[grace, "k"], script);
        setup.until_written("started");
        run.signal(signal);
        setup.until_written("log");
        // The lock is still valid, so the cleanup may outlast the grace period.
        std::thread::sleep(Duration::from_millis(800));
        assert!(setup.is_held("k"), "{script}");
        setup.write("go", "");
        run.exits(128 + signal.as_raw()).omits("killed");
        assert_eq!(setup.read("log"), expected, "{script}");
    }
}

/// A script's background jobs ignore SIGINT.
#[test]
fn an_interrupt_ends_the_background_jobs_of_a_script() {
    let setup = Setup::new();
    let run = setup.sh(&["--grace=200ms", "k"], "sh -c 'echo $$ > started; exec sleep 600' & wait");
    let job = setup.until_written("started");
    run.end_by(Signal::INT).exits(130);
    assert!(!runs(&job));
}

#[test]
fn a_second_stop_request_ends_a_cleanup_and_the_kill_is_reported() {
    let setup = Setup::new();
    setup.write("program.py", CLEANS_UP);
    let run = setup.sh(&["--grace=200ms", "k"], "echo $$ > script; python3 program.py; echo next");
    setup.until_written("started");
    run.signal(Signal::TERM);
    setup.until_written("log");
    until("the script has ended", || !runs(setup.read("script").trim()));
    run.end_by(Signal::TERM).exits(143).says("killed python3").says("--grace");
    assert!(!setup.read("log").contains("done"));
}

#[test]
fn a_process_that_ignores_the_stop_request_is_killed_and_reported() {
    let setup = Setup::new();
    let script = "sh -c 'trap \"\" TERM; echo $$ > started; exec sleep 600' & wait";
    let run = setup.sh(&["--grace=200ms", "k"], script);
    let name = format!("/proc/{}/comm", setup.until_written("started"));
    until("the shell has become sleep", || std::fs::read_to_string(&name).unwrap() == "sleep\n");
    // The POSIX backend takes that process to be cleaning up, until the second request.
    if cfg!(tenure_posix) {
        run.signal(Signal::TERM);
        run.until_stderr_has("its descendants still hold the lock");
    }
    run.end_by(Signal::TERM).exits(143).says("killed sleep");
}
