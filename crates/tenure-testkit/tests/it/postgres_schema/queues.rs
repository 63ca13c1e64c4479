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
    server.sql("update tenure.places set deadline = 1 where seq > 1");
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

/// Counts the queue entries that a join, a refresh and a read of the holders fetch at the end of a queue.
async fn entries_read_behind(waiters: usize) -> i64 {
    let (to, server) = &mut prepared().await;
    one(to, claim("a", 1)).await;
    server.sql(&format!(
        "insert into tenure.places select 'a', n, decode(lpad(to_hex(n), 32, '0'), 'hex'), 1, 0, 0, '', 1000,
         tenure.clock() + {LONG}, 'host', '' from generate_series(1, {waiters}) n;
         update tenure.keys set crowd = true"
    ));
    let count = "select seq_tup_read + idx_tup_fetch from pg_stat_xact_user_tables where relname = 'places'";
    execute(to, "begin").await;
    let before: i64 = sqlx::query_scalar(count).fetch_one(&mut *to).await.unwrap();
    assert_eq!(one(to, join("a", 2)).await.ahead, Some(waiters.try_into().unwrap()));
    renew(to, &[("a", 2, LONG)]).await;
    execute(to, "select from tenure.inspect('a', false)").await;
    sqlx::query_scalar::<_, i64>(count).fetch_one(to).await.unwrap() - before
}

#[tokio::test]
async fn r28_a_waiter_does_not_read_the_whole_queue() {
    let short = entries_read_behind(50).await;
    let long = entries_read_behind(250).await;
    assert!(short > 0 && long <= short, "{short} entries behind 50 waiters, and {long} behind 250");
}
