//! Why a guard refuses a holder.

use std::error::Error as StdError;
use std::fmt;

use crate::error::{Error, ErrorKind};
use crate::fence::Stamp;
use crate::key::quoted;

/// Why a guard refused a holder. Nothing was written, unless [`Store`](FenceError::Store) says that the outcome is unknown.
///
/// `name` is the resource that was to be entered; empty if the rule was applied without a guard.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum FenceError {
    /// A later holder has entered, so this lease is lost: stop, and do not try again with it.
    #[non_exhaustive]
    Stale {
        /// The resource.
        name: String,
        /// The largest token that was seen here.
        seen: u64,
        /// The token that was given.
        given: u64,
    },
    /// The mark belongs to another lock: another engine, realm or key. Their tokens cannot be compared.
    #[non_exhaustive]
    Mismatch {
        /// The resource.
        name: String,
        /// The lock that the mark belongs to, in words.
        bound: String,
        /// The lock that was given, in words.
        given: String,
    },
    /// Permits have several holders at once, so one number cannot identify a stale holder.
    #[non_exhaustive]
    Unsupported {
        /// The resource.
        name: String,
    },
    /// The token is 0: the lease was issued while the lock's store was down, and excludes no other holder.
    #[non_exhaustive]
    Degraded {
        /// The resource.
        name: String,
    },
    /// No row of the caller's own was changed: a later holder was here, or there is no such row.
    #[non_exhaustive]
    NotWritten {
        /// The token that was given.
        given: u64,
    },
    /// The transaction conflicted with another: a deadlock, a serialisation failure, a lock timeout. The lease is unaffected:
    /// roll back, and run the whole transaction again.
    Contended(Error),
    /// The mark could not be read or raised; or the call itself is wrong. The error says which.
    Store(Error),
}

impl FenceError {
    pub(crate) fn stale(seen: u64, given: u64) -> FenceError {
        FenceError::Stale { name: String::new(), seen, given }
    }

    pub(crate) fn unsupported() -> FenceError {
        FenceError::Unsupported { name: String::new() }
    }

    pub(crate) fn degraded() -> FenceError {
        FenceError::Degraded { name: String::new() }
    }

    /// The error for a mark that belongs to another lock than the stamp. For authors of guards.
    #[must_use]
    pub fn mismatch(engine: &str, realm: Option<&str>, key: &str, given: &Stamp) -> FenceError {
        let bound = lock_in_words(engine, realm, key);
        let given = lock_in_words(given.engine(), given.realm(), given.key().as_str());
        FenceError::Mismatch { name: String::new(), bound, given }
    }

    /// Sets the name of the resource. For authors of guards.
    #[must_use]
    pub fn at(mut self, entered: &str) -> FenceError {
        match &mut self {
            FenceError::Stale { name, .. }
            | FenceError::Mismatch { name, .. }
            | FenceError::Unsupported { name }
            | FenceError::Degraded { name } => entered.clone_into(name),
            FenceError::NotWritten { .. } | FenceError::Contended(_) | FenceError::Store(_) => {}
        }
        self
    }

    /// Whether a later holder was here: stop, and do not try again with this lease.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        matches!(self, FenceError::Stale { .. } | FenceError::NotWritten { .. })
    }

    /// Whether the whole transaction may be run again with the same lease.
    #[must_use]
    pub fn is_contended(&self) -> bool {
        matches!(self, FenceError::Contended(_))
    }
}

fn lock_in_words(engine: &str, realm: Option<&str>, key: &str) -> String {
    let realm = realm.filter(|realm| !realm.is_empty());
    let realm = realm.map_or(String::new(), |realm| format!(" in the realm \"{}\"", realm.escape_debug()));
    format!("the key {} on {engine}{realm}", quoted(key))
}

impl fmt::Display for FenceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, what): (&str, _) = match self {
            FenceError::Stale { name, seen, given } => (
                name,
                format!(
                    "the token {given} is stale, {seen} was seen here; nothing was written; a later holder \
                     was here: stop, and do not try again with this lease"
                ),
            ),
            FenceError::Mismatch { name, bound, given } => (
                name,
                format!(
                    "the mark belongs to {bound}, the lease is of {given}; nothing was written; protect one \
                     thing by one lock, or reset the mark if the lock has moved"
                ),
            ),
            FenceError::Unsupported { name } => (
                name,
                "permits cannot be fenced by one number: several hold them at once; nothing was written; \
                 take an exclusive or a shared lock"
                    .to_owned(),
            ),
            FenceError::Degraded { name } => (
                name,
                "the lease has the token 0, so no lock is behind it; nothing was written; take the lock \
                 again when its store is back"
                    .to_owned(),
            ),
            FenceError::NotWritten { given } => (
                "",
                format!(
                    "no row was changed with the token {given}: a later holder was here, or there is no such \
                     row; stop, and do not try again with this lease"
                ),
            ),
            FenceError::Contended(error) | FenceError::Store(error) => return fmt::Display::fmt(error, f),
        };
        if name.is_empty() { write!(f, "fence: {what}") } else { write!(f, "fence {}: {what}", quoted(name)) }
    }
}

impl StdError for FenceError {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        match self {
            FenceError::Contended(error) | FenceError::Store(error) => error.source(),
            _ => None,
        }
    }
}

impl From<FenceError> for Error {
    /// For functions that return [`tenure::Result`](crate::Result): stale is `Lost`.
    fn from(error: FenceError) -> Error {
        let kind = match &error {
            FenceError::Contended(inner) | FenceError::Store(inner) => return inner.clone(),
            FenceError::Stale { .. } | FenceError::NotWritten { .. } => ErrorKind::Lost,
            FenceError::Unsupported { .. } => ErrorKind::Unsupported,
            FenceError::Mismatch { .. } | FenceError::Degraded { .. } => ErrorKind::Invalid,
        };
        Error::new(kind, error.to_string())
    }
}

impl From<Error> for FenceError {
    fn from(error: Error) -> FenceError {
        FenceError::Store(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Mode;
    use crate::key::Key;

    #[test]
    fn golden_messages() {
        assert_eq!(
            FenceError::stale(9, 8).at("account/7").to_string(),
            "fence \"account/7\": the token 8 is stale, 9 was seen here; nothing was written; a later \
             holder was here: stop, and do not try again with this lease"
        );
        let token = "1".parse().unwrap();
        let stamp = Stamp::new("redis", Key::new("k").unwrap(), Mode::Shared, token).unwrap();
        let stamp = stamp.in_realm("eu").unwrap();
        assert_eq!(
            FenceError::mismatch("redis", None, "k", &stamp).at("n").to_string(),
            "fence \"n\": the mark belongs to the key \"k\" on redis, the lease is of the key \"k\" on redis in \
             the realm \"eu\"; nothing was written; protect one thing by one lock, or reset the mark if the \
             lock has moved"
        );
        let lost: Error = FenceError::stale(9, 8).into();
        assert!(lost.is_lost());
        let error = Error::new(ErrorKind::Unavailable, "the connection was cut").operation("fence enter");
        assert_eq!(FenceError::from(error.clone()).to_string(), error.to_string());
    }
}
