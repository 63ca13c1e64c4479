//! Replaces each replica of a service while it leads and runs a long job.
//!
//! With `TENURE_TEST_DEPLOYMENT`, a service of the [story](crate::story) has two loops in the test's folder:
//!
//! - Its leader appends `REPLICA NUMBER` to the file `sent`, and 300 ms later writes the next number to `unsent`.
//! - Its job `nightly` is due at 02:00 UTC, and replica 0 has two hours to catch up. A run appends its line to
//!   `started` as in the story, works while `pause` exists, and then appends it to `finished`. If the service stops
//!   first, it hands the run back.

use std::time::UNIX_EPOCH;

use rustix::process::Signal;
use tenure_lab::server::RedisOptions;

use crate::story::Service;
use crate::support::{Launch, Running, Setup, tenure, until};
use crate::with_tenure;

/// 2040-03-01T02:00:00Z.
const SCHEDULED_TIME: i64 = 2_214_180_000;
const REPLICAS: usize = 3;

pub(crate) fn a_leader_and_a_long_job_survive(service: &Service) {
    let setup = Setup::with(RedisOptions { own_clock: true, ..RedisOptions::default() });
    let launch = |replica: usize| {
        let mut command = with_tenure((service.command)(), &setup.url());
        command.env("TENURE_TEST_REPLICA", replica.to_string()).env("TENURE_TEST_DEPLOYMENT", "1");
        command.current_dir(setup.file("")).launch()
    };
    let column = |log: &str, index: usize| -> Vec<usize> {
        setup.read(log).lines().map(|line| line.split(' ').nth(index).unwrap().parse().unwrap()).collect()
    };
    setup.write("pause", "");
    setup.write("unsent", "0");
    // Only the first replica may catch up so late, so the others run only what is handed back.
    let now = i64::try_from(UNIX_EPOCH.elapsed().unwrap().as_secs()).unwrap();
    setup.server.step_clock(SCHEDULED_TIME + 3600 - now).unwrap();
    let mut replicas: Vec<Option<Running>> = vec![Some(launch(0))];
    until("the run starts", || !column("started", 0).is_empty());
    replicas.extend((1..REPLICAS).map(|replica| Some(launch(replica))));

    // Each round replaces the leader, and then the replica with the run.
    for _ in 0..REPLICAS {
        for log in ["sent", "started"] {
            let is_alive = |replica: &usize| replicas[*replica].is_some();
            until(&format!("a replica writes to {log}"), || column(log, 0).last().is_some_and(is_alive));
            let replica = *column(log, 0).last().unwrap();
            replicas.push(Some(launch(replicas.len())));
            let replaced = replicas[replica].take().unwrap();
            until("the replica has finished its startup", || handles_sigterm(&replaced));
            replaced.end_by(Signal::TERM).exits(0);
        }
    }
    setup.remove(&["pause"]);
    until("the run is finished", || !column("finished", 0).is_empty());
    setup.until_held("nightly", false);
    let record = tenure(&["jobs", "--json", "--engine", &setup.url()]).exits(0).rows().remove(0);
    assert!(record["state"] == "done" && record["overdue"] == false, "{record}");

    let sent = column("sent", 1);
    assert!(sent.iter().copied().eq(0..sent.len()), "a message was sent twice: {sent:?}");
    let times = column("started", 2);
    assert!(times.len() > REPLICAS && times.iter().all(|time| i64::try_from(*time) == Ok(SCHEDULED_TIME)));
    assert_eq!(column("finished", 1), column("started", 1)[times.len() - 1..]);
}

fn handles_sigterm(replica: &Running) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{}/status", replica.pid())).unwrap();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap();
    u64::from_str_radix(mask.trim(), 16).unwrap() & (1 << (Signal::TERM.as_raw() - 1)) != 0
}
