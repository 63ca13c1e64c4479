//! Runs the examples of `tenure hold` in other languages, and a service in each language. The tests of a language that
//! is not installed are ignored, with the reason. With `TENURE_REQUIRE_ALL=1`, as on CI, they fail instead.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::OnceLock;

use libtest_mimic::{Arguments, Trial};
use rustix::process::Signal;
use tempfile::TempDir;
use tenure_lab::patience::HANG;
use tenure_lab::proxy::{Direction, Opaque, Proxy};
use tenure_lab::server::{RedisServer, free_port};

#[path = "languages/deployment.rs"]
mod deployment;
#[path = "languages/service.rs"]
mod service;
#[path = "languages/story.rs"]
mod story;
#[path = "../support/mod.rs"]
mod support;

use support::{Launch, Running, Setup, kill, tenure, until, until_queued};

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/hold");
/// The folder of the tests' own programs.
const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/nightly/languages");

/// A language, with the tool that its example needs and the command that runs the example.
struct Language {
    name: &'static str,
    program: &'static str,
    command: fn(&Path) -> Command,
}

const LANGUAGES: [Language; 3] = [
    Language { name: "bash", program: "bash", command: |folder| script("bash", folder, "hold.sh") },
    Language { name: "node", program: "node", command: |folder| script("node", folder, "hold.mjs") },
    Language { name: "go", program: "go", command: |_| Command::new(go_program("hold")) },
];

type Case = (&'static str, fn(&Language));

const CASES: [Case; 4] = [
    ("works_and_releases", works_and_releases),
    ("stops_when_the_lock_is_lost", stops_when_the_lock_is_lost),
    ("releases_when_it_is_killed", releases_when_it_is_killed),
    ("fails_without_an_engine", fails_without_an_engine),
];

/// The cases of the examples that speak protocol 2.
const SERVICE_CASES: [Case; 5] = [
    ("its_job_has_a_time_limit", its_job_has_a_time_limit),
    ("finished_work_succeeds_despite_an_outage", finished_work_succeeds_despite_an_outage),
    ("replicas_run_a_job_once_and_let_it_finish", replicas_run_a_job_once_and_let_it_finish),
    ("a_wrong_schedule_is_rejected_without_the_store", a_wrong_schedule_is_rejected_without_the_store),
    ("stops_when_its_helper_is_stalled", stops_when_its_helper_is_stalled),
];

const GO_CASES: [Case; 2] =
    [("its_context_ends_a_wait", its_context_ends_a_wait), ("passes_its_own_tests", passes_its_own_tests)];

const NODE_CASES: [Case; 1] = [("works_as_a_library", works_as_a_library)];

fn main() -> ExitCode {
    if let Ok(replica) = std::env::var("TENURE_TEST_REPLICA") {
        service::serve(replica);
        return ExitCode::SUCCESS;
    }
    let mut trials = Vec::new();
    for language in &LANGUAGES {
        let missing = missing(language.program);
        let own_cases = match language.name {
            "node" => [&SERVICE_CASES[..], &NODE_CASES].concat(),
            "go" => [&SERVICE_CASES[..], &GO_CASES].concat(),
            _ => Vec::new(),
        };
        for &(name, case) in CASES.iter().chain(&own_cases) {
            trials.push(trial(format!("{}::{name}", language.name), missing.clone(), move || case(language)));
        }
    }
    for service in &story::SERVICES {
        let name = format!("{}::a_job_survives_its_failures", service.name);
        let missing = service.program.and_then(missing).or_else(RedisServer::clock_missing);
        trials.push(trial(name, missing.clone(), || story::a_job_survives_its_failures(service)));
        if service.has_leader {
            let name = format!("{}::a_leader_and_a_long_job_survive_a_deployment", service.name);
            trials.push(trial(name, missing, || deployment::a_leader_and_a_long_job_survive(service)));
        }
    }
    libtest_mimic::run(&Arguments::from_args(), trials).exit_code()
}

fn trial(name: String, missing: Option<String>, test: impl FnOnce() + Send + 'static) -> Trial {
    let Some(reason) = missing else {
        return Trial::test(name, || {
            test();
            Ok(())
        });
    };
    let require_all = std::env::var_os("TENURE_REQUIRE_ALL").is_some_and(|value| value != "0");
    let kind = format!("cannot run: {reason}");
    Trial::test(name, || Err(reason.into())).with_kind(kind).with_ignored_flag(!require_all)
}

fn missing(program: &str) -> Option<String> {
    let asked = Command::new("sh").args(["-c", "command -v -- \"$0\"", program]).output();
    let found = asked.is_ok_and(|output| output.status.success());
    (!found).then(|| format!("{program} is not installed"))
}

fn script(shell: &str, folder: &Path, name: &str) -> Command {
    let mut command = Command::new(shell);
    command.arg(folder.join(name));
    command
}

/// Builds the Go programs once, and returns the path of `hold`, `service` or `tests`.
fn go_program(name: &str) -> PathBuf {
    static BUILT: OnceLock<TempDir> = OnceLock::new();
    let place = BUILT.get_or_init(|| {
        let place = TempDir::new().unwrap();
        // The files of a program must be in one folder.
        let files = [
            (EXAMPLES, "locks.go"),
            (EXAMPLES, "hold.go"),
            (SOURCES, "service.go"),
            (SOURCES, "hold_test.go"),
        ];
        for (folder, file) in files {
            std::fs::copy(Path::new(folder).join(file), place.path().join(file)).unwrap();
        }
        for arguments in [
            "build -o hold locks.go hold.go",
            "build -o service locks.go service.go",
            "test -c -vet=off -o tests locks.go hold_test.go",
        ] {
            let mut go = Command::new("go");
            go.args(arguments.split(' ')).current_dir(&place);
            // The example needs only the standard library, so nothing is downloaded.
            go.env("GOFLAGS", "-mod=mod -trimpath").env("GOPROXY", "off");
            go.env("GOCACHE", concat!(env!("CARGO_TARGET_TMPDIR"), "/go-cache"));
            let output = go.output().unwrap();
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        }
        place
    });
    place.path().join(name)
}

/// The command `example KEY SECONDS`, configured to use the `tenure` under test and the store at `url`.
fn example(language: &Language, url: &str, key: &str, seconds: &str) -> Command {
    let mut command = with_tenure((language.command)(Path::new(EXAMPLES)), url);
    command.args([key, seconds]);
    command
}

fn with_tenure(mut command: Command, url: &str) -> Command {
    let tenure = Path::new(env!("CARGO_BIN_EXE_tenure")).parent().unwrap();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let path = std::iter::once(tenure.to_owned()).chain(std::env::split_paths(&path));
    command.env("PATH", std::env::join_paths(path).unwrap());
    command.env("TENURE_URL", url).env_remove("TENURE_URL_FILE");
    command
}

fn works_and_releases(language: &Language) {
    let setup = Setup::new();
    let mut tokens = Vec::new();
    for _ in 0..2 {
        let end = example(language, &setup.bare_url(), "jobs/1", "1").exits(0);
        end.is_silent();
        let lines: Vec<&str> = end.out.lines().collect();
        let [granted, "released"] = lines[..] else { panic!("{end:?}") };
        tokens.push(granted.strip_prefix("granted with token ").unwrap().parse::<u64>().unwrap());
        assert_eq!(setup.stored_keys(), [""; 0]);
    }
    assert!(tokens[0] < tokens[1], "{tokens:?}");
}

fn stops_when_the_lock_is_lost(language: &Language) {
    let setup = Setup::new();
    let running = example(language, &setup.bare_url(), "k", "60").launch();
    setup.until_held("k", true);
    tenure(&["release", "--force", "--engine", &setup.bare_url(), "k"]).exits(0);
    running.exits(1).says("lost");
}

fn releases_when_it_is_killed(language: &Language) {
    let setup = Setup::new();
    let running = example(language, &setup.bare_url(), "k", "60").launch();
    setup.until_held("k", true);
    running.signal(Signal::KILL);
    setup.until_held("k", false);
    until("nothing is left", || setup.stored_keys().is_empty());
}

fn fails_without_an_engine(language: &Language) {
    example(language, "nosuch:", "k", "60").exits(1).says("not acquired").says("no engine is known");
}

fn replicas_run_a_job_once_and_let_it_finish(language: &Language) {
    let setup = Setup::new();
    let minutes = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / 60;
    let just_passed = format!("{} {} * * *", minutes % 60, minutes / 60 % 24);
    let replicas = [(); 3].map(|()| example(language, &setup.url(), "k", "5").arg(&just_passed).launch());
    let job = || tenure(&["jobs", "--json", "--engine", &setup.url()]).exits(0).rows();
    until("the job runs", || job().first().is_some_and(|job| job["state"] == "running"));
    for replica in &replicas {
        until("a replica has its helper", || helper_of(replica).is_some());
    }
    std::thread::sleep(std::time::Duration::from_secs(1));
    for replica in &replicas {
        replica.signal(Signal::TERM);
    }
    let output: String = replicas.map(|replica| replica.exits(0).is_silent().out.clone()).concat();
    assert_eq!(output.lines().count(), 1, "{output}");
    assert_eq!(job()[0]["state"], "done");
}

fn a_wrong_schedule_is_rejected_without_the_store(language: &Language) {
    let url = format!("redis://127.0.0.1:{}", free_port().unwrap());
    example(language, &url, "k", "1").arg("0 2 * * * Europe/Berln").exits(1).says("Europe/Berln");
}

fn its_job_has_a_time_limit(language: &Language) {
    let setup = Setup::new();
    let requests = setup.file("requests");
    let helper =
        format!("#!/bin/sh\ntee '{}' | '{}' \"$@\"\n", requests.display(), env!("CARGO_BIN_EXE_tenure"));
    setup.install("tenure", &helper);
    let path = format!("{}:{}", setup.file("").display(), std::env::var("PATH").unwrap());
    let _running = example(language, &setup.url(), "k", "0").arg("0 2 * * *").env("PATH", path).launch();
    until("the example waits for a run", || setup.read("requests").contains("next_run"));
    let requests = setup.until_written("requests");
    let request = requests.lines().find(|line| line.contains("next_run")).unwrap();
    assert_eq!(serde_json::from_str::<serde_json::Value>(request).unwrap()["max_hold_ms"], 3_600_000);
}

fn finished_work_succeeds_despite_an_outage(language: &Language) {
    let setup = Setup::new();
    let proxy = Proxy::start(setup.server.address(), Opaque).unwrap();
    let running =
        example(language, &format!("redis://{}?restart_wait=0", proxy.address()), "k", "1").launch();
    setup.until_held("k", true);
    proxy.hold(Direction::Request, true);
    running.exits(0).shows("released").says("the release was not confirmed");
}

fn helper_of(program: &Running) -> Option<String> {
    let threads = std::fs::read_dir(format!("/proc/{}/task", program.pid())).unwrap().flatten();
    let mut children =
        threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("children")).ok());
    children.find_map(|pids| pids.split_whitespace().next().map(str::to_owned))
}

fn stops_when_its_helper_is_stalled(language: &Language) {
    let setup = Setup::new();
    let running = example(language, &format!("{}&ttl=3s", setup.bare_url()), "k", "60").launch();
    setup.until_held("k", true);
    // The grant must have reached the program.
    std::thread::sleep(std::time::Duration::from_millis(500));
    let helper = helper_of(&running).unwrap();
    kill(&helper, Signal::STOP);
    running.until_stderr_has("lost: expired");
    kill(&helper, Signal::CONT);
    running.exits(1);
}

fn its_context_ends_a_wait(language: &Language) {
    let setup = Setup::new();
    let _holder = setup.holder(&["k"]);
    let waiting = example(language, &setup.url(), "k", "1").launch();
    until_queued(&setup.url(), "k");
    waiting.end_by(Signal::INT).exits(1).says("context canceled").prints("");
}

fn passes_its_own_tests(_: &Language) {
    let setup = Setup::new();
    with_tenure(Command::new(go_program("tests")), &setup.url()).launch().end_within(HANG * 2).exits(0);
}

/// The Node example is also a client for other programs. Its validity timer and its exit are tested in JavaScript.
fn works_as_a_library(language: &Language) {
    let setup = Setup::new();
    let mut tests = with_tenure(script(language.program, Path::new(SOURCES), "locks.test.mjs"), &setup.url());
    tests.launch().end_within(HANG * 10).exits(0).shows("a program exits without close");
}
