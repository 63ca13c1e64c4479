//! A daily job whose Redis is killed after the run, and returns from an earlier snapshot or empty.

use std::process::Command;

use rustix::process::Signal;
use tenure_lab::server::{Data, RedisOptions};

use super::now;
use crate::support::{End, Launch, Setup, tenure, until};

const HOUR: i64 = 3600;

/// A job that has run for a time that followed the start of its server.
struct Job {
    setup: Setup,
    hour: u64,
}

impl Job {
    fn after_a_run(append_only: bool, has_snapshot: bool) -> Job {
        let setup = Setup::with(RedisOptions { append_only, own_clock: true, ..RedisOptions::default() });
        let job = Job { setup, hour: (now() / 3600 + 2) % 24 };
        job.run(&[]).exits(0).prints("");
        if has_snapshot {
            job.setup.redis(&["SAVE"]);
        }
        job.setup.server.step_clock(3 * HOUR).unwrap();
        job.run(&[]).exits(0).prints("ran\n");
        job
    }

    /// The test kit drops only the append-only file, so a snapshot stays.
    fn after_a_loss(has_snapshot: bool) -> Job {
        let job = Job::after_a_run(false, has_snapshot);
        job.setup.server.restart(Data::Dropped).unwrap();
        job
    }

    fn run(&self, words: &[&str]) -> End {
        let schedule = format!("--schedule=0 {} * * *", self.hour);
        self.setup.sh(&[words, &[&schedule, "--tz=UTC", "--catch-up=6h", "job"]].concat(), "echo ran").end()
    }

    fn check(&self) -> End {
        tenure(&["jobs", "--check", "--engine", &self.setup.url(), "job"]).finish()
    }
}

#[test]
fn run_fails_until_it_is_forced_or_retries() {
    for (has_snapshot, remedy) in [(true, "--force"), (false, "--force"), (false, "--retry-failed")] {
        let job = Job::after_a_loss(has_snapshot);
        for words in [&[][..], &["--outlast=1h", "--skip-code=0", "--quiet"]] {
            job.run(words).exits(69).prints("").says("unknown").says("--force");
        }
        job.run(&[remedy]).exits(0).prints("ran\n");
        job.run(&[]).exits(0).prints("");
    }
}

#[test]
fn an_append_only_file_keeps_a_missed_time_known() {
    let job = Job::after_a_run(true, false);
    job.setup.server.step_clock(27 * HOUR).unwrap();
    job.setup.server.restart(Data::Kept).unwrap();
    job.run(&[]).exits(0).prints("ran\n");
}

#[test]
fn a_runner_logs_the_time_and_only_a_recorded_job_becomes_overdue() {
    for has_snapshot in [true, false] {
        let job = Job::after_a_loss(has_snapshot);
        let Job { setup, hour } = &job;
        setup
            .write("crontab", format!("CRON_TZ=UTC\n# tenure: job --catch-up 6h\n0 {hour} * * * echo ran\n"));
        let mut command =
            tenure(&["cron", "crontab", "--on-failure=echo reported", "--engine", &setup.url()]);
        let runner = command.current_dir(setup.file(".")).launch();
        runner.until_stderr_has("\"job\" waits for its next time: it is unknown");
        runner.end_by(Signal::TERM).exits(0).prints("").omits("reported");
        setup.server.step_clock(12 * HOUR).unwrap();
        job.check().exits(i32::from(has_snapshot));
    }
}

#[test]
fn python_raises_in_a_call_and_logs_in_a_service() {
    const PROGRAM: &str = r#"
import logging, sys, tenure
logging.basicConfig()
job = tenure.Client(sys.argv[1]).once("job", schedule=sys.argv[2], tz="UTC", catch_up=6 * 3600)
try:
    job(lambda: print("ran"))()
except tenure.RunUnknown as error:
    print(error.kind, flush=True)
with job.next_run():
    print("ran", flush=True)
"#;
    for has_snapshot in [true, false] {
        let job = Job::after_a_loss(has_snapshot);
        let mut python = Command::new("python3");
        python.args(["-B", "-c", PROGRAM, &job.setup.url(), &format!("0 {} * * *", job.hour)]);
        python.env("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/../../python/src"));
        let service = python.env("TENURE_COMMAND", env!("CARGO_BIN_EXE_tenure")).launch();
        service.until_stderr_has("the job waits for its next scheduled time");
        until("the job is registered", || job.check().code() == 0);
        service.end_by(Signal::KILL).prints("run_unknown\n");
    }
}
