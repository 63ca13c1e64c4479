//! The slow tests of the Python package.

use crate::compatibility::python::passes;
use crate::support::Setup;

#[test]
fn it_works_with_green_threads_uvloop_and_pytest_and_under_load() {
    let script = r#"
python3 -m venv venv
venv/bin/pip install --quiet eventlet fastapi gevent uvloop pytest
PYTHONPATH=$root/python/src:$root/python/tests TENURE_URL=$1 \
    venv/bin/python -W error -m unittest discover -s "$root/python/tests/slow""#;
    let setup = Setup::new();
    passes(&setup, script, &[setup.url()]);
}
