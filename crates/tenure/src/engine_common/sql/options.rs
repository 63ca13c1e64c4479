//! The URL options and the guarantees that PostgreSQL and MySQL share.

use std::time::Duration;

use super::codec::MAX_QUEUE_LENGTH;
use crate::base::error::Result;
use crate::base::guarantees::{Ends, Guarantees, Wakes};
pub(crate) use crate::base::time::MAX_TTL;
pub(crate) use crate::base::time::MIN_TTL;
use crate::base::url::parse::{Url, invalid};

/// The default timeout of a request.
#[doc(alias = "DEFAULT_TIMEOUT")]
pub const DEFAULT_REQUEST_LIMIT: Duration = Duration::from_secs(2);
/// The maximum value of the URL parameter `connections`.
const MAX_CONNECTIONS: usize = 64;

/// Returns the guarantees of row-based locks, before `max_ttl` is applied.
pub(crate) fn guarantees(engine: &'static str, wakes: Wakes, exclusion: &'static str) -> Guarantees {
    Guarantees {
        engine,
        shared: true,
        permits: true,
        converts: true,
        fifo: true,
        wakes,
        run_records: true,
        rate_limits: true,
        ends: Ends::Ttl,
        token: "the database's clock does not step back across a loss of data (a restored backup, or a replica \
                that is promoted without the latest commits)",
        exclusion,
        shortest_term: MIN_TTL,
        longest_term: MAX_TTL,
        longest_queue: usize::from(MAX_QUEUE_LENGTH),
    }
}

/// Parses the URL parameter `connections`, if it is present.
pub(crate) fn connections(url: &Url) -> Result<Option<usize>> {
    let read = |value: &str| {
        let count = value.parse().ok().filter(|count| (1..=MAX_CONNECTIONS).contains(count));
        count.ok_or_else(|| {
            invalid(format!("connections in the URL must be a number from 1 to {MAX_CONNECTIONS}"))
        })
    };
    url.parameter("connections").map(read).transpose()
}

/// Returns the user and the password. The parameters `user` and `password`, which JDBC URLs use, take precedence.
pub(crate) fn login(url: &Url) -> (Option<&str>, Option<&str>) {
    let user = url.parameter("user").or(Some(&url.user)).filter(|user| !user.is_empty());
    (user, url.parameter("password").or(url.password.as_deref()))
}
