//! What `load` and `bench` share: an HTTP client, and histograms of latency.

use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::{Method, Request, StatusCode, header};
use hdrhistogram::Histogram;
use http_body_util::BodyExt;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use serde_json::Value;

use crate::Result;

pub(crate) struct Reply {
    pub(crate) status: StatusCode,
    pub(crate) retry_after: Option<Duration>,
    pub(crate) body: Value,
}

/// A client that keeps its connections.
#[derive(Clone)]
pub(crate) struct Http(Client<HttpConnector, Body>);

impl Http {
    pub(crate) fn new() -> Http {
        Http(Client::builder(TokioExecutor::new()).build_http())
    }

    /// Sends JSON, or no body for `null`, and reads the response. Headers without a value are left out.
    pub(crate) async fn send(
        &self,
        method: Method,
        url: &str,
        headers: &[(&str, &str)],
        body: &Value,
    ) -> Result<Reply> {
        let mut request =
            Request::builder().method(method).uri(url).header("content-type", "application/json");
        for (name, value) in headers.iter().filter(|(_, value)| !value.is_empty()) {
            request = request.header(*name, *value);
        }
        let body = if body.is_null() { Body::empty() } else { Body::from(Bytes::from(body.to_string())) };
        let response = self.0.request(request.body(body)?).await?;
        let (status, retry_after) = (response.status(), response.headers().get(header::RETRY_AFTER));
        let seconds = retry_after.and_then(|text| text.to_str().ok()?.parse().ok());
        let bytes = response.into_body().collect().await?.to_bytes();
        let body = serde_json::from_slice(&bytes).unwrap_or(Value::Null);
        Ok(Reply { status, retry_after: seconds.map(Duration::from_secs), body })
    }

    /// Reads a text.
    pub(crate) async fn read(&self, url: &str) -> Result<String> {
        let response = self.0.get(url.parse()?).await?;
        Ok(String::from_utf8_lossy(&response.into_body().collect().await?.to_bytes()).into_owned())
    }
}

/// Microseconds, to three digits.
pub(crate) fn times() -> Histogram<u64> {
    Histogram::new(3).unwrap_or_else(|_| unreachable!("three digits can be kept"))
}

pub(crate) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
