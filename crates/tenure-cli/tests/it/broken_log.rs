//! Standard error is a full pipe that nobody reads, or a file on a full disk.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Command;

use rustix::fs::{OFlags, fcntl_setfl};
use rustix::process::Signal;
use tenure_lab::server::PostgresServer;

use crate::support::{Launch, Running, Setup, init, runs, shell, tenure, until};

const WORK: &str = "echo $$ > pid; exec sleep 600";

/// Creates the named pipe `log`, and fills it with line breaks.
fn blocked_log(setup: &Setup) -> File {
    Command::new("mkfifo").arg(setup.file("log")).exits(0);
    let mut log = File::options().read(true).write(true).open(setup.file("log")).unwrap();
    fcntl_setfl(&log, OFlags::NONBLOCK).unwrap();
    while log.write(&[b'\n'; 4096]).is_ok() {}
    log
}

fn start(setup: &Setup, url: &str, log: &str, words: &[&str]) -> Running {
    let mut command = shell(&format!("exec \"$0\" \"$@\" 2>{log}"));
    command.args(words).env("TENURE_URL", url).current_dir(setup.file(".")).launch()
}

#[test]
fn max_hold_releases_the_lock() {
    let setup = Setup::new();
    let _log = blocked_log(&setup);
    start(&setup, &setup.url(), "log", &["run", "--ttl=1h", "--max-hold=500ms", "k", "--", "sleep", "600"])
        .exits(76);
    assert!(!setup.is_held("k"));
}

#[test]
fn the_end_of_a_session_stops_the_command() {
    let setup = Setup::new();
    let server = PostgresServer::start(Default::default()).unwrap();
    init(&server.url());
    let _log = blocked_log(&setup);
    let url = server.url() + "?hold=session&timeout=60s";
    let run = start(&setup, &url, "log", &["run", "-v", "--ttl=1h", "k", "--", "sh", "-c", WORK]);
    let pid = setup.until_written("pid");
    server.kill_connections();
    run.exits(76);
    assert!(!runs(&pid));
}

#[test]
fn a_cron_runner_ends_its_job_and_stops() {
    let setup = Setup::new();
    let _log = blocked_log(&setup);
    setup.write("crontab", "# tenure: k --ttl 1h --max-hold 500ms\n* * * * * sleep 600\n");
    let runner = start(&setup, &setup.url(), "log", &["cron", "crontab"]);
    until("the job has failed", || {
        tenure(&["jobs", "--json", "--engine", &setup.url()]).finish().out.contains("--max-hold was reached")
    });
    runner.end_by(Signal::TERM).exits(0);
}

#[test]
fn a_leader_campaigns_again_and_its_messages_arrive_later() {
    let setup = Setup::new();
    let log = blocked_log(&setup);
    let _leader = start(&setup, &setup.url(), "log", &["elect", "--ttl=6s", "k", "--", "sh", "-c", WORK]);
    let first = setup.until_written("pid");
    setup.redis(&["DEL", "k"]);
    until("the command has started again", || setup.until_written("pid") != first);
    assert!(!runs(&first));
    let mut lines = BufReader::new(log).lines();
    until("the loss is logged", || {
        lines.by_ref().map_while(Result::ok).any(|line| line.contains("lost \"k\""))
    });
}

#[test]
fn messages_stay_in_order_with_the_output_of_the_command() {
    let end = Setup::new().sh(&["-v", "k"], "echo output >&2").exits(0);
    let positions = ["acquired", "output", "released"].map(|word| end.err.find(word).unwrap());
    assert!(positions.is_sorted(), "{end:?}");
}

#[test]
fn a_job_runs_although_its_warning_cannot_be_written() {
    let setup = Setup::new();
    let last_run = "1767225600000:run1 done 9 7@a;cron=0%20*%20*%20*%20* 2026-01-01T00:00:00Z[UTC]";
    setup.redis(&["SET", "tenure:{job}:note", last_run]);
    let words = ["run", "--schedule=0 * * * *", "--tz=UTC", "--catch-up=1h", "job", "--", "echo", "ran"];
    start(&setup, &setup.url(), "/dev/full", &words).exits(0).prints("ran\n");
}
