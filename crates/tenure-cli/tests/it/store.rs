//! Which store a command uses: never one that nobody has named, and under another `tenure` that of its parent.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use tenure_lab::server::RedisOptions;

use crate::support::{Launch, Setup, tenure};

/// Succeeds only if the store of a nested command has the lock `outer`. It looks from another directory and home.
const FINDS_OUTER: &str = r#"cd / && HOME=/nowhere "$PROGRAM" who --json outer | grep -q '"pid"'"#;

/// A command whose home and working directory are the test's folder.
fn at_home(setup: &Setup, words: &[&str]) -> Command {
    let mut command = tenure(words);
    command.current_dir(setup.file("")).env("HOME", setup.file("")).env_remove("XDG_STATE_HOME");
    command.env("PROGRAM", env!("CARGO_BIN_EXE_tenure")).env("TZ", "UTC");
    command
}

fn outer(setup: &Setup, options: &[&str], script: &str) -> Command {
    at_home(setup, &[&["run"], options, &["outer", "--", "sh", "-c", script]].concat())
}

#[test]
fn without_a_url_every_command_says_what_to_set() {
    let setup = Setup::new();
    setup.write("crontab", "# tenure: k\n* * * * * true\n");
    let lines = [
        "run k -- echo ran",
        "run --once-per 1h k -- echo ran",
        "elect k -- echo ran",
        "observe k",
        "hold k",
        "who",
        "jobs",
        "release --force --yes k",
        "init",
        "prune",
        "doctor",
        "fence show -",
        "cron crontab",
        "cron crontab --run k",
    ];
    for line in lines.into_iter().chain(["bench", "torture"].into_iter().filter(|_| cfg!(feature = "lab"))) {
        let mut command = at_home(&setup, &line.split(' ').collect::<Vec<_>>());
        command.env("TENURE_ENGINE", setup.url()).env("TENURE_STORE", setup.url());
        command.exits(64).prints("").says("no store is named").says("TENURE_URL=local:");
    }
    let fatal = at_home(&setup, &["hold", "--many", "--protocol", "2"]).exits(64).json();
    assert_eq!([&fatal["event"], &fatal["kind"]], ["fatal", "invalid"], "{fatal}");
    assert!(fatal["message"].as_str().unwrap().contains("TENURE_URL=local:"), "{fatal}");
    assert!(!setup.file(".local").exists());
}

#[test]
fn local_is_a_private_file_in_the_state_directory() {
    let setup = Setup::new();
    for (variable, folder) in [("HOME", ".local/state/tenure"), ("XDG_STATE_HOME", "tenure")] {
        let folder = setup.file(folder);
        let job = |url: &str| {
            let mut job = outer(&setup, &["--engine", url, "--once-per", "1h"], "echo ran");
            job.env(variable, setup.file("")).exits(0)
        };
        job("local:?ttl=1h").prints("ran\n");
        job(&format!("sqlite:{}/locks.sqlite", folder.display())).prints("");
        assert_eq!(std::fs::metadata(folder).unwrap().permissions().mode() & 0o777, 0o700);
    }
    for line in [
        "init local:",
        "init --only fence local:",
        "doctor local:",
        "prune local:",
        "fence show local:",
        "jobs --engine local:",
    ] {
        at_home(&setup, &line.split(' ').collect::<Vec<_>>()).exits(0);
    }
    let who = |url: &str| at_home(&setup, &["who", "--engine", url]);
    who("local:").env("HOME", "").exits(64).says("HOME is not set");
    setup.write("file", "");
    who("local:").env("XDG_STATE_HOME", setup.file("file")).exits(64).says("cannot be created");
    who("local:other").exits(64).says("sqlite:PATH");
    who("local").exits(64).says("colon");
}

#[test]
fn a_nested_command_finds_the_store_of_its_parent_from_anywhere() {
    let setup = Setup::with(RedisOptions { tls: true, ..RedisOptions::default() });
    std::fs::copy(setup.server.certificate(), setup.file("ca.pem")).unwrap();
    let secure = format!(
        "rediss://{}?restart_wait=0&timeout=60s&ssl_ca_certs=ca.pem",
        setup.server.tls_address().unwrap()
    );
    for url in [&format!("{}&prefix=p:", setup.url()), &secure, "local:", "sqlite:a%3Fb.sqlite?ttl=1h"] {
        outer(&setup, &["--engine", url], FINDS_OUTER).exits(0).is_silent();
        outer(&setup, &[], FINDS_OUTER).env("TENURE_URL", url).exits(0).is_silent();
    }
    setup.write("url", setup.url());
    outer(&setup, &[], FINDS_OUTER).env("TENURE_URL_FILE", "url").exits(0).is_silent();
}

#[test]
fn the_nearest_parent_counts() {
    let setup = Setup::new();
    for middle in [r#""$PROGRAM" run --engine local:"#, r#"TENURE_URL=local: "$PROGRAM" run"#] {
        let script = format!(r#"{middle} outer -- sh -c "$INNER""#);
        let mut first =
            at_home(&setup, &["run", "--engine", &setup.url(), "first", "--", "sh", "-c", &script]);
        first.env("INNER", FINDS_OUTER).exits(0).is_silent();
    }
    let script = r#"TENURE_URL=local: "$PROGRAM" run middle -- env -u TENURE_URL "$PROGRAM" who"#;
    outer(&setup, &["--engine", &setup.url()], script).exits(64).says("no store is named");
}

#[test]
fn a_store_that_the_environment_names_is_never_replaced() {
    let setup = Setup::new();
    let _holder = setup.holder(&["--ttl", "1h", "shared"]);
    setup.write("url", setup.url());
    let nested = r#""$PROGRAM" run --no-wait shared -- true"#;
    for (name, value) in [("TENURE_URL", setup.url()), ("TENURE_URL_FILE", "url".to_owned())] {
        outer(&setup, &["--engine", "local:"], nested).env(name, &value).exits(75);
        outer(&setup, &["--engine", "local:"], &format!("{name}='{value}' {nested}")).exits(75);
        let missing = format!("{name}= {nested}");
        outer(&setup, &["--engine", "local:"], &missing).exits(64).says(&format!("{name} is set but empty"));
    }
}

#[test]
fn hooks_and_jobs_inherit_the_store() {
    let setup = Setup::new();
    let url = setup.url();
    let note = |file: &str| format!("({FINDS_OUTER}) && echo > {file}");
    let hooks = ["--on-gain", &note("gain"), "--on-loss", &note("loss")];
    let command = ["outer", "--", "sh", "-c", &note("leader")];
    at_home(&setup, &[&["elect", "--engine", &url][..], &hooks, &command].concat()).exits(0);
    setup.write("crontab", format!("# tenure: outer\n* * * * * {}; false\n", note("job")));
    let on_failure = r#""$PROGRAM" jobs | grep -q outer && echo > failure"#;
    at_home(&setup, &["cron", "crontab", "--engine", &url, "--run", "outer", "--on-failure", on_failure])
        .exits(1);
    setup.remove(&["gain", "loss", "leader", "job", "failure"]);
}

#[test]
fn a_password_reaches_no_new_variable() {
    let setup = Setup::with_password("s3cret");
    let url = format!("redis://:s3cret@{}?timeout=60s", setup.server.address());
    setup.write("url", &url);
    let script = format!("({FINDS_OUTER}) && env -u TENURE_URL");
    for (name, value) in [("TENURE_URL", url.as_str()), ("TENURE_URL_FILE", "url")] {
        let environment = outer(&setup, &[], &script).env(name, value).exits(0).out;
        assert!(environment.contains("TENURE_KEY=outer") && !environment.contains("s3cret"), "{name}");
    }
    for url in [url, format!("{}&pass=s3cret", setup.url())] {
        let environment = outer(&setup, &["--engine", &url], &script).exits(0).out;
        assert!(!environment.contains("s3cret"));
        let reference = environment.lines().find_map(|line| line.strip_prefix("TENURE_PARENT_URL=")).unwrap();
        at_home(&setup, &["who"]).env("TENURE_PARENT_URL", reference).exits(64).says("has exited");
        let twice = r#""$PROGRAM" run middle -- sh -c "$INNER""#;
        outer(&setup, &["--engine", &url], twice).env("INNER", FINDS_OUTER).exits(0);
    }
}
