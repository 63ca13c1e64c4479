//! The code that PostgreSQL and MySQL share: the connection pool, the request and reply codec, errors and URL options.

pub(crate) mod codec;
pub(crate) mod constants;
pub(crate) mod errors;
pub(crate) mod identity;
pub(crate) mod options;
pub(crate) mod pool;
pub(crate) mod prune;
pub(crate) mod rate_limits;
pub(crate) mod revision;
pub(crate) mod timeouts;
pub(crate) mod unique_keys;
