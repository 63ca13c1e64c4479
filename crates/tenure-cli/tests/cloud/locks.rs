//! `tenure run`, `hold`, `elect` and `observe`.

use std::io::Write as _;
use std::process::{Command, Stdio};
use std::time::Instant;

use rustix::process::Signal;

use crate::site::Site;
use crate::support::{Launch, Running, until};

on_both!(
    a_command_excludes_others_and_tokens_grow,
    the_shortest_ttl_works_with_the_default_grace,
    a_single_attempt_takes_over_from_a_crashed_holder,
    with_skew_off_only_a_long_wait_is_accepted,
    a_job_runs_once,
    the_next_candidate_leads_after_the_leader_has_stopped,
    hold_serves_one_lock_and_many,
    ctrl_c_ends_a_wait_and_releases_a_lock,
);

fn number(text: &str) -> u64 {
    text.trim().parse().unwrap()
}

/// Starts a command, and writes one line to its input, which stays open.
fn with_input(command: &mut Command, line: &str, output: &std::path::Path) -> Running {
    let output = std::fs::File::create(output).unwrap();
    let mut running = Running::start(command.stdin(Stdio::piped()), Some(output.into()));
    writeln!(running.child.stdin.as_mut().unwrap(), "{line}").unwrap();
    running
}

fn a_command_excludes_others_and_tokens_grow(site: &Site) {
    let holder = site.holder("");
    site.tenure("run --no-wait k -- true").exits(75).says(": held by ").says("@");
    site.tenure("run --no-wait --and k Other/Key -- true").exits(75);
    let waiter = site.sh("run --and Other/Key k", "echo $TENURE_ENGINE >engine; echo $TENURE_TOKEN; exit 7");
    holder.end_by(Signal::TERM).exits(143);
    assert!(number(&waiter.exits(7).out) > number(&site.read("token")));
    assert!(site.read("engine").starts_with(&format!("{}:", site.engine)));
    site.tenure("run --no-wait k -- true").exits(0).is_silent();
}

fn the_shortest_ttl_works_with_the_default_grace(site: &Site) {
    let longer_than_the_ttl = format!("sleep {}", site.min_ttl.as_secs() + 2);
    site.sh(&format!("run {}k", site.shortest()), &longer_than_the_ttl).exits(0).is_silent();
    site.tenure("run --ttl 2s k -- true").exits(64).says(&format!("{:?}", site.min_ttl));
}

fn a_single_attempt_takes_over_from_a_crashed_holder(site: &Site) {
    let started = Instant::now();
    site.holder(&site.shortest()).end_by(Signal::KILL);
    until("a single attempt succeeds", || {
        let end = site.tenure_with("skew=1s", "run --no-wait k -- sleep 0").finish();
        assert!([0, 75].contains(&end.code()), "{end:?}");
        std::thread::sleep(site.min_ttl / 10);
        end.code() == 0
    });
    assert!(started.elapsed() > site.min_ttl);
}

fn with_skew_off_only_a_long_wait_is_accepted(site: &Site) {
    for line in [
        "run --no-wait k -- true",
        "run --wait 0 k -- true",
        "run --wait 30s k -- true",
        "run --wait 1m --ttl 2m --tick 1 k -- true",
        "hold --no-wait k",
    ] {
        site.tenure_with("skew=off", line).exits(64).says("skew=off").says("longer than the TTL");
    }
    for request in [
        r#"{"id":1,"op":"acquire","key":"k","wait_ms":0}"#,
        r#"{"id":1,"op":"campaign","key":"k","wait_ms":1000}"#,
    ] {
        let mut command = site.tenure_with("skew=off", "hold --many --protocol 2");
        let mut helper = with_input(&mut command, request, &site.file("events"));
        until("the request fails", || site.read("events").contains("longer than the TTL"));
        drop(helper.child.stdin.take());
        helper.exits(0);
    }
    site.holder(&site.shortest()).end_by(Signal::KILL);
    site.tenure_with("skew=off", "run --wait 2m k -- true").exits(0);
}

fn a_job_runs_once(site: &Site) {
    // The day must not end during the test.
    let in_twelve_hours = Command::new("date").args(["-u", "-d", "+12 hours", "+%H:%M"]).exits(0).out;
    let daily = format!("--daily-at {}", in_twelve_hours.trim());
    for (key, schedule) in [("tick", "--tick 7"), ("hourly", "--once-per 1h"), ("daily", &daily)] {
        let start = || site.sh(&format!("run {schedule} {key}"), &format!("echo ran >>{key}"));
        for caller in [start(), start(), start()] {
            caller.exits(0);
        }
        start().exits(0);
        assert_eq!(site.read(key), "ran\n", "{schedule}");
        assert_eq!(site.tenure(&format!("who --json {key}")).exits(0).json()["last_run"]["state"], "done");
    }
    site.sh("run --tick 8 tick", "exit 3").exits(3);
    site.sh("run --tick 8 --retry-failed tick", "echo again").exits(0).prints("again\n");
}

fn the_next_candidate_leads_after_the_leader_has_stopped(site: &Site) {
    let _observer = with_input(&mut site.tenure("observe k"), "", &site.file("observed"));
    let candidate = |name: &str| {
        site.sh(&format!("elect --value {name} k"), &format!("echo $TENURE_TOKEN >{name}; exec sleep 600"))
    };
    let first = candidate("first");
    let first_token = number(&site.until_written("first"));
    let _second = candidate("second");
    until("the first leader is observed", || site.read("observed").contains(r#""value":"first""#));
    assert_eq!(site.read("second"), "");
    first.end_by(Signal::TERM);
    assert!(number(&site.until_written("second")) > first_token);
    until("the second leader is observed", || site.read("observed").contains(r#""value":"second""#));
}

fn hold_serves_one_lock_and_many(site: &Site) {
    for (line, request) in
        [("hold k", ""), ("hold --many --protocol 2", r#"{"id":1,"op":"acquire","key":"k"}"#)]
    {
        let mut helper = with_input(&mut site.tenure(line), request, &site.file("events"));
        until("the lock is granted", || site.read("events").contains(r#""event":"granted""#));
        site.tenure("run --no-wait k -- true").exits(75);
        drop(helper.child.stdin.take());
        helper.exits(0);
        site.tenure("run --no-wait k -- true").exits(0);
    }
}

fn ctrl_c_ends_a_wait_and_releases_a_lock(site: &Site) {
    let holder = site.holder("");
    for line in ["run -v k -- touch ran", "elect -v k -- touch ran"] {
        let waiter = site.tenure(line).launch();
        waiter.until_stderr_has("connected to");
        waiter.end_by(Signal::INT).exits(130);
    }
    holder.end_by(Signal::INT).exits(130);
    site.tenure("run --no-wait k -- true").exits(0);
    assert!(!site.file("ran").exists());
}
