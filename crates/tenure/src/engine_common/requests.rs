//! What the built-in engines share in handling requests.

use crate::base::error::{Error, ErrorKind, Result};
use crate::contract::{AcquireRequest, MAX_LEADER_VALUE_BYTES};

/// Whether an inspection reads the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Waiters {
    Listed,
    Omitted,
}

/// Rejects a value that is too large for a store with a message size limit.
pub(crate) fn check_value(request: &AcquireRequest) -> Result<()> {
    let length = request.value.len();
    if length > MAX_LEADER_VALUE_BYTES {
        let what =
            format!("the value must be at most {MAX_LEADER_VALUE_BYTES} bytes long, but has {length} bytes");
        return Err(Error::new(ErrorKind::Invalid, what));
    }
    Ok(())
}
