//! The Python package and protocol 2 of `tenure hold --many`, by the tests in `python/tests`.

use std::path::Path;
use std::process::Command;

use tenure_testkit::examples;

use crate::support::Setup;

/// Runs the test modules whose file names match `pattern`.
fn run_tests(url: &str, pattern: &str) {
    let package = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../python");
    let mut tests = Command::new("python3");
    tests.args(["-W", "error", "-m", "unittest", "discover", "-s", "tests", "-p", pattern]);
    tests.current_dir(&package).env("PYTHONPATH", "src").env("PYTHONDONTWRITEBYTECODE", "1");
    tests.env("TENURE_COMMAND", env!("CARGO_BIN_EXE_tenure")).env("TENURE_URL", url);
    tests.env("TENURE_LAUNCHER", examples::launcher());
    let output = tests.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    let has_passed = output.status.success() && stderr.contains("\nOK") && !stderr.contains("Ran 0 tests");
    assert!(has_passed, "{url}: {stderr}");
}

#[test]
fn the_tests_of_the_package_pass() {
    let setup = Setup::new();
    run_tests(&setup.url(), "test_*.py");
}

#[test]
fn its_locks_and_primitives_work_on_postgres() {
    let setup = Setup::new();
    for module in ["test_locks.py", "test_primitives.py"] {
        run_tests(&setup.with_test_prefix(&setup.stores().postgres.url()), module);
    }
}
