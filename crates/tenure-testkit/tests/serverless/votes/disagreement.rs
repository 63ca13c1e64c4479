//! The Redlock engine on simulated servers that disagree about a key, on the paused clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use tenure::engine::redis::redlock::Redlock;
use tenure::engine::{AcquireRequest, Answer, Holder, Mode, Owner, Page};
use tenure::internals::redlock::{Bid, Held, Listener, Release, Vote, Voter, Votes};
use tenure::{Background, Error, ErrorKind, Key, Result, Tenure};
use tenure_lab::sim::votes::{self, Channels};
use tokio::time::sleep;

const TTL: Duration = Duration::from_secs(60);

/// A server that counts its requests, and that can be slow or fail to list.
#[derive(Debug)]
struct Server {
    inner: Arc<dyn Voter>,
    requests: AtomicU64,
    delay_ms: AtomicU64,
    fails_to_list: AtomicBool,
}

impl Server {
    async fn receive(&self) -> &dyn Voter {
        self.requests.fetch_add(1, Ordering::Relaxed);
        sleep(Duration::from_millis(self.delay_ms.load(Ordering::Relaxed))).await;
        &*self.inner
    }

    /// Grants `k` to an owner on this server alone.
    async fn grant(&self, owner: u128) {
        let owner = Owner::from_id(owner);
        let bid =
            Bid { key: key(), owner, ballot: 1, ttl: TTL, value: Vec::new(), since_unix_ms: 0, again: false };
        let ballot = self.inner.bid(std::slice::from_ref(&bid)).await.unwrap().clock - 1;
        assert!(matches!(self.inner.bid(&[Bid { ballot, ..bid }]).await.unwrap().says[0], Vote::Yes));
    }
}

#[async_trait]
impl Voter for Server {
    async fn bid(&self, bids: &[Bid]) -> Result<Votes> {
        self.receive().await.bid(bids).await
    }

    async fn renew(&self, holds: &[Held]) -> Result<Vec<Option<Duration>>> {
        self.receive().await.renew(holds).await
    }

    async fn release(&self, releases: &[Release]) -> Result<Vec<Option<bool>>> {
        self.receive().await.release(releases).await
    }

    fn announces(&self) -> bool {
        self.inner.announces()
    }

    fn subscribe(&self, key: &Key, listener: Listener) {
        // HELLO, SUBSCRIBE and PUBSUB NUMSUB.
        self.requests.fetch_add(if self.announces() { 3 } else { 0 }, Ordering::Relaxed);
        self.inner.subscribe(key, listener);
    }

    async fn inspect(&self, key: &Key) -> Result<Option<Holder>> {
        self.receive().await.inspect(key).await
    }

    async fn list(&self, starts_with: &str, after: Option<&str>) -> Result<Page> {
        if self.fails_to_list.load(Ordering::Relaxed) {
            return Err(Error::new(ErrorKind::Unavailable, "the connection was lost"));
        }
        self.receive().await.list(starts_with, after).await
    }
}

fn key() -> Key {
    Key::new("k").unwrap()
}

fn acquire_request(owner: Owner) -> AcquireRequest {
    AcquireRequest::new(key(), owner, Mode::Exclusive, TTL)
}

fn deployment(count: usize, has_hints: bool) -> (Vec<Arc<Server>>, Tenure) {
    let server = |_| {
        let voter = votes::voter(TTL);
        Arc::new(Server {
            inner: if has_hints { Channels::new(voter).connect() } else { voter },
            requests: AtomicU64::new(0),
            delay_ms: AtomicU64::new(0),
            fails_to_list: AtomicBool::new(false),
        })
    };
    let servers: Vec<Arc<Server>> = (0..count).map(server).collect();
    let background = Background::on_this_runtime(1);
    let voters = servers.iter().map(|server| server.clone() as Arc<dyn Voter>).collect();
    (servers, Tenure::with_background(Arc::new(Redlock::over(voters, TTL, &background)), background))
}

#[tokio::test(start_paused = true)]
async fn an_idle_waiter_sends_no_more_requests_than_one_that_polls() {
    // A lock on a bare majority makes every vote look split.
    for holding in [2, 3] {
        let mut requests = Vec::new();
        for has_hints in [true, false] {
            let (servers, tenure) = deployment(3, has_hints);
            for server in &servers[3 - holding..] {
                server.grant(7).await;
            }
            let error = tenure.mutex("k").acquire_within(Duration::from_secs(5)).await.unwrap_err();
            assert!(error.is_timed_out(), "{error}");
            requests.push(servers[0].requests.load(Ordering::Relaxed));
        }
        assert!(requests[0] <= requests[1], "with and without hints: {requests:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiter_gets_a_majority_that_needs_a_slow_server() {
    let (servers, tenure) = deployment(3, true);
    // A client died while it was bidding.
    servers[0].grant(7).await;
    servers[2].delay_ms.store(700, Ordering::Relaxed);
    let _lease = tenure.mutex("k").acquire_within(TTL / 3).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_waiter_does_not_wait_for_a_frozen_server_beyond_the_expiry_of_a_stray_vote() {
    for left_ms in [700, 2_000, 3_100, 5_000] {
        let (servers, tenure) = deployment(3, true);
        let left = Duration::from_millis(left_ms);
        servers[0].grant(7).await;
        sleep(TTL - left).await;
        servers[2].delay_ms.store(3_600_000, Ordering::Relaxed);
        let _ = tenure.mutex("clocks").acquire().await.unwrap().release().await.unwrap();
        let _lease = tenure.mutex("k").acquire_within(left + Duration::from_millis(150)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_listing_makes_up_for_each_server_that_fails() {
    for holding in [[0, 3, 4], [1, 3, 4], [0, 1, 4]] {
        let (servers, tenure) = deployment(5, false);
        for index in holding {
            servers[index].grant(7).await;
        }
        for server in &servers[..2] {
            server.fails_to_list.store(true, Ordering::Relaxed);
        }
        assert_eq!(tenure.list_held("", 10).await.unwrap().keys, [key()], "{holding:?}");
        servers[4].fails_to_list.store(true, Ordering::Relaxed);
        assert_eq!(tenure.list_held("", 10).await.unwrap_err().kind(), ErrorKind::Unavailable);
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_whose_majority_includes_a_slow_server_is_reported() {
    let (servers, tenure) = deployment(3, false);
    servers[0].grant(7).await;
    servers[2].grant(7).await;
    servers[2].delay_ms.store(500, Ordering::Relaxed);
    assert_eq!(tenure.inspect("k").await.unwrap().holders.len(), 1);
    assert_eq!(tenure.list_held("", 10).await.unwrap().keys, [key()]);
}

#[tokio::test(start_paused = true)]
async fn a_repeated_bid_is_undone_only_if_the_lock_is_lost() {
    for (lost_on, keeps_lock) in [(1, true), (2, false)] {
        let (servers, tenure) = deployment(3, false);
        let owner = Owner::from_id(7);
        let request = acquire_request(owner);
        assert!(matches!(tenure.engine().acquire(&request).await.unwrap(), Answer::Granted(_)));
        sleep(Duration::from_secs(1)).await;
        for server in &servers[..lost_on] {
            let held = Held { key: key(), owner, ballot: None, ttl: TTL };
            server.inner.release(&[Release { held, last: 0 }]).await.unwrap();
        }
        let answer = tenure.engine().acquire(&request).await.unwrap();
        assert_eq!(matches!(answer, Answer::Granted(_)), keeps_lock);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(servers[2].inner.inspect(&key()).await.unwrap().is_some(), keeps_lock);
    }
}

/// The process was paused while the reply to its renewal arrived, so the client's record of its bid has expired.
#[tokio::test(start_paused = true)]
async fn a_holder_can_update_a_lock_whose_renewal_it_has_not_seen() {
    let (servers, tenure) = deployment(3, false);
    let request = acquire_request(Owner::from_id(7));
    assert!(matches!(tenure.engine().acquire(&request).await.unwrap(), Answer::Granted(_)));
    sleep(TTL * 2 / 3).await;
    for server in &servers {
        let held = Held { key: key(), owner: request.owner, ballot: None, ttl: TTL };
        assert_eq!(server.inner.renew(&[held]).await.unwrap(), [Some(TTL)]);
    }
    sleep(TTL * 2 / 3).await;
    tenure.engine().update_lock(&request.lock_entry(), b"elected").await.unwrap();
}
