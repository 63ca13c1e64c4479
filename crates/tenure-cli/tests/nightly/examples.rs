//! The library's examples, run as a reader would, on memory, Redis, SQLite and PostgreSQL.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use tempfile::TempDir;
use tenure_lab::server::{Data, PostgresServer};
use tenure_testkit::examples::folder;

use crate::support::{End, Launch, Setup, until, until_within};

/// The timeout for the transfer example, so that a test fails instead of hanging.
const MOVED_WITHIN: Duration = Duration::from_secs(600);

fn run(example: &str, url: &str) -> String {
    Command::new(folder().join(example)).arg(url).env_remove("TENURE_URL").exits(0).out
}

/// The URLs of memory and of Redis, each with what the example prints there.
fn on_engines(example: &str) -> [(String, String); 2] {
    let setup = Setup::new();
    ["memory:".to_owned(), setup.bare_url()].map(|url| (url.clone(), run(example, &url)))
}

#[test]
fn order_service() {
    for (url, out) in on_engines("order_service") {
        let ends: Vec<_> = out.lines().filter(|line| line.starts_with("order ")).collect();
        let expected = [
            "order 42: done",
            "order 43: the card was declined",
            "order 43: done",
            "order 44: busy, try later",
        ];
        assert_eq!(ends, expected, "{url}");
    }
}

#[test]
fn last_unit() {
    for (url, out) in on_engines("last_unit") {
        assert_eq!(out.matches("bought it").count(), 1, "{url}: {out}");
        assert_eq!(out.matches("sold out").count(), 4, "{url}: {out}");
        assert!(out.ends_with("sold 1, left 0\n"), "{url}: {out}");
    }
}

#[test]
fn watchdog() {
    for (url, out) in on_engines("watchdog") {
        for line in
            ["wrote 3 pages in three TTLs; still held: true", "still held: false", "released: WasLost"]
        {
            assert!(out.lines().any(|found| found == line), "{url}: {line:?} is not in {out}");
        }
        assert!(out.contains("stopped: run \"reports/nightly\""), "{url}: {out}");
    }
}

#[test]
fn fenced_write() {
    for (url, out) in on_engines("fenced_write") {
        let lines: Vec<_> = out.lines().collect();
        let [landed, poorer, rejected, right] = lines[..] else { panic!("{url}: {out}") };
        assert_eq!(
            landed, "without a fence: the stale write succeeded, and the deposit of 30 is lost",
            "{url}"
        );
        assert_eq!(poorer, "without a fence: the balance is 80", "{url}");
        assert!(rejected.starts_with("with a fence: fence \"account/7\": the token "), "{url}: {out}");
        assert!(rejected.contains(" is stale because "), "{url}: {out}");
        assert_eq!(right, "with a fence: the balance is 130", "{url}");
    }
}

#[test]
fn tick_scheduler() {
    let postgres = PostgresServer::start(Default::default()).unwrap();
    let folder = TempDir::new().unwrap();
    let sqlite = format!("sqlite:{}?mode=rwc", folder.path().join("ticks").display());
    for url in [&sqlite, &postgres.url()] {
        let out = run("tick_scheduler", url);
        let ticks: Vec<_> = out.lines().filter_map(|line| line.split_once(" runs tick ")).collect();
        let different: BTreeSet<_> = ticks.iter().map(|(_, tick)| tick).collect();
        assert_eq!(different.len(), ticks.len(), "a tick ran twice on {url}: {out}");
        assert!(ticks.len() > 5, "{url}: {out}");
        assert!(out.ends_with(&format!("{} ticks ran, 0 of them more than once\n", ticks.len())), "{out}");
        if url.starts_with("postgres:") {
            let written = postgres.value("select version from ticks");
            assert_eq!(written, Some(ticks.len().to_string()), "{out}");
        }
    }
}

/// Checks that the example reports success, and that it really made transfers and met faults.
fn assert_transfers_are_safe(end: &End) {
    assert_eq!(end.code(), 0, "{end:?}");
    let lines: Vec<_> = end.out.lines().collect();
    let [.., counts, well] = lines[..] else { panic!("{end:?}") };
    assert_eq!(
        well, "the sum is unchanged, each transfer has one audit row, and no stale holder wrote",
        "{end:?}"
    );
    let words: Vec<_> = counts.split(' ').collect();
    let ["transfers,", "workers", "paused"] = [words[1], words[3], words[6]] else { panic!("{end:?}") };
    for (at, least) in [(0, 2000), (2, 1), (5, 1)] {
        assert!(words[at].parse::<u32>().unwrap() >= least, "{counts}");
    }
}

#[test]
fn transfer_in_files() {
    let transfer = Command::new(folder().join("transfer")).launch();
    assert_transfers_are_safe(&transfer.end_within(MOVED_WITHIN));
}

/// Both servers are killed and restarted during the transfers.
#[test]
fn transfer_over_servers_that_are_killed() {
    let setup = Setup::new();
    let bank = PostgresServer::start(Default::default()).unwrap();
    let transfer =
        Command::new(folder().join("transfer")).args([&setup.bare_url(), &bank.url(), "2000"]).launch();
    let made = || -> u32 {
        let made = bank.try_sql("select count(*) from audit").ok();
        made.and_then(|rows| rows[0][0].as_ref()?.parse().ok()).unwrap_or(0)
    };
    until_within(MOVED_WITHIN / 3, "a third is moved", || made() > 600);
    setup.server.restart(Data::Kept).unwrap();
    let before = made();
    until("the transfers continue after the lock server was killed", || made() > before + 300);
    bank.restart(Data::Kept).unwrap();
    let before = made();
    assert!(before > 900, "committed data was lost: {before}");
    assert!(before < 2000, "it was over too soon");
    assert_transfers_are_safe(&transfer.end_within(MOVED_WITHIN));

    let sum = bank.value("select sum(balance) - 1000 * count(*) from accounts");
    assert_eq!(sum.as_deref(), Some("0"));
    let again = bank.value("select count(*) - count(distinct id) from audit");
    assert_eq!(again.as_deref(), Some("0"));
}
