//! Redlock clients at different distances from the simulated servers, on the paused clock.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use tenure::engine::redis::redlock::Redlock;
use tenure::engine::{Holder, Page};
use tenure::internals::redlock::{Bid, Held, Listener, Release, Removal, Voter, Votes};
use tenure::{Background, Key, Result, Tenure};
use tenure_lab::sim::votes::{self, Channels};
use tokio::time::{Instant, sleep};

const MS: Duration = Duration::from_millis(1);
const TTL: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Reservations {
    Delivered,
    Lost,
}

/// A voter whose messages all take the same time.
#[derive(Debug)]
struct Distant {
    voter: Arc<dyn Voter>,
    one_way: Duration,
    reservations: Reservations,
}

impl Distant {
    async fn round_trip<T>(&self, request: impl Future<Output = T>) -> T {
        sleep(self.one_way).await;
        let reply = request.await;
        sleep(self.one_way).await;
        reply
    }
}

fn after(delay: Duration, action: impl FnOnce() + Send + 'static) {
    tokio::spawn(async move {
        sleep(delay).await;
        action();
    });
}

#[async_trait]
impl Voter for Distant {
    async fn bid(&self, bids: &[Bid]) -> Result<Votes> {
        self.round_trip(self.voter.bid(bids)).await
    }

    async fn renew(&self, holds: &[Held]) -> Result<Vec<Option<Duration>>> {
        self.round_trip(self.voter.renew(holds)).await
    }

    async fn release(&self, releases: &[Release]) -> Result<Vec<Option<bool>>> {
        self.round_trip(self.voter.release(releases)).await
    }

    async fn release_and_announce(&self, releases: &[Release]) -> Result<Vec<Option<Removal>>> {
        self.round_trip(self.voter.release_and_announce(releases)).await
    }

    fn announces(&self) -> bool {
        true
    }

    fn subscribe(&self, key: &Key, listener: Listener) {
        let one_way = self.one_way;
        let delayed = Listener::new(move |notice| {
            let listener = listener.clone();
            after(one_way, move || listener.notify(notice));
        });
        let voter = self.voter.clone();
        let key = key.clone();
        after(one_way, move || voter.subscribe(&key, delayed));
    }

    fn unsubscribe(&self, key: &Key) {
        let voter = self.voter.clone();
        let key = key.clone();
        after(self.one_way, move || voter.unsubscribe(&key));
    }

    async fn reserve(&self, key: &Key, period: Duration, ttl: Duration) -> Result<()> {
        if self.reservations == Reservations::Lost {
            return Ok(());
        }
        self.round_trip(self.voter.reserve(key, period, ttl)).await
    }

    async fn inspect(&self, key: &Key) -> Result<Option<Holder>> {
        self.round_trip(self.voter.inspect(key)).await
    }

    async fn list(&self, starts_with: &str, after: Option<&str>) -> Result<Page> {
        self.round_trip(self.voter.list(starts_with, after)).await
    }
}

/// Lets one client per distance, in milliseconds, acquire a key in a loop. Returns the number of grants of each.
async fn compete(distances: &[u32], hold: Duration, reservations: Reservations) -> Vec<usize> {
    let servers = [(); 3].map(|()| Channels::new(votes::voter(TTL)));
    let end = Instant::now() + (hold * 120).max(Duration::from_secs(10));
    let work = async |(seed, distance): (u64, &u32)| {
        let connect = |server: &Arc<Channels>| -> Arc<dyn Voter> {
            Arc::new(Distant { voter: server.connect(), one_way: MS * *distance, reservations })
        };
        let background = Background::on_this_runtime(seed);
        let engine = Redlock::over(servers.iter().map(connect).collect(), TTL, &background);
        let mutex = Tenure::with_background(Arc::new(engine), background).mutex("hot").ttl(TTL);
        let mut grants = 0;
        while Instant::now() < end {
            let lease = mutex.acquire().await.unwrap();
            grants += usize::from(Instant::now() < end);
            sleep(hold).await;
            let _ = lease.release().await.unwrap();
        }
        grants
    };
    let grants = join_all((1..).zip(distances).map(work)).await;
    println!("{distances:?} ms away, holding for {hold:?}, reservations {reservations:?}: {grants:?}");
    grants
}

#[tokio::test(start_paused = true)]
async fn near_and_distant_clients_take_turns() {
    for distances in [&[1, 36][..], &[1, 1, 36], &[1, 1, 16], &[1, 1, 1, 1, 36], &[1, 36, 36, 36]] {
        let grants = compete(distances, MS * 150, Reservations::Delivered).await;
        assert!(grants.iter().min().unwrap() * 3 >= *grants.iter().max().unwrap(), "{grants:?}");
    }
}

/// The farthest client misses several releases while its messages travel, so its share is smaller.
#[tokio::test(start_paused = true)]
async fn competing_reservations_starve_nobody() {
    let grants = compete(&[1, 16, 36, 100], MS * 150, Reservations::Delivered).await;
    assert!(grants.iter().all(|count| *count >= 5), "{grants:?}");
}

/// This shows that the scenario needs reservations.
#[tokio::test(start_paused = true)]
async fn lost_reservations_harm_only_the_distant_client() {
    let grants = compete(&[1, 1, 36], MS * 150, Reservations::Lost).await;
    assert!(grants[2] * 3 < grants[0].min(grants[1]), "{grants:?}");
}

/// The key changes hands many times during one round trip of the distant client.
#[tokio::test(start_paused = true)]
async fn short_holds_do_not_starve_a_distant_client() {
    for distances in [&[1, 36][..], &[1, 1, 36]] {
        let grants = compete(distances, MS, Reservations::Delivered).await;
        assert!(grants.iter().all(|count| *count >= 12), "{grants:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn reservations_do_not_slow_clients_at_equal_distances() {
    for (distance, hold) in [(1, MS), (3, MS), (10, MS), (10, MS * 150), (36, MS * 150)] {
        let with: usize = compete(&[distance; 4], hold, Reservations::Delivered).await.iter().sum();
        let without: usize = compete(&[distance; 4], hold, Reservations::Lost).await.iter().sum();
        assert!(with * 100 >= without * 95, "{with} grants instead of {without}");
    }
}
