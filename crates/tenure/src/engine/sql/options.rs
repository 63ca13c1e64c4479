//! The URL options and the promises that all SQL databases share.

use std::time::Duration;

use super::codec::LONGEST_QUEUE;
use crate::engine::url::{Url, invalid};
use crate::error::Result;
use crate::promises::{Ends, Promises, Wakes};

/// The default time limit of a request.
pub const DEFAULT_REQUEST_LIMIT: Duration = Duration::from_secs(2);
pub(in crate::engine) const SHORTEST_TERM: Duration = Duration::from_millis(100);
pub(in crate::engine) const LONGEST_TERM: Duration = Duration::from_secs(30 * 24 * 3600);
/// The most connections that a URL can set.
const MOST_CONNECTIONS: usize = 64;

/// What lease rows promise, unless `max_ttl` makes the longest term shorter.
pub(in crate::engine) fn promises(engine: &'static str, wakes: Wakes, exclusion: &'static str) -> Promises {
    Promises {
        engine,
        shared: true,
        permits: true,
        converts: true,
        fifo: true,
        wakes,
        notes: true,
        ends: Ends::Term,
        token: "one counter per key in a row that outlives the lock, never below the database's clock in \
                microseconds. Tokens grow as long as that clock does not step back across a loss of data (a backup \
                that is restored, a replica that is promoted without the last commits)",
        exclusion,
        shortest_term: SHORTEST_TERM,
        longest_term: LONGEST_TERM,
        longest_queue: usize::from(LONGEST_QUEUE),
    }
}

/// How many connections a client may have, if the URL sets that.
pub(in crate::engine) fn connections(url: &Url) -> Result<Option<usize>> {
    let read = |value: &str| {
        let count = value.parse().ok().filter(|count| (1..=MOST_CONNECTIONS).contains(count));
        count.ok_or_else(|| {
            invalid(format!("connections in the URL is no number from 1 to {MOST_CONNECTIONS}"))
        })
    };
    url.parameter("connections").map(read).transpose()
}

/// User and password, which JDBC writes as parameters.
pub(in crate::engine) fn login(url: &Url) -> (Option<&str>, Option<&str>) {
    let user = url.parameter("user").or(Some(&url.user)).filter(|user| !user.is_empty());
    (user, url.parameter("password").or(url.password.as_deref()))
}
