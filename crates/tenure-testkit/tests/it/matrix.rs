//! Every case of the conformance suite runs on every engine that supports it.

use std::collections::BTreeSet;
use std::path::Path;

use libtest_mimic::Trial;
use tenure_testkit::guise::Guise;
use tenure_testkit::suite::{self, Contender, When};

use crate::contenders::{self, CONTENDERS, PERMITS};

fn names_in(folder: &str) -> BTreeSet<String> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join(folder);
    let entries = std::fs::read_dir(&folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
    entries.map(|entry| entry.unwrap().path().file_stem().unwrap().to_str().unwrap().to_owned()).collect()
}

#[test]
fn every_case_runs_on_every_engine() {
    let trials = suite::trials(CONTENDERS, true);
    let names: BTreeSet<&str> = trials.iter().map(Trial::name).collect();
    assert_eq!(names.len(), trials.len(), "two tests have one name");
    for contender in CONTENDERS {
        for case in contender.cases() {
            let lack = contender.lacks.iter().find(|(need, _)| case.needs.contains(need));
            let test = lack.map_or_else(|| case.path(), |(need, _)| format!("lacks::{need:?}"));
            let name = format!("{}::{test}", contender.name);
            assert!(names.contains(name.as_str()), "{name} is missing");
        }
    }
}

/// A case that is nightly on one engine is quick on another, unless it is too large for the quick tests.
#[test]
fn every_quick_case_runs_on_an_engine_that_supports_it() {
    let trials = suite::schedule(CONTENDERS, contenders::quick, true);
    let quick = trials.iter().filter(|(when, _)| *when == When::Quick).map(|(_, trial)| trial.name());
    let quick: BTreeSet<String> =
        quick.filter_map(|name| Some(name.split_once("::")?.1.to_owned())).collect();
    for case in suite::all().iter().filter(|case| !case.is_large()) {
        assert!(quick.contains(&case.path()), "{}", case.path());
    }
}

#[test]
fn every_engine_of_the_library_is_a_contender() {
    let mut engines = names_in("../tenure/src/engine");
    // The quick tests do not build S3, so it runs the suite in a target of its own.
    assert!(engines.remove("s3") && names_in("tests/s3").contains("suite"));
    for engine in engines {
        let mut forms =
            CONTENDERS.iter().filter(|contender| contender.name.split('-').next() == Some(&engine));
        // Every engine treats a writer and a leader like a mutex, but permits take another path.
        let all = forms.any(|contender| contender.skips.is_empty() && meets(contender, PERMITS));
        assert!(all, "nowhere does {engine} meet all cases, with permits, too");
    }
    assert!(CONTENDERS.iter().any(|contender| meets(contender, &Guise::OTHERS)));
}

fn meets(contender: &Contender, guises: &[Guise]) -> bool {
    guises.iter().all(|guise| contender.guises.contains(guise))
}

#[test]
fn every_file_of_the_suite_is_registered() {
    let groups: BTreeSet<String> = suite::all().iter().map(|case| case.group.to_owned()).collect();
    let mut files = names_in("src/suite");
    for no_group in ["mod", "tools"] {
        assert!(files.remove(no_group));
    }
    assert_eq!(groups, files);
}

#[test]
fn every_rule_has_a_case() {
    let names: Vec<&str> = suite::all().iter().map(|case| case.name).collect();
    // The cases for unsupported features cover R11. No engine decides R13 and R17.
    for rule in [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 12, 14, 15, 16, 22, 23, 24, 25, 26] {
        let prefix = format!("r{rule}_");
        assert!(names.iter().any(|name| name.starts_with(&prefix)), "R{rule} has no case");
    }
    assert!(names.iter().any(|name| name.ends_with("_or_rejected")), "R11 has no case");
}

#[test]
fn each_skip_of_a_contender_is_listed_once_with_a_reason() {
    for contender in CONTENDERS {
        for (index, (need, why)) in contender.lacks.iter().enumerate() {
            assert!(!why.is_empty());
            assert!(contender.lacks[..index].iter().all(|(earlier, _)| earlier != need));
        }
    }
}

#[test]
fn a_case_that_cannot_run_is_ignored_with_a_reason_unless_it_is_required() {
    let absent = Contender { missing: || Some("no server is installed".to_owned()), ..CONTENDERS[0] };
    for require_all in [false, true] {
        for trial in suite::trials(&[absent], require_all) {
            assert_eq!(trial.has_ignored_flag(), !require_all, "{}", trial.name());
            assert!(trial.kind().contains("no server is installed"), "{}", trial.kind());
        }
    }
}

/// The nightly run lists the tests before it downloads their servers.
#[test]
fn a_case_that_cannot_run_is_still_marked_as_alone() {
    let marked_alone = |missing| {
        let contenders: Vec<_> = CONTENDERS.iter().map(|other| Contender { missing, ..*other }).collect();
        let marked =
            suite::trials(&contenders, true).into_iter().filter(|trial| trial.kind().ends_with("alone"));
        marked.map(|trial| trial.name().to_owned()).collect::<Vec<_>>()
    };
    let with_servers = marked_alone(|| None);
    assert!(!with_servers.is_empty());
    assert_eq!(marked_alone(|| Some("no server is installed".to_owned())), with_servers);
}

#[test]
fn the_documented_permissions_are_the_tested_ones() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/engines/redis.md");
    let page = std::fs::read_to_string(page).unwrap();
    let (_, rights) = page.split_once(" on >password ").unwrap();
    let (rights, _) = rights.split_once("```").unwrap();
    let documented: BTreeSet<&str> = rights.split_whitespace().filter(|word| word.starts_with('+')).collect();
    let tried: BTreeSet<&str> = suite::access::DOCUMENTED.split_whitespace().collect();
    assert_eq!(documented, tried);
}

/// Every engine has a page, as a test of the command checks. Those in the cloud have dedicated targets for the suite.
#[test]
fn the_suite_runs_on_every_engine() {
    for page in Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/engines").read_dir().unwrap() {
        let page = page.unwrap().path();
        let engine = page.file_stem().unwrap().to_str().unwrap();
        let has_contender = CONTENDERS.iter().any(|contender| contender.name == engine);
        assert!(has_contender || ["kubernetes", "s3"].contains(&engine), "{engine}");
    }
}
