//! The helpers that the tests with real servers share. Not every test program uses all of them.

#![allow(dead_code)]

#[path = "../../src/suite/tools/clients.rs"]
mod clients;
pub(crate) mod etcd;

use std::process::Child;
use std::time::{Duration, Instant};

use tenure::{Lease, Lock, LossCause, Tenure, Token};
use tenure_lab::patience::{HANG, pause};
use tenure_lab::raw::redis::Value;
use tenure_lab::server::{RedisServer, Server, Store};
use tenure_testkit::suite::assert_loss_reported_in_time;

pub(crate) use self::clients::*;

pub(crate) const LONG: Duration = Duration::from_secs(30);

pub(crate) async fn connect(url: impl AsRef<str>) -> Tenure {
    tenure::connect(url.as_ref()).await.unwrap_or_else(|error| panic!("{error}"))
}

/// The addresses of servers, as a URL lists them.
pub(crate) fn hosts<S: Store>(servers: &[Server<S>]) -> String {
    servers.iter().map(|server| server.address().to_string()).collect::<Vec<_>>().join(",")
}

pub(crate) async fn in_time<T>(work: impl Future<Output = T>) -> T {
    within(HANG, "the answer", work).await
}

/// Blocks until `poll` finds something.
#[track_caller]
pub(crate) fn wait_for<T>(what: &str, limit: Duration, mut poll: impl FnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(begun.elapsed() < limit, "not within {limit:?}: {what}");
        // Some polls start a connection or read all processes.
        std::thread::sleep(pause(begun).max(Duration::from_millis(10)));
    }
}

/// Acquires and releases a lock, and returns the token that it had.
pub(crate) async fn take_a_turn(lock: Lock) -> Token {
    let lease = in_time(lock.acquire()).await.expect("acquired");
    let token = lease.token();
    release_all([lease]).await;
    token
}

/// Waits for a loss, which must be reported while the lease is valid.
pub(crate) async fn lost_in_time(lease: &Lease, limit: Duration) -> LossCause {
    within(limit, "the loss", assert_loss_reported_in_time(lease)).await
}

/// Sends a command to Redis over a new connection.
pub(crate) fn command(server: &RedisServer, words: &[&str]) -> Value {
    server.raw(0).and_then(|mut raw| raw.demand(words)).unwrap_or_else(|error| panic!("{error}"))
}

/// Kills the process when it is dropped.
pub(crate) struct Killed(pub(crate) Child);

impl Drop for Killed {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}
