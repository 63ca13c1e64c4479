//! `tenure who`: the holders of keys, as a snapshot and with `--watch`.

mod full_stores;

use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};
use tenure_lab::raw::redis::Value as Reply;

use crate::piped::{Piped, urls};
use crate::support::{End, Launch, Setup, shell, tenure, until};

#[track_caller]
fn who(url: &str, words: &[&str]) -> End {
    tenure(&["who", "--engine", url]).args(words).exits(0)
}

#[test]
fn only_a_lock_that_ends_with_its_process_is_shown_as_held_until_exit() {
    let setup = Setup::new();
    let url = setup.sqlite();
    let _renewed = setup.sh_on(&url, &["renewed"], "echo > started; exec sleep 600");
    setup.until_written("started");
    who(&url, &["renewed"]).shows("  until exit  ");
    let row = who(&url, &["--json", "renewed"]).json();
    assert!(row["holders"][0]["remaining_ms"].as_u64().unwrap() > 29 * 86_400_000, "{row}");
    tenure(&["release", "--force", "--engine", &url, "renewed"]).exits(0).shows("exclusive, until exit");

    // This lock expires with its TTL, because it has not been renewed yet.
    let _fixed = Piped::holding(&url, &["--ttl", "10d30m", "fixed"]);
    who(&url, &["fixed"]).shows("  10d00h  ");
    tenure(&["release", "--force", "--engine", &url, "fixed"]).exits(0).shows("s left unless renewed");

    // On a server, even a very long TTL is only a TTL.
    let _remote = Piped::holding(&setup.url(), &["--ttl", "29d23h30m", "remote"]);
    who(&setup.url(), &["remote"]).shows("  29d23h  ");
}

#[test]
fn holders_and_the_number_of_waiters_are_shown() {
    let setup = Setup::new();
    for url in urls(&setup) {
        let run = setup.run_on(&url, &["jobs/nightly", "--", "sleep", "600"]);
        until("the first is held", || who(&url, &["--json"]).rows().len() == 1);
        let (hold, granted) = Piped::holding(&url, &["--ttl", "20s", "jobs/a key"]);
        let mut waiter = Piped::hold(&url, &["jobs/a key"]);
        waiter.event("waiting");
        until("the waiter is in the queue", || {
            granted["engine"] == "redlock" || who(&url, &["--json"]).rows()[0]["waiting"] == 1
        });

        let [held, nightly] = &who(&url, &["--json"]).rows()[..] else { panic!("two rows") };
        assert_eq!(nightly["key"], "jobs/nightly");
        let mut held = held.clone();
        let holder = &mut held["holders"][0];
        let left = holder["remaining_ms"].take().as_u64().unwrap();
        assert!((12_000..=20_000).contains(&left), "{left}");
        let since = holder["since"].take();
        assert!(since.as_str().unwrap() <= granted["at"].as_str().unwrap(), "{since} {granted}");
        assert!(holder["host"].take().is_string());
        // Only some stores keep the raw token. If present, it is that of the grant.
        let raw = holder["raw_token"].take();
        assert!(raw.is_null() || raw == granted["raw_token"], "{raw}");
        let holder = json!({ "owner": granted["owner"], "mode": "exclusive", "host": null, "pid": hold.pid(),
            "since": null, "remaining_ms": null, "raw_token": null });
        // Redlock keeps no queue, so it shows no waiters.
        let waiting = u64::from(granted["engine"] != "redlock");
        let wanted = json!({ "v": 1, "key": "jobs/a key", "engine": granted["engine"], "holders": [holder],
            "waiting": waiting });
        assert_eq!(held, wanted);

        let table = who(&url, &[]);
        table.is_silent();
        let lines: Vec<&str> = table.out.lines().collect();
        assert_eq!(lines.len(), 3, "{table:?}");
        assert!(lines[0].starts_with("KEY           HOST"), "{table:?}");
        let pid = hold.pid().to_string();
        assert!(lines[1].starts_with("\"jobs/a key\"  ") && lines[1].contains(&pid), "{table:?}");
        assert!(lines[1].ends_with(&format!(" {waiting}")) && lines[2].ends_with(" 0"), "{table:?}");
        let column = lines[0].find("MODE").unwrap();
        assert!(lines[1..].iter().all(|line| line[column..].starts_with("exclusive")), "{table:?}");

        assert_eq!(who(&url, &["--json", "--starts-with", "jobs/n"]).rows().len(), 1);
        assert_eq!(who(&url, &["--json", "jobs/nightly"]).rows().len(), 1);
        let some = who(&url, &["--json", "--limit", "1"]);
        some.says("only 1 keys are shown");
        assert_eq!(some.rows().len(), 1);
        drop(run);
    }
}

#[test]
fn an_empty_listing_is_reported_and_succeeds() {
    let setup = Setup::new();
    for url in urls(&setup) {
        let end = who(&url, &[]);
        end.prints("");
        assert!(end.err.starts_with("tenure: no locks are held on "), "{end:?}");
        assert!(who(&url, &["--starts-with", "x\u{7f}"]).err.contains("start with $'x\\u007f'"));
        let free = who(&url, &["k"]);
        assert!(free.out.is_empty() && free.err.starts_with("tenure: no client holds \"k\" on "), "{free:?}");
        let free = who(&url, &["--json", "k"]).rows();
        assert_eq!((&free[0]["holders"], &free[0]["waiting"]), (&json!([]), &json!(0)));
    }
}

#[test]
fn physical_names_are_shown_on_request() {
    let setup = Setup::new();
    let url = format!("{}&prefix=app:", setup.url());
    let (_hold, _) = Piped::holding(&url, &["k"]);
    who(&url, &["--physical"]).shows("\n  stored as app:k\n  stored as app:tenure:{app:k}:queue\n");
    let names = &who(&url, &["--physical", "--json"]).rows()[0]["physical"];
    assert_eq!(names[0], "app:k");
    assert_eq!(setup.redis(&["EXISTS", names[0].as_str().unwrap()]), Reply::Int(1));
    who(&url, &["--physical", "free"]).shows("stored as app:free").shows("nobody");
}

#[test]
fn foreign_holders_are_shown_and_other_data_gives_69() {
    let setup = Setup::new();
    setup.redis(&["SET", "k", "go-program", "PX", "3600000"]);
    who(&setup.url(), &["k"]).shows("(not a Tenure client)");
    assert_eq!(who(&setup.url(), &["--json", "k"]).rows()[0]["holders"][0]["owner"], Value::Null);
    setup.redis(&["HSET", "h", "a", "b"]);
    tenure(&["who", "--engine", &setup.url(), "h"]).exits(69);
}

#[test]
fn control_characters_are_escaped() {
    let setup = Setup::new();
    let value = "t1:000000000000000000000000000000ab:7@h\u{1b}[31m:1764500000000";
    setup.redis(&["SET", "k\u{202e}", value, "PX", "3600000"]);
    let table = who(&setup.url(), &[]);
    assert!(table.out.contains("$'k\\u202e'") && !table.out.contains(['\u{1b}', '\u{202e}']), "{table:?}");
    let end = tenure(&["release", "--force", "--engine", &setup.url(), "k\u{202e}"]).exits(0);
    assert!(!(end.out + &end.err).contains(['\u{1b}', '\u{202e}']));
}

#[test]
fn a_pipe_that_closes_early_is_harmless() {
    let setup = Setup::new();
    let _holds: Vec<_> = (0..5).map(|n| Piped::holding(&setup.url(), &[&format!("k{n}")])).collect();
    let end = shell("\"$0\" who --engine \"$1\" | head -1").arg(setup.url()).exits(0);
    end.is_silent();
    assert!(end.out.starts_with("KEY"), "{end:?}");
    for words in [&["who", "--engine", &setup.url()][..], &["engines"], &["completions", "bash"]] {
        let mut early = Piped::tenure(words);
        early.close_output();
        assert!(matches!(early.code(), Some(0 | 141)), "{words:?}");
    }
}

#[test]
fn a_watch_reports_every_change() {
    let setup = Setup::new();
    std::thread::scope(|scope| {
        for url in urls(&setup) {
            scope.spawn(move || reports_every_change(&url));
        }
    });
}

fn reports_every_change(url: &str) {
    for words in [&["k"][..], &["--starts-with", "k"]] {
        let mut watch = Piped::tenure(&[&["who", "--engine", url, "--watch", "--json"], words].concat());
        if words == ["k"] {
            assert_eq!(watch.json()["holders"], json!([]));
        }
        let mut hold = Piped::hold(url, &["--ttl", "9s", "k"]);
        let owner = hold.event("granted")["owner"].clone();
        let mut held = watch.json();
        // The watch may have seen the client before its grant, while it awaited a reply or was between two acquire
        // requests.
        let since = who(url, &["--json", "k"]).rows()[0]["holders"][0]["since"].clone();
        while held["holders"] == json!([]) || held["holders"][0]["since"] != since {
            held = watch.json();
        }
        assert_eq!((&held["key"], &held["holders"][0]["owner"]), (&json!("k"), &owner), "{url}: {held}");
        assert_eq!(
            watch.line_within(Duration::from_millis(4500)),
            None,
            "{url}: time that passes is no change from {held}"
        );
        hold.close_input();
        let free = watch.json();
        assert_eq!((&free["key"], &free["holders"]), (&json!("k"), &json!([])), "{url}: {free}");
        watch.end_by(Signal::INT).exits(130).prints("").is_silent();
    }
}

#[test]
fn a_text_watch_prints_tables_and_exits_when_its_output_closes() {
    let setup = Setup::new();
    let mut watch = Piped::tenure(&["who", "--watch", "--engine", &setup.url()]);
    assert!(watch.line().starts_with("tenure: no locks are held on redis"));
    let (_hold, _) = Piped::holding(&setup.url(), &["k"]);
    assert_eq!(watch.line(), "");
    assert!(watch.line().starts_with("KEY"));
    assert!(watch.line().starts_with("k "));
    watch.close_output();
    assert_eq!(watch.code(), Some(141));
}

#[test]
fn a_watch_exits_when_the_store_does_not_respond() {
    let setup = Setup::new();
    let mut watch = Piped::tenure(&["who", "--watch", "--json", "--engine", &setup.bare_url(), "k"]);
    watch.json();
    setup.server.pause().unwrap();
    let end = watch.exits(69);
    assert!(end.err.starts_with("tenure: inspect \"k\" on redis: "), "{end:?}");
    setup.server.resume().unwrap();
}
