//! The service over HTTP: buyers with signed names, the operator, and problem details (RFC 9457) where there is no order.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use axum::extract::rejection::{JsonRejection, QueryRejection};
use axum::extract::{ConnectInfo, FromRequest, FromRequestParts, Path, Query, Request, State as Shared};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use hmac::{Hmac, KeyInit, Mac};
use metrics_exporter_prometheus::PrometheusHandle;
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::Sha256;
use tokio::time::timeout;
use uuid::Uuid;

use crate::books::BooksError;
use crate::sale::{Basket, Name, Order, Sale, State, Terms, Wish};
use crate::service::{Refusal, Service};
use crate::{now_ms, utc};

/// What handlers share.
#[derive(Clone)]
pub struct App {
    /// The service.
    pub service: Service,
    /// The secrets that authenticate buyers and the operator.
    pub secrets: Secrets,
    /// What is counted.
    pub metrics: PrometheusHandle,
}

/// How long the body of a request may take to arrive.
const BODY: Duration = Duration::from_secs(30);
/// How many orders a page has, unless said, and at most.
const PAGE: (usize, usize) = (100, 1000);

type Answer<T> = Result<T, Problem>;

/// All routes.
pub fn router(app: App) -> Router {
    Router::new()
        .route("/sales", post(create))
        .route("/sales/{sale}", get(sale).patch(change).delete(remove))
        .route("/sales/{sale}/close", post(close))
        .route("/sales/{sale}/stock", get(stock).post(restock))
        .route("/sales/{sale}/audit", get(audit))
        .route("/sales/{sale}/orders", get(orders).post(buy))
        .route("/orders/{number}", get(order).delete(cancel))
        .route("/orders/{number}/payment", post(pay))
        .route("/orders/{number}/shipment", post(ship))
        .route("/orders/{number}/refund", post(refund))
        .route("/health", get(|| async { "ok\n" }))
        .route("/ready", get(ready))
        .route("/metrics", get(|Shared(app): Shared<App>| async move { app.metrics.render() }))
        .route(
            "/openapi.json",
            get(([(header::CONTENT_TYPE, "application/json")], include_str!("openapi.json"))),
        )
        .merge(crate::operator::routes())
        .layer(middleware::from_fn(with_problem))
        .layer(middleware::from_fn(with_id))
        .with_state(app)
}

/// Copies `x-request-id` to the response, or generates one.
async fn with_id(request: Request, next: Next) -> Response {
    let id = request.headers().get("x-request-id").cloned();
    let id = id.or_else(|| HeaderValue::from_str(&Uuid::now_v7().to_string()).ok());
    let mut response = next.run(request).await;
    if let Some(id) = id {
        response.headers_mut().insert("x-request-id", id);
    }
    response
}

/// Turns the router's own refusals, of a path or a method, into problem details.
async fn with_problem(request: Request, next: Next) -> Response {
    let response = next.run(request).await;
    let (status, kind) = (response.status(), response.headers().get(header::CONTENT_TYPE));
    if !status.is_client_error() || kind.is_some_and(|kind| kind.as_bytes().ends_with(b"json")) {
        return response;
    }
    let (mut parts, body) = response.into_parts();
    let raw = axum::body::to_bytes(body, 10_000).await.unwrap_or_default();
    let (code, otherwise) = match status {
        StatusCode::NOT_FOUND => ("unknown", "there is nothing at this path"),
        _ => ("invalid", "this path is not for this method"),
    };
    let detail = if raw.is_empty() { otherwise.into() } else { String::from_utf8_lossy(&raw) };
    let mut response = Problem::new(status, code, detail).into_response();
    if let Some(allowed) = parts.headers.remove(header::ALLOW) {
        response.headers_mut().insert(header::ALLOW, allowed);
    }
    response
}

/// A JSON body whose errors are reported as problem details.
struct Body<T>(T);

impl<T, S: Sync> FromRequest<S> for Body<T>
where
    Json<T>: FromRequest<S, Rejection = JsonRejection>,
{
    type Rejection = Problem;

    async fn from_request(request: Request, state: &S) -> Answer<Body<T>> {
        let Ok(read) = timeout(BODY, Json::<T>::from_request(request, state)).await else {
            let what = format!("the request did not arrive within {} s", BODY.as_secs());
            return Err(Problem::new(StatusCode::REQUEST_TIMEOUT, "too-slow", what));
        };
        read.map(|Json(body)| Body(body)).map_err(|error| Problem::invalid(error.body_text()))
    }
}

#[derive(Deserialize)]
struct NewSale {
    #[serde(flatten)]
    sale: Sale,
    stock: Basket,
}

async fn create(Shared(app): Shared<App>, _: Admin, Body(new): Body<NewSale>) -> Answer<Response> {
    let NewSale { sale, stock } = new;
    sale.validate().map_err(Problem::invalid)?;
    stock.lines().iter().try_for_each(|line| line.item.plain()).map_err(Problem::invalid)?;
    if sale.closes_at <= now_ms()
        && matches!(app.service.books().sale(&sale.id).await, Err(BooksError::Unknown))
    {
        let what = format!("closes_at is {}: the sale would be over", utc(sale.closes_at));
        return Err(Problem::invalid(what));
    }
    let is_new = app.service.create(&sale, &stock).await?;
    let status = if is_new { StatusCode::CREATED } else { StatusCode::OK };
    Ok((status, Json(sale)).into_response())
}

async fn sale(Shared(app): Shared<App>, Path(sale): Path<Name>) -> Answer<Json<Sale>> {
    Ok(Json(app.service.books().sale(&sale).await.map_err(Refusal::from)?))
}

async fn change(
    Shared(app): Shared<App>,
    _: Admin,
    Path(sale): Path<Name>,
    Body(terms): Body<Terms>,
) -> Answer<Json<Sale>> {
    Ok(Json(app.service.change(&sale, &terms).await?))
}

async fn close(Shared(app): Shared<App>, _: Admin, Path(sale): Path<Name>) -> Answer<Json<Sale>> {
    Ok(Json(app.service.close(&sale).await?))
}

async fn remove(Shared(app): Shared<App>, _: Admin, Path(sale): Path<Name>) -> Answer<StatusCode> {
    app.service.remove(&sale).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
struct Restock {
    item: Name,
    /// If negative, so many are taken back.
    quantity: i64,
    /// Whether the sale may not have had this item so far.
    #[serde(default)]
    new: bool,
}

async fn restock(
    Shared(app): Shared<App>,
    _: Admin,
    Path(sale): Path<Name>,
    headers: HeaderMap,
    Body(more): Body<Restock>,
) -> Answer<Json<Value>> {
    const MOST: i64 = u32::MAX as i64;
    let request = idempotency_key(&headers)?;
    if !(-MOST..=MOST).contains(&more.quantity) {
        return Err(Problem::invalid(format!("a quantity is from -{MOST} to {MOST}")));
    }
    if more.new {
        app.service.offer(&sale, &more.item).await?;
    }
    let is_new = app.service.adjust(&sale, &more.item, more.quantity, &request).await;
    let is_new = is_new.map_err(|refusal| match refusal {
        Refusal::SoldOut => Problem {
            detail: format!("fewer than {} are left to take back", -more.quantity),
            ..refusal.into()
        },
        refusal => refusal.into(),
    })?;
    Ok(Json(json!({ "added": if is_new { more.quantity } else { 0 } })))
}

async fn buy(
    Shared(app): Shared<App>,
    ConnectInfo(from): ConnectInfo<SocketAddr>,
    Buyer(buyer): Buyer,
    Path(sale): Path<Name>,
    headers: HeaderMap,
    Body(basket): Body<Basket>,
) -> Answer<Response> {
    let request = idempotency_key(&headers)?;
    let forwarded: Vec<&str> =
        headers.get_all("x-forwarded-for").iter().filter_map(|raw| raw.to_str().ok()).collect();
    let address = app.service.admission().address(from.ip(), &forwarded.join(","));
    let order = app.service.buy(Wish { sale, buyer, request, basket }, address).await?;
    Ok((StatusCode::CREATED, Json(order)).into_response())
}

/// With the quotes that the standard wants, or without them.
fn idempotency_key(headers: &HeaderMap) -> Answer<Name> {
    let raw = text(headers, "idempotency-key");
    let bare = raw.strip_prefix('"').and_then(|raw| raw.strip_suffix('"')).unwrap_or(raw);
    if bare.is_empty() {
        return Err(Problem::invalid("add the header Idempotency-Key: another one for each new request"));
    }
    bare.parse().map_err(|error| Problem::invalid(format!("Idempotency-Key: {error}")))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Page {
    state: Option<State>,
    /// The number of the last order of the page before.
    #[serde(default)]
    after: String,
    limit: Option<usize>,
}

/// Orders in the order of their numbers, and behind which one the next page begins.
async fn orders(
    Shared(app): Shared<App>,
    _: Admin,
    Path(sale): Path<Name>,
    page: Result<Query<Page>, QueryRejection>,
) -> Answer<Json<Value>> {
    let Query(Page { state, after, limit }) = page.map_err(|error| Problem::invalid(error.body_text()))?;
    let limit = limit.unwrap_or(PAGE.0);
    if !(1..=PAGE.1).contains(&limit) {
        return Err(Problem::invalid(format!("limit is a number from 1 to {}, not {limit}", PAGE.1)));
    }
    if !after.is_empty() && after.parse::<Uuid>().is_err() {
        return Err(Problem::invalid("after is the number of an order, as next of the page before"));
    }
    let books = app.service.books();
    books.sale(&sale).await.map_err(Refusal::from)?;
    // One more tells whether there is another page.
    let most = i64::try_from(limit + 1).unwrap_or(i64::MAX);
    let mut orders = books.orders(&sale, state, &after, most).await.map_err(Refusal::from)?;
    let is_last = orders.len() <= limit;
    orders.truncate(limit);
    let next = orders.last().filter(|_| !is_last).map(|order| order.number.clone());
    Ok(Json(json!({ "orders": orders, "next": next })))
}

async fn order(Shared(app): Shared<App>, caller: Caller, Path(number): Path<String>) -> Answer<Json<Order>> {
    Ok(Json(match caller {
        Caller::Buyer(buyer) => app.service.order(&number, &buyer).await?,
        Caller::Operator => app.service.books().order(&number).await.map_err(Refusal::from)?,
    }))
}

async fn cancel(Shared(app): Shared<App>, caller: Caller, Path(number): Path<String>) -> Answer<Json<Order>> {
    Ok(Json(match caller {
        Caller::Buyer(buyer) => app.service.cancel(&number, &buyer).await?,
        Caller::Operator => app.service.call_off(&number).await?,
    }))
}

async fn ship(Shared(app): Shared<App>, _: Admin, Path(number): Path<String>) -> Answer<Json<Order>> {
    Ok(Json(app.service.settle(&number, State::Shipped).await?))
}

async fn refund(Shared(app): Shared<App>, _: Admin, Path(number): Path<String>) -> Answer<Json<Order>> {
    Ok(Json(app.service.settle(&number, State::Refunded).await?))
}

/// Only the operator, who knows it from the bank, reports a payment: never the buyer.
async fn pay(Shared(app): Shared<App>, _: Admin, Path(number): Path<String>) -> Answer<Response> {
    Ok(Json(app.service.pay(&number).await?).into_response())
}

async fn stock(Shared(app): Shared<App>, Path(sale): Path<Name>) -> Answer<Json<BTreeMap<String, i64>>> {
    // The cache has the most recent count.
    if let Some(cache) = app.service.cache()
        && let Ok(Some(known)) = cache.known(&sale).await
    {
        return Ok(Json(known.available));
    }
    let books = app.service.books();
    books.sale(&sale).await.map_err(Refusal::from)?;
    Ok(Json(books.available(&sale).await.map_err(Refusal::from)?))
}

async fn audit(Shared(app): Shared<App>, _: Admin, Path(sale): Path<Name>) -> Answer<Json<Value>> {
    let (findings, totals) = (app.service.audit(&sale).await?, app.service.totals(&sale).await?);
    let cache_agrees = app.service.cache_agrees(&sale).await?;
    Ok(Json(totals.report(&findings, cache_agrees)))
}

/// Ready if the database has its tables and replies. The service can sell without the other layers.
async fn ready(Shared(app): Shared<App>) -> Response {
    let cache = match app.service.cache() {
        None => "none",
        Some(cache) if cache.ping().await.is_ok() => "ok",
        Some(_) => "away",
    };
    let (status, database) = match app.service.books().is_ready().await {
        true => (StatusCode::OK, "ok"),
        false => (StatusCode::SERVICE_UNAVAILABLE, "away"),
    };
    (status, Json(json!({ "database": database, "cache": cache }))).into_response()
}

/// An error response, with a `code` for programs.
#[derive(Debug)]
pub(crate) struct Problem {
    status: StatusCode,
    code: &'static str,
    detail: String,
    /// What is there instead.
    found: Option<(&'static str, Value)>,
    retry_after: Option<Duration>,
}

impl Problem {
    fn new(status: StatusCode, code: &'static str, detail: impl Into<String>) -> Problem {
        Problem { status, code, detail: detail.into(), found: None, retry_after: None }
    }

    fn invalid(detail: impl Into<String>) -> Problem {
        Problem::new(StatusCode::BAD_REQUEST, "invalid", detail)
    }

    fn unauthorized(detail: &str) -> Problem {
        Problem::new(StatusCode::UNAUTHORIZED, "unauthorized", detail)
    }
}

impl From<Refusal> for Problem {
    fn from(refusal: Refusal) -> Problem {
        let status = match refusal {
            Refusal::Unknown | Refusal::NoItem(_) => StatusCode::NOT_FOUND,
            Refusal::Closed | Refusal::Denied => StatusCode::FORBIDDEN,
            Refusal::TooMany(_) | Refusal::Invalid(_) => StatusCode::BAD_REQUEST,
            Refusal::Reused => StatusCode::UNPROCESSABLE_ENTITY,
            Refusal::SoldOut
            | Refusal::AlreadyBought(_)
            | Refusal::Exists(_)
            | Refusal::Settled(_)
            | Refusal::InUse => StatusCode::CONFLICT,
            Refusal::TooOften(_) | Refusal::Overloaded(_) => StatusCode::TOO_MANY_REQUESTS,
            Refusal::Away(_) | Refusal::Busy(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        let mut problem = Problem::new(status, refusal.code(), refusal.to_string());
        match refusal {
            Refusal::AlreadyBought(order) => problem.found = order.map(|order| ("order", order.into())),
            Refusal::Exists(sale) => problem.found = Some(("sale", json!(sale))),
            Refusal::TooOften(wait)
            | Refusal::Overloaded(wait)
            | Refusal::Away(wait)
            | Refusal::Busy(wait) => problem.retry_after = Some(wait),
            _ => {}
        }
        problem
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut body = json!({
            "type": "about:blank", "title": self.status.canonical_reason().unwrap_or_default(),
            "status": self.status.as_u16(), "code": self.code, "detail": self.detail,
        });
        if let Some((name, found)) = self.found {
            body[name] = found;
        }
        let kind = HeaderValue::from_static("application/problem+json");
        let mut response = (self.status, [(header::CONTENT_TYPE, kind)], body.to_string()).into_response();
        if let Some(wait) = self.retry_after {
            // Whole seconds, and never none.
            let seconds = wait.as_secs() + 1;
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        response
    }
}

/// The secrets for authentication.
#[derive(Clone)]
pub struct Secrets {
    /// Signs buyers. Without it any name is accepted: for development.
    pub buyers: Option<String>,
    /// The operator's token. Without it any client is the operator: for development.
    pub admin: Option<String>,
}

impl std::fmt::Debug for Secrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Secrets(buyers: {}, admin: {})", self.buyers.is_some(), self.admin.is_some())
    }
}

/// The header `Authorization` of a buyer: `Buyer NAME:UNTIL:SIGNATURE`, where `UNTIL` is in seconds since 1970 and the signature
/// is the HMAC with SHA-256 of `NAME:UNTIL`, in hexadecimal digits.
#[must_use]
pub fn signed(secret: &str, buyer: &str, until: i64) -> String {
    let message = format!("{buyer}:{until}");
    let signature: String =
        mac(secret, &message).finalize().into_bytes().iter().map(|byte| format!("{byte:02x}")).collect();
    format!("Buyer {message}:{signature}")
}

fn mac(secret: &str, message: &str) -> Hmac<Sha256> {
    let mut mac = Hmac::<Sha256>::new_from_slice(secret.as_bytes())
        .unwrap_or_else(|_| unreachable!("any length will do"));
    mac.update(message.as_bytes());
    mac
}

/// The buyer whom a header names, if it is signed and its time is not over.
fn verified(secret: &str, raw: &str) -> Answer<Name> {
    let parts = raw.strip_prefix("Buyer ").and_then(|raw| raw.rsplit_once(':'));
    let parts = parts.and_then(|(message, signature)| Some((message, message.rsplit_once(':')?, signature)));
    let Some((message, (name, until), signature)) = parts else {
        return Err(Problem::unauthorized(
            "buyers send the header Authorization: Buyer NAME:UNTIL:SIGNATURE",
        ));
    };
    let digits = |at: usize| u8::from_str_radix(signature.get(at..at + 2)?, 16).ok();
    let bytes: Option<Vec<u8>> = (0..signature.len()).step_by(2).map(digits).collect();
    // Compared in constant time. The signer may have read a trailing newline with the secret.
    let is_signed = |secret| mac(secret, message).verify_slice(bytes.as_deref().unwrap_or_default()).is_ok();
    if !is_signed(secret) && !is_signed(secret.trim()) {
        return Err(Problem::unauthorized(
            "the signature is not that of NAME:UNTIL with the secret of this service",
        ));
    }
    match until.parse::<i64>().map(|until| until.saturating_mul(1000)) {
        // Beyond the year 5000: it was meant in milliseconds, and would be good for ever.
        Ok(100_000_000_000_000..) | Err(_) => {
            Err(Problem::unauthorized("UNTIL is a number of seconds since 1970"))
        }
        Ok(until) if until > now_ms() => {
            name.parse().map_err(|error| Problem::invalid(format!("buyer: {error}")))
        }
        Ok(until) => Err(Problem::unauthorized(&format!("the signature was good until {}", utc(until)))),
    }
}

/// The authenticated buyer.
struct Buyer(Name);

impl FromRequestParts<App> for Buyer {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Buyer, Problem> {
        let name = match (&app.secrets.buyers, text(&parts.headers, "x-buyer")) {
            (Some(secret), _) => verified(secret, text(&parts.headers, header::AUTHORIZATION.as_str())),
            (None, "") => Err(Problem::unauthorized("name the buyer by the header X-Buyer")),
            (None, name) => name.parse().map_err(|error| Problem::invalid(format!("X-Buyer: {error}"))),
        };
        name.map(Buyer)
    }
}

/// A buyer about an order of their own, or the operator about any.
enum Caller {
    Buyer(Name),
    Operator,
}

impl FromRequestParts<App> for Caller {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Caller, Problem> {
        let is_operator = match app.secrets.admin {
            Some(_) => text(&parts.headers, header::AUTHORIZATION.as_str()).starts_with("Bearer "),
            None => !parts.headers.contains_key("x-buyer"),
        };
        match is_operator {
            true => Admin::from_request_parts(parts, app).await.map(|Admin| Caller::Operator),
            false => Buyer::from_request_parts(parts, app).await.map(|Buyer(name)| Caller::Buyer(name)),
        }
    }
}

/// Proof that the operator sent the request.
pub(crate) struct Admin;

impl FromRequestParts<App> for Admin {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Admin, Problem> {
        let raw = text(&parts.headers, header::AUTHORIZATION.as_str());
        let is_admin = app.secrets.admin.as_ref().is_none_or(|token| {
            // Compared as signatures, so that the time tells nothing.
            let (token, raw) = (token.trim(), raw.strip_prefix("Bearer ").unwrap_or_default());
            mac(token, raw).finalize() == mac(token, token).finalize()
        });
        match is_admin {
            true => Ok(Admin),
            false => Err(Problem::unauthorized("that needs the operator's token")),
        }
    }
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| std::str::from_utf8(value.as_bytes()).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_and_fresh_signatures_count() {
        let soon = now_ms() / 1000 + 60;
        let header = signed("secret", "ann", soon);
        assert_eq!(verified("secret", &header).unwrap().as_str(), "ann");
        for wrong in [
            signed("other", "ann", soon),
            signed("secret", "ann", soon - 120),
            signed("secret", "ann:1", i64::MIN),
            header.replace("ann", "bob"),
            header[..header.len() - 2].to_owned(),
            format!("{header}é"),
            "Buyer ann".to_owned(),
            String::new(),
        ] {
            assert_eq!(verified("secret", &wrong).unwrap_err().status, StatusCode::UNAUTHORIZED, "{wrong}");
        }
    }

    #[test]
    fn s4_s5_an_end_of_line_and_an_odd_name_are_no_riddles() {
        let soon = now_ms() / 1000 + 60;
        for (ours, theirs) in [("hush\n", "hush"), ("hush\n", "hush\n"), ("hush", "hush")] {
            let header = signed(theirs, "auth0|5f7c:ann@example.com", soon);
            assert_eq!(verified(ours, &header).unwrap().as_str(), "auth0|5f7c:ann@example.com");
        }
        let refused = verified("hush", &signed("hush", "Ann Lee", soon)).unwrap_err();
        assert_eq!(refused.status, StatusCode::BAD_REQUEST);
        assert!(refused.detail.contains("without blanks"), "{}", refused.detail);
        let refused = verified("hush", &signed("hush", "ann", 1_700_000_000)).unwrap_err();
        assert!(refused.detail.contains("until 2023-11-14"), "{}", refused.detail);
    }

    /// S1: an incomplete body times out.
    #[tokio::test(start_paused = true)]
    async fn half_a_body_is_given_up() {
        let never = futures_util::stream::pending::<Result<String, std::io::Error>>();
        let request = Request::builder().header(header::CONTENT_TYPE, "application/json");
        let request = request.body(axum::body::Body::from_stream(never)).unwrap();
        let refused = Body::<Value>::from_request(request, &()).await.map(|Body(body)| body).unwrap_err();
        assert_eq!(refused.status, StatusCode::REQUEST_TIMEOUT);
    }
}
