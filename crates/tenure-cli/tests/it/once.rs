//! `tenure run --once-per` and `--tick`: many machines start a job, and only one of them runs it.

mod catch_up;
mod faults;
mod records;
mod restarts;
mod schedules;

use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;

use crate::support::{End, Launch, Setup, kill, retry_until_answered, runs, supervisor_of, tenure, until};

/// The last run, according to `tenure who`.
fn last_run(url: &str, key: &str) -> Value {
    tenure(&["who", "--json", "--engine", url, key]).finish().json()["last_run"].clone()
}

fn assert_skipped(end: &End, how: &str) {
    assert_eq!((end.code(), end.out.as_str()), (0, ""), "{end:?}");
    end.says("tenure: skipped: the last run of \"job\" started ").says(how);
    assert_eq!(end.err.matches("skipped: ").count(), 1, "{end:?}");
}

#[test]
fn only_one_of_ten_concurrent_starts_runs_a_short_job() {
    let setup = Setup::new();
    for url in [setup.sqlite(), setup.url()] {
        let _ = std::fs::remove_file(setup.file("log"));
        let start = |_| setup.sh_on(&url, &["-v", "--once-per", "1h", "job"], "echo ran >> log");
        let all: Vec<_> = (0..10).map(start).collect();
        let ends: Vec<End> = all.into_iter().map(|run| run.end()).collect();
        assert_eq!(setup.until_written("log"), "ran", "{url}");
        let (ran, skipped): (Vec<&End>, Vec<&End>) =
            ends.iter().partition(|end| !end.err.contains("skipped: "));
        assert_eq!((ran.len(), skipped.len()), (1, 9), "{ends:?}");
        for end in skipped {
            assert_eq!(end.code(), 0, "{end:?}");
            assert!(end.err.contains("skipped: the last run of \"job\" started "), "{end:?}");
        }
    }
}

#[test]
fn a_job_runs_again_in_the_next_period() {
    let setup = Setup::new();
    for url in [setup.sqlite(), setup.url()] {
        let run = || setup.run_on(&url, &["--once-per", "2s", "job", "--", "echo", "ran"]).end();
        assert_eq!(run().out, "ran\n", "{url}");
        std::thread::sleep(Duration::from_millis(2_100));
        assert_eq!(run().out, "ran\n", "{url}");
    }
}

/// The `--daily-at` and `--slack` options for a day that starts at the Unix time `begins`.
fn day(begins: u64) -> [String; 2] {
    let minute = begins.div_ceil(60);
    let time = format!("--daily-at={:02}:{:02}", minute / 60 % 24, minute % 60);
    [time, format!("--slack={}s", minute * 60 - begins)]
}

fn now() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap().as_secs()
}

#[test]
fn a_daily_job_runs_once_per_day_of_its_time_zone() {
    let setup = Setup::new();
    for url in [setup.sqlite(), setup.url()] {
        let run =
            |words: &[&str]| setup.run_on(&url, &[words, &["-v", "job", "--", "echo", "ran"]].concat()).end();
        let on = |begins: u64| run(&day(begins).each_ref().map(String::as_str));
        // A run that an older version or `--once-per` has recorded counts for the day on which it started.
        assert_eq!(run(&["--once-per=1d"]).out, "ran\n", "{url}");
        assert_skipped(&on(now() + 3600), "and succeeded");
        let begins = now() + 1;
        until("the next day", || now() > begins);
        assert_eq!(on(begins).out, "ran\n", "{url}");
        assert_skipped(&on(begins), "and succeeded");
        assert_skipped(&run(&["--once-per=1d"]), "and succeeded");
        for (words, why) in [
            (
                &["--daily-at=02:00", "--tz=Europe/Berlin"][..],
                "are counted in the time zone UTC, not Europe/Berlin",
            ),
            (
                &["--daily-at=02:00", "--tz=Berlin"],
                "there is no time zone \"Berlin\"; use an IANA name, such as Europe/Berlin",
            ),
            (&["--daily-at=2am"], "\"2am\" is not a time of day; write it as HH:MM, such as 02:00"),
            (&["--daily-at=02:00", "--tz="], "a value is required for '--tz <ZONE>'"),
        ] {
            run(words).exits(64).says(why).prints("");
        }
    }
}

#[test]
fn a_killed_run_counts_as_failed_and_can_be_retried() {
    let setup = Setup::new();
    for url in [setup.sqlite(), setup.url()] {
        let job = |words: &[&str]| {
            let all = [&["-v", "--ttl=9s", "--once-per=1h"], words, &["job"]].concat();
            setup.sh_on(&url, &all, "echo $$ > pid; [ -f quick ] || exec sleep 600")
        };
        let run = job(&[]);
        let pid = setup.until_written("pid");
        assert_skipped(&job(&[]).end(), "and is still running");
        retry_until_answered(|| job(&["--retry-failed", "--wait=300ms"]).end()).exits(75);

        let supervisor = supervisor_of(&run);
        run.signal(Signal::KILL);
        until("the job is gone", || !runs(&pid) && !runs(&supervisor));
        setup.write("quick", "");
        job(&["--retry-failed"]).exits(0).omits("skipped");
        assert_ne!(setup.until_written("pid"), pid);
        assert_skipped(&job(&["--retry-failed"]).end(), "and succeeded");
        setup.remove(&["quick", "pid"]);
    }
}

#[test]
fn the_commands_status_is_recorded_as_the_outcome_of_the_run() {
    let setup = Setup::new();
    let url = setup.sqlite();
    let job = |script: &str| setup.sh_on(&url, &["--once-per", "1h", "--retry-failed", "job"], script).end();
    for (script, code) in [("exit 3", 3), ("kill -9 $$", 137), ("exec /nowhere/at/all", 127)] {
        job(script).exits(code);
        assert_eq!(last_run(&url, "job")["state"], "failed", "{script}");
    }
    let other = setup.run_on(&url, &["-v", "--once-per", "1h", "--slack", "10m", "job", "--", "true"]).end();
    assert_skipped(&other, "and failed");
    job("exit 0").exits(0);
    let last = last_run(&url, "job");
    assert_eq!((&last["state"], last["tick"].is_null()), (&"done".into(), true), "{last}");
    let table = tenure(&["who", "--engine", &url, "job"]).finish();
    table.shows("\"job\": the last run started ").shows("s ago by process ");
    assert!(table.out.ends_with(" and succeeded\n"), "{table:?}");
}

#[test]
fn a_tick_runs_once_and_older_ticks_are_skipped() {
    let setup = Setup::new();
    let url = setup.sqlite();
    let tick = |tick: &str| setup.run_on(&url, &["-v", "--tick", tick, "job", "--", "echo", "ran"]).end();
    assert_eq!(tick("2026-12-17T02:00").out, "ran\n");
    assert_skipped(&tick("2026-12-17T02:00"), "for tick \"2026-12-17T02:00\"");
    assert_skipped(
        &tick("2026-12-16T02:00"),
        "\"2026-12-16T02:00\" is not later than that run's; write ticks in UTC",
    );
    assert_eq!(tick("2026-12-18T02:00").out, "ran\n");
}

/// Cron sends a mail if a job prints anything.
#[test]
fn expected_outcomes_print_nothing() {
    let setup = Setup::new();
    let once = || setup.run(&["--once-per", "1h", "job", "--", "true"]).end();
    for end in [once(), once()] {
        assert_eq!((end.code(), end.err.as_str()), (0, ""), "{end:?}");
    }
    let holder = setup.holder(&["k"]);
    setup.run(&["--no-wait", "--busy-code", "0", "k", "--", "true"]).exits(0).is_silent();
    let late =
        retry_until_answered(|| setup.run(&["--wait", "100ms", "--busy-code", "0", "k", "--", "true"]).end());
    late.exits(0).is_silent();
    // The reason why the command did not run is printed even with `--quiet`.
    for words in [&["--no-wait"][..], &["--no-wait", "--quiet"]] {
        setup.run(&[words, &["k", "--", "true"]].concat()).exits(75).says("was not run");
    }
    drop(holder);
}

/// `--quiet` suppresses notices, but never the reason why a command was ended.
#[test]
fn quiet_suppresses_notices() {
    let setup = Setup::new();
    for (how, message) in [("-v", "detached from the command"), ("-q", "")] {
        // The POSIX backend reports only a process that `ps` has shown while its parent lived.
        let pause = if cfg!(tenure_posix) { 5 } else { 0 };
        let end = setup
            .sh(&[how, "k"], &format!("setsid sh -c 'echo $$ > far; exec sleep 600' & sleep {pause}"))
            .end();
        kill(&setup.until_written("far"), Signal::KILL);
        setup.remove(&["far"]);
        assert!(
            end.code() == 0 && end.err.contains(message) && end.err.is_empty() == message.is_empty(),
            "{end:?}"
        );
    }
    let end = setup.run(&["-q", "--max-hold=100ms", "k", "--", "sleep", "600"]).exits(76);
    end.says("(--max-hold); stopping the command");
    setup.run(&["-q", "-v", "k", "--", "true"]).exits(64).says("cannot be used with");
}

/// These metrics allow an alert when a job has not run for a day.
#[test]
fn the_outcome_is_written_to_the_metrics_file() {
    let setup = Setup::new();
    let run = |words: &[&str]| {
        let end = setup.run(&[&["--metrics-file", "job.prom"], words].concat()).end();
        let text = std::fs::read_to_string(setup.file("job.prom")).unwrap();
        let figure = |name: &str| {
            let line =
                text.lines().find(|line| line.starts_with(&format!("tenure_run_{name}{{key=\"job\"}} ")));
            line.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap())
        };
        let [started, succeeded] =
            ["start", "success"].map(|what| figure(&format!("last_{what}_timestamp_seconds")));
        (end.code(), figure("exit_code"), started, succeeded)
    };
    setup.run_on("redis://127.0.0.1:1", &["--metrics-file", "job.prom", "job", "--", "true"]).exits(69);
    let text = std::fs::read_to_string(setup.file("job.prom")).unwrap();
    assert!(
        text.contains("tenure_run_exit_code{key=\"job\"} 69.000\n") && !text.contains("last_success"),
        "{text}"
    );
    let (code, exit, started, succeeded) = run(&["job", "--", "sh", "-c", "exit 3"]);
    assert!((code, exit, succeeded) == (3, Some(3.0), None) && started.is_some());
    let (code, _, again, succeeded) = run(&["job", "--", "true"]);
    assert!(code == 0 && again > started && succeeded >= again);
    let holder = setup.holder(&["job"]);
    let (code, exit, kept, known) = run(&["--no-wait", "--busy-code", "0", "job", "--", "true"]);
    assert_eq!(
        (code, exit, kept, known),
        (0, Some(75.0), again, succeeded),
        "a run elsewhere is no success here"
    );
    drop(holder);
}

#[test]
fn a_lost_lock_is_a_failed_run() {
    let setup = Setup::new();
    let script = "echo > started; exec sleep 600";
    let run = setup.sh(&["--ttl", "3s", "--once-per", "1h", "job"], script);
    setup.until_written("started");
    setup.redis(&["DEL", "job"]);
    run.exits(76);
    assert_eq!(last_run(&setup.url(), "job")["state"], "failed");
}

#[test]
fn hold_at_least_delays_the_release() {
    let setup = Setup::new();
    let begun = Instant::now();
    let run = setup.sh(&["--hold-at-least", "1500ms", "job"], "echo > ended; exit 3");
    setup.until_written("ended");
    let other = setup.run(&["--no-wait", "job", "--", "true"]).end();
    let may_be_over = begun.elapsed() >= Duration::from_millis(1500);
    assert!(other.code() == 75 || other.code() == 0 && may_be_over, "{other:?}");
    run.exits(3);
    assert!(begun.elapsed() >= Duration::from_millis(1500), "{:?}", begun.elapsed());
    assert!(!setup.is_held("job"));

    // The outcome is recorded immediately. A signal ends the minimum holding time, and a later loss does not change the
    // outcome.
    for (tick, ends) in [("1", "a signal"), ("2", "a loss")] {
        let words = ["--ttl=9s", "--tick", tick, "--hold-at-least=1h", "job", "--", "true"];
        let run = setup.run(&words);
        until("the outcome is recorded", || {
            let last = last_run(&setup.url(), "job");
            last["tick"] == tick && last["state"] == "done"
        });
        assert!(setup.is_held("job"));
        std::thread::sleep(Duration::from_millis(200));
        match ends {
            "a signal" => run.signal(Signal::TERM),
            _ => drop(setup.redis(&["DEL", "job"])),
        }
        let end = run.exits(0);
        assert_eq!(end.err.contains("after the command had exited"), ends == "a loss", "{end:?}");
        assert_eq!(last_run(&setup.url(), "job")["state"], "done");
    }
}

#[test]
fn invalid_schedules_are_rejected() {
    let setup = Setup::new();
    let url = setup.sqlite();
    for (words, why) in [
        (&["--once-per=1h", "--slack=1h"][..], "the slack must be shorter than the period"),
        (&["--once-per=1h", "--slack=100%"], "from 0% to 99%"),
        (&["--once-per=1h", "--and=l"], "cannot be used with"),
        (&["--tick="], "must be 1 to 256 bytes"),
        (&["--max-hold=1s", "--hold-at-least=2s"], "--max-hold must not be shorter"),
    ] {
        setup.run_on(&url, &[words, &["job", "--", "touch", "ran"]].concat()).exits(64).says(why);
    }
    assert!(!setup.file("ran").exists());
}

/// A machine that lacks the program must not use up the period's run.
#[test]
fn a_command_that_cannot_start_does_not_count_as_a_run() {
    let setup = Setup::new();
    let run = |program: &str| setup.run_on(&setup.url(), &["--once-per=1d", "job", "--", program]).end();
    let text = setup.file("text");
    std::fs::write(&text, "true").unwrap();
    run("nigthly").exits(127);
    run(text.to_str().unwrap()).exits(126);
    run("true").exits(0);
    tenure(&["who", "--engine", &setup.url(), "job"]).finish().shows("succeeded");
}

#[test]
fn a_tick_that_was_too_high_can_be_rewound() {
    let setup = Setup::new();
    let run = |words: &[&str]| setup.run(&[&["--tick"], words, &["k", "--", "echo", "ran"]].concat()).end();
    assert_eq!(run(&["4200"]).out, "ran\n");
    run(&["43"]).prints("").says("--rewind");
    for (words, out) in [(&["43", "--rewind"][..], "ran\n"), (&["43", "--rewind"], ""), (&["44"], "ran\n")] {
        assert_eq!(run(words).out, out, "{words:?}");
    }
}

/// The store is unavailable from the end of the job on, and the TTL is an hour.
#[test]
fn a_signal_ends_the_attempts_to_record_a_run() {
    let setup = Setup::new();
    let script = "echo $$ > started; until [ -e go ]; do sleep 0.05; done";
    let run = setup.sh_on(&setup.bare_url(), &["--ttl=1h", "--once-per=1h", "job"], script);
    let job = setup.until_written("started");
    setup.server.kill();
    setup.write("go", "");
    until("the job has ended", || !runs(&job));
    run.until_stderr_has("could not be recorded yet");
    run.end_by(Signal::TERM).exits(0).says("was not recorded");
}
