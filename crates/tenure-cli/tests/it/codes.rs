//! The exit statuses of `tenure run`, and the streams and process group of its command.

use std::time::Duration;

use tenure_lab::patience::check_bound;
use tenure_lab::server::Data;

use crate::support::{Launch, Setup, shell, tenure, until_queued};

#[test]
fn the_commands_status_and_output_pass_through() {
    let setup = Setup::new();
    for code in [0, 1, 7, 75, 255] {
        let script = format!("echo out; echo err >&2; exit {code}");
        let end = setup.sh(&["jobs/1"], &script).exits(code);
        assert_eq!((end.out.as_str(), end.err.as_str()), ("out\n", "err\n"));
    }
    assert!(!setup.is_held("jobs/1"), "released at the end");
}

#[test]
fn a_child_killed_by_a_signal_gives_128_plus_the_signal() {
    let setup = Setup::new();
    for (signal, code) in [("TERM", 143), ("KILL", 137), ("SEGV", 139)] {
        setup.sh(&["k"], &format!("kill -{signal} $$")).exits(code);
    }
}

#[test]
fn the_command_leads_a_new_process_group() {
    let setup = Setup::new();
    let end = setup.sh(&["k"], "cut -d' ' -f1,5 /proc/$$/stat").end();
    let (pid, group) = end.out.trim().split_once(' ').unwrap();
    assert_eq!(pid, group);
}

#[test]
fn input_reaches_the_child() {
    let setup = Setup::new();
    shell("echo hello | \"$0\" run --engine \"$1\" k -- cat").arg(setup.url()).finish().prints("hello\n");
}

#[test]
fn a_command_that_cannot_start_gives_126_or_127() {
    let setup = Setup::new();
    let end = setup.run(&["k", "--", "no-such-command-anywhere"]).exits(127);
    end.says("no-such-command-anywhere");

    setup.write("plain", "not a program");
    setup.run(&["k", "--", "./plain"]).exits(126);
    setup.run(&["k", "--", "/"]).exits(126);
    // A script without a shebang, a binary file, a missing interpreter, and Windows line endings.
    for (script, code, message) in [
        ("echo \"$1 ran\"", 0, ""),
        ("\0", 126, "could not be started"),
        ("#!/nowhere/sh\n", 127, "its interpreter \"/nowhere/sh\" was not found"),
        ("#!/bin/sh\r\necho\r\n", 127, "its shebang has a Windows line ending"),
    ] {
        setup.install("job", script);
        let end = setup.run(&["k", "--", "./job", "it"]).exits(code);
        end.prints(if code == 0 { "it ran\n" } else { "" }).says(message);
    }
    assert!(!setup.is_held("k"), "released again");
}

#[test]
fn an_unreachable_store_gives_status_69() {
    let free = std::net::SocketAddr::from(([127, 0, 0, 1], tenure_lab::server::free_port().unwrap()));
    let end = tenure(&["run", "--engine", &format!("redis://{free}"), "k", "--", "touch", "never"]).exits(69);
    assert!(end.err.starts_with("tenure: connect"), "{}", end.err);
}

/// The outage comes first while the command connects, then while it waits for another holder's lock.
#[test]
fn outlast_retries_through_an_outage() {
    let setup = Setup::new();
    setup.server.kill();
    let outlasting = |words: &[&str]| {
        setup.run_on(&setup.bare_url(), &[&["--outlast", "1m"], words, &["--", "echo", "ran"]].concat())
    };
    let plain = outlasting(&["k"]);
    let once = outlasting(&["--once-per", "1h", "once"]);
    plain.until_stderr_has("retrying");
    once.until_stderr_has("retrying");
    setup.server.restart(Data::Kept).unwrap();
    for running in [plain, once] {
        running.exits(0).prints("ran\n").says("retrying for 1m");
    }

    setup.redis(&["SET", "k", "somebody", "PX", "3600000"]);
    let waits = outlasting(&["k"]);
    until_queued(&setup.url(), "k");
    setup.server.pause().unwrap();
    std::thread::sleep(Duration::from_secs(5));
    setup.server.resume().unwrap();
    setup.redis(&["DEL", "k"]);
    waits.exits(0).prints("ran\n");
}

#[test]
fn an_unresponsive_store_gives_status_69_after_the_timeout() {
    let setup = Setup::new();
    setup.server.pause().unwrap();
    let begun = std::time::Instant::now();
    setup.run_on(&setup.bare_url(), &["k", "--", "touch", "never"]).exits(69);
    check_bound(begun.elapsed(), Duration::from_secs(10));
    assert!(!setup.file("never").exists());
    setup.server.resume().unwrap();
}

#[test]
fn a_key_that_is_not_a_lock_gives_69_and_is_unchanged() {
    let setup = Setup::new();
    setup.redis(&["HSET", "k", "field", "value"]);
    let end = setup.run(&["k", "--", "true"]).exits(69);
    end.says("the command was not run");
    assert!(end.err.starts_with("tenure: acquire \"k\" on redis: the key contains a hash"), "{}", end.err);
    assert_eq!(setup.redis(&["HGET", "k", "field"]).text().as_deref(), Some("value"));
}

#[test]
fn help_and_version_succeed() {
    tenure(&["run", "--help"]).exits(0).shows("76     the lock was lost");
    tenure(&["--version"]).exits(0);
}
