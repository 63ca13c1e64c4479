//! Leader election through the public API: who becomes the leader, and what observers see.

use futures_util::StreamExt;
use tenure::{ErrorKind, LossCause, MAX_LEADER_VALUE_BYTES};
use tenure_lab::patience::HANG;

use super::tools::assertions::assert_no_leftovers;
use super::tools::clients::within;
use super::tools::keys::{LONG_TTL, key, short_ttl};
use super::tools::polling::eventually;
use super::tools::scenarios::wait_until_queued;

cases! { elections:

/// Candidates become the leader in order of arrival, even if they share a client.
async fn candidates_lead_in_order(h) needs [Queue] {
    let one = h.tenure().await;
    let other = h.tenure().await;
    let key = key("order");
    let mut leadership = one.election(&key).ttl(LONG_TTL).campaign("0").await.expect("elected");
    let mut waiting = Vec::new();
    for (number, tenure) in [&one, &other, &one, &other].into_iter().enumerate() {
        let election = tenure.election(&key).ttl(LONG_TTL);
        let value = (number + 1).to_string();
        waiting.push(tokio::spawn(async move { election.campaign(value).await.expect("elected") }));
        wait_until_queued(&one, &key, number + 1).await;
    }
    for (number, next) in waiting.into_iter().enumerate() {
        let leader = other.election(&key).leader().await.expect("a reply").expect("there is a leader");
        assert_eq!(leader.value, number.to_string().as_bytes());
        assert_eq!(leader.owner, Some(leadership.lease().owner()));
        let token = leadership.token();
        let _ = leadership.resign().await.expect("resigned");
        leadership = within(HANG, "the next leader", next).await.expect("no panic");
        assert!(leadership.is_leader() && leadership.token() > token);
    }
    let _ = leadership.resign().await.expect("resigned");
    assert!(one.election(&key).leader().await.expect("a reply").is_none());
    assert_no_leftovers(h).await;
}

/// Observers see a value of the maximum length in full: after an immediate election, a proclamation, and a
/// handoff.
async fn a_long_value_is_not_truncated(h) {
    let one = h.tenure().await;
    let other = h.tenure().await;
    let key = key("value");
    let long = |first: u8| -> Vec<u8> {
        (0..MAX_LEADER_VALUE_BYTES).map(|at| u8::try_from(at % 251).expect("a byte") ^ first).collect()
    };
    let seen = || async { other.election(&key).leader().await.expect("a reply").map(|leader| leader.value) };
    let leadership = one.election(&key).ttl(LONG_TTL).campaign(long(1)).await.expect("elected");
    assert!(seen().await == Some(long(1)), "the observer sees a different value");
    let token = leadership.token();
    leadership.proclaim(long(2)).await.expect("proclaimed");
    assert!(seen().await == Some(long(2)), "the observer sees a different value");
    assert!(leadership.is_leader() && leadership.token() == token);
    let election = other.election(&key).ttl(LONG_TTL);
    let next = tokio::spawn(async move { election.campaign(long(3)).await.expect("elected") });
    wait_until_queued(&one, &key, 1).await;
    let _ = leadership.resign().await.expect("resigned");
    let leadership = within(HANG, "the next leader", next).await.expect("no panic");
    assert!(seen().await == Some(long(3)), "the observer sees a different value");
    let longer = vec![0; MAX_LEADER_VALUE_BYTES + 1];
    assert_eq!(leadership.proclaim(&longer).await.expect_err("too long").kind(), ErrorKind::Invalid);
    assert_eq!(one.election(&key).campaign(&longer).await.expect_err("too long").kind(), ErrorKind::Invalid);
    let _ = leadership.resign().await.expect("resigned");
    assert_no_leftovers(h).await;
}

/// An observer is notified of each leader, each proclamation and each vacancy, even if a leader is deposed.
async fn an_observer_sees_each_leader_and_vacancy(h) {
    let one = h.tenure().await;
    let other = h.tenure().await;
    let key = key("observe");
    let stream = other.election(&key).observe();
    let (sender, seen) = tokio::sync::watch::channel(None);
    let observing = tokio::spawn(async move {
        let mut stream = std::pin::pin!(stream);
        while let Some(Ok(leader)) = stream.next().await {
            sender.send_replace(Some(leader.map(|leader| String::from_utf8(leader.value).expect("text"))));
        }
    });
    let last = || async { seen.borrow().clone() };
    let sees = |value: Option<&str>| eventually(HANG, "the observer", Some(value.map(str::to_owned)), last);
    let election = one.election(&key).ttl(short_ttl(h));
    sees(None).await;
    let leadership = election.campaign("a").await.expect("elected");
    sees(Some("a")).await;
    leadership.proclaim("b").await.expect("proclaimed");
    sees(Some("b")).await;
    let _ = leadership.resign().await.expect("resigned");
    sees(None).await;
    let leadership = election.campaign("c").await.expect("elected");
    sees(Some("c")).await;
    h.evict(&key).await;
    assert_eq!(within(HANG, "the loss", leadership.lost()).await, LossCause::Taken);
    sees(None).await;
    assert!(leadership.proclaim("d").await.expect_err("it does not lead").is_lost());
    drop(leadership);
    other.close().await.expect("closed");
    within(HANG, "the end of the stream", observing).await.expect("no panic");
    assert_no_leftovers(h).await;
}

}
