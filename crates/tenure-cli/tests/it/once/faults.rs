//! Faults between the write of a job's record and the start of its command.

use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::Signal;
use serde_json::json;
use tenure_lab::proxy::{Proxy, Resp, Verdict};

use super::last_run;
use crate::piped::Piped;
use crate::support::{Setup, until, until_queued};

/// Returns a proxy and its URL. The proxy mutes the replies from that to the first `running` record on.
fn muting_proxy(setup: &Setup) -> (Proxy, String) {
    let proxy = Proxy::start(setup.server.address(), Resp).unwrap();
    let has_muted = Arc::new(AtomicBool::new(false));
    proxy.rule(move |message| {
        let is_executed = message.answers("run1 running") && !message.holds("NOSCRIPT");
        let is_first = is_executed && !has_muted.swap(true, Ordering::SeqCst);
        if is_first { Verdict::Mute } else { Verdict::Pass }
    });
    let url = setup.url().replace(&setup.server.address().to_string(), &proxy.address().to_string());
    (proxy, url)
}

fn until_recorded(setup: &Setup) {
    until("the record is written", || last_run(&setup.url(), "job")["state"] == "running");
}

fn until_withdrawn(setup: &Setup) {
    until("the run is withdrawn", || last_run(&setup.url(), "job").is_null());
}

#[test]
fn a_signal_withdraws_a_run_whose_command_has_not_started() {
    let setup = Setup::new();
    let (_proxy, url) = muting_proxy(&setup);
    let run = setup.sh_on(&url, &["--ttl=1h", "--daily-at=02:00", "job"], "echo ran");
    until_recorded(&setup);
    run.end_by(Signal::TERM).exits(143).prints("");
    until_withdrawn(&setup);
}

#[test]
fn a_run_that_cannot_be_withdrawn_is_reported_at_exit() {
    let setup = Setup::new();
    let (proxy, url) = muting_proxy(&setup);
    let run = setup.sh_on(&url, &["--ttl=1h", "--quiet", "--tick=2", "job"], "echo ran");
    until_recorded(&setup);
    proxy.refuse(true);
    proxy.cut();
    run.end_by(Signal::TERM).exits(143).prints("").says("has not confirmed its withdrawal");
}

#[test]
fn a_cancelled_request_withdraws_its_run() {
    let setup = Setup::new();
    let (_proxy, url) = muting_proxy(&setup);
    let mut many = Piped::tenure(&["hold", "--many", "--protocol=2", "--engine", &url]);
    many.event("ready");
    writeln!(
        many.input(),
        "{}",
        json!({"id": 1, "op": "once", "key": "job", "tick": "1", "ttl_ms": 3_600_000})
    )
    .unwrap();
    until_recorded(&setup);
    writeln!(many.input(), "{}", json!({"id": 1, "op": "release", "result": "not_started"})).unwrap();
    many.until_event("cancelled");
    until_withdrawn(&setup);
}

#[test]
fn a_retry_after_an_outage_runs_the_job_that_it_had_recorded() {
    let setup = Setup::new();
    let (proxy, url) = muting_proxy(&setup);
    // A request waits for a new connection until its timeout.
    let url = url.replace("timeout=60s", "timeout=2s");
    let run = setup.sh_on(&url, &["--ttl=6s", "--outlast=5m", "--daily-at=02:00", "job"], "echo ran");
    until_recorded(&setup);
    proxy.refuse(true);
    proxy.cut();
    run.until_stderr_has("retrying");
    setup.until_held("job", false);
    proxy.heal();
    run.exits(0).prints("ran\n").omits("withdrawal");
}

#[test]
fn a_retry_after_an_outage_does_not_skip_a_tick_that_was_overtaken() {
    let setup = Setup::new();
    let (proxy, url) = muting_proxy(&setup);
    // The outage shows only when a refresh has timed out.
    let url = url.replace("timeout=60s", "timeout=10s");
    let holder = setup.holder(&["job"]);
    let run = setup.sh_on(&url, &["--outlast=5m", "--tick=2", "job"], "echo ran");
    until_queued(&setup.url(), "job");
    proxy.refuse(true);
    proxy.cut();
    run.until_stderr_has("retrying");
    drop(holder);
    setup.sh(&["--tick=3", "job"], "true").exits(0);
    proxy.heal();
    run.exits(69).prints("").says("lost its place");
}
