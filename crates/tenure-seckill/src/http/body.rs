//! Reads JSON bodies. Only calls that change something have one, so an unknown field is rejected. An error names its
//! field.

mod normalized;
mod unused;

use std::time::Duration;

use axum::body::{Bytes, HttpBody as _};
use axum::extract::{FromRequest, Request};
use axum::http::{StatusCode, header};
use futures_util::{FutureExt as _, StreamExt as _, stream};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use self::normalized::Normalized;
pub(super) use self::unused::NoBody;
use super::extract::header_text;
use super::strictness::Unused;
use super::{Answer, Problem, Shared};

/// How long a body may take to arrive.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_SMALL_BODY_BYTES: u64 = 4096;

/// A JSON body.
pub(super) struct Body<T>(pub(super) T);

impl<T: DeserializeOwned> FromRequest<Shared> for Body<T> {
    type Rejection = Problem;

    async fn from_request(mut request: Request, _: &Shared) -> Answer<Body<T>> {
        parse(&receive_json(&mut request).await?).map(Body)
    }
}

/// Returns a small body that has arrived with its headers, as most do. Any other stays in the request.
fn take_if_arrived(request: &mut Request) -> Option<Bytes> {
    // An extension may set another limit on the size.
    if !request.extensions().is_empty() || request.body().size_hint().exact()? > MAX_SMALL_BODY_BYTES {
        return None;
    }
    let body = request.body_mut();
    match body.frame().now_or_never()?? {
        Ok(frame) if body.is_end_stream() => frame.into_data().ok(),
        first => {
            let frames = stream::iter([first]).chain(BodyStream::new(std::mem::take(body)));
            *body = axum::body::Body::new(StreamBody::new(frames));
            None
        }
    }
}

async fn receive(request: Request) -> Answer<Bytes> {
    let Ok(bytes) = timeout(BODY_TIMEOUT, Bytes::from_request(request, &())).await else {
        let detail = format!("the request did not arrive within {} s", BODY_TIMEOUT.as_secs());
        return Err(Problem::new(StatusCode::REQUEST_TIMEOUT, "too-slow", detail));
    };
    bytes.map_err(|error| Problem::invalid(error.body_text()))
}

pub(super) async fn receive_json(request: &mut Request) -> Answer<Bytes> {
    if !is_json(header_text(request.headers(), header::CONTENT_TYPE)) {
        return Err(Problem::invalid("the request must have the header Content-Type: application/json"));
    }
    match take_if_arrived(request) {
        Some(bytes) => Ok(bytes),
        None => Box::pin(receive(std::mem::take(request))).await,
    }
}

pub(super) fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Answer<T> {
    parse_exactly(bytes).map_or_else(|| parse_normalized(bytes), Ok)
}

/// The fast path for a body that needs neither a conversion nor an explanation.
fn parse_exactly<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let mut has_unused_field = false;
    let mut json = serde_json::Deserializer::from_slice(bytes);
    let value = serde_ignored::deserialize(&mut json, |_| has_unused_field = true).ok()?;
    json.end().ok()?;
    (!has_unused_field).then_some(value)
}

fn parse_normalized<T: DeserializeOwned>(bytes: &[u8]) -> Answer<T> {
    let Normalized(json) = serde_json::from_slice(bytes)
        .map_err(|error| Problem::invalid(format!("the body is not valid JSON: {error}")))?;
    let mut rejection = None;
    let mut reject = |path: serde_ignored::Path<'_>| {
        let field = match path {
            serde_ignored::Path::Map { key, .. } => key,
            other => other.to_string(),
        };
        rejection.get_or_insert_with(|| Unused::Field(&field).rejection());
    };
    let value = serde_path_to_error::deserialize(serde_ignored::Deserializer::new(json, &mut reject));
    // A misspelled field also causes a missing one, so its name is the better explanation.
    match rejection {
        Some(rejection) => Err(rejection),
        None => value.map_err(|error| Problem::invalid(describe(&error))),
    }
}

/// Accepts `application/json` and `application/…+json`, in any case and with any parameters.
fn is_json(content_type: &str) -> bool {
    if content_type == "application/json" {
        return true;
    }
    let media_type = content_type.split(';').next().unwrap_or_default().trim();
    let Some((kind, subtype)) = media_type.split_once('/') else { return false };
    let format = subtype.rsplit('+').next().unwrap_or_default();
    kind.eq_ignore_ascii_case("application") && format.eq_ignore_ascii_case("json")
}

fn describe(error: &serde_path_to_error::Error<serde_json::Error>) -> String {
    let cause = error.inner();
    match error.path().to_string().as_str() {
        "." => cause.to_string(),
        field @ ("opens_at" | "closes_at") => {
            format!("{field}: {cause}; a time must be a whole number of milliseconds since 1970")
        }
        field => format!("{field}: {cause}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_has_several_media_types() {
        assert!(
            ["application/json", "Application/JSON; charset=utf-8", "application/merge-patch+json"]
                .map(is_json)
                == [true; 3]
        );
        assert!(
            ["", "text/json", "application/jsonp", "application/x-www-form-urlencoded"].map(is_json)
                == [false; 4]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn an_incomplete_body_times_out() {
        let never = futures_util::stream::pending::<Result<String, std::io::Error>>();
        let request = Request::builder().header(header::CONTENT_TYPE, "application/json");
        let mut request = request.body(axum::body::Body::from_stream(never)).unwrap();
        let rejected = receive_json(&mut request).await.unwrap_err();
        assert_eq!(rejected.status, StatusCode::REQUEST_TIMEOUT);
    }
}
