//! Locks in a cluster slot that takes longer to migrate than their TTL.

use tenure::engine::RenewRequest;
use tenure_lab::server::Member;

use super::*;
use crate::support::connect;

/// The target has no slot yet, like a node that was just added to the cluster.
#[tokio::test]
async fn locks_are_renewed_before_and_after_their_keys_have_left_a_migrating_slot() {
    let node = |member| RedisServer::start(RedisOptions { member, ..RedisOptions::default() }).unwrap();
    let source = node(Member::Alone);
    let target = node(Member::New);
    let source_id = text(&source, "CLUSTER MYID");
    let target_id = text(&target, "CLUSTER MYID");
    let port = target.address().port();
    run(&source, &format!("CLUSTER MEET 127.0.0.1 {port} {}", target.bus_port().unwrap()));
    until("the nodes know each other", HANG, async || {
        text(&source, "CLUSTER NODES").contains(&target_id)
            && text(&target, "CLUSTER NODES").contains(&source_id)
            && text(&target, "CLUSTER INFO").contains("cluster_state:ok")
    })
    .await;
    let tenure = connect(format!("redis+cluster://{}?restart_wait=0&timeout=60s", source.address())).await;
    let engine = tenure.engine();
    let holders = [
        acquire_request("{k}a", 1, ALONE),
        acquire_request("{k}b", 2, READER),
        acquire_request("{k}c", 3, Mode::Permits { take: 1, of: 2 }),
    ];
    for holder in &holders {
        engine.granted(holder).await;
    }

    let slot = number(&source, "CLUSTER KEYSLOT k");
    run(&target, &format!("CLUSTER SETSLOT {slot} IMPORTING {source_id}"));
    run(&source, &format!("CLUSTER SETSLOT {slot} MIGRATING {target_id}"));
    let are_renewed = async |ttl: Duration| {
        for holder in &holders {
            assert_eq!(engine.kept(&holder.clone().with_ttl(ttl)).await, ttl);
            let mut stranger = holder.clone();
            stranger.owner = tenure::engine::Owner::from_id(9);
            let renewed = engine.renew(&RenewRequest::new(&[stranger.lock_entry()])).await.remove(0);
            let Renewed::Unknown(error) = renewed else { panic!("{renewed:?}") };
            assert!(
                error.kind() == ErrorKind::Unavailable && !error.to_string().contains("connect with"),
                "{error}"
            );
        }
    };
    are_renewed(TTL * 2).await;

    let port = port.to_string();
    let names = run(&source, &format!("CLUSTER GETKEYSINSLOT {slot} 100")).texts();
    let mut migrate = vec!["MIGRATE", "127.0.0.1", &port, "", "0", "60000", "KEYS"];
    migrate.extend(names.iter().map(String::as_str));
    command(&source, &migrate);
    are_renewed(TTL * 3).await;
    let impatient = connect(format!("redis+cluster://{}?restart_wait=0&timeout=5s", source.address())).await;
    let error = impatient.engine().fails(&attempt("{k}new", 4, ALONE)).await;
    assert!(error.kind() == ErrorKind::Unavailable && !error.to_string().contains("connect with"), "{error}");

    for node in [&target, &source] {
        run(node, &format!("CLUSTER SETSLOT {slot} NODE {target_id}"));
    }
    for holder in &holders {
        assert!(engine.inspect(&holder.key).await.unwrap().holders[0].remaining > TTL * 2);
        engine.released(holder).await;
    }
}
