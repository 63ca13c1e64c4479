//! The behavior that is specific to the engine for one Redis server. The conformance suite covers the rest.

mod connections;
mod eviction;
mod fence;
mod full;
mod handoffs;
mod idle;
mod logins;
mod merging;
mod migration;
mod permits;
mod queues;
mod restarts;
mod roles;
mod services;
mod sharing;
mod tokens;

use std::sync::Arc;
use std::time::{Duration, Instant};

use tenure::engine::redis::{Options, Redis};
use tenure::engine::{AcquireRequest, Engine, Mode, Record, Renewed};
use tenure::{Background, ErrorKind, Tenure};
use tenure_lab::patience::{HANG, until};
use tenure_lab::raw::redis::Value;
use tenure_lab::server::{Data, RedisOptions, RedisServer};

use crate::requests::*;
use crate::support::{assert_error, assert_refused, busy_of, command, grant_of, in_time};

const ALONE: Mode = Mode::Exclusive;
const READER: Mode = Mode::Shared;

/// A server with further arguments.
fn server(extra: &[&str]) -> RedisServer {
    let extra = extra.iter().map(|word| (*word).to_owned()).collect();
    RedisServer::start(RedisOptions { extra, ..RedisOptions::default() }).unwrap()
}

fn url(server: &RedisServer) -> String {
    format!("redis://{}?restart_wait=0", server.address())
}

/// Returns the URL for a client that waits for its replies, however busy the machine is.
fn patient(url: &str) -> Options {
    Redis::options(url).unwrap().request_limit(HANG)
}

async fn open(options: Options) -> tenure::Result<Redis> {
    options.connect(&Background::threads().unwrap()).await
}

async fn client(url: &str) -> Redis {
    open(patient(url)).await.unwrap()
}

async fn start() -> (RedisServer, Redis) {
    let server = server(&[]);
    let redis = client(&url(&server)).await;
    (server, redis)
}

/// Sends a command whose words have no spaces.
fn run(server: &RedisServer, line: &str) -> Value {
    command(server, &line.split_whitespace().collect::<Vec<_>>())
}

fn text(server: &RedisServer, line: &str) -> String {
    run(server, line).text().unwrap()
}

fn number(server: &RedisServer, line: &str) -> i64 {
    run(server, line).int().unwrap()
}

/// Makes the current queue entries of a key last until their next refresh. They would otherwise expire after 3 s.
fn keep_queue_entries(server: &RedisServer, name: &str) {
    const SCRIPT: &str = "
        local entries = redis.call('HGETALL', KEYS[2])
        for at = 1, #entries, 2 do
          redis.call('HSET', KEYS[2], entries[at], '9' .. entries[at + 1])
        end
        redis.call('PERSIST', KEYS[1])
        redis.call('PERSIST', KEYS[2])
        return #entries";
    let queue = format!("tenure:{{{name}}}:queue");
    let entries = format!("tenure:{{{name}}}:entries");
    assert_ne!(command(server, &["EVAL", SCRIPT, "2", &queue, &entries]), Value::Int(0), "nobody waits");
}

/// Cuts the first connection whose line in the reply to `list` contains a text. Returns whether there was one.
fn kill_client(server: &RedisServer, list: &str, wanted: &str) -> bool {
    let clients = text(server, list);
    let line = clients.lines().find(|line| line.contains(wanted));
    let id = line.and_then(|line| line.strip_prefix("id=")?.split(' ').next());
    id.map(|id| run(server, &format!("CLIENT KILL ID {id}"))).is_some()
}
