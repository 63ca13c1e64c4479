//! Concurrent batches.

use super::*;

/// Sends a batch concurrently with others. Returns `None` if it has waited too long for the insert of another.
async fn send_among_others(to: &mut PgConnection, requests: &[Request]) -> Option<Vec<Reply>> {
    let is_collision = |error: &sqlx::Error| code(error) == "55P03";
    try_send(to, false, requests).await.inspect_err(|error| assert!(is_collision(error), "{error}")).ok()
}

/// The holder of each key, as the clients see it, and its last token.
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

/// The batches mix existing and new keys, and requests that join the queue with those that do not.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn overlapping_batches_neither_deadlock_nor_grant_twice() {
    let server = server();
    let seen = Arc::new(Mutex::new(Seen::default()));
    let mut clients = tokio::task::JoinSet::new();
    for owner in 1..=6 {
        let mut to = connect(&server).await;
        let seen = seen.clone();
        clients.spawn(async move {
            // The collisions and the number of grants depend on the scheduling.
            let is_enough = |seen: &Seen| seen.grants > 500 && seen.alone > 0;
            for round in (0..).take_while(|round| *round < 150 || !is_enough(&seen.lock().unwrap())) {
                // Each round adds a few new keys.
                let names =
                    (0..12).map(|n| format!("{n}")).chain((0..4).map(|n| format!("new/{}/{n}", round / 2)));
                let mut keys = names.sample(&mut rand::rng(), 8);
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

/// Every client queues for every key. Each request is eventually granted, by exactly one handoff.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_queues_of_overlapping_batches_are_served() {
    let server = server();
    let mut clients = tokio::task::JoinSet::new();
    for owner in 1..=5u8 {
        let mut to = connect(&server).await;
        clients.spawn(async move {
            let mut longest = Duration::ZERO;
            for _ in 0..40 {
                let mut wanted: Vec<Request> = ["a", "b", "c"].map(|key| join(key, owner)).to_vec();
                let begun = Instant::now();
                while !wanted.is_empty() {
                    longest = longest.max(begun.elapsed());
                    assert!(longest < HANG, "{owner} is not served: {wanted:?}");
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
            longest
        });
    }
    while let Some(ended) = in_time(clients.join_next()).await {
        check_bound(ended.unwrap(), Duration::from_secs(20));
    }
    nothing_is_left(&server);
}

/// A row that another session has locked delays no request for other keys.
#[tokio::test]
async fn a_locked_row_delays_only_its_own_key() {
    let server = server();
    let mut to = connect(&server).await;
    let mut foreign = connect(&server).await;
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
    assert!(took >= Duration::from_secs(1), "{took:?}");
    check_bound(took, Duration::from_secs(3));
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

/// Another session inserts a key in a transaction that stays open. The batch fails after a short wait.
#[tokio::test]
async fn a_batch_waits_only_briefly_for_a_key_that_is_being_inserted() {
    let server = server();
    let mut to = connect(&server).await;
    let mut foreign = connect(&server).await;
    execute(&mut foreign, "begin").await;
    send(&mut foreign, &[claim("b", 2)]).await;
    let begun = Instant::now();
    let error = try_send(&mut to, false, &[claim("a", 1), claim("b", 1)]).await.unwrap_err();
    assert_eq!(code(&error), "55P03");
    check_bound(begun.elapsed(), Duration::from_millis(700));
    assert_eq!(look(&mut to, "a").await, (vec![], vec![]), "a batch that is refused changed something");
    // An acquire request whose transaction is rolled back has no effect.
    execute(&mut foreign, "rollback").await;
    assert_eq!(verdicts(&mut to, &[claim("a", 1), claim("b", 1)]).await, [GRANTED, GRANTED]);
}

#[tokio::test]
async fn a_lost_race_for_a_new_key_spares_the_requests_for_existing_keys() {
    let server = server();
    let mut to = connect(&server).await;
    let mut foreign = connect(&server).await;
    // The commit must come while the batch waits for it, which a busy machine can miss.
    for round in 0..100 {
        let [held, new, raced] = ["held", "new", "raced"].map(|name| format!("{round}/{name}"));
        one(&mut to, claim(&held, 1)).await;
        execute(&mut foreign, "begin").await;
        one(&mut foreign, claim(&raced, 2)).await;
        let batch = [release(&held, 1), shared(claim(&new, 1)), claim(&raced, 1)];
        let committing = execute(&mut foreign, "select pg_sleep(0.03); commit");
        let (replies, ()) = tokio::join!(send_among_others(&mut to, &batch), committing);
        let Some(replies) = replies.filter(|replies| replies[2].verdict != BUSY) else { continue };
        let answers: Vec<_> = replies.iter().map(|reply| (reply.verdict, reply.raw)).collect();
        assert_eq!(answers, [(RELEASED, None), (ALONE, None), (ALONE, None)]);
        for (key, holders) in [(held, vec![]), (new, vec![]), (raced, vec![2])] {
            assert_eq!(look(&mut to, &key).await, (holders, vec![]), "{key}");
        }
        return;
    }
    panic!("no batch has met the other insert");
}

/// Clients repeat the request after this error, whereas they would report the verdict as a locked row.
#[tokio::test]
async fn a_lone_request_that_loses_a_race_for_a_new_key_gets_a_serialization_failure() {
    let server = server();
    let mut to = connect(&server).await;
    let mut foreign = connect(&server).await;
    for round in 0..100 {
        execute(&mut foreign, "begin").await;
        one(&mut foreign, claim(round.to_string(), 2)).await;
        let request = [claim(round.to_string(), 1)];
        let committing = execute(&mut foreign, "select pg_sleep(0.1); commit");
        // On a busy machine, the commit can come too early or too late.
        match tokio::join!(try_send(&mut to, true, &request), committing).0 {
            Err(error) if code(&error) == "40001" => return,
            Err(error) => assert_eq!(code(&error), "55P03"),
            Ok(replies) => assert_eq!(replies[0].verdict, BUSY),
        }
    }
    panic!("no request has met the other insert");
}

/// All kinds of requests, many of each, in one batch.
#[tokio::test]
async fn a_batch_can_mix_all_kinds_of_request() {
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

/// The first rows of two partitions have the same address.
#[tokio::test]
async fn a_request_changes_only_its_own_key_in_partitioned_tables() {
    let (mut to, server) = prepared().await;
    for (table, primary_key) in [("keys", "key"), ("places", "key, seq")] {
        server.sql(&format!(
            "alter table tenure.{table} rename to plain_{table};
             create table tenure.{table} (like tenure.plain_{table} including defaults, primary key ({primary_key}))
                partition by list (key);
             create table tenure.{table}_a partition of tenure.{table} for values in ('a');
             create table tenure.{table}_b partition of tenure.{table} for values in ('b');
             drop table tenure.plain_{table} cascade"
        ));
    }
    server.sql("alter table tenure.places add unique (key, owner)");
    server.sql(&script());
    let to = &mut to;
    assert_eq!(verdicts(to, &[claim("a", 1), claim("b", 2)]).await, [GRANTED; 2]);
    assert_eq!(verdicts(to, &[claim("a", 3)]).await, [BUSY]);
    assert_eq!(verdicts(to, &[release("a", 1)]).await, [RELEASED]);
    assert_eq!(look(to, "b").await.0, [2]);

    assert_eq!(verdicts(to, &[claim("a", 1)]).await, [GRANTED]);
    assert_eq!(verdicts(to, &[join("a", 3), join("b", 4)]).await, [BUSY; 2]);
    keep_queue_entries(&server);
    assert_eq!(verdicts(to, &[release("a", 3)]).await, [RELEASED]);
    assert_eq!(look(to, "b").await, (vec![2], vec![4]));
}

#[tokio::test]
async fn contended_requests_do_not_depend_on_array_nulls() {
    let (mut to, _server) = prepared().await;
    execute(&mut to, "set array_nulls = off").await;
    assert_eq!(alone(&mut to, claim("a", 1)).await.verdict, GRANTED);
    for waiter in [2, 3] {
        assert_eq!(alone(&mut to, join("a", waiter)).await.verdict, BUSY);
    }
}

/// PostgreSQL rejects `on conflict` on a table with a rule.
#[tokio::test]
async fn tables_with_rules_work_and_still_need_their_keys() {
    let (to, server) = &mut prepared().await;
    for table in ["keys", "holds", "places"] {
        server.sql(&format!("create rule announce as on insert to tenure.{table} do also notify inserts"));
    }
    assert_eq!(alone(to, claim("a", 1)).await.verdict, GRANTED);
    assert_eq!(verdicts(to, &[join("a", 2), shared(claim("b", 2))]).await, [BUSY, GRANTED]);
    server.sql("alter table tenure.keys drop constraint keys_pkey");
    assert_eq!(code(&try_send(to, true, &[claim("c", 1)]).await.unwrap_err()), "42P01");
}

/// This is how a table is partitioned by inheritance.
#[tokio::test]
async fn a_trigger_may_redirect_new_keys_to_a_child_table() {
    for copied in ["including all", "including defaults"] {
        let (to, server) = &mut prepared().await;
        server.sql(&format!(
            "create table tenure.child (like tenure.keys {copied}) inherits (tenure.keys); \
             create function redirect() returns trigger language plpgsql \
                 as 'begin insert into tenure.child values (new.*); return null; end'; \
             create trigger redirect before insert on tenure.keys for each row execute function redirect()"
        ));
        assert_eq!(alone(to, claim("a", 1)).await.verdict, GRANTED);
        assert_eq!(verdicts(to, &[claim("a", 2), claim("b", 2)]).await, [BUSY, GRANTED]);
        assert_eq!(alone(to, claim("b", 1)).await.verdict, BUSY);
        assert_eq!(server.sql("select count(*) from tenure.keys"), [[Some("2".to_owned())]], "{copied}");
    }
}
