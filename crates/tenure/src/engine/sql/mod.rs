//! The code that PostgreSQL and MySQL share: the connection pool, the request and reply codec, errors and URL options.

pub(super) mod codec;
pub(super) mod errors;
pub(super) mod identity;
pub(super) mod options;
pub(super) mod pool;
pub(super) mod prune;
pub(super) mod timeouts;
