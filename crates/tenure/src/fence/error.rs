//! The error type of all fences.

use std::error::Error as StdError;
use std::fmt;

use crate::base::error::{Error, ErrorKind};
use crate::base::key::quoted;
use crate::fence::Stamp;

/// The reason why a fence did not admit a holder.
///
/// Nothing was written, unless a [`Store`](FenceError::Store) error reports that the operation may have taken effect.
/// The field `name` identifies the protected resource. It is empty if the error comes from
/// [`Mark::enter`](crate::fence::Mark::enter) or from a token column.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum FenceError {
    /// A newer holder has entered, so this lease is lost. Stop working, and do not retry with this lease.
    #[non_exhaustive]
    Stale {
        /// The name of the protected resource.
        name: String,
        /// The highest token that the resource has seen.
        seen: u64,
        /// The token that was rejected.
        given: u64,
    },
    /// The mark belongs to a lock with a different engine, realm or key, so the tokens are not comparable.
    #[non_exhaustive]
    Mismatch {
        /// The name of the protected resource.
        name: String,
        /// A description of the lock that the mark belongs to.
        bound: String,
        /// A description of the lock that was rejected.
        given: String,
    },
    /// Semaphore permits have several concurrent holders, so a single high-water mark cannot identify a stale one.
    #[non_exhaustive]
    Unsupported {
        /// The name of the protected resource.
        name: String,
    },
    /// The token is 0. The lease was issued while the lock's store was unavailable, and it excludes no other holder.
    #[non_exhaustive]
    Degraded {
        /// The name of the protected resource.
        name: String,
    },
    /// An update with a token column matched no row. Either a newer holder has written the row, or it does not exist.
    #[non_exhaustive]
    NotWritten {
        /// The token that the update used.
        given: u64,
    },
    /// The transaction failed with a deadlock, a serialization failure or a lock timeout. The lease is unaffected, so
    /// roll back and retry the whole transaction.
    Contended(Error),
    /// The mark could not be read or raised, or the call was invalid. The inner error has the details.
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

    /// Creates the error for a stamp whose lock differs from the mark's lock. Use it to implement a custom fence.
    #[must_use]
    pub fn mismatch(engine: &str, realm: Option<&str>, key: &str, given: &Stamp) -> FenceError {
        let bound = describe_lock(engine, realm, key);
        let given = describe_lock(given.engine(), given.realm(), given.key().as_str());
        FenceError::Mismatch { name: String::new(), bound, given }
    }

    /// Sets the name of the protected resource. Use it to implement a custom fence.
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

    /// Returns whether the holder must be treated as stale. If so, stop working and do not retry with this lease.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        matches!(self, FenceError::Stale { .. } | FenceError::NotWritten { .. })
    }

    /// Returns whether the whole transaction can be retried with the same lease.
    ///
    /// [`Check`](crate::fence::sql::Check) never reports contention, because it cannot read another driver's errors.
    #[doc(alias = "is_retryable")]
    #[must_use]
    pub fn is_contended(&self) -> bool {
        matches!(self, FenceError::Contended(_))
    }
}

fn describe_lock(engine: &str, realm: Option<&str>, key: &str) -> String {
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
                    "the token {given} is stale because a newer holder has used the token {seen}; nothing was \
                     written; stop working, and do not retry with this lease"
                ),
            ),
            FenceError::Mismatch { name, bound, given } => (
                name,
                format!(
                    "the high-water mark belongs to {bound}, but the lease is for {given}; nothing was written; \
                     protect each resource with a single lock, or reset the mark if the lock has moved"
                ),
            ),
            FenceError::Unsupported { name } => (
                name,
                "semaphore permits cannot be fenced because they have several concurrent holders; nothing was \
                 written; use an exclusive or a shared lock"
                    .to_owned(),
            ),
            FenceError::Degraded { name } => (
                name,
                "the lease is degraded (token 0), so no lock backs it; nothing was written; acquire the lock \
                 again when its store is available"
                    .to_owned(),
            ),
            FenceError::NotWritten { given } => (
                "",
                format!(
                    "no row was changed with the token {given}: either a newer holder has written the row, or \
                     the row does not exist; stop working, and do not retry with this lease"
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
    /// Converts the error for functions that return [`tenure::Result`](crate::Result). A stale token becomes `Lost`.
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
    use crate::base::key::Key;
    use crate::contract::Mode;

    #[test]
    fn golden_messages() {
        assert_eq!(
            FenceError::stale(9, 8).at("account/7").to_string(),
            "fence \"account/7\": the token 8 is stale because a newer holder has used the token 9; nothing \
             was written; stop working, and do not retry with this lease"
        );
        let token = "1".parse().unwrap();
        let stamp = Stamp::new("redis", Key::new("k").unwrap(), Mode::Shared, token).unwrap();
        let stamp = stamp.in_realm("eu").unwrap();
        assert_eq!(
            FenceError::mismatch("redis", None, "k", &stamp).at("n").to_string(),
            "fence \"n\": the high-water mark belongs to the key \"k\" on redis, but the lease is for the key \
             \"k\" on redis in the realm \"eu\"; nothing was written; protect each resource with a single lock, \
             or reset the mark if the lock has moved"
        );
        let lost: Error = FenceError::stale(9, 8).into();
        assert!(lost.is_lost());
        let error = Error::new(ErrorKind::Unavailable, "the connection was cut").operation("fence enter");
        assert_eq!(FenceError::from(error.clone()).to_string(), error.to_string());
    }
}
