//! The holders and waiters of one key.

use super::*;

#[tokio::test]
async fn the_next_waiter_is_notified() {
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
    assert!(held.left.unwrap() <= 3_000_000, "a handoff has a short TTL");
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
async fn locks_and_queue_entries_expire() {
    let (to, _server) = &mut prepared().await;
    let short = |request: Request| Request { ttl: 3_000_000, ..request };
    one(to, short(claim("a", 1))).await;
    assert_eq!(one(to, short(join("a", 2))).await.verdict, BUSY);
    tokio::time::sleep(Duration::from_millis(3050)).await;
    // The queue entry expired with the lock.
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
async fn a_mode_conflict_names_the_mode_in_use() {
    let (to, _server) = &mut prepared().await;
    send(to, &[claim("a", 1), shared(claim("b", 1)), permits(claim("c", 1), 2, 3)]).await;
    for (key, used) in [("a", "exclusive"), ("b", "shared"), ("c", "permits 3")] {
        let refused = one(to, permits(claim(key, 2), 1, 4)).await;
        assert_eq!((refused.verdict, refused.detail.as_deref()), (OTHER_MODE, Some(used)));
    }
}

#[tokio::test]
async fn a_full_queue_and_exhausted_tokens_are_reported() {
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
    // Time passes for the entries, and for the record that the queue is full.
    server.sql("update tenure.places set deadline = 1 where seq > 1; update tenure.places set seq = -1 where seq < 0");
    assert_eq!(one(to, join("a", 3)).await.ahead, Some(1), "there is room again");

    one(to, claim("b", 1)).await;
    one(to, release("b", 1)).await;
    server.sql("update tenure.keys set raw = 9007199254740990 where key = 'b'");
    assert_eq!(one(to, claim("b", 1)).await.verdict, USED_UP);
    assert_eq!(one(to, shared(claim("b", 1))).await.verdict, USED_UP);
}

#[tokio::test]
async fn only_a_holder_can_store_a_run_record() {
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

/// Puts waiters behind the holder of the key `a`.
fn fill_queue(server: &PostgresServer, waiters: usize) {
    server.sql(&format!(
        "insert into tenure.places select 'a', n, decode(lpad(to_hex(n), 32, '0'), 'hex'), 1, 0, 0, '', {LONG},
         tenure.clock() + {LONG}, 'host', '' from generate_series(1, {waiters}) n;
         update tenure.keys set crowd = true"
    ));
}

/// Counts the queue entries that some calls fetch.
async fn entries_read(to: &mut PgConnection, calls: impl AsyncFnOnce(&mut PgConnection)) -> i64 {
    let count = "select seq_tup_read + idx_tup_fetch from pg_stat_xact_user_tables where relname = 'places'";
    execute(to, "begin").await;
    let before: i64 = sqlx::query_scalar(count).fetch_one(&mut *to).await.unwrap();
    calls(to).await;
    let after: i64 = sqlx::query_scalar(count).fetch_one(&mut *to).await.unwrap();
    execute(to, "commit").await;
    after - before
}

/// Counts what a waiter reads at the end of a queue, and a handoff at its front. With `is_planned_early`, the server
/// has chosen its plans while the queue was short.
async fn entries_read_behind(waiters: usize, is_planned_early: bool) -> i64 {
    let (to, server) = &mut prepared().await;
    server.sql("alter table tenure.places set (autovacuum_enabled = false)");
    let wait_and_hand_off = async |to: &mut PgConnection, key: &'static str| {
        for _ in 0..2 {
            assert_eq!(one(to, join(key, 2)).await.verdict, BUSY);
        }
        renew(to, &[(key, 2, LONG)]).await;
        execute(to, "select from tenure.inspect('a', false)").await;
        assert_eq!(one(to, release(key, 1)).await.verdict, RELEASED);
        assert_eq!(one(to, release(key, 2)).await.verdict, RELEASED);
    };
    if is_planned_early {
        send(to, &[claim("b", 1), claim("c", 1)]).await;
        one(to, join("c", 2)).await;
        server.sql("analyze tenure.places");
        wait_and_hand_off(to, "b").await;
    }
    one(to, claim("a", 1)).await;
    fill_queue(server, waiters);
    entries_read(to, async |to| wait_and_hand_off(to, "a").await).await
}

#[tokio::test]
async fn r28_a_waiter_does_not_read_the_whole_queue() {
    for is_planned_early in [false, true] {
        let short = entries_read_behind(50, is_planned_early).await;
        let long = entries_read_behind(250, is_planned_early).await;
        assert!(short > 0 && long <= short, "{short} entries behind 50 waiters, and {long} behind 250");
    }
}

#[tokio::test]
async fn r28_a_full_queue_is_counted_once() {
    let (to, server) = &mut prepared().await;
    one(to, claim("a", 1)).await;
    fill_queue(server, 1024);
    let reject = async |to: &mut PgConnection| assert_eq!(one(to, join("a", 2)).await.verdict, FULL);
    reject(to).await;
    let read = entries_read(to, reject).await;
    assert!(read < 50, "a rejection read {read} entries");
}
