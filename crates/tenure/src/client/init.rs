//! Creating the SQL schema for locks. This is done once, by a user that may create tables.

use crate::base::background::Background;
use crate::base::error::Result;
use crate::base::url::password::check_login;
use crate::base::url::schemes::scheme;
use crate::engine_common::settings::Settings;
use crate::registry::find;

/// The outcome of [`init`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ready {
    /// The schema exists, in the version that this library uses.
    Schema,
    /// The engine needs no schema. No request was sent.
    NothingNeeded,
}

/// Creates the tables and routines that store locks in PostgreSQL, MySQL or MariaDB. The other engines need none.
///
/// This function is idempotent, and it is safe to call while locks are held. [`connect`](crate::connect()) never
/// creates the schema. The URL's user needs the privilege to create it. Clients need far fewer privileges, which each
/// engine's documentation lists. It also replaces outdated routines, on which clients acquire no lock.
///
/// # Examples
/// ```no_run
/// # async fn example() -> tenure::Result<()> {
/// tenure::init("postgres://admin@127.0.0.1/app").await?;
/// # Ok(()) }
/// ```
///
/// # Errors
/// As for [`connect`](crate::connect()). `Denied` if the user lacks the privilege. `Unsupported` if the database has a
/// newer version of the schema, or if an existing table lacks a unique key. Nothing is changed then, and the error's
/// advice has the SQL that repairs the table.
///
/// # Cancel safety
/// A request that was sent is executed as a whole or not at all.
#[doc(alias("migrate", "create_schema"))]
pub async fn init(url: impl AsRef<str>) -> Result<Ready> {
    super::Tenure::builder().url(url).init().await
}

#[cfg_attr(not(any(feature = "mysql", feature = "postgres")), allow(unused_variables))]
pub(super) async fn init_with(url: &str, settings: &Settings, background: &Background) -> Result<Ready> {
    let created = match scheme(url) {
        #[cfg(feature = "postgres")]
        "postgres" => crate::engine::postgres::init(url, settings, background).await.map(|()| Ready::Schema),
        #[cfg(feature = "mysql")]
        "mysql" => crate::engine::mysql::init(url, settings, background).await.map(|()| Ready::Schema),
        _ => find(url).map(|_| Ready::NothingNeeded),
    };
    created.map_err(|error| crate::base::url::redact::Redactor::new(url).error(error).operation("init"))
}

/// Returns the SQL that [`init`] would run, so that an administrator can review and run it. Returns `None` if the
/// engine needs no schema. No server is contacted.
///
/// # Errors
/// `Invalid` for a malformed URL.
pub fn init_script(url: impl AsRef<str>) -> Result<Option<String>> {
    let url = &*crate::base::url::schemes::spelled(url.as_ref());
    check_login(url).map_err(|error| error.operation("init"))?;
    let script = match scheme(url) {
        #[cfg(feature = "postgres")]
        "postgres" => crate::engine::postgres::script(url).map(Some),
        #[cfg(feature = "mysql")]
        "mysql" => crate::engine::mysql::script(url).map(Some),
        _ => find(url).map(|_| None),
    };
    script.map_err(|error| error.operation("init"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn engines_without_a_schema_need_nothing() {
        let redis = ["redis://h", "redis+unix:///s", "rediss+sentinel://h?master=m", "redlock://a,b,c"];
        for url in redis.into_iter().chain(["memory:", "sqlite:/nowhere/x.sqlite", "etcd://h", "zk://h"]) {
            assert_eq!(init(url).await.unwrap(), Ready::NothingNeeded, "{url}");
            assert_eq!(init_script(url).unwrap(), None, "{url}");
        }
    }

    #[tokio::test]
    async fn an_invalid_url_is_rejected_without_revealing_its_secrets() {
        for url in ["nonsense://user:secret@h", "user:secret@h", "secret", ""] {
            for error in [init(url).await.unwrap_err(), init_script(url).unwrap_err()] {
                let text = error.to_string();
                assert_eq!(error.kind(), crate::ErrorKind::Invalid, "{text}");
                assert!(text.starts_with("init: ") && !text.contains("secret"), "{text}");
            }
        }
    }
}
