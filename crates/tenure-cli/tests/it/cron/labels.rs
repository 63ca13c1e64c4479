//! `tenure cron --label-output`.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::process::Stdio;

use super::*;
use crate::support::kill;

/// Starts a process that keeps the job's streams open until the test ends.
const LINGERING_CHILD: &str = "while [ -e crontab ]; do sleep 0.1; done &";

fn labelling(setup: &Setup) -> Command {
    cron(setup, &["--label-output", "--engine", &setup.url()])
}

/// Returns a pipe without room, and the number of bytes in it.
fn full_pipe() -> (io::PipeReader, io::PipeWriter, usize) {
    let (reader, mut writer) = io::pipe().unwrap();
    let capacity = rustix::pipe::fcntl_getpipe_size(&writer).unwrap();
    writer.write_all(&vec![b'\n'; capacity]).unwrap();
    (reader, writer, capacity)
}

/// Returns the lines of the jobs, each without its time.
fn without_times(log: &str) -> Vec<&str> {
    let lines = log.lines().filter(|line| !line.starts_with("tenure: "));
    lines
        .map(|line| {
            let (time, rest) = line.split_once(' ').unwrap();
            assert!(time.parse::<jiff::Timestamp>().is_ok(), "{line}");
            rest
        })
        .collect()
}

#[test]
fn each_line_has_its_time_and_key_and_stays_on_its_stream() {
    let setup = Setup::new();
    setup.write("crontab", due("'my job'", "echo out; echo err >&2; printf unfinished >&2; exit 3"));
    let runner = labelling(&setup).launch();
    runner.until_stderr_has("failed for");
    let by_hand = labelling(&setup).args(["--run", "my job"]).exits(3);
    for end in [runner.end_by(Signal::TERM).exits(0), by_hand] {
        assert_eq!(without_times(&end.out), ["\"my job\": out"]);
        assert_eq!(without_times(&end.err), ["\"my job\": err", "\"my job\": unfinished"]);
    }
}

#[test]
fn the_long_lines_of_two_jobs_do_not_mix_in_one_pipe() {
    let setup = Setup::new();
    let wait = "until [ -e a ] && [ -e b ]; do sleep 0.05; done";
    let job = |key| due(key, &format!("touch {key}; {wait}; head -c 2000000 /dev/zero | tr '\\0' {key}"));
    setup.write("crontab", job("a") + &job("b"));
    let (reader, writer) = io::pipe().unwrap();
    let _runner = Running::start(labelling(&setup).stdin(Stdio::null()), Some(writer.into()));
    let mut lines = BufReader::new(reader).lines();
    let mut total = 0;
    while total < 4_000_000 {
        let line = lines.next().unwrap().unwrap();
        let (key, text) = without_times(&line)[0].split_once(": ").unwrap();
        assert!(text == key.repeat(text.len()), "{line}");
        total += text.len();
    }
}

#[test]
fn a_blocked_log_holds_back_the_job_and_delays_no_stop() {
    let setup = Setup::new();
    setup.write("crontab", due("k --ttl 1h --max-hold 2s", "head -c 2000000 /dev/zero; touch finished"));
    let (_unread, writer) = io::pipe().unwrap();
    let runner = Running::start(labelling(&setup).stdin(Stdio::null()), Some(writer.into()));
    runner.until_stderr_has("with exit status 76");
    assert!(!setup.is_held("k") && !setup.file("finished").exists());
    runner.end_by(Signal::TERM).exits(0);
}

#[test]
fn a_blocked_log_holds_back_the_next_run_of_a_job_that_prints_little() {
    for child in ["", LINGERING_CHILD] {
        let setup = Setup::new();
        let command = format!("echo >> ran; echo line; {child} false");
        setup.write("crontab", due("k --retry-failed --release-at-exit", &command));
        let (mut reader, writer, capacity) = full_pipe();
        let runner = Running::start(labelling(&setup).stdin(Stdio::null()), Some(writer.into()));
        runner.until_stderr_has("failed for");
        std::thread::sleep(std::time::Duration::from_secs(3));
        assert_eq!((setup.read("ran").len(), setup.is_held("k")), (1, false));
        reader.read_exact(&mut vec![0; capacity]).unwrap();
        until("the job is retried", || setup.read("ran").len() > 1);
    }
}

#[test]
fn a_blocked_log_does_not_hold_back_a_job_without_waiting_lines() {
    let setup = Setup::new();
    let command = format!("echo >> ran; echo written >&2; {LINGERING_CHILD} false");
    setup.write("crontab", due("k --retry-failed --release-at-exit", &command));
    let (_unread, writer, _) = full_pipe();
    let _runner = Running::start(labelling(&setup).stdin(Stdio::null()), Some(writer.into()));
    until("the job is retried", || setup.read("ran").len() > 1);
}

/// As process 1, the exit of the runner would kill a filter that is still writing.
#[test]
fn a_slow_log_gets_the_last_line_before_the_exit() {
    let setup = Setup::new();
    setup.write("crontab", due("k", "seq 10000"));
    let (mut reader, writer) = io::pipe().unwrap();
    let capacity = rustix::pipe::fcntl_getpipe_size(&writer).unwrap();
    let mut run =
        Running::start(labelling(&setup).args(["--run", "k"]).stdin(Stdio::null()), Some(writer.into()));
    let mut chunk = [0; 4096];
    while run.is_running() && reader.read(&mut chunk).unwrap() > 0 {
        std::thread::sleep(std::time::Duration::from_millis(40));
    }
    let unread = io::read_to_string(reader).unwrap().len();
    assert!(unread <= capacity, "{unread} bytes were left");
    run.exits(0);
}

#[test]
fn a_full_disk_is_reported_and_fails_no_job() {
    let setup = Setup::new();
    setup.write("crontab", due("k", "seq 100000"));
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let end = Running::start(labelling(&setup).args(["--run", "k"]).stdin(Stdio::null()), Some(full.into()))
        .exits(0);
    assert_eq!(end.err.matches("some output of \"k\" was lost").count(), 1, "{end:?}");
}

#[test]
fn a_process_that_outlives_its_job_and_the_runner_keeps_its_output_and_not_the_lock() {
    let service = format!("sh -c '{WAITS}; echo late; echo > survived'");
    for (comment, command) in
        [("k", format!("setsid -f {service}")), ("k --release-at-exit", format!("{service} &"))]
    {
        let setup = Setup::new();
        setup.write("crontab", due(comment, &command));
        let (reader, writer) = io::pipe().unwrap();
        let runner = Running::start(labelling(&setup).stdin(Stdio::null()), Some(writer.into()));
        runner.until_stderr_has("succeeded");
        assert!(!setup.is_held("k"));
        runner.end_by(Signal::TERM).exits(0);
        setup.write("go", "");
        // The end of the pipe also shows that no filter is left.
        assert_eq!(without_times(&io::read_to_string(reader).unwrap()), ["k: late"]);
        setup.until_written("survived");
    }
}

#[test]
fn the_last_lines_arrive_after_the_runner_or_the_supervisor_is_killed() {
    for kills_runner in [true, false] {
        let setup = Setup::new();
        setup.write("crontab", due("k", &format!("printf unfinished; echo $PPID > supervisor; {WAITS}")));
        let (reader, writer) = io::pipe().unwrap();
        let runner = Running::start(labelling(&setup).stdin(Stdio::null()), Some(writer.into()));
        let pid = setup.until_written("pid");
        if kills_runner {
            runner.signal(Signal::KILL);
        } else {
            kill(&setup.until_written("supervisor"), Signal::KILL);
            runner.until_stderr_has("failed for");
            runner.signal(Signal::TERM);
        }
        assert_eq!(without_times(&io::read_to_string(reader).unwrap()), ["k: unfinished"]);
        until("the job has ended", || !runs(&pid));
    }
}
