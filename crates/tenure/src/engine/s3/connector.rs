//! The one HTTP client through which both `object_store` and `aws-config` send their requests.
//!
//! It follows no redirect and repeats no request that was sent. It takes proxies from the environment, and reads no
//! reply beyond [`MAX_REPLY_BYTES`].

use std::error::Error as StdError;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use aws_smithy_runtime_api::client::http as aws;
use aws_smithy_runtime_api::client::orchestrator::{HttpRequest as AwsRequest, HttpResponse as AwsResponse};
use aws_smithy_runtime_api::client::result::ConnectorError;
use aws_smithy_runtime_api::client::runtime_components::RuntimeComponents;
use aws_smithy_types::body::SdkBody;
use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_LENGTH};
use http::{HeaderValue, Method, Request, Response};
use http_body_util::BodyExt;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};

use super::pool::Pool;
use super::reply::Reply;
use crate::base::callback_text::one_line;
use crate::base::error::{Error, ErrorKind, Result};
use crate::engine_common::tls::{TlsConfig, refusal};

/// The maximum size of a reply's body. Every lock and every page of a listing is smaller.
pub(super) const MAX_REPLY_BYTES: usize = 256 * 1024;
/// How many causes of another library's error a message repeats.
const MAX_CAUSES: usize = 8;

#[derive(Clone, Debug)]
pub(super) struct Connector(Arc<Pool>);

/// An extension of a request, in which the connector leaves the outcome. `object_store` exposes neither the status nor
/// the headers of a rejection.
#[derive(Clone, Default)]
pub(super) struct Outcome(Arc<OnceLock<Result<Reply>>>);

impl Outcome {
    /// Returns `None` if the request has not reached the connector.
    pub(super) fn get(&self) -> Option<Result<Reply>> {
        self.0.get().cloned()
    }
}

impl Connector {
    pub(super) fn new(tls: TlsConfig, timeout: Duration) -> Connector {
        Connector(Arc::new(Pool::new(tls, timeout)))
    }

    /// Sends a request. The reply's body is `None` if it is too large.
    async fn send(&self, request: Request<Bytes>) -> reqwest::Result<Response<Option<Bytes>>> {
        let is_write = request.method() == Method::PUT;
        let (connection, mut response) = loop {
            let connection = self.0.take()?;
            match connection.client.execute(request.clone().try_into()?).await {
                // Nothing was sent, and the next client has the new certificates.
                Err(error) if error.is_connect() && connection.is_outdated() => {}
                response => break (connection, response?),
            }
        };
        let body = read_body(&mut response).await?;
        // MinIO closes the connection after it has rejected a write, and does not announce that.
        if is_write && !response.status().is_success() {
            connection.close();
        } else {
            connection.reuse();
        }
        let mut reply = Response::new(body);
        *reply.status_mut() = response.status();
        *reply.headers_mut() = std::mem::take(response.headers_mut());
        Ok(reply)
    }
}

async fn read_body(response: &mut reqwest::Response) -> reqwest::Result<Option<Bytes>> {
    if response.content_length().is_some_and(|length| length > MAX_REPLY_BYTES as u64) {
        return Ok(None);
    }
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        if body.len() + chunk.len() > MAX_REPLY_BYTES {
            return Ok(None);
        }
        body.extend_from_slice(&chunk);
    }
    Ok(Some(body.into()))
}

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Connector {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (mut head, body) = request.into_parts();
        let outcome = head.extensions.remove::<Outcome>().unwrap_or_default();
        if head.method == Method::GET {
            // A cached reply would carry an old time.
            head.headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        }
        let server = head.uri.authority().map(ToString::to_string).unwrap_or_default();
        let request = Request::from_parts(head, body.collect().await?.to_bytes());
        let response = self.send(request).await.map_err(|error| unanswered(&server, &error));
        let _ = outcome.0.set(response.as_ref().map(Reply::of).map_err(Error::clone));

        let failed = |error: Error| HttpError::new(HttpErrorKind::Unknown, error);
        let (mut head, body) = response.map_err(failed)?.into_parts();
        let body = body.ok_or_else(|| failed(too_large()))?;
        // `object_store` requires this header, which a proxy may have replaced with chunks.
        head.headers.insert(CONTENT_LENGTH, body.len().into());
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

/// Describes a request without a reply. It was surely not executed only if there was no connection.
fn unanswered(server: &str, error: &reqwest::Error) -> Error {
    if let Some(refusal) = refusal(error) {
        return refusal;
    }
    // The outer errors repeat the URL, and say little else.
    let cause = causes(error).last().map(|cause| one_line(&cause.to_string())).unwrap_or_default();
    if error.is_connect() {
        return Error::new(ErrorKind::Unavailable, format!("cannot connect to {server}: {cause}"))
            .advice("check the endpoint and its scheme, and the proxy if HTTPS_PROXY or HTTP_PROXY is set");
    }
    Error::new(ErrorKind::Unavailable, format!("the connection to {server} failed: {cause}"))
        .advice("if this persists, check the endpoint and its scheme")
        .maybe()
}

fn too_large() -> Error {
    Error::new(ErrorKind::Unavailable, format!("the reply has more than {MAX_REPLY_BYTES} bytes"))
}

impl aws::HttpClient for Connector {
    fn http_connector(
        &self,
        settings: &aws::HttpConnectorSettings,
        _: &RuntimeComponents,
    ) -> aws::SharedHttpConnector {
        let timeout =
            settings.read_timeout().map(|read| read + settings.connect_timeout().unwrap_or_default());
        aws::SharedHttpConnector::new(AwsConnector { connector: self.clone(), timeout })
    }
}

/// The connector for one service that issues credentials.
#[derive(Clone, Debug)]
struct AwsConnector {
    connector: Connector,
    /// The metadata services have a short timeout, because most machines have none.
    timeout: Option<Duration>,
}

impl AwsConnector {
    async fn send(self, request: AwsRequest) -> Result<AwsResponse, ConnectorError> {
        let request = request.try_into_http1x().map_err(|error| ConnectorError::user(error.into()))?;
        let (head, body) = request.into_parts();
        let body = body.collect().await.map_err(ConnectorError::user)?.to_bytes();
        let server = head.uri.authority().map(ToString::to_string).unwrap_or_default();
        let sent = self.connector.send(Request::from_parts(head, body));
        let response = tokio::time::timeout(self.timeout.unwrap_or(Duration::MAX), sent).await;
        let response = response.map_err(|elapsed| ConnectorError::timeout(elapsed.into()))?;
        let response =
            response.map_err(|error| ConnectorError::io(unanswered(&server, &error).surely().into()))?;
        let (head, body) = response.into_parts();
        let body = body.ok_or_else(|| ConnectorError::other(too_large().into(), None))?;
        AwsResponse::try_from(Response::from_parts(head, SdkBody::from(body)))
            .map_err(|error| ConnectorError::other(error.into(), None))
    }
}

impl aws::HttpConnector for AwsConnector {
    fn call(&self, request: AwsRequest) -> aws::HttpConnectorFuture {
        aws::HttpConnectorFuture::new(self.clone().send(request))
    }
}

/// Describes another library's error together with its causes, on one line.
pub(super) fn describe(error: &(dyn StdError + 'static)) -> String {
    let messages: Vec<String> = causes(error).map(ToString::to_string).collect();
    one_line(messages.join(": ").trim_end())
}

fn causes<'a>(error: &'a (dyn StdError + 'static)) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |&error| error.source()).take(MAX_CAUSES)
}
