//! The errors about routines of an earlier revision, which lack safety fixes.

use crate::base::error::{Error, ErrorKind, Result};

const ADVICE: &str = "as the user who created the schema, run: tenure init URL";

/// Fails if `outdated`, the result of a search for routines below the revision `required`, has the revision of one.
///
/// A user may be unable to see the routines that it calls, so a search that the server has rejected finds nothing.
pub(crate) fn reject_outdated(outdated: Result<Option<i64>>, required: u32) -> Result<()> {
    match outdated {
        Ok(Some(found)) => {
            let what = format!(
                "the routines in the database are outdated and lack safety fixes: they have revision {found}, but \
                 locks need revision {required}"
            );
            Err(Error::new(ErrorKind::Unsupported, what).advice(ADVICE))
        }
        Err(error) if error.is_unavailable() => Err(error),
        Ok(None) | Err(_) => Ok(()),
    }
}

/// Returns the error of an `init` that has left outdated routines in place, because of `cause`.
pub(crate) fn not_replaced(cause: &Error) -> Error {
    let mut what = "the routines in the database are outdated, and this user may not replace them".to_owned();
    // Any other cause only shows that the user cannot see the tables.
    if cause.kind() == ErrorKind::Denied {
        what = format!("{what}: {}", cause.what());
    }
    Error::new(ErrorKind::Denied, what).advice(ADVICE)
}
