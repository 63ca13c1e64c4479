//! Tenure and the lock and election recipes of other libraries exclude each other, and share one queue. A peer that is
//! not installed is ignored with the reason, or fails with `TENURE_REQUIRE_ALL=1`.

mod programs;
mod setup;
#[path = "../support/mod.rs"]
mod support;

use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use libtest_mimic::{Arguments, Trial};
use serde_json::json;
use tenure_lab::register::Counter;

use self::programs::PEERS;
use self::setup::{SECONDS, SOON, Setup};
use self::support::{acquiring, take_a_turn};

type Case = (&'static str, fn(&Setup));

const CASES: [Case; 3] = [
    ("no_update_is_lost", no_update_is_lost),
    ("waiters_share_one_queue", waiters_share_one_queue),
    ("a_dead_holder_is_replaced", a_dead_holder_is_replaced),
];
const OF_ELECTIONS: Case = ("both_see_the_same_leader", both_see_the_same_leader);

fn main() -> ExitCode {
    let require_all = tenure_lab::server::all_are_required();
    let mut trials = Vec::new();
    for peer in &PEERS {
        let missing = peer.store.missing().or_else(peer.missing);
        for (name, case) in CASES.into_iter().chain(peer.elects.map(|_| OF_ELECTIONS)) {
            let name = format!("{}::{name}", peer.name);
            trials.push(match missing.clone() {
                Some(reason) => {
                    let kind = format!("cannot run: {reason}");
                    Trial::test(name, || Err(reason.into())).with_kind(kind).with_ignored_flag(!require_all)
                }
                None => Trial::test(name, move || {
                    case(&Setup::new(peer));
                    Ok(())
                }),
            });
        }
    }
    let mut arguments = Arguments::from_args();
    arguments.test_threads.get_or_insert(2);
    libtest_mimic::run(&arguments, trials).exit_code()
}

/// Two programs of each kind add to a number that nothing else protects.
fn no_update_is_lost(setup: &Setup) {
    const TURNS: u64 = 500;
    let counter = Counter::within(setup.folder());
    counter.write(0).expect("written");
    let mut programs = [setup.start(), setup.start()];
    for program in &mut programs {
        let file = setup.folder().join("counter");
        program.ask(&json!({"do": "turns", "key": setup.theirs("turns"), "count": TURNS, "file": file}));
    }
    setup.run(async {
        let mut tasks = tokio::task::JoinSet::new();
        for _ in 0..2 {
            let lock = setup.tenure("").await.mutex("turns");
            let counter = counter.clone();
            tasks.spawn(async move {
                let mut last = 0;
                for _ in 0..TURNS {
                    let lease = lock.acquire().await.expect("acquired");
                    assert!(lease.token().raw() > last, "{} after {last}", lease.token().raw());
                    last = lease.token().raw();
                    counter.write(counter.read().expect("a number") + 1).expect("written");
                    let _ = lease.release().await.expect("released");
                }
            });
        }
        tasks.join_all().await;
    });
    for program in &mut programs {
        program.answer();
    }
    assert_eq!(counter.read().expect("a number"), TURNS * 4);
}

/// Each holder has the lock soon after the one before it, in the order of the queue.
fn waiters_share_one_queue(setup: &Setup) {
    let mut program = setup.start();
    setup.run(async {
        let one = setup.tenure("").await;
        let two = setup.tenure("").await;
        let first = one.mutex("in/line").acquire().await.expect("acquired");
        program.ask(&json!({"do": "lock", "key": setup.theirs("in/line")}));
        setup.until_entries("in/line", 2);
        let last = acquiring(two.mutex("in/line"));
        setup.until_entries("in/line", 3);
        // This outlasts a session. A waiter that is refreshed keeps its position.
        tokio::time::sleep(Duration::from_secs(SECONDS) * 3 / 2).await;
        assert!(program.is_silent() && !last.is_finished(), "two hold it");
        let token = first.token().raw();
        let _ = first.release().await.expect("released");
        let second =
            program.answer()["token"].as_str().map_or(token + 1, |token| token.parse().expect("a number"));
        assert!(second > token, "{second} after {token}");
        assert!(!last.is_finished(), "it passed");
        assert!(one.mutex("in/line").try_acquire().await.expect("an answer").is_none());
        let seen = one.inspect("in/line").await.expect("a view").holders;
        assert_eq!(seen.iter().map(|holder| holder.owner).collect::<Vec<_>>(), [None], "it is none of ours");
        program.ask(&json!({"do": "unlock"}));
        program.answer();
        let last = tokio::time::timeout(SOON, last).await.expect("in time").expect("no panic");
        assert!(last.token().raw() >= second);
        let _ = last.release().await.expect("released");
    });
}

/// When a holder of either kind dies, a waiter of the other kind gets the lock.
fn a_dead_holder_is_replaced(setup: &Setup) {
    let mut program = setup.start();
    let mut other = setup.start();
    program.ask(&json!({"do": "lock", "key": setup.theirs("killed")}));
    program.answer();
    drop(program);
    let begun = Instant::now();
    setup.run(async {
        let tenure = setup.tenure("").await;
        tokio::time::timeout(SOON, take_a_turn(tenure.mutex("killed"))).await.expect("in time");
    });
    assert!(begun.elapsed() < Duration::from_secs(SECONDS * 2), "after {:?}", begun.elapsed());

    let mut worker = Command::new(env!("CARGO_BIN_EXE_tenure-worker"));
    worker.args(["hold", &setup.url(""), "killed"]).arg(setup.folder()).arg((SECONDS * 1000).to_string());
    let mut worker = worker.spawn().expect("it starts");
    setup.until_entries("killed", 1);
    other.ask(&json!({"do": "lock", "key": setup.theirs("killed")}));
    setup.until_entries("killed", 2);
    worker.kill().and_then(|()| worker.wait()).expect("killed");
    other.answer();
}

fn both_see_the_same_leader(setup: &Setup) {
    let mut one = setup.start();
    let mut two = setup.start();
    let key = setup.theirs("office");
    setup.run(async {
        let election = setup.tenure(setup.peer.elects.expect("it elects")).await.election("office");
        let leadership = election.campaign("tenure").await.expect("it leads");
        one.ask(&json!({"do": "leader", "key": key}));
        let seen = one.answer();
        let seen = seen["value"].as_str().expect("there is a leader").lines().last();
        assert_eq!(seen, Some("tenure"));
        two.ask(&json!({"do": "campaign", "key": key, "value": "theirs"}));
        setup.until_entries("office", 2);
        assert!(two.is_silent(), "two lead");
        let _ = leadership.resign().await.expect("resigned");
        two.answer();
        assert_eq!(election.leader().await.expect("an answer").expect("there is a leader").value, b"theirs");
        two.ask(&json!({"do": "resign"}));
        two.answer();
        assert!(election.leader().await.expect("an answer").is_none());
    });
}
