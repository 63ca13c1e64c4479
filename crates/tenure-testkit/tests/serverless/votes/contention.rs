//! Redlock clients that compete for one key, on simulated servers and the paused clock.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tenure::engine::redis::redlock::Redlock;
use tenure::internals::redlock::Voter;
use tenure::{Background, Tenure};
use tenure_lab::chaos::{ChaosVoter, Faults};
use tenure_lab::sim::votes::{self, Channels};
use tokio::time::{Instant, sleep};

const MS: Duration = Duration::from_millis(1);
const TTL: Duration = Duration::from_secs(30);
const RUN: Duration = Duration::from_secs(1);

/// The network between the clients and one server.
#[derive(Clone, Copy)]
enum Link {
    /// Each message takes up to a millisecond.
    Fast,
    Slow,
    Down,
    /// A third of the hints is lost, and others are late.
    Lossy,
}

struct Deployment {
    servers: Vec<(Arc<dyn Voter>, Arc<Channels>, Link)>,
    clients: u64,
}

impl Deployment {
    fn new(links: &[Link]) -> Deployment {
        let server = |link: &Link| {
            let voter: Arc<dyn Voter> = votes::voter(TTL);
            (voter.clone(), Channels::new(voter), *link)
        };
        Deployment { servers: links.iter().map(server).collect(), clients: 0 }
    }

    /// Returns a client. One without hints neither publishes nor subscribes, like one that lacks the permissions.
    fn client(&mut self, has_hints: bool) -> Tenure {
        self.clients += 1;
        let mut voters = Vec::<Arc<dyn Voter>>::new();
        for (number, (voter, channels, link)) in (0..).zip(&self.servers) {
            let faults = match link {
                Link::Fast | Link::Down => Faults { delay: MS, ..Faults::none() },
                Link::Slow => Faults { delay: MS * 400, ..Faults::none() },
                Link::Lossy => Faults { delay: MS, lost_push: 300, late_push: 100, ..Faults::none() },
            };
            let voter = if has_hints { channels.connect() } else { voter.clone() };
            let voter = ChaosVoter::new(voter, faults, self.clients * 10 + number);
            if matches!(link, Link::Down) {
                voter.die();
            }
            voters.push(Arc::new(voter));
        }
        let background = Background::on_this_runtime(self.clients);
        Tenure::with_background(Arc::new(Redlock::over(voters, TTL, &background)), background)
    }

    fn subscriptions(&self) -> usize {
        self.servers.iter().map(|(_, channels, _)| channels.subscriptions()).sum()
    }
}

#[derive(Debug)]
struct Figures {
    holder_changes_per_second: u64,
    p99_wait: Duration,
    /// The number of acquisitions of each client.
    shares: Vec<usize>,
}

impl Figures {
    fn assert_fast_and_fair(&self, changes_per_second: u64) {
        assert!(self.holder_changes_per_second >= changes_per_second, "{self:?}");
        assert!(self.p99_wait <= MS * 100, "{self:?}");
        assert!(self.shares.iter().min().unwrap() * 2 >= *self.shares.iter().max().unwrap(), "{self:?}");
    }
}

/// Each client acquires the key, holds it for a millisecond, releases it, and immediately acquires it again.
async fn compete(clients: &[Tenure]) -> Figures {
    // The first acquire of each client learns the servers' clocks.
    for client in clients {
        let _ = client.mutex("warm-up").acquire().await.unwrap().release().await.unwrap();
    }
    let end = Instant::now() + RUN;
    let work = async |(number, client): (usize, &Tenure)| {
        let mut holds = Vec::new();
        while Instant::now() < end {
            let begun = Instant::now();
            let lease = client.mutex("hot").ttl(TTL).acquire().await.unwrap();
            let entered = Instant::now();
            sleep(MS).await;
            holds.push((entered, Instant::now(), lease.token(), number, entered - begun));
            let _ = lease.release().await.unwrap();
        }
        holds
    };
    let holds = join_all(clients.iter().enumerate().map(work)).await;
    let shares = holds.iter().map(Vec::len).collect();
    let mut holds = holds.concat();
    holds.sort_unstable();
    let mut changes = 0;
    for [(_, left, earlier_token, earlier, _), (entered, _, token, client, _)] in holds.array_windows() {
        assert!(left <= entered && earlier_token < token, "two clients held the key, or a token fell");
        changes += u64::from(earlier != client && *entered < end);
    }
    let mut waits: Vec<Duration> = holds.iter().map(|(.., wait)| *wait).collect();
    waits.sort_unstable();
    let p99_wait = waits[waits.len() * 99 / 100];
    let figures = Figures { holder_changes_per_second: changes / RUN.as_secs(), p99_wait, shares };
    println!("{figures:?}");
    figures
}

async fn eight_compete(links: &[Link], has_hints: fn(usize) -> bool) -> Figures {
    let mut deployment = Deployment::new(links);
    let clients: Vec<Tenure> = (0..8).map(|number| deployment.client(has_hints(number))).collect();
    let figures = compete(&clients).await;
    sleep(MS * 100).await;
    assert_eq!(deployment.subscriptions(), 0, "a subscription outlived its wait");
    figures
}

/// A handoff takes at least 5 ms here: the hold, and four messages.
#[tokio::test(start_paused = true)]
async fn eight_clients_take_turns() {
    let hinted = eight_compete(&[Link::Fast; 5], |_| true).await;
    hinted.assert_fast_and_fair(170);
    let polling = eight_compete(&[Link::Fast; 5], |_| false).await;
    assert!(polling.holder_changes_per_second > 0 && polling.p99_wait > MS * 100, "{polling:?}");
}

/// A round takes longer than the poll interval, so polls would disturb the turns.
#[tokio::test(start_paused = true)]
async fn forty_clients_are_served_as_fast_as_eight() {
    let mut deployment = Deployment::new(&[Link::Fast; 3]);
    let clients: Vec<Tenure> = (0..40).map(|_| deployment.client(true)).collect();
    let figures = compete(&clients).await;
    assert!(figures.holder_changes_per_second >= 170 && figures.p99_wait <= MS * 250, "{figures:?}");
}

#[tokio::test(start_paused = true)]
async fn a_minority_that_is_down_stalls_nobody() {
    eight_compete(&[Link::Down, Link::Fast, Link::Fast], |_| true).await.assert_fast_and_fair(170);
}

#[tokio::test(start_paused = true)]
async fn a_minority_that_is_slow_stalls_nobody() {
    let links = [Link::Slow, Link::Fast, Link::Slow, Link::Fast, Link::Fast];
    eight_compete(&links, |_| true).await.assert_fast_and_fair(170);
}

#[tokio::test(start_paused = true)]
async fn lost_hints_starve_nobody() {
    let figures = eight_compete(&[Link::Lossy; 3], |_| true).await;
    assert!(figures.shares.iter().all(|share| *share >= 3), "{figures:?}");
}

#[tokio::test(start_paused = true)]
async fn clients_with_and_without_hints_all_get_the_key() {
    let figures = eight_compete(&[Link::Fast; 3], |number| number % 2 == 0).await;
    assert!(figures.shares.iter().all(|share| *share >= 1), "{figures:?}");
}

#[tokio::test(start_paused = true)]
async fn a_releaser_gives_way_to_a_waiter_but_not_to_one_that_has_left() {
    let mut deployment = Deployment::new(&[Link::Fast; 3]);
    let holder = deployment.client(true).mutex("k");
    let waiter = deployment.client(true).mutex("k");
    let lease = holder.acquire().await.unwrap();
    let waiting = async {
        let lease = waiter.acquire().await.unwrap();
        let token = lease.token();
        let _ = lease.release().await.unwrap();
        token
    };
    let returning = async {
        sleep(MS * 500).await;
        let _ = lease.release().await.unwrap();
        holder.acquire().await.unwrap()
    };
    let (between, lease) = tokio::join!(waiting, returning);
    assert!(between < lease.token());

    assert!(waiter.acquire_within(MS * 200).await.unwrap_err().is_timed_out());
    sleep(MS * 50).await;
    assert_eq!(deployment.subscriptions(), 0);
    let _ = lease.release().await.unwrap();
    let _lease = holder.acquire_within(MS * 3).await.expect("one round trip is enough");
}
