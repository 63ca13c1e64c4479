//! Random operations on a real server against the rule of the memory engine, step by step.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::server::Raw;
use super::*;

/// How many seeds are tried; `TENURE_SIM_SEEDS` says another number.
const ROUNDS: u64 = 60;
const STEPS: usize = 50;
/// A pushed hold and a queue entry last three seconds: a round that took longer proves nothing.
const LONGEST_ROUND: Duration = Duration::from_secs(2);

/// The expected state of the store: the holders, and the waiters with whether each can be notified.
#[derive(Default)]
struct Model {
    inside: Vec<(Owner, Mode)>,
    waiting: Vec<(Owner, Mode, bool)>,
    /// The waiters that the last step admitted by notification.
    pushed: Vec<Owner>,
}

impl Model {
    fn modes(&self) -> Vec<Mode> {
        self.inside.iter().map(|one| one.1).collect()
    }

    fn settle(&mut self) {
        loop {
            let enter = admission::admitted(self.modes(), self.waiting.iter().map(|one| one.1));
            if enter == 0 {
                return;
            }
            for (owner, mode, listens) in self.waiting.drain(..enter) {
                if listens {
                    self.inside.push((owner, mode));
                    self.pushed.push(owner);
                }
            }
        }
    }

    /// Whether a claim should be granted.
    fn claim(&mut self, claim: &Claim) -> bool {
        let others = self.inside.iter().filter(|one| one.0 != claim.owner).map(|one| one.1);
        if let Some(at) = self.inside.iter().position(|one| one.0 == claim.owner) {
            if !admission::fits(others, claim.mode) {
                return false;
            }
            self.inside[at].1 = claim.mode;
            self.settle();
            return true;
        }
        let ahead = others.chain(self.waiting.iter().map(|one| one.1));
        let enters = admission::fits(ahead, claim.mode);
        if enters {
            self.inside.push((claim.owner, claim.mode));
        } else if claim.join {
            self.waiting.push((claim.owner, claim.mode, true));
        }
        enters
    }

    fn remove(&mut self, owner: Owner) -> bool {
        let before = self.inside.len() + self.waiting.len();
        self.inside.retain(|one| one.0 != owner);
        self.waiting.retain(|one| one.0 != owner);
        self.inside.len() + self.waiting.len() < before
    }
}

struct Round<'a> {
    redis: &'a Redis,
    raw: &'a mut Raw,
    random: StdRng,
    key: Key,
    /// Of how many permits the key is; 0: it is a lock.
    permits: u32,
    owners: u128,
    model: Model,
    wakes: BTreeMap<Owner, Wake>,
    last: u64,
    begun: Instant,
    /// The round and step that replay a failure.
    at: (u64, usize),
}

impl Round<'_> {
    /// Asserts, unless the machine stalled and holds expired meanwhile.
    fn must(&self, right: bool, what: impl FnOnce() -> String) {
        assert!(right || self.is_over(), "seed and step {:?}: {}", self.at, what());
    }

    fn is_over(&self) -> bool {
        self.begun.elapsed() > LONGEST_ROUND
    }

    fn mode(&mut self) -> Mode {
        match self.permits {
            0 if self.random.random_bool(0.35) => Mode::Exclusive,
            0 => Mode::Shared,
            of => Mode::Permits { take: self.random.random_range(1..=of), of },
        }
    }

    fn some_of(&mut self, inside: bool) -> Option<Owner> {
        let all: Vec<Owner> = match inside {
            true => self.model.inside.iter().map(|one| one.0).collect(),
            false => self.model.waiting.iter().map(|one| one.0).collect(),
        };
        (!all.is_empty()).then(|| all[self.random.random_range(0..all.len())])
    }

    fn name(&self, helper: &str) -> String {
        format!("tenure:{{{}}}:{helper}", self.key.as_str())
    }

    fn claim_of(&self, owner: Owner) -> Claim {
        Claim { owner, ..claim(&self.key, 1, true) }
    }

    async fn claim(&mut self, owner: Owner) {
        let claim = Claim { mode: self.mode(), join: self.random.random_bool(0.8), ..self.claim_of(owner) };
        let enters = self.model.claim(&claim);
        let answer = self.redis.claim(&claim).await.unwrap();
        self.must(enters == matches!(answer, Answer::Granted(_)), || {
            format!("{claim:?} was answered {answer:?}")
        });
        match answer {
            Answer::Granted(grant) => self.number(grant.raw),
            Answer::Busy(busy) if self.model.waiting.last().is_some_and(|last| last.0 == owner) => {
                self.wakes.insert(owner, busy.wake);
            }
            Answer::Busy(_) => {}
        }
    }

    fn number(&mut self, raw: u64) {
        self.must(raw > self.last, || format!("{raw} after {}", self.last));
        self.last = raw;
    }

    async fn renew(&mut self, owner: Owner) {
        let renewed = self.redis.renew(&[self.claim_of(owner).stake()]).await.remove(0);
        let inside = self.model.inside.iter().any(|one| one.0 == owner);
        // A waiter that gets the key by its own refresh learns of it from the notification in flight.
        let waits = self.model.waiting.iter().any(|one| one.0 == owner) || self.model.pushed.contains(&owner);
        let right = match &renewed {
            Renewed::Kept(_) => inside,
            Renewed::Waiting(_) => waits,
            Renewed::Lost => !inside && !waits,
            Renewed::Unknown(_) => false,
        };
        self.must(right, || format!("{owner} was told {renewed:?}"));
    }

    /// The hold that ends next ends now: what the clock would do is done by hand.
    async fn expire(&mut self) {
        let (lock, holders) = (self.key.as_str().to_owned(), self.name("holders"));
        let next = self.raw.texts(&["ZRANGEBYSCORE", &holders, "2", "+inf", "LIMIT", "0", "1"]);
        let owner = match (&self.model.inside[..], next.first()) {
            ([], _) => return,
            ([(owner, Mode::Exclusive)], _) => *owner,
            (_, next) => next.expect("the key has a shared holder").parse().unwrap(),
        };
        self.model.remove(owner);
        if self.model.inside.is_empty() {
            self.raw.number(&["DEL", &lock]);
        } else {
            self.raw.number(&["ZADD", &holders, "1", &owner.to_string()]);
        }
        self.ask_again().await;
    }

    /// A waiting client dies: its queue entry expires, or its channel has no subscriber.
    async fn lose_client(&mut self) {
        let Some(owner) = self.some_of(false) else { return };
        let (entries, field) = (self.name("entries"), owner.to_string());
        let entry = self.raw.text(&["HGET", &entries, &field]);
        let mut parts: Vec<&str> = entry.split('|').collect();
        if self.random.random_bool(0.5) {
            parts[0] = "1";
            self.model.remove(owner);
        } else {
            parts[4] = "nobody";
            self.model.waiting.iter_mut().filter(|one| one.0 == owner).for_each(|one| one.2 = false);
        }
        self.raw.number(&["HSET", &entries, &field, &parts.join("|")]);
        self.wakes.remove(&owner);
        self.ask_again().await;
    }

    /// A waiter refreshes its entry, as the head of the queue does when a hold may have ended.
    async fn ask_again(&mut self) {
        if let Some(owner) = self.some_of(false) {
            self.model.settle();
            self.renew(owner).await;
        }
    }

    async fn step(&mut self) {
        self.model.pushed.clear();
        match self.random.random_range(0..100) {
            0..45 => {
                self.owners += 1;
                self.claim(Owner::from_id(self.owners)).await;
            }
            45..57 => {
                if let Some(owner) = self.some_of(true) {
                    self.claim(owner).await;
                }
            }
            57..82 => {
                let inside = self.random.random_bool(0.75);
                let owner = self.some_of(inside).unwrap_or(Owner::from_id(u128::MAX));
                self.wakes.remove(&owner);
                let held = self.model.remove(owner);
                self.model.settle();
                let released = self.redis.release(&self.claim_of(owner).stake()).await.unwrap();
                self.must((released == Released::Released) == held, || format!("{owner}: {released:?}"));
            }
            82..87 => self.expire().await,
            87..91 => self.lose_client().await,
            91..95 => {
                // A foreign program finds the key free exactly if it has no holder.
                let taken = self.raw.request(&["SET", self.key.as_str(), "foreign", "NX", "PX", "20000"]);
                self.must((taken == Value::Ok) == self.model.inside.is_empty(), || {
                    format!("a foreign SET NX was answered {taken:?}")
                });
                if taken == Value::Ok {
                    self.raw.number(&["DEL", self.key.as_str()]);
                }
            }
            _ => {
                let inside = self.random.random_bool(0.5);
                let owner = self.some_of(inside).unwrap_or(Owner::from_id(u128::MAX));
                self.renew(owner).await;
            }
        }
        self.compare().await;
    }

    async fn compare(&mut self) {
        let view = self.redis.look(&self.key).await.unwrap();
        let mut found: Vec<_> = view.holders.iter().map(|one| (one.owner.unwrap(), one.mode)).collect();
        found.sort();
        self.model.inside.sort();
        self.must(found == self.model.inside, || format!("{found:?} are in, not {:?}", self.model.inside));
        let waiting: Vec<Owner> = self.model.waiting.iter().map(|one| one.0).collect();
        self.must(view.waiters == waiting, || format!("{:?} wait, not {waiting:?}", view.waiters));
        // Notifications arrive on the connection of the look, before its reply.
        let mut woken = Vec::new();
        for (owner, wake) in &mut self.wakes {
            match poll_once(wake) {
                Poll::Ready(Woken::Granted(grant)) => woken.push((grant.raw, *owner)),
                Poll::Ready(Woken::Ask) => panic!("{owner} was told to ask"),
                Poll::Pending => {}
            }
        }
        woken.sort();
        woken.iter().for_each(|(raw, _)| self.number(*raw));
        let woken: Vec<Owner> = woken.into_iter().map(|one| one.1).collect();
        woken.iter().for_each(|owner| drop(self.wakes.remove(owner)));
        self.must(woken == self.model.pushed, || {
            format!("{woken:?} were woken, not {:?}", self.model.pushed)
        });
        let left = self.raw.number(&["PTTL", self.key.as_str()]);
        let longest = view.holders.iter().map(|one| i64::try_from(one.remaining.as_millis()).unwrap()).max();
        let right = longest.map_or(left == -2, |longest| (longest - 2_000..=longest + 2_000).contains(&left));
        self.must(right, || format!("the lock lasts {left} ms, its holders {longest:?}"));
    }
}

#[tokio::test]
async fn random_steps_follow_the_rule_of_the_line() {
    let (server, redis, _) = start().await;
    let mut raw = server.raw();
    let rounds = std::env::var("TENURE_SIM_SEEDS").map_or(ROUNDS, |number| number.parse().unwrap());
    for seed in 0..rounds {
        let mut random = StdRng::seed_from_u64(seed);
        let permits = if random.random_bool(0.6) { 0 } else { random.random_range(1..7) };
        let mut round = Round {
            redis: &redis,
            raw: &mut raw,
            random,
            key: key(&format!("k{seed}")),
            permits,
            owners: u128::from(seed) << 32,
            model: Model::default(),
            wakes: BTreeMap::new(),
            last: 0,
            begun: Instant::now(),
            at: (seed, 0),
        };
        while round.at.1 < STEPS && !round.is_over() {
            round.step().await;
            round.at.1 += 1;
        }
    }
}
