//! Parses `s3://BUCKET/PREFIX?name=value&…`. Errors never repeat a value, because it may be a misplaced secret.

use object_store::path::Path;

use super::encryption::Encryption;
use super::tls::TLS_PARAMETERS;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::url::parse::{Url, invalid};
use crate::engine::cas::{Options, StoreUrl};

const OWN_PARAMETERS: [&str; 6] = ["endpoint", "region", "profile", "addressing", "sse", "sse_kms_key_id"];
/// The words by which other tools name the parameters that carry credentials.
const CREDENTIAL_WORDS: [&str; 4] = ["access", "secret", "token", "password"];
/// An object's name may have 1,024 bytes, of which a cell's name takes up to 253.
const MAX_PREFIX_BYTES: usize = 512;
/// The limit of the oldest S3 buckets. Newer ones have at most 63 bytes.
const MAX_BUCKET_BYTES: usize = 255;

/// Where a request names the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Addressing {
    Path,
    /// In the host name.
    Virtual,
}

pub(super) struct S3Url {
    pub(super) bucket: String,
    /// The beginning of every object's name. It is empty, or ends with a slash.
    pub(super) prefix: String,
    pub(super) addressing: Option<Addressing>,
    pub(super) encryption: Option<Encryption>,
    pub(super) options: Options,
    parameters: StoreUrl,
    /// The same URL, in the form from which all engines read their TLS settings.
    pub(super) generic: Url,
}

impl S3Url {
    pub(super) fn parse(text: &str) -> Result<S3Url> {
        if !text.trim().starts_with("s3://") {
            return Err(invalid("the URL must begin with s3://").advice("write s3://BUCKET/PREFIX"));
        }
        reject_credentials(text)?;
        let parameters = StoreUrl::parse(text, &[&OWN_PARAMETERS[..], &TLS_PARAMETERS].concat())?;
        if let Some(name) = OWN_PARAMETERS.iter().find(|name| parameters.parameter(name) == Some("")) {
            return Err(invalid(format!("{name} in the URL is empty")).advice("set it, or remove it"));
        }
        let (bucket, prefix) = parameters.address().split_once('/').unwrap_or((parameters.address(), ""));
        let addressing = match parameters.parameter("addressing") {
            None => None,
            Some("path") => Some(Addressing::Path),
            Some("virtual") => Some(Addressing::Virtual),
            Some(_) => return Err(invalid("addressing in the URL must be path or virtual")),
        };
        Ok(S3Url {
            bucket: checked_bucket(bucket)?,
            prefix: checked_prefix(prefix)?,
            addressing,
            encryption: Encryption::of(&parameters)?,
            options: parameters.options()?,
            generic: Url::read(text)?,
            parameters,
        })
    }

    pub(super) fn parameter(&self, name: &str) -> Option<&str> {
        self.parameters.parameter(name)
    }
}

fn reject_credentials(text: &str) -> Result<()> {
    let (address, query) = text.split_once('?').unwrap_or((text, ""));
    let is_credential = |parameter: &str| {
        let name = parameter.split('=').next().unwrap_or_default().to_ascii_lowercase();
        CREDENTIAL_WORDS.iter().any(|word| name.contains(word))
    };
    if address.contains('@') || query.split('&').any(is_credential) {
        return Err(invalid("the URL must not contain access keys")
            .advice("set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or name a profile with profile=NAME"));
    }
    Ok(())
}

fn checked_bucket(bucket: &str) -> Result<String> {
    if bucket.is_empty() {
        return Err(invalid("the URL names no bucket").advice("write s3://BUCKET/PREFIX"));
    }
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    let begins_well = bucket.starts_with(|first: char| first.is_ascii_alphanumeric());
    if bucket.len() > MAX_BUCKET_BYTES || !begins_well || !bucket.bytes().all(is_allowed) {
        return Err(invalid("the text after s3:// is not the name of a bucket").advice(
            "write s3://BUCKET/PREFIX, and name a compatible store with ?endpoint=https://HOST:PORT",
        ));
    }
    if bucket.ends_with("--x-s3") {
        let what = "directory buckets (S3 Express One Zone) are not supported";
        return Err(Error::new(ErrorKind::Unsupported, what).advice("use a general purpose bucket"));
    }
    Ok(bucket.to_owned())
}

fn checked_prefix(prefix: &str) -> Result<String> {
    if prefix.is_empty() {
        return Ok(String::new());
    }
    if prefix.len() > MAX_PREFIX_BYTES {
        return Err(invalid(format!("the path in the URL must have at most {MAX_PREFIX_BYTES} bytes")));
    }
    match Path::parse(prefix) {
        Ok(path) if !prefix.starts_with('/') => Ok(format!("{path}/")),
        _ => Err(invalid("the path in the URL must not contain //, a part . or .., or control characters")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejection(url: &str) -> String {
        S3Url::parse(url).err().unwrap_or_else(|| panic!("{url} was accepted")).to_string()
    }

    #[test]
    fn a_trailing_slash_does_not_change_the_prefix() {
        for (url, prefix) in [
            ("s3://b", ""),
            ("s3://b/", ""),
            ("s3://b/a", "a/"),
            ("s3://b/a/?endpoint=http://127.0.0.1:1", "a/"),
            ("s3://b/a/c%20d%40e", "a/c d@e/"),
        ] {
            let parsed = S3Url::parse(url).unwrap_or_else(|error| panic!("{url}: {error}"));
            assert_eq!((parsed.bucket.as_str(), parsed.prefix.as_str()), ("b", prefix));
        }
    }

    #[test]
    fn malformed_urls_are_explained() {
        for (url, explanation) in [
            ("s3:b", "must begin with s3://"),
            ("s3:///a", "names no bucket"),
            ("s3://127.0.0.1:9000/b", "?endpoint="),
            ("s3://../a", "not the name of a bucket"),
            ("s3://b--usw2-az1--x-s3", "directory buckets"),
            ("s3://b//a", "must not contain //"),
            ("s3://b/a/../c", "must not contain //"),
            ("s3://b/a%0A", "control characters"),
            ("s3://b?endpoint=", "endpoint in the URL is empty"),
            ("s3://b?addressing=dns", "path or virtual"),
            ("s3://b?bucket=c", "unknown parameter"),
            (&format!("s3://b/{}", "a".repeat(513)), "at most 512 bytes"),
        ] {
            assert!(rejection(url).contains(explanation), "{url}: {}", rejection(url));
        }
    }

    #[test]
    fn keys_are_rejected_without_being_printed() {
        for url in [
            "s3://AKIAHUNTER:hunter2@b/a",
            "s3://AKIAHUNTER:hun/ter+hunter2@b",
            "s3://AKIAHUNTER@b",
            "s3://b?aws_access_key_id=AKIAHUNTER&aws_secret_access_key=hunter2",
            "s3://b?secretKey=hunter2",
        ] {
            let message = rejection(url);
            assert!(message.contains("must not contain access keys"), "{message}");
            assert!(!message.to_lowercase().contains("hunter"), "{message}");
        }
        assert!(!rejection("s3://AKIAHUNTER:hunter?hunter2@b").to_lowercase().contains("hunter"));
    }
}
