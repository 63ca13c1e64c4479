use std::collections::HashSet;
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

use super::locks::Sharing;
use super::*;
use crate::process::{Step, output};

/// A temporary git repository with one commit. Its parts append their names to the ignored file `target/ran`.
struct Checkout(PathBuf);

impl Checkout {
    fn new(name: &str) -> Checkout {
        let checkout = Checkout(std::env::temp_dir().join(format!("xtask-{}-{name}", std::process::id())));
        std::fs::create_dir_all(checkout.0.join("target")).unwrap();
        checkout.shell("git init --quiet && echo /target >.gitignore");
        checkout.shell(COMMIT);
        checkout
    }

    fn shell(&self, script: &str) {
        let mut shell = Command::new("sh");
        // A git hook that runs the tests points git at the real repository.
        shell.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        output(shell.args(["-c", script]).current_dir(&self.0)).unwrap();
    }

    fn runner(&self) -> Runner<'_> {
        Runner::new(&self.0).unwrap()
    }

    /// Returns the names of the parts that ran since the last call.
    fn ran(&self) -> Vec<String> {
        let path = self.0.join("target/ran");
        let names = std::fs::read_to_string(&path).unwrap_or_default();
        std::fs::write(path, "").unwrap();
        names.lines().map(str::to_owned).collect()
    }
}

impl Drop for Checkout {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

const COMMIT: &str =
    "git add . && git -c user.name=test -c user.email=test@example.com commit -q --allow-empty -m test";

fn part(name: &str, script: &str) -> Part {
    Part::new(
        name,
        Sharing::Default,
        [Step::new("sh", &["-c", &format!("echo {name} >>target/ran; {script}")])],
    )
}

fn record(part: &str, commit: &str, passed: bool, seconds: u64) -> Record {
    let revision = Revision { commit: commit.to_owned(), modified: false, settings: String::new() };
    Record { part: part.to_owned(), revision, passed, seconds }
}

#[test]
fn a_run_continues_with_the_parts_that_have_not_passed_on_this_commit() {
    let checkout = Checkout::new("continues");
    let runner = checkout.runner();
    let parts = [part("a", "test -e target/fixed"), part("b", "true"), part("c", "true")];
    assert_eq!(runner.run_named(&[&parts[0], &parts[1]]), Err("these parts failed: a".to_owned()));
    assert_eq!(checkout.ran(), ["a", "b"]);
    assert!(runner.run_remaining(&parts).is_err());
    assert_eq!(checkout.ran(), ["c", "a"], "a part that failed comes last");

    checkout.shell("touch target/fixed");
    runner.run_remaining(&parts).unwrap();
    runner.run_remaining(&parts).unwrap();
    assert_eq!(checkout.ran(), ["a"]);
    runner.run_named(&[&parts[1]]).unwrap();
    assert_eq!(checkout.ran(), ["b"], "a named part runs even if it has passed");

    checkout.shell(COMMIT);
    runner.run_remaining(&parts).unwrap();
    assert_eq!(checkout.ran(), ["a", "b", "c"]);
}

#[test]
fn a_modified_tree_is_not_its_commit() {
    let checkout = Checkout::new("modified");
    let parts = [part("a", "true")];
    let runs_after = |script: &str| {
        checkout.shell(script);
        checkout.runner().run_remaining(&parts).unwrap();
        !checkout.ran().is_empty()
    };
    assert!(runs_after("echo '#' >>.gitignore"));
    assert!(runs_after("true"), "the changes may be different ones");
    assert!(runs_after("git checkout -q ."), "the commit itself has not been tested");
    assert!(runs_after("touch untracked.rs"), "the commit's result does not cover a new file");
    assert!(!runs_after("rm untracked.rs"));
}

#[test]
fn a_part_during_which_the_tree_changes_counts_for_no_commit() {
    for (name, change) in [("edited", "touch new.rs"), ("committed", COMMIT)] {
        let checkout = Checkout::new(name);
        let runner = checkout.runner();
        runner.run_remaining(&[part("a", change)]).unwrap();
        assert!(runner.journal.read().unwrap()[0].revision.modified, "{name}");
    }
}

#[test]
fn only_the_latest_result_with_the_same_settings_counts() {
    let mut records = vec![record("a", "1", true, 0), record("a", "1", false, 0), record("a", "1", true, 0)];
    records[2].revision.settings = "TENURE_SIM_SEEDS=1".to_owned();
    assert_eq!(journal::result(&records, "a", &records[0].revision), Some(&records[1]));

    let names = ["TENURE_SIM_SEEDS", "TENURE_URL", "TENURE_REQUIRE_ALL", "HOME", "TENURE_ETCD"];
    let variables = names.into_iter().map(|name| (name.to_owned(), "1".to_owned()));
    assert_eq!(journal::settings(variables), "TENURE_ETCD=1 TENURE_SIM_SEEDS=1");
}

#[test]
fn concurrent_runs_divide_the_parts_and_lose_no_result() {
    let checkout = Checkout::new("concurrent");
    // Each of the first two parts ends only once the other has started. Both runs therefore start before any result
    // exists.
    let meet =
        |other: &str| format!("timeout 60 sh -c 'until grep -qx {other} target/ran; do sleep 0.01; done'");
    let mut parts = vec![part("a", &meet("b")), part("b", &meet("a")), part("broken", "false")];
    parts.extend((0..10).map(|number| part(&number.to_string(), "true")));
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                assert_eq!(
                    checkout.runner().run_remaining(&parts),
                    Err("these parts failed: broken".to_owned())
                );
            });
        }
    });
    assert_eq!(checkout.ran().len(), parts.len());
    assert_eq!(checkout.runner().journal.read().unwrap().len(), parts.len());
}

#[test]
fn a_part_waits_for_those_that_it_would_disturb() {
    let checkout = Checkout::new("sharing");
    let locks = &checkout.runner().locks;
    let kinds = [Sharing::Default, Sharing::Cloud, Sharing::Alone];
    for (first, second) in kinds.into_iter().flat_map(|first| kinds.map(|second| (first, second))) {
        let is_compatible = first == second && first != Sharing::Alone;
        let running = locks.enter(first).unwrap();
        let (sender, entered) = mpsc::channel();
        std::thread::scope(|scope| {
            scope.spawn(|| sender.send(locks.enter(second).map(drop).is_ok()));
            let timeout = Duration::from_millis(if is_compatible { 60_000 } else { 50 });
            let has_entered = entered.recv_timeout(timeout) == Ok(true);
            drop(running);
            assert_eq!(has_entered, is_compatible, "{second:?} during {first:?}");
        });
    }
}

#[test]
fn a_damaged_line_costs_no_other_result() {
    let checkout = Checkout::new("damaged");
    let journal = checkout.runner().journal;
    let records = [record("a", "1", true, 5), record("b", "1", false, 7)];
    journal.append(&records[0]).unwrap();
    checkout.shell(r#"printf '{"part":"c\377' >>target/nightly/results.jsonl"#);
    journal.append(&records[1]).unwrap();
    assert_eq!(journal.read().unwrap(), records);
}

#[test]
fn the_table_shows_each_part_with_its_commit_result_and_duration() {
    let parts = ["passed", "failed", "older", "edited", "never"].map(|name| part(name, "true"));
    let mut records = [
        record("passed", "1111111111", true, 65),
        record("passed", "2222222222", false, 1),
        record("failed", "1111111111", false, 901),
        record("older", "2222222222", true, 900),
        record("edited", "1111111111", true, 3),
    ];
    records[4].revision.modified = true;
    let expected = "\
PART    STATE    COMMIT            RESULT    TIME
passed  done     11111111          passed    1:05
failed  pending  11111111          FAILED   15:01  over 15 minutes
older   pending  22222222          passed   15:00
edited  pending  11111111+changes  passed    0:03
never   pending  -                 -            -
1 of 5 parts have passed on 11111111
";
    assert_eq!(table::render(&parts, &records, &records[0].revision), expected);
}

#[test]
fn arguments_are_parts_or_one_filter() {
    let parts = parts::all(&crate::root());
    assert_eq!(Request::parse(&[], &parts), Ok(Request::Remaining));
    assert_eq!(Request::parse(&["--status"], &parts), Ok(Request::Status));
    let names = ["redis-suite", "mixed-fleet"];
    assert_eq!(Request::parse(&names, &parts), Ok(Request::Parts(&names)));
    let documented = ["mariadb", "released", "mixed_fleet", "programs_of"];
    for filter in documented.into_iter().chain(steps::SUITE_ENGINES).chain(steps::CLOUD_ENGINES) {
        assert_eq!(Request::parse(&[filter], &parts), Ok(Request::Filter(filter)));
    }
    for rejected in [&["redis-suite", "redis"][..], &["--stat"], &["--status", "redis-suite"]] {
        assert!(Request::parse(rejected, &parts).is_err(), "{rejected:?}");
    }
    assert_eq!(parts.iter().map(|part| &part.name).collect::<HashSet<_>>().len(), parts.len());
}

/// Whether a step runs a test, by the rules of the test harnesses.
fn selects(step: &Step, target: &str, test: &str) -> bool {
    let line = step.to_string();
    let Some((cargo, harness)) = line.split_once(" -- ") else { return false };
    let mut words = harness.split(' ');
    let mut patterns = Vec::new();
    while let Some(word) = words.next() {
        match word {
            "--skip" if test.contains(words.next().unwrap()) => return false,
            "--skip" => {}
            "--test-threads" => drop(words.next()),
            pattern => patterns.push(pattern),
        }
    }
    let has_target = cargo.split(' ').any(|word| word == target);
    has_target && (patterns.is_empty() || patterns.iter().any(|pattern| test.contains(pattern)))
}

#[test]
fn each_test_runs_in_exactly_one_part() {
    let parts = parts::all(&crate::root());
    for (target, test, expected) in [
        ("nightly", "wire::redis", "redis-faults"),
        ("nightly", "wire::cluster", "cluster-faults"),
        ("nightly", "wire::redlock", "redlock-faults"),
        ("nightly", "wire::postgres", "postgres-faults"),
        ("nightly", "maintenance::etcd", "timed-maintenance"),
        ("nightly", "torture::operations::mysql_mariadb::alone", "timed-operations-sql"),
        ("nightly", "torture::operations::redis_sentinel::alone", "timed-operations-redis"),
        ("nightly", "torture::operations::etcd::alone", "timed-operations-remaining"),
        ("nightly", "torture::mistakes_are_found_on_redis", "broken-engines"),
        ("nightly", "mixed_fleet::commit_ec28f570::redis", "mixed-fleet"),
        ("nightly", "outside::programs_of_ec28f570_keep_working", "released-programs"),
        ("nightly", "outside::a_new_program", "dependent-programs"),
        ("nightly", "sim::a_real_server_is_sound", "timed-simulation"),
        ("nightly", "a_new_module::a_new_test", "remaining-tests"),
        ("suite_nightly", "redis-tls::claims::a_case", "redis-suite"),
        ("suite_nightly", "cas::claims::a_case", "cas-suite"),
        ("suite_nightly", "memory::claims::a_case", "remaining-suite"),
        ("suite_nightly", "a-new-engine::claims::a_case", "remaining-suite"),
        ("it", "cas::sim::sound_runs", "cas-simulation"),
        ("it", "sim::sound_runs", "core-simulation"),
        ("cloud", "released::kubernetes", "cloud-compatibility"),
        ("cloud", "locks::kubernetes::a_test", "kubernetes-command"),
        ("cloud", "a_new_module::a_new_test", "s3-command"),
    ] {
        let running = parts.iter().filter(|part| part.steps.iter().any(|step| selects(step, target, test)));
        assert_eq!(running.map(|part| &part.name).collect::<Vec<_>>(), [expected], "{test}");
    }
}

#[test]
fn workloads_are_repeated_alone_with_their_timing_guarantees() {
    let parts = parts::all(&crate::root());
    for (test, expected) in [
        ("torture::holds_on::mysql_mariadb", ["mysql-faults", "timed-torture-sql"]),
        ("torture::holds_on::etcd3", ["etcd-faults", "timed-torture-remaining"]),
        ("judged::an_etcd_cluster_is_sound_under_faults", ["etcd-faults", "timed-histories"]),
    ] {
        let running =
            parts.iter().filter(|part| part.steps.iter().any(|step| selects(step, "nightly", test)));
        assert_eq!(running.map(|part| &part.name).collect::<Vec<_>>(), expected);
    }
}

/// Otherwise the strict form of a test would never run.
#[test]
fn each_test_file_with_a_timing_guarantee_has_a_test_in_a_timed_part() {
    let root = crate::root();
    let parts = parts::all(&root);
    let steps = parts.iter().flat_map(|part| &part.steps);
    let timed: Vec<&Step> = steps.filter(|step| step.to_string().contains("TENURE_FIGURES=1")).collect();
    let mut grep = Command::new("grep");
    grep.args(["-rlE", "--include=*.rs", r"(promised|figures_count)\(", "crates"]).current_dir(&root);
    let files = output(&mut grep).unwrap();
    let is_enforced = |file: &str| {
        // The suite's cases are in `src`, and are selected by their mark.
        let Some((_, path)) = file.split_once("/tests/") else { return true };
        let (target, module) = path.trim_end_matches(".rs").split_once('/').unwrap();
        let source = std::fs::read_to_string(root.join(file)).unwrap();
        // A step may select a test by its own name, or by a module that the file declares.
        let words = source.split(|character: char| !character.is_alphanumeric() && character != '_');
        let mut tests = words.map(|word| format!("{}::{word}::", module.replace('/', "::")));
        tests.any(|test| timed.iter().any(|step| selects(step, target, &test)))
    };
    assert_eq!(files.lines().filter(|file| !is_enforced(file)).collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn a_filter_that_names_an_engine_runs_all_its_checks() {
    let has_step = |filter: &str, text: &str| {
        filter::steps(&crate::root(), filter).iter().any(|step| step.to_string().contains(text))
    };
    for text in ["TENURE_FIGURES=1", "--test languages -- redis", "bench instructions", "valkey-8.1"] {
        assert!(has_step("redis", text), "{text}");
    }
    assert!(has_step("s3", "--test suite_s3 --test s3") && has_step("s3", "--test cloud -- s3"));
    assert!(
        has_step("released", "--test languages -- released") && has_step("released", "cloud -- released")
    );
    assert!(!has_step("programs_of", "TENURE_FIGURES") && !has_step("programs_of", "TENURE_CLOUD"));
}
