//! Many clients compete for one key while connections, scripts and the server keep failing.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rand::RngExt;
use tenure::Token;
use tenure_lab::proxy::{Direction, Proxy, Resp};
use tenure_lab::server::{RedisOptions, RedisServer};

use crate::support::command;

const CLIENTS: usize = 6;
/// The number of tasks in a client that hands the lock off locally.
const TASKS: usize = 3;
const TTL: Duration = Duration::from_millis(300);
const TIME: Duration = Duration::from_secs(5);

/// The protected resource: the current holder, and the greatest token so far.
#[derive(Default)]
struct Protected {
    inside: Option<Token>,
    largest: Option<Token>,
    entries: usize,
}

/// Acquires repeatedly. `excludes` says whether a valid lease must exclude all others. A server that loses locks cannot
/// guarantee that, so a token is then compared only with those granted before its acquire began.
async fn work(tenure: tenure::Tenure, protected: Arc<Mutex<Protected>>, until: Instant, excludes: bool) {
    let lock = tenure.mutex("torn").ttl(TTL);
    while Instant::now() < until {
        let before = protected.lock().unwrap().largest;
        let lease = match excludes {
            true => lock.acquire_within(Duration::from_secs(3)).await,
            false => lock.acquire().await,
        };
        let Ok(lease) = lease else { continue };
        let token = lease.token();
        assert!(Some(token) > before, "{token} was granted after {before:?}");
        let entered = {
            let mut protected = protected.lock().unwrap();
            // Like a fence, this rejects a stale holder.
            let entered = lease.is_held();
            if entered {
                let largest = protected.largest;
                assert!(!excludes || Some(token) > largest, "{token} entered after {largest:?}");
                assert_ne!(Some(token), largest, "granted twice");
                protected.largest = largest.max(Some(token));
                protected.inside = Some(token);
                protected.entries += 1;
            }
            entered
        };
        let pause = rand::rng().random_range(0..4);
        tokio::time::sleep(Duration::from_millis(pause)).await;
        {
            let mut protected = protected.lock().unwrap();
            let inside = protected.inside;
            if entered && excludes && lease.is_held() {
                assert_eq!(inside, Some(token), "entered beside a valid lease");
            }
            if inside == Some(token) {
                protected.inside = None;
            }
        }
        match pause {
            0 => drop(lease),
            _ => drop(lease.release().await),
        }
    }
}

/// Injects a fault every few milliseconds.
async fn inject_faults(server: &RedisServer, proxies: &[Proxy], until: Instant, flush: bool) {
    while Instant::now() < until {
        tokio::time::sleep(Duration::from_millis(rand::rng().random_range(5..80))).await;
        let proxy = &proxies[rand::rng().random_range(0..proxies.len())];
        match rand::rng().random_range(0..10) {
            0..=4 => proxy.cut(),
            5 => proxy.delay(Direction::Reply, Duration::from_millis(rand::rng().random_range(1..60))),
            6 => proxy.heal(),
            7 => drop(command(server, &["SCRIPT", "FLUSH"])),
            8 if flush => drop(command(server, &["FLUSHALL"])),
            8 => proxy.half_open(),
            _ => {
                server.pause().unwrap();
                tokio::time::sleep(Duration::from_millis(rand::rng().random_range(20..400))).await;
                server.resume().unwrap();
            }
        }
    }
    proxies.iter().for_each(Proxy::heal);
}

async fn run(flush: bool) {
    let server = RedisServer::start(RedisOptions::default()).unwrap();
    let protected = Arc::new(Mutex::new(Protected::default()));
    let until = Instant::now() + TIME;
    let mut proxies = Vec::new();
    let mut tasks = Vec::new();
    for _ in 0..CLIENTS {
        let proxy = Proxy::start(server.address(), Resp).unwrap();
        let tenure = tenure::connect(format!("redis://{}?restart_wait=0", proxy.address())).await.unwrap();
        proxies.push(proxy);
        for _ in 0..if flush { 1 } else { TASKS } {
            tasks.push(tokio::spawn(work(tenure.clone(), protected.clone(), until, !flush)));
        }
    }
    inject_faults(&server, &proxies, until, flush).await;
    for task in tasks {
        tokio::time::timeout(Duration::from_secs(10), task).await.expect("no task hangs").unwrap();
    }
    let entries = protected.lock().unwrap().entries;
    eprintln!("{entries} entries");
    assert!(entries > 30, "only {entries} got in");
}

/// No lease overlaps another valid one, and tokens increase.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r1_valid_leases_never_overlap_under_constant_faults() {
    run(false).await;
}

/// Tokens increase even if the server is flushed repeatedly.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r6_tokens_grow_across_repeated_flushes() {
    run(true).await;
}
