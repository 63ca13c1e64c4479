//! The plans of the checks, and the runner with shell scripts as its test programs.

use std::process::Command;

use tempfile::TempDir;

use super::job::Tests;
use super::pool::Share;
use super::*;

/// Selects etcd 3.6.17 for the rotation.
const ETCD_SEED: u64 = 9;
const PASS: &str = "echo 'test result: ok. 1 passed; 0 failed; 0 ignored'";
/// Does what the test kit does when the test `a` misses a time bound.
const MISS: &str = r#"printf 'a\ttoo slow\n' >>"${TENURE_MISSED_BOUNDS:?}""#;

fn program(target: &str, tests: &[&str]) -> Program {
    Program {
        package: "crate".to_owned(),
        target: target.to_owned(),
        is_quick: target == "it",
        path: Default::default(),
        source: Default::default(),
        folder: Default::default(),
        tests: tests.iter().map(|test| (*test).to_owned()).collect(),
        marked_alone: vec!["etcd::maintenance::marked".to_owned()],
    }
}

fn workspace() -> Workspace {
    let slow = [
        "compatibility::alone::programs",
        "compatibility::mixed_fleet::sqlite",
        "load::alone::real",
        "load::many",
        "network::faults::silence",
        "new_module::mariadb",
        "release::kills",
        "search::wire::cluster",
    ];
    let programs = vec![
        program("it", &["release::forces"]),
        program("nightly", &slow),
        program("new_target", &["anything"]),
        program("suite", &["etcd::claims::small"]),
        program(
            "suite_nightly",
            &["etcd::locks::large", "etcd::maintenance::marked", "mysql::large", "sqlite::large"],
        ),
        program("suite_release", &["mysql-tls::large"]),
    ];
    Workspace { programs, turns: Turns { seed: ETCD_SEED, runs_all: true } }
}

fn plan<'w>(check: &Check, arguments: &[&str], workspace: &'w Workspace) -> Result<Vec<Job<'w>>, String> {
    let mut selection = Selection::parse(check, arguments)?;
    let jobs = selection.plan(check.stages, workspace)?;
    selection.require_matches(check)?;
    Ok(jobs)
}

/// Returns the stage, the job and the name of each selected test.
fn planned(check: &Check, arguments: &[&str]) -> Result<Vec<[String; 3]>, String> {
    let mut tests = Vec::new();
    for job in plan(check, arguments, &workspace())? {
        tests.extend(job.tests().iter().map(|test| [job.stage, &job.name, test].map(str::to_owned)));
    }
    Ok(tests)
}

fn job_names(check: &Check, arguments: &[&str]) -> Vec<String> {
    planned(check, arguments).unwrap().into_iter().map(|[_, job, _]| job).collect()
}

#[test]
fn a_test_runs_once_in_the_stage_that_its_target_or_module_names() {
    let all = [planned(&nightly::CHECK, &[]).unwrap(), planned(&release::CHECK, &[]).unwrap()].concat();
    for (test, expected) in [
        ("release::forces", "quick"),
        ("compatibility::alone::programs", "compatibility"),
        ("compatibility::mixed_fleet::sqlite", "compatibility"),
        ("load::many", "load"),
        ("load::alone::real", "load"),
        ("network::faults::silence", "network"),
        ("new_module::mariadb", "faults"),
        ("anything", "faults"),
        ("release::kills", "programs"),
        ("search::wire::cluster", "search"),
        ("sqlite::large", "suite"),
        ("mysql-tls::large", "variants"),
    ] {
        let stages: Vec<_> = all.iter().filter(|[.., name]| name == test).map(|[stage, ..]| stage).collect();
        assert_eq!(stages, [expected], "{test}");
    }
}

#[test]
fn the_release_check_has_the_versions_that_the_nightly_run_omits() {
    let in_rotation = ["crate suite etcd", "crate suite etcd-3.6.17"];
    assert_eq!(job_names(&nightly::CHECK, &["etcd::claims::small"]), in_rotation);
    assert_eq!(job_names(&release::CHECK, &["etcd::claims::small"]), ["crate suite etcd-3.7.4"]);
}

#[test]
fn the_latest_release_is_built_only_for_a_mixed_fleet() {
    let workspace = workspace();
    for (word, builds) in [("mixed_fleet", 1), ("compatibility::alone", 0)] {
        let jobs = plan(&nightly::CHECK, &[word], &workspace).unwrap();
        let steps = jobs.iter().flat_map(Job::preparations);
        assert_eq!(steps.filter(|step| step.to_string().contains("released.sh")).count(), builds, "{word}");
    }
}

#[test]
fn every_version_gets_its_remaining_tests_in_rotation() {
    let mut jobs = BTreeSet::new();
    for seed in 0..100 {
        let workspace = Workspace { turns: Turns { seed, runs_all: false }, ..workspace() };
        jobs.extend(servers::in_rotation(&workspace).map(|tests| tests.together(2, Share::Half).name));
    }
    let expected = [
        "crate suite etcd-3.6.17",
        "crate suite_nightly etcd-3.6.17",
        "crate suite_nightly etcd-3.7.4",
        "crate suite_nightly mysql-8.0.19",
        "crate suite_nightly mysql-9.6",
    ];
    assert_eq!(Vec::from_iter(jobs), expected);
}

/// Returns how often a test of a program runs in a whole period of seeds.
fn runs_in_a_period(stage: &str, program: impl Fn() -> Program, test: &str) -> usize {
    let runs = |seed: &u64| {
        let workspace = Workspace { programs: vec![program()], turns: Selection::default().turns(*seed) };
        let jobs = plan(&nightly::CHECK, &[stage], &workspace).unwrap();
        jobs.iter().any(|job| job.tests().contains(&test))
    };
    (0..turns::PERIOD).filter(runs).count()
}

#[test]
fn only_the_repetitions_of_a_case_take_turns() {
    let cases = [
        ("etcd-tls::faults::case", 1),
        ("etcd-tls::security::case", 3),
        ("etcd::faults::case", 3),
        ("etcd::one_permit::faults::case", 1),
        ("postgres-session::faults::case", 3),
    ];
    let program = || program("suite_nightly", &cases.map(|(name, _)| name));
    for (name, expected) in cases {
        assert_eq!(runs_in_a_period("suite", program, name), expected, "{name}");
    }
}

#[test]
fn a_quick_test_takes_turns_only_if_its_module_has_no_strict_form() {
    let folder = TempDir::new().unwrap();
    std::fs::create_dir(folder.path().join("nested")).unwrap();
    for (file, text) in
        [("bound.rs", "check_bound("), ("nested.rs", ""), ("nested/inner.rs", "promised("), ("plain.rs", "")]
    {
        std::fs::write(folder.path().join(file), text).unwrap();
    }
    let tests = [("bound::a", 3), ("nested::a", 3), ("plain::a", 1), ("without_a_file::a", 3)];
    let program =
        || Program { source: folder.path().join("main.rs"), ..program("it", &tests.map(|(name, _)| name)) };
    for (name, expected) in tests {
        assert_eq!(runs_in_a_period("quick", program, name), expected, "{name}");
    }
}

#[test]
fn a_test_that_is_selected_by_name_runs_with_every_seed() {
    let selection = Selection::parse(&nightly::CHECK, &["etcd-tls"]).unwrap();
    assert!((0..turns::PERIOD).all(|seed| selection.turns(seed).includes("etcd-tls::faults::case")));
}

#[test]
fn ci_runs_the_quick_tests_and_every_default_lint() {
    let workspace = workspace();
    let names = |stages| -> BTreeSet<String> {
        Selection::default().plan(stages, &workspace).unwrap().into_iter().map(|job| job.name).collect()
    };
    let lints = crate::check::CARGO_LINTS.into_iter().chain(crate::check::OTHER_LINTS);
    let mut expected = names(quick::TESTS.stages);
    expected.extend(lints.map(|lint| format!("xtask check {lint}")));
    assert_eq!(&names(quick::CI.during_build) | &names(quick::CI.stages), expected);
}

#[test]
fn a_stage_and_an_engine_can_be_selected() {
    let all = ["crate suite_nightly mysql", "crate nightly new_module::mariadb"];
    assert_eq!(job_names(&nightly::CHECK, &["mysql"]), all);
    assert_eq!(job_names(&nightly::CHECK, &["mysql", "faults"]), all[1..]);
}

#[test]
fn a_test_runs_alone_if_its_mark_or_its_module_says_so() {
    let workspace = workspace();
    let jobs = plan(&nightly::CHECK, &[], &workspace).unwrap();
    let jobs = jobs.iter().filter(|job| job.share == Share::Alone && job.stage != "rotation");
    let alone: Vec<_> = jobs.map(Job::tests).filter(|tests| !tests.is_empty()).collect();
    assert_eq!(
        alone,
        [["etcd::maintenance::marked"], ["load::alone::real"], ["compatibility::alone::programs"]]
    );
}

#[test]
fn a_job_with_a_kubernetes_api_server_takes_most_of_the_machine() {
    let programs = vec![
        program("cloud", &["torture::kubernetes", "torture::s3"]),
        program("kubernetes", &["errors::denied"]),
        program("s3", &["errors::missing"]),
        program("suite_kubernetes", &["kubernetes::large", "kubernetes::small"]),
        program("suite_s3", &["s3::large", "s3::small"]),
    ];
    let workspace = Workspace { programs, ..workspace() };
    let jobs = plan(&nightly::CHECK, &["suite", "faults"], &workspace).unwrap();
    let large: Vec<_> =
        jobs.iter().filter(|job| job.share == Share::ThreeQuarters).map(|job| &job.name).collect();
    assert_eq!(large, ["crate suite_kubernetes kubernetes", "crate cloud", "crate kubernetes"]);
}

#[test]
fn the_short_tests_of_the_sale_share_their_servers() {
    let tests = ["dashboard::long", "edges::short", "hours::short"];
    let programs = vec![Program { package: "tenure-seckill".to_owned(), ..program("nightly", &tests) }];
    let workspace = Workspace { programs, ..workspace() };
    let jobs = plan(&nightly::CHECK, &["faults"], &workspace).unwrap();
    assert_eq!(Vec::from_iter(jobs.iter().map(Job::tests)), [&tests[1..], &tests[..1]]);
}

#[test]
fn the_workflow_has_a_job_for_every_stage() {
    let workflow = include_str!("../../../.github/workflows/ci.yml");
    for check in [nightly::CHECK, release::CHECK] {
        let stages: Vec<_> = check.stages.iter().map(|stage| stage.name).collect();
        assert!(workflow.contains(&format!("stage: [{}]", stages.join(", "))), "{stages:?}");
    }
}

#[test]
fn an_argument_that_selects_nothing_is_rejected() {
    for argument in ["mysqll", "--status", ""] {
        let error = planned(&nightly::CHECK, &["etcd", argument]).unwrap_err();
        assert!(error.contains(&format!("{argument:?}")), "{error}");
    }
}

/// A program with the single test `a`, which records each of its runs.
struct Scripted {
    program: Program,
    root: std::path::PathBuf,
    folder: TempDir,
}

impl Scripted {
    fn new(script: &str) -> Scripted {
        let folder = TempDir::new().unwrap();
        let path = folder.path().join("program");
        let source = folder.path().join("source");
        std::fs::write(&source, format!("#!/bin/sh\necho $TENURE_FIGURES >>runs\n{script}\n")).unwrap();
        // A file that this process wrote could still be open in another test's child, and would then be busy.
        assert!(Command::new("install").arg(source).arg(&path).status().unwrap().success());
        let program = Program { path, folder: folder.path().to_owned(), ..program("it", &["a"]) };
        Scripted { program, root: crate::root(), folder }
    }

    /// Runs the program in a full check. Dropping the result interrupts the check.
    fn run(&self, inputs: u64) -> (Run<'_>, Report) {
        self.run_at(Depth::Full, Some(inputs))
    }

    fn run_at(&self, depth: Depth, inputs: Option<u64>) -> (Run<'_>, Report) {
        let journal = Journal::open(&self.folder.path().join("journal"), inputs, 7).unwrap();
        let run = Run::new(&self.root, depth, journal);
        let mut report = Report::start();
        let mut job = Tests::all_of(&self.program).together(2, Share::Half);
        job.stage = "quick";
        run.run_all(&[job], &mut report).unwrap();
        (run, report)
    }

    fn strict_runs(&self) -> usize {
        std::fs::read_to_string(self.folder.path().join("runs")).unwrap().matches("1\n").count()
    }
}

fn finish((run, report): (Run<'_>, Report)) -> Result<(), String> {
    run.finish().unwrap();
    report.conclude()
}

#[test]
fn the_quick_tests_offer_no_repetition() {
    let test = Scripted::new(&format!("if mkdir first; then {MISS}; fi; {PASS}"));
    assert!(finish(test.run_at(Depth::Quick, None)).unwrap_err().contains("TENURE_MISSED_BOUNDS"));
}

#[test]
fn a_skipped_test_fails_the_check() {
    let test = Scripted::new(&PASS.replace("0 ignored", "1 ignored"));
    let error = finish(test.run_at(Depth::Quick, None)).unwrap_err();
    assert!(error.ends_with("Tests: 1 passed, 0 failed, 1 skipped, 0 omitted"), "{error}");
}

#[test]
fn a_test_that_misses_only_a_time_bound_is_repeated_and_reported() {
    let test = Scripted::new(&format!("if mkdir first; then {MISS}; fi; {PASS}"));
    let (run, report) = test.run(1);
    assert_eq!(report.repetitions, ["crate it a: too slow"]);
    assert_eq!((finish((run, report)), test.strict_runs()), (Ok(()), 2));
}

#[test]
fn a_second_miss_fails_the_check() {
    let test = Scripted::new(&format!("{MISS}; {PASS}"));
    assert!(finish(test.run(1)).is_err());
    assert_eq!(test.strict_runs(), 2);
}

#[test]
fn a_failed_test_is_not_repeated_after_a_miss_or_an_interruption() {
    let test = Scripted::new(&format!("if mkdir first; then {MISS}; exit 101; fi; {PASS}"));
    drop(test.run(1));
    assert!(finish(test.run(1)).unwrap_err().contains("exit status: 101"));
    assert_eq!(test.strict_runs(), 1);
}

#[test]
fn a_failure_in_an_interrupted_job_is_kept() {
    let test = Scripted::new(PASS);
    let journal = Journal::open(&test.folder.path().join("journal"), Some(1), 7).unwrap();
    std::fs::write(journal.path("quick crate it", "log"), "test a ... FAILED\n").unwrap();
    assert!(finish(test.run(1)).unwrap_err().contains("failed before the interruption"));
}

#[test]
fn a_miss_on_another_thread_fails_the_check() {
    let test = Scripted::new(&format!("{}; {PASS}", MISS.replace("'a", "'worker")));
    assert!(finish(test.run(1)).unwrap_err().contains("too slow"));
}

#[test]
fn a_program_that_does_not_run_its_tests_fails_the_check() {
    assert!(finish(Scripted::new("true").run(1)).unwrap_err().contains("only 0 of 1 tests ran"));
}

#[test]
fn only_an_unfinished_check_with_the_same_inputs_is_continued() {
    let test = Scripted::new(PASS);
    drop(test.run(1));
    assert_eq!(journal::first_seed(&test.folder.path().join("journal"), Some(1)), Ok(7));
    finish(test.run(1)).unwrap();
    assert_eq!(test.strict_runs(), 1);
    drop(test.run(1));
    assert_eq!(test.strict_runs(), 2);
    drop(test.run(2));
    assert_eq!(test.strict_runs(), 3);
}
