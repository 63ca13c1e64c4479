//! The fence for HTTP services: its responses, and the header that clients send.

use axum::body::Body;
use axum::response::IntoResponse;
use http::{HeaderMap, Request, StatusCode};
use tenure::Key;
use tenure::engine::Mode;
use tenure::fence::http::{FENCING_TOKEN, FenceLayer, FencingToken, StampLayer, add_header, read_header};
use tenure::fence::{MemoryGuard, Stamp};
use tower::{Layer, ServiceExt};

fn stamp(token: u64, mode: Mode) -> Stamp {
    Stamp::new("redis", Key::new("orders/42").unwrap(), mode, token.to_string().parse().unwrap()).unwrap()
}

fn app(layer: FenceLayer) -> axum::Router {
    let echo_token = async |FencingToken(stamp): FencingToken| stamp.token().to_string();
    let open = async || "open";
    let routes = axum::Router::new().route("/order/{id}", axum::routing::put(echo_token).get(open));
    routes.route("/bare", axum::routing::get(echo_token)).layer(layer)
}

fn layer() -> FenceLayer {
    FenceLayer::new(MemoryGuard::default(), |method, uri| {
        (method == http::Method::PUT).then(|| uri.path().to_owned())
    })
}

async fn send(app: &axum::Router, method: &str, headers: HeaderMap) -> (StatusCode, String, HeaderMap) {
    let mut request = Request::builder().method(method).uri("/order/42").body(Body::empty()).unwrap();
    *request.headers_mut() = headers;
    let response = app.clone().oneshot(request).await.unwrap().into_response();
    let status = response.status();
    let headers = response.headers().clone();
    let body = axum::body::to_bytes(response.into_body(), 100_000).await.unwrap();
    (status, String::from_utf8(body.to_vec()).unwrap(), headers)
}

fn headers_with(stamp: Stamp) -> HeaderMap {
    let mut headers = HeaderMap::new();
    add_header(&mut headers, stamp).unwrap();
    headers
}

#[tokio::test]
async fn each_outcome_has_its_status_and_problem() {
    let app = app(layer());
    let (status, body, _) = send(&app, "PUT", headers_with(stamp(2048, Mode::Exclusive))).await;
    assert_eq!((status, body.as_str()), (StatusCode::OK, "2048"));
    // The fence has already admitted a newer holder.
    let (status, body, headers) = send(&app, "PUT", headers_with(stamp(1024, Mode::Exclusive))).await;
    assert_eq!(status, StatusCode::PRECONDITION_FAILED);
    assert_eq!(headers["content-type"], "application/problem+json");
    let problem: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!((&problem["seen"], &problem["given"]), (&"2048".into(), &"1024".into()));
    assert_eq!(problem["status"], 412);
    // The header is missing, duplicated, malformed or too long.
    let (status, body, _) = send(&app, "PUT", HeaderMap::new()).await;
    assert_eq!(status, StatusCode::PRECONDITION_REQUIRED, "{body}");
    let mut twice = headers_with(stamp(4096, Mode::Exclusive));
    let value = twice[FENCING_TOKEN].clone();
    twice.append(FENCING_TOKEN, value);
    let mut malformed = HeaderMap::new();
    malformed.insert(FENCING_TOKEN, "\"x\";engine=".parse().unwrap());
    let mut long = HeaderMap::new();
    long.insert(FENCING_TOKEN, "9".repeat(9000).parse().unwrap());
    for headers in [twice, malformed, long] {
        let (status, body, _) = send(&app, "PUT", headers).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{body}");
        assert!(serde_json::from_str::<serde_json::Value>(&body).is_ok(), "{body}");
    }
    let permits = stamp(4096, Mode::Permits { take: 1, of: 2 });
    for unfenceable in [permits, stamp(0, Mode::Exclusive)] {
        assert_eq!(send(&app, "PUT", headers_with(unfenceable)).await.0, StatusCode::UNPROCESSABLE_ENTITY);
    }
    let other = Stamp::new("redis", Key::new("else").unwrap(), Mode::Exclusive, "4096".parse().unwrap());
    assert_eq!(send(&app, "PUT", headers_with(other.unwrap())).await.0, StatusCode::CONFLICT);
    // A request that is not fenced needs no token.
    assert_eq!(send(&app, "GET", HeaderMap::new()).await.0, StatusCode::OK);
}

/// If the high-water mark cannot be read, the request is rejected. The response does not reveal why.
#[tokio::test]
async fn an_unreadable_high_water_mark_returns_503() {
    let pool = sqlx::sqlite::SqlitePoolOptions::new().connect_lazy("sqlite:/no/such/place/at-all").unwrap();
    let guard = tenure::fence::sql::Fence::sqlite().over(pool);
    let app = app(FenceLayer::new(guard, |_, uri| Some(uri.path().to_owned())));
    let (status, body, headers) = send(&app, "PUT", headers_with(stamp(1024, Mode::Exclusive))).await;
    assert_eq!((status, &headers["retry-after"]), (StatusCode::SERVICE_UNAVAILABLE, &"1".parse().unwrap()));
    assert!(!body.contains("place"), "{body}");
}

#[tokio::test]
async fn a_stamp_round_trips_through_the_header() {
    let inner = tower::service_fn(async |request: Request<()>| {
        Ok::<_, std::convert::Infallible>(read_header(request.headers()).unwrap().unwrap())
    });
    let key = Key::new("Straße \"7\" %\\").unwrap();
    let sent =
        Stamp::new("redis", key, Mode::Shared, "77".parse().unwrap()).unwrap().in_realm("näh").unwrap();
    let client = StampLayer::new(sent.clone()).unwrap().layer(inner);
    assert_eq!(client.oneshot(Request::new(())).await.unwrap(), sent);
}

#[tokio::test]
async fn an_optional_fence_admits_requests_without_the_header() {
    let app = axum::Router::new()
        .route("/order/{id}", axum::routing::put(async || "done"))
        .layer(layer().optional());
    assert_eq!(send(&app, "PUT", HeaderMap::new()).await.0, StatusCode::OK);
    assert_eq!(send(&app, "PUT", headers_with(stamp(9, Mode::Exclusive))).await.0, StatusCode::OK);
    assert_eq!(
        send(&app, "PUT", headers_with(stamp(8, Mode::Exclusive))).await.0,
        StatusCode::PRECONDITION_FAILED
    );
}
