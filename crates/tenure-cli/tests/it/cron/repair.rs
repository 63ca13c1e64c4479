//! A runner ends false alerts. Its wall clock is stepped, so that no test waits for minutes.

use std::cell::Cell;

use tenure_lab::server::{set_clock, use_clock};

use super::*;

const RARELY: &str = "# tenure: k -v --catch-up 1s\n0 0 29 2 * touch ran\n";

/// Returns a runner, and a function that lets five minutes pass for it.
fn with_a_clock<'a>(setup: &'a Setup, url: &str) -> (Running, impl Fn() + use<'a>) {
    let mut command = cron(setup, &["--engine", url]);
    set_clock(&setup.file("."), 0).unwrap();
    use_clock(&mut command, &setup.file("."));
    let ahead = Cell::new(0);
    let step = move || {
        ahead.set(ahead.get() + 300);
        set_clock(&setup.file("."), ahead.get()).unwrap();
    };
    (command.launch(), step)
}

/// Stores the record of a deployment that has registered an hourly schedule, and was rolled back in 2026.
fn leave_an_overdue_schedule(setup: &Setup) {
    let registered =
        "1767225600000:run1 failed 31536000000000 7@a;next=1767227400,300000,30%20*%20*%20*%20*%20UTC";
    setup.redis(&["SET", "tenure:{k}:note", registered]);
    check(&setup.url()).exits(1).shows("OVERDUE");
}

fn until_idle(runner: &Running) {
    let children = format!("/proc/{0}/task/{0}/children", runner.pid());
    until("all attempts have ended", || std::fs::read_to_string(&children).unwrap().is_empty());
}

fn check(url: &str) -> Command {
    tenure(&["jobs", "--check", "--engine", url, "k"])
}

#[test]
fn a_vanished_record_is_registered_again_without_a_run() {
    let setup = Setup::new();
    for url in [setup.url(), setup.with_test_prefix(&setup.stores().postgres.url())] {
        setup.write("crontab", due("k --catch-up 6h", "echo >> ran"));
        let (runner, step) = with_a_clock(&setup, &url);
        runner.until_stderr_has("succeeded");
        tenure(&["jobs", "--forget", "--engine", &url, "k"]).exits(0);
        check(&url).exits(1);
        step();
        runner.until_stderr_has("\"k\" was registered again");
        check(&url).exits(0);
        runner.end_by(Signal::TERM).exits(0);
        assert_eq!(setup.read("ran"), "\n");
        setup.remove(&["ran"]);
    }
}

#[test]
fn an_overdue_schedule_that_was_rolled_back_is_replaced_even_after_a_reload() {
    for reloads in [false, true] {
        let setup = Setup::new();
        setup.write("crontab", RARELY);
        let (runner, step) = with_a_clock(&setup, &setup.url());
        runner.until_stderr_has("is not due");
        until_idle(&runner);
        leave_an_overdue_schedule(&setup);
        if reloads {
            runner.signal(Signal::HUP)
        } else {
            step()
        }
        runner.until_stderr_has("\"k\" was registered again");
        check(&setup.url()).exits(0);
        assert!(jobs(&setup.url())[0]["schedule"] == "0 0 29 2 * UTC" && !setup.file("ran").exists());
    }
}

#[test]
fn a_repair_names_a_foreign_record_and_registers_no_rejected_zone() {
    let setup = Setup::new();
    let job = |key| RARELY.replace("k -v", key);
    setup.write("crontab", job("moved"));
    cron(&setup, &["--engine", &setup.url(), "--run", "moved"]).exits(0);
    setup.write("crontab", format!("{RARELY}{}CRON_TZ=Asia/Tokyo\n{}", job("foreign"), job("moved")));
    let (runner, step) = with_a_clock(&setup, &setup.url());
    runner.until_stderr_has("cannot run");
    runner.until_stderr_has("is not due");
    until_idle(&runner);
    setup.redis(&["FLUSHALL"]);
    setup.redis(&["SET", "tenure:{foreign}:note", "1767225600000:other data"]);
    step();
    runner.until_stderr_has("the run records cannot all be checked: register \"foreign\"");
    let [registered] = jobs(&setup.url()).try_into().unwrap();
    assert_eq!(registered["key"], "k");
}

/// The runner begins during the outage, within the time to catch up. The store returns empty, and after that time.
#[test]
fn a_time_that_was_missed_during_an_outage_keeps_the_job_overdue() {
    let setup = Setup::new();
    let proxy = Proxy::start(setup.server.address(), Opaque).unwrap();
    proxy.refuse(true);
    let url = format!("redis://{}?restart_wait=0", proxy.address());
    // The minute must not change between the two readings of the clock.
    let now = || std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    until("a minute has time left", || now() % 60 < 58);
    let catch_up = now() % 60 + 8;
    setup.write("crontab", due(&format!("k --catch-up {catch_up}s"), "touch ran"));
    let (runner, step) = with_a_clock(&setup, &url);
    runner.until_stderr_has("has no known run");
    proxy.refuse(false);
    until("the job is registered", || !jobs(&setup.url()).is_empty());
    check(&setup.url()).exits(1).shows("OVERDUE");
    until_idle(&runner);
    setup.redis(&["FLUSHALL"]);
    step();
    runner.until_stderr_has("\"k\" was registered again");
    check(&setup.url()).exits(1).shows("OVERDUE");
    assert!(!setup.file("ran").exists());
}
