//! The functions in the schema of PostgreSQL, called without the engine.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rand::seq::IteratorRandom as _;
use sqlx::postgres::{PgConnection, PgListener};
use sqlx::{AssertSqlSafe, Connection as _, Row as _};
use tenure_testkit::patience::{HANG, promised};
use tenure_testkit::server::{PostgresOptions, PostgresServer};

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

/// An hour: it does not end during a test.
const LONG: i64 = 3_600_000_000;

fn script() -> String {
    tenure::engine::postgres::script("postgres://localhost/any").unwrap()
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

/// In this order, so that the connection is dropped before its server.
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
    term: i64,
    joins: bool,
}

fn claim(key: impl Into<String>, owner: u8) -> Request {
    Request { kind: 1, key: key.into(), owner, mode: 1, take: 0, total: 0, term: LONG, joins: false }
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

/// One call; the replies are in the order of the requests.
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
        .bind(column(requests, |request| request.term))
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

/// What became of stakes, and how long they last.
async fn renew(to: &mut PgConnection, stakes: &[(&str, u8, i64)]) -> Vec<(i16, Option<i64>)> {
    let rows = sqlx::query("select * from tenure.renew('channel', $1, $2, $3) order by at")
        .bind(stakes.iter().map(|(key, ..)| (*key).to_owned()).collect::<Vec<_>>())
        .bind(stakes.iter().map(|(_, owner, _)| bytes(*owner)).collect::<Vec<_>>())
        .bind(stakes.iter().map(|(.., term)| *term).collect::<Vec<_>>())
        .fetch_all(to)
        .await
        .unwrap();
    assert_eq!(rows.len(), stakes.len());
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

/// A queue entry expires 3 s after its last refresh: gives those that exist an hour.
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

// Holders and waiters of one key.

#[tokio::test]
async fn whoever_is_next_is_told() {
    let (to, server) = &mut prepared().await;
    let mut listener = PgListener::connect(&server.url()).await.unwrap();
    listener.listen("channel").await.unwrap();
    one(to, claim("a", 1)).await;
    let busy = one(to, join("a", 2)).await;
    assert_eq!((busy.verdict, busy.ahead, busy.holder.as_deref()), (BUSY, Some(0), Some("host")));
    assert_eq!(one(to, join("a", 3)).await.ahead, Some(1));
    assert_eq!(one(to, join("a", 3)).await.ahead, Some(1), "joining twice is joining once");
    assert_eq!(one(to, claim("a", 4)).await.ahead, None);
    assert_eq!(look(to, "a").await, (vec![1], vec![2, 3]));
    assert_eq!(one(to, release("a", 1)).await.verdict, RELEASED);
    let notification = in_time(listener.recv()).await.unwrap();
    let fields: Vec<&str> = notification.payload().splitn(5, ':').collect();
    assert_eq!([0, 1, 3, 4].map(|at| fields[at]), ["g1", "02020202020202020202020202020202", "3000", "a"]);
    let held = one(to, claim("a", 2)).await;
    assert_eq!(held.verdict, HELD);
    assert!(held.raw.unwrap() > fields[2].parse().unwrap());
    assert!(held.left.unwrap() <= 3_000_000, "a grant that was handed over has a short term");
    assert_eq!(renew(to, &[("a", 2, LONG)]).await, [(1, Some(LONG))]);
    // A waiter that leaves the queue is skipped, and without waiters no notification is sent.
    assert_eq!(one(to, release("a", 3)).await.verdict, RELEASED);
    assert_eq!(one(to, release("a", 2)).await.verdict, RELEASED);
    one(to, claim("a", 5)).await;
    one(to, release("a", 5)).await;
    assert_eq!(one(to, release("nobody/made", 1)).await.verdict, WAS_LOST);
    assert!(tokio::time::timeout(Duration::from_millis(200), listener.recv()).await.is_err());
    nothing_is_left(server);
}

#[tokio::test]
async fn holds_and_places_run_out() {
    let (to, _server) = &mut prepared().await;
    let short = |request: Request| Request { term: 3_000_000, ..request };
    one(to, short(claim("a", 1))).await;
    assert_eq!(one(to, short(join("a", 2))).await.verdict, BUSY);
    tokio::time::sleep(Duration::from_millis(3050)).await;
    // The queue entry expired with the hold.
    assert_eq!(look(to, "a").await, (vec![], vec![]));
    assert_eq!(renew(to, &[("a", 1, LONG), ("a", 2, LONG)]).await, [(3, None), (3, None)]);
    assert_eq!(one(to, claim("a", 3)).await.verdict, GRANTED);
}

#[tokio::test]
async fn a_refresh_hands_a_free_key_to_the_head() {
    let (to, server) = &mut prepared().await;
    one(to, claim("a", 1)).await;
    one(to, join("a", 2)).await;
    one(to, join("a", 3)).await;
    server.sql("update tenure.keys set owner = null");
    let answers = renew(to, &[("a", 3, LONG), ("a", 2, LONG), ("b", 9, LONG)]).await;
    assert_eq!(answers[0].0, 2);
    assert_eq!(answers[1], (1, Some(LONG)));
    assert_eq!(answers[2].0, 3);
}

#[tokio::test]
async fn a_refusal_names_the_mode_in_use() {
    let (to, _server) = &mut prepared().await;
    send(to, &[claim("a", 1), shared(claim("b", 1)), permits(claim("c", 1), 2, 3)]).await;
    for (key, used) in [("a", "exclusive"), ("b", "shared"), ("c", "permits 3")] {
        let refused = one(to, permits(claim(key, 2), 1, 4)).await;
        assert_eq!((refused.verdict, refused.detail.as_deref()), (OTHER_MODE, Some(used)));
    }
}

#[tokio::test]
async fn a_queue_has_an_end_and_so_have_numbers() {
    let (to, server) = &mut prepared().await;
    one(to, claim("a", 1)).await;
    one(to, join("a", 2)).await;
    keep_queue_entries(server);
    server.sql(
        "insert into tenure.places select 'a', n, decode(lpad(to_hex(n), 32, '0'), 'hex'), 1, 0, 0, '', 1000,
         tenure.clock() + 60000000, 'host', '' from generate_series(2, 4096) n",
    );
    assert_eq!(one(to, join("a", 3)).await.verdict, FULL);
    assert_eq!(one(to, join("a", 2)).await.verdict, BUSY, "a queued waiter stays queued");
    server.sql("update tenure.places set deadline = 1 where seq > 1");
    // There is room again. In a long queue expired entries count as well, up to a bound.
    assert_eq!(one(to, join("a", 3)).await.ahead, Some(1_024));

    one(to, claim("b", 1)).await;
    one(to, release("b", 1)).await;
    server.sql("update tenure.keys set raw = 9007199254740990 where key = 'b'");
    assert_eq!(one(to, claim("b", 1)).await.verdict, USED_UP);
    assert_eq!(one(to, shared(claim("b", 1))).await.verdict, USED_UP);
}

#[tokio::test]
async fn notes_are_stored_by_holders_only() {
    let (to, server) = &mut prepared().await;
    one(to, claim("a", 1)).await;
    let mut note = async |owner: u8| -> bool {
        let note = sqlx::query_scalar("select tenure.note('a', $1, 'done')").bind(vec![owner; 16]);
        note.fetch_one(&mut *to).await.unwrap()
    };
    let begun = Instant::now();
    assert!(note(1).await && note(1).await);
    assert!(!note(2).await);
    let seen = server.sql("select left_us, value from tenure.look('a') where kind = 3");
    let age = Duration::from_micros(seen[0][0].as_ref().unwrap().parse().unwrap());
    assert!(age <= begun.elapsed(), "the note is {age:?} old");
    assert_eq!((seen.len(), seen[0][1].as_deref()), (1, Some("\\x646f6e65")));
}

// Concurrent batches.

fn code(error: &sqlx::Error) -> String {
    let code = error.as_database_error().and_then(|error| error.code().map(|code| code.into_owned()));
    code.unwrap_or_else(|| panic!("{error}"))
}

/// Sends a batch among others. `None`: two batches created the same name, and this one was refused as a whole.
async fn send_among_others(to: &mut PgConnection, requests: &[Request]) -> Option<Vec<Reply>> {
    let is_collision = |error: &sqlx::Error| ["40001", "55P03"].contains(&code(error).as_str());
    try_send(to, false, requests).await.inspect_err(|error| assert!(is_collision(error), "{error}")).ok()
}

/// The holder of each key, as the clients see it, and its last number.
#[derive(Default)]
struct Seen {
    held: BTreeMap<String, u8>,
    last: BTreeMap<String, i64>,
    grants: usize,
    alone: usize,
}

impl Seen {
    fn granted(&mut self, key: &str, owner: u8, raw: i64) {
        if let Some(other) = self.held.insert(key.to_owned(), owner) {
            panic!("{key} was granted to {owner} while {other} has it");
        }
        let last = self.last.insert(key.to_owned(), raw);
        assert!(last < Some(raw), "{key}: {raw} after {last:?}");
        self.grants += 1;
    }
}

/// Batches with overlapping keys, old and new names, waiting and not: no deadlock, and nothing is granted twice.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn overlapping_flights_neither_deadlock_nor_grant_twice() {
    let server = server();
    let seen = Arc::new(Mutex::new(Seen::default()));
    let mut clients = tokio::task::JoinSet::new();
    for owner in 1..=6 {
        let (mut to, seen) = (connect(&server).await, seen.clone());
        clients.spawn(async move {
            // How soon batches collide, and how many claims win, is luck.
            let is_enough = |seen: &Seen| seen.grants > 500 && seen.alone > 0;
            for round in (0..).take_while(|round| *round < 150 || !is_enough(&seen.lock().unwrap())) {
                // A few new names in each round.
                let names =
                    (0..12).map(|n| format!("{n}")).chain((0..4).map(|n| format!("new/{}/{n}", round / 2)));
                let mut keys = names.choose_multiple(&mut rand::rng(), 8);
                keys.sort_unstable();
                let requests: Vec<Request> = keys.iter().map(|key| claim(key, owner)).collect();
                let Some(replies) = send_among_others(&mut to, &requests).await else { continue };
                let mut mine = Vec::new();
                {
                    let mut seen = seen.lock().unwrap();
                    seen.alone += replies.iter().filter(|reply| reply.verdict == ALONE).count();
                    for (key, reply) in
                        keys.iter().zip(&replies).filter(|(_, reply)| reply.verdict == GRANTED)
                    {
                        seen.granted(key, owner, reply.raw.unwrap());
                        mine.push(release(key, owner));
                    }
                }
                tokio::task::yield_now().await;
                seen.lock().unwrap().held.retain(|key, _| !mine.iter().any(|request| request.key == *key));
                while !mine.is_empty() {
                    let mut verdicts = verdicts(&mut to, &mine).await.into_iter();
                    mine.retain(|_| verdicts.next() == Some(ALONE));
                }
            }
        });
    }
    while let Some(ended) = in_time(clients.join_next()).await {
        ended.unwrap();
    }
    has_no_rows(&server, "tenure.keys where owner is not null or crowd");
}

/// The same with every client queued for every key: each claim is granted in the end, and by one hand-over.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn queues_of_overlapping_flights_are_served() {
    let server = server();
    let mut clients = tokio::task::JoinSet::new();
    for owner in 1..=5u8 {
        let mut to = connect(&server).await;
        clients.spawn(async move {
            for _ in 0..40 {
                let mut wanted: Vec<Request> = ["a", "b", "c"].map(|key| join(key, owner)).to_vec();
                let deadline = Instant::now() + promised(Duration::from_secs(20));
                while !wanted.is_empty() {
                    assert!(Instant::now() < deadline, "{owner} is not served: {wanted:?}");
                    let Some(replies) = send_among_others(&mut to, &wanted).await else { continue };
                    for (request, reply) in std::mem::take(&mut wanted).into_iter().zip(replies) {
                        match reply.verdict {
                            GRANTED | HELD => {
                                let released = alone(&mut to, release(request.key, owner)).await;
                                assert_eq!(released.verdict, RELEASED);
                            }
                            BUSY | ALONE => wanted.push(request),
                            other => panic!("{other}"),
                        }
                    }
                }
            }
        });
    }
    while let Some(ended) = in_time(clients.join_next()).await {
        ended.unwrap();
    }
    nothing_is_left(&server);
}

/// A row that another session has locked delays no request for other keys.
#[tokio::test]
async fn a_locked_row_holds_up_its_own_key_only() {
    let server = server();
    let (mut to, mut foreign) = (connect(&server).await, connect(&server).await);
    send(&mut to, &[claim("a", 1), claim("b", 1), claim("c", 1)]).await;
    let lock_row = "begin; select * from tenure.keys where key = 'b' for update";
    execute(&mut foreign, lock_row).await;
    let batch = [release("a", 1), release("b", 1), release("c", 1), claim("d", 1)];
    let answers = in_time(verdicts(&mut to, &batch)).await;
    assert_eq!(answers, [RELEASED, ALONE, RELEASED, GRANTED]);
    let renewed = in_time(renew(&mut to, &[("b", 1, LONG), ("d", 1, LONG)])).await;
    assert_eq!(renewed, [(ALONE, None), (1, Some(LONG))].to_vec());
    // A request that is sent alone waits for the row, for a limited time.
    let begun = Instant::now();
    let error = try_send(&mut to, true, &[release("b", 1)]).await.unwrap_err();
    assert_eq!(code(&error), "55P03");
    let took = begun.elapsed();
    assert!(took >= Duration::from_secs(1) && took < promised(Duration::from_secs(3)), "{took:?}");
    let reply = loop {
        let waiting = try_send(&mut to, true, &batch[1..2]);
        let freeing = async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            execute(&mut foreign, "rollback").await;
        };
        let (reply, ()) = tokio::join!(waiting, freeing);
        // On a busy machine the rollback may come after that limit.
        if !reply.as_ref().is_err_and(|error| code(error) == "55P03") || begun.elapsed() > HANG {
            break reply;
        }
        execute(&mut foreign, lock_row).await;
    };
    assert_eq!(reply.unwrap()[0].verdict, RELEASED);
}

/// Another session creates a name in a transaction that does not end: the batch is refused, and soon.
#[tokio::test]
async fn a_name_that_is_being_made_is_waited_for_briefly() {
    let server = server();
    let (mut to, mut foreign) = (connect(&server).await, connect(&server).await);
    execute(&mut foreign, "begin").await;
    send(&mut foreign, &[claim("b", 2)]).await;
    let begun = Instant::now();
    let error = try_send(&mut to, false, &[claim("a", 1), claim("b", 1)]).await.unwrap_err();
    assert_eq!(code(&error), "55P03");
    assert!(begun.elapsed() < promised(Duration::from_millis(700)), "{:?}", begun.elapsed());
    assert_eq!(look(&mut to, "a").await, (vec![], vec![]), "a batch that is refused changed something");
    // A claim inside a transaction that is rolled back was never made.
    execute(&mut foreign, "rollback").await;
    assert_eq!(verdicts(&mut to, &[claim("a", 1), claim("b", 1)]).await, [GRANTED, GRANTED]);
}

/// All kinds of requests, many of each, in one batch.
#[tokio::test]
async fn a_flight_of_everything() {
    let (to, _server) = &mut prepared().await;
    let keys: Vec<String> = (0..300).map(|n| format!("{n:03}")).collect();
    let all = |request: fn(String, u8) -> Request, owner: u8| {
        keys.iter().map(|key| request(key.clone(), owner)).collect::<Vec<_>>()
    };
    assert!(verdicts(to, &all(claim, 1)).await.iter().all(|verdict| *verdict == GRANTED));
    let mix = |(n, key): (usize, &String)| match n % 6 {
        0 => release(key, 1),
        1 => join(key, 2),
        2 => shared(claim(key, 2)),
        3 => claim(key, 1),
        4 => claim(format!("{key}/new"), 2),
        _ => shared(claim(format!("{key}/new"), 2)),
    };
    let mixed: Vec<Request> = keys.iter().enumerate().map(mix).collect();
    let wanted = [RELEASED, BUSY, BUSY, HELD, GRANTED, GRANTED];
    for (n, verdict) in verdicts(to, &mixed).await.into_iter().enumerate() {
        assert_eq!(verdict, wanted[n % 6], "{:?}", mixed[n]);
    }
    for (n, verdict) in verdicts(to, &all(release, 1)).await.into_iter().enumerate() {
        assert_eq!(verdict, if n % 6 == 0 { WAS_LOST } else { RELEASED }, "{n}");
    }
    for key in keys.iter().skip(1).step_by(6) {
        assert_eq!(look(to, key).await, (vec![2], vec![]));
    }
}

// Names that go and come again, clocks that step, time zones.

/// A name that was removed gets larger numbers when it comes again, also where the clock went back in between.
#[tokio::test]
async fn a_prune_restarts_no_number() {
    let server = server_with(PostgresOptions { own_clock: true, ..PostgresOptions::default() });
    let to = &mut connect(&server).await;
    let mut last = 0;
    for step in [0, 7200, -7200, -7200, 3600] {
        server.step_clock(step).unwrap();
        for request in [claim("a", 1), shared(claim("a", 1)), claim("a", 1)] {
            let reply = one(to, request).await;
            assert_eq!(reply.verdict, GRANTED);
            let raw = reply.raw.unwrap();
            assert!(raw > last, "{raw} after {last}, the clock stepped by {step}");
            last = raw;
            one(to, release("a", 1)).await;
            if step >= 0 {
                assert_eq!(server.value("select tenure.prune('0', 100)").as_deref(), Some("1"));
                has_no_rows(&server, "tenure.keys");
            }
        }
    }
}

/// A prune removes no name that is held, waited for or recently used, and no more than its limit.
#[tokio::test]
async fn a_prune_takes_dead_names_only() {
    let (to, server) = &mut prepared().await;
    let dead: Vec<Request> = (0..10).map(|n| claim(format!("dead/{n}"), 1)).collect();
    send(to, &dead).await;
    let gone: Vec<Request> = dead.iter().map(|request| release(&request.key, 1)).collect();
    send(to, &gone).await;
    one(to, claim("held", 1)).await;
    one(to, shared(claim("shared", 1))).await;
    one(to, Request { term: 100_000, ..claim("queue", 1) }).await;
    one(to, join("queue", 2)).await;
    keep_queue_entries(server);
    one(to, Request { term: 50_000, ..shared(claim("dead/shared", 1)) }).await;
    tokio::time::sleep(Duration::from_millis(150)).await;
    let prune =
        |idle: &str, most: u32| server.value(&format!("select tenure.prune('{idle}', {most})")).unwrap();
    assert_eq!(prune("1 hour", 100), "0");
    assert_eq!(prune("-1 hour", 4), "4");
    assert_eq!(prune("0", 100), "7");
    let left = server.sql("select key from tenure.keys order by key");
    assert_eq!(left, ["held", "queue", "shared"].map(|key| vec![Some(key.to_owned())]));
    has_no_rows(server, "tenure.holds where key like 'dead%'");
}

/// Prunes among claims: no number restarts, and nothing that is held is taken.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn prunes_among_claims() {
    let server = server();
    let (pruned, begun) = (Arc::new(Mutex::new(0)), std::time::Instant::now());
    let mut clients = tokio::task::JoinSet::new();
    for owner in 1..=4u8 {
        let (mut to, pruned) = (connect(&server).await, pruned.clone());
        clients.spawn(async move {
            let mut last = 0;
            // Each has names of its own, so every claim must be granted, and each release find it.
            let key = format!("{owner}");
            for round in (0..).take_while(|round| *round < 200 || *pruned.lock().unwrap() <= 20) {
                let request = if round % 3 == 0 { shared(claim(&key, owner)) } else { claim(&key, owner) };
                let reply = alone(&mut to, request).await;
                assert_eq!(reply.verdict, GRANTED, "round {round}");
                assert!(reply.raw.unwrap() > last, "round {round}: {} after {last}", reply.raw.unwrap());
                last = reply.raw.unwrap();
                assert_eq!(alone(&mut to, release(&key, owner)).await.verdict, RELEASED, "round {round}");
            }
        });
    }
    while !clients.is_empty() {
        let more: u64 = server.value("select tenure.prune('0', 100)").unwrap().parse().unwrap();
        let mut pruned = pruned.lock().unwrap();
        *pruned += more;
        assert!(*pruned > 20 || begun.elapsed() < HANG, "{pruned} were pruned");
        while let Some(ended) = clients.try_join_next() {
            ended.unwrap();
        }
    }
}

/// Time zones, of the database and of the session, and the night in which an hour comes twice, change no term.
#[tokio::test]
async fn no_time_zone_changes_a_term() {
    let server = server_with(PostgresOptions { own_clock: true, ..PostgresOptions::default() });
    let database = server.database().to_owned();
    server.sql(&format!("alter database {database} set timezone = 'Pacific/Chatham'"));
    let now = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()).unwrap();
    // 2026: one second before the hour that comes twice in Berlin, and before the one that is left out.
    for (night, key) in [(1_792_889_999, "autumn"), (1_774_745_999, "spring")] {
        server.step_clock(night - now).unwrap();
        let mut one_zone = connect(&server).await;
        let mut other = connect(&server).await;
        execute(&mut other, "set timezone = 'Europe/Berlin'").await;
        let begun = Instant::now();
        let granted = one(&mut one_zone, claim(key, 1)).await;
        assert_eq!((granted.verdict, granted.left), (GRANTED, Some(LONG)));
        tokio::time::sleep(Duration::from_millis(1500)).await;
        let busy = one(&mut other, claim(key, 2)).await;
        let left = busy.left.unwrap();
        let least = LONG - 100_000 - i64::try_from(begun.elapsed().as_micros()).unwrap();
        assert!(busy.verdict == BUSY && (least..LONG - 1_400_000).contains(&left), "{key}: {busy:?}");
        assert_eq!(renew(&mut other, &[(key, 1, LONG)]).await, [(1, Some(LONG))]);
    }
}

// How the schema is made, and what its functions refuse.

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_is_made_once_however_often_and_by_however_many() {
    let server = PostgresServer::start(PostgresOptions::default()).unwrap();
    let init = async || {
        let mut to = PgConnection::connect_with(&server.superuser()).await.unwrap();
        execute(&mut to, &script()).await;
    };
    tokio::join!(init(), init(), init(), init());
    let to = &mut connect(&server).await;
    one(to, claim("a", 1)).await;
    one(to, join("a", 2)).await;
    server.sql(&script());
    assert_eq!(look(to, "a").await, (vec![1], vec![2]), "to make it again changes nothing");
    let versions = server.value("select count(*) || ' ' || max(version) from tenure.meta");
    assert_eq!(versions.as_deref(), Some("1 1"));
}

/// An application's schema: what it has is not replaced, and not taken for ours.
#[tokio::test]
async fn what_is_somebody_elses_is_left_alone() {
    for theirs in
        ["create function clock() returns int language sql as 'select 7'", "create table notes (id int)"]
    {
        let server = PostgresServer::start(PostgresOptions::default()).unwrap();
        server.sql(theirs);
        let url = format!("{}?schema=public&timeout=60s", server.url());
        let error = tenure::init(&url).await.unwrap_err();
        assert_error(&error, tenure::ErrorKind::Unsupported, "nothing was created");
        let made =
            "select count(*) from pg_class where relnamespace = 'public'::regnamespace and relkind = 'r'";
        assert_eq!(server.value(made).as_deref(), Some(if theirs.contains("table") { "1" } else { "0" }));
        if theirs.contains("clock") {
            assert_eq!(server.value("select clock()").as_deref(), Some("7"));
        }
        // Other things of an application are no reason to refuse.
        server
            .sql("drop function if exists clock(); drop table if exists notes; create table orders (id int)");
        tenure::init(&url).await.unwrap();
        tenure::init(&url).await.unwrap();
        take_a_turn(client(&url).await.mutex("k")).await;
    }
}

/// As a container of the application does each time it starts.
#[tokio::test]
async fn a_user_who_may_create_nothing_can_say_init_where_all_is_there() {
    let options = PostgresOptions { password: Some("secret".to_owned()), ..PostgresOptions::default() };
    let server = server_with(options);
    server.sql(
        "alter schema tenure owner to postgres; grant usage on schema tenure to app;
         grant select, insert, update, delete on all tables in schema tenure to app;
         grant execute on all functions in schema tenure to app;
         do $$ begin execute format('alter database %I owner to postgres', current_database()); end $$",
    );
    tenure::init(server.url()).await.unwrap();
    server.sql("drop schema tenure cascade");
    assert_eq!(tenure::init(server.url()).await.unwrap_err().kind(), tenure::ErrorKind::Denied);
}

#[tokio::test]
async fn another_version_is_left_alone() {
    let server = server();
    server.sql("update tenure.meta set version = 7; drop function tenure.look");
    let error = server.try_sql(&script()).unwrap_err().to_string();
    assert!(error.contains("version 7"), "{error}");
    has_no_rows(&server, "pg_proc where proname = 'look' and pronamespace = 'tenure'::regnamespace");
}

#[tokio::test]
async fn other_isolation_levels_are_refused() {
    let server = server();
    for level in ["serializable", "repeatable read"] {
        let mut to = connect(&server).await;
        execute(&mut to, &format!("set default_transaction_isolation = '{level}'")).await;
        let error = try_send(&mut to, false, &[claim("a", 1)]).await.unwrap_err().to_string();
        assert!(error.contains("read committed") && error.contains(level), "{error}");
    }
}

/// A database of another encoding could not keep every key.
#[tokio::test]
async fn another_encoding_is_refused() {
    let server = PostgresServer::start(PostgresOptions::default()).unwrap();
    server.spoil();
    server.sql("create database latin encoding 'LATIN1' template template0");
    let mut to = PgConnection::connect_with(&server.superuser().database("latin")).await.unwrap();
    let error = sqlx::raw_sql(AssertSqlSafe(script())).execute(&mut to).await.unwrap_err().to_string();
    assert!(error.contains("UTF-8"), "{error}");
}
