//! The plans of both checks, and the runner with shell scripts as its test programs.

use std::process::Command;
use std::time::Duration;

use tempfile::TempDir;

use super::job::Tests;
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
    Workspace { programs, first_seed: ETCD_SEED }
}

/// Returns the stage, the job and the name of each selected test.
fn planned(check: &Check, arguments: &[&str]) -> Result<Vec<[String; 3]>, String> {
    let workspace = workspace();
    let mut tests = Vec::new();
    for (stage, jobs) in Selection::parse(check, arguments)?.plan(check, &workspace)? {
        for job in jobs {
            tests.extend(job.tests().iter().map(|test| [stage.name, &job.name, test].map(str::to_owned)));
        }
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
    assert_eq!(job_names(&nightly::CHECK, &["etcd::claims::small"]), ["crate suite etcd"]);
    assert_eq!(
        job_names(&release::CHECK, &["etcd::claims::small"]),
        ["crate suite etcd-3.6.17", "crate suite etcd-3.7.4"]
    );
}

#[test]
fn the_latest_release_is_built_only_for_a_mixed_fleet() {
    let workspace = workspace();
    for (word, builds) in [("mixed_fleet", 1), ("compatibility::alone", 0)] {
        let selection = Selection::parse(&nightly::CHECK, &[word]).unwrap();
        let stages = selection.plan(&nightly::CHECK, &workspace).unwrap();
        let steps = stages.iter().flat_map(|(_, jobs)| jobs).flat_map(Job::preparations);
        assert_eq!(steps.filter(|step| step.to_string().contains("released.sh")).count(), builds, "{word}");
    }
}

#[test]
fn every_version_gets_its_remaining_tests_in_rotation() {
    assert_eq!(job_names(&nightly::CHECK, &["rotation"]), ["crate suite_nightly etcd-3.6.17"]);
    let mut versions = BTreeSet::new();
    for first_seed in 0..100 {
        let workspace = Workspace { first_seed, ..workspace() };
        versions.extend(servers::in_rotation(&workspace).filter_map(|tests| tests.server));
    }
    assert_eq!(Vec::from_iter(versions), ["etcd-3.6.17", "etcd-3.7.4", "mysql-8.0.19", "mysql-9.6"]);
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
    let stages = Selection::default().plan(&nightly::CHECK, &workspace).unwrap();
    let jobs = stages.iter().flat_map(|(_, jobs)| jobs).filter(|job| job.is_alone);
    let alone: Vec<_> = jobs.map(Job::tests).filter(|tests| !tests.is_empty()).collect();
    assert_eq!(
        alone,
        [["etcd::maintenance::marked"], ["load::alone::real"], ["compatibility::alone::programs"]]
    );
}

#[test]
fn a_job_with_a_kubernetes_api_server_runs_alone() {
    let programs = vec![
        program("cloud", &["torture::kubernetes", "torture::s3"]),
        program("kubernetes", &["errors::denied"]),
        program("s3", &["errors::missing"]),
        program("suite_kubernetes", &["kubernetes::large", "kubernetes::small"]),
        program("suite_s3", &["s3::large", "s3::small"]),
    ];
    let workspace = Workspace { programs, ..workspace() };
    let selection = Selection::parse(&nightly::CHECK, &["suite", "faults"]).unwrap();
    let stages = selection.plan(&nightly::CHECK, &workspace).unwrap();
    let jobs = stages.iter().flat_map(|(_, jobs)| jobs).filter(|job| job.is_alone);
    let alone: Vec<_> = jobs.map(|job| &job.name).collect();
    assert_eq!(alone, ["crate suite_kubernetes kubernetes", "crate cloud", "crate kubernetes"]);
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

    /// Runs a stage. Dropping the result interrupts the check.
    fn run(&self, inputs: u64) -> Run<'_> {
        let journal = Journal::open(&self.folder.path().join("journal"), inputs, 7).unwrap();
        let mut runner = Run::new(&self.root, journal, Duration::ZERO);
        let stage = Stage { name: "quick", summary: "", concurrency: 2, plan: |_| Vec::new() };
        runner.run_stage(&stage, &[Tests::all_of(&self.program).together(2)]).unwrap();
        runner
    }

    fn strict_runs(&self) -> usize {
        std::fs::read_to_string(self.folder.path().join("runs")).unwrap().matches("1\n").count()
    }
}

#[test]
fn a_test_that_misses_only_a_time_bound_is_repeated_and_reported() {
    let test = Scripted::new(&format!("if mkdir first; then {MISS}; fi; {PASS}"));
    let runner = test.run(1);
    assert_eq!(runner.repetitions, ["crate it a: too slow"]);
    assert_eq!((runner.finish(), test.strict_runs()), (Ok(()), 2));
}

#[test]
fn a_second_miss_fails_the_check() {
    let test = Scripted::new(&format!("{MISS}; {PASS}"));
    assert!(test.run(1).finish().is_err());
    assert_eq!(test.strict_runs(), 2);
}

#[test]
fn a_failed_test_is_not_repeated_after_a_miss_or_an_interruption() {
    let test = Scripted::new(&format!("if mkdir first; then {MISS}; exit 101; fi; {PASS}"));
    drop(test.run(1));
    assert!(test.run(1).finish().unwrap_err().contains("exit status: 101"));
    assert_eq!(test.strict_runs(), 1);
}

#[test]
fn a_failure_in_an_interrupted_job_is_kept() {
    let test = Scripted::new(PASS);
    let journal = Journal::open(&test.folder.path().join("journal"), 1, 7).unwrap();
    std::fs::write(journal.path("quick crate it", "log"), "test a ... FAILED\n").unwrap();
    assert!(test.run(1).finish().unwrap_err().contains("failed before the interruption"));
}

#[test]
fn a_miss_on_another_thread_fails_the_check() {
    let test = Scripted::new(&format!("{}; {PASS}", MISS.replace("'a", "'worker")));
    assert!(test.run(1).finish().unwrap_err().contains("too slow"));
}

#[test]
fn a_program_that_does_not_run_its_tests_fails_the_check() {
    assert!(Scripted::new("true").run(1).finish().unwrap_err().contains("only 0 of 1 tests ran"));
}

#[test]
fn only_an_unfinished_check_with_the_same_inputs_is_continued() {
    let test = Scripted::new(PASS);
    drop(test.run(1));
    assert_eq!(journal::first_seed(&test.folder.path().join("journal"), 1), Ok(7));
    test.run(1).finish().unwrap();
    assert_eq!(test.strict_runs(), 1);
    drop(test.run(1));
    assert_eq!(test.strict_runs(), 2);
    drop(test.run(2));
    assert_eq!(test.strict_runs(), 3);
}
