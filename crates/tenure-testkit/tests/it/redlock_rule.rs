//! A Redlock server's voting rule exists in Lua, and in Rust for the simulator. Both must give the same replies.

use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tenure::engine::Owner;
use tenure::engine::redis::redlock::Redlock;
use tenure::internals::redlock::{Bid, Held, Release, Vote, Voter};
use tenure::{Background, Key};
use tenure_lab::patience::HANG;
use tenure_lab::sim::votes;
use tenure_testkit::harness::RedlockHarness;

/// No lock expires during the comparison.
const TTL: Duration = Duration::from_secs(50);
const SECOND: u64 = 1_000_000;
const HOUR: Duration = Duration::from_secs(3600);
const STEPS: usize = 1_000;

/// A request, with ballots in microseconds from a moment that both servers know by their own clocks.
struct Step {
    what: u32,
    key: Key,
    owner: Owner,
    ballot: i64,
    last: i64,
    again: bool,
}

impl Step {
    fn random_request(random: &mut StdRng) -> Step {
        // The ballots are forgotten, old, current, ahead within the limit, or too far ahead.
        let ballot = |random: &mut StdRng| {
            let seconds = [-4_000, -3_000, -1, -1, 0, 0, 0, 8, 50][random.random_range(0..9)];
            seconds * 1_000_000 + random.random_range(0..6)
        };
        Step {
            what: random.random_range(0..10),
            key: Key::new(format!("k{}", random.random_range(0..300))).unwrap(),
            owner: Owner::from_id(random.random_range(1..4)),
            ballot: ballot(random),
            last: ballot(random),
            again: random.random_bool(0.3),
        }
    }

    /// The voter's reply, without what depends on the time.
    async fn send(&self, voter: &Arc<dyn Voter>, start: u64) -> String {
        let at = |ballot: i64| start.checked_add_signed(ballot).unwrap();
        let held = |ballot| Held { key: self.key.clone(), owner: self.owner, ballot, ttl: TTL };
        let some = (!self.again).then(|| at(self.ballot));
        match self.what {
            0..5 => {
                let bid = Bid { again: self.again, ..bid(self.key.clone(), self.owner, at(self.ballot)) };
                match voter.bid(&[bid]).await.unwrap().says.remove(0) {
                    Vote::Held { .. } => "held".to_owned(),
                    // What the voter has forgotten depends on the time.
                    Vote::Old { last } if last < at(-3_500_000_000) => "long forgotten".to_owned(),
                    Vote::Old { last } => format!("old: {}", last.wrapping_sub(start).cast_signed()),
                    other => format!("{other:?}"),
                }
            }
            5..7 => format!("renewed: {}", voter.renew(&[held(some)]).await.unwrap()[0].is_some()),
            7..9 => {
                let back = Release { held: held(some), last: at(self.last) };
                format!("released: {}", voter.release(&[back]).await.unwrap()[0] == Some(true))
            }
            _ => {
                let holder = voter.inspect(&self.key).await.unwrap();
                let seen = holder.map(|holder| {
                    (holder.owner, holder.raw.map(|raw| raw.wrapping_sub(start).cast_signed()))
                });
                format!("{seen:?}")
            }
        }
    }
}

fn bid(key: Key, owner: Owner, ballot: u64) -> Bid {
    Bid { key, owner, ballot, ttl: TTL, value: Vec::new(), since_unix_ms: 0, again: false }
}

async fn clock(voter: &Arc<dyn Voter>) -> u64 {
    voter.bid(&[bid(Key::new("clock").unwrap(), Owner::from_id(9), 1)]).await.unwrap().clock
}

async fn first_voter(url: &str, background: &Background) -> Arc<dyn Voter> {
    Redlock::options(url).unwrap().request_limit(HANG).voters(background).await.unwrap().remove(0)
}

async fn vote(voter: &Arc<dyn Voter>, ballot: u64) -> Vote {
    voter.bid(&[bid(Key::new("k").unwrap(), Owner::from_id(1), ballot)]).await.unwrap().says.remove(0)
}

async fn release(voter: &Arc<dyn Voter>, last: u64) {
    let held = Held { key: Key::new("k").unwrap(), owner: Owner::from_id(1), ballot: None, ttl: TTL };
    voter.release(&[Release { held, last }]).await.unwrap();
}

/// Reads the state of the first server under the prefix `new:`, which begins with a quarantine.
fn quarantine_mark(harness: &RedlockHarness) -> String {
    harness.servers()[0].raw(0).unwrap().demand(&["GET", "new:tenure:voter"]).unwrap().text().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_simulated_rule_is_that_of_the_server() {
    let harness = RedlockHarness::of(3);
    let background = Background::threads().unwrap();
    let real = first_voter(&harness.url(), &background).await;
    let simulated: Arc<dyn Voter> = votes::voter(TTL);
    let here = clock(&simulated).await;
    let there = clock(&real).await;
    let mut random = StdRng::seed_from_u64(7);
    let mut answers = std::collections::BTreeSet::new();
    for number in 0..STEPS {
        let step = Step::random_request(&mut random);
        let simulated = step.send(&simulated, here).await;
        let real = step.send(&real, there).await;
        let Step { what, key, owner, ballot, last, again } = step;
        assert_eq!(simulated, real, "step {number}: {what} {key} {owner} {ballot} {last} {again}");
        answers.insert(simulated.split([':', '(']).next().unwrap_or_default().to_owned());
    }
    // Every kind of reply has occurred.
    let expected = ["Far", "None", "Some", "Yes", "held", "long forgotten", "old", "released", "renewed"];
    assert!(answers.iter().eq(expected.iter()), "{answers:?}");
}

#[tokio::test]
async fn a_release_blocks_a_ballot_that_only_faster_clocks_accept_so_far() {
    let harness = RedlockHarness::of(3);
    let background = Background::threads().unwrap();
    for voter in [first_voter(&harness.url(), &background).await, votes::voter(TTL)] {
        let ballot = clock(&voter).await + 19 * SECOND;
        release(&voter, ballot).await;
        release(&voter, ballot + 3600 * SECOND).await;
        let says = vote(&voter, ballot).await;
        assert!(matches!(says, Vote::Old { last } if last == ballot), "{voter:?}: {says:?}");
    }
}

#[tokio::test]
async fn a_release_outlasts_the_shortening_of_a_quarantine() {
    let harness = RedlockHarness::of(3);
    let background = Background::threads().unwrap();
    let voter = first_voter(&format!("{}&prefix=new:", harness.url()), &background).await;
    let ballot = clock(&voter).await;
    release(&voter, ballot).await;
    voter.forgot(quarantine_mark(&harness).as_bytes(), HOUR * 24).await.unwrap();
    assert!(matches!(vote(&voter, ballot).await, Vote::Old { .. }));
    assert!(matches!(vote(&voter, ballot + 1).await, Vote::Yes));
}

#[tokio::test]
async fn a_long_uptime_admits_no_ballot_that_a_replaced_server_may_have_accepted() {
    let background = Background::threads().unwrap();
    for (age, is_declared_new) in [(HOUR, false), (HOUR * 24 * 400, false), (Duration::MAX, true)] {
        let harness = RedlockHarness::of(3);
        let before = clock(&first_voter(&harness.url(), &background).await).await;
        let url = harness.url().replace("max_ttl=3h", "max_ttl=3s&prefix=new:");
        let voter = first_voter(&url, &background).await;
        voter.forgot(quarantine_mark(&harness).as_bytes(), age).await.unwrap();
        // This ballot was 10 s ahead when a lock was granted that has just expired.
        match vote(&voter, before + 7 * SECOND).await {
            Vote::Yes if is_declared_new => {}
            Vote::Old { last } if !is_declared_new => {
                assert!(
                    matches!(vote(&voter, last + 1).await, Vote::Yes),
                    "the server must vote immediately"
                );
            }
            says => panic!("{age:?}: {says:?}"),
        }
    }
}
