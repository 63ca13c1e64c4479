//! The URL parameters that `connect` handles for every engine.

use std::ops::RangeInclusive;
use std::time::Duration;

use tenure::engine::Moment;
use tenure::{DEFAULT_TTL, ErrorKind, Tenure, connect};

use crate::support::{assert_error, ms};

/// Returns bounds on the TTL that the store grants: from what remains of it, to that plus the time that has passed.
async fn granted(tenure: &Tenure, ttl: Option<Duration>) -> RangeInclusive<Duration> {
    let lock = tenure.mutex("k");
    let lock = match ttl {
        Some(ttl) => lock.ttl(ttl),
        None => lock,
    };
    let began = Moment::now();
    let lease = lock.acquire().await.unwrap();
    let remaining = tenure.inspect("k").await.unwrap().holders[0].remaining;
    let _ = lease.release().await.unwrap();
    remaining..=remaining + Moment::now().since(began) + ms(10)
}

#[tokio::test]
async fn the_ttl_parameter_sets_the_default_and_a_lock_can_override_it() {
    let plain = connect("memory:").await.unwrap();
    assert_eq!(plain.default_ttl(), DEFAULT_TTL);
    assert!(granted(&plain, None).await.contains(&DEFAULT_TTL));

    for url in ["memory:?ttl=8s", "memory:?ttl=3s&ttl=8s", "memory:?ttl=8s#note", "memory:?ttl=7s1000ms"] {
        let tenure = connect(url).await.unwrap();
        assert_eq!(tenure.default_ttl(), ms(8_000), "{url}");
        assert!(granted(&tenure, None).await.contains(&ms(8_000)), "{url}");
        assert!(granted(&tenure, Some(ms(60_000))).await.contains(&ms(60_000)), "{url}");
    }
}

#[tokio::test]
async fn an_invalid_ttl_is_rejected_at_connect() {
    for (url, part) in [
        ("memory:?ttl=99ms", "100ms to 30 days"),
        ("memory:?ttl=31d", "100ms to 30 days"),
        ("memory:?ttl=0s", "out of bounds"),
        ("memory:?ttl=0", "out of bounds"),
        ("memory:?ttl=5", "not a duration"),
        ("memory:?ttl=", "not a duration"),
        ("memory:?ttl=-5s", "not a duration"),
    ] {
        let error = connect(url).await.unwrap_err();
        assert_error(&error, ErrorKind::Invalid, part);
        assert!(error.to_string().starts_with("connect"), "{error}");
    }
}

#[tokio::test]
async fn an_invalid_url_is_rejected_and_not_echoed() {
    for (url, part) in [
        ("memory", "no URL"),
        ("", "no URL"),
        ("memory:x", "memory:?ttl"),
        ("memory:?max_ttl=5s", "memory:?ttl"),
        ("nosuch://:secret@host", "\"nosuch:\""),
        ("localhost:6379", "\"localhost:\""),
    ] {
        let error = connect(url).await.unwrap_err();
        assert_error(&error, ErrorKind::Invalid, part);
        assert!(!format!("{error:?}").contains("secret"), "{error:?}");
    }
}
