//! Replicas, before and after their promotion.

use super::*;

with_each_hold! {
    a_replica_is_rejected,
    tokens_grow_after_a_stale_replica_is_promoted
}

/// The error says that the server is a replica.
async fn a_replica_is_rejected(hold: Hold) {
    let Some(server) = server(PostgresOptions::default()) else { return };
    let standby = server.standby().unwrap();
    standby.catch_up(&server).unwrap();
    let error = tenure::connect(hold.url(&standby)).await.expect_err("a replica");
    assert_error(&error, ErrorKind::Unavailable, "read-only replica");
    server.spoil();
}

/// The tokens of a promoted replica exceed all that the lost primary has issued, even if the replica was lagging.
async fn tokens_grow_after_a_stale_replica_is_promoted(hold: Hold) {
    let Some(server) = server(PostgresOptions::default()) else { return };
    let mut last = None;
    let mut tokens_grow = async |turns: usize, server: &PostgresServer| {
        for _ in 0..turns {
            let lease =
                in_time(hold.connect(server).await.mutex("promoted").ttl(LONG).acquire()).await.unwrap();
            grows(&mut last, &lease);
            let _ = lease.release().await.unwrap();
        }
    };
    tokens_grow(1, &server).await;
    let standby = server.standby().unwrap();
    standby.catch_up(&server).unwrap();
    standby.detach().unwrap();
    // The replica never sees these tokens. The primary issues them right after it has raised its sequence by ten
    // seconds.
    tokens_grow(5, &server).await;
    server.kill();
    standby.promote().unwrap();
    tokens_grow(3, &standby).await;
}
