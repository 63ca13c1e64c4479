//! `tenure cron --listen`.

use std::net::TcpStream;
use std::time::Instant;

use super::*;
use crate::support::http::{address_after, request};

fn listen(setup: &Setup, url: &str) -> (Running, String) {
    let runner = cron(setup, &["--engine", url, "--listen", "127.0.0.1:0"]).launch();
    let address = address_after(&runner, "listening on http://");
    (runner, address)
}

#[test]
fn a_replica_shows_the_results_of_its_files_jobs_and_no_secret() {
    let setup = Setup::with_password("hunter2");
    let url = setup.url().replace("://", "://:hunter2@");
    let failing = due("'z/<b>{{table}}'", "test -e fixed # hunter2");
    setup.write("crontab", format!("TOKEN=hunter2\n{}{failing}", due("a/well", "true")));
    setup.sh_on(&url, &["--once-per", "1h", "foreign"], "exit 1").exits(1);
    let run = |key| cron(&setup, &["--engine", &url, "--run", key]);
    run("a/well").exits(0);
    run("z/<b>{{table}}").exits(1);

    let (_runner, address) = listen(&setup, &url);
    let answers = ["GET /", "GET /check", "GET /metrics?x", "HEAD /health", "POST /", "GET /other"]
        .map(|line| request(&address, line));
    assert_eq!(answers.each_ref().map(|(status, _)| *status), [200, 503, 200, 200, 405, 404]);
    assert!(answers.iter().all(|(_, body)| !body.contains("hunter2") && !body.contains("foreign")));
    let [page, check, metrics, ..] = answers.map(|(_, body)| body);
    assert!(page.find("z/&lt;b&gt;{{table}}").unwrap() < page.find("a/well").unwrap());
    assert!(check.contains("FAILED: exit status 1") && !check.contains("a/well"), "{check}");
    assert!(
        metrics
            .contains("tenure_job_failed{key=\"a/well\"} 0\ntenure_job_failed{key=\"z/<b>{{table}}\"} 1\n")
    );

    setup.write("fixed", "");
    run("z/<b>{{table}}").exits(0);
    until("the check passes", || request(&address, "GET /check").0 == 200);
    cron(&setup, &["--engine", &url, "--listen", &address]).exits(64).says("--listen");
}

#[test]
fn the_check_names_the_jobs_that_this_runner_cannot_attempt() {
    let setup = Setup::new();
    let job = |key| format!("# tenure: {key} --catch-up 1s\n0 0 29 2 * true\n");
    setup.write("crontab", job("moved"));
    cron(&setup, &["--engine", &setup.url(), "--run", "moved"]).exits(0);
    setup.write(
        "crontab",
        format!("CRON_TZ=Europe/Berlin\n{}SHELL=/bin/nobash\n{}", job("moved"), job("broken")),
    );
    let (runner, address) = listen(&setup, &setup.url());
    runner.until_stderr_has("cannot run");
    let (status, body) = request(&address, "GET /check");
    assert!(
        status == 503 && body.contains("--change-tz") && body.contains("\"broken\": its shell"),
        "{body}"
    );

    setup.write("crontab", format!("CRON_TZ=Europe/Berlin\n{}", job("moved --change-tz")));
    runner.signal(Signal::HUP);
    until("the check passes", || request(&address, "GET /check").0 == 200);
}

#[test]
fn an_outage_fails_every_path_but_the_liveness_probe() {
    let setup = Setup::new();
    let proxy = Proxy::start(setup.server.address(), Opaque).unwrap();
    setup.write("crontab", due("k", "true"));
    let (runner, address) = listen(&setup, &format!("redis://{}?restart_wait=0", proxy.address()));
    runner.until_stderr_has("succeeded");
    proxy.refuse(true);
    let answers = ["GET /", "GET /check", "GET /metrics", "GET /health"].map(|line| request(&address, line));
    assert!(answers.iter().all(|(_, body)| !body.contains("127.0.0.1")));
    assert_eq!(answers.map(|(status, _)| status), [503, 503, 503, 200]);
    runner.until_stderr_has("the state of the jobs cannot be read");
    proxy.heal();
    until("the check passes", || request(&address, "GET /check").0 == 200);
}

#[test]
fn many_clients_cost_few_reads_and_delay_no_job() {
    let setup = Setup::new();
    setup.write("crontab", due("k", "true"));
    let (runner, address) = listen(&setup, &setup.url());
    runner.until_stderr_has("succeeded");
    let is_alone = || setup.redis(&["CLIENT", "LIST"]).text().unwrap().lines().count() == 1;
    until("the attempt has ended", is_alone);
    let connections = || {
        let stats = setup.redis(&["INFO", "stats"]).text().unwrap();
        stats
            .lines()
            .find_map(|line| line.strip_prefix("total_connections_received:")?.parse::<u64>().ok())
            .unwrap()
    };
    let before = connections();
    let _idle: Vec<_> = (0..200).map(|_| TcpStream::connect(&address).unwrap()).collect();
    assert_eq!(request(&address, "GET /health").0, 200);
    assert_eq!(connections(), before + 1);

    let begun = Instant::now();
    assert!((0..200).all(|_| request(&address, "GET /check").0 == 200));
    // A client of Redis also opens a connection for renewals.
    let reads = (connections() - before - 2) / 2;
    assert!(reads <= 1 + begun.elapsed().as_secs() / 5, "{reads} reads");
    until("the reader has disconnected", is_alone);

    setup.write("crontab", due("next", "true"));
    runner.signal(Signal::HUP);
    runner.until_stderr_has("\"next\" succeeded");
    runner.end_by(Signal::TERM).exits(0);
}

#[test]
fn an_error_that_concerns_one_key_hides_no_other_job() {
    let setup = Setup::new();
    setup.write("crontab", due("shop/backup", "true") + &due("shop/report", "true"));
    for command in [["SET", "shop/report", "x"], ["LPUSH", "shop/report", "x"]] {
        setup.redis(&["FLUSHALL"]);
        setup.redis(&command);
        let (runner, address) = listen(&setup, &setup.url());
        runner.until_stderr_has("succeeded");
        let answers = ["GET /", "GET /check", "GET /metrics"].map(|line| request(&address, line));
        assert_eq!(answers.each_ref().map(|(status, _)| *status), [200, 503, 200]);
        assert!(answers.iter().all(|(_, body)| !body.contains("redis")));
        let [_, check, metrics] = answers.map(|(_, body)| body);
        assert!(
            check.contains("1 of 2") && check.contains("\"shop/report\": its record cannot be read"),
            "{check}"
        );
        let samples = "tenure_job_failed{key=\"shop/backup\"} 0\ntenure_job_failed{key=\"shop/report\"} 1\n";
        assert!(metrics.contains(samples), "{metrics}");
        runner.until_stderr_has("the state of a job cannot be read: read the record of \"shop/report\"");

        let mut named =
            tenure(&["jobs", "--prometheus", "--engine", &setup.url(), "shop/report", "shop/backup"]);
        named.exits(69).shows(samples).says("\"shop/report\"");
    }
}

#[test]
fn many_named_jobs_of_a_database_are_told_from_others_and_from_missing_ones() {
    let setup = Setup::new();
    let url = setup.with_test_prefix(&setup.stores().postgres.url());
    for (key, script) in [("ä/1", "true"), ("ö/2", "false"), ("ä/other", "false")] {
        setup.sh_on(&url, &["--once-per", "1h", key], script).end();
    }
    let mut named = tenure(&["jobs", "--json", "--engine", &url, "ä/1", "ö/2"]);
    let end = named.args((0..200).map(|number| format!("ä/missing/{number}"))).exits(0);
    let states: Vec<_> = end.rows().iter().map(|job| format!("{} {}", job["key"], job["state"])).collect();
    assert_eq!(states, ["\"ä/1\" \"done\"", "\"ö/2\" \"failed\""]);
    assert_eq!(end.err.matches("has no run record").count(), 200);
}

#[test]
fn each_row_of_the_page_leads_with_one_status() {
    let setup = Setup::new();
    let rarely = |key: &str| format!("# tenure: {key} -v --catch-up 1s\n0 0 29 2 * true\n");
    let last_run = "1000000000000:run1 done 9 7@a;cron=0%200%2029%202%20* 2001-09-09T01:46:40Z[UTC]";
    setup.redis(&["SET", "tenure:{late}:note", last_run]);
    let jobs = [due("bad", "false"), due("good", "true"), due("slow", WAITS), rarely("late"), rarely("new")];
    setup.write("crontab", jobs.concat());
    let (runner, address) = listen(&setup, &setup.url());
    for line in
        ["\"bad\" failed", "\"good\" succeeded", "\"slow\" started", "\"late\" is not", "\"new\" is not"]
    {
        runner.until_stderr_has(line);
    }
    let page = request(&address, "GET /").1;
    setup.write("go", "");
    let expected =
        [("failed", "bad"), ("overdue", "late"), ("ok", "good"), ("not yet run", "new"), ("running", "slow")];
    let rows = expected
        .map(|(status, key)| page.find(&format!("<tr><td>{status}</td><td data-label=\"KEY\">{key}<")));
    assert!(rows[0].is_some() && rows.is_sorted(), "{page}");
    assert!(
        page.contains("<title>Jobs that need attention: 2 of 5") && page.contains("\"refresh\""),
        "{page}"
    );
}

#[test]
fn a_failed_run_stays_counted_after_a_success_and_a_reload() {
    let setup = Setup::new();
    setup.write("crontab", due("k --retry-failed", "test -e tried || { touch tried; false; }"));
    let (runner, address) = listen(&setup, &setup.url());
    runner.until_stderr_has("succeeded");
    setup.write("crontab", setup.read("crontab") + "# tenure: new --catch-up 1s\n0 0 29 2 * true\n");
    runner.signal(Signal::HUP);
    let counts = [("k", "succeeded", 1), ("k", "failed", 1), ("new", "succeeded", 0), ("new", "failed", 0)];
    let expected = counts
        .map(|(key, outcome, count)| {
            format!("tenure_cron_runs_total{{key=\"{key}\",outcome=\"{outcome}\"}} {count}\n")
        })
        .concat();
    until("the runs are counted", || request(&address, "GET /metrics").1.ends_with(&expected));
}
