//! The guard for services behind HTTP: each response, and the client's side.

use axum::body::Body;
use axum::response::IntoResponse;
use http::{HeaderMap, Request, StatusCode};
use tenure::Key;
use tenure::engine::Mode;
use tenure::fence::http::{FENCING_TOKEN, FenceLayer, FencingToken, StampLayer, add_header, read_header};
use tenure::fence::{MemoryGuard, Stamp};
use tower::{Layer, ServiceExt};

fn stamp(number: u64, mode: Mode) -> Stamp {
    Stamp::new("redis", Key::new("orders/42").unwrap(), mode, number.to_string().parse().unwrap()).unwrap()
}

fn app(layer: FenceLayer) -> axum::Router {
    let hello = async |FencingToken(stamp): FencingToken| stamp.token().to_string();
    let open = async || "open";
    let routes = axum::Router::new().route("/order/{id}", axum::routing::put(hello).get(open));
    routes.route("/bare", axum::routing::get(hello)).layer(layer)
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
    let (status, headers) = (response.status(), response.headers().clone());
    let body = axum::body::to_bytes(response.into_body(), 100_000).await.unwrap();
    (status, String::from_utf8(body.to_vec()).unwrap(), headers)
}

fn with(stamp: Stamp) -> HeaderMap {
    let mut headers = HeaderMap::new();
    add_header(&mut headers, stamp).unwrap();
    headers
}

#[tokio::test]
async fn each_outcome_has_its_status_and_problem() {
    let app = app(layer());
    let (status, body, _) = send(&app, "PUT", with(stamp(2048, Mode::Exclusive))).await;
    assert_eq!((status, body.as_str()), (StatusCode::OK, "2048"));
    // A later holder was here.
    let (status, body, headers) = send(&app, "PUT", with(stamp(1024, Mode::Exclusive))).await;
    assert_eq!(status, StatusCode::PRECONDITION_FAILED);
    assert_eq!(headers["content-type"], "application/problem+json");
    let problem: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!((&problem["seen"], &problem["given"]), (&"2048".into(), &"1024".into()));
    assert_eq!(problem["status"], 412);
    // None, two, nonsense, too long.
    let (status, body, _) = send(&app, "PUT", HeaderMap::new()).await;
    assert_eq!(status, StatusCode::PRECONDITION_REQUIRED, "{body}");
    let mut twice = with(stamp(4096, Mode::Exclusive));
    let value = twice[FENCING_TOKEN].clone();
    twice.append(FENCING_TOKEN, value);
    let mut nonsense = HeaderMap::new();
    nonsense.insert(FENCING_TOKEN, "\"x\";engine=".parse().unwrap());
    let mut long = HeaderMap::new();
    long.insert(FENCING_TOKEN, "9".repeat(9000).parse().unwrap());
    for headers in [twice, nonsense, long] {
        let (status, body, _) = send(&app, "PUT", headers).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{body}");
        assert!(serde_json::from_str::<serde_json::Value>(&body).is_ok(), "{body}");
    }
    let permits = stamp(4096, Mode::Permits { take: 1, of: 2 });
    for odd in [permits, stamp(0, Mode::Exclusive)] {
        assert_eq!(send(&app, "PUT", with(odd)).await.0, StatusCode::UNPROCESSABLE_ENTITY);
    }
    let other = Stamp::new("redis", Key::new("else").unwrap(), Mode::Exclusive, "4096".parse().unwrap());
    assert_eq!(send(&app, "PUT", with(other.unwrap())).await.0, StatusCode::CONFLICT);
    // What needs no token passes without.
    assert_eq!(send(&app, "GET", HeaderMap::new()).await.0, StatusCode::OK);
}

/// If the mark cannot be read the request is refused, and the response does not reveal why.
#[tokio::test]
async fn trouble_with_the_mark_is_503() {
    let pool = sqlx::sqlite::SqlitePoolOptions::new().connect_lazy("sqlite:/no/such/place/at-all").unwrap();
    let guard = tenure::fence::sql::Fence::sqlite().over(pool);
    let app = app(FenceLayer::new(guard, |_, uri| Some(uri.path().to_owned())));
    let (status, body, headers) = send(&app, "PUT", with(stamp(1024, Mode::Exclusive))).await;
    assert_eq!((status, &headers["retry-after"]), (StatusCode::SERVICE_UNAVAILABLE, &"1".parse().unwrap()));
    assert!(!body.contains("place"), "{body}");
}

#[tokio::test]
async fn clients_send_what_servers_read() {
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
async fn while_clients_are_changed_the_header_may_be_missing() {
    let app = axum::Router::new()
        .route("/order/{id}", axum::routing::put(async || "done"))
        .layer(layer().optional());
    assert_eq!(send(&app, "PUT", HeaderMap::new()).await.0, StatusCode::OK);
    assert_eq!(send(&app, "PUT", with(stamp(9, Mode::Exclusive))).await.0, StatusCode::OK);
    assert_eq!(send(&app, "PUT", with(stamp(8, Mode::Exclusive))).await.0, StatusCode::PRECONDITION_FAILED);
}
