//! The Python package under web servers and Celery, and its fences with real database drivers.

use tenure_lab::patience::HANG;
use tenure_testkit::examples;

use crate::support::{Launch, Setup, shell};

const SCRIPT: &str = r#"set -e
export TENURE_COMMAND=$0 PYTHONPATH=$1/src
python3 -m venv venv
venv/bin/pip install --quiet --requirement "$1/tests/beside/requirements.txt"
# gunicorn creates a control socket in the home directory.
export HOME=$PWD XDG_RUNTIME_DIR=$PWD PATH=$PWD/venv/bin:$PATH
TENURE_URL="$REDIS_URL?restart_wait=0" venv/bin/python -m unittest discover -s "$1/tests/beside"
TENURE_URL=$2 venv/bin/python -m unittest discover -s "$1/tests/beside" -p test_beside.py"#;

#[test]
fn the_python_package_works_with_servers_and_drivers() {
    let setup = Setup::new();
    let stores = setup.stores();
    let mut shell = shell(SCRIPT);
    shell
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../../python"))
        .arg(setup.with_test_prefix(&stores.postgres.url()));
    shell.envs([
        ("REDIS_URL", format!("redis://{}", setup.server.address())),
        ("POSTGRES_URL", stores.postgres.url()),
        ("MYSQL_URL", stores.mariadb.url()),
        ("SQLITE_URL", format!("sqlite:{}", setup.file("shop.db").display())),
    ]);
    shell.env("FENCE_PROBE", examples::folder().join("fence_probe")).env("PYTHONDONTWRITEBYTECODE", "1");
    shell.current_dir(setup.file(""));
    shell.launch().end_within(HANG * 15).exits(0).omits("Ran 0 tests");
}
