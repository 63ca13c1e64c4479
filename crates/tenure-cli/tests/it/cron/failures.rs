//! `tenure cron --on-failure`.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;

use super::*;
use crate::support::http::{address_after, request};
use crate::support::kill;

const NOTE: &str = r#"echo "$TENURE_KEY $TENURE_FAILURES $TENURE_CAUSE" >> notices"#;
const BLOCKS: &str = "echo $$ >> blocked; until [ -e sent ]; do sleep 0.3; done";

fn notifying(setup: &Setup, command: &str) -> Command {
    cron(setup, &["--engine", &setup.url(), "--on-failure", command])
}

fn until_lines(setup: &Setup, name: &str, count: usize) {
    until(&format!("{name} has {count} lines"), || setup.read(name).lines().count() >= count);
}

/// Stops the runner, which waits for its commands, and returns their sorted notes.
fn notes_after_stop(setup: &Setup, runner: Running) -> Vec<String> {
    runner.end_by(Signal::TERM).exits(0);
    let mut notes: Vec<_> = setup.read("notices").lines().map(str::to_owned).collect();
    notes.sort();
    notes
}

#[test]
fn replicas_report_a_failed_run_once_and_no_success() {
    let setup = Setup::new();
    setup.write("crontab", due("well", "true") + &due("fails", "exit 3") + &due("crashes", "kill -9 $$"));
    let replicas = [(); 3].map(|()| notifying(&setup, NOTE).launch());
    until("a job has succeeded", || replicas.iter().any(|replica| replica.stderr_has("succeeded")));
    until_lines(&setup, "notices", 2);
    replicas.iter().for_each(|replica| replica.until_stderr_has("loaded"));
    let [.., notes] = replicas.map(|replica| notes_after_stop(&setup, replica));
    assert_eq!(notes, ["crashes 1 terminated by signal 9", "fails 1 exit status 3"]);
}

#[test]
fn each_failed_retry_is_reported_with_its_number() {
    let setup = Setup::new();
    setup.write("crontab", due("k --retry-failed", "echo >> ran; [ $(wc -l < ran) = 3 ]"));
    let runner = notifying(&setup, NOTE).launch();
    runner.until_stderr_has("succeeded");
    assert_eq!(notes_after_stop(&setup, runner), ["k 1 exit status 1", "k 2 exit status 1"]);
}

#[test]
fn replicas_share_a_limited_number_of_retries() {
    let setup = Setup::new();
    setup.write("crontab", due("k --retries 2", "echo >> ran; false"));
    let replicas = [(); 2].map(|()| cron(&setup, &["--engine", &setup.url()]).launch());
    until("the last attempt has failed", || {
        jobs(&setup.url()).first().is_some_and(|job| job["attempt"] == 3 && job["state"] == "failed")
    });
    for replica in replicas {
        replica.until_stderr_has("loaded");
        replica.end_by(Signal::TERM).exits(0);
    }
    setup.write("crontab", due("k --retries 2 --verbose", "echo >> ran; false"));
    cron(&setup, &["--engine", &setup.url()]).launch().until_stderr_has("is not due");
    assert_eq!(setup.read("ran").lines().count(), 3);
}

#[test]
fn a_registration_does_not_count_as_a_failure() {
    let setup = Setup::new();
    setup.write("crontab", "# tenure: k --catch-up 1s\n0 0 29 2 * false\n");
    let runner = cron(&setup, &["--engine", &setup.url()]).launch();
    until("the job is registered", || !jobs(&setup.url()).is_empty());
    runner.end_by(Signal::TERM).exits(0);
    notifying(&setup, NOTE).args(["--run", "k"]).exits(1);
    assert_eq!(setup.read("notices"), "k 1 exit status 1\n");
}

#[test]
fn the_number_includes_a_run_for_which_the_attempt_has_waited() {
    let setup = Setup::new();
    setup.write("crontab", due("k --wait 1m", &format!("{WAITS}; sleep 1; false")));
    let first = cron(&setup, &["--engine", &setup.url(), "--run", "k"]).launch();
    setup.until_written("pid");
    let second = notifying(&setup, NOTE).args(["--run", "k"]).launch();
    crate::support::until_queued(&setup.url(), "k");
    setup.write("go", "");
    first.exits(1);
    second.exits(1);
    assert_eq!(setup.read("notices"), "k 2 exit status 1\n");
}

/// On a SQL store, a further request would occupy the connection that renews the lock.
#[test]
fn the_option_adds_no_request_to_a_run() {
    let setup = Setup::new();
    setup.write("crontab", due("plain --ttl 1h", "sleep 1") + &due("noted --ttl 1h", "sleep 1"));
    let script_calls = |mut command: Command, key| {
        setup.redis(&["CONFIG", "RESETSTAT"]);
        command.args(["--run", key]).exits(0);
        let statistics = setup.redis(&["INFO", "commandstats"]).text().unwrap();
        let (_, calls) = statistics.split_once("cmdstat_evalsha:calls=").unwrap();
        calls.split_once(',').unwrap().0.to_owned()
    };
    let plain = script_calls(cron(&setup, &["--engine", &setup.url()]), "plain");
    assert_eq!(script_calls(notifying(&setup, NOTE), "noted"), plain);
}

#[test]
fn a_job_that_max_hold_stops_is_reported_however_it_ends() {
    let setup = Setup::new();
    let obeys = due("obeys --max-hold 2s", "trap 'exit 0' TERM; sleep 60 & wait");
    let resists = due("resists --max-hold 2s", "trap 'sleep 60; exit 1' TERM; sleep 60 & wait");
    setup.write("crontab", obeys + &resists);
    let runner = notifying(&setup, NOTE).launch();
    until_lines(&setup, "notices", 2);
    let expected = ["obeys 1 --max-hold was reached", "resists 1 --max-hold was reached"];
    assert_eq!(notes_after_stop(&setup, runner), expected);
}

#[test]
fn an_outage_is_reported_only_for_the_run_whose_lock_it_ends() {
    let setup = Setup::new();
    setup.write(
        "crontab",
        due("lost --ttl 3s", &format!("trap 'exit 0' TERM; {WAITS}")) + &due("late", "false"),
    );
    let url = format!("{}&timeout=1s", setup.bare_url());
    let runner = cron(&setup, &["--engine", &url, "--max-jobs", "1", "--on-failure", NOTE]).launch();
    setup.until_written("pid");
    setup.server.pause().unwrap();
    runner.until_stderr_has("\"late\" will be tried again");
    assert_eq!(notes_after_stop(&setup, runner), ["lost 1 the lock was lost"]);
    setup.server.resume().unwrap();
}

#[test]
fn a_loss_that_only_the_release_finds_is_reported() {
    let setup = Setup::new();
    setup.write("crontab", due("k --ttl 10m", WAITS));
    let runner = notifying(&setup, NOTE).launch();
    setup.until_written("pid");
    setup.redis(&["FLUSHALL"]);
    setup.write("go", "");
    assert_eq!(notes_after_stop(&setup, runner), ["k 1 the lock was lost"]);
}

#[test]
fn a_run_whose_attempt_dies_is_reported_once() {
    let setup = Setup::new();
    setup.write("crontab", due("k --ttl 3s", &format!("ps -o ppid= -p $PPID > attempt; {WAITS}")));
    let runner = notifying(&setup, NOTE).launch();
    setup.until_written("pid");
    kill(setup.read("attempt").trim(), Signal::KILL);
    runner.until_stderr_has("ended without a result");
    assert_eq!(notes_after_stop(&setup, runner), ["k 1 the process of the attempt has died"]);
}

#[test]
fn a_run_whose_supervisor_dies_is_reported() {
    let setup = Setup::new();
    setup.write("crontab", due("k", &format!("echo $PPID > supervisor; {WAITS}")));
    let runner = notifying(&setup, NOTE).launch();
    kill(&setup.until_written("supervisor"), Signal::KILL);
    assert_eq!(notes_after_stop(&setup, runner), ["k 1 the supervisor was killed"]);
}

#[test]
fn a_job_that_cannot_start_is_reported_once_for_its_time() {
    let setup = Setup::new();
    let in_zone = |zone: &str, job: &str| format!("CRON_TZ={zone}\n{job}");
    let leap = "# tenure: leap --catch-up 1s\n0 0 29 2 * true\n";
    for key in ["zone", "leap"] {
        setup.sh(&["--schedule=0 0 1 1 *", "--tz=Asia/Tokyo", "--force", key], "true").exits(0);
    }
    let jobs = due("zone", "true") + leap + "SHELL=/missing\n" + &due("shell", "true");
    setup.write("crontab", in_zone("UTC", &jobs));
    let runner = notifying(&setup, NOTE).launch();
    // A reload repeats the attempts.
    for count in 1..=3 {
        until("all jobs are rejected", || runner.stderr().matches("cannot run").count() >= 3 * count);
        runner.signal(Signal::HUP);
    }
    let notes = notes_after_stop(&setup, runner);
    assert_eq!(notes.len(), 2, "{notes:?}");
    assert_eq!(notes[0], "shell 1 the shell could not be started");
    assert!(notes[1].starts_with("zone 1 ") && notes[1].contains("Asia/Tokyo"), "{notes:?}");
}

#[test]
fn a_run_is_reported_with_its_own_variables_after_a_reload() {
    let setup = Setup::new();
    let fails = |key| due(key, &format!("echo >> ran; {WAITS}; false"));
    setup.write("crontab", format!("TEAM=old\n{}{}", fails("changed"), fails("removed")));
    let runner = notifying(&setup, "echo $TENURE_KEY $TEAM >> notices").launch();
    until_lines(&setup, "ran", 2);
    setup.write("crontab", "TEAM=new\n# tenure: changed --catch-up 1s\n0 0 29 2 * true\n");
    runner.signal(Signal::HUP);
    runner.until_stderr_has("was removed");
    setup.write("go", "");
    assert_eq!(notes_after_stop(&setup, runner), ["changed old", "removed old"]);
}

#[test]
fn the_command_gets_the_variables_but_neither_the_shell_nor_the_lock() {
    let setup = Setup::with_password("hunter2");
    let key = "$(touch${IFS}injected)";
    let job = due(key, "echo $TENURE_SCHEDULED_AT > time; echo ${BASH_VERSION:+out}; echo err >&2; exit 3");
    setup.write("crontab", format!("SHELL=/bin/bash\nA='x y'\nTENURE_CAUSE=mine\n{job}"));
    let url = format!("redis://:hunter2@{}?timeout=60s", setup.server.address());
    setup.write("url", &url);
    let command = r#"env > env; echo "$0 [$(cat)] $(($(ps -o pgid= -p $$) - $$))" > shell; echo noise
        TENURE_URL_FILE=url "$PROGRAM" run --no-wait "$TENURE_KEY" -- touch acquired"#;
    let mut run = cron(&setup, &["--engine", &url, "--on-failure", command]);
    run.args(["--run", key]).env("PROGRAM", env!("CARGO_BIN_EXE_tenure")).env("TENURE_TOKEN", "7");
    run.exits(3).prints("out\n").says("\nerr\n").says("\nnoise\n");

    let env = setup.read("env");
    let time = format!("TENURE_SCHEDULED_AT={}", setup.read("time").trim());
    for line in
        ["A=x y", "TENURE_CAUSE=exit status 3", "TENURE_FAILURES=1", &format!("TENURE_KEY={key}"), &time]
    {
        assert!(env.lines().any(|found| found == line), "{line}");
    }
    for part in ["hunter2", "TENURE_TOKEN", "TENURE_OWNER"] {
        assert!(!env.contains(part), "{part}");
    }
    assert_eq!(setup.read("shell"), "/bin/sh [] 0\n");
    assert!(setup.file("acquired").exists() && !setup.file("injected").exists());
}

#[test]
fn each_failure_of_the_command_is_logged_without_its_text_and_changes_nothing() {
    let setup = Setup::new();
    setup.write("crontab", due("a --quiet", "exit 3") + &due("b", "exit 3"));
    let command = "TOKEN=hunter2 missing-curl";
    let runner = notifying(&setup, command).args(["--listen", "127.0.0.1:0"]).launch();
    for key in ["a", "b"] {
        runner.until_stderr_has(&format!("--on-failure command for \"{key}\" failed with exit status 127"));
    }
    let address = address_after(&runner, "listening on http://");
    for path in ["/", "/metrics", "/check"] {
        assert!(!request(&address, &format!("GET {path}")).1.contains("hunter2"));
    }
    runner.end_by(Signal::TERM).exits(0).omits("hunter2");
    notifying(&setup, command).args(["--run", "a"]).exits(3).says("failed with exit status 127");
    let records = jobs(&setup.url());
    assert!(records.len() == 2 && records.iter().all(|job| job["exit_status"] == 3), "{records:?}");
}

#[test]
fn a_graceful_stop_waits_for_a_command_in_the_background() {
    let setup = Setup::new();
    setup.write("crontab", due("k", &format!("{WAITS}; false")));
    let runner = notifying(&setup, &format!("(trap '' HUP; sleep 1; {NOTE}) & sleep 0.3")).launch();
    setup.until_written("pid");
    runner.signal(Signal::TERM);
    runner.until_stderr_has("waiting for 1 job");
    setup.write("go", "");
    runner.until_stderr_has("\"k\" failed");
    until("the runner has exited", || !runs(&runner.pid()));
    assert_eq!(setup.read("notices"), "k 1 exit status 1\n");
}

#[test]
fn sigquit_reports_the_job_that_it_stops_and_kills_a_command_that_hangs() {
    let setup = Setup::new();
    setup.write("crontab", due("k", WAITS));
    let runner = notifying(&setup, &format!("trap '' TERM; {NOTE}; {BLOCKS}")).launch();
    setup.until_written("pid");
    runner.end_by(Signal::QUIT).exits(0).says("for \"k\" was killed, because tenure is stopping");
    assert_eq!(setup.read("notices"), "k 1 terminated by signal 15\n");
    assert!(!runs(setup.read("blocked").trim()));
}

#[test]
fn the_runner_outlasts_a_killed_command_even_if_ps_hangs() {
    let setup = Setup::new();
    setup.write("crontab", due("k", "false"));
    let mut command = setup.tenure_with_ps("exec sleep 20");
    command.args(["cron", "crontab", "--engine", &setup.url(), "--on-failure", BLOCKS]);
    let runner = command.env("TZ", "UTC").launch();
    let pid = setup.until_written("blocked");
    runner.end_by(Signal::QUIT).exits(0).says("was killed, because tenure is stopping");
    assert!(!runs(&pid));
}

#[test]
fn a_second_interrupt_drops_the_queued_commands() {
    let setup = Setup::new();
    setup.write("crontab", (0..11).map(|number| due(&format!("k{number}"), "false")).collect::<String>());
    let runner = notifying(&setup, BLOCKS).launch();
    until("all jobs have failed", || runner.stderr().matches("\" failed for").count() == 11);
    runner.signal(Signal::INT);
    runner.until_stderr_has("stopping; waiting");
    runner.end_by(Signal::INT).exits(0).says("was not started, because tenure is stopping");
    assert!(!setup.read("blocked").lines().any(runs));
}

#[test]
fn a_run_by_hand_keeps_its_status_if_it_cannot_start_or_is_interrupted() {
    let setup = Setup::new();
    setup.write("crontab", due("well", "true") + "SHELL=/missing\n" + &due("k", "true"));
    notifying(&setup, NOTE).args(["--run", "well"]).exits(0);
    let run = notifying(&setup, &format!("{NOTE}; {BLOCKS}")).args(["--run", "k"]).launch();
    setup.until_written("blocked");
    run.end_by(Signal::INT).exits(127).says("was killed, because tenure is stopping");
    assert_eq!(setup.read("notices"), "k 1 the shell could not be started\n");
}

#[test]
fn check_accepts_a_command_unless_it_is_empty() {
    let setup = Setup::new();
    setup.write("crontab", due("k", "false"));
    notifying(&setup, NOTE).arg("--check").exits(0).is_silent();
    for empty in ["", " \n"] {
        notifying(&setup, empty).arg("--check").exits(64).says("the command must not be empty");
    }
    assert_eq!(setup.read("notices"), "");
}

/// Accepts one request, and returns its body.
fn receive(service: &TcpListener) -> String {
    let mut connection = BufReader::new(service.accept().unwrap().0);
    let head: Vec<String> =
        (&mut connection).lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("Content-Length: ")).unwrap();
    let mut body = vec![0; length.parse().unwrap()];
    connection.read_exact(&mut body).unwrap();
    write!(connection.get_mut(), "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").unwrap();
    String::from_utf8(body).unwrap()
}

#[test]
fn the_line_of_the_guide_posts_the_key_and_the_cause() {
    let setup = Setup::new();
    let service = TcpListener::bind("127.0.0.1:0").unwrap();
    let page = include_str!("../../../../../docs/guides/scheduled-jobs.md");
    let command = page.split("--on-failure '").nth(1).unwrap().split('\'').next().unwrap();
    // With a leading @, most options of curl would send a file.
    let job = due("@k", "exit 3");
    setup.write("crontab", format!("ALERT_URL=http://{}\nno_proxy=*\n{job}", service.local_addr().unwrap()));
    let run = notifying(&setup, command).args(["--run", "@k"]).launch();
    let body = std::thread::spawn(move || receive(&service));
    run.exits(3).omits("--on-failure");
    until("the notice has arrived", || body.is_finished());
    assert_eq!(body.join().unwrap(), "@k failed: exit status 3");
}

/// All jobs must fail before the first command is killed after 30 s. Among other tests, a slow machine can miss that.
mod alone {
    use super::*;

    #[test]
    fn commands_have_their_own_limits_and_a_graceful_stop_waits_for_them() {
        let setup = Setup::new();
        let failing: String = (0..111).map(|number| due(&format!("k{number}"), "false")).collect();
        setup.write("crontab", failing);
        let runner = notifying(&setup, &format!("{BLOCKS}; {NOTE}")).args(["--max-jobs", "8"]).launch();
        // All jobs have run, although more commands are blocked than --max-jobs allows jobs.
        runner.until_stderr_has("was not started, because 100 others are already waiting");
        until_lines(&setup, "blocked", 10);
        runner.signal(Signal::TERM);
        runner.until_stderr_has("waiting for --on-failure");
        assert_eq!(setup.read("blocked").lines().count(), 10);
        setup.write("sent", "");
        assert_eq!(notes_after_stop(&setup, runner).len(), 110);
    }
}
