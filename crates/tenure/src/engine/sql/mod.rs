//! What PostgreSQL and MySQL share: the pool of connections, the encoding of requests and answers, the options of a URL.

pub(super) mod codec;
pub(super) mod options;
pub(super) mod pool;
