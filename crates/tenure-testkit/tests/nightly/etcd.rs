//! An etcd cluster of three members, in which the leader, the client's member, or the majority fails.

use std::time::Duration;

use serde_json::json;
use tenure::{ErrorKind, Released, Retry, Tenure};
use tenure_lab::patience::HANG;
use tenure_lab::server::{Data, EtcdOptions, EtcdServer, can_run};

use crate::support::etcd::{acquire, settle};
use crate::support::*;

const TTL: Duration = Duration::from_secs(6);

pub(crate) fn cluster() -> Option<Vec<EtcdServer>> {
    can_run(EtcdServer::missing()).then(|| EtcdServer::start_cluster(3, &EtcdOptions::default()).unwrap())
}

async fn client(members: &[EtcdServer]) -> Tenure {
    connect(format!("etcd://{}?accept=lease-revocation", hosts(members))).await
}

/// Returns the index of the leader.
pub(crate) fn leader(members: &[EtcdServer]) -> usize {
    let leads = |member: &EtcdServer| {
        let status = member.try_ask("/v3/maintenance/status", &json!({}));
        status.is_ok_and(|status| status["leader"] == status["header"]["member_id"])
    };
    wait_for("a leader", Duration::from_secs(20), || members.iter().position(leads))
}

/// The leader is killed repeatedly: leases and queue entries are kept, and the waiter gets its turn.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_survive_a_killed_leader() {
    let Some(members) = cluster() else { return };
    let holder = client(&members).await;
    let waiter = client(&members).await;
    let mut last = None;
    for _ in 0..2 {
        let lease = acquire(&holder, "k", TTL).await;
        grows(&mut last, &lease);
        let next = acquiring(waiter.mutex("k").ttl(TTL));
        settle().await;
        let leads = leader(&members);
        members[leads].kill();
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert!(lease.is_held() && !next.is_finished());
        assert_eq!(in_time(lease.release()).await.unwrap(), Released::Released);
        let next = in_time(next).await.unwrap();
        grows(&mut last, &next);
        let _ = in_time(next.release()).await.unwrap();
        members[leads].restart(Data::Kept).unwrap();
    }
}

/// Members are stopped and started one after another, as for an update.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_survive_a_rolling_restart() {
    let Some(members) = cluster() else { return };
    let tenure = client(&members).await;
    let lease = acquire(&tenure, "k", TTL).await;
    for member in &members {
        member.stop();
        settle().await;
        member.restart(Data::Kept).unwrap();
        leader(&members);
        assert!(lease.is_held());
        let other = acquire(&tenure, "other", TTL).await;
        // The outcome may be unknown if a member stopped meanwhile, but the client completes the request either way.
        let _ = in_time(other.release()).await;
    }
    assert_eq!(in_time(lease.release()).await.unwrap(), Released::Released);
}

/// The member that a client talks to is paused: the client switches to the next one, and the lease is kept.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_client_leaves_a_paused_member() {
    let Some(members) = cluster() else { return };
    let tenure = client(&members).await;
    let lease = acquire(&tenure, "k", TTL).await;
    // The client uses the first member in its URL.
    members[0].pause().unwrap();
    tokio::time::sleep(TTL).await;
    assert!(lease.is_held());
    assert_eq!(in_time(lease.release()).await.unwrap(), Released::Released);
    let _ = acquire(&tenure, "k", TTL).await.release().await.unwrap();
    members[0].resume().unwrap();
}

/// Without a majority no renewal succeeds. The holder is notified in time, and acquires fail until the majority is
/// back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_majority_the_loss_is_reported_in_time() {
    let Some(members) = cluster() else { return };
    let tenure = client(&members[..1]).await;
    let lease = acquire(&tenure, "k", Duration::from_secs(3)).await;
    members[1].pause().unwrap();
    members[2].pause().unwrap();
    lost_in_time(&lease, HANG).await;
    let error = in_time(tenure.mutex("other").acquire()).await.expect_err("there is no majority");
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    members[1].resume().unwrap();
    members[2].resume().unwrap();
    // Each member learns of the leader at a different time.
    let next = tenure.mutex("k").ttl(TTL);
    let next = in_time(next.acquire_retrying(&Retry::new(50, Duration::from_millis(200)))).await.unwrap();
    assert!(next.token() > lease.token());
    let _ = next.release().await.unwrap();
}
