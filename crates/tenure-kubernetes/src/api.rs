//! Sends requests to the API server, and describes the replies that reject them.

use std::time::{Duration, SystemTime};

use http::header::{ACCEPT, CONTENT_TYPE, DATE, RETRY_AFTER, USER_AGENT};
use http::{HeaderMap, Method, StatusCode};
use http_body_util::{BodyExt, Limited};
use kube::Config;
use kube::client::Body;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use tenure::{Error, ErrorKind, Result};

use crate::client::RenewingClient;
use crate::config::check_namespace;
use crate::failure::{invalid, of_request, without_effect};
use crate::pool::Connection;

const JSON: &str = "application/json";
/// A page of 100 Leases has up to 256 KiB of annotations for each.
const MAX_REPLY_BYTES: usize = 64 * 1024 * 1024;
/// The number of characters of the server's message that an error repeats.
const MAX_MESSAGE_CHARS: usize = 500;
/// The characters that are escaped in a path, a query or a header's name.
pub(crate) const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');

/// One namespace of an API server.
pub(crate) struct Api {
    client: RenewingClient,
    /// The server's URL, without any login.
    pub(crate) server: String,
    pub(crate) namespace: String,
    /// Whether the server has replied like an API server when the client connected.
    pub(crate) is_confirmed: bool,
}

pub(crate) struct Reply {
    pub(crate) status: StatusCode,
    headers: HeaderMap,
    /// The body, or `Null` if it is not JSON.
    pub(crate) body: Value,
}

impl Api {
    pub(crate) async fn new(config: Config) -> Result<Api> {
        let namespace = config.default_namespace.clone();
        check_namespace(&namespace, "the configuration")?;
        let server = server_of(&config)?;
        Ok(Api { client: RenewingClient::start(config).await?, server, namespace, is_confirmed: false })
    }

    /// Returns the path of the namespace's Leases.
    pub(crate) fn leases(&self) -> String {
        format!("/apis/coordination.k8s.io/v1/namespaces/{}/leases", self.namespace)
    }

    pub(crate) fn path_of(&self, name: &str) -> String {
        format!("{}/{}", self.leases(), utf8_percent_encode(name, ESCAPED))
    }

    /// Sends a request about Leases.
    ///
    /// A server that is starting listens before it has loaded the Roles, and denies every request meanwhile. That is an
    /// outage, which must not end a waiter as a missing permission would. A denial therefore counts only if the server
    /// repeats it after it has reported that it is ready.
    pub(crate) async fn send(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Reply> {
        let reply = self.send_logged_in(&method, path, body).await?;
        if !reply.is_denied_by_roles() || reply.is_anonymous() {
            return Ok(reply);
        }
        // A default Role lets every user ask this, so a denial also means that the Roles are not loaded.
        let readiness = self.send_logged_in(&Method::GET, "/readyz", None).await.map_err(without_effect)?;
        if readiness.status == StatusCode::FORBIDDEN || readiness.status.is_server_error() {
            let what = format!("{} is not ready, and rejected the request: {}", self.server, reply.message());
            return Err(Error::new(ErrorKind::Unavailable, what)
                .advice("if this persists, check the Role, and that this user may get /readyz"));
        }
        self.send_logged_in(&method, path, body).await
    }

    /// Sends a request. If the server rejects the credentials, it has executed nothing, so the request is sent once
    /// more with new ones.
    pub(crate) async fn send_logged_in(
        &self,
        method: &Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Reply> {
        let (connection, login) = self.client.connection();
        let reply = self.exchange(connection, request(method, path, body)?).await?;
        if reply.status != StatusCode::UNAUTHORIZED {
            return Ok(reply);
        }
        self.client.refresh(login).await?;
        let (connection, _) = self.client.connection();
        self.exchange(connection, request(method, path, body)?).await
    }

    async fn exchange(&self, connection: Connection, request: http::Request<Body>) -> Result<Reply> {
        let reply = async {
            let response = connection.client.send(request).await;
            let (head, body) = response.map_err(|error| of_request(&error, &self.server))?.into_parts();
            let body = Limited::new(body, MAX_REPLY_BYTES).collect().await;
            let body = body.map_err(|error| of_request(&*error, &self.server))?.to_bytes();
            let body = serde_json::from_slice(&body).unwrap_or_default();
            Ok(Reply { status: head.status, headers: head.headers, body })
        };
        let reply = reply.await;
        connection.finish();
        reply
    }

    /// Describes a reply that the caller did not expect. `verb` is the request's name in a Role.
    pub(crate) fn rejection(&self, verb: &str, reply: &Reply) -> Error {
        let Api { server, namespace, .. } = self;
        let message = reply.message();
        let rejected = |kind| Error::new(kind, format!("{server} rejected the request: {message}"));
        match reply.status.as_u16() {
            401 => Error::new(ErrorKind::Denied, format!("{server} rejected the credentials"))
                .advice("log in again, or check that the service account still exists"),
            403 if reply.has_cause("NamespaceTerminating") => {
                Error::new(ErrorKind::Denied, format!("the namespace {namespace} is being deleted"))
                    .advice("use another namespace, because no Lease can be created in this one")
            }
            403 if message.contains("exceeded quota") => rejected(ErrorKind::Full)
                .advice("raise the namespace's quota, or delete unused Leases with tenure prune"),
            403 if reply.is_anonymous() => {
                rejected(ErrorKind::Denied).advice("add credentials to the user of the kubeconfig's context")
            }
            403 if reply.is_denied_by_roles() => rejected(ErrorKind::Denied).advice(format!(
                "bind a Role in the namespace {namespace} that allows {} on leases in the API group \
                 coordination.k8s.io",
                if matches!(verb, "list" | "delete") { verb } else { "get, create and update" }
            )),
            404 if reply.is_missing("namespaces") => {
                invalid(format!("the namespace {namespace} does not exist on {server}"))
                    .advice(format!("run kubectl create namespace {namespace}, or select another one"))
            }
            413 | 422
                if reply.status == StatusCode::PAYLOAD_TOO_LARGE || reply.has_cause("FieldValueTooLong") =>
            {
                rejected(ErrorKind::Full).advice("use a smaller value, or remove annotations from the Lease")
            }
            400 | 403 | 422 if reply.is_status() || reply.status == StatusCode::FORBIDDEN => {
                rejected(ErrorKind::Denied)
                    .advice("check this user's permissions, and the cluster's admission policies for Leases")
            }
            410 => rejected(ErrorKind::Unavailable).advice("start the listing again"),
            429 => Error::new(ErrorKind::Unavailable, format!("{server} is throttling this client"))
                .advice("use fewer keys, or give the client a higher priority with a FlowSchema"),
            // The server keeps executing a request after it has reported a timeout.
            408 | 500.. => Error::new(ErrorKind::Unavailable, format!("{server} failed: {message}")).maybe(),
            _ => self.unexpected(reply),
        }
    }

    /// Describes a reply that no API server would send.
    pub(crate) fn unexpected(&self, reply: &Reply) -> Error {
        let what = format!("{} did not reply like a Kubernetes API server: {}", self.server, reply.message());
        // A gateway may answer for a server that is restarting, which must not end the waiters.
        let kind = if self.is_confirmed { ErrorKind::Unavailable } else { ErrorKind::Unsupported };
        let error = Error::new(kind, what).advice("check the server in the kubeconfig");
        if reply.status.is_success() { error.maybe() } else { error }
    }

    /// Returns the server's time, which every reply must have.
    pub(crate) fn time_of(&self, reply: &Reply) -> Result<Duration> {
        reply.time().ok_or_else(|| {
            Error::new(ErrorKind::Unsupported, format!("the reply of {} has no Date header", self.server))
                .advice("let the proxy in front of the API server pass that header on")
        })
    }
}

fn server_of(config: &Config) -> Result<String> {
    let url = &config.cluster_url;
    let (Some(scheme @ ("http" | "https")), Some(host)) = (url.scheme_str(), url.host()) else {
        return Err(invalid("the API server's address is not an HTTP URL")
            .advice("write the server in the kubeconfig as https://HOST:PORT"));
    };
    let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
    Ok(format!("{scheme}://{host}{port}{}", url.path().trim_end_matches('/')))
}

fn request(method: &Method, path: &str, body: Option<&Value>) -> Result<http::Request<Body>> {
    let builder = http::Request::builder().method(method).uri(path).header(ACCEPT, JSON);
    // The server also records the first part as the manager of the fields that a write changes.
    let builder = builder.header(USER_AGENT, concat!("tenure/", env!("CARGO_PKG_VERSION")));
    let request = match body {
        Some(body) => builder.header(CONTENT_TYPE, JSON).body(Body::from(body.to_string().into_bytes())),
        None => builder.body(Body::empty()),
    };
    request.map_err(|error| invalid("the request cannot be encoded").source_error(error))
}

impl Reply {
    pub(crate) fn time(&self) -> Option<Duration> {
        let date = httpdate::parse_http_date(self.headers.get(DATE)?.to_str().ok()?).ok()?;
        date.duration_since(SystemTime::UNIX_EPOCH).ok()
    }

    pub(crate) fn retry_after(&self) -> Option<Duration> {
        self.headers.get(RETRY_AFTER)?.to_str().ok()?.parse().ok().map(Duration::from_secs)
    }

    /// Returns whether the same request may succeed a moment later.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self.status.as_u16(), 408 | 429 | 500..)
    }

    /// Returns whether the API server itself reports that an object of this resource does not exist. A 404 from a
    /// proxy must not be taken for a free lock or a lost one.
    pub(crate) fn is_missing(&self, resource: &str) -> bool {
        self.status == StatusCode::NOT_FOUND && self.is_status() && self.body["details"]["kind"] == resource
    }

    /// Returns whether authorization has denied the request, as opposed to admission.
    fn is_denied_by_roles(&self) -> bool {
        let message = self.body["message"].as_str().unwrap_or_default();
        self.status == StatusCode::FORBIDDEN
            && message.contains(" cannot ")
            && message.contains(" in API group ")
    }

    pub(crate) fn is_anonymous(&self) -> bool {
        self.message().contains("\"system:anonymous\"")
    }

    fn is_status(&self) -> bool {
        self.body["kind"] == "Status"
    }

    fn has_cause(&self, reason: &str) -> bool {
        let mut causes = self.body["details"]["causes"].as_array().into_iter().flatten();
        causes.any(|cause| cause["reason"] == reason)
    }

    /// Returns the API server's explanation. Any other body is omitted, because a proxy's page may echo the request.
    fn message(&self) -> String {
        let Some(message) = self.body["message"].as_str().filter(|_| self.is_status()) else {
            return format!("status {}", self.status);
        };
        let printable = |character: char| if character.is_control() { ' ' } else { character };
        message.chars().take(MAX_MESSAGE_CHARS).map(printable).collect()
    }
}
