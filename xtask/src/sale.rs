//! Runs a whole flash sale on temporary stores.

use std::os::unix::process::CommandExt;
use std::path::Path;

use crate::process::{clean_command, output};
use crate::store::{self, LAUNCHER};

pub(crate) const HELP: &str = "\
Usage: cargo xtask sale

Start Redis, etcd, PostgreSQL and two nodes of seckill on loopback, announce a sale, and send a crowd
of buyers. You can buy too, and watch the dashboard. Ctrl-C stops everything and deletes its data.
";

/// Each store, with the variable in which `seckill` expects its URL.
const STORES: [(&str, &str); 3] =
    [("redis", "SECKILL_CACHE"), ("etcd", "SECKILL_LOCK"), ("postgres", "SECKILL_DB")];
/// Stores the URL in the variable that its first argument names, because the next launcher overwrites `TENURE_URL`.
const KEEP_URL: &str = r#"export "$0=$TENURE_URL"; exec "$@""#;

/// Replaces this process with a chain of launchers, each of which runs the next. A signal travels down the chain, so
/// the command ends only after all servers have.
pub(crate) fn run(root: &Path) -> Result<(), String> {
    let missing = output(clean_command(root.join("scripts/packages.sh")).arg("list-for-sale"))?;
    if !missing.is_empty() {
        return Err(format!(
            "The sale needs Linux with Redis, etcd and PostgreSQL. On Debian or Ubuntu, install what is missing:\n\n    \
             sudo apt-get install {}\n\n\
             Or try one node without servers:\n\n    cargo run -p tenure-seckill -- serve --dev",
            Vec::from_iter(missing.lines()).join(" ")
        ));
    }
    let folder = store::build(root, &["--bin=seckill"])?;
    eprintln!("Starting Redis, etcd, PostgreSQL and two nodes.");
    let launcher = folder.join(LAUNCHER);
    let mut command = clean_command(&launcher);
    command.env("PORT", "0").env_remove("TENURE_SERVER_SEED");
    for (index, (kind, variable)) in STORES.into_iter().enumerate() {
        if index > 0 {
            command.arg(&launcher);
        }
        command.args([kind, "sh", "-c", KEEP_URL, variable]);
    }
    let error = command.arg(folder.join("seckill")).arg("demo").exec();
    Err(format!("{}: {error}", launcher.display()))
}
