//! The other half of fencing: resources that refuse a stale holder.
//!
//! A lock service cannot stop a holder that pauses, resumes after its term, and writes. The resource can: each grant has a larger
//! [`Token`](crate::Token), and a resource that keeps the largest one it has seen, the [`Mark`], refuses a smaller one. A *guard*
//! keeps the mark beside the data and compares in the same step that writes:
//!
//! | what the lock protects | guard | feature |
//! | --- | --- | --- |
//! | rows of PostgreSQL, MySQL, MariaDB, SQLite | [`fence::sql`](sql), inside your transaction | `sqlx-postgres` `sqlx-mysql` `sqlx-sqlite` |
//! | what is stored in Redis | `fence::redis` | `fence-redis` |
//! | a service behind HTTP | `fence::http`: the header `Fencing-Token` | `http`, `axum` |
//!
//! What a guard compares is a [`Stamp`]: made of a [`Lease`](crate::Lease), or read from a header.
//!
//! # One mark, one lock
//!
//! Tokens of different locks cannot be compared. So a mark belongs to the lock that entered first: its
//! engine, its key, and its *realm*. A lease of another lock is refused as
//! [`Mismatch`](FenceError::Mismatch).
//!
//! The engine is a name such as `redis`, and two Redis servers have the same. If there can be two, or may
//! be one day, name the deployment: [`Stamp::in_realm`], or once at the guard. Then a process with the URL of
//! the wrong server is refused, where otherwise the numbers of two servers would be mixed.

#[cfg(feature = "http")]
pub mod http;
#[cfg(feature = "fence-redis")]
pub mod redis;
pub mod sql;

mod error;
mod guard;
mod mark;
mod stamp;

pub use error::FenceError;
pub use guard::{Guard, MemoryGuard};
pub use mark::Mark;
pub use stamp::{MAX_REALM_BYTES, Stamp};
