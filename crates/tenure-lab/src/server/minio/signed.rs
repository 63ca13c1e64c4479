//! A minimal blocking S3 client, which reads the ground truth without the engine's code.

use std::io;
use std::net::SocketAddr;
use std::path::Path;

use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256};

use super::{ACCESS_KEY_ID, SECRET_ACCESS_KEY};
use crate::patience::HANG;
use crate::raw::dial;
use crate::raw::http;
use crate::raw::tls::secure;

/// A request, which is signed with the server's root keys.
pub(crate) struct Request<'a> {
    pub(crate) method: &'a str,
    /// The path and the query. Both must be percent-encoded, and the parameters must be sorted.
    pub(crate) target: &'a str,
    pub(crate) headers: &'a [(&'a str, &'a str)],
    pub(crate) body: &'a [u8],
}

/// A reply of the server.
#[derive(Clone, Debug)]
pub struct S3Reply {
    /// The HTTP status.
    pub status: u16,
    /// The `ETag` header, or an empty string.
    pub etag: String,
    /// The body.
    pub body: String,
}

impl S3Reply {
    /// Returns the texts of all XML elements with this name.
    #[must_use]
    pub fn elements(&self, name: &str) -> Vec<String> {
        let start = format!("<{name}>");
        self.body.split(&start).skip(1).filter_map(|rest| rest.split('<').next()).map(str::to_owned).collect()
    }
}

impl Request<'_> {
    /// Sends the request on a new connection, which uses TLS if there is a certificate to trust.
    pub(crate) fn send(&self, address: SocketAddr, region: &str, ca: Option<&Path>) -> io::Result<S3Reply> {
        let request = self.sign(address, region).allow_abrupt_close();
        let stream = dial(address, HANG)?;
        let reply = match ca {
            Some(ca) => request.send(secure(stream, "127.0.0.1", Some(ca))?)?,
            None => request.send(stream)?,
        };
        let etag = reply.header("ETag").unwrap_or_default().to_owned();
        Ok(S3Reply { status: reply.status, etag, body: reply.body })
    }

    /// Returns the HTTP request with its Signature Version 4.
    fn sign(&self, address: SocketAddr, region: &str) -> http::Request {
        let Request { method, target, headers, body } = self;
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        // MinIO serves STS at its root.
        let service = if (*method, path) == ("POST", "/") { "sts" } else { "s3" };
        let time = jiff::Timestamp::now().strftime("%Y%m%dT%H%M%SZ").to_string();
        let scope = format!("{}/{region}/{service}/aws4_request", &time[..8]);
        let payload = hex(&Sha256::digest(body));

        let signed_names = "host;x-amz-content-sha256;x-amz-date";
        let signed = format!("host:{address}\nx-amz-content-sha256:{payload}\nx-amz-date:{time}\n");
        let canonical = format!("{method}\n{path}\n{query}\n{signed}\n{signed_names}\n{payload}");
        let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", hex(&Sha256::digest(canonical)));
        let secret = format!("AWS4{SECRET_ACCESS_KEY}").into_bytes();
        let signature =
            hex(&scope.split('/').chain([text.as_str()]).fold(secret, |key, part| hmac(&key, part)));

        let authorization = format!(
            "AWS4-HMAC-SHA256 Credential={ACCESS_KEY_ID}/{scope}, SignedHeaders={signed_names}, \
             Signature={signature}"
        );
        let mut request = http::Request::new(method, target)
            .header("host", address)
            .header("x-amz-content-sha256", payload)
            .header("x-amz-date", time);
        for (name, value) in *headers {
            request = request.header(name, value);
        }
        request.header("authorization", authorization).body(*body)
    }
}

fn hmac(key: &[u8], text: &str) -> Vec<u8> {
    let mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC accepts any key");
    mac.chain_update(text).finalize().into_bytes().to_vec()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
