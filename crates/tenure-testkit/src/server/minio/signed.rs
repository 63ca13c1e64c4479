//! A minimal blocking S3 client, which reads the ground truth without the engine's code.

use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::path::Path;

use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256};

use super::{ACCESS_KEY_ID, SECRET_ACCESS_KEY};
use crate::patience::HANG;
use crate::raw::dial;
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
#[non_exhaustive]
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

    fn parse(bytes: &[u8]) -> Option<S3Reply> {
        let text = String::from_utf8_lossy(bytes);
        let (head, body) = text.split_once("\r\n\r\n")?;
        let mut headers = head.lines().filter_map(|line| line.split_once(": "));
        let etag = headers.find(|(name, _)| name.eq_ignore_ascii_case("etag")).map_or("", |(_, value)| value);
        Some(S3Reply {
            status: head.split(' ').nth(1)?.parse().ok()?,
            etag: etag.to_owned(),
            body: body.to_owned(),
        })
    }
}

impl Request<'_> {
    /// Sends the request on a new connection, which uses TLS if there is a certificate to trust.
    pub(crate) fn send(&self, address: SocketAddr, region: &str, ca: Option<&Path>) -> io::Result<S3Reply> {
        let message = [self.head(address, region).as_bytes(), self.body].concat();
        let stream = dial(address, HANG)?;
        let reply = match ca {
            Some(ca) => exchange(secure(stream, "127.0.0.1", Some(ca))?, &message)?,
            None => exchange(stream, &message)?,
        };
        S3Reply::parse(&reply).ok_or_else(|| io::Error::other("the reply is not HTTP"))
    }

    /// Returns the head with its Signature Version 4. With HTTP/1.0, the reply ends where the connection does.
    fn head(&self, address: SocketAddr, region: &str) -> String {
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

        let others: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        format!(
            "{method} {target} HTTP/1.0\r\n{}{others}content-length: {}\r\nauthorization: AWS4-HMAC-SHA256 \
             Credential={ACCESS_KEY_ID}/{scope}, SignedHeaders={signed_names}, Signature={signature}\r\n\r\n",
            signed.replace('\n', "\r\n"),
            body.len(),
        )
    }
}

fn exchange(mut stream: impl Read + Write, message: &[u8]) -> io::Result<Vec<u8>> {
    stream.write_all(message)?;
    let mut reply = Vec::new();
    match stream.read_to_end(&mut reply) {
        // A server that rejects a request without reading its body may reset the connection after the reply.
        Err(error) if reply.is_empty() => Err(error),
        _ => Ok(reply),
    }
}

fn hmac(key: &[u8], text: &str) -> Vec<u8> {
    let mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC accepts any key");
    mac.chain_update(text).finalize().into_bytes().to_vec()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
