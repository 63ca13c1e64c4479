//! Error responses, as problem details (RFC 9457).

use std::time::Duration;

use axum::body::Bytes;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;

use crate::database::DatabaseError;
use crate::sale::{Name, Sale, Shortage};
use crate::service::{Evidence, Refusal, Rejection, retry_after_seconds};
use crate::{now_ms, utc};

/// An error response.
#[derive(Debug)]
pub(super) struct Problem {
    pub(super) status: StatusCode,
    code: &'static str,
    pub(super) detail: String,
    retry_after: Option<Duration>,
    extensions: Box<Extensions>,
}

/// The members that only some problems have.
#[derive(Debug, Default, Serialize)]
struct Extensions {
    #[serde(skip_serializing_if = "Option::is_none")]
    order: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sale: Option<Sale>,
    #[serde(skip_serializing_if = "Option::is_none")]
    item: Option<Name>,
    #[serde(skip_serializing_if = "Option::is_none")]
    left: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    opens_at: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    closes_at: Option<i64>,
    /// `Retry-After` has only whole seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    now: Option<i64>,
}

#[derive(Serialize)]
struct Document<'a> {
    r#type: &'static str,
    title: &'static str,
    status: u16,
    code: &'static str,
    detail: &'a str,
    #[serde(flatten)]
    extensions: &'a Extensions,
}

impl Problem {
    pub(super) fn new(status: StatusCode, code: &'static str, detail: impl Into<String>) -> Problem {
        Problem { status, code, detail: detail.into(), retry_after: None, extensions: Box::default() }
    }

    pub(super) fn invalid(detail: impl Into<String>) -> Problem {
        Problem::new(StatusCode::BAD_REQUEST, "invalid", detail)
    }

    pub(super) fn unauthorized(detail: impl Into<String>) -> Problem {
        Problem::new(StatusCode::UNAUTHORIZED, "unauthorized", detail)
    }

    fn describe_hours(&mut self, opens_at: i64, closes_at: i64) {
        self.extensions.opens_at = Some(opens_at);
        self.extensions.closes_at = Some(closes_at);
        let now = now_ms();
        self.extensions.now = Some(now);
        // The store's clock made the decision, and may differ from this node's. So the nearer end is the reason.
        if now < opens_at.midpoint(closes_at) && now < closes_at {
            self.detail = format!("the sale opens at {}", utc(opens_at));
            self.retry_after = Some(Duration::from_millis(u64::try_from(opens_at - now).unwrap_or(0)));
        } else if now >= closes_at {
            self.detail = format!("the sale closed at {}", utc(closes_at));
        }
    }
}

fn status_of(refusal: &Refusal) -> StatusCode {
    match refusal {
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
    }
}

impl From<Refusal> for Problem {
    fn from(refusal: Refusal) -> Problem {
        let mut problem = Problem::new(status_of(&refusal), refusal.code(), refusal.to_string());
        match refusal {
            Refusal::AlreadyBought(order) => problem.extensions.order = order,
            Refusal::Exists(sale) => problem.extensions.sale = Some(sale),
            Refusal::TooOften(delay)
            | Refusal::Overloaded(delay)
            | Refusal::Away(delay)
            | Refusal::Busy(delay) => problem.retry_after = Some(delay),
            _ => {}
        }
        problem
    }
}

impl From<DatabaseError> for Problem {
    fn from(error: DatabaseError) -> Problem {
        Refusal::from(error).into()
    }
}

impl From<Rejection> for Problem {
    fn from(Rejection { refusal, evidence, .. }: Rejection) -> Problem {
        match evidence {
            Some(Evidence::Shortage(Shortage { item, available })) => {
                let detail = match available {
                    0 => format!("\"{item}\" is sold out"),
                    units => format!("only {units} of \"{item}\" left; order fewer"),
                };
                let mut problem = Problem::new(status_of(&refusal), refusal.code(), detail);
                problem.extensions.item = Some(item);
                problem.extensions.left = Some(available);
                problem
            }
            Some(Evidence::Hours { opens_at, closes_at }) => {
                let mut problem = Problem::from(refusal);
                problem.describe_hours(opens_at, closes_at);
                problem
            }
            Some(Evidence::Fence(_)) | None => refusal.into(),
        }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        self.response(self.render(), HeaderMap::new())
    }
}

impl Problem {
    pub(super) fn render(&self) -> Bytes {
        let document = Document {
            r#type: "about:blank",
            title: self.status.canonical_reason().unwrap_or_default(),
            status: self.status.as_u16(),
            code: self.code,
            detail: &self.detail,
            extensions: &self.extensions,
        };
        let mut body = Vec::with_capacity(256);
        // Writing these types to a vector cannot fail.
        let _ = serde_json::to_writer(&mut body, &document);
        body.into()
    }

    /// Builds the response for the rendered `body`, in the memory of `spare_headers`.
    pub(super) fn response(&self, body: Bytes, mut spare_headers: HeaderMap) -> Response {
        let mut response = Response::new(body.into());
        spare_headers.clear();
        *response.headers_mut() = spare_headers;
        *response.status_mut() = self.status;
        response
            .headers_mut()
            .insert(header::CONTENT_TYPE, const { HeaderValue::from_static("application/problem+json") });
        if let Some(delay) = self.retry_after {
            response.headers_mut().insert(header::RETRY_AFTER, retry_after_seconds(delay).into());
        }
        response
    }
}

/// Converts the router's rejection of a path or a method.
pub(super) async fn from_router_rejection(response: Response) -> Response {
    const MAX_DETAIL_BYTES: usize = 10_000;
    let (mut parts, body) = response.into_parts();
    let text = axum::body::to_bytes(body, MAX_DETAIL_BYTES).await.unwrap_or_default();
    let (code, default_detail) = match parts.status {
        StatusCode::NOT_FOUND => ("unknown", "there is no such path"),
        _ => ("invalid", "this path does not support this method"),
    };
    let detail = if text.is_empty() { default_detail.into() } else { String::from_utf8_lossy(&text) };
    let mut response = Problem::new(parts.status, code, detail).into_response();
    if let Some(allowed) = parts.headers.remove(header::ALLOW) {
        response.headers_mut().insert(header::ALLOW, allowed);
    }
    response
}
