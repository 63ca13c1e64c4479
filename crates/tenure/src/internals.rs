//! What the library shares with the project's other crates. It may change in any version, so those crates require the
//! library's exact version.

pub use crate::base::background::log_off_renewal_thread;
pub use crate::base::key::{escape_controls, quoted};
#[cfg(feature = "_servers")]
pub use crate::base::lookup::{after_lookups, resolve};
pub use crate::base::text_file::text as decode_text;
pub use crate::base::url::environment::url_in_file;
#[cfg(feature = "_servers")]
pub use crate::base::url::parse::Url;
pub use crate::base::url::password::check_login;
pub use crate::base::url::redact;
pub use crate::base::url::schemes::spelled;
pub use crate::base::{duration, unpoisoned};
#[cfg(feature = "etcd")]
pub use crate::engine::etcd::version_check::revokes_renewed_leases;
#[cfg(feature = "postgres")]
pub use crate::engine::postgres::admin::AdminConnection;
#[cfg(all(feature = "sqlite", unix))]
pub use crate::engine::sqlite::local::expand_local;
#[cfg(any(feature = "_tls", feature = "cas"))]
pub use crate::engine_common::certificate_files;
#[cfg(feature = "_servers")]
pub use crate::engine_common::dial::dial;
#[cfg(any(feature = "postgres", feature = "redis-plain"))]
pub use crate::engine_common::simulated_network;
#[cfg(any(feature = "mysql", feature = "postgres"))]
pub use crate::engine_common::sql::unique_keys::{KeyScope, MissingKeys};
#[cfg(feature = "_tls")]
pub use crate::engine_common::tls::tls_settings;
#[cfg(all(feature = "postgres", feature = "sqlx-postgres"))]
pub use crate::fence::sql::guard::PostgresMarks;
pub use crate::primitives::once::backoff as job_backoff;
#[cfg(feature = "daily")]
pub use crate::primitives::once::cron_schedule::CronSchedule;
pub use crate::registry::open_engine;

/// The administration of MySQL's schema.
#[cfg(feature = "mysql")]
pub mod mysql {
    pub use crate::engine::mysql::connection::open_session;
    pub use crate::engine::mysql::revision::Installation;
    pub use crate::engine::mysql::unique_keys::missing_keys;
    pub use crate::engine::mysql::writable::check_writable;
}

/// The requests to Redlock's voters, which simulations call and implement.
#[cfg(feature = "redis-plain")]
pub mod redlock {
    pub use crate::engine::redis::redlock::protocol::*;
}
