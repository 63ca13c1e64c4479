//! The options that apply while the lock is held, and the command's environment.

use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tenure_lab::patience::check_bound;

use crate::support::{Launch, Setup, retry_until_answered, shell, tenure, until};

#[test]
fn the_environment_has_the_key_token_owner_and_engine_but_no_secret() {
    let setup = Setup::with_password("secret");
    let address = setup.server.address();
    let script = "printf '%s\\n' \"$TENURE_KEY\" \"$TENURE_OWNER\" \"$TENURE_ENGINE\" \"$TENURE_TOKEN\" \"$TENURE_URL\"; \
                  echo > started; until [ -e go ]; do sleep 0.2; done";
    let url = format!("redis://:secret@{address}?ttl=20s&timeout=60s");
    let mut command = tenure(&["run", "a key", "--", "sh", "-c", script]);
    command.env("TENURE_URL", &url).current_dir(setup.file("."));
    let run = command.launch();
    setup.until_written("started");
    let value = setup.redis(&["GET", "a key"]).text().unwrap();
    setup.write("go", "");
    let end = run.exits(0);
    let seen: Vec<_> = end.out.lines().collect();
    assert_eq!(seen[0], "a key");
    assert_eq!(seen[1].len(), 32);
    assert!(value.contains(seen[1]), "{value} does not name the owner {}", seen[1]);
    assert_eq!(seen[2], format!("redis://{address}"));
    assert!(seen[3].parse::<u64>().unwrap() > 0);
    assert_eq!(seen[4], url, "existing data is unchanged");
}

#[test]
fn max_hold_stops_the_command() {
    let setup = Setup::new();
    let script = "trap '' TERM; echo > started; while :; do sleep 0.2; done";
    let begun = Instant::now();
    setup.sh(&["--max-hold", "500ms", "--grace", "300ms", "k"], script).exits(76).says("--max-hold");
    // On a busy machine, SIGTERM may arrive before the shell has set its trap. The grace period is then not used.
    let least = if setup.file("started").exists() { 800 } else { 500 };
    assert!(begun.elapsed() >= Duration::from_millis(least), "{:?}", begun.elapsed());
    check_bound(begun.elapsed(), Duration::from_secs(5));
    assert_eq!(setup.stored_keys(), [""; 0], "the lock is released immediately");

    setup.run(&["--max-hold", "300ms", "--lost-code", "9", "k", "--", "sleep", "600"]).exits(9);
    // A command that exits before the limit keeps its own status.
    setup.sh(&["--max-hold", "1h", "k"], "exit 4").exits(4);
}

#[test]
fn busy_code_and_lost_code_replace_75_and_76() {
    let setup = Setup::new();
    let holder = setup.holder(&["--ttl", "9s", "--lost-code", "17", "k"]);
    setup.run(&["--no-wait", "--busy-code", "0", "k", "--", "touch", "ran"]).exits(0);
    retry_until_answered(|| setup.run(&["--wait", "10ms", "--busy-code=5", "k", "--", "touch", "ran"]).end())
        .exits(5);
    assert!(!setup.file("ran").exists());
    setup.redis(&["DEL", "k"]);
    holder.exits(17);
    setup.run(&["--busy-code", "256", "k", "--", "true"]).exits(64);
}

/// A script that holds a lock calls another script that needs the same lock.
#[test]
fn a_nested_command_does_not_wait_for_its_parents_lock() {
    let setup = Setup::new();
    let inner = format!("exec {} run --engine \"{}\"", env!("CARGO_BIN_EXE_tenure"), setup.url());
    let nested = |outer: &[&str], inner_words: &str| {
        let script = format!("{inner} {inner_words} k -- echo inner");
        setup.run(&[outer, &["k", "--", "sh", "-c", &script]].concat()).end()
    };
    for (outer, inside) in
        [(&[][..], ""), (&["--shared"], ""), (&["--permits=2", "--of=3"], "--permits=2 --of=3")]
    {
        let end = nested(outer, inside).exits(64);
        end.prints("").says("\"k\" is held by a parent of this command");
    }
    for (outer, inside) in [("--shared", "--shared"), ("--permits=1", "--permits=2 --of=3")] {
        let outer = if outer == "--shared" { vec![outer] } else { vec![outer, "--of=3"] };
        assert_eq!(nested(&outer, inside).out, "inner\n");
    }
    for waits in ["hold", "elect"] {
        let command = if waits == "hold" { "k" } else { "k -- true" };
        let script =
            format!("exec {} {waits} --engine '{}' {command}", env!("CARGO_BIN_EXE_tenure"), setup.url());
        setup.sh(&["k"], &script).exits(64).says("waiting for it would deadlock");
    }
    for (outer, between) in [
        (&["a", "--and", "k"][..], inner.clone()),
        (&["k"], format!("{inner} b -- {}", &inner["exec".len()..])),
    ] {
        let end = setup.run(&[outer, &["--", "sh", "-c", &format!("{between} k -- true")]].concat()).end();
        end.exits(64).says("waiting for it would deadlock");
    }
    // A service that was started under a lock may take it later.
    let wait = "for i in $(seq 1200); do [ -e go ] && break; sleep 0.2; done";
    let service = format!("setsid sh -c '{wait}; {inner} k -- touch ran' & echo");
    setup.sh(&["k"], &service).exits(0);
    setup.write("go", "");
    until("it has run", || setup.file("ran").exists());
}

#[test]
fn an_ignored_loss_is_reported_and_the_command_continues() {
    let setup = Setup::new();
    let script = "echo > started; sleep 4; until [ -e go ]; do sleep 0.2; done; echo > done; exit 3";
    let run = setup.sh(&["--ttl", "3s", "--on-lost", "ignore", "k"], script);
    setup.until_written("started");
    setup.redis(&["DEL", "k"]);
    run.until_stderr_has("continues without the lock");
    setup.write("go", "");
    run.exits(76).says("continues without the lock");
    assert!(setup.file("done").exists());
    assert!(!setup.is_held("k"));
}

#[test]
fn on_lost_kill_sends_no_sigterm() {
    let setup = Setup::new();
    let script = "trap 'echo > asked' TERM; echo $$ > started; while :; do sleep 0.2; done";
    let run = setup.sh(&["--ttl", "3s", "--on-lost", "kill", "k"], script);
    setup.until_written("started");
    setup.redis(&["DEL", "k"]);
    run.exits(76);
    assert!(!setup.file("asked").exists());

    setup.remove(&["started"]);
    let run = setup.sh(&["--ttl", "3s", "--on-lost", "kill", "k"], script);
    let pid = setup.until_written("started");
    run.signal(Signal::STOP);
    let next = setup.sh(&["k"], &format!("kill -0 {pid} && echo it still runs")).end();
    assert_eq!((next.code(), next.out.as_str()), (1, ""), "killed before the next holder enters: {next:?}");
    run.end_by(Signal::CONT).exits(76);
    assert!(!setup.file("asked").exists());
}

#[test]
fn a_grace_period_above_a_third_of_the_ttl_is_rejected() {
    let setup = Setup::new();
    for words in [&["--ttl", "3s", "--grace", "1001ms"][..], &["--grace", "11s"]] {
        setup.run(&[words, &["k", "--", "touch", "ran"]].concat()).exits(64).says("a third of the TTL");
    }
    setup.run(&["--ttl", "60s", "--grace", "20s", "k", "--", "true"]).exits(0);
    assert!(!setup.file("ran").exists());
    assert_eq!(setup.stored_keys(), [""; 0]);
}

#[test]
fn non_terminating_signals_are_forwarded() {
    let setup = Setup::new();
    let script = "for s in USR1 USR2 WINCH; do trap \"echo $s >> seen\" $s; done; \
                  trap 'exit 6' TERM; echo > started; while :; do sleep 0.2; done";
    let run = setup.sh(&["k"], script);
    setup.until_written("started");
    for (signal, lines) in [(Signal::USR1, 1), (Signal::USR2, 2), (Signal::WINCH, 3)] {
        run.signal(signal);
        until("it is seen", || setup.read("seen").lines().count() == lines);
    }
    run.end_by(Signal::TERM).exits(6);
    assert_eq!(setup.until_written("seen"), "USR1\nUSR2\nWINCH");
}

/// With its output pipes closed, `tenure` still runs the command and returns its exit status.
#[test]
fn a_closed_output_pipe_does_not_change_the_exit_status() {
    let setup = Setup::new();
    let url = setup.url();
    // The second command itself dies of SIGPIPE, as it would without `tenure`.
    for (script, code) in [("exit 5", 5), ("while :; do echo; done", 128 + 13)] {
        let mut command = tenure(&["run", "-v", "--engine", &url, "k", "--", "sh", "-c", script]);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut run = command.spawn().unwrap();
        drop((run.stdout.take(), run.stderr.take()));
        let status = run.wait().unwrap();
        assert_eq!((status.code(), status.signal()), (Some(code), None));
    }
    shell(&format!("exec $0 run --engine '{url}' k -- true <&- >&- 2>&-")).exits(0);
    assert_eq!(setup.stored_keys(), [""; 0]);
}
