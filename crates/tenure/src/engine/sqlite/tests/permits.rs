//! The cost of a large semaphore, and the stored sum that bounds it.

use super::*;

const TOTAL: u32 = 100_000;

impl Fixture {
    fn permits(&self, take: u32) -> AcquireRequest {
        self.acquire().with_mode(Mode::Permits { take, of: TOTAL })
    }

    /// Asserts that exactly `taken` permits are in use.
    async fn assert_taken(&self, engine: &Sqlite, taken: u32) {
        assert!(is_busy(engine, &self.permits(TOTAL - taken + 1)).await, "fewer than {taken} are taken");
        let rest = self.permits(TOTAL - taken);
        granted(engine, &rest).await;
        assert_eq!(engine.release(&rest.lock_entry()).await.unwrap(), Released::Released);
    }
}

/// Counts SQLite's instructions for an expiry, an acquire, a wait, two renewals, a handoff and a release.
async fn cost_of_a_cycle(holders: u32) -> i32 {
    let fixture = Fixture::without_time_limits();
    let engine = fixture.open().await;
    let takes = (0..holders).map(|index| index % 3 + 1);
    let requests: Vec<AcquireRequest> = takes.clone().map(|take| fixture.permits(take)).collect();
    try_join_all(requests.iter().map(|request| engine.acquire(request))).await.unwrap();
    granted(&engine, &fixture.permits(5).with_ttl(LONG / 4)).await;
    fixture.clock.sleep(LONG / 2);

    let holder = fixture.permits(TOTAL - takes.sum::<u32>());
    let waiter = fixture.permits(1000).with_join(true);
    let cycle = move |transaction: &mut Transaction<'_>| {
        assert!(matches!(transaction.acquire(&holder, || Ok(()))?.0, Answer::Granted(_)));
        assert!(matches!(transaction.acquire(&waiter, || Ok(()))?.0, Answer::Busy(_)));
        assert!(matches!(transaction.renew(&waiter.lock_entry(), LONG)?.0, Renewed::Waiting(_)));
        for request in [&holder, &waiter] {
            assert!(matches!(transaction.renew(&request.lock_entry(), LONG)?.0, Renewed::Kept(_)));
            assert_eq!(transaction.release(&request.lock_entry())?, Released::Released);
        }
        Ok(transaction.instructions.get())
    };
    engine.submit(Priority::Normal, cycle).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_cycle_does_not_read_all_holders() {
    let small = cost_of_a_cycle(4).await;
    let large = cost_of_a_cycle(4096).await;
    println!("{small} instructions with 4 holders, {large} with 4,096");
    assert!(small > 0 && large <= small * 3);
}

#[tokio::test(start_paused = true)]
async fn writers_that_keep_no_sum_are_noticed() {
    let fixture = Fixture::without_time_limits();
    let engine = fixture.open().await;
    for take in 1..=4 {
        granted(&engine, &fixture.permits(take)).await;
    }
    let insert = "INSERT INTO holds SELECT key, randomblob(16), mode, 20, total, client, until, raw, host, since, value
        FROM holds LIMIT 1";
    for (statement, taken) in [
        (insert, 30),
        ("DELETE FROM holds WHERE take = 2", 28),
        ("UPDATE holds SET take = 9 WHERE take = 1", 36),
    ] {
        fixture.after(statement);
        fixture.assert_taken(&engine, taken).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_file_of_an_earlier_version_keeps_its_permits() {
    let fixture = Fixture::without_time_limits();
    let earlier = fixture.open().await;
    for take in 1..=4 {
        granted(&earlier, &fixture.permits(take)).await;
    }
    fixture.after(
        "DROP TRIGGER permits_inserted; DROP TRIGGER permits_deleted; DROP TRIGGER permits_updated;
         DROP INDEX shared_by_expiry; DROP INDEX shared_by_client; DROP TABLE permit_sums",
    );
    fixture.assert_taken(&fixture.open().await, 10).await;
}

#[tokio::test(start_paused = true)]
async fn the_sum_follows_every_way_in_which_permits_return() {
    let fixture = Fixture::without_time_limits();
    let engine = fixture.open().await;
    let requests = [1, 2, 3].map(|take| fixture.permits(take));
    for request in &requests {
        granted(&engine, request).await;
    }
    for take in [10, 4] {
        granted(&engine, &AcquireRequest { owner: requests[0].owner, ..fixture.permits(take) }).await;
        fixture.assert_taken(&engine, take + 5).await;
    }

    let unwanted = fixture.permits(7);
    let raw = granted(&engine, &unwanted).await.raw;
    let release = move |transaction: &mut Transaction<'_>| {
        transaction.release_unwanted(&unwanted.key, unwanted.owner, raw)
    };
    engine.submit(Priority::Normal, release).await.unwrap();
    fixture.assert_taken(&engine, 9).await;

    let leaving = fixture.open().await;
    let many: Vec<AcquireRequest> = (0..4000).map(|_| fixture.permits(2)).collect();
    try_join_all(many.iter().map(|request| leaving.acquire(request))).await.unwrap();
    fixture.assert_taken(&engine, 8009).await;
    drop(leaving);
    fixture.assert_taken(&engine, 9).await;

    for request in &requests {
        assert_eq!(engine.release(&request.lock_entry()).await.unwrap(), Released::Released);
    }
    assert!(!fixture.after("").prepare("SELECT * FROM permit_sums").unwrap().exists([]).unwrap());
}
