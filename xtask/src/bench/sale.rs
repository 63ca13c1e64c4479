//! Runs `seckill bench` on a temporary cache, lock store and database.

use std::env;
use std::path::Path;
use std::process::Command;

use super::build::{build_release, target_folder};
use super::store::Store;

const DATABASES: [&str; 3] = ["postgres", "mysql", "sqlite"];

/// Passes `arguments` on to `seckill bench`.
pub(super) fn run(root: &Path, arguments: &[&str]) -> Result<(), String> {
    let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
    let database = variable("DATABASE").unwrap_or_else(|| "postgres".to_owned());
    if !DATABASES.contains(&database.as_str()) {
        return Err(format!("DATABASE must be one of {}, but is {database}", DATABASES.join(", ")));
    }
    let mut seckill = match variable("SECKILL") {
        Some(program) => Command::new(program),
        None => {
            build_release(root, "tenure-seckill")?;
            Command::new(target_folder(root).join("release/seckill"))
        }
    };
    let cache = Store::start(root, "redis")?;
    let lock = Store::start(root, "etcd")?;
    let database = Store::start(root, &database)?;
    seckill.env("SECKILL_CACHE", &cache.url).env("SECKILL_LOCK", &lock.url).env("SECKILL_DB", &database.url);
    super::run_to_end(seckill.arg("bench").args(arguments))
}
