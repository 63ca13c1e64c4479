//! The supervisor: whatever happens to `tenure`, the command is gone before another client can acquire its lock.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::process::Signal;
use tenure_lab::patience::{check_bound, miss_bound, promised};

use crate::support::{
    End, Launch, Running, Setup, kill, runs, shell, supervisor_of, tenure, until, until_queued,
};

/// A job that survives TERM but records when it came, with one process in its group and one outside of it. Each process
/// writes its pid, and the job keeps writing the time.
const STUBBORN: &str = "\
    setsid sh -c 'trap \"\" TERM; echo $$ > far; while :; do sleep 0.2; done' & \
    sh -c 'trap \"\" TERM; echo $$ > near; while :; do sleep 0.2; done' & \
    trap 'date +%s%N > asked' TERM; echo $$ > leader; \
    while :; do date +%s%N > beat && mv beat last; sleep 0.05; done";

/// The next holder's job: writes the time, and prints which processes of [`STUBBORN`] still run.
const NEXT: &str =
    "date +%s%N > entered; for name in leader near far; do kill -0 $(cat $name) && echo $name; done";

struct Job([String; 3]);

impl Job {
    /// Starts [`STUBBORN`] under the key `k`, and waits until all its processes run.
    fn start(setup: &Setup, url: &str, options: &[&str]) -> (Running, Job) {
        let run = setup.sh_on(url, &[options, &["k"]].concat(), STUBBORN);
        (run, Job(["leader", "near", "far"].map(|name| setup.until_written(name))))
    }

    fn runs(&self) -> bool {
        self.0.iter().any(|pid| runs(pid))
    }
}

/// Reads a timestamp that a job has written.
fn read_timestamp(setup: &Setup, name: &str) -> Duration {
    Duration::from_nanos(setup.until_written(name).parse().unwrap())
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap()
}

#[test]
fn the_job_of_a_killed_tenure_dies_within_half_a_second() {
    let setup = Setup::new();
    let (run, job) = Job::start(&setup, &setup.url(), &[]);
    let supervisor = supervisor_of(&run);
    let killed = now();
    run.signal(Signal::KILL);
    until("the job is gone", || !job.runs());
    let gone = now();
    check_bound(gone - killed, Duration::from_millis(500));
    // On a busy machine KILL may come before the job has handled TERM.
    if setup.file("asked").metadata().is_ok_and(|file| file.len() > 0) {
        check_bound(read_timestamp(&setup, "asked") - killed, Duration::from_millis(200));
    } else {
        miss_bound("the job was killed before it had handled SIGTERM");
    }
    until("the supervisor is gone", || !runs(&supervisor));
}

/// On SQLite the waiter does not wait for the TTL. It acquires the lock as soon as the whole job is gone.
#[test]
fn the_next_holder_starts_after_the_job_of_a_killed_tenure_has_exited() {
    let setup = Setup::new();
    let url = setup.sqlite();
    let (run, job) = Job::start(&setup, &url, &["--ttl", "1h"]);
    let next = setup.sh_on(&url, &["k"], NEXT);
    until_queued(&url, "k");
    assert!(!setup.file("entered").exists());
    let killed = now();
    run.signal(Signal::KILL);
    until("the job is gone", || !job.runs());
    let gone = now();
    check_bound(gone - killed, Duration::from_millis(500));
    let end = next.end();
    assert_eq!((end.code(), end.out.as_str()), (1, ""), "the job still ran: {end:?}");
    let entered = read_timestamp(&setup, "entered");
    check_bound(entered.saturating_sub(gone), Duration::from_secs(1));
    assert!(entered > read_timestamp(&setup, "last"));
}

/// Simulates a suspended machine: no other client can want its local lock meanwhile, so the job continues.
#[test]
fn a_local_lock_survives_a_pause_longer_than_its_ttl() {
    let setup = Setup::new();
    let url = setup.sqlite();
    let run = setup.sh_on(&url, &["--ttl", "3s", "k"], "until [ -e go ]; do sleep 0.2; done; exit 3");
    until("it was renewed once", || {
        let seen = tenure(&["who", "--json", "--engine", &url, "k"]).finish().out;
        let seen: serde_json::Value = serde_json::from_str(seen.lines().next().unwrap_or("{}")).unwrap();
        seen["holders"][0]["remaining_ms"].as_u64().is_some_and(|left| left > 10_000)
    });
    // The supervisor receives the new deadline a little later.
    std::thread::sleep(Duration::from_secs(1));
    run.signal(Signal::STOP);
    std::thread::sleep(Duration::from_secs(4));
    setup.run_on(&url, &["--no-wait", "k", "--", "true"]).exits(75);
    run.signal(Signal::CONT);
    setup.write("go", "");
    run.exits(3);
}

/// SIGTERM precedes SIGKILL by 400 ms. A busy machine may not schedule the job in that time, so the test retries.
#[test]
fn the_job_of_a_killed_tenure_has_time_to_clean_up() {
    let script = "trap 'sleep 0.1; echo > tidied; exit' TERM; echo $$ > leader; while :; do sleep 0.2; done";
    until("a job has cleaned up", || {
        let setup = Setup::new();
        let run = setup.sh(&["k"], script);
        let leader = setup.until_written("leader");
        run.signal(Signal::KILL);
        until("the job is gone", || !runs(&leader));
        let tidied = setup.file("tidied").exists();
        if !tidied {
            miss_bound("the job was killed before it had cleaned up");
        }
        tidied
    });
}

#[test]
fn the_job_of_a_suspended_tenure_is_killed_before_the_lease_expires() {
    let setup = Setup::new();
    let (run, job) = Job::start(&setup, &setup.url(), &["--ttl", "15s", "--grace", "4s"]);
    let stopped = now();
    run.signal(Signal::STOP);
    let next = setup.sh(&["k"], NEXT).end();
    assert_eq!((next.code(), next.out.as_str()), (1, ""), "the job still ran: {next:?}");
    assert!(!job.runs());
    // The job received TERM one grace period earlier, and wrote until it was killed.
    let asked = read_timestamp(&setup, "asked");
    let last = read_timestamp(&setup, "last");
    assert!(last - asked > Duration::from_millis(900), "{:?}", last - asked);
    assert!(last < read_timestamp(&setup, "entered"), "the job wrote after the next holder had started");
    assert!(last - stopped < promised(Duration::from_millis(14_700)), "{:?}", last - stopped);
    run.end_by(Signal::CONT).exits(76).says("lost \"k\"");
}

#[test]
fn a_pause_shorter_than_the_ttl_is_harmless() {
    let setup = Setup::new();
    let script = "echo $$ > leader; until [ -e go ]; do sleep 0.2; done; exit 3";
    let run = setup.sh(&["--ttl", "12s", "--grace", "1s", "k"], script);
    let remaining_millis = || setup.redis(&["PTTL", "k"]).int().unwrap();
    setup.until_written("leader");
    run.signal(Signal::STOP);
    until("a renewal is overdue", || remaining_millis() < 7000);
    run.signal(Signal::CONT);
    until("the lock is renewed", || remaining_millis() > 8000);
    setup.write("go", "");
    run.exits(3);
}

#[test]
fn a_stolen_key_stops_all_descendants_and_is_not_released() {
    let setup = Setup::new();
    let (run, job) = Job::start(&setup, &setup.url(), &["--ttl", "3s", "--grace", "300ms"]);
    let taken = Instant::now();
    setup.redis(&["SET", "k", "somebody else", "PX", "3600000"]);
    run.exits(76);
    assert!(!job.runs());
    check_bound(taken.elapsed(), Duration::from_secs(3));
    assert_eq!(setup.redis(&["GET", "k"]).text().as_deref(), Some("somebody else"));
}

/// Runs a bash script under a lock, until it exits.
fn script(setup: &Setup, options: &[&str], text: &str) -> End {
    setup.run(&[options, &["k", "--", "bash", "-c", text]].concat()).end()
}

/// A process that reads the command's output ends a little later than the command.
#[test]
fn descendants_that_outlive_the_command_are_awaited() {
    let setup = Setup::new();
    script(&setup, &[], "seq 300000 | tee >(gzip > x.gz) > /dev/null; exit 3").exits(3).is_silent();
    assert!(Command::new("gzip").arg("-t").arg(setup.file("x.gz")).status().unwrap().success());
    script(&setup, &[], "exec > >(sleep 0.2; tee log > /dev/null); seq 1000").exits(0);
    assert_eq!(std::fs::read_to_string(setup.file("log")).unwrap().lines().count(), 1000);
    assert_eq!(setup.stored_keys(), [""; 0]);
}

#[test]
fn the_lock_covers_the_descendants_of_the_command() {
    let setup = Setup::new();
    let job = "(trap '' TERM; echo $BASHPID > near; until [ -e go ]; do sleep 0.2; done) & until [ -s near ]; do sleep 0.2; done; exit 7";
    let run = setup.run(&["--grace", "400ms", "k", "--", "bash", "-c", job]);
    let near = setup.until_written("near");
    // Longer than the grace period, to show that the process is not killed.
    std::thread::sleep(Duration::from_secs(1));
    assert!(runs(&near) && setup.is_held("k"));
    setup.write("go", "");
    run.exits(7);
    assert!(!runs(&near));
}

#[test]
fn lingering_descendants_are_reported_and_stopped_by_a_signal() {
    let setup = Setup::new();
    let run = setup.run(&["--ttl", "9s", "k", "--", "bash", "-c", "sleep 600 & echo $! > left"]);
    let left = setup.until_written("left");
    run.until_stderr_has(&format!("sleep ({left})"));
    assert!(runs(&left) && setup.is_held("k"));
    let end = run.end_by(Signal::TERM);
    assert!(!runs(&left) && end.err.contains("--release-at-exit"), "{}", end.err);
    assert_eq!(setup.stored_keys(), [""; 0]);
}

/// A deployment starts a service in these ways.
#[test]
fn detached_descendants_continue_without_the_lock() {
    let setup = Setup::new();
    for start in [
        "nohup sleep 600 > /dev/null 2>&1 & echo $! > far",
        "setsid bash -c 'echo $$ > far; exec sleep 600' &",
        // This process detaches only after a delay.
        "(sleep 0.2; exec setsid bash -c 'echo $$ > far; exec sleep 600') &",
    ] {
        // The POSIX backend sees no ignored signals, and names only the processes that `ps` has shown.
        let options: &[&str] =
            if cfg!(tenure_posix) && start.starts_with("nohup") { &["--release-at-exit"] } else { &[] };
        let end = script(&setup, options, start).exits(0);
        let far = setup.until_written("far");
        assert!(runs(&far), "{start}");
        let is_named = end.err.contains(&format!("({far})")) && end.err.lines().count() == 1;
        assert!(is_named || (cfg!(tenure_posix) && end.err.is_empty()), "{}", end.err);
        assert_eq!(setup.stored_keys(), [""; 0]);
        kill(&far, Signal::KILL);
        setup.remove(&["far"]);
    }
}

#[test]
fn a_suspended_command_keeps_its_lock() {
    let setup = Setup::new();
    let run = setup.sh(&["--ttl", "3s", "k"], "echo $$ > leader; kill -STOP $$; exit 3");
    let leader = setup.until_written("leader");
    let stat = format!("/proc/{leader}/stat");
    until("it is suspended", || std::fs::read_to_string(&stat).unwrap().contains(") T "));
    setup.run(&["--wait", "1s", "k", "--", "true"]).exits(75);
    kill(&leader, Signal::CONT);
    run.exits(3);
}

/// The POSIX backend must have seen the orphan while its parent lived, and must have told `tenure` of it.
#[test]
fn an_orphan_in_another_group_is_killed_with_the_supervisor() {
    let setup = Setup::new();
    let script = "bash -c 'set -m; sleep 600 & echo $! > far; sleep 5'; echo > orphaned; exec sleep 600";
    let run = setup.sh(&["k"], script);
    setup.until_written("orphaned");
    kill(&supervisor_of(&run), Signal::KILL);
    run.exits(70);
    assert!(!runs(&setup.until_written("far")));
}

#[test]
fn a_ps_that_hangs_or_fails_delays_no_kill() {
    for ps in ["exec sleep 20", "exit 0", "exit 1"] {
        let setup = Setup::new();
        let mut command = setup.tenure_with_ps(ps);
        command.args(["run", "--engine", &setup.url(), "--ttl", "5s", "k", "--", "sh", "-c"]);
        let run = command.arg("trap '' TERM; echo $$ > leader; exec sleep 600").launch();
        let leader = setup.until_written("leader");
        run.signal(Signal::STOP);
        setup.until_held("k", false);
        assert!(!runs(&leader), "{ps}");
        run.end_by(Signal::CONT).exits(76);
    }
}

#[test]
fn a_signal_terminates_descendants_in_other_sessions_before_the_release() {
    let setup = Setup::new();
    let job = "setsid -w bash -c 'trap \"\" HUP; echo $$ > far; exec sleep 600'";
    let run = setup.run(&["--grace", "1s", "k", "--", "bash", "-c", job]);
    let far = setup.until_written("far");
    run.signal(Signal::TERM);
    until("the lock is released", || {
        let held = setup.is_held("k");
        assert!(held || !runs(&far), "released before the job had ended");
        !held
    });
    run.end();
}

#[test]
fn the_lock_can_be_released_as_soon_as_the_command_exits() {
    let setup = Setup::new();
    script(&setup, &["--release-at-exit"], "sleep 600 & echo $! > left").exits(0).is_silent();
    let left = setup.until_written("left");
    assert!(runs(&left));
    kill(&left, Signal::KILL);
}

#[test]
fn a_killed_supervisor_ends_the_job_and_is_reported() {
    let setup = Setup::new();
    let (run, job) = Job::start(&setup, &setup.url(), &[]);
    kill(&supervisor_of(&run), Signal::KILL);
    run.exits(70).says("the supervisor was killed");
    assert!(!job.runs());
    assert_eq!(setup.stored_keys(), [""; 0]);
}

/// A suspended supervisor does not keep the job alive past a loss.
#[test]
fn a_suspended_supervisor_does_not_delay_the_kill() {
    let setup = Setup::new();
    let (run, job) = Job::start(&setup, &setup.bare_url(), &["--ttl", "6s"]);
    kill(&supervisor_of(&run), Signal::STOP);
    setup.server.pause().unwrap();
    let paused = now();
    let ttl = promised(Duration::from_secs(6));
    until("the job is gone", || {
        let elapsed = now() - paused;
        let is_gone = !job.runs();
        assert!(is_gone || elapsed < ttl, "the job still ran after {elapsed:?}");
        is_gone
    });
    assert!(read_timestamp(&setup, "last") < paused + ttl, "the job wrote after the TTL");
    setup.server.resume().unwrap();
    run.exits(76);
}

/// `tenure` resumes a suspended supervisor, so the command's exit is noticed.
#[test]
fn a_suspended_supervisor_is_resumed() {
    let setup = Setup::new();
    let script = "echo $$ > started; until [ -e go ]; do sleep 0.2; done; exit 5";
    let run = setup.sh(&["--ttl", "6s", "k"], script);
    setup.until_written("started");
    kill(&supervisor_of(&run), Signal::STOP);
    setup.write("go", "");
    run.exits(5);
    assert_eq!(setup.stored_keys(), [""; 0]);
}

/// Only the supervisor can reap orphans. A long-running service would otherwise accumulate zombies.
#[test]
fn orphaned_descendants_are_reaped() {
    let setup = Setup::new();
    let script = "for i in 1 2 3 4 5; do (sleep 0.1 & echo $! >> left); done; echo > started; exec sleep 600";
    let run = setup.sh(&["k"], script);
    setup.until_written("started");
    let left = setup.until_written("left");
    assert_eq!(left.lines().count(), 5);
    until("they are gone", || !left.lines().any(|pid| Path::new("/proc").join(pid).exists()));
    run.end_by(Signal::TERM).exits(143);
}

/// The command does not inherit the supervisor's file descriptors.
#[test]
fn the_command_inherits_no_open_file() {
    let setup = Setup::new();
    let list = "ls /proc/$$/fd";
    setup.sh(&["k"], list).end().prints(&shell(list).finish().out);
}

#[test]
fn the_supervisor_starts_nothing_without_a_setup() {
    tenure(&["guard--", "--", "echo", "ran"]).exits(70).prints("");
}

/// Starts a run that has to wait for `k`, and returns it with the pid of its idle supervisor.
fn waiter_with_supervisor(setup: &Setup) -> (Running, String) {
    let waiter = setup.sh(&["k"], "echo $TENURE_KEY");
    until_queued(&setup.url(), "k");
    // The queue entry may be that of an earlier waiter.
    until("the supervisor has started", || !supervisor_of(&waiter).is_empty());
    let supervisor = supervisor_of(&waiter);
    assert!(runs(&supervisor));
    (waiter, supervisor)
}

#[test]
fn a_supervisor_that_is_killed_or_suspended_during_the_wait_is_replaced() {
    let setup = Setup::new();
    for (signal, state) in [(Signal::KILL, ") Z "), (Signal::STOP, ") T ")] {
        let holder = setup.holder(&["k"]);
        let (waiter, supervisor) = waiter_with_supervisor(&setup);
        kill(&supervisor, signal);
        let stat = format!("/proc/{supervisor}/stat");
        until("the signal has arrived", || std::fs::read_to_string(&stat).unwrap().contains(state));
        drop(holder);
        waiter.exits(0).prints("k\n");
        assert!(!runs(&supervisor));
    }
}

#[test]
fn an_idle_supervisor_ends_with_tenure_and_runs_nothing() {
    let setup = Setup::new();
    let _holder = setup.holder(&["k"]);
    let (waiter, supervisor) = waiter_with_supervisor(&setup);
    waiter.end_by(Signal::TERM).exits(143).prints("");
    assert!(!Path::new("/proc").join(supervisor).exists(), "tenure did not reap it");

    let (waiter, supervisor) = waiter_with_supervisor(&setup);
    waiter.signal(Signal::KILL);
    until("the supervisor has exited", || !runs(&supervisor));
    waiter.end().prints("").is_silent();
}

/// No processes, keys or files accumulate.
#[test]
fn many_short_runs_leave_nothing_behind() {
    let setup = Setup::new();
    let state = tempfile::TempDir::new().unwrap();
    let urls = [setup.url(), format!("sqlite:{}/locks.sqlite", state.path().display())];
    std::thread::scope(|scope| {
        for worker in 0..8 {
            let setup = &setup;
            let urls = &urls;
            scope.spawn(move || {
                for round in 0..10 {
                    let words = [&format!("k{worker}"), "--", "true"];
                    setup.run_on(&urls[round % 2], &words).exits(0).is_silent();
                }
            });
        }
    });
    assert_eq!(setup.stored_keys(), [""; 0]);
    assert_eq!(std::fs::read_dir(setup.file(".")).unwrap().count(), 0);
    let clients = state.path().join("locks.sqlite.clients");
    assert_eq!(std::fs::read_dir(clients).unwrap().count(), 0, "the file of a client is left");
    let folder = std::fs::canonicalize(setup.file(".")).unwrap();
    let left = std::fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .filter(|entry| std::fs::read_link(entry.path().join("cwd")).is_ok_and(|cwd| cwd == folder));
    assert_eq!(left.count(), 0, "a process is left");
}

/// Linux gives each session its own share of the processors, so hundreds of new sessions starve the other tests.
#[cfg(not(tenure_posix))]
mod alone {
    use super::*;

    /// Their report does not fit into the socket of a suspended `tenure` if each has its own message.
    #[test]
    fn many_detached_descendants_survive_a_late_reader() {
        let setup = Setup::new();
        let script = "for i in $(seq 400); do setsid sleep 600 & echo $! >> far; done; \
                      echo > started; until [ -e go ]; do sleep 0.1; done";
        let run = setup.sh(&["--ttl", "1h", "k"], script);
        setup.until_written("started");
        run.signal(Signal::STOP);
        setup.write("go", "");
        until("the supervisor has finished", || !runs(&supervisor_of(&run)));
        let end = run.end_by(Signal::CONT);
        let survivors =
            setup.read("far").lines().filter(|pid| runs(pid)).map(|pid| kill(pid, Signal::KILL)).count();
        assert_eq!((end.code(), survivors), (0, 400), "{end:?}");
    }
}
