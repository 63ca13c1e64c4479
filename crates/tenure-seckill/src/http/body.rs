//! Reads JSON bodies. An error names its field, and unknown fields are reported instead of being dropped silently.

mod unused;

use std::pin::pin;
use std::time::Duration;

use axum::Json;
use axum::body::Bytes;
use axum::extract::{FromRequest, Request};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::timeout;

pub(super) use self::unused::{Call, UnusedBody};
use super::extract::header_text;
use super::strictness::{Strictness, shorten};
use super::{Answer, Problem, Shared};

/// How long a body may take to arrive.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// The most unknown fields that one response names.
const MAX_REPORTED_FIELDS: usize = 10;
/// Up to this magnitude, a floating-point number represents every integer exactly.
const MAX_EXACT_INTEGER: f64 = 9_007_199_254_740_992.0;

/// A JSON body.
pub(super) struct Body<T> {
    pub(super) value: T,
    pub(super) notes: Notes,
}

/// Remarks on a request, which its response carries as additional members.
#[derive(Default, Serialize)]
pub(super) struct Notes {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    ignored_fields: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

#[derive(Serialize)]
struct WithNotes<'a, T> {
    #[serde(flatten)]
    value: T,
    #[serde(flatten)]
    notes: &'a Notes,
}

impl Notes {
    pub(super) fn warn(&mut self, warning: String) {
        tracing::warn!("{warning}");
        self.warnings.push(warning);
    }

    /// Builds the response to the request, whether it succeeded or not.
    pub(super) fn respond(&self, answer: Answer<(StatusCode, impl Serialize)>) -> Response {
        match answer {
            Ok((status, value)) => (status, Json(WithNotes { value, notes: self })).into_response(),
            Err(problem) => problem.with_ignored_fields(&self.ignored_fields).into_response(),
        }
    }

    fn ignore(&mut self, path: &serde_ignored::Path<'_>) {
        if let serde_ignored::Path::Map { key, .. } = path {
            self.ignore_field(key);
        }
    }

    fn ignore_field(&mut self, key: &str) {
        let field = shorten(key);
        if self.ignored_fields.len() < MAX_REPORTED_FIELDS && !self.ignored_fields.contains(&field) {
            self.ignored_fields.push(field);
        }
    }
}

impl<T: DeserializeOwned> FromRequest<Shared> for Body<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, context: &Shared) -> Answer<Body<T>> {
        Body::read(request, context.strictness).await
    }
}

async fn receive(request: Request) -> Answer<Bytes> {
    let mut read = pin!(Bytes::from_request(request, &()));
    // Most bodies arrive with their headers, and need no timer.
    let bytes = match read.as_mut().now_or_never() {
        Some(bytes) => Ok(bytes),
        None => timeout(BODY_TIMEOUT, read).await,
    };
    let Ok(bytes) = bytes else {
        let detail = format!("the request did not arrive within {} s", BODY_TIMEOUT.as_secs());
        return Err(Problem::new(StatusCode::REQUEST_TIMEOUT, "too-slow", detail));
    };
    bytes.map_err(|error| Problem::invalid(error.body_text()))
}

impl<T: DeserializeOwned> Body<T> {
    pub(super) async fn read(request: Request, strictness: Strictness) -> Answer<Body<T>> {
        if !is_json(header_text(request.headers(), header::CONTENT_TYPE)) {
            return Err(Problem::invalid("the request must have the header Content-Type: application/json"));
        }
        let bytes = receive(request).await?;
        let body = Body::parse_exactly(&bytes).map_or_else(|| Body::parse_leniently(&bytes), Ok)?;
        strictness.check_fields(&body.notes.ignored_fields)?;
        Ok(body)
    }

    /// The fast path for a body that needs neither a conversion nor an explanation.
    fn parse_exactly(bytes: &[u8]) -> Option<Body<T>> {
        let mut notes = Notes::default();
        let mut json = serde_json::Deserializer::from_slice(bytes);
        let value = serde_ignored::deserialize(&mut json, |path| notes.ignore(&path)).ok()?;
        json.end().ok()?;
        Some(Body { value, notes })
    }

    fn parse_leniently(bytes: &[u8]) -> Answer<Body<T>> {
        let mut json = serde_json::from_slice::<Value>(bytes)
            .map_err(|error| Problem::invalid(format!("the body is not valid JSON: {error}")))?;
        convert_whole_numbers(&mut json);
        let mut notes = Notes::default();
        let mut ignore = |path: serde_ignored::Path<'_>| notes.ignore(&path);
        match serde_path_to_error::deserialize(serde_ignored::Deserializer::new(json, &mut ignore)) {
            Ok(value) => Ok(Body { value, notes }),
            Err(error) => Err(Problem::invalid(describe(&error)).with_ignored_fields(&notes.ignored_fields)),
        }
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

/// Turns `10.0` into `10`. JSON does not distinguish them, and some languages write every number with a fraction.
fn convert_whole_numbers(json: &mut Value) {
    match json {
        Value::Array(elements) => elements.iter_mut().for_each(convert_whole_numbers),
        Value::Object(members) => members.values_mut().for_each(convert_whole_numbers),
        Value::Number(number) if number.is_f64() => {
            let whole =
                number.as_f64().filter(|value| value.fract() == 0.0 && value.abs() <= MAX_EXACT_INTEGER);
            if let Some(whole) = whole {
                #[expect(
                    clippy::cast_possible_truncation,
                    reason = "the value is a whole number within range"
                )]
                let integer = whole as i64;
                *json = integer.into();
            }
        }
        _ => {}
    }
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
        let request = request.body(axum::body::Body::from_stream(never)).unwrap();
        let rejected =
            Body::<Value>::read(request, Strictness::Lenient).await.map(|body| body.value).unwrap_err();
        assert_eq!(rejected.status, StatusCode::REQUEST_TIMEOUT);
    }
}
