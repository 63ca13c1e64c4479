//! How a client logs in.

use std::fmt;
use std::sync::Arc;

/// A user and a password. Never shown.
#[derive(Clone)]
pub struct Credentials {
    /// The user; `None` for the server's default one, or the one of the URL.
    pub user: Option<String>,
    /// The password.
    pub password: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials(hidden)")
    }
}

/// Called at each connect, so that the credentials may change.
pub(in crate::engine) type Ask = Arc<dyn Fn() -> Option<Credentials> + Send + Sync>;
