//! Campaigning, leading, and observing the leader.

use std::pin::pin;
use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _};
use tenure::{ErrorKind, LossCause, MAX_LEADER_VALUE_BYTES, Policy};

use crate::support::{Lossy, assert_unused, client, force_release, holders, ms, settle, two_clients};

#[tokio::test(start_paused = true)]
async fn candidates_are_elected_in_order_of_arrival() {
    let (one, other, memory) = two_clients();
    let leadership = one.election("k").campaign("one").await.unwrap();
    // Two candidates of one client, too.
    let waiting = [(&one, "two"), (&other, "three"), (&one, "four")].map(|(tenure, name)| {
        let election = tenure.election("k");
        tokio::spawn(async move { election.campaign(name).await.unwrap() })
    });
    settle().await;
    let mut leadership = leadership;
    let mut last = None;
    for (next, name) in waiting.into_iter().zip(["one", "two", "three"]) {
        assert!(leadership.is_leader() && Some(leadership.token()) > last);
        last = Some(leadership.token());
        assert_eq!(other.election("k").leader().await.unwrap().unwrap().value, name.as_bytes());
        let _ = leadership.resign().await.unwrap();
        leadership = next.await.unwrap();
    }
    let _ = leadership.resign().await.unwrap();
    assert_eq!(one.election("k").leader().await.unwrap(), None);
    assert_unused(&memory, &["k"]).await;
}

#[tokio::test(start_paused = true)]
async fn an_observer_sees_each_leader_each_value_and_each_vacancy() {
    let (one, other, _memory) = two_clients();
    let mut seen = pin!(other.election("k").observe());
    assert_eq!(seen.next().await.unwrap().unwrap(), None);

    let leadership = one.election("k").ttl(ms(600)).campaign("a").await.unwrap();
    let leader = seen.next().await.unwrap().unwrap().unwrap();
    assert_eq!((leader.value.as_slice(), leader.owner), (&b"a"[..], Some(leadership.lease().owner())));

    let token = leadership.token();
    leadership.proclaim("b").await.unwrap();
    assert_eq!(seen.next().await.unwrap().unwrap().unwrap().value, b"b");
    assert_eq!(leadership.token(), token);
    tokio::time::sleep(ms(5_000)).await;
    assert!(leadership.is_leader(), "renewed after a proclamation");

    let _ = leadership.resign().await.unwrap();
    assert_eq!(seen.next().await.unwrap().unwrap(), None);

    // The observer sees a dead leader go when its TTL expires, although the store sends no notification.
    let lock = one.mutex("k").ttl(ms(600)).renewal(false).value("dead");
    let _dead = lock.acquire().await.unwrap();
    assert_eq!(seen.next().await.unwrap().unwrap().unwrap().value, b"dead");
    let gone = tokio::time::timeout(ms(700), seen.next()).await.unwrap();
    assert_eq!(gone.unwrap().unwrap(), None);

    other.clone().close().await.unwrap();
    assert_eq!(seen.next().await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
    assert!(seen.next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_former_leader_cannot_proclaim() {
    let (one, other, memory) = two_clients();
    let leadership = one.election("k").ttl(Duration::from_secs(30)).campaign("a").await.unwrap();
    force_release(&other, "k").await;
    assert!(leadership.proclaim("b").await.unwrap_err().is_lost());
    assert_eq!(leadership.lost().await, LossCause::Taken);
    settle().await;
    assert_eq!(holders(&memory, "k").await, 0);
    assert!(leadership.proclaim("c").await.unwrap_err().is_lost());
}

/// A worker of a multi-threaded runtime first runs the task that it spawned last.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_cancelled_proclamation_does_not_overwrite_a_later_one() {
    let tenure = tenure::Tenure::builder().url("memory:?ttl=1h").current_runtime().connect().await.unwrap();
    let election = tenure.election("k");
    let leadership = election.campaign("a").await.unwrap();
    let leading = tokio::spawn(async move {
        assert!(leadership.proclaim("b").now_or_never().is_none());
        leadership.proclaim("c").await.unwrap();
        settle().await;
        election.leader().await.unwrap().unwrap().value
    });
    assert_eq!(leading.await.unwrap(), b"c");
}

#[tokio::test(start_paused = true)]
async fn the_value_has_a_size_limit() {
    let (tenure, memory) = client();
    let fits = vec![7; MAX_LEADER_VALUE_BYTES];
    let too_long = vec![7; MAX_LEADER_VALUE_BYTES + 1];
    let election = tenure.election("k");
    assert_eq!(election.campaign(&too_long).await.unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!(holders(&memory, "k").await, 0);
    let leadership = election.campaign(&fits).await.unwrap();
    assert_eq!(leadership.proclaim(&too_long).await.unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!(election.leader().await.unwrap().unwrap().value, fits);
}

/// Candidates must outlast the outage that deposed the leader, or there would be no leader afterwards.
#[tokio::test(start_paused = true)]
async fn candidates_wait_through_an_outage_by_default() {
    let (_, memory) = client();
    let (tenure, connection) = Lossy::client(&memory, 7);
    connection.set_dead(true);
    let error = tenure.election("k").policy(Policy::new()).campaign("one").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    let election = tenure.election("k");
    let campaign = tokio::spawn(async move { election.campaign("one").await });
    tokio::time::sleep(Duration::from_secs(600)).await;
    assert!(!campaign.is_finished());
    connection.set_dead(false);
    assert!(campaign.await.unwrap().unwrap().is_leader());
}

#[tokio::test(start_paused = true)]
async fn an_observer_gets_the_final_error_even_during_an_outage() {
    let (_, memory) = client();
    let (tenure, connection) = Lossy::client(&memory, 7);
    connection.set_dead(true);
    let mut seen = pin!(tenure.election("k").observe());
    assert_eq!(seen.next().await.unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
    tenure.close().await.unwrap();
    assert_eq!(seen.next().await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
    assert!(seen.next().await.is_none());
}
