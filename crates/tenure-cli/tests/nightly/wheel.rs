//! The package for Python as people get it: built as a wheel, and installed from that file.

use tenure_testkit::patience::HANG;

use crate::support::{Bench, Launch, shell};

const SCRIPT: &str = r#"set -e
/usr/bin/python3 -m venv venv
TENURE_COMMAND=$0 venv/bin/pip wheel --quiet --no-index "$1"
venv/bin/pip install --quiet --no-index tenure-*.whl
venv/bin/pip install --quiet gunicorn 'celery[redis]'
for url in "$REDIS_URL" "$2"; do
    for tests in tests tests/beside; do
        TENURE_URL=$url venv/bin/python -m unittest discover -s "$1/$tests"
    done
done"#;

#[test]
fn it_works_on_redis_and_postgres_below_gunicorn_and_celery() {
    let (bench, mut shell) = (Bench::new(), shell(SCRIPT));
    let package = concat!(env!("CARGO_MANIFEST_DIR"), "/../../python");
    shell.arg(package).arg(bench.apart(&bench.stores().postgres.url()));
    shell.env("REDIS_URL", bench.bare_url()).env("PYTHONDONTWRITEBYTECODE", "1").env_remove("TENURE_COMMAND");
    shell.current_dir(bench.file(""));
    shell.launch().end_within(HANG * 10).exits(0).omits("Ran 0 tests");
}
