//! The functions in the schema of PostgreSQL, called without the engine.

mod batches;
mod flushes;
mod installation;
mod lone_requests;
mod pruning_and_clocks;
mod queues;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rand::seq::IteratorRandom as _;
use sqlx::postgres::{PgConnection, PgListener};
use sqlx::{AssertSqlSafe, Connection as _, Row as _};
use tenure_lab::patience::{HANG, check_bound};
use tenure_lab::server::{PostgresOptions, PostgresServer};

use crate::support::{assert_error, connect as client, in_time, take_a_turn};

const GRANTED: i16 = 1;
const HELD: i16 = 2;
const BUSY: i16 = 3;
const RELEASED: i16 = 4;
const WAS_LOST: i16 = 5;
const ALONE: i16 = 6;
const OTHER_MODE: i16 = 7;
const FULL: i16 = 8;
const USED_UP: i16 = 9;

/// A TTL of one hour, which does not end during a test.
const LONG: i64 = 3_600_000_000;

fn script() -> String {
    tenure::init_script("postgres://localhost/any").unwrap().unwrap()
}

fn server_with(options: PostgresOptions) -> PostgresServer {
    let server = PostgresServer::start(options).unwrap();
    server.sql(&script());
    server
}

fn server() -> PostgresServer {
    server_with(PostgresOptions::default())
}

async fn connect(server: &PostgresServer) -> PgConnection {
    PgConnection::connect(&server.url()).await.unwrap()
}

/// The order makes the connection drop before its server.
async fn prepared() -> (PgConnection, PostgresServer) {
    let server = server();
    (connect(&server).await, server)
}

/// A request in a batch.
#[derive(Clone, Debug)]
struct Request {
    kind: i16,
    key: String,
    owner: u8,
    mode: i16,
    take: i32,
    total: i32,
    ttl: i64,
    joins: bool,
}

fn claim(key: impl Into<String>, owner: u8) -> Request {
    Request { kind: 1, key: key.into(), owner, mode: 1, take: 0, total: 0, ttl: LONG, joins: false }
}

fn join(key: impl Into<String>, owner: u8) -> Request {
    Request { joins: true, ..claim(key, owner) }
}

fn shared(request: Request) -> Request {
    Request { mode: 2, ..request }
}

fn permits(request: Request, take: i32, total: i32) -> Request {
    Request { mode: 3, take, total, ..request }
}

fn release(key: impl Into<String>, owner: u8) -> Request {
    Request { kind: 2, ..claim(key, owner) }
}

/// The reply to a request in a batch.
#[derive(Debug, Clone, PartialEq)]
struct Reply {
    verdict: i16,
    raw: Option<i64>,
    left: Option<i64>,
    ahead: Option<i32>,
    holder: Option<String>,
    detail: Option<String>,
}

fn bytes(owner: u8) -> Vec<u8> {
    vec![owner; 16]
}

/// Sends one batch. The replies are in the order of the requests.
async fn try_send(to: &mut PgConnection, alone: bool, requests: &[Request]) -> sqlx::Result<Vec<Reply>> {
    fn column<T>(requests: &[Request], field: fn(&Request) -> T) -> Vec<T> {
        requests.iter().map(field).collect()
    }
    let text =
        "select * from tenure.fly($1, 'channel', 'host', $2, $3, $4, $5, $6, $7, $8, $9, $10) order by at";
    let rows = sqlx::query(text)
        .bind(alone)
        .bind(column(requests, |request| request.kind))
        .bind(column(requests, |request| request.key.clone()))
        .bind(column(requests, |request| bytes(request.owner)))
        .bind(column(requests, |request| request.mode))
        .bind(column(requests, |request| request.take))
        .bind(column(requests, |request| request.total))
        .bind(column(requests, |request| request.ttl))
        .bind(column(requests, |request| vec![request.owner]))
        .bind(column(requests, |request| request.joins))
        .fetch_all(to)
        .await?;
    let ats: Vec<i32> = rows.iter().map(|row| row.get("at")).collect();
    assert!(ats.iter().copied().eq((1..).take(requests.len())), "one reply for each request: {ats:?}");
    let replies = rows.iter().map(|row| Reply {
        verdict: row.get("verdict"),
        raw: row.get("raw"),
        left: row.get("left_us"),
        ahead: row.get("ahead"),
        holder: row.get("holder"),
        detail: row.get("detail"),
    });
    Ok(replies.collect())
}

fn code(error: &sqlx::Error) -> String {
    let code = error.as_database_error().and_then(|error| error.code().map(|code| code.into_owned()));
    code.unwrap_or_else(|| panic!("{error}"))
}

async fn send(to: &mut PgConnection, requests: &[Request]) -> Vec<Reply> {
    try_send(to, false, requests).await.unwrap_or_else(|error| panic!("{error}: {requests:?}"))
}

/// A batch of one request.
async fn one(to: &mut PgConnection, request: Request) -> Reply {
    send(to, &[request]).await.remove(0)
}

/// A request that waits for its row.
async fn alone(to: &mut PgConnection, request: Request) -> Reply {
    try_send(to, true, &[request]).await.unwrap().remove(0)
}

async fn verdicts(to: &mut PgConnection, requests: &[Request]) -> Vec<i16> {
    send(to, requests).await.iter().map(|reply| reply.verdict).collect()
}

/// Returns the verdict and the remaining TTL of each renewal.
async fn renew(to: &mut PgConnection, entries: &[(&str, u8, i64)]) -> Vec<(i16, Option<i64>)> {
    let rows = sqlx::query("select * from tenure.renew('channel', $1, $2, $3) order by at")
        .bind(entries.iter().map(|(key, ..)| (*key).to_owned()).collect::<Vec<_>>())
        .bind(entries.iter().map(|(_, owner, _)| bytes(*owner)).collect::<Vec<_>>())
        .bind(entries.iter().map(|(.., ttl)| *ttl).collect::<Vec<_>>())
        .fetch_all(to)
        .await
        .unwrap();
    assert_eq!(rows.len(), entries.len());
    rows.iter().map(|row| (row.get("verdict"), row.get("left_us"))).collect()
}

/// The holders and the waiters in the view of a key.
async fn look(to: &mut PgConnection, key: &str) -> (Vec<u8>, Vec<u8>) {
    let rows = sqlx::query("select kind, owner from tenure.look($1)").bind(key).fetch_all(to).await.unwrap();
    let of = |kind: i16| {
        let rows = rows.iter().filter(|row| row.get::<i16, _>("kind") == kind);
        rows.map(|row| row.get::<Vec<u8>, _>("owner")[0]).collect()
    };
    (of(1), of(2))
}

async fn execute(to: &mut PgConnection, sql: &str) {
    let done = sqlx::raw_sql(AssertSqlSafe(sql.to_owned())).execute(to).await;
    done.unwrap_or_else(|error| panic!("{sql}: {error}"));
}

/// Extends the existing queue entries to one hour, because they would expire 3 s after their last refresh.
fn keep_queue_entries(server: &PostgresServer) {
    server.sql("update tenure.places set deadline = tenure.clock() + 3600000000");
}

#[track_caller]
fn has_no_rows(server: &PostgresServer, from: &str) {
    assert_eq!(server.value(&format!("select count(*) from {from}")).as_deref(), Some("0"), "{from}");
}

fn nothing_is_left(server: &PostgresServer) {
    for table in ["tenure.holds", "tenure.places", "tenure.keys where crowd or owner is not null"] {
        has_no_rows(server, table);
    }
}
