//! The axum middleware of the guide to rate limits.

use axum::body::Body;
use tenure::testing::Store;
use tower::ServiceExt as _;

include!("guide.rs.in");

#[test]
fn the_guide_shows_this_code() {
    let guide = include_str!("../../../../../docs/guides/rate-limits.md");
    assert!(guide.contains(&format!("```rust\n{}```", include_str!("guide.rs.in"))));
}

#[tokio::test(start_paused = true)]
async fn replicas_share_a_users_limit_and_say_when_to_retry() {
    let store = Store::new();
    let replicas = [app(store.client()), app(store.client())];
    let ask = async |replica: usize, user: u64| {
        let request = Request::builder().uri("/search").extension(UserId(user)).body(Body::empty()).unwrap();
        let response = replicas[replica % 2].clone().oneshot(request).await.unwrap();
        let retry_after = response.headers().get(RETRY_AFTER).map(|value| value.to_str().unwrap().to_owned());
        (response.status().as_u16(), retry_after)
    };
    for replica in 0..10 {
        assert_eq!(ask(replica, 7).await, (200, None));
    }
    tokio::time::sleep(Duration::from_millis(700)).await;
    assert_eq!(ask(0, 7).await, (429, Some("1".to_owned())));
    assert_eq!(ask(0, 8).await, (200, None));
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(ask(1, 7).await, (200, None));
    store.set_available(false);
    assert_eq!(ask(0, 8).await, (503, None));
}
