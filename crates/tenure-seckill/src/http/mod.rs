//! The HTTP API. Errors are problem details (RFC 9457) with a `code` for programs.

mod auth;
mod body;
mod buyer_page;
mod crowd;
mod dashboard;
mod events;
mod extract;
mod orders;
mod page;
mod problem;
mod sales;
mod strictness;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, patch, post};
use axum::{Json, Router};
use metrics_exporter_prometheus::PrometheusHandle;
use tower_service::Service as _;
use uuid::{Builder, Uuid};

use self::auth::Verifier;
pub use self::auth::{Secrets, signed};
use self::extract::Reader;
use self::problem::Problem;
use self::strictness::{Strictness, TakesParameter};
use crate::now_ms;
use crate::sale::Name;
use crate::service::Service;

const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// Everything that the routes need.
#[derive(Clone)]
pub struct App {
    /// The service.
    pub service: Service,
    /// The secrets that authenticate buyers and the operator.
    pub secrets: Secrets,
    /// The source of `/metrics`.
    pub metrics: PrometheusHandle,
}

/// An [`App`] in the form that handlers share.
struct Context {
    service: Service,
    verifier: Verifier,
    metrics: PrometheusHandle,
    strictness: Strictness,
}

type Shared = Arc<Context>;
type Answer<T> = Result<T, Problem>;

/// The whole API, for a server that handles its connections itself.
///
/// It gives the same answers as the [`router`], but recognizes orders and reads of the stock without it. Routing and
/// middleware would otherwise cost as much as answering them.
#[derive(Clone)]
pub struct Api {
    context: Shared,
    router: Router,
}

impl Api {
    /// Creates the API.
    #[must_use]
    pub fn new(app: App) -> Api {
        Api::with_strictness(app, Strictness::Lenient)
    }

    /// Creates an API that rejects unused input in reads too.
    #[must_use]
    pub fn strict(app: App) -> Api {
        Api::with_strictness(app, Strictness::Strict)
    }

    fn with_strictness(App { service, secrets, metrics }: App, strictness: Strictness) -> Api {
        let context = Arc::new(Context { service, verifier: Verifier::new(&secrets), metrics, strictness });
        Api { router: routes(context.clone()), context }
    }

    /// Answers a request that came from `peer`.
    pub async fn handle(&self, peer: SocketAddr, mut request: Request) -> Response {
        let Some((crowd, sale)) = Crowd::of(&request) else {
            request.extensions_mut().insert(ConnectInfo(peer));
            let Ok(response) = Box::pin(self.router.clone().call(request)).await;
            return response;
        };
        let context = &self.context;
        let request_id = request_id(&request);
        let answer = match (context.strictness.check_request(&request, |_| false), crowd) {
            (Err(problem), _) => Err(problem),
            (Ok(()), Crowd::Order) => orders::place(context, peer.ip(), sale, &mut request).await,
            (Ok(()), Crowd::Stock) => match Reader::admit(context, Some(peer.ip()), request.headers()) {
                Ok(reader) => Box::pin(sales::read_stock(context, reader, &sale)).await,
                Err(problem) => Err(problem),
            },
        };
        with_request_id(answer.into_response(), request_id)
    }
}

/// The requests that come in crowds.
enum Crowd {
    Order,
    Stock,
}

impl Crowd {
    /// Recognizes a request whose path needs no decoding, and returns its sale too.
    fn of(request: &Request) -> Option<(Crowd, Name)> {
        let (sale, resource) = request.uri().path().strip_prefix("/sales/")?.split_once('/')?;
        let crowd = match (request.method(), resource) {
            (&Method::POST, "orders") => Crowd::Order,
            (&Method::GET, "stock") => Crowd::Stock,
            _ => return None,
        };
        let sale: Name = sale.parse().ok()?;
        sale.plain().is_ok().then_some((crowd, sale))
    }
}

/// Returns all routes. The server must provide `ConnectInfo<SocketAddr>`.
pub fn router(app: App) -> Router {
    Api::new(app).router
}

fn routes(context: Shared) -> Router {
    let checked = |takes: TakesParameter| {
        middleware::from_fn_with_state((context.strictness, takes), strictness::check_route)
    };
    // A list rejects unknown parameters itself, on every node.
    let lists = Router::new()
        .route("/sales", get(sales::list))
        .route("/sales/{sale}/orders", get(orders::list))
        .route("/events", get(events::list))
        .route_layer(checked(|_| true));
    let backend_routes = Router::new()
        .route("/sales", post(sales::create))
        .route("/sales/{sale}", patch(sales::change).delete(sales::remove))
        .route("/sales/{sale}/close", post(sales::close))
        .route("/sales/{sale}/stock", post(sales::restock))
        .route("/sales/{sale}/audit", get(sales::audit))
        .route("/orders/{number}", get(orders::show).delete(orders::cancel))
        .route("/orders/{number}/payment", post(orders::pay))
        .route("/orders/{number}/shipment", post(orders::ship))
        .route("/orders/{number}/refund", post(orders::refund))
        .route("/ready", get(ready))
        .route_layer(checked(|_| false))
        .route("/operator/figures", get(dashboard::figures).route_layer(checked(|name| name == "sales")))
        .merge(lists)
        .route_layer(middleware::from_fn_with_state(context.clone(), run_on_backend));
    let mut pages = Router::new().route("/operator", get(dashboard::page));
    if context.verifier.trusts_everybody() {
        pages = pages.route("/", get(buyer_page::page));
    }
    // These routes answer most requests from the node's memory.
    pages
        .route("/sales/{sale}", get(sales::show))
        .route("/sales/{sale}/orders", post(orders::buy))
        .route("/sales/{sale}/stock", get(sales::stock))
        .route("/health", get(|| async { "ok\n" }))
        .route("/metrics", get(|State(context): State<Shared>| async move { context.metrics.render() }))
        .route(
            "/openapi.json",
            get(([(header::CONTENT_TYPE, "application/json")], include_str!("../openapi.json"))),
        )
        .route_layer(checked(|_| false))
        .merge(backend_routes)
        .layer(middleware::from_fn(complete_response))
        .with_state(context)
}

/// Runs a request on the [service's runtime](Service::run_on), where its round trips do not wait behind other clients.
async fn run_on_backend(State(context): State<Shared>, request: Request, next: Next) -> Response {
    let response = context.service.spawn(next.run(request)).await;
    response.unwrap_or_else(|_| StatusCode::INTERNAL_SERVER_ERROR.into_response())
}

/// Gives every response an `x-request-id`, and turns the router's own rejections into problem details.
async fn complete_response(request: Request, next: Next) -> Response {
    let request_id = request_id(&request);
    let mut response = next.run(request).await;
    let content_type = response.headers().get(header::CONTENT_TYPE);
    if response.status().is_client_error()
        && !content_type.is_some_and(|value| value.as_bytes().ends_with(b"json"))
    {
        response = Box::pin(problem::from_router_rejection(response)).await;
    }
    with_request_id(response, request_id)
}

fn with_request_id(mut response: Response, request_id: Option<HeaderValue>) -> Response {
    if let Some(request_id) = request_id {
        response.headers_mut().insert(REQUEST_ID, request_id);
    }
    response
}

/// Returns the request's own id, or a new one.
fn request_id(request: &Request) -> Option<HeaderValue> {
    if let Some(id) = request.headers().get(REQUEST_ID) {
        return Some(id.clone());
    }
    // `Uuid::now_v7` would cost every request a global lock.
    let mut random = [0; 10];
    rand::fill(&mut random);
    let id = Builder::from_unix_timestamp_millis(now_ms().unsigned_abs(), &random).into_uuid();
    HeaderValue::from_str(id.hyphenated().encode_lower(&mut Uuid::encode_buffer())).ok()
}

async fn ready(State(context): State<Shared>) -> Response {
    let readiness = context.service.readiness().await;
    let status = if readiness.is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, Json(readiness)).into_response()
}
