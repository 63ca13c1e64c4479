//! The URL parameters of SQLite and its drivers.

use super::Rule::{Ignore, Only, Reject};
use super::{FALSE, Table, unsupported};
use crate::base::error::Result;

const NEEDS_A_FILE: &str = "locks require a file that every client can lock and write";
const NO_ENCRYPTION: &str =
    "Tenure cannot encrypt the file or require a login, so protect it with file permissions";

pub(super) const TABLE: Table = &[
    (Only(&["rw", "rwc"], NEEDS_A_FILE), "mode"),
    (Only(FALSE, NEEDS_A_FILE), "immutable nolock readonly _query_only"),
    (Reject(NEEDS_A_FILE), "vfs"),
    (
        Reject(NO_ENCRYPTION),
        "key _pragma_key cipher password _auth _auth_user _auth_pass _auth_crypt _auth_salt",
    ),
    // Tenure chooses these settings itself. Go's drivers write them with a leading underscore.
    (
        Ignore,
        "cache psow busy_timeout journal_mode journal synchronous sync foreign_keys fk defer_foreign_keys cache_size
         auto_vacuum locking_mode mutex txlock transaction_mode recursive_triggers secure_delete case_sensitive_like
         loc time_format pragma temp_store mmap_size date_class date_string_format",
    ),
    // The pools of Prisma, Active Record and SQLAlchemy
    (Ignore, "timeout connection_limit socket_timeout pool_timeout pool check_same_thread uri"),
];

/// Rejects a value of the parameter `pragma` that sets up encryption. It may hold several statements.
pub(crate) fn check_pragma(statements: &str) -> Result<()> {
    const ENCRYPTING: [&str; 7] = ["key", "hexkey", "textkey", "rekey", "hexrekey", "textrekey", "cipher"];
    let statements = statements.to_ascii_lowercase();
    let mut words = statements.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    if words.any(|word| ENCRYPTING.contains(&word)) {
        return Err(unsupported("a pragma that sets a key or a cipher", NO_ENCRYPTION));
    }
    Ok(())
}
