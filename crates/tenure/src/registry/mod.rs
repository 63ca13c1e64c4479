//! Selects the engine for a URL. The table has one row for each engine in this build.

mod external;
#[cfg(all(any(test, fuzzing), feature = "_servers"))]
mod fuzz;

use std::sync::Arc;

use futures_util::future::BoxFuture;

pub use self::external::{Connect, register};
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::guarantees::Guarantees;
use crate::base::platform;
use crate::base::url::password::warn_about_fragment;
use crate::base::url::redact::{self, Redactor};
use crate::base::url::schemes::{KUBERNETES, feature_of, rewriting_advice, scheme};
use crate::contract::Engine;
use crate::engine;
use crate::engine_common::settings::Settings;

type Open = for<'a> fn(&'a str, &'a Settings, &'a Background) -> BoxFuture<'a, Result<Arc<dyn Engine>>>;

pub(crate) struct Row {
    /// The engine's URL forms, which also determine its schemes.
    urls: &'static [&'static str],
    /// The engine's guarantees, before anything is known about its server.
    pub(crate) guarantees: fn() -> Guarantees,
    open: Opener,
}

enum Opener {
    BuiltIn(Open),
    /// An engine of another crate, which takes all its settings from the URL.
    External(Connect),
}

/// Builds the row of an engine with a server, whose module has `URLS`, `guarantees`, `Options::with_settings` and
/// `Options::connect`. The optional function converts the result of `connect`.
#[cfg(feature = "_servers")]
macro_rules! row {
    ($($module:ident)::+) => {
        row!($($module)::+, Arc::new)
    };
    ($($module:ident)::+, $into_engine:path) => {
        Row {
            urls: engine::$($module)::+::URLS,
            guarantees: engine::$($module)::+::guarantees,
            open: Opener::BuiltIn(|url, settings, background| {
                Box::pin(async move {
                    use engine::$($module)::+::{Options, guarantees};
                    let options = Options::with_settings(url, settings)
                        .map_err(|error| error.operation("connect").engine(guarantees().engine))?;
                    let engine: Arc<dyn Engine> = $into_engine(options.connect(background).await?);
                    Ok(engine)
                })
            }),
        }
    };
}

/// Builds the row of an engine without a server, whose module has `URLS`, `guarantees` and `open`.
macro_rules! local_row {
    ($module:ident) => {
        Row {
            urls: engine::$module::URLS,
            guarantees: engine::$module::guarantees,
            open: Opener::BuiltIn(|url, settings, background| {
                Box::pin(async move {
                    settings.check_local().map_err(|error| error.engine(stringify!($module)))?;
                    engine::$module::open(url, background).await
                })
            }),
        }
    };
}

const ROWS: &[Row] = &[
    local_row!(memory),
    #[cfg(feature = "redis-plain")]
    row!(redis),
    #[cfg(feature = "redis-plain")]
    row!(redis::cluster),
    #[cfg(feature = "redis-plain")]
    row!(redis::redlock),
    #[cfg(all(feature = "sqlite", unix))]
    local_row!(sqlite),
    #[cfg(feature = "postgres")]
    row!(postgres, std::convert::identity),
    #[cfg(feature = "postgres")]
    Row {
        urls: engine::postgres::session::URLS,
        guarantees: engine::postgres::session::guarantees,
        ..row!(postgres, std::convert::identity)
    },
    #[cfg(feature = "mysql")]
    row!(mysql),
    #[cfg(feature = "etcd")]
    row!(etcd),
    #[cfg(feature = "zookeeper")]
    row!(zookeeper),
    #[cfg(feature = "s3")]
    Row {
        urls: engine::s3::URLS,
        guarantees: engine::s3::guarantees,
        open: Opener::BuiltIn(|url, settings, background| {
            Box::pin(engine::s3::open_with(url, settings, background))
        }),
    },
];

/// Returns the built-in engines, followed by the registered ones.
fn rows() -> impl Iterator<Item = &'static Row> {
    ROWS.iter().chain(external::registered())
}

/// An engine that is included in this build.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Known {
    /// The forms of its URLs.
    pub urls: &'static [&'static str],
    /// The engine's guarantees, unless its URL or its server restricts them.
    pub guarantees: Guarantees,
}

impl Known {
    /// Describes an engine.
    #[must_use]
    pub fn new(urls: &'static [&'static str], guarantees: Guarantees) -> Known {
        Known { urls, guarantees }
    }
}

/// Lists the engines in this build, without connecting to any store.
///
/// # Examples
/// ```
/// for engine in tenure::engine::known() {
///     println!("{}: {}", engine.guarantees.engine, engine.urls.join(", "));
/// }
/// ```
#[doc(alias = "engines", alias = "backends")]
#[must_use]
pub fn known() -> Vec<Known> {
    rows().map(|row| Known { urls: row.urls, guarantees: (row.guarantees)() }).collect()
}

/// Opens the engine that a URL names, without a client.
///
/// # Errors
/// As for [`connect`](crate::connect).
pub async fn open_engine(url: &str, background: &Background) -> Result<Arc<dyn Engine>> {
    open(url, &Settings::default(), background).await
}

/// Connects to the store that a URL names. Errors are redacted, so that they cannot reveal a secret from the URL.
pub(crate) async fn open(url: &str, settings: &Settings, background: &Background) -> Result<Arc<dyn Engine>> {
    let row = find(url)?;
    warn_about_fragment(url);
    let opened = match row.open {
        Opener::BuiltIn(open) => open(url, settings, background).await,
        Opener::External(connect) => {
            settings.check_external().map_err(|error| error.engine((row.guarantees)().engine))?;
            connect(url, background).await
        }
    };
    opened.map_err(|error| {
        let error = Redactor::new(url).error(error);
        match redact::late_at_advice(url) {
            Some(advice) => error.more_advice(advice),
            None => error,
        }
    })
}

/// Returns the row for a URL. The scheme decides, except that `hold=session` selects PostgreSQL's second engine.
pub(crate) fn find(url: &str) -> Result<&'static Row> {
    let is_session = |url: &str| {
        scheme(url) == "postgres" && url.split(['?', '&', '#']).any(|part| part == "hold=session")
    };
    let matches_url = |known: &&str| scheme(known) == scheme(url) && is_session(known) == is_session(url);
    rows().find(|row| row.urls.iter().any(matches_url)).ok_or_else(|| no_engine(url))
}

fn no_engine(url: &str) -> Error {
    let scheme = scheme(url);
    if feature_of(scheme) == Some("sqlite") && !platform::IS_UNIX {
        return Error::new(ErrorKind::Unsupported, "the SQLite engine does not run on Windows")
            .advice("use an engine with a server, or memory: for tests");
    }
    if let Some(feature) = feature_of(scheme) {
        return Error::new(ErrorKind::Invalid, format!("this build has no engine for {scheme}:"))
            .advice(format!("enable the feature {feature} of the crate tenure"));
    }
    if scheme == KUBERNETES {
        return Error::new(ErrorKind::Invalid, "this build has no engine for kubernetes:")
            .advice("add the crate tenure-kubernetes, and call tenure_kubernetes::register() first");
    }
    let what = match redact::scheme(url) {
        Some(scheme) => format!("no engine is known for \"{scheme}:\""),
        None if scheme.is_empty() => "the text contains no URL scheme".to_owned(),
        None => "no engine is known for the text before the first colon".to_owned(),
    };
    let urls = rows().flat_map(|row| row.urls.first());
    let mut schemes: Vec<&str> = urls.map(|url| &url[..=url.find(':').unwrap_or(0)]).collect();
    schemes.dedup();
    let advice = format!("the URL must begin with one of {}", schemes.join(" "));
    let error = Error::new(ErrorKind::Invalid, what).advice(advice);
    match rewriting_advice(url) {
        Some(advice) => error.more_advice(advice),
        None => error,
    }
}

#[cfg(all(test, feature = "full"))]
mod tests {
    use super::*;

    #[test]
    fn every_scheme_is_documented_and_has_a_feature() {
        for scheme in ROWS.iter().flat_map(|row| row.urls).map(|url| scheme(url)) {
            assert!(include_str!("../client/connect.rs").contains(&format!("`{scheme}:")), "{scheme}");
            assert!(scheme == "memory" || feature_of(scheme).is_some(), "{scheme}");
        }
    }

    #[test]
    fn a_url_names_its_engine() {
        for (url, engine) in [
            ("rediss+sentinel://a,b?master=m", "redis"),
            ("redlocks://a,b,c", "redlock"),
            ("postgresql://h/d?ttl=5s&hold=session", "postgres-session"),
            ("postgres://u:hold=session@h/d", "postgres"),
            ("redis://h?prefix=hold=session", "redis"),
        ] {
            assert_eq!((find(url).unwrap().guarantees)().engine, engine, "{url}");
        }
    }
}
