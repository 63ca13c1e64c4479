//! What PostgreSQL and MySQL share: the connection pool, the encoding of requests and replies, the options of a URL.

pub(super) mod codec;
pub(super) mod options;
pub(super) mod pool;
