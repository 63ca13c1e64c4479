//! The cost of a large semaphore, and the stored sum that bounds it.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use futures_util::future::{join_all, try_join_all};
use tenure::engine::Owner;

use super::*;

const TOTAL: u32 = 100_000;

fn permits(owner: u32, take: u32) -> AcquireRequest {
    acquire_request("a", owner.into(), Mode::Permits { take, of: TOTAL })
}

/// Asserts that exactly `taken` permits are in use.
async fn assert_taken(redis: &Redis, taken: u32) {
    redis.busy(&permits(9000, TOTAL - taken + 1).with_join(false)).await;
    let rest = permits(9001, TOTAL - taken);
    redis.granted(&rest).await;
    redis.released(&rest).await;
}

fn expire(server: &RedisServer, owner: u128) {
    run(server, &format!("ZADD tenure:{{a}}:holders 1 {}", Owner::from_id(owner)));
}

/// Returns the number of words in a line of `MONITOR`, plus the number of holders that its command reads by rank.
fn cost_of_command(line: &str, holders: i64) -> usize {
    let words: Vec<&str> = line.split('"').skip(1).step_by(2).collect();
    let ["ZRANGE", "tenure:{a}:holders", first, last, ..] = words[..] else { return words.len() };
    let rank = |word: &str| word.parse::<i64>().unwrap().min(holders - 1).rem_euclid(holders);
    words.len() + (rank(first)..=rank(last)).count()
}

/// Counts the work of the scripts for an expiry, an acquire, a wait, two renewals, a handoff and a release.
async fn cost_of_a_cycle(holders: u32) -> usize {
    let (server, redis) = start().await;
    let take = |owner| owner % 3 + 1;
    let requests: Vec<AcquireRequest> = (1..=holders).map(|owner| permits(owner, take(owner))).collect();
    join_all(requests.iter().map(|request| redis.granted(request))).await;
    expire(&server, 1);

    let mut monitor = TcpStream::connect(server.address()).unwrap();
    monitor.set_read_timeout(Some(HANG)).unwrap();
    monitor.write_all(b"MONITOR\r\n").unwrap();
    let mut lines = BufReader::new(monitor).lines().map(Result::unwrap);
    assert_eq!(lines.next().unwrap(), "+OK");

    let holder = permits(5000, TOTAL - (2..=holders).map(take).sum::<u32>());
    let waiter = permits(5001, 10_000);
    redis.granted(&holder).await;
    let waiting = redis.busy(&waiter).await;
    redis.waiting(&waiter).await;
    keep_queue_entries(&server, "a");
    redis.kept(&holder).await;
    redis.released(&holder).await;
    pushed(waiting).await;
    redis.released(&waiter).await;
    run(&server, "ECHO end-of-cycle");
    let commands =
        lines.take_while(|line| !line.contains("end-of-cycle")).filter(|line| line.contains(" lua] "));
    commands.map(|line| cost_of_command(&line, holders.into())).sum()
}

#[tokio::test]
async fn a_cycle_does_not_read_all_holders() {
    let small = cost_of_a_cycle(4).await;
    let large = cost_of_a_cycle(4096).await;
    println!("{small} words with 4 holders, {large} with 4,096");
    assert!(small > 0 && large <= small * 3);
}

/// The commands add and remove a holder without storing the sum, as a script does on a full server.
#[tokio::test]
async fn writers_that_keep_no_sum_are_noticed() {
    let (server, redis) = start().await;
    for owner in 1..=5 {
        redis.granted(&permits(owner, owner)).await;
    }
    let marker = text(&server, "GET a");
    assert_eq!(run(&server, &format!("HMGET tenure:{{a}}:holds {marker} sum")).texts(), ["0100000", "5|15"]);
    let add = |owner, take: u32| {
        let owner = Owner::from_id(owner);
        run(&server, &format!("ZADD tenure:{{a}}:holders 9999999999999 {owner}"));
        run(
            &server,
            &format!("HSET tenure:{{a}}:holds {marker} {TOTAL} {owner} {take}|1 ={owner} t1:{owner}:"),
        );
    };
    let remove = |owner| {
        let owner = Owner::from_id(owner);
        run(&server, &format!("ZREM tenure:{{a}}:holders {owner}"));
        run(&server, &format!("HDEL tenure:{{a}}:holds {owner} ={owner}"));
    };
    add(6, 6);
    assert_taken(&redis, 21).await;
    remove(2);
    assert_taken(&redis, 19).await;
    // The number of holders stays the same.
    remove(3);
    add(7, 7);
    assert_taken(&redis, 23).await;
    remove(7);
    expire(&server, 4);
    assert_taken(&redis, 12).await;
    expire(&server, 5);
    assert_taken(&redis, 7).await;
}

#[tokio::test]
async fn closing_a_client_frees_thousands_of_permits() {
    let server = server(&[]);
    let tenure = tenure::connect(format!("{}&timeout=60s", url(&server))).await.unwrap();
    let semaphore = tenure.semaphore("a", TOTAL).ttl(TTL);
    let leases =
        try_join_all((0..2000).map(|index| semaphore.permits(index % 3 + 1).acquire())).await.unwrap();
    assert_eq!(number(&server, "ZCARD tenure:{a}:holders"), 2000);
    drop(leases);
    tenure.close().await.unwrap();
    assert_eq!(number(&server, "EXISTS a tenure:{a}:holders tenure:{a}:holds"), 0);
}
