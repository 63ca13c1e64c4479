//! The slow tests of the Python package, and the released packages with this command.

use tenure_testkit::patience::HANG;
use tenure_testkit::server::launcher;

use crate::support::{Bench, Launch, shell};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Runs a script in an empty folder. `$0` is the command, `$1` the repository, and the other arguments are URLs.
fn passes(bench: &Bench, script: &str, urls: &[String]) {
    let mut shell = shell(&format!("set -e; root=$1; shift; export TENURE_COMMAND=$0\n{script}"));
    shell.arg(ROOT).args(urls).env("PYTHONDONTWRITEBYTECODE", "1").current_dir(bench.file(""));
    shell.env("TENURE_LAUNCHER", launcher::program());
    shell.launch().end_within(HANG * 10).exits(0).omits("Ran 0 tests");
}

/// The package of 0.1.0 speaks protocol 1. Its tests also show that programs written for it work with this package.
#[test]
fn the_released_package_works_with_this_command_and_its_tests_pass_with_this_package() {
    let script = r#"
released=$("$root/scripts/released.sh" source bd52f63)/python
for url in "$@"; do
    for package in "$released/src" "$root/python/src"; do
        PYTHONPATH=$package TENURE_URL=$url /usr/bin/python3 -W error -m unittest discover -s "$released/tests"
    done
done"#;
    let bench = Bench::new();
    passes(&bench, script, &[bench.url(), bench.with_test_prefix(&bench.stores().postgres.url())]);
}

#[test]
fn the_released_tests_of_ec28f570_pass_with_this_package() {
    let script = r#"
export TENURE=$0
TENURE_URL=$1 "$root/released/python.sh" ec28f570
for module in test_locks.py test_primitives.py; do
    TENURE_URL=$2 "$root/released/python.sh" ec28f570 $module
done"#;
    let bench = Bench::new();
    passes(&bench, script, &[bench.url(), bench.with_test_prefix(&bench.stores().postgres.url())]);
}

/// This package speaks protocol 2.
#[test]
fn the_released_package_of_ec28f570_works_with_this_command() {
    let script = r#"
released=$("$root/scripts/released.sh" source ec28f570)/python
PYTHONPATH=$released/src TENURE_URL=$1 /usr/bin/python3 -W error -m unittest discover -s "$released/tests""#;
    let bench = Bench::new();
    passes(&bench, script, &[bench.url()]);
}

#[test]
fn its_primitives_work_on_the_other_stores() {
    let script = r#"
for url in "$@"; do
    PYTHONPATH=$root/python/src TENURE_URL=$url \
        /usr/bin/python3 -W error -m unittest discover -s "$root/python/tests" -p test_primitives.py
done"#;
    let bench = Bench::new();
    let stores = bench.stores();
    let urls = [
        bench.sqlite(),
        bench.with_test_prefix(&stores.cluster.url()),
        bench.with_test_prefix(&stores.mariadb.url()),
        bench.with_test_prefix(&format!("etcd://{}", stores.etcd.address())),
        format!("zk://{}/python?timeout=60s", stores.zookeeper.address()),
    ];
    passes(&bench, script, &urls);
}

#[test]
fn it_works_with_gevent_uvloop_and_pytest_and_under_load() {
    let script = r#"
/usr/bin/python3 -m venv venv
venv/bin/pip install --quiet fastapi gevent uvloop pytest
PYTHONPATH=$root/python/src:$root/python/tests TENURE_URL=$1 \
    venv/bin/python -W error -m unittest discover -s "$root/python/tests/slow""#;
    let bench = Bench::new();
    passes(&bench, script, &[bench.url()]);
}

/// Importing an extension module can enable the GIL, unless `PYTHON_GIL` is 0. The tests' own programs inherit that
/// variable.
#[test]
fn its_tests_pass_on_free_threaded_python() {
    let script = r#"
python=$("$root/scripts/download.sh" python printenv TENURE_FREE_THREADED_PYTHON)
export PYTHON_GIL=0 PYTHONPATH=$root/python/src TENURE_URL=$1
"$python" -c 'import sys, tenure; assert not sys._is_gil_enabled(), "the GIL is enabled"'
"$python" -W error -m unittest discover -s "$root/python/tests""#;
    let bench = Bench::new();
    passes(&bench, script, &[bench.url()]);
}
