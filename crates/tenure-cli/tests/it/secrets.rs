//! No subcommand prints a secret from a URL, wherever the secret stands and wherever the URL was put.

#[path = "../../../tenure-testkit/tests/support/secret_urls.rs"]
mod secret_urls;

use std::process::Command;

use rustix::process::Signal;
use tempfile::TempDir;

use self::secret_urls::{FORMS, POSTGRES, SECRET, SecretUrls, echoed_by_database, sampled};
use crate::support::{End, Launch, Running, Setup, redis, tenure, until, with_long_timeout};

/// Each subcommand that takes a URL, at its highest log level. `URL` stands for the URL.
const SUBCOMMANDS: [&str; 17] = [
    "run -v --engine URL k -- true",
    "elect -v --engine URL k -- true",
    "observe --engine URL k",
    "hold --engine URL k",
    "hold --many --protocol 2 --engine URL",
    "who --json --engine URL",
    "jobs --check --engine URL",
    "jobs --forget --engine URL k",
    "release --force --yes --engine URL k",
    "init --json URL",
    "init --print URL",
    "prune --json URL",
    "fence show URL",
    "fence reset --force --yes URL r",
    "doctor --json URL",
    "bench --quick URL",
    "torture --for 1s --workers 2 --faults kill URL",
];

/// Command lines with a URL in a place that is not meant for one.
const MISTAKES: [&str; 17] = [
    "URL",
    "--engine=URL run k -- true",
    "run -v URL -- true",
    "run -v k URL",
    "run -v k -- URL",
    "run --engin=URL k -- true",
    "run --no-wait=URL k -- true",
    "run --ttl URL k -- true",
    "run --daily-at 02:00 --tz URL k -- true",
    "run --metrics-file URL k -- true",
    "release --force --yes URL",
    "doctor memory: URL",
    "doctor --fail-on URL",
    "fence URL",
    "engines URL",
    "completions URL",
    "judge URL",
];

fn command(line: &str, url: &str) -> Command {
    let mut command = tenure(&[]);
    command.args(line.split(' ').map(|word| word.replace("URL", url))).env("RUST_LOG", "trace");
    command
}

/// Returns `None` for the one case in which a value is the requested output: the SQL script must name its schema.
fn subcommand(line: &str, url: &str) -> Option<Command> {
    let prints_schema = line.starts_with("init --print") && url.contains("&schema=");
    (!prints_schema).then(|| command(line, url))
}

/// Runs commands, several at a time, each to its end or until it begins to retry.
fn outcomes(commands: impl IntoIterator<Item = Command>) -> Vec<End> {
    let mut commands: Vec<Command> = commands.into_iter().collect();
    let mut ends = Vec::new();
    for batch in commands.chunks_mut(8) {
        let batch: Vec<Running> = batch.iter_mut().map(Launch::launch).collect();
        for mut running in batch {
            until("it ends or retries", || !running.is_running() || running.stderr_has("retrying"));
            ends.push(if running.is_running() { running.end_by(Signal::TERM) } else { running.end() });
        }
    }
    ends
}

/// Fails with all the commands that printed a secret or crashed.
#[track_caller]
fn assert_no_leak(urls: &SecretUrls, ends: impl IntoIterator<Item = End>) {
    let is_wrong = |end: &End| urls.leaks(&end.out) || urls.leaks(&end.err) || end.err.contains("panicked");
    let wrong: Vec<String> = ends.into_iter().filter(is_wrong).map(|end| format!("{end:?}")).collect();
    assert!(wrong.is_empty(), "{} commands:\n{}", wrong.len(), wrong.join("\n"));
}

/// The subcommands take turns, so that each URL gets two of them.
#[test]
fn no_engine_prints_a_secret() {
    let urls = SecretUrls::new();
    let runs = urls.all().into_iter().zip(SUBCOMMANDS[1..].iter().cycle());
    let runs = runs.flat_map(|(url, line)| [(SUBCOMMANDS[0], url.clone()), (*line, url)]);
    assert_no_leak(&urls, outcomes(sampled(runs).filter_map(|(line, url)| subcommand(line, &url))));
}

/// PostgreSQL is the engine for which every subcommand has work to do.
#[test]
fn no_subcommand_prints_a_secret() {
    let urls = SecretUrls::new();
    let runs = urls.of(&POSTGRES).into_iter().flat_map(|url| SUBCOMMANDS.map(|line| subcommand(line, &url)));
    assert_no_leak(&urls, outcomes(sampled(runs).flatten()));
}

#[test]
fn a_secret_that_a_server_echoes_is_not_printed() {
    let stores = Setup::new().stores();
    let postgres = &stores.postgres;
    let mariadb = &stores.mariadb;
    // A server that does not know a command quotes its arguments.
    let redis = redis(&["--rename-command", "HELLO", "", "--rename-command", "AUTH", ""]);
    let mut urls = vec![format!("redis://{SECRET}:{SECRET}@{}", redis.address())];
    let address = postgres.address().to_string();
    urls.extend(echoed_by_database("postgres", &address, &postgres.login(), postgres.database()));
    urls.extend(echoed_by_database(
        "mysql",
        &mariadb.address().to_string(),
        &mariadb.login(),
        mariadb.database(),
    ));
    let runs = urls.iter().flat_map(|url| SUBCOMMANDS.map(|line| command(line, &with_long_timeout(url))));
    assert_no_leak(&SecretUrls::new(), outcomes(sampled(runs)));
}

#[test]
fn a_url_in_the_wrong_place_is_not_printed() {
    let urls = SecretUrls::new();
    let folder = TempDir::new().unwrap();
    let wrong = [
        format!("redis://:{SECRET}@127.0.0.1/0"),
        format!("valkey://app:{SECRET}'$/{SECRET}@127.0.0.1"),
        format!("jdbc:postgresql://127.0.0.1/shop?password={SECRET}&{SECRET}\r"),
    ];
    let runs = wrong.iter().flat_map(|url| MISTAKES.map(|line| command(line, url)));
    let runs = runs.map(|mut command| {
        command.env("TENURE_URL", "memory:").current_dir(&folder);
        command
    });
    assert_no_leak(&urls, outcomes(runs));
    command("run --ttl URL k -- true", &wrong[0]).exits(64).says("'redis://127.0.0.1/0' for '--ttl");
}

#[test]
fn a_url_in_a_request_for_a_lock_is_not_printed() {
    let mut helper = tenure(&["hold", "--many", "--protocol", "2", "--engine", "memory:"]);
    let mut running = Running::start(helper.stdin(std::process::Stdio::piped()), None);
    let url = format!("redis://:{SECRET}@127.0.0.1");
    let request = serde_json::json!({ "id": 1, "op": "acquire", "key": "k", "ttl_ms": url });
    std::io::Write::write_all(&mut running.child.stdin.take().unwrap(), format!("{request}\n").as_bytes())
        .unwrap();
    let end = running.end();
    end.shows("failed");
    assert_no_leak(&SecretUrls::new(), [end]);
}

#[test]
fn neither_the_variables_nor_the_file_are_printed() {
    let urls = SecretUrls::new();
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("url");
    let mut ends = Vec::new();
    for url in urls.all().into_iter().rev().take(12) {
        std::fs::write(&file, &url).unwrap();
        let run = || tenure(&["run", "-v", "k", "--", "true"]);
        ends.push(run().env("TENURE_URL", &url).finish());
        ends.push(run().env("TENURE_URL_FILE", &file).finish());
        ends.push(run().env("TENURE_URL_FILE", &url).exits(64));
    }
    assert_no_leak(&urls, ends);
}

#[test]
fn a_fragment_gets_one_warning_and_keeps_its_meaning() {
    let urls = SecretUrls::new();
    for form in &FORMS {
        let url = urls.of(form).into_iter().find(|url| url.ends_with(&format!("#{SECRET}"))).unwrap();
        for line in [SUBCOMMANDS[0], "who --engine URL"] {
            let end = command(line, &url).finish();
            assert_eq!(end.err.matches("write %23").count(), 1, "{end:?}");
        }
    }
    let setup = Setup::new();
    let holder = setup.run_on(&format!("{}&prefix=a#b", setup.url()), &["k", "--", "sleep", "600"]);
    setup.until_held("ak", true);
    holder.until_stderr_has("fragment");
}
