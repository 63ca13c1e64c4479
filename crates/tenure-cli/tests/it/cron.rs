//! `tenure cron`. A job that is due every minute is due as soon as its runner starts, so no test waits for a minute.

mod failures;
mod labels;
mod repair;
mod status;

use std::process::Command;

use rustix::process::{Signal, geteuid};
use tenure_lab::proxy::{Opaque, Proxy};
use tenure_lab::server::PostgresServer;

use crate::support::{Launch, Running, Setup, init, runs, tenure, until};

/// Returns a schedule whose only time of the day has just passed.
fn just_passed() -> String {
    let minutes = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / 60;
    format!("{} {} * * *", minutes % 60, minutes / 60 % 24)
}

/// Returns a job that is due now, and not again today.
fn due(comment: &str, command: &str) -> String {
    format!("# tenure: {comment}\n{} {command}\n", just_passed())
}

fn cron(setup: &Setup, words: &[&str]) -> Command {
    let mut command = tenure(&["cron", "crontab"]);
    command.args(words).current_dir(setup.file(".")).env("TZ", "UTC");
    command
}

fn start(setup: &Setup, url: &str) -> Running {
    cron(setup, &["--engine", url]).launch()
}

fn jobs(url: &str) -> Vec<serde_json::Value> {
    tenure(&["jobs", "--json", "--engine", url]).exits(0).rows()
}

const WAITS: &str = "echo $$ > pid; until [ -e go ]; do sleep 0.1; done";

#[test]
fn a_due_job_runs_once_its_store_has_stopped_evicting() {
    let setup = Setup::new();
    setup.redis(&["CONFIG", "SET", "maxmemory", "100mb"]);
    setup.redis(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
    setup.write("crontab", due("k --catch-up 1h", "echo > ran"));
    let runner = start(&setup, &setup.url());
    runner.until_stderr_has("accept=eviction");
    assert!(!setup.file("ran").exists());
    setup.redis(&["CONFIG", "SET", "maxmemory-policy", "noeviction"]);
    setup.until_written("ran");
}

#[test]
fn replicas_run_a_job_once_and_register_the_others_on_every_engine() {
    let setup = Setup::new();
    let stores = setup.stores();
    let shared = [stores.postgres.url(), stores.mariadb.url(), format!("etcd://{}", stores.etcd.address())];
    let zookeeper =
        format!("zk://{}/cron-{}?timeout=60s", stores.zookeeper.address(), setup.server.address().port());
    for url in
        shared.iter().map(|url| setup.with_test_prefix(url)).chain([zookeeper, setup.url(), setup.sqlite()])
    {
        let job = due("now", "echo $TENURE_KEY >> ran; echo out; echo err >&2");
        setup.write("crontab", format!("{job}# tenure: leap --catch-up 1s\n0 0 29 2 * echo leap >> ran\n"));
        let replicas = [(); 3].map(|()| start(&setup, &url));
        until("a replica has run the job", || {
            replicas.iter().any(|replica| replica.stderr_has("\"now\" succeeded for"))
        });
        until("both jobs are listed", || jobs(&url).len() == 2);
        let ends = replicas.map(|replica| replica.end_by(Signal::TERM).exits(0));
        assert_eq!(setup.read("ran"), "now\n", "{url}");
        let end = ends.iter().find(|end| end.out == "out\n").unwrap();
        end.says("\"now\" started for 20").says("\nerr\n");
        setup.remove(&["ran"]);
    }
}

#[test]
fn the_variables_and_the_shell_apply_only_to_the_job() {
    let setup = Setup::new();
    let job = due("k", r#"echo "${BASH_VERSION:+bash} $A $B $TENURE_URL 100\% [$(cat)]" > ran"#);
    setup.write(
        "crontab",
        format!("\u{feff}SHELL=/bin/bash\nA='x y'\nTENURE_URL=redis://other\n{job}").replace('\n', "\r\n"),
    );
    let _runner = cron(&setup, &[]).env("TENURE_URL", setup.url()).env("B", "inherited").launch();
    assert_eq!(setup.until_written("ran"), "bash x y inherited redis://other 100% []");
}

#[test]
fn check_prints_the_next_times_and_asks_for_keys_without_a_store() {
    let setup = Setup::new();
    let check = || {
        cron(&setup, &["--check"]).env("TZ", "Asia/Tokyo").env("TENURE_URL", "redis://127.0.0.1:1").finish()
    };
    let text = "# tenure: a\r\n0 2 * * * /a\r\nCRON_TZ=Asia/Kolkata\r\n# tenure: b\r\n@daily /b\r\n";
    setup.write(
        "crontab",
        format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>(),
    );
    let end = check().exits(0);
    end.is_silent();
    assert_eq!(
        (end.out.matches("T02:00:00+09:00").count(), end.out.matches("T00:00:00+05:30").count()),
        (3, 3)
    );

    setup.write("crontab", b"# caf\xe9\n@daily /app/backup.sh\n@hourly /app/sync\n");
    check().exits(64).says("line 2: the job has no key").says("# tenure: APPLICATION/JOB\n");
    setup.write("crontab", "# nothing\n");
    check().exits(64).says("has no jobs");
    tenure(&["cron", "--check", "/dev/zero"]).exits(64).says("at most 1 MiB");
    setup.write("crontab", "# tenure: a\n@daily /a\n");
    cron(&setup, &["--check"]).env("TZ", "CET-1CEST,M3.5.0,M10.5.0/3").exits(64).says("set CRON_TZ");
}

#[test]
fn a_store_that_cannot_work_is_rejected() {
    let setup = Setup::with_password("right");
    setup.write("crontab", due("k", "touch ran"));
    cron(&setup, &[]).env("HOME", setup.file(".")).exits(64).says("no store is named");
    start(&setup, "memory:").exits(64).says("keeps no run records");
    start(&setup, &format!("redis://:hunter2@{}", setup.server.address())).exits(69).omits("hunter2");
    assert!(!setup.file("ran").exists() && !setup.file(".local").exists());
}

#[test]
fn a_time_is_served_after_an_outage() {
    let setup = Setup::new();
    setup.write("crontab", due("k", "echo > ran"));
    setup.server.pause().unwrap();
    let runner = start(&setup, &format!("{}&timeout=500ms", setup.bare_url()));
    runner.until_stderr_has("\"k\" will be tried again");
    setup.server.resume().unwrap();
    setup.until_written("ran");
}

#[test]
fn only_retry_failed_repeats_a_failure() {
    let setup = Setup::new();
    // These statuses are also those of an outage and of a busy lock.
    let retried = due("retried --retry-failed", "echo >> retried; [ $(wc -l < retried) = 3 ] || exit 69");
    setup.write("crontab", due("once", "echo >> once; exit 75") + &retried);
    let runner = start(&setup, &setup.url());
    runner.until_stderr_has("\"retried\" succeeded");
    runner.end_by(Signal::TERM).exits(0).says("\"once\" failed for").says("with exit status 75");
    assert_eq!((setup.read("once").len(), setup.read("retried").len()), (1, 3));
}

#[test]
fn a_stopped_runner_reports_a_time_for_which_it_knows_of_no_run() {
    let setup = Setup::new();
    setup.write("crontab", due("blocked", "echo > ran"));
    let _holder = setup.holder(&["blocked"]);
    let runner = start(&setup, &setup.url());
    runner.until_stderr_has("\"blocked\" has to wait");
    runner.end_by(Signal::TERM).exits(0).says("\"blocked\" has no known run for 20");
    assert_eq!(setup.read("ran"), "");
}

#[test]
fn sighup_reloads_the_file_unless_it_is_invalid() {
    let setup = Setup::new();
    let first = due("first", &format!("{WAITS}; echo > finished"));
    setup.write("crontab", first + &due("blocked", "echo old >> ran"));
    let holder = setup.holder(&["blocked"]);
    let runner = start(&setup, &setup.url());
    setup.until_written("pid");
    runner.until_stderr_has("\"blocked\" has to wait");

    setup.write("crontab", due("second", "echo > second") + &due("blocked", "echo new >> ran"));
    runner.signal(Signal::HUP);
    setup.until_written("second");
    setup.write("crontab", "@daily nameless\n");
    runner.signal(Signal::HUP);
    runner.until_stderr_has("the previous one still applies");
    drop(holder);
    assert_eq!(setup.until_written("ran"), "new");
    // The removed job was still running.
    setup.write("go", "");
    setup.until_written("finished");
    runner.end_by(Signal::TERM).exits(0).says("tenure jobs --forget \"first\"");
}

#[test]
fn sigterm_lets_a_job_finish_and_starts_no_other() {
    let setup = Setup::new();
    setup.write("crontab", due("first", WAITS) + &due("second", "touch ran"));
    let mut runner = cron(&setup, &["--max-jobs", "1", "--engine", &setup.url()]).launch();
    let pid = setup.until_written("pid");
    runner.until_stderr_has("\"second\" has to wait, because --max-jobs 1");
    for _ in 0..2 {
        runner.signal(Signal::TERM);
        runner.until_stderr_has("waiting for 1 job");
    }
    std::thread::sleep(std::time::Duration::from_millis(300));
    assert!(runs(&pid) && runner.is_running());
    setup.write("go", "");
    runner.exits(0).says("\"first\" succeeded");
    assert!(!setup.file("ran").exists());
}

#[test]
fn a_second_interrupt_stops_the_jobs() {
    let setup = Setup::new();
    setup.write("crontab", due("k", WAITS));
    let runner = start(&setup, &setup.url());
    setup.until_written("pid");
    runner.signal(Signal::INT);
    runner.until_stderr_has("waiting for 1 job");
    runner.end_by(Signal::INT).exits(0).says("with exit status 143");
    assert!(!setup.is_held("k"));
}

#[test]
fn the_job_of_a_killed_runner_is_stopped_and_another_replica_reports_it() {
    let setup = Setup::new();
    setup.write("crontab", due("k --ttl 3s -v", &format!("trap '' TERM; echo >> ran; {WAITS}")));
    let killed = start(&setup, &setup.url());
    let pid = setup.until_written("pid");
    let other = start(&setup, &setup.url());
    other.until_stderr_has("is still running");
    killed.signal(Signal::KILL);
    setup.until_held("k", false);
    assert!(!runs(&pid));
    other.until_stderr_has("ended without a result");
    assert_eq!(setup.read("ran"), "\n");
}

#[test]
fn an_idle_runner_has_no_connection() {
    let setup = Setup::new();
    setup.write("crontab", due("k", "true"));
    let runner = start(&setup, &setup.url());
    runner.until_stderr_has("succeeded");
    let connections = || setup.redis(&["CLIENT", "LIST"]).text().unwrap().lines().count();
    until("only this test is connected", || connections() == 1);
    setup.redis(&["CONFIG", "RESETSTAT"]);
    std::thread::sleep(std::time::Duration::from_millis(2500));
    assert!(setup.redis(&["INFO", "stats"]).text().unwrap().contains("total_connections_received:1\r"));
}

#[test]
fn as_process_1_it_reaps_orphans_and_stops_on_sigterm() {
    let setup = Setup::new();
    setup.write("crontab", due("k --release-at-exit", "sleep 1 & sleep 0.1"));
    let mut unshare = Command::new("unshare");
    unshare.args((!geteuid().is_root()).then_some("-r")).args([
        "--pid",
        "--fork",
        "--mount-proc",
        "--kill-child",
    ]);
    unshare.args([env!("CARGO_BIN_EXE_tenure"), "cron", "--engine", &setup.url(), "crontab"]);
    let outer = unshare.current_dir(setup.file(".")).env("TZ", "UTC").launch();
    outer.until_stderr_has("succeeded");
    let children = |pid: &str| std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
    let runner = children(&outer.pid()).trim().to_owned();
    until("no child or zombie is left", || children(&runner).is_empty());
    crate::support::kill(&runner, Signal::TERM);
    outer.exits(0);
}

#[test]
fn the_crontab_of_the_manual_is_valid() {
    let setup = Setup::new();
    let page = include_str!("../../../../docs/guides/scheduled-jobs.md");
    setup.write("crontab", page.split("```crontab\n").nth(1).unwrap().split("```").next().unwrap());
    cron(&setup, &["--check"]).exits(0).is_silent();
}

#[test]
fn a_runner_that_precedes_its_database_names_each_cause_and_runs_the_due_job() {
    let setup = Setup::new();
    let server = PostgresServer::start(Default::default()).unwrap();
    let proxy = Proxy::start(server.address(), Opaque).unwrap();
    proxy.refuse(true);
    setup.write("crontab", due("now", "echo > ran"));
    let runner = start(&setup, &server.url_at(proxy.address()));
    runner.until_stderr_has("will be tried again");
    proxy.heal();
    runner.until_stderr_has("tenure init");
    init(&server.url());
    setup.until_written("ran");
}

#[test]
fn the_only_job_can_be_commented_out() {
    let setup = Setup::new();
    setup.write("crontab", due("k", "true"));
    let runner = start(&setup, &setup.url());
    runner.until_stderr_has("succeeded");
    setup.write("crontab", "# tenure: k\n# @daily true\n");
    cron(&setup, &["--check"]).exits(0);
    runner.signal(Signal::HUP);
    runner.until_stderr_has("loaded 0 jobs");
}

#[test]
fn a_zone_file_with_the_rules_of_another_name_is_rejected() {
    let setup = Setup::new();
    std::fs::create_dir_all(setup.file("zoneinfo/Etc")).unwrap();
    let file = setup.file("zoneinfo/Etc/UTC");
    let check = |rules: &str, setting: &str| {
        std::fs::copy(format!("/usr/share/zoneinfo/{rules}"), &file).unwrap();
        setup.write("crontab", format!("{setting}\n# tenure: k\n0 2 * * * true\n"));
        cron(&setup, &["--check"]).env("TZ", &file).finish()
    };
    // London has the offset of UTC for half of the year.
    for rules in ["Asia/Tokyo", "Europe/London"] {
        check(rules, "").exits(64).says("line 3: the schedule is in").says("set CRON_TZ");
        check(rules, "CRON_TZ=UTC").exits(0).is_silent();
    }
    check("Africa/Abidjan", "").exits(0).is_silent();
}

#[test]
fn a_check_that_runs_as_a_job_ignores_its_own_failure() {
    let setup = Setup::new();
    setup.sh(&["--once-per", "1h", "monitor"], "exit 1").exits(1);
    let check = format!("'{}' jobs --check --engine '{}'", env!("CARGO_BIN_EXE_tenure"), setup.url());
    let job = ["--once-per", "1h", "--force", "monitor"];
    setup.sh(&["monitor"], &check).exits(1);
    setup.sh_on("memory:", &job, &check).exits(1);
    setup.sh(&job, &format!("{check} monitor")).exits(1);
    setup.sh(&job, &check).exits(0);

    setup.sh(&job, "exit 1").exits(1);
    let nested = format!("'{}' run --engine memory: inner -- {check}", env!("CARGO_BIN_EXE_tenure"));
    setup.sh(&job, &nested).exits(0);
}

#[test]
fn a_job_without_its_shell_is_registered_and_stays_due() {
    let setup = Setup::new();
    setup.write("crontab", format!("SHELL=/bin/nobash\n{}", due("k", "true")));
    start(&setup, &setup.url()).until_stderr_has("cannot run");
    assert_eq!(jobs(&setup.url())[0]["state"], "registered");
    setup.write("crontab", due("k", "true"));
    start(&setup, &setup.url()).until_stderr_has("succeeded");
}

#[test]
fn a_run_by_hand_is_real_and_serves_the_latest_time() {
    let setup = Setup::new();
    let job = due("k -v", "echo $A [$(cat)] >> ran; exit $STATUS");
    setup.write("crontab", format!("A=set\n{job}{}", due("slow --max-hold 100ms", "sleep 600")));
    let run = |key| cron(&setup, &["--engine", &setup.url(), "--run", key]);
    run("k").env("STATUS", "3").exits(3).says("\"k\" failed for");
    run("k").env("STATUS", "0").exits(0);
    let [record] = jobs(&setup.url()).try_into().unwrap();
    assert!(record["state"] == "done" && record["schedule"].is_string(), "{record}");
    run("slow").exits(76);
    start(&setup, &setup.url()).until_stderr_has("\"k\" is not due");
    assert_eq!(setup.read("ran"), "set []\nset []\n");
}

#[test]
fn a_run_by_hand_exits_as_run_does_if_it_cannot_start() {
    let setup = Setup::new();
    setup.write("crontab", format!("{}SHELL=/bin/nobash\n{}", due("k", "touch ran"), due("broken", "true")));
    let _holder = setup.holder(&["k"]);
    for (url, key, status, message) in [
        (&*setup.url(), "k", 75, "\"k\""),
        (&*setup.url(), "other", 64, "has no job \"other\""),
        (&*setup.url(), "broken", 127, "could not be started"),
        ("memory:", "k", 64, "keeps no run records"),
        ("redis://127.0.0.1:1", "k", 69, "not run"),
    ] {
        cron(&setup, &["--engine", url, "--run", key]).exits(status).says(message);
    }
    cron(&setup, &["--run", "k"]).env("HOME", setup.file(".")).exits(64).says("no store is named");
    assert!(!setup.file("ran").exists());
}

#[test]
fn the_heartbeat_of_the_manual_reports_a_failure_and_its_end() {
    use std::io::{BufRead as _, Write as _};

    let setup = Setup::new();
    let service = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let page = include_str!("../../../../docs/guides/scheduled-jobs.md");
    let recipe =
        page.split("```crontab\n").find(|block| block.starts_with("# tenure: shop/heartbeat")).unwrap();
    let recipe = recipe.split("```").next().unwrap();
    let recipe = recipe.replace("https://hc-ping.com", &format!("http://{}", service.local_addr().unwrap()));
    assert!(!recipe.contains("https:"));
    setup.write("crontab", recipe + &due("shop/backup", "test -e fixed"));
    let folder = std::path::Path::new(env!("CARGO_BIN_EXE_tenure")).parent().unwrap();
    let run = |key| {
        let mut command = cron(&setup, &["--run", key]);
        command.env("PATH", format!("{}:/usr/bin:/bin", folder.display())).env("no_proxy", "*");
        command.env("TENURE_URL", setup.url()).launch()
    };
    let ping = |reply: &str| {
        let heartbeat = run("shop/heartbeat");
        let mut connection = service.accept().unwrap().0;
        let lines = std::io::BufReader::new(&connection).lines().map(Result::unwrap);
        let request: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        write!(connection, "HTTP/1.1 {reply}\r\ncontent-length: 0\r\n\r\n").unwrap();
        (request[0].clone(), heartbeat.end().code())
    };
    run("shop/backup").exits(1);
    assert_eq!(ping("500 Failed"), ("GET /YOUR-UUID/1 HTTP/1.1".to_owned(), 22));
    setup.write("fixed", "");
    run("shop/backup").exits(0);
    assert_eq!(ping("200 OK"), ("GET /YOUR-UUID/0 HTTP/1.1".to_owned(), 0));
}
