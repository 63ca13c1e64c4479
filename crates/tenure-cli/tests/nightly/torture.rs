//! `tenure torture`: sound runs pass, and violations are found.

mod lost_data;
pub(crate) mod operations;

use std::path::Path;
use std::process::Command;

use rustix::process::Signal;
use serde_json::Value;
use tenure_lab::broken::Broken;
use tenure_lab::server::{MariadbServer, PostgresServer};

use crate::support::{Launch, Setup, init, tenure, until};
use crate::tortured::{duration, sound_report};

/// Runs all kinds of locks and faults on dedicated servers. The field names are stable, because programs read them.
#[test]
fn golden_json_of_a_run_without_violations() {
    let words = ["torture", "--local", "redis", "--for", "4s", "--kind", "mixed", "--seed", "1", "--json"];
    let end = tenure(&words).exits(0);
    let json = end.json();
    let names: Vec<&str> = json.as_object().unwrap().keys().map(String::as_str).collect();
    let expected = "abandoned again engine failed faults hand_over jobs kind longest_wait_after_us overlaps skipped \
        sound told told_half_before_us told_least_before_us turns v violation wait writes_accepted writes_refused";
    assert_eq!(names.join(" "), expected);
    assert_eq!((&json["v"], &json["engine"], &json["sound"]), (&1.into(), &"redis".into(), &true.into()));
    assert!(json["turns"].as_u64().unwrap() > 50, "{json}");
    let made = json["faults"].as_object().unwrap().values().filter_map(Value::as_u64).sum::<u64>();
    assert!(made > 3, "{json}");
}

/// The file is an excerpt of what `tenure torture --save` of commit bd52f63 wrote: two turns of each key, and all
/// faults.
#[test]
fn a_history_of_a_released_version_is_judged() {
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/nightly/torture/released-history.jsonl");
    let json = tenure(&["judge", file, "--json"]).exits(0).json();
    assert_eq!((&json["sound"], &json["turns"]), (&true.into(), &8.into()), "{json}");
}

#[test]
fn the_text_of_a_history_cannot_control_the_terminal() {
    let history =
        include_str!("torture/released-history.jsonl").replacen(r#""engine":""#, r#""engine":"\u001b[2J"#, 1);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, history).unwrap();
    tenure(&["judge"]).arg(file.path()).exits(0).shows("\\u{1b}[2J");
}

macro_rules! holds {
    ($($name:ident: $store:literal;)*) => {
        /// Runs every kind of lock and fault on each store, for the duration in `TENURE_TORTURE_FOR`.
        mod holds_on {
            $(#[test] fn $name() { super::assert_guarantees_hold($store); })*
        }
    };
}

// These runs lose no acknowledged write, so they must hold even without the restart wait, which could hide a fault.
holds! {
    redlock: "redlock";
    redis_sentinel: "sentinel?restart_wait=0";
    redis_sentinel_with_the_restart_wait: "sentinel";
    cluster: "cluster?restart_wait=0";
    cluster_with_the_restart_wait: "cluster";
    etcd: "etcd";
    etcd3: "etcd3";
    zookeeper: "zookeeper";
    zookeeper3: "zookeeper3";
    postgres: "postgres";
    mysql_mariadb: "mariadb";
    redis_replica: "redis-replica?restart_wait=0";
    postgres_replica: "postgres-replica";
    mysql_mariadb_replica: "mariadb-replica";
}

fn assert_guarantees_hold(store: &str) {
    let words = ["torture", "--local", store, "--for", &duration(), "--workers", "6", "--kind", "mixed"];
    sound_report(&mut tenure(&words));
}

/// The run removes its rows from the user's database, even if it is interrupted.
#[test]
fn a_run_removes_its_rows_from_databases() {
    let postgres = PostgresServer::start(Default::default()).unwrap();
    let mariadb = MariadbServer::start(Default::default()).unwrap();
    let rows_in = |url: &str| {
        if url.starts_with("mysql:") {
            mariadb.value("select count(*) from tenure_keys")
        } else {
            postgres.value("select count(*) from tenure.keys")
        }
    };
    for (url, span, code) in [(postgres.url(), "1s", 0), (mariadb.url(), "60s", 130)] {
        init(&url);
        let run = tenure(&["torture", &url, "--for", span, "--workers", "2", "--keys", "2"]).launch();
        until("the workers are running", || rows_in(&url).as_deref() == Some("2"));
        if code == 130 {
            run.signal(Signal::INT);
        }
        let end = run.end();
        assert_eq!((end.code(), rows_in(&url).as_deref()), (code, Some("0")), "{end:?}");
    }
}

/// SQLite has no server and no connection, so faults hit only the workers.
#[test]
fn the_guarantees_hold_on_a_file_with_killed_and_paused_workers() {
    let words =
        ["--local", "sqlite", "--for", "6s", "--workers", "6", "--faults", "pause,kill,clock", "--json"];
    let end = tenure(&[&["torture", "--seed", "2"], &words[..]].concat()).exits(0);
    assert!(end.json()["writes_accepted"].as_u64().unwrap() > 100, "{}", end.out);
}

/// No lock can stop a process that resumes after its TTL. Only the resource that it writes to can.
#[test]
fn without_a_fence_a_paused_holder_overwrites_newer_writes() {
    let setup = Setup::new();
    let file = setup.file("history");
    let run = |seed: u32| {
        let mut torture =
            tenure(&["torture", &setup.bare_url(), "--for", "5s", "--workers", "4", "--keys", "1"]);
        torture.args(["--faults", "pause", "--without-fence", "--json", "--save"]).arg(&file);
        torture.args(["--seed", &seed.to_string()]).finish()
    };
    // A pause is likely to hit the holder, but not certain to.
    let end = (0..5).map(run).find(|end| end.code() != 0).expect("a lost write is found");
    assert_eq!((end.code(), &end.json()["violation"]["invariant"]), (1, &"no_stale_write".into()), "{end:?}");
    let page = setup.file("page.html");
    let again = tenure(&["judge", file.to_str().unwrap(), "--report", page.to_str().unwrap()]).exits(1);
    again.shows("VIOLATION: no_stale_write does not hold");
    assert_shown(&page, "A guarantee was violated.", "no_stale_write does not hold");
    // The token counter is not removed.
    assert_eq!(setup.stored_keys(), [""; 0]);
}

/// The page is self-contained: the browser fetches nothing, and the page's script counts what it drew.
fn assert_shown(page: &Path, verdict: &str, text: &str) {
    let source = std::fs::read_to_string(page).unwrap();
    assert!(
        !source.contains("http://") && !source.contains("https://") && !source.contains("{{"),
        "it needs others"
    );
    let mut chromium = Command::new("chromium");
    chromium.args(["--headless", "--no-sandbox", "--disable-gpu", "--dump-dom"]);
    chromium.arg(format!("--user-data-dir={}", page.with_extension("profile").display()));
    let end = chromium.arg(format!("file://{}", page.display())).exits(0);
    end.shows(&format!("<p class=\"verdict bad\">{verdict}</p>")).shows(text);
    let drawn = end.out.split_once("data-drawn=\"").and_then(|(_, rest)| rest.split_once('"'));
    assert!(drawn.is_some_and(|(count, _)| count.parse::<u32>().is_ok_and(|count| count > 10)), "{drawn:?}");
}

/// Each deliberate bug, with a seed that finds it quickly in the simulation and one that finds it on Redis.
pub(crate) const MISTAKES: [(&str, u32, u32); 21] = [
    ("release_without_owner_check", 0, 0),
    ("renewal_recreates", 1, 10),
    ("no_undo_after_timeout", 30, 34),
    ("token_minted_before_the_grant", 5, 0),
    ("permits_without_weight", 1, 1),
    ("everyone_woken", 0, 0),
    ("validity_after_reply", 33, 7),
    ("counter_restarts", 0, 0),
    ("owner_reused_after_undo", 1, 1),
    ("claim_resent_after_release", 0, 0),
    ("waiter_not_woken", 0, 0),
    ("head_is_skipped", 3, 8),
    ("push_counted_twice", 0, 0),
    ("readers_pass_writer", 16, 2),
    ("one_reader_frees_all", 0, 10),
    ("downgrade_with_gap", 0, 0),
    ("permits_without_term", 17, 17),
    ("permit_wakes_everyone", 1, 1),
    ("no_allowance", 43, 12),
    ("renewal_always_kept", 11, 12),
    ("pushed_grant_without_short_term", 0, 0),
];

pub(crate) fn assert_breaks_its_invariant(report: &Value) {
    let bug = Broken::by_name(report["broken"].as_str().unwrap()).unwrap();
    let violated = report["violation"]["invariant"].as_str().unwrap();
    println!("{bug:?} broke {violated}: {}", report["again"]);
    assert!(bug.invariants().contains(&violated), "{report}");
}

#[test]
fn every_mistake_is_found_in_memory() {
    for (name, seed, _) in MISTAKES {
        let end =
            tenure(&["torture", "memory:", "--json", "--broken", name, "--seed", &seed.to_string()]).finish();
        let json = end.json();
        assert_eq!(
            (end.code(), &json["kind"], &json["broken"]),
            (1, &"torture-simulated".into(), &name.into()),
            "{json}"
        );
        assert_breaks_its_invariant(&json);
    }
    tenure(&["torture", "memory:", "--for", "2s"]).exits(0).shows("All guarantees held");
}

#[test]
fn a_run_that_cannot_start_reports_why() {
    let table: [(&[&str], i32, &str); 11] = [
        (&["torture", "memory:", "--save", "history"], 64, "is simulated"),
        (&["torture", "--local", "sqlite", "--broken", "no_allowance"], 64, "memory: and redis://"),
        (&["torture", "memory:", "--broken", "everything"], 64, "possible values"),
        (&["torture", "redis://:secret@127.0.0.1:1"], 69, "127.0.0.1:1"),
        (&["torture", "--for", "0s"], 64, "greater than zero"),
        (
            &["torture", "--local", "redlock", "--kind", "permits"],
            64,
            "redlock: the engine does not support --kind permits",
        ),
        (&["torture", "--local", "redlock?restart_wait=0"], 64, "--local redlock takes no parameter"),
        (&["torture", "--local", "redis?ttl=5s"], 64, "only the parameter restart_wait"),
        (&["torture", "--local", "redis?restart_wait=5"], 64, "no unit after 5"),
        (&["torture", "--local", "redis", "--faults", "wipe", "--kind", "once"], 64, "another --kind"),
        (&["judge", "/does/not/exist"], 69, "/does/not/exist"),
    ];
    for (words, code, why) in table {
        tenure(words).exits(code).says(why).omits("secret");
    }
}

/// A long run outlasts an upgrade of the program.
#[test]
fn workers_can_start_after_the_executable_is_deleted() {
    let folder = tempfile::TempDir::new().unwrap();
    let program = folder.path().join("tenure");
    Command::new("install").arg(env!("CARGO_BIN_EXE_tenure")).arg(&program).exits(0);
    let words = ["torture", "--local", "sqlite", "--for", "6s", "--workers", "6", "--faults", "kill"];
    let run = Command::new(&program).args(words).env_remove("TENURE_URL").launch();
    std::fs::remove_file(&program).unwrap();
    run.exits(0);
}

/// Workers and servers end with `tenure torture`.
#[test]
fn an_interrupt_leaves_no_process_behind() {
    let run = tenure(&["torture", "--local", "redis", "--for", "60s"]).launch();
    let mine = |parent: &str| {
        let children = std::fs::read_to_string(format!("/proc/{parent}/task/{parent}/children"));
        children.unwrap_or_default().split_whitespace().map(str::to_owned).collect::<Vec<_>>()
    };
    let parent = run.pid();
    // A server, eight workers, and a watchdog for each.
    until("all have begun", || mine(&parent).len() >= 18);
    let children = mine(&parent);
    run.end_by(Signal::INT).exits(130);
    until("all are gone", || children.iter().all(|child| !Path::new("/proc").join(child).exists()));
}
