//! What the log shows of locks, leaders and jobs that have no fault.

use tenure::Error;
use tracing::Level;

use crate::logging::{events_about, subscribe};
use crate::support::client;

#[tokio::test(start_paused = true)]
async fn a_grant_and_a_release_are_debug_events_with_the_token() {
    subscribe();
    let (tenure, _) = client();
    let lease = tenure.mutex("events/lock").acquire().await.unwrap();
    let token = lease.reenter().unwrap().token();
    drop(lease);
    let expected =
        ["the lock was acquired", "the lease was released"].map(|text| format!("{text}|events/lock|{token}"));
    assert_eq!(events_about("events/lock", Level::DEBUG), expected);
    assert_eq!(events_about("events/lock", Level::INFO), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn each_change_of_leadership_is_an_info_event() {
    subscribe();
    let (tenure, _) = client();
    tenure.election("events/leader").run("me", async |_| ()).await.unwrap();
    let events = events_about("events/leader", Level::INFO);
    assert!(
        matches!(&events[..], [start, end] if start.contains("elected") && end.contains("resigned")),
        "{events:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn each_outcome_of_a_job_is_an_info_event() {
    subscribe();
    let (tenure, _) = client();
    let job = tenure.once("events/job").tick("1").retry_failed(true);
    let _ = job.run(async |_| Err::<(), _>("disk full")).await.unwrap();
    for _ in 0..2 {
        let _ = job.run(async |_| Ok::<_, Error>(())).await.unwrap();
    }
    let events = events_about("events/job", Level::INFO);
    assert_eq!(events.len(), 3, "{events:?}");
    for (event, outcome) in events.iter().zip(["failed", "succeeded", "skipped"]) {
        assert!(event.contains(outcome), "{events:?}");
    }
}
