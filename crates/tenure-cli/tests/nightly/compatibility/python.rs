//! The Python package with other stores and interpreters.

use tenure_lab::patience::HANG;
use tenure_lab::server::RedisCluster;
use tenure_testkit::examples;

use crate::support::{Launch, Setup, shell};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Runs a script in an empty folder. `$0` is the command, `$1` the repository, and `arguments` follow.
pub(crate) fn passes(setup: &Setup, script: &str, arguments: &[String]) {
    let mut shell = shell(&format!("set -e; root=$1; shift; export TENURE_COMMAND=$0\n{script}"));
    shell.arg(ROOT).args(arguments).env("PYTHONDONTWRITEBYTECODE", "1").current_dir(setup.file(""));
    shell.env("TENURE_LAUNCHER", examples::launcher());
    shell.launch().end_within(HANG * 30).exits(0).omits("Ran 0 tests");
}

#[test]
fn its_primitives_work_on_the_other_stores() {
    let script = r#"
for url in "$@"; do
    PYTHONPATH=$root/python/src TENURE_URL=$url \
        python3 -W error -m unittest discover -s "$root/python/tests" -p test_primitives.py
done"#;
    let setup = Setup::new();
    let stores = setup.stores();
    // The shared cluster's node was promoted, so its jobs would run for no past time.
    let cluster = RedisCluster::start(1).unwrap();
    let urls = [
        setup.sqlite(),
        setup.with_test_prefix(&cluster.url()),
        setup.with_test_prefix(&stores.mariadb.url()),
        setup.with_test_prefix(&format!("etcd://{}", stores.etcd.address())),
        format!("zk://{}/python?timeout=60s", stores.zookeeper.address()),
    ];
    passes(&setup, script, &urls);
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
    let setup = Setup::new();
    passes(&setup, script, &[setup.url()]);
}
