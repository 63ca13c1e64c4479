//! Fences, which let a resource reject writes from a stale lock holder.
//!
//! A lock service cannot stop a holder that pauses, resumes after its lease has expired, and then writes. Only the
//! resource can. Every acquisition returns a monotonically increasing fencing [`Token`](crate::Token). The resource
//! stores the highest token that it has seen, its high-water [`Mark`], and rejects lower ones. A *fence* keeps this
//! mark next to the data, and checks the token atomically with the write.
//!
//! | Protected resource | Fence | Features |
//! | --- | --- | --- |
//! | Rows in PostgreSQL, MySQL, MariaDB or SQLite | [`fence::sql`](sql), inside your transaction | None for any driver. For sqlx 0.9: `sqlx-postgres`, `sqlx-mysql`, `sqlx-sqlite` |
//! | Data in Redis | `fence::redis` | `fence-redis` |
//! | An HTTP service | `fence::http`, with the header `Fencing-Token` (checked before the write, not atomically) | `http`, `axum` |
//!
//! A fence checks a [`Stamp`], which is a fencing token together with the identity of its lock. A stamp is created from
//! a [`Lease`](crate::Lease) or parsed from a header.
//!
//! # One mark, one lock
//!
//! Tokens of different locks are not comparable. A mark therefore belongs to the first lock that entered it, which is
//! identified by its engine, its key and its *realm*. A lease of any other lock is rejected with
//! [`Mismatch`](FenceError::Mismatch).
//!
//! The engine is only a name such as `redis`, so it does not distinguish two Redis servers. If you have more than one
//! deployment, or may have in the future, name each as a realm with [`Stamp::in_realm`] or with the fence's own
//! `in_realm`. The fence then rejects a process whose stamps name the wrong deployment, instead of mixing the tokens of
//! two servers.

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
