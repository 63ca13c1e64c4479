//! The guard for a service behind HTTP: the header `Fencing-Token`.
//!
//! A server puts [`FenceLayer`] in front of the protected service. The layer refuses a stale holder with `412 Precondition
//! Failed`, before the service sees the request. A client adds the header with [`add_header`] or [`StampLayer`].
//!
//! **Put it behind authentication.** A token is a claim, not a proof. Any client that may send a token can send the largest
//! possible one, and every honest holder is stale from then on.
//!
//! **What it proves.** The mark is raised before the service works, in a step of its own. A holder that passes and
//! then pauses may write after a later holder did. If the service writes to a database, enter once more in
//! its transaction, with the stamp that [`FencingToken`] or the request's extensions have.
//!
//! | answer | when |
//! | --- | --- |
//! | `400` | the header cannot be read, is there twice, or is too long |
//! | `409` | the mark belongs to another lock |
//! | `412` | a later holder was here |
//! | `422` | permits, or a token of 0 |
//! | `428` | there is no header |
//! | `503` | the mark could not be read or raised; `Retry-After: 1` |
//!
//! The body is `application/problem+json` (RFC 9457); tokens in it are strings.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, RETRY_AFTER};
use http::{Method, Request, Response, StatusCode, Uri};
use tower_layer::Layer;
use tower_service::Service;

use crate::error::{Error, ErrorKind, Result};
use crate::fence::{FenceError, Guard, Stamp};

/// The name of the header.
pub const FENCING_TOKEN: HeaderName = HeaderName::from_static("fencing-token");
/// The longest value that is read, in bytes.
pub const LONGEST_HEADER: usize = 8192;

/// Adds the header for a lease, or another stamp, in place of one that is there.
///
/// # Errors
/// `Invalid` if the stamp cannot be written in a header; those of leases can.
pub fn add_header(headers: &mut HeaderMap, stamp: impl Into<Stamp>) -> Result<()> {
    let value = HeaderValue::from_str(&stamp.into().to_string()).map_err(|error| {
        Error::new(ErrorKind::Invalid, "the stamp cannot stand in a header").source_error(error)
    })?;
    headers.insert(FENCING_TOKEN, value);
    Ok(())
}

/// Reads the header; `None` if there is none.
///
/// # Errors
/// `Invalid` if the header is repeated, too long, or not a stamp.
pub fn read_header(headers: &HeaderMap) -> Result<Option<Stamp>> {
    let invalid = |what: &str| Error::new(ErrorKind::Invalid, format!("the header Fencing-Token {what}"));
    let mut values = headers.get_all(FENCING_TOKEN).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(invalid("is there more than once"));
    }
    if value.len() > LONGEST_HEADER {
        return Err(invalid("is too long"));
    }
    let text = value.to_str().map_err(|_| invalid("is not ASCII"))?;
    text.parse().map(Some).map_err(|error: Error| invalid("is no stamp").source_error(error))
}

/// Why a request was refused, as a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The status of the response.
    pub status: StatusCode,
    title: &'static str,
    detail: String,
    /// The largest token that was seen, and the one that was given.
    tokens: Option<(u64, u64)>,
}

impl Problem {
    fn new(status: StatusCode, title: &'static str, detail: impl Into<String>) -> Problem {
        Problem { status, title, detail: detail.into(), tokens: None }
    }

    fn missing() -> Problem {
        let detail = "this needs the header Fencing-Token of a lease";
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
                // The error may name hosts and tables.
                tracing::warn!(%error, "a fencing token could not be checked");
                let detail = "the token could not be checked, and nothing was let in";
                return Problem::new(StatusCode::SERVICE_UNAVAILABLE, "try again", detail);
            }
        };
        let tokens =
            if let FenceError::Stale { seen, given, .. } = *error { Some((seen, given)) } else { None };
        Problem { status, title, detail: error.to_string(), tokens }
    }

    /// The body, as `application/problem+json`.
    #[must_use]
    pub fn json(&self) -> String {
        let tokens = self
            .tokens
            .map_or_else(String::new, |(seen, given)| format!(r#","seen":"{seen}","given":"{given}""#));
        format!(
            r#"{{"type":"about:blank","title":"{}","status":{},"detail":"{}"{tokens}}}"#,
            self.title,
            self.status.as_u16(),
            escaped(&self.detail)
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

fn escaped(text: &str) -> String {
    text.chars().fold(String::with_capacity(text.len()), |mut json, c| {
        match c {
            '"' | '\\' => json.extend(['\\', c]),
            c if c.is_control() => json.push_str(&format!("\\u{:04x}", u32::from(c))),
            c => json.push(c),
        }
        json
    })
}

/// Maps a request to the name of its resource; `None` if it needs no token.
type Resource = Arc<dyn Fn(&Method, &Uri) -> Option<String> + Send + Sync>;

/// Admits a request unless a later token was seen for its resource.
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
    /// Checks each request with `guard`, under the name that `resource` returns for it. A request for which it returns `None`,
    /// such as one that only reads, passes without a token.
    pub fn new(
        guard: impl Guard + 'static,
        resource: impl Fn(&Method, &Uri) -> Option<String> + Send + Sync + 'static,
    ) -> FenceLayer {
        FenceLayer { guard: Arc::new(guard), resource: Arc::new(resource), required: true }
    }

    /// Lets requests pass that have no header: while clients are being changed.
    #[must_use]
    pub fn optional(mut self) -> FenceLayer {
        self.required = false;
        self
    }

    /// The stamp of a request that may pass.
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

/// The service that [`FenceLayer`] makes.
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

/// Adds the header to every request of a client.
#[derive(Clone, Debug)]
pub struct StampLayer(HeaderValue);

impl StampLayer {
    /// For one lease, or another stamp.
    ///
    /// # Errors
    /// As [`add_header`].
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

/// The service that [`StampLayer`] makes.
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

/// The stamp of a request, for handlers of axum: to enter once more in the transaction that writes. It checks no mark.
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
