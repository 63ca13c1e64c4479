//! Poolers in transaction mode, which pass a session from client to client.

use super::*;

/// A pooler in transaction mode would pass a session's locks to other clients. The error names the pooler.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_locks_reject_a_pooler() {
    let Some(server) = server_with(PgBouncer::missing()) else { return };
    for lifetime in [Duration::from_secs(3600), Duration::from_secs(1)] {
        let pooler = PgBouncer::start(&server, lifetime).unwrap();
        // The pool is idle at first, and then has connections of other clients.
        for _ in 0..3 {
            let url = format!("{}?hold=session", server.url_at(pooler.address()));
            let error = tenure::connect(url).await.expect_err("a pooler");
            assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
            assert!(
                error.to_string().contains("pooler") && error.to_string().contains("row locks"),
                "{error}"
            );
        }
    }
    let left = "select count(*) from pg_locks where locktype = 'advisory'";
    assert_eq!(server.value(left).as_deref(), Some("0"), "a lock was left with the pooler");
}

/// A pooler that closes old connections fails no request and ends no lease.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_rows_survive_a_pooler_that_closes_old_connections() {
    let Some(server) = server_with(PgBouncer::missing()) else { return };
    let pooler = PgBouncer::start(&server, Duration::from_secs(1)).unwrap();
    let tenure = tenure::connect(server.url_at(pooler.address())).await.unwrap();
    let held = tenure.mutex("held").ttl(Duration::from_secs(2)).acquire().await.unwrap();
    let begun = Instant::now();
    let mut rounds = 0;
    while begun.elapsed() < Duration::from_secs(5) {
        let lease = in_time(tenure.mutex(format!("aged/{}", rounds % 7)).acquire()).await.unwrap();
        assert_eq!(lease.release().await.unwrap(), Released::Released);
        assert!(held.is_held(), "lost after {:?}", begun.elapsed());
        rounds += 1;
    }
    assert_eq!(held.release().await.unwrap(), Released::Released);
}
