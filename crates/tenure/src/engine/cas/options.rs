//! The options that all compare-and-swap engines share, and the parser for their URLs.

use std::time::Duration;

use percent_encoding::percent_decode_str;

use crate::base::error::Result;
use crate::base::time::{DEFAULT_TIMEOUT, parse_duration_parameter};
use crate::base::url::parse::{checked_prefix, clamp_timeout, invalid};
use crate::base::url::redact;

const SHARED_PARAMETERS: [&str; 5] = ["prefix", "ttl", "max_ttl", "timeout", "skew"];
/// The default of `skew`. Fencing tokens allow for this much, whatever `skew` is, because all clients must agree on it.
pub(super) const DEFAULT_SKEW: Duration = Duration::from_secs(10);
const MAX_SKEW: Duration = Duration::from_secs(3600);

/// The options of a [`CasEngine`](super::CasEngine).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Options {
    /// The text that precedes every key. The default is empty.
    pub prefix: String,
    /// The timeout of each request to the store. The default is 2 s.
    pub timeout: Duration,
    /// By how much the store's clocks may differ or step. The default is 10 s.
    ///
    /// With `None`, the store's clock never decides that a lock has expired. Each client must then watch a dead
    /// holder's lock for a whole TTL.
    pub skew: Option<Duration>,
    /// The maximum TTL, if it is to be shorter than 30 days.
    pub max_ttl: Option<Duration>,
}

impl Default for Options {
    fn default() -> Options {
        Options { prefix: String::new(), timeout: DEFAULT_TIMEOUT, skew: Some(DEFAULT_SKEW), max_ttl: None }
    }
}

/// A parsed URL of the form `scheme:[//][address][?name=value&…]`.
///
/// A malformed URL may contain a secret, so errors never repeat a value and the type does not implement `Debug`.
#[derive(Clone)]
pub struct StoreUrl {
    address: String,
    parameters: Vec<(String, String)>,
}

impl StoreUrl {
    /// Parses a URL. `own_parameters` lists the store's parameters in addition to those of [`Options`] and `ttl`.
    ///
    /// # Errors
    /// `Invalid` if the URL has an unknown parameter, or is not UTF-8 after percent-decoding.
    pub fn parse(url: &str, own_parameters: &[&str]) -> Result<StoreUrl> {
        let (_scheme, rest) =
            url.trim().split_once(':').ok_or_else(|| invalid("the text contains no URL scheme"))?;
        let rest = rest.split('#').next().unwrap_or_default();
        let (address, query) = rest.split_once('?').unwrap_or((rest, ""));
        let known = [own_parameters, &SHARED_PARAMETERS].concat();
        let mut parameters = Vec::new();
        for (index, part) in query.split('&').filter(|part| !part.is_empty()).enumerate() {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            if !known.contains(&name) {
                return Err(invalid(redact::unknown_parameter(url, index))
                    .advice(format!("the supported parameters are {}", known.join(", "))));
            }
            parameters.push((name.to_owned(), decode(value)?));
        }
        Ok(StoreUrl { address: decode(address.strip_prefix("//").unwrap_or(address))?, parameters })
    }

    /// Returns the percent-decoded text between the scheme and the parameters, without the leading `//`.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the percent-decoded value of a parameter. If it occurs several times, the last value counts.
    #[must_use]
    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.parameters.iter().rfind(|(given, _)| given == name).map(|(_, value)| value.as_str())
    }

    /// Returns the options that the URL sets.
    ///
    /// # Errors
    /// `Invalid` if a value is malformed or out of bounds.
    pub fn options(&self) -> Result<Options> {
        let duration =
            |name| self.parameter(name).map(|text| parse_duration_parameter(name, text)).transpose();
        let timeout = duration("timeout")?.unwrap_or(DEFAULT_TIMEOUT);
        if clamp_timeout(timeout) != timeout {
            return Err(
                invalid("timeout in the URL is out of bounds").advice("it must be between 10ms and 1h")
            );
        }
        let prefix = checked_prefix(self.parameter("prefix").unwrap_or_default())?;
        Ok(Options { prefix, timeout, skew: self.skew()?, max_ttl: duration("max_ttl")? })
    }

    fn skew(&self) -> Result<Option<Duration>> {
        let skew = match self.parameter("skew") {
            None => return Ok(Some(DEFAULT_SKEW)),
            Some("off") => return Ok(None),
            Some(text) => parse_duration_parameter("skew", text).ok().filter(|skew| *skew <= MAX_SKEW),
        };
        skew.map(Some).ok_or_else(|| {
            invalid("skew in the URL must be off, or a duration of at most 1h")
                .advice("write skew=10s or skew=off")
        })
    }
}

fn decode(text: &str) -> Result<String> {
    let decoded = percent_decode_str(text).decode_utf8();
    decoded.map(Into::into).map_err(|_| invalid("a percent-encoded part of the URL is not UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(query: &str) -> Result<Options> {
        StoreUrl::parse(&format!("store:?{query}"), &[])?.options()
    }

    #[test]
    fn the_address_may_follow_two_slashes() {
        for (url, address) in [("s:", ""), ("s://", ""), ("s:a", "a"), ("s://a/b%20c?ttl=5s#d", "a/b c")] {
            assert_eq!(StoreUrl::parse(url, &[]).unwrap().address(), address);
        }
    }

    #[test]
    fn options_are_read_and_checked() {
        assert_eq!(options("").unwrap(), Options::default());
        let read = options("prefix=a%2F&timeout=5s&skew=1s&skew=off&max_ttl=1m").unwrap();
        assert_eq!((read.prefix.as_str(), read.timeout.as_secs(), read.skew), ("a/", 5, None));
        assert_eq!(read.max_ttl, Some(Duration::from_secs(60)));
        for query in ["skew=no", "skew=2h", "timeout=1ms", "prefix=%0A", "prefix=%ff", "skw=1s"] {
            assert_eq!(options(query).unwrap_err().kind(), crate::ErrorKind::Invalid, "{query}");
        }
    }
}
