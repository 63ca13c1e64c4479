//! The command's own documentation: engines, help, completions, manual pages.

use std::process::Command;
use std::time::Duration;

use serde_json::json;
use tenure::ErrorKind;

use crate::support::{Launch, Setup, Stores, tenure};

#[test]
fn engines_are_listed_with_their_guarantees() {
    let end = tenure(&["engines", "--json"]).exits(0);
    end.is_silent();
    let rows = end.rows();
    let find = |name: &str| rows.iter().find(|row| row["name"] == name).unwrap();
    let memory = json!({ "v": 1, "name": "memory", "urls": ["memory:"],
        "modes": ["exclusive", "shared", "permits"], "converts": true, "fifo": true, "wakes": "push", "notes": true,
        "token": "the store's clock does not step back; the store lasts only as long as the process", "exclusion": "",
        "shortest_term_ms": 100, "longest_term_ms": 2_592_000_000_u64, "longest_queue": 4096 });
    assert_eq!(find("memory"), &memory);
    assert!(find("redis")["exclusion"].as_str().unwrap().contains("failover"));
    let table = tenure(&["engines"]).finish().out;
    assert!(table.starts_with("NAME "), "{table}");
    let modes = |name: &str| table.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim_start();
    assert!(modes("redis ").starts_with("exclusive, shared, permits "), "{table}");
    assert!(modes("NAME ").ends_with(" RATES"), "{table}");
    assert!(modes("redis ").ends_with(" yes") && modes("redlock ").ends_with(" no"), "{table}");
    assert!(modes("postgres-session ").starts_with("exclusive  "), "{table}");
    assert!(
        table.contains("can fail in these cases:\n  - a restart or a failover that loses the last writes"),
        "{table}"
    );
    assert!(table.lines().all(|line| line.chars().count() <= 100 && line.trim_end() == line), "{table}");
    for row in &rows {
        assert!(table.contains(&format!("\n\n{}\n", row["name"].as_str().unwrap())), "{table}");
    }
}

#[test]
fn the_table_says_which_engines_have_rate_limits() {
    let setup = Setup::new();
    let table = tenure(&["engines"]).exits(0).out;
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let Stores { postgres, mariadb, etcd, zookeeper, cluster } = setup.stores();
    let servers = [
        setup.bare_url(),
        setup.redlock().url(),
        cluster.url(),
        postgres.url(),
        format!("{}?hold=session", postgres.url()),
        mariadb.url(),
        format!("etcd://{}", etcd.address()),
        format!("zk://{}/locks", zookeeper.address()),
    ];
    let servers = servers.iter().map(|url| setup.with_test_prefix(url));
    for url in servers.chain(["memory:".to_owned(), setup.sqlite()]) {
        let client = runtime.block_on(tenure::connect(&url)).unwrap();
        let limit = client.rate_limit("k", 1, Duration::from_secs(1));
        let expected = match runtime.block_on(limit.try_take(1)) {
            Ok(_) => " yes",
            Err(error) if error.kind() == ErrorKind::Unsupported => " no",
            Err(error) => panic!("{error}"),
        };
        let name = format!("{} ", client.guarantees().engine);
        let row = table.lines().find(|row| row.starts_with(&name)).unwrap();
        assert!(row.ends_with(expected), "{row}");
    }
}

#[test]
fn the_help_of_cron_promises_no_default_store() {
    for option in ["-h", "--help"] {
        let help = tenure(&["cron", option]).exits(0).out;
        let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(help.contains("[default: TENURE_URL or TENURE_URL_FILE]"), "{help}");
    }
}

/// The subcommands that have examples.
const SUBCOMMANDS: &str =
    "run cron elect observe hold who jobs release init prune fence engines completions torture judge doctor";

#[test]
fn every_help_begins_with_a_summary_and_has_examples() {
    let help = tenure(&["--help"]).exits(0);
    assert!(help.out.starts_with("Tenure runs commands under distributed locks"), "{}", help.out);
    for name in SUBCOMMANDS.split(' ') {
        help.shows(&format!("\n  {name} "));
        for option in ["-h", "--help"] {
            let text = tenure(&[name, option]).exits(0).out;
            let examples = text.find(&format!("\n\nExamples:\n  tenure {name}"));
            assert!(examples.is_some() && examples < text.find("\nUsage: "), "{text}");
        }
    }
}

/// Clap wraps a line that is too long, which would tear an example or a table row apart.
#[test]
fn every_help_fits_into_80_columns() {
    let subcommands = SUBCOMMANDS.split(' ').chain(["bench", "man"]).map(|name| vec![name, "--help"]);
    for words in subcommands.chain([vec!["--help"], vec!["run", "-h"]]) {
        let text = tenure(&words).env("COLUMNS", "200").exits(0).out;
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
        let section = |heading| {
            text.split(heading).nth(1).unwrap_or_default().lines().take_while(|line| !line.is_empty())
        };
        assert!(
            section("Examples:\n").all(|line| line.contains("tenure ") || line.contains("export ")),
            "{text}"
        );
        let is_row = |line: &str| {
            line.get(8..9) == Some(" ") && line.starts_with("  ") && !line[2..3].contains(char::is_alphabetic)
        };
        assert!(section("Exit statuses:\n").all(|line| is_row(line) || line.ends_with(':')), "{text}");
    }
}

#[test]
fn the_short_help_of_run_fits_on_one_screen() {
    let short = tenure(&["run", "k", "-h"]).exits(0).out;
    assert!(short.lines().count() < 24, "{short}");
    let long = tenure(&["run", "--help", "--", "ls", "-h"]).exits(0);
    long.shows("--hold-at-least");
    for row in short.lines().filter_map(|line| line.strip_prefix("  --")) {
        long.shows(&format!(" --{}\n", row.split("  ").next().unwrap()));
    }
}

#[test]
fn completions_work_in_bash() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let end = tenure(&["completions", shell]).exits(0);
        for option in ["starts-with", "once-per", "retry-failed", "permits", "and", "observe"] {
            end.shows(option);
        }
    }
    let setup = Setup::new();
    setup.write("tenure.bash", tenure(&["completions", "bash"]).finish().out);
    let script = "source tenure.bash; COMP_WORDS=(tenure rel); COMP_CWORD=1; _tenure tenure rel tenure; echo \"$COMPREPLY\"";
    let end = Command::new("bash").args(["--norc", "-c", script]).current_dir(setup.file(".")).finish();
    end.prints("release\n");
    tenure(&["completions", "tcl"]).exits(64);
}

#[test]
fn manual_pages_list_the_options() {
    let setup = Setup::new();
    tenure(&["man"]).finish().shows(".TH tenure 1");
    let folder = setup.file(".");
    tenure(&["man", "--dir", folder.to_str().unwrap()]).exits(0);
    for (name, option) in [
        ("hold", "renewals"),
        ("hold", "permits"),
        ("who", "physical"),
        ("release", "force"),
        ("run", "no\\-wait"),
        ("run", "once\\-per"),
        ("elect", "value"),
        ("observe", "KEY"),
        ("man", "dir"),
    ] {
        let page = std::fs::read_to_string(setup.file(&format!("tenure-{name}.1"))).unwrap();
        assert!(page.contains(option), "{page}");
    }
    tenure(&["man", "--dir", "/nowhere"]).exits(69);
}

/// No command of the runbook is a usage error.
#[test]
fn the_runbooks_commands_are_valid() {
    let setup = Setup::new();
    let engine = setup.sqlite();
    let page = include_str!("../../../../docs/operations/runbook.md");
    let lines: Vec<_> = page.lines().filter_map(|line| line.trim_start().strip_prefix("tenure ")).collect();
    assert!(lines.len() >= 3, "{lines:?}");
    setup.write("crontab", "CRON_TZ=UTC\n# tenure: shop/backup\n@daily true\n");
    for line in lines {
        let line = line.replace("/app/crontab", &setup.file("crontab").to_string_lossy());
        let words: Vec<_> = line.split_whitespace().collect();
        let end = tenure(&words).env("TENURE_URL", &engine).finish();
        assert_ne!(end.code(), 64, "{line}: {end:?}");
    }
}
