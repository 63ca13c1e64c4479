//! The address to which the requests for a bucket go.

use std::fmt;

use super::config::Setting;
use super::url::Addressing;
use crate::base::error::Result;
use crate::base::url::parse::invalid;

/// The URL of a service, without a login, a query or a trailing slash.
#[derive(Clone, Debug)]
pub(super) struct Endpoint {
    url: String,
    /// Whether the user has chosen it. It may then be another store than Amazon's.
    pub(super) is_custom: bool,
}

/// The variants of Amazon's endpoint for a region.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Variant {
    pub(super) is_fips: bool,
    pub(super) is_dual_stack: bool,
}

impl Endpoint {
    pub(super) fn custom(setting: &Setting) -> Result<Endpoint> {
        let Setting { value, origin } = setting;
        if value.contains('@') {
            return Err(invalid(format!("{origin} must not contain a login"))
                .advice("set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY instead"));
        }
        let is_usable = |url: &reqwest::Url| {
            ["http", "https"].contains(&url.scheme())
                && url.query().is_none()
                && url.fragment().is_none()
                && url.as_str().parse::<http::Uri>().is_ok()
        };
        let url = reqwest::Url::parse(value).ok().filter(is_usable).ok_or_else(|| {
            invalid(format!("{origin} is not the URL of a server"))
                .advice("write https://HOST:PORT, or http://HOST:PORT for a store without TLS")
        })?;
        Ok(Endpoint { url: url.as_str().trim_end_matches('/').to_owned(), is_custom: true })
    }

    pub(super) fn of_region(region: &str, variant: Variant) -> Endpoint {
        let service = if variant.is_fips { "s3-fips" } else { "s3" };
        let stack = if variant.is_dual_stack { ".dualstack" } else { "" };
        let domain = match region.split('-').next() {
            Some("cn") => "amazonaws.com.cn",
            Some("eusc") => "amazonaws.eu",
            _ => "amazonaws.com",
        };
        Endpoint { url: format!("https://{service}{stack}.{region}.{domain}"), is_custom: false }
    }

    pub(super) fn is_encrypted(&self) -> bool {
        self.url.starts_with("https:")
    }

    /// Returns the URL that precedes the names of a bucket's objects.
    pub(super) fn bucket_url(&self, bucket: &str, addressing: Option<Addressing>) -> Result<String> {
        // Amazon's certificates cover only one more label in the host name.
        let is_label = bucket.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
        let default = if is_label && !self.is_custom { Addressing::Virtual } else { Addressing::Path };
        if addressing.unwrap_or(default) == Addressing::Path {
            return Ok(format!("{}/{bucket}", self.url));
        }
        let url = self.url.replacen("://", &format!("://{bucket}."), 1);
        // The parser rejects a name before an IP address, and the signature needs the host as it is sent.
        match reqwest::Url::parse(&url) {
            Ok(parsed) if parsed.as_str().trim_end_matches('/') == url => Ok(url),
            _ => Err(invalid("the bucket and the endpoint do not form a host name")
                .advice("remove addressing=virtual from the URL")),
        }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn custom(value: &str) -> Result<Endpoint> {
        Endpoint::custom(&Setting { value: value.to_owned(), origin: "the variable".to_owned() })
    }

    #[test]
    fn amazon_has_the_bucket_in_the_host_name_if_it_fits() {
        let url =
            |region, variant, bucket| Endpoint::of_region(region, variant).bucket_url(bucket, None).unwrap();
        let plain = Variant::default();
        let both = Variant { is_fips: true, is_dual_stack: true };
        assert_eq!(url("eu-west-1", plain, "b"), "https://b.s3.eu-west-1.amazonaws.com");
        assert_eq!(url("eu-west-1", plain, "b.c"), "https://s3.eu-west-1.amazonaws.com/b.c");
        assert_eq!(url("cn-north-1", plain, "b"), "https://b.s3.cn-north-1.amazonaws.com.cn");
        assert_eq!(url("us-east-1", both, "b"), "https://b.s3-fips.dualstack.us-east-1.amazonaws.com");
    }

    #[test]
    fn another_store_has_the_bucket_in_the_path_by_default() {
        let url = |endpoint, addressing| custom(endpoint).unwrap().bucket_url("b", addressing);
        assert_eq!(url("http://127.0.0.1:9000/", None).unwrap(), "http://127.0.0.1:9000/b");
        assert_eq!(url("HTTPS://Store:443/s3", None).unwrap(), "https://store/s3/b");
        assert_eq!(url("https://store:9", Some(Addressing::Virtual)).unwrap(), "https://b.store:9");
        for address in ["http://127.0.0.1:9", "http://[::1]:9"] {
            assert!(url(address, Some(Addressing::Virtual)).is_err(), "{address}");
        }
    }

    #[test]
    fn a_malformed_endpoint_is_not_printed() {
        for value in ["hunter2", "hunter2:9000", "ftp://hunter2", "http://u:hunter2@h", "http://h?hunter2"] {
            let message = custom(value).unwrap_err().to_string();
            assert!(message.starts_with("the variable") && !message.contains("hunter2"), "{message}");
        }
    }
}
