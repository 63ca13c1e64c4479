//! Fencing for HTTP services, with the header `Fencing-Token`.
//!
//! A server puts [`FenceLayer`] in front of the protected service. The layer rejects a stale holder with `412
//! Precondition Failed` before the service sees the request. A client adds the header with [`add_header`] or
//! [`StampLayer`]. This module needs the feature `http`. The extractor `FencingToken` also needs `axum`.
//!
//! **Authenticate requests first.** Tokens are not signed. Any client that may send a token can send the highest
//! possible one, which makes every legitimate holder stale.
//!
//! **The check is not atomic with the write.** The layer raises the high-water mark before the service runs. A holder
//! that passes the check and then pauses can still write after a newer holder. If the service writes to a database,
//! check the token again inside its transaction. The [`Stamp`] is available from the request's extensions and from
//! `FencingToken`.
//!
//! | Status | Cause |
//! | --- | --- |
//! | `400` | The header is malformed, repeated or too long. |
//! | `409` | The mark belongs to another lock. |
//! | `412` | The token is stale. |
//! | `422` | The lease holds semaphore permits, or its token is 0. |
//! | `428` | The header is missing. |
//! | `503` | The mark could not be read or raised. The response has `Retry-After: 1`. |
//!
//! The response body is `application/problem+json` (RFC 9457), in which tokens are strings.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, RETRY_AFTER};
use http::{Method, Request, Response, StatusCode, Uri};
use tower_layer::Layer;
use tower_service::Service;

use crate::base::error::{Error, ErrorKind, Result};
use crate::fence::{FenceError, Guard, Stamp};

/// The name of the `Fencing-Token` header.
pub const FENCING_TOKEN: HeaderName = HeaderName::from_static("fencing-token");
/// The maximum length of the header's value, in bytes.
#[doc(alias = "MAX_HEADER_BYTES")]
pub const LONGEST_HEADER: usize = 8192;

/// Sets the `Fencing-Token` header from a lease or a stamp, replacing any existing value.
///
/// # Examples
///
/// ```
/// use tenure::fence::http::{add_header, read_header};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
/// # let tenure = tenure::connect("memory:").await?;
/// let lease = tenure.mutex("orders/42").acquire().await?;
/// let mut headers = http::HeaderMap::new();
/// add_header(&mut headers, &lease)?;
/// assert_eq!(read_header(&headers)?.map(|stamp| stamp.token()), Some(lease.token()));
/// # Ok(()) }
/// ```
///
/// # Errors
/// `Invalid` if the stamp is not a valid header value. The stamp of a lease is always valid.
pub fn add_header(headers: &mut HeaderMap, stamp: impl Into<Stamp>) -> Result<()> {
    let value = HeaderValue::from_str(&stamp.into().to_string()).map_err(|error| {
        Error::new(ErrorKind::Invalid, "the stamp is not a valid header value").source_error(error)
    })?;
    headers.insert(FENCING_TOKEN, value);
    Ok(())
}

/// Parses the `Fencing-Token` header, or returns `None` if it is absent.
///
/// # Errors
/// `Invalid` if the header is repeated, too long or malformed.
pub fn read_header(headers: &HeaderMap) -> Result<Option<Stamp>> {
    let invalid = |what: &str| Error::new(ErrorKind::Invalid, format!("the header Fencing-Token {what}"));
    let mut values = headers.get_all(FENCING_TOKEN).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(invalid("must appear only once"));
    }
    if value.len() > LONGEST_HEADER {
        return Err(invalid("is too long"));
    }
    let text = value.to_str().map_err(|_| invalid("must contain only ASCII"))?;
    text.parse().map(Some).map_err(|error: Error| invalid("is malformed").source_error(error))
}

/// The reason why a request was rejected, as problem details (RFC 9457).
#[doc(alias = "rejection")]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The status of the response.
    pub status: StatusCode,
    /// Clients may match on the title, so it must not change.
    title: &'static str,
    detail: String,
    tokens: Option<StaleTokens>,
}

/// The tokens that the response to a stale holder reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct StaleTokens {
    /// The highest token that the resource has seen.
    seen: u64,
    /// The token that was rejected.
    given: u64,
}

impl Problem {
    fn new(status: StatusCode, title: &'static str, detail: impl Into<String>) -> Problem {
        Problem { status, title, detail: detail.into(), tokens: None }
    }

    fn missing() -> Problem {
        let detail = "the request must carry a lease's stamp in the header Fencing-Token";
        Problem::new(StatusCode::PRECONDITION_REQUIRED, "a fencing token is required", detail)
    }

    fn unreadable(error: &Error) -> Problem {
        Problem::new(StatusCode::BAD_REQUEST, "the fencing token cannot be read", error.to_string())
    }

    fn refused(error: &FenceError) -> Problem {
        let (status, title) = match error {
            FenceError::Stale { .. } | FenceError::NotWritten { .. } => {
                (StatusCode::PRECONDITION_FAILED, "the fencing token is stale")
            }
            FenceError::Mismatch { .. } => (StatusCode::CONFLICT, "the fencing token is of another lock"),
            FenceError::Unsupported { .. } | FenceError::Degraded { .. } => {
                (StatusCode::UNPROCESSABLE_ENTITY, "such a lease cannot be fenced")
            }
            FenceError::Contended(_) | FenceError::Store(_) => {
                // The error may name hosts and tables, so it is logged but not sent to the client.
                tracing::warn!(%error, "a fencing token could not be checked");
                let detail = "the fencing token could not be checked, so the request was not processed";
                return Problem::new(StatusCode::SERVICE_UNAVAILABLE, "try again", detail);
            }
        };
        let tokens = match *error {
            FenceError::Stale { seen, given, .. } => Some(StaleTokens { seen, given }),
            _ => None,
        };
        Problem { status, title, detail: error.to_string(), tokens }
    }

    /// Returns the response body as `application/problem+json`.
    #[must_use]
    pub fn json(&self) -> String {
        let tokens = match self.tokens {
            Some(StaleTokens { seen, given }) => format!(r#","seen":"{seen}","given":"{given}""#),
            None => String::new(),
        };
        format!(
            r#"{{"type":"about:blank","title":"{}","status":{},"detail":"{}"{tokens}}}"#,
            self.title,
            self.status.as_u16(),
            escape_json(&self.detail)
        )
    }

    /// Builds the response.
    pub fn response<B: From<String>>(&self) -> Response<B> {
        let mut response = Response::new(B::from(self.json()));
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        if self.status == StatusCode::SERVICE_UNAVAILABLE {
            headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

fn escape_json(text: &str) -> String {
    let mut json = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '"' | '\\' => json.extend(['\\', c]),
            c if c.is_control() => json.push_str(&format!("\\u{:04x}", u32::from(c))),
            c => json.push(c),
        }
    }
    json
}

/// Maps a request to the name of its resource, or to `None` if the request needs no token.
type Resource = Arc<dyn Fn(&Method, &Uri) -> Option<String> + Send + Sync>;

/// A tower layer for servers that rejects requests with a stale fencing token.
///
/// # Examples
///
/// ```
/// use axum::Router;
/// use axum::http::Method;
/// use axum::routing::put;
/// use tenure::fence::MemoryGuard;
/// use tenure::fence::http::FenceLayer;
///
/// // Each path is a resource, and reads need no token. In production, use a guard with durable marks.
/// let fence = FenceLayer::new(MemoryGuard::default(), |method, uri| {
///     (method != Method::GET).then(|| uri.path().to_owned())
/// });
/// let app: Router = Router::new().route("/orders/{id}", put(|| async { "saved" })).layer(fence);
/// ```
#[doc(alias = "middleware")]
#[derive(Clone)]
pub struct FenceLayer {
    guard: Arc<dyn Guard>,
    resource: Resource,
    required: bool,
}

impl std::fmt::Debug for FenceLayer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FenceLayer").field("required", &self.required).finish_non_exhaustive()
    }
}

impl FenceLayer {
    /// Creates a layer that checks requests with `guard`.
    ///
    /// `resource` returns the name of the resource that a request writes. If it returns `None`, for example for a read,
    /// the request passes without a token.
    pub fn new(
        guard: impl Guard + 'static,
        resource: impl Fn(&Method, &Uri) -> Option<String> + Send + Sync + 'static,
    ) -> FenceLayer {
        FenceLayer { guard: Arc::new(guard), resource: Arc::new(resource), required: true }
    }

    /// Also admits requests that have no `Fencing-Token` header. Use this while you migrate clients.
    #[must_use]
    pub fn optional(mut self) -> FenceLayer {
        self.required = false;
        self
    }

    /// Checks a request, and returns its stamp if the request may proceed.
    async fn admit(
        &self,
        name: Option<String>,
        stamp: Result<Option<Stamp>>,
    ) -> Result<Option<Stamp>, Problem> {
        let stamp = stamp.map_err(|error| Problem::unreadable(&error))?;
        match (name, &stamp) {
            (Some(name), Some(stamp)) => {
                self.guard.enter(&name, stamp).await.map_err(|error| Problem::refused(&error))?
            }
            (Some(_), None) if self.required => return Err(Problem::missing()),
            _ => {}
        }
        Ok(stamp)
    }
}

impl<S> Layer<S> for FenceLayer {
    type Service = FenceService<S>;

    fn layer(&self, inner: S) -> FenceService<S> {
        FenceService { inner, layer: self.clone() }
    }
}

/// The service that [`FenceLayer`] creates.
#[derive(Clone, Debug)]
pub struct FenceService<S> {
    inner: S,
    layer: FenceLayer,
}

impl<S, B, R> Service<Request<B>> for FenceService<S>
where
    S: Service<Request<B>, Response = Response<R>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Send,
    B: Send + 'static,
    R: From<String> + Send,
{
    type Response = Response<R>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<R>, S::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        // Call the service that was polled ready, not its clone.
        let next = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, next);
        let layer = self.layer.clone();
        let name = (layer.resource)(request.method(), request.uri());
        let stamp = read_header(request.headers());
        Box::pin(async move {
            match layer.admit(name, stamp).await {
                Err(problem) => Ok(problem.response()),
                Ok(stamp) => {
                    if let Some(stamp) = stamp {
                        request.extensions_mut().insert(stamp);
                    }
                    inner.call(request).await
                }
            }
        })
    }
}

/// A tower layer for clients that adds the `Fencing-Token` header to every request.
///
/// # Examples
///
/// ```
/// use tenure::fence::http::StampLayer;
/// use tower::ServiceBuilder;
///
/// # fn example<S>(lease: &tenure::Lease, http_client: S) -> tenure::Result<()> {
/// let client = ServiceBuilder::new().layer(StampLayer::new(lease)?).service(http_client);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct StampLayer(HeaderValue);

impl StampLayer {
    /// Creates a layer that sends the fencing token of a lease or a stamp.
    ///
    /// # Errors
    /// The same as for [`add_header`].
    pub fn new(stamp: impl Into<Stamp>) -> Result<StampLayer> {
        let mut headers = HeaderMap::new();
        add_header(&mut headers, stamp)?;
        Ok(StampLayer(headers[FENCING_TOKEN].clone()))
    }
}

impl<S> Layer<S> for StampLayer {
    type Service = StampService<S>;

    fn layer(&self, inner: S) -> StampService<S> {
        StampService { inner, value: self.0.clone() }
    }
}

/// The service that [`StampLayer`] creates.
#[derive(Clone, Debug)]
pub struct StampService<S> {
    inner: S,
    value: HeaderValue,
}

impl<S: Service<Request<B>>, B> Service<Request<B>> for StampService<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<B>) -> S::Future {
        request.headers_mut().insert(FENCING_TOKEN, self.value.clone());
        self.inner.call(request)
    }
}

/// An axum extractor for the stamp of a request. It needs the feature `axum`.
///
/// The extractor does not check the token. Pass the stamp to a fence inside the transaction that writes.
///
/// # Examples
///
/// ```
/// use tenure::fence::http::FencingToken;
///
/// async fn update_order(FencingToken(stamp): FencingToken) -> String {
///     format!("received token {} for {}", stamp.token(), stamp.key().as_str())
/// }
/// ```
#[cfg(feature = "axum")]
#[derive(Clone, Debug)]
pub struct FencingToken(pub Stamp);

#[cfg(feature = "axum")]
impl<S: Sync> axum_core::extract::FromRequestParts<S> for FencingToken {
    type Rejection = Problem;

    async fn from_request_parts(
        parts: &mut http::request::Parts,
        _state: &S,
    ) -> Result<FencingToken, Problem> {
        let stamp = read_header(&parts.headers).map_err(|error| Problem::unreadable(&error))?;
        stamp.map(FencingToken).ok_or_else(Problem::missing)
    }
}

#[cfg(feature = "axum")]
impl axum_core::response::IntoResponse for Problem {
    fn into_response(self) -> axum_core::response::Response {
        self.response()
    }
}
