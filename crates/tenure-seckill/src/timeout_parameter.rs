//! The parameter `timeout=` in the URL of the database or the cache. It has the same syntax as in the URL of a lock
//! store.

use std::time::Duration;

use tenure::internals::Url;

/// Splits the timeout off a URL, because the drivers do not know it. An invalid value stays in the URL and is ignored.
pub(crate) fn split_off(url: &str) -> (String, Option<Duration>) {
    let (base, query) = url.split_once('?').unwrap_or((url, ""));
    let (limits, others): (Vec<_>, Vec<_>) = query.split('&').partition(|pair| pair.starts_with("timeout="));
    let limit = limits.last().and_then(|limit| {
        let read = Url::read(&format!("redis://any?{limit}")).and_then(|url| url.limit());
        read.inspect_err(|error| tracing::warn!(%error, "the default timeouts apply")).ok()
    });
    let rest = match (limit, others.is_empty()) {
        (None, _) => url.to_owned(),
        (Some(_), true) => base.to_owned(),
        (Some(_), false) => format!("{base}?{}", others.join("&")),
    };
    (rest, limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_is_removed_and_the_other_parameters_stay() {
        for (url, rest, seconds) in [
            ("sqlite:a?timeout=9s", "sqlite:a", Some(9)),
            ("postgres://h/d?a=1&timeout=1m&b=2", "postgres://h/d?a=1&b=2", Some(60)),
            ("postgres://h/d?connect_timeout=5", "postgres://h/d?connect_timeout=5", None),
            ("redis://h?timeout=5", "redis://h?timeout=5", None),
        ] {
            assert_eq!(split_off(url), (rest.to_owned(), seconds.map(Duration::from_secs)));
        }
    }
}
