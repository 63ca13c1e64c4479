//! Three replicas of `tenure cron` on PostgreSQL, in real time.

use std::collections::HashMap;
use std::process::Command;
use std::time::{Duration, Instant, UNIX_EPOCH};

use rustix::process::Signal;
use tenure_lab::server::{PostgresOptions, PostgresServer, clock_library};

use crate::support::{Launch, Running, Setup, init, tenure, until, until_within};

fn postgres() -> PostgresServer {
    let options = PostgresOptions { extra: vec!["max_connections=100".to_owned()], ..Default::default() };
    let server = PostgresServer::start(options).unwrap();
    assert_eq!(server.value("show max_connections").unwrap(), "100");
    init(&server.url());
    server
}

/// Starts a replica whose wall clock is `skew` seconds ahead. The `faketime` program would stand between it and
/// signals.
fn replica(mut program: Command, setup: &Setup, url: &str, skew: i64) -> Running {
    let library = clock_library().expect("libfaketime is installed");
    program
        .args(["cron", "--engine", url, "crontab"])
        .env("LD_PRELOAD", library)
        .env("FAKETIME", format!("{skew:+}"))
        .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    program.env("TZ", "UTC").current_dir(setup.file(".")).launch()
}

fn now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs()
}

fn sleep_until(second: u64) {
    std::thread::sleep(Duration::from_secs(second).saturating_sub(UNIX_EPOCH.elapsed().unwrap()));
}

fn display(second: u64) -> String {
    jiff::Timestamp::from_second(second.try_into().unwrap()).unwrap().to_string()
}

/// Counts the starts of each key and scheduled time.
fn starts(setup: &Setup) -> HashMap<String, usize> {
    let mut counts = HashMap::new();
    for line in setup.read("starts").lines() {
        *counts.entry(line.to_owned()).or_default() += 1;
    }
    counts
}

fn crontab(jobs: usize, schedule: &str, options: &str, work: &str) -> String {
    let job = |number| {
        format!(
            "# tenure: job{number} {options}\n{schedule} echo $TENURE_KEY $TENURE_SCHEDULED_AT >> starts; {work}\n"
        )
    };
    (0..jobs).map(job).collect()
}

/// Waits until each replica has started each job or has read its run record, which only `--verbose` logs. A replica
/// that loses the race for a lock reads the record at its retry. If it is stopped earlier, it reports the time.
fn until_each_knows_the_next_runs(replicas: &[Running], jobs: usize) {
    let offsets: Vec<_> = replicas.iter().map(|replica| replica.stderr().len()).collect();
    for (replica, offset) in replicas.iter().zip(offsets) {
        until("the replica knows the run of each job", || {
            let log = replica.stderr().split_off(offset);
            (0..jobs).all(|job| {
                ["started for", "is not due"]
                    .iter()
                    .any(|event| log.contains(&format!("\"job{job}\" {event}")))
            })
        });
    }
}

#[test]
fn no_time_runs_twice_or_is_lost_in_silence_under_faults() {
    const SKEWS: [i64; 3] = [-180, 0, 180];
    let setup = Setup::new();
    let server = postgres();
    let url = server.url();
    let jobs = |count| crontab(count, "* * * * *", "--ttl 6s --catch-up 40s --verbose", "sleep 5");
    setup.write("crontab", jobs(20));
    let first = (now() + 15) / 60 * 60 + 60;
    let minute = |number: u64| first + 60 * number;
    let start = |skew| replica(tenure(&[]), &setup, &url, skew);
    let mut replicas = Vec::from(SKEWS.map(start));
    let mut log = String::new();

    // A rolling restart begins while the jobs run, and changes which replica has which clock.
    sleep_until(minute(0) - 1);
    until_each_knows_the_next_runs(&replicas, 20);
    for skew in SKEWS.into_iter().rev() {
        log += &replicas.remove(0).end_by(Signal::TERM).exits(0).err;
        replicas.push(start(skew));
        replicas[2].until_stderr_has("connected");
    }

    // The replica with the fast clock is killed while the jobs run. Then the file is edited.
    sleep_until(minute(1));
    until("all jobs have started", || setup.read("starts").matches(&display(minute(1))).count() >= 20);
    log += &replicas.remove(0).end_by(Signal::KILL).err;
    replicas.push(start(180));
    sleep_until(minute(1) + 45);
    setup.write("crontab", jobs(21));
    replicas.iter().for_each(|replica| replica.signal(Signal::HUP));

    // One outage ends within the catch-up, and the other outlasts it.
    for (number, seconds) in [(2, 15), (3, 47)] {
        sleep_until(minute(number) - 2);
        server.pause().unwrap();
        sleep_until(minute(number) + seconds);
        server.resume().unwrap();
    }
    sleep_until(minute(4) + 20);
    let listed = tenure(&["jobs", "--check", "--engine", &url]).finish();
    log.extend(replicas.into_iter().map(|replica| replica.end_by(Signal::TERM).exits(0).err));

    let starts = starts(&setup);
    assert!(starts.values().all(|count| *count == 1), "{starts:?}");
    for (job, number) in (0..21).flat_map(|job| (0..5).map(move |number| (job, number))) {
        let time = display(minute(number));
        let has_run = starts.contains_key(&format!("job{job} {time}"));
        assert_eq!(has_run, number != 3 && (job < 20 || number >= 2), "job{job} {time}: {log}");
        let is_reported = log.contains(&format!("\"job{job}\" has no known run for {time}"));
        assert_eq!(is_reported, number == 3, "job{job} {time}: {log}");
    }
    for job in 0..20 {
        let has_succeeded = log.contains(&format!("\"job{job}\" succeeded for {}", display(minute(1))));
        assert!(
            has_succeeded || log.contains(&format!("\"job{job}\" has failed: its run")),
            "job{job}: {log}"
        );
        assert!(
            log.contains(&format!("\"job{job}\" succeeded for {}", display(minute(0)))),
            "job{job}: {log}"
        );
    }
    listed.exits(0);
}

/// The jobs saturate two cores, and a single timeout fails the test.
mod alone {
    use super::*;

    #[test]
    fn three_hundred_jobs_that_are_due_together_run_once_within_the_connection_limit() {
        run_three_hundred_jobs(|| tenure(&[]));
    }
}

/// Checks a midnight on three replicas of `program`, and returns the resident memory of each afterwards, in KiB.
pub(crate) fn run_three_hundred_jobs(program: impl Fn() -> Command) -> [u32; 3] {
    let setup = Setup::new();
    let server = postgres();
    let url = server.url();
    let midnight = (now() + 45) / 60 * 60 + 60;
    let schedule = format!("{} {} * * *", midnight / 60 % 60, midnight / 3600 % 24);
    setup.write("crontab", crontab(300, &schedule, "", "sleep 1"));
    let replicas = [0; 3].map(|skew| replica(program(), &setup, &url, skew));
    until("all jobs are registered", || {
        tenure(&["jobs", "--json", "--engine", &url]).finish().out.lines().count() == 300
    });

    sleep_until(midnight);
    let begun = Instant::now();
    let mut peak = 0;
    until_within(Duration::from_secs(300), "all jobs have started", || {
        let count = server.value("select count(*) from pg_stat_activity where client_port > 0");
        peak = peak.max(count.unwrap().parse().unwrap());
        starts(&setup).len() == 300
    });
    let took = begun.elapsed();
    let resident_kib = replicas.each_ref().map(|replica| {
        let status = std::fs::read_to_string(format!("/proc/{}/status", replica.pid())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
        line.trim_end_matches("kB").trim().parse::<u32>().unwrap()
    });
    let log: String = replicas.map(|replica| replica.end_by(Signal::TERM).exits(0).err).concat();
    println!(
        "300 jobs started within {took:?}, with at most {peak} connections; the runners use {resident_kib:?} KiB"
    );
    assert!(starts(&setup).values().all(|count| *count == 1));
    assert!(
        log.contains("has to wait, because --max-jobs 20") && !log.contains("will be tried again"),
        "{log}"
    );
    assert!(peak < 80);
    resident_kib
}
