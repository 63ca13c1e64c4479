//! `tenure cron` with a real browser, a real Prometheus, and a real minute.

use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::http::{address_after, request};
use crate::support::{Launch, Running, Setup, runs, tenure, until, until_within};

const MARKUP: &str = "z/<img/src=x/onerror=document.body.remove()>";

fn runner(setup: &Setup, crontab: &str) -> Running {
    setup.write("crontab", format!("CRON_TZ=UTC\n{crontab}"));
    tenure(&["cron", "--engine", &setup.url(), "--listen", "127.0.0.1:0"]).arg(setup.file("crontab")).launch()
}

/// Returns a runner whose last job has failed, and its address.
fn with_a_failure(setup: &Setup) -> (Running, String) {
    let runner =
        runner(setup, &format!("# tenure: a/well\n* * * * * true\n# tenure: {MARKUP}\n* * * * * false\n"));
    runner.until_stderr_has("succeeded");
    runner.until_stderr_has("failed");
    let address = address_after(&runner, "listening on http://");
    (runner, address)
}

#[test]
fn chromium_shows_the_failing_job_first_and_its_key_as_text() {
    let setup = Setup::new();
    let (_runner, address) = with_a_failure(&setup);
    let mut chromium = Command::new("chromium");
    chromium.args(["--headless", "--disable-gpu", "--disable-background-networking", "--dump-dom"]);
    chromium.args(rustix::process::geteuid().is_root().then_some("--no-sandbox"));
    chromium.arg("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1");
    chromium.arg(format!("--user-data-dir={}", setup.file("profile").display()));
    let page = chromium.arg(format!("http://{address}/")).exits(0);
    page.shows("Jobs that need attention: 1 of 2").omits("<img").omits("<script");
    page.shows(
        "</thead>\n<tbody data-status=\"failed\"><tr><td>failed</td><td data-label=\"KEY\">\"z/&lt;img",
    );
}

#[test]
fn prometheus_fires_the_alerts_of_the_manual() {
    let setup = Setup::new();
    let (_runner, target) = with_a_failure(&setup);
    let manual = include_str!("../../../../docs/operations/metrics.md");
    let rules = manual.split("```yaml").nth(1).unwrap().split("```").next().unwrap();
    setup.write("rules.yml", format!("groups:\n- name: jobs\n  rules:{}", rules.replace('\n', "\n  ")));
    let settings = json!({
        "global": {"scrape_interval": "2s", "evaluation_interval": "1s"},
        "rule_files": ["rules.yml"],
        "scrape_configs": [{"job_name": "cron", "static_configs": [{"targets": [target]}]}],
    });
    setup.write("prometheus.yml", settings.to_string());
    let prometheus = Command::new("prometheus")
        .args([
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=data",
            "--web.listen-address=127.0.0.1:0",
        ])
        .current_dir(setup.file("."))
        .launch();
    let address = address_after(&prometheus, "\"Listening on\" address=");
    let fires_only = |name: &str, key: Value| {
        let reply: Value =
            serde_json::from_str(&request(&address, "GET /api/v1/alerts").1).unwrap_or_default();
        let Some([alert]) = reply["data"]["alerts"].as_array().map(Vec::as_slice) else { return false };
        alert["state"] == "firing" && alert["labels"]["alertname"] == name && alert["labels"]["key"] == key
    };
    until("the failure fires its alert", || fires_only("JobNeedsAttention", MARKUP.into()));
    setup.server.pause().unwrap();
    until("the outage fires its alert", || fires_only("JobMetricsAreStale", Value::Null));
    setup.server.resume().unwrap();
}

#[test]
fn the_new_schedule_outlasts_the_last_run_of_an_old_replica() {
    let setup = Setup::new();
    let run_old =
        || setup.sh(&["--schedule=* * * * *", "--tz=UTC", "--catch-up=30s", "--force", "k"], "true").exits(0);
    let is_new = || tenure(&["jobs", "--engine", &setup.url()]).exits(0).out.contains("0 0 29 2 *");
    run_old();
    let new = runner(&setup, "# tenure: k -v\n0 0 29 2 * true\n");
    new.until_stderr_has("is not due");
    run_old();
    until_within(Duration::from_secs(90), "the new schedule is registered again", is_new);
    let job = tenure(&["jobs", "--json", "--check", "--engine", &setup.url()]).exits(0).json();
    assert!(job["next_due_at"].as_str().unwrap().contains("-02-29"), "{job}");
    new.end_by(Signal::TERM).exits(0);
}

#[test]
fn on_failure_is_killed_after_30_seconds_and_reports_each_time_that_cannot_start() {
    let setup = Setup::new();
    let yearly = |key| format!("# tenure: {key} --catch-up 400d\n0 0 1 1 * false\n");
    let unstartable = "SHELL=/missing\n# tenure: unstartable\n* * * * * true\n";
    setup.write("crontab", format!("CRON_TZ=UTC\n{}{}{unstartable}", yearly("waits"), yearly("leaves")));
    let command = r#"case $TENURE_KEY in
        waits) trap '' TERM; sleep 600 & echo $! > waits; wait;;
        leaves) nohup sleep 600 > /dev/null & echo $! > leaves; sleep 1;;
        *) echo $TENURE_FAILURES $TENURE_SCHEDULED_AT >> times;;
    esac"#;
    let started = std::time::Instant::now();
    let runner = tenure(&["cron", "crontab", "--engine", &setup.url(), "--on-failure", command])
        .current_dir(setup.file("."))
        .launch();
    for key in ["waits", "leaves"] {
        let pid = setup.until_written(key);
        let line = format!("command for \"{key}\" was killed after 30s");
        until_within(Duration::from_secs(45), "the command is killed", || runner.stderr_has(&line));
        assert!(started.elapsed() >= Duration::from_secs(30) && !runs(&pid));
    }
    until_within(Duration::from_secs(60), "the next time is reported", || {
        setup.read("times").contains("\n2 ")
    });
    runner.end_by(Signal::TERM).exits(0);
    let times = setup.read("times");
    let distinct: std::collections::BTreeSet<_> = times.lines().map(|line| &line[2..]).collect();
    assert_eq!(distinct.len(), times.lines().count(), "{times}");
}
