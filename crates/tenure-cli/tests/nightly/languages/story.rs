//! Takes three replicas of a service through the faults that a scheduled job must survive.
//!
//! Each service runs the job `report` on the schedule `* * * * *`, with a time limit of 8 s, in the test's folder. A
//! run appends `REPLICA TOKEN SCHEDULED_TIME` to the file `started`, and does what the file `behavior` says: `fail`,
//! `panic`, `hang` or `succeed`. To succeed, it waits while `pause` exists, and then appends its line to `finished`.
//!
//! The store's clock stands still at the last second of a minute, so the replicas check the job about once a second.
//! A scheduled time passes only when the test moves that clock by a minute.

use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use rustix::process::Signal;
use serde_json::Value;
use tenure_lab::proxy::{Opaque, Proxy};
use tenure_lab::server::RedisOptions;

use crate::support::{Launch, Running, Setup, tenure, until};
use crate::{SOURCES, go_program, with_tenure};

const KEY: &str = "report";
const REPLICAS: usize = 3;

pub(crate) struct Service {
    pub(crate) name: &'static str,
    /// The tool that the service needs.
    pub(crate) program: Option<&'static str>,
    pub(crate) command: fn() -> Command,
    /// Whether the service can also take part in a [deployment](crate::deployment).
    pub(crate) has_leader: bool,
    /// A part of the cause that is recorded for an error, and for a panic, if it has one.
    error_cause: &'static str,
    panic_cause: Option<&'static str>,
    /// A part of what the service logs about an outage at the release.
    unconfirmed: &'static str,
    /// A part of what the service logs about a job that has failed.
    failure: &'static str,
}

pub(crate) const SERVICES: [Service; 5] = [
    Service {
        name: "rust",
        has_leader: true,
        program: None,
        command: || Command::new(std::env::current_exe().unwrap()),
        error_cause: "Error",
        panic_cause: Some("panic"),
        unconfirmed: "the job has finished, but its run may be recorded as failed",
        failure: "the job has failed",
    },
    Service {
        name: "python_asyncio",
        has_leader: true,
        program: Some("python3"),
        command: || python("asyncio"),
        error_cause: "ValueError",
        panic_cause: Some("SystemExit"),
        unconfirmed: "the lock may remain held",
        failure: "has failed\nTraceback",
    },
    Service {
        name: "python_thread",
        has_leader: true,
        program: Some("python3"),
        command: || python("thread"),
        error_cause: "ValueError",
        panic_cause: Some("SystemExit"),
        unconfirmed: "the lock may remain held",
        failure: "has failed\nTraceback",
    },
    Service {
        name: "go",
        has_leader: false,
        program: Some("go"),
        command: || Command::new(go_program("service")),
        error_cause: "*errors.errorString",
        panic_cause: Some("the job panicked"),
        unconfirmed: "the release was not confirmed",
        failure: "was not completed",
    },
    Service {
        name: "node",
        has_leader: false,
        program: Some("node"),
        command: || crate::script("node", SOURCES.as_ref(), "service.mjs"),
        error_cause: "RangeError",
        panic_cause: None,
        unconfirmed: "the release was not confirmed",
        failure: "was not completed",
    },
];

fn python(kind: &str) -> Command {
    let mut command = crate::script("python3", SOURCES.as_ref(), "service.py");
    command.arg(kind).env("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/../../python/src"));
    command.env("PYTHONDONTWRITEBYTECODE", "1").env("TENURE_COMMAND", env!("CARGO_BIN_EXE_tenure"));
    command
}

pub(crate) fn a_job_survives_its_failures(service: &Service) {
    let mut fleet = Fleet::start(service);
    fleet.until_succeeded();

    for (behavior, failures, cause) in
        [("fail", 1, Some(service.error_cause)), ("panic", 2, service.panic_cause)]
    {
        let logged = fleet.logged_failures();
        fleet.next_minute(behavior);
        fleet.until_failed(failures, cause);
        until("the failure is logged", || fleet.logged_failures() > logged);
    }
    fleet.next_minute("hang");
    fleet.until_failed(3, Some("hold"));

    // The store is unreachable when a run ends.
    fleet.setup.write("pause", "");
    let replica = fleet.next_minute("succeed");
    let logged = fleet.replicas[replica].stderr().len();
    fleet.disconnect(replica);
    fleet.setup.remove(&["pause"]);
    fleet.until_finished();
    until("the unconfirmed release is logged", || {
        fleet.replicas[replica].stderr()[logged..].contains(service.unconfirmed)
    });
    fleet.proxies[replica].heal();
    fleet.until_all_have_checked();
    let log = fleet.replicas[replica].stderr().split_off(logged);
    assert!(!log.contains(service.failure), "finished work is reported as failed: {log}");

    // These are still the processes that met the faults.
    fleet.each_replica_takes_a_run();

    // A deployment replaces a replica during its run.
    fleet.setup.write("pause", "");
    let replica = fleet.next_minute("succeed");
    fleet.replicas[replica].signal(Signal::TERM);
    std::thread::sleep(Duration::from_secs(1));
    assert!(fleet.replicas[replica].is_running(), "the service did not wait for its job");
    fleet.setup.remove(&["pause"]);
    fleet.replicas.remove(replica).exits(0);
    fleet.replicas.insert(replica, fleet.launch(replica));
    fleet.until_succeeded();
    fleet.each_replica_takes_a_run();

    for replica in fleet.replicas.drain(..) {
        replica.end_by(Signal::TERM).exits(0);
    }
    let started = fleet.log("started");
    let times: Vec<u64> = started.iter().map(|run| run.scheduled_at).collect();
    assert_eq!(times, fleet.times, "each scheduled time must run once");
    assert!(started.is_sorted_by(|earlier, later| earlier.token < later.token), "{started:?}");
    assert_eq!(fleet.log("finished"), [&started[..1], &started[4..]].concat());
}

/// A line of the services' logs.
#[derive(Clone, Debug, PartialEq)]
struct Run {
    replica: usize,
    token: u64,
    scheduled_at: u64,
}

struct Fleet<'a> {
    service: &'a Service,
    replicas: Vec<Running>,
    /// Each replica reaches the store through its own proxy.
    proxies: [Proxy; REPLICAS],
    setup: Setup,
    /// The scheduled times that have passed, in seconds since the epoch.
    times: Vec<u64>,
}

impl Fleet<'_> {
    fn start(service: &Service) -> Fleet<'_> {
        let setup = Setup::with(RedisOptions { own_clock: true, ..RedisOptions::default() });
        let proxies = std::array::from_fn(|_| Proxy::start(setup.server.address(), Opaque).unwrap());
        let mut fleet = Fleet { service, replicas: Vec::new(), proxies, setup, times: Vec::new() };
        fleet.setup.write("behavior", "succeed");
        fleet.pass(UNIX_EPOCH.elapsed().unwrap().as_secs() / 60 * 60);
        fleet.replicas = (0..REPLICAS).map(|replica| fleet.launch(replica)).collect();
        fleet.until_started();
        fleet
    }

    fn launch(&self, replica: usize) -> Running {
        let url = format!("redis://{}?restart_wait=0", self.proxies[replica].address());
        let mut command = with_tenure((self.service.command)(), &url);
        command.env("TENURE_TEST_REPLICA", replica.to_string()).current_dir(self.setup.file("")).launch()
    }

    fn pass(&mut self, time: u64) {
        self.times.push(time);
        self.set_clock(0);
    }

    /// Stops the store's clock 59 s and some tenths after the latest scheduled time.
    fn set_clock(&self, tenths: u8) {
        let time = format!("--date=@{}", self.times.last().unwrap() + 59);
        // libfaketime stops the clock at a date, which it reads as local time.
        let date = Command::new("date").args([time, format!("+%F %T.{tenths}")]).exits(0).out;
        let folder = self.setup.server.folder();
        std::fs::write(folder.join("clock.next"), date).unwrap();
        std::fs::rename(folder.join("clock.next"), folder.join("clock")).unwrap();
    }

    /// Lets the next scheduled time pass, and returns the replica that has started its run.
    fn next_minute(&mut self, behavior: &str) -> usize {
        self.setup.write("behavior", behavior);
        self.pass(self.times.last().unwrap() + 60);
        self.until_started().replica
    }

    fn until_started(&self) -> Run {
        until("a run starts", || self.log("started").len() >= self.times.len());
        let started = self.log("started");
        let run = &started[self.times.len() - 1];
        assert_eq!(Some(&run.scheduled_at), self.times.last(), "{started:?}");
        run.clone()
    }

    fn until_finished(&self) {
        let run = self.until_started();
        until("the job finishes", || self.log("finished").contains(&run));
    }

    fn until_succeeded(&self) {
        self.until_finished();
        let record = self.until_recorded();
        assert!(record["state"] == "done" && record["consecutive_failures"] == 0, "{record}");
        self.until_all_have_checked();
    }

    fn until_failed(&self, failures: u64, cause: Option<&str>) {
        let record = self.until_recorded();
        assert!(record["state"] == "failed" && record["consecutive_failures"] == failures, "{record}");
        assert!(cause.is_none_or(|cause| record["cause"].to_string().contains(cause)), "{record}");
        assert!(!record.to_string().contains("secret"), "{record}");
        self.until_all_have_checked();
    }

    /// The lock cannot expire while the store's clock stands still, so this also proves that it was released.
    fn until_recorded(&self) -> Value {
        self.setup.until_held(KEY, false);
        // The listing takes a record that does not age for one from the future.
        self.set_clock(1);
        tenure(&["jobs", "--json", "--engine", &self.setup.url()]).exits(0).rows().remove(0)
    }

    /// Gives every replica the chance to repeat the latest run.
    fn until_all_have_checked(&self) {
        for _ in 0..2 {
            let before = self.proxies.each_ref().map(Proxy::replies);
            for (replica, proxy) in self.proxies.iter().enumerate() {
                until(&format!("replica {replica} checks the job"), || proxy.replies() > before[replica]);
            }
        }
    }

    fn logged_failures(&self) -> usize {
        self.replicas.iter().map(|replica| replica.stderr().matches(self.service.failure).count()).sum()
    }

    fn disconnect(&self, replica: usize) {
        self.proxies[replica].refuse(true);
        self.proxies[replica].cut();
    }

    fn each_replica_takes_a_run(&mut self) {
        for replica in 0..REPLICAS {
            (0..REPLICAS).filter(|other| *other != replica).for_each(|other| self.disconnect(other));
            assert_eq!(self.next_minute("succeed"), replica);
            self.proxies.iter().for_each(Proxy::heal);
            self.until_succeeded();
        }
    }

    fn log(&self, name: &str) -> Vec<Run> {
        let parse = |line: &str| {
            let fields: Vec<&str> = line.split(' ').collect();
            let [replica, token, scheduled_at] = fields[..] else { panic!("{line}") };
            Run {
                replica: replica.parse().unwrap(),
                token: token.parse().unwrap(),
                scheduled_at: scheduled_at.parse().unwrap(),
            }
        };
        self.setup.read(name).lines().map(parse).collect()
    }
}
