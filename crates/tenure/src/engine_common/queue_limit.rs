//! The error for a key whose queue in the store is full.

use std::fmt::Display;

use crate::base::error::{Error, ErrorKind};

pub(crate) fn queue_full(limit: impl Display) -> Error {
    too_many_callers(limit, "wait for the key")
}

/// `doing` says what the callers do, such as "share the key".
pub(crate) fn too_many_callers(limit: impl Display, doing: &str) -> Error {
    Error::new(ErrorKind::Full, format!("{limit} callers already {doing}")).advice("try again later")
}
