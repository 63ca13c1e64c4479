//! Pruned keys, clock steps and time zones.

use super::*;

/// A pruned key gets greater tokens when it returns, even if the clock has stepped back in between.
#[tokio::test]
async fn tokens_keep_increasing_across_a_prune() {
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

/// A prune removes no key that is held, awaited or recently used, and no more keys than its limit.
#[tokio::test]
async fn a_prune_removes_only_unused_keys() {
    let (to, server) = &mut prepared().await;
    let dead: Vec<Request> = (0..10).map(|n| claim(format!("dead/{n}"), 1)).collect();
    send(to, &dead).await;
    let gone: Vec<Request> = dead.iter().map(|request| release(&request.key, 1)).collect();
    send(to, &gone).await;
    one(to, claim("held", 1)).await;
    one(to, shared(claim("shared", 1))).await;
    one(to, Request { ttl: 100_000, ..claim("queue", 1) }).await;
    one(to, join("queue", 2)).await;
    keep_queue_entries(server);
    one(to, Request { ttl: 50_000, ..shared(claim("dead/shared", 1)) }).await;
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

/// Tokens keep increasing, and no held key is removed.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn prunes_can_run_concurrently_with_acquires() {
    let server = server();
    let pruned = Arc::new(Mutex::new(0));
    let begun = std::time::Instant::now();
    let mut clients = tokio::task::JoinSet::new();
    for owner in 1..=4u8 {
        let mut to = connect(&server).await;
        let pruned = pruned.clone();
        clients.spawn(async move {
            let mut last = 0;
            // Each client has its own keys, so every acquire must be granted, and every release must find its lock.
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

/// A TTL depends on neither the database's nor the session's time zone, nor on daylight saving time.
#[tokio::test]
async fn no_time_zone_changes_a_ttl() {
    let server = server_with(PostgresOptions { own_clock: true, ..PostgresOptions::default() });
    let database = server.database().to_owned();
    server.sql(&format!("alter database {database} set timezone = 'Pacific/Chatham'"));
    let now = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()).unwrap();
    // These are one second before the repeated hour and before the skipped hour of 2026 in Berlin.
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
