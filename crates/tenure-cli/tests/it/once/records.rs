//! What the command writes into run records: expiry, edited schedules, and commands that never started.

use super::{assert_skipped, last_run, now};
use crate::support::{Launch, Setup, tenure, until};

#[test]
fn a_command_that_the_kernel_rejects_leaves_the_job_due() {
    let setup = Setup::new();
    let url = setup.url();
    let tick = |tick: &str| setup.run(&["--tick", tick, "job", "--", "./job"]).end();
    setup.install("job", "#!/bin/sh\r\n");
    tick("1.9.0").exits(127);
    assert!(last_run(&url, "job").is_null());
    setup.install("job", "#!/bin/sh\necho ran");
    tick("1.9.0").exits(0).prints("ran\n");
    for (script, code, why) in [
        ("#!/nowhere/sh\n", 127, "its interpreter \"/nowhere/sh\" was not found"),
        ("#!/usr/bin/env sh\r\n", 127, "Windows line ending"),
        ("#!/usr/bin/env nowhere\n", 127, "its interpreter \"nowhere\" was not found"),
        ("#!/usr/bin/env sh -e\n", 127, "write env -S"),
        ("#!/etc/passwd\n", 126, "Permission denied"),
        ("\0", 126, "could not be started"),
    ] {
        setup.install("job", script);
        tick("1.10.0").exits(code).says(why);
    }
    assert_eq!(last_run(&url, "job")["tick"], "1.9.0");
    // A command that exits with status 127 has run.
    setup.install("job", "#!/usr/bin/env sh\necho ran; exit 127");
    tick("1.10.0").exits(127).prints("ran\n");
    tick("1.10.0").exits(1).prints("").says("has failed with exit status 127");
    tick("1.9.0").exits(0).prints("");
}

#[test]
fn shell_code_gets_the_advice_to_use_a_shell() {
    let setup = Setup::new();
    for program in ["cd app && ./scrape", "cd", "FOO=1", "true;true"] {
        setup.run(&["k", "--", program]).exits(127).says("sh -c '...'");
    }
    setup.run(&["k", "--", "nigthly"]).exits(127).omits("sh -c");
    setup.write("my job", "");
    setup.run(&["k", "--", "./my job"]).exits(126).omits("sh -c");
}

#[test]
fn the_zone_of_a_daily_job_can_be_changed() {
    let setup = Setup::new();
    // The next day is half a day away.
    let time = format!("--daily-at={}:00", (now() / 3600 + 12) % 24);
    let run = |words: &[&str]| setup.run(&[words, &["-v", &time, "job", "--", "echo", "ran"]].concat()).end();
    run(&[]).exits(0).prints("ran\n");
    run(&["--tz=Europe/Berlin"]).exits(64).says("--change-tz");
    assert_skipped(&run(&["--tz=Europe/Berlin", "--change-tz"]), "and succeeded");
    assert_skipped(&run(&["--tz=Europe/Berlin"]), "and succeeded");
    assert!(last_run(&setup.url(), "job")["tick"].as_str().unwrap().ends_with("Z[Europe/Berlin]"));
}

#[test]
fn records_expire_and_prune_reports_what_it_removed() {
    let setup = Setup::new();
    let url = &setup.sqlite();
    let run = |url: &str, words: &[&str]| setup.run_on(url, &[words, &["--", "true"]].concat()).end();
    run(url, &["--once-per=1h", "--keep-for=59m", "job"]).exits(64).says("at least the period");
    run(url, &["--keep-for=1h", "job"]).exits(64);
    run(url, &["--tick=1", "kept"]).exits(0);
    for url in [&setup.url(), url] {
        run(url, &["--tick=1", "--keep-for=1s", "job"]).exits(0);
    }
    until("the record has expired", || last_run(url, "job").is_null());
    tenure(&["prune", url]).exits(0).shows("removed 1 expired run record from sqlite:");
    assert_eq!(tenure(&["prune", url, "--json"]).exits(0).json()["removed_records"], 0);
    assert_eq!(last_run(url, "kept")["state"], "done");
    until("Redis has deleted its record", || !setup.stored_keys().iter().any(|name| name.contains(":note")));
}
