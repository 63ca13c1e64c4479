//! Extracts values from the path, the query and the headers of a request.

use std::net::{IpAddr, SocketAddr};

use axum::extract::{ConnectInfo, FromRequestParts, Path, Query};
use axum::http::header::AsHeaderName;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName};
use serde::de::DeserializeOwned;
use uuid::Uuid;

use super::{Answer, Context, Problem, Shared};
use crate::admission::ProxyHeaders;
use crate::sale::Name;
use crate::service::Refusal;

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
const DEFAULT_PAGE_SIZE: usize = 100;
const MAX_PAGE_SIZE: usize = 1000;

/// Returns a header's value, or an empty text if it is absent or not UTF-8.
pub(super) fn header_text(headers: &HeaderMap, name: impl AsHeaderName) -> &str {
    headers.get(name).and_then(|value| std::str::from_utf8(value.as_bytes()).ok()).unwrap_or_default()
}

/// Reads the header `Idempotency-Key`, with or without the quotes that its specification requires.
pub(super) fn idempotency_key(headers: &HeaderMap) -> Answer<Name> {
    let text = header_text(headers, IDEMPOTENCY_KEY);
    let key = text.strip_prefix('"').and_then(|text| text.strip_suffix('"')).unwrap_or(text);
    if key.is_empty() {
        return Err(Problem::invalid(
            "add the header Idempotency-Key, with a new value for each new request",
        ));
    }
    key.parse().map_err(|error| Problem::invalid(format!("Idempotency-Key: {error}")))
}

/// Returns the address by which the client is rate-limited.
pub(super) fn client_address(context: &Context, peer: IpAddr, headers: &HeaderMap) -> IpAddr {
    let admission = context.service.admission();
    if !admission.limits_addresses() {
        return peer;
    }
    let joined = |name: &str| {
        let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
        values.collect::<Vec<_>>().join(",")
    };
    let headers = ProxyHeaders {
        x_forwarded_for: joined("x-forwarded-for"),
        forwarded: joined("forwarded"),
        x_real_ip: joined("x-real-ip"),
    };
    admission.client_address(peer, &headers)
}

/// The caller of a route that anybody may read. Extracting it applies the rate limit for reads.
pub(super) enum Reader {
    Operator,
    Public,
}

impl Reader {
    pub(super) fn admit(context: &Context, peer: Option<IpAddr>, headers: &HeaderMap) -> Answer<Reader> {
        if context.verifier.has_operator_token(headers) {
            return Ok(Reader::Operator);
        }
        if let Some(peer) = peer {
            let address = client_address(context, peer, headers);
            context.service.admission().check_read(address).map_err(Refusal::from)?;
        }
        Ok(Reader::Public)
    }
}

impl FromRequestParts<Shared> for Reader {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, context: &Shared) -> Answer<Reader> {
        // A server that takes no orders need not provide the peer's address.
        let peer = ConnectInfo::<SocketAddr>::from_request_parts(parts, context).await.ok();
        Reader::admit(context, peer.map(|ConnectInfo(peer)| peer.ip()), &parts.headers)
    }
}

/// The order number in the path. Anything but a UUID names no order, and is not sent to the database.
pub(super) struct OrderNumber(pub(super) String);

impl FromRequestParts<Shared> for OrderNumber {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, context: &Shared) -> Answer<OrderNumber> {
        match Path::<String>::from_request_parts(parts, context).await {
            Ok(Path(number)) if Uuid::try_parse(&number).is_ok() => Ok(OrderNumber(number)),
            Ok(_) => Err(Refusal::Unknown.into()),
            Err(error) => Err(Problem::invalid(error.body_text())),
        }
    }
}

/// The query string, with errors as problem details.
pub(super) struct Parameters<T>(pub(super) T);

impl<T: DeserializeOwned> FromRequestParts<Shared> for Parameters<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &Shared) -> Answer<Parameters<T>> {
        let Query(parameters) =
            Query::try_from_uri(&parts.uri).map_err(|error| Problem::invalid(error.body_text()))?;
        Ok(Parameters(parameters))
    }
}

/// The validated number of entries on a page of a list.
#[derive(Clone, Copy)]
pub(super) struct PageSize(usize);

impl PageSize {
    pub(super) fn new(limit: Option<usize>) -> Answer<PageSize> {
        match limit.unwrap_or(DEFAULT_PAGE_SIZE) {
            size @ 1..=MAX_PAGE_SIZE => Ok(PageSize(size)),
            size => Err(Problem::invalid(format!("limit is {size}, but must be from 1 to {MAX_PAGE_SIZE}"))),
        }
    }

    /// The number of entries to read. The extra one shows whether another page follows.
    pub(super) fn with_lookahead(self) -> i64 {
        i64::try_from(self.0 + 1).unwrap_or(i64::MAX)
    }

    /// Cuts the entries down to the page. Returns its last entry if another page follows.
    pub(super) fn cut<T>(self, entries: &mut Vec<T>) -> Option<&T> {
        if entries.len() <= self.0 {
            return None;
        }
        entries.truncate(self.0);
        entries.last()
    }
}
