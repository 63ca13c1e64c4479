//! When a job is due: cron schedules, the order of ticks, and runs that outlast their period.

use std::process::Command;
use std::time::Duration;

use crate::support::{Launch, Setup, tenure, until, until_queued};

#[test]
fn a_cron_job_runs_once_for_each_scheduled_time() {
    let setup = Setup::new();
    let run = |words: &[&str]| setup.sh(&[words, &["job"]].concat(), "echo ran").end();
    let leap_day = ["--schedule=0 2 29 2 *", "--tz=Europe/Berlin"];
    run(&leap_day).exits(0).prints("ran\n");
    run(&leap_day).exits(0).prints("");
    run(&[&leap_day[..], &["--skip-code=9"]].concat()).exits(9).prints("");
    let job = tenure(&["jobs", "--json", "--engine", &setup.url()]).exits(0).json();
    assert_eq!(job["schedule"], "0 2 29 2 * Europe/Berlin");
    assert!(job["next_due_at"].as_str().unwrap().ends_with("-02-29T01:00:00.000Z"), "{job}");

    run(&leap_day[..1]).exits(64).says("Europe/Berlin, not UTC");
    run(&["--schedule=0 2 * *"]).exits(64).says("five fields");
    run(&["--schedule=@daily", "--slack=5%"]).exits(64).says("must be a duration");
    // The edited schedule has a time within the next second.
    let edited = ["--schedule=* * * * *", "--tz=Europe/Berlin"];
    until("the edited schedule is due", || {
        let second = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() % 60;
        let slack = format!("--slack={}s", 60 - second.max(1));
        run(&[&edited[..], &[&slack, "--skip-code=9"]].concat()).code() == 0
    });
}

#[test]
fn a_counter_may_gain_a_digit_and_an_unclear_order_is_an_error() {
    let setup = Setup::new();
    let run = |tick: &str, key: &str| setup.sh(&["--tick", tick, key], "echo ran").end();
    for tick in ["build-9", "build-10"] {
        run(tick, "build").exits(0).prints("ran\n");
    }
    run("build-9", "build").exits(0).prints("");
    setup.sh(&["--daily-at=02:00", "formerly-daily"], "true").exits(0);
    run("100", "formerly-daily").exits(0).prints("ran\n");
    run("V9__init", "schema").exits(0).prints("ran\n");
    run("V10__users", "schema").exits(0).prints("ran\n");
    run("V9__init", "schema").exits(0).prints("");
    for (last, this) in [("9a", "10b"), ("10b", "9a"), ("9abcdef", "10ffe21"), ("12/31/2026", "01/01/2027")] {
        run(last, last).exits(0).prints("ran\n");
        run(this, last).exits(64).prints("").says(last).says(this).says("--rewind");
    }
}

#[test]
fn a_schedule_without_a_zone_is_rejected_if_its_local_times_differ() {
    let setup = Setup::new();
    let run = |zone: &str, words: &[&str]| {
        let key = format!("{zone} {}", words[0]);
        let mut command = tenure(&["run", "--engine", &setup.sqlite()]);
        command.args(words).args([&key, "--", "echo", "ran"]).env("TZ", zone).finish()
    };
    // London has the offset of UTC for half of the year.
    for zone in ["Europe/Berlin", "America/Los_Angeles", "Europe/London", "CET-1CEST,M3.5.0,M10.5.0/3"] {
        run(zone, &["--daily-at=02:00", "--catch-up=6h"]).exits(64).prints("").says("--tz UTC");
        run(zone, &["--schedule=0 9-17 * * 1-5"]).exits(64).prints("").says("--tz UTC");
        run(zone, &["--schedule=0 * * * *"]).exits(0).prints("ran\n").is_silent();
    }
    run("Asia/Kolkata", &["--schedule=@hourly"]).exits(64).says("--tz UTC");
    for words in
        [&["--daily-at=02:00", "--tz=UTC"][..], &["--schedule=@daily UTC"], &["--schedule=*/5 * * * *"]]
    {
        run("Asia/Kolkata", words).exits(0).prints("ran\n").is_silent();
    }
    for zone in ["UTC", "Africa/Abidjan"] {
        run(zone, &["--daily-at=02:00"]).exits(0).prints("ran\n").is_silent();
    }
}

#[test]
fn a_caller_of_a_tick_waits_for_its_run_and_fails_with_it() {
    let setup = Setup::new();
    for url in [setup.sqlite(), setup.url()] {
        for (tick, status, follower_status) in [("--tick=1", 0, 0), ("--tick=2", 3, 1)] {
            let script = format!("echo > started; until [ -e go ]; do sleep 0.05; done; exit {status}");
            let first = setup.sh_on(&url, &[tick, "job"], &script);
            setup.until_written("started");
            setup.sh_on(&url, &[tick, "--no-wait", "job"], "echo ran").exits(75);
            let second = setup.sh_on(&url, &[tick, "job"], "echo ran");
            until_queued(&url, "job");
            setup.write("go", "");
            first.exits(status);
            second.exits(follower_status).prints("");
            setup.remove(&["started", "go"]);
        }
        let run = |words: &[&str]| setup.sh_on(&url, &[words, &["job"]].concat(), "echo ran").end();
        run(&["--tick=2", "--skip-code=0", "--quiet"]).exits(1).says("exit status 3").says("--force");
        run(&["--tick=1"]).exits(0).prints("");
        run(&["--tick=2", "--force"]).exits(0).prints("ran\n");
        setup.sh_on(&url, &["--force", "job"], "exit 3").exits(3);
        run(&["--tick=2"]).exits(0).prints("");
    }
}

#[test]
fn callers_skip_a_run_that_has_outlasted_its_period() {
    let setup = Setup::new();
    let _run = setup.sh(&["--once-per=1s", "job"], "echo > started; exec sleep 600");
    setup.until_written("started");
    std::thread::sleep(Duration::from_millis(1100));
    for options in [&[][..], &["--no-wait"]] {
        setup.sh(&[options, &["--once-per=1s", "job"]].concat(), "echo ran").exits(0).prints("");
    }
}

#[test]
fn a_later_tick_waits_in_the_queue_unless_its_wait_is_bounded() {
    let setup = Setup::new();
    for url in [setup.sqlite(), setup.url()] {
        let first =
            setup.sh_on(&url, &["--tick=1", "--value=build 1", "job"], "echo > started; exec sleep 600");
        setup.until_written("started");
        let end = setup.sh_on(&url, &["--tick=2", "--no-wait", "job"], "echo ran").exits(75);
        end.prints("").says(&first.pid()).says("\"build 1\"");
        let second = setup.sh_on(&url, &["--tick=2", "job"], "echo ran");
        until_queued(&url, "job");
        drop(first);
        second.exits(0).prints("ran\n");
        setup.remove(&["started"]);
    }
}

#[test]
fn sqlite_flushes_the_record_before_the_command_starts() {
    let setup = Setup::new();
    // Another client keeps the file open, so that closing it causes no checkpoint.
    let _other = setup.sh_on(&setup.sqlite(), &["other"], "echo > started; exec sleep 600");
    setup.until_written("started");
    let mut strace = Command::new("strace");
    strace.args(["-f", "-y", "-s4096", "-e", "trace=pwrite64,fsync,fdatasync,execve", "-o"]);
    strace.arg(setup.file("calls")).arg(env!("CARGO_BIN_EXE_tenure"));
    strace.args(["run", "--engine", &setup.sqlite(), "--once-per=1d", "job", "--", "/bin/true"]).exits(0);
    let calls = setup.read("calls");
    let flush_follows = |calls: &str, record: &str| {
        let (_, later) = calls.split_once(record).expect("the record is written");
        later.lines().any(|call| call.contains("sync(") && call.contains("-wal>"))
    };
    let (before, after) = calls.split_once("execve(\"/bin/true\"").unwrap();
    assert!(flush_follows(before, "run1 running") && flush_follows(after, "run1 done"));
}
