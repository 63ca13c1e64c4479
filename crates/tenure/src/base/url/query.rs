//! Sets and reads single parameters of a URL without parsing the rest, which is left to its engine.

use std::fmt::Write as _;
use std::time::Duration;

use crate::base::error::Result;
use crate::base::time::parse_duration_parameter;

/// Sets parameters in the query of a URL.
pub(crate) fn with_parameters(url: &str, parameters: &[(String, String)]) -> String {
    if parameters.is_empty() {
        return url.to_owned();
    }
    // In a ZooKeeper URL, `#` does not start a fragment.
    let end = url.find('#').filter(|_| !url.starts_with("zk")).unwrap_or(url.len());
    let (url, fragment) = url.split_at(end);
    let (address, query) = url.split_once('?').unwrap_or((url, ""));
    let mut parts: Vec<String> =
        query.split('&').filter(|part| !part.is_empty()).map(str::to_owned).collect();
    for (name, value) in parameters {
        let start = format!("{}=", percent_encode(name));
        parts.retain(|part| !part.starts_with(&start));
        parts.push(start + &percent_encode(value));
    }
    format!("{address}?{}{fragment}", parts.join("&"))
}

/// Encodes text for a query. Builds without an engine for a server have no library for this.
fn percent_encode(text: &str) -> String {
    let mut encoded = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._/:".contains(&byte) {
            encoded.push(char::from(byte));
        } else {
            let _ = write!(encoded, "%{byte:02X}");
        }
    }
    encoded
}

/// Returns a parameter that is a duration, if the URL has it.
pub(crate) fn duration_in(url: &str, name: &'static str) -> Result<Option<Duration>> {
    let query = url.split('#').next().and_then(|url| url.split_once('?')).map_or("", |(_, query)| query);
    let value = query.split('&').filter_map(|part| part.strip_prefix(name)?.strip_prefix('=')).next_back();
    value.map(|text| parse_duration_parameter(name, text)).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parameter_replaces_that_of_the_url_and_stays_text() {
        let parameters = [("prefix".to_owned(), "a&ttl=1s #%+@".to_owned())];
        let encoded = "prefix=a%26ttl%3D1s%20%23%25%2B%40";
        for (url, expected) in [
            ("redis://h", format!("redis://h?{encoded}")),
            ("redis://h/1?prefix=old&ttl=5s#note", format!("redis://h/1?ttl=5s&{encoded}#note")),
            ("zk://h/a#b", format!("zk://h/a#b?{encoded}")),
        ] {
            assert_eq!(with_parameters(url, &parameters), expected);
        }
    }
}
