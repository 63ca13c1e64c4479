//! The command prints no secret from a URL, even at the highest log level.

#[path = "../../../tenure-testkit/tests/support/secret_urls.rs"]
mod secret_urls;

use std::process::Command;

use tempfile::TempDir;
use tenure_lab::server::{MariadbServer, PostgresServer};

use self::secret_urls::{MYSQL, POSTGRES, REDIS, SECRET, SecretUrls, echoed_by_database, sampled};
use crate::support::served::{seckill, wait_until};

/// Runs each command until it ends or serves, and fails with the lines that have a secret in them.
#[track_caller]
fn assert_no_leak(urls: &SecretUrls, commands: impl IntoIterator<Item = Command>) {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("output");
    let output = || String::from_utf8_lossy(&std::fs::read(&path).unwrap()).into_owned();
    let mut leaks = Vec::new();
    for mut command in commands {
        let file = std::fs::File::create(&path).unwrap();
        command.env("RUST_LOG", "trace").current_dir(&folder).stdout(file.try_clone().unwrap()).stderr(file);
        let mut child = command.spawn().unwrap();
        wait_until("it ends or serves", || {
            child.try_wait().unwrap().is_some() || output().contains("serving")
        });
        let _ = child.kill();
        child.wait().unwrap();
        leaks.extend(
            output().lines().filter(|line| urls.leaks(line)).map(|line| format!("{command:?}: {line}")),
        );
    }
    assert!(leaks.is_empty(), "{} lines:\n{}", leaks.len(), leaks.join("\n"));
}

/// `seckill serve` with one URL in a variable.
fn serve(variable: &str, url: &str) -> Command {
    let mut command = seckill(&["serve", "--dev", "--writers", "1", "--listen", "127.0.0.1:0"]);
    command.env(variable, url);
    command
}

#[test]
fn the_url_of_the_database_is_not_printed() {
    let urls = SecretUrls::new();
    let mut databases = [urls.of(&POSTGRES), urls.of(&MYSQL)].concat();
    databases.push(format!("sqlite:shop?{SECRET}=1"));
    let postgres = PostgresServer::start(Default::default()).unwrap();
    let address = postgres.address().to_string();
    databases.extend(echoed_by_database("postgres", &address, &postgres.login(), postgres.database()));
    let mariadb = MariadbServer::start(Default::default()).unwrap();
    let address = mariadb.address().to_string();
    databases.extend(echoed_by_database("mysql", &address, &mariadb.login(), mariadb.database()));
    let commands =
        databases.iter().flat_map(|url| [serve("SECKILL_DB", url), seckill(&["audit", "s", "--db", url])]);
    assert_no_leak(&urls, sampled(commands));
}

#[test]
fn the_urls_of_the_cache_and_the_locks_are_not_printed() {
    let urls = SecretUrls::new();
    let mut caches = urls.of(&REDIS);
    caches.push(caches[2].replace('#', "&protocol="));
    let commands = caches.iter().flat_map(|url| [serve("SECKILL_CACHE", url), serve("SECKILL_LOCK", url)]);
    assert_no_leak(&urls, sampled(commands));
}

#[test]
fn a_url_in_the_wrong_place_is_not_printed() {
    let url = format!("redis://:{SECRET}@127.0.0.1");
    let lines =
        ["URL", "serve URL", "serve --listen URL", "serve --dev --denied URL", "audit URL", "load URL"];
    let commands = lines.map(|line| seckill(&line.replace("URL", &url).split(' ').collect::<Vec<_>>()));
    assert_no_leak(&SecretUrls::new(), commands);
}
