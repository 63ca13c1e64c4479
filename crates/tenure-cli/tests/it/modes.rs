//! Shared locks (`--shared`), semaphores (`--permits`) and sets of keys (`--and`).

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::json;
use tenure_lab::patience::check_bound;
use tenure_lab::proxy::{Direction, Opaque, Proxy};

use crate::piped::{Piped, urls};
use crate::support::{Launch, Running, Setup, retry_until_answered, runs, tenure, until, until_queued};

/// Creates the file `$0`, and runs until the file `stop` exists.
const WORK: &str = "echo > $0; until [ -f stop ]; do sleep 0.2; done";

#[test]
fn readers_run_concurrently_and_a_writer_runs_alone() {
    let setup = Setup::new();
    let stores = setup.stores();
    for url in [
        setup.sqlite(),
        setup.with_test_prefix(&stores.postgres.url()),
        setup.with_test_prefix(&stores.mariadb.url()),
    ] {
        // Each reader waits for the other, so they would hang if they ran one after the other.
        let meet = "echo > $0; until [ -f a ] && [ -f b ] && [ -f stop ]; do sleep 0.2; done; echo > $0.done";
        let readers =
            ["a", "b"].map(|name| setup.run_on(&url, &["--shared", "k", "--", "sh", "-c", meet, name]));
        for name in ["a", "b"] {
            setup.until_written(name);
        }
        setup.run_on(&url, &["--no-wait", "k", "--", "touch", "ran"]).exits(75);
        let shown = tenure(&["who", "--engine", &url, "k"]).finish().out;
        assert_eq!(shown.matches(" shared ").count(), 2, "{shown}");

        let writer = setup.sh_on(&url, &["k"], "[ -f a.done ] && [ -f b.done ]");
        until_queued(&url, "k");
        setup.write("stop", "");
        for run in readers.into_iter().chain([writer]) {
            run.exits(0).is_silent();
        }
        setup.remove(&["a", "b", "a.done", "b.done", "stop"]);
        assert!(!setup.file("ran").exists());
    }
}

#[test]
fn a_third_job_waits_for_one_of_two_permits() {
    let setup = Setup::new();
    let url = setup.sqlite();
    let job = |words: &[&str]| setup.run_on(&url, &[words, &["gpu", "--", "sh", "-c", WORK]].concat());
    let one = job(&["--permits", "1", "--of", "2"]);
    setup.until_written("sh");
    drop(one);
    setup.remove(&["sh"]);

    let start = |name: &str| {
        setup.run_on(&url, &["--permits", "1", "--of", "2", "gpu", "--", "sh", "-c", WORK, name])
    };
    let first_two = ["a", "b"].map(start);
    for name in ["a", "b"] {
        setup.until_written(name);
    }
    let third = start("c");
    until_queued(&url, "gpu");
    let busy = setup.run_on(&url, &["--no-wait", "--permits=1", "--of=2", "gpu", "--", "true"]).exits(75);
    busy.says("not enough permits are available; the command was not run");
    let shown = tenure(&["who", "--engine", &url, "gpu"]).finish().out;
    assert_eq!(shown.matches(" 1 of 2 ").count(), 2, "{shown}");
    assert!(!setup.file("c").exists(), "three jobs ran concurrently");

    // A mode that conflicts with the holders' is a usage error.
    for (words, why) in [
        (&["--permits=1", "--of=3"][..], "a total of 2 permits, not 3"),
        (&["--permits=3", "--of=2"], "cannot take 3 of 2 permits"),
        (&["--shared"], "is in use as a semaphore"),
    ] {
        setup.run_on(&url, &[words, &["gpu", "--", "true"]].concat()).exits(64).says(why);
    }
    setup.write("stop", "");
    for run in first_two.into_iter().chain([third]) {
        run.exits(0);
    }
    assert!(setup.file("c").exists());
}

/// Workers are killed and replaced. `flock` detects two commands with one slot, even if one belongs to a killed worker.
#[test]
fn slots_stay_unique_while_workers_are_killed() {
    const WORK: &str = "exec 9> slot-$TENURE_SLOT; flock -n 9 || echo $TENURE_SLOT >> twice; \
        echo $TENURE_TOKEN >> tokens-$TENURE_SLOT; sleep 0.2";
    let setup = Setup::new();
    let mut urls = urls(&setup);
    urls.retain(|url| !url.contains("hold=session") && !url.starts_with("redlock"));
    std::thread::scope(|scope| {
        for (store, url) in urls.iter().enumerate() {
            let folder = setup.file(&store.to_string());
            std::fs::create_dir(&folder).unwrap();
            let start = move || {
                let words = ["--ttl=4s", "--permits=1", "--of=3", "--slot", "ids", "--", "sh", "-c", WORK];
                tenure(&["run", "--engine", url]).args(words).current_dir(&folder).launch()
            };
            let folder = setup.file(&store.to_string());
            scope.spawn(move || {
                let mut workers: VecDeque<Running> = (0..4).map(|_| start()).collect();
                for round in 0..12 {
                    let next = workers.pop_front().unwrap();
                    if round % 4 == 1 {
                        std::thread::sleep(Duration::from_millis(50 * round));
                        next.signal(Signal::KILL);
                    }
                    // On a busy machine the worker may lose the lock or its queue entry, so its exit status is not
                    // checked.
                    next.end();
                    workers.push_back(start());
                }
                workers.into_iter().for_each(|last| drop(last.end()));
                assert!(!folder.join("twice").exists(), "{url}: two have one number");
                assert!(!folder.join("slot-3").exists() && !folder.join("slot-").exists(), "{url}");
                for number in 0..3 {
                    let tokens = std::fs::read_to_string(folder.join(format!("tokens-{number}")));
                    assert!(number > 0 || tokens.is_ok(), "{url}: no command has run");
                    let tokens = tokens.unwrap_or_default();
                    let tokens: Vec<u64> = tokens.lines().map(|token| token.parse().unwrap()).collect();
                    assert!(tokens.is_sorted_by(|one, next| one < next), "{url}: {tokens:?}");
                }
            });
        }
    });
}

#[test]
fn a_slot_is_reported_and_requires_permits() {
    let setup = Setup::new();
    let url = setup.sqlite();
    let (_one, granted) = Piped::holding(&url, &["--permits=1", "--of=2", "--slot", "ids"]);
    assert_eq!((&granted["slot"], &granted["tokens"]["ids (slot 0)"]), (&json!(0), &granted["token"]));
    let script = "echo $TENURE_SLOT; echo \"$TENURE_TOKENS\" | grep -c \"^$TENURE_TOKEN ids (slot 1)\"";
    let end = setup.sh_on(&url, &["--permits=1", "--of=2", "--slot", "ids"], script).exits(0);
    end.prints("1\n1\n");
    let shown = tenure(&["who", "--engine", &url]).finish().out;
    assert!(shown.contains("ids (slot 0)") && !shown.contains("slot 1"), "{shown}");
    for words in
        [&["--slot"][..], &["--slot", "--shared"], &["--slot", "--once-per=1d"], &["--of=2", "--once-per=1d"]]
    {
        setup.run_on(&url, &[words, &["k", "--", "touch", "ran"]].concat()).exits(64);
    }
    let session = format!("{}?hold=session&timeout=60s", setup.stores().postgres.url());
    let end = setup.run_on(&session, &["--permits=1", "--of=2", "--slot", "k", "--", "touch", "ran"]).end();
    end.exits(64).says("does not support permits");
    assert!(!setup.file("ran").exists());
}

#[test]
fn an_unsupported_mode_is_a_usage_error() {
    let setup = Setup::new();
    let url = format!("{}?hold=session&timeout=60s", setup.stores().postgres.url());
    for (words, what) in [
        (&["--shared"][..], "does not support shared locks"),
        (&["--permits=1", "--of=2"], "does not support permits"),
    ] {
        let end = setup.run_on(&url, &[words, &["k", "--", "touch", "ran"]].concat()).exits(64);
        end.says(what).says("the command was not run");
    }
    assert!(!setup.file("ran").exists());
}

/// Three workers want the same keys in different orders. Each increments a counter non-atomically.
#[test]
fn several_keys_in_any_order_never_deadlock() {
    let rounds = tenure_lab::patience::rounds(15);
    let setup = Setup::new();
    for url in [setup.sqlite(), setup.url()] {
        setup.write("n", "0\n");
        std::thread::scope(|scope| {
            for keys in [["a", "b", "c"], ["c", "b", "a"], ["b", "c", "a"]] {
                let setup = &setup;
                let url = &url;
                scope.spawn(move || {
                    for _ in 0..rounds {
                        let script = "n=$(cat n); sleep 0.01; echo $((n + 1)) > n";
                        let words = ["--and", keys[1], "--and", keys[2], keys[0], "--", "sh", "-c", script];
                        setup.run_on(url, &words).exits(0).is_silent();
                    }
                });
            }
        });
        assert_eq!(setup.until_written("n"), (3 * rounds).to_string(), "{url}");
    }
    assert_eq!(setup.stored_keys(), [""; 0]);
}

#[test]
fn the_command_receives_the_token_of_each_key() {
    let setup = Setup::new();
    let script = "echo $TENURE_KEY $TENURE_TOKEN; \
                  echo \"$TENURE_TOKENS\" | while read -r token key; do echo \"[$key] $token\"; done";
    let end = setup.sh(&["--and", "a key", "--and", "k", "k"], script).exits(0);
    let lines: Vec<_> = end.out.lines().collect();
    let [first, a, k] = lines[..] else { panic!("{lines:?}") };
    assert!(a.starts_with("[a key] ") && k.starts_with("[k] "), "{lines:?}");
    assert_eq!(first.replace("k ", "[k] "), k);
    // With one key there is one token, even if an enclosing `tenure` has set more.
    let end = setup.sh(&["k"], "echo \"$TENURE_TOKENS\"; echo \"$TENURE_TOKEN k\"").end();
    let lines: Vec<_> = end.out.lines().collect();
    assert!(lines.len() == 2 && lines[0] == lines[1], "{lines:?}");
}

/// One busy key fails the whole set, and no other key stays held.
#[test]
fn a_set_acquires_all_keys_or_none() {
    let setup = Setup::new();
    let holder = setup.holder(&["b"]);
    for (words, why) in
        [(&["--no-wait"][..], "\"b\" on redis: held by "), (&["--wait=200ms"], "not granted within")]
    {
        let end = retry_until_answered(|| {
            setup.run(&[words, &["--and", "b", "--and", "c", "a", "--", "touch", "ran"]].concat()).end()
        });
        assert_eq!(end.code(), 75, "{end:?}");
        assert!(end.err.contains(why) && end.err.contains("\"b\""), "{end:?}");
        end.says(&format!("held by {}@", holder.pid()));
        assert_eq!(setup.stored_keys(), ["b"]);
    }
    assert!(!setup.file("ran").exists());
    drop(holder);
}

#[test]
fn losing_one_key_of_a_set_stops_the_command() {
    let setup = Setup::new();
    let script = "echo $$ > pid; exec sleep 600";
    let run = setup.sh(&["--ttl", "9s", "--and", "l", "k"], script);
    let pid = setup.until_written("pid");
    setup.redis(&["DEL", "l"]);
    let end = run.exits(76);
    assert!(end.err.contains("lost \"l\"") && !runs(&pid), "{end:?}");
    assert_eq!(setup.stored_keys(), [""; 0], "the other key is released");
}

/// The supervisor knows the deadline of the key that expires first, even if one key was acquired much earlier.
#[test]
fn the_job_of_a_suspended_tenure_is_killed_before_any_lease_expires() {
    let setup = Setup::new();
    let url = setup.url();
    let holder = setup.sh_on(&url, &["b"], "echo > held; sleep 1.3");
    setup.until_written("held");
    let script = "trap '' TERM; echo $$ > pid; while :; do sleep 0.2; done";
    let run = setup.sh_on(&url, &["--ttl", "10s", "--and", "b", "a"], script);
    holder.exits(0);
    let pid = setup.until_written("pid");
    let look = format!("kill -0 {pid} && echo it still runs");
    let waiters = ["a", "b"].map(|key| setup.sh(&[key], &look));
    run.suspend_between_writes();
    for waiter in waiters {
        waiter.exits(1).prints("");
    }
    run.end_by(Signal::CONT).exits(76);
}

/// The keys acquired before the contended one have used up part of their TTLs. That must not delay the command.
#[test]
fn the_command_starts_as_soon_as_the_last_key_is_acquired() {
    let setup = Setup::new();
    let url = setup.sqlite();
    let holder = setup.sh_on(&url, &["b"], "echo > held; sleep 7; date +%s%N > free");
    setup.until_written("held");
    let begun = Instant::now();
    let run = setup.sh_on(&url, &["--ttl=20s", "--and=b", "a"], "date +%s%N > started");
    assert_eq!(run.end().code(), 0, "after {:?}", begun.elapsed());
    let [free, started] = ["free", "started"].map(|name| setup.until_written(name).parse::<u64>().unwrap());
    let took = Duration::from_nanos(started - free);
    check_bound(took, Duration::from_secs(1));
    holder.exits(0);
}

#[test]
fn hold_supports_shared_locks_and_several_keys() {
    let setup = Setup::new();
    let url = setup.sqlite();
    let (mut one, granted) = Piped::holding(&url, &["--shared", "--and", "l", "k"]);
    assert_eq!(granted["tokens"]["k"], granted["token"]);
    assert_eq!(granted["tokens"].as_object().unwrap().len(), 2, "{granted}");
    let mut another = Piped::hold(&url, &["--shared", "k"]);
    assert_eq!(another.event("granted").get("tokens"), None);
    let mut writer = Piped::hold(&url, &["--and", "l", "j"]);
    let waiting = writer.waiting_with("pid");
    assert_eq!((&waiting["key"], &waiting["pid"]), (&json!("j"), &json!(one.pid())));
    one.close_input();
    assert_eq!(one.event("released")["token"], granted["token"]);
    writer.until_event("granted");
    until("nothing is left of the first", || {
        let shown = tenure(&["who", "--engine", &url, "--json", "k"]).finish().json();
        shown["holders"].as_array().unwrap().len() == 1
    });
}

/// The store is so slow that the set is still acquiring its first key when the holder of that key is looked up.
#[test]
fn a_waiting_set_is_not_named_as_its_own_blocker() {
    let setup = Setup::new();
    let proxy = Proxy::start(setup.server.address(), Opaque).unwrap();
    proxy.delay(Direction::Reply, Duration::from_millis(300));
    let (holder, _) = Piped::holding(&setup.url(), &["b"]);
    let slow = format!("redis://{}?restart_wait=0&timeout=60s", proxy.address());
    let mut waiter = Piped::hold(&slow, &["--and", "b", "a"]);
    assert_eq!(waiter.waiting_with("pid")["pid"], holder.pid());
}
