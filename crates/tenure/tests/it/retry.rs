//! The retry policy, on the paused clock.

use std::time::Duration;

use tenure::{ErrorKind, Retry};
use tokio::time::Instant;

use crate::support::{another, client, ms, two_clients, waiters};

/// Returns the total duration of the failed attempts, and the error.
async fn exhaust(seed: u64, retry: Retry) -> (Duration, String) {
    let (tenure, memory) = client();
    let other = another(&memory, seed);
    let _lease = tenure.mutex("k").acquire().await.unwrap();
    let begin = Instant::now();
    let error = other.mutex("k").acquire_retrying(&retry).await.unwrap_err();
    assert!(error.is_timed_out(), "{error}");
    assert!(!error.may_have_taken_effect());
    assert_eq!(waiters(&memory, "k").await, 0, "a try does not queue");
    (begin.elapsed(), error.to_string())
}

/// Tokio's timers round up to whole milliseconds.
fn about(span: Duration, expected: Duration) -> bool {
    (expected..expected + ms(10)).contains(&span)
}

#[tokio::test(start_paused = true)]
async fn attempts_and_delays_follow_the_policy() {
    let held = format!("held by {}@client-1", std::process::id());
    let even = Retry::new(4, ms(50));
    let (span, message) = exhaust(2, even).await;
    assert!(about(span, ms(150)), "{span:?}");
    assert_eq!(message, format!("acquire_retrying \"k\" on memory: 4 tries failed; the last: {held}"));
    let (span, message) = exhaust(2, Retry::new(1, ms(50))).await;
    assert!(about(span, ms(0)), "{span:?}");
    assert_eq!(message, format!("acquire_retrying \"k\" on memory: {held}"));
    // 100 + 300 + 400 + 400
    let (span, _) = exhaust(2, Retry::new(5, ms(100)).factor(3).cap(ms(400))).await;
    assert!(about(span, ms(1_200)), "{span:?}");
}

#[tokio::test(start_paused = true)]
async fn jitter_shortens_the_delays_deterministically() {
    let retry = Retry::new(11, ms(100)).jitter(50);
    let (first, _) = exhaust(7, retry).await;
    let (same, _) = exhaust(7, retry).await;
    let (other, _) = exhaust(8, retry).await;
    assert_eq!(first, same, "one seed is one run");
    assert_ne!(first, other);
    for span in [first, other] {
        assert!(span >= ms(500) && span <= ms(1_010), "{span:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_acquires_the_lock_once_it_is_free() {
    let (tenure, other, _memory) = two_clients();
    let lease = tenure.mutex("k").acquire().await.unwrap();
    let lock = other.mutex("k");
    let trying = tokio::spawn(async move { lock.acquire_retrying(&Retry::new(5, ms(100))).await });
    tokio::time::sleep(ms(150)).await;
    let _ = lease.release().await.unwrap();
    let begin = Instant::now();
    let lease = trying.await.unwrap().unwrap();
    assert!(about(begin.elapsed(), ms(50)), "{:?}", begin.elapsed());
    // The same applies if a task of the same client holds the lock.
    let own = other.mutex("k");
    assert!(own.acquire_retrying(&Retry::new(2, ms(10))).await.unwrap_err().is_timed_out());
    let _ = lease.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_permanent_error_is_not_retried() {
    let (tenure, _memory) = client();
    let patient = Retry::new(100, Duration::from_secs(60));
    let begin = Instant::now();
    for key in ["", "a\nb"] {
        let error = tenure.mutex(key).acquire_retrying(&patient).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    }
    let error = tenure::Tenure::builder().url("nosuch:").retry(patient).connect().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    let lock = tenure.mutex("k");
    tenure.close().await.unwrap();
    let error = lock.acquire_retrying(&patient).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Closed, "{error}");
    assert!(begin.elapsed() < Duration::from_secs(60));
}

#[tokio::test(start_paused = true)]
async fn an_invalid_policy_is_rejected_with_its_bounds() {
    let (tenure, _memory) = client();
    let hour = Duration::from_secs(3600);
    for (retry, part) in [
        (Retry::new(0, ms(1)), "from 1 to 100000"),
        (Retry::new(100_001, ms(1)), "from 1 to 100000"),
        (Retry::new(2, Duration::ZERO), "from 1ms to 3600s"),
        (Retry::new(2, hour + ms(1)), "from 1ms to 3600s"),
        (Retry::new(2, ms(1)).factor(0), "from 1 to 16"),
        (Retry::new(2, ms(1)).factor(17), "from 1 to 16"),
        (Retry::new(2, ms(5)).cap(ms(4)), "from the interval, 5ms"),
        (Retry::new(2, ms(5)).cap(Duration::MAX), "to 3600s"),
        (Retry::new(2, ms(5)).jitter(101), "from 0 to 100"),
    ] {
        for error in [
            tenure.mutex("k").acquire_retrying(&retry).await.unwrap_err(),
            tenure::Tenure::builder().url("memory:").retry(retry).connect().await.unwrap_err(),
        ] {
            assert_eq!(error.kind(), ErrorKind::Invalid, "{retry:?}");
            assert!(error.to_string().contains(part), "{retry:?}: {error}");
        }
    }
    for (key, retry) in [("k", Retry::new(1, hour).jitter(100)), ("k2", Retry::default())] {
        let _ = tenure.mutex(key).acquire_retrying(&retry).await.unwrap().release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn every_busy_error_names_the_holder() {
    let (tenure, memory) = client();
    let other = another(&memory, 2);
    let _lease = tenure.mutex("k").acquire().await.unwrap();
    let once = Retry::new(1, ms(50));
    let errors = [
        other.mutex("k").acquire_within(Duration::ZERO).await.unwrap_err(),
        other.rw_lock("k").read_lock().acquire_retrying(&once).await.unwrap_err(),
        other.lock_set([other.mutex("a"), other.mutex("k")]).acquire_retrying(&once).await.unwrap_err(),
    ];
    let expected = format!("\"k\" on memory: held by {}@client-1", std::process::id());
    for error in errors {
        assert!(error.is_timed_out() && error.to_string().ends_with(&expected), "{error}");
    }
    let own = tenure.mutex("k").acquire_within(Duration::ZERO).await.unwrap_err();
    assert!(own.to_string().ends_with("held by this client"), "{own}");
}
