//! The entry point for fuzzing URLs, and the property tests that use it. Nothing here contacts a server or reads a
//! file.

use std::fmt::{Debug, Write as _};

use crate::base::error::{ErrorKind, Result};
use crate::base::url::parse::Url;
use crate::base::url::redact::{self, Redactor};
#[cfg(feature = "_tls")]
use crate::engine_common::certificate_files::IS_FUZZING;

/// A marker that stands for part of a password.
const SECRET: &str = "Zq7secretX";
/// A marker for part of a password that could be mistaken for a port.
const SECRET_PORT: &str = "54321";

/// URLs that have a password, either before the host or in a parameter.
const TEMPLATES: [&str; 16] = [
    "redis://user:PASSWORD@localhost/0",
    "rediss://:PASSWORD@localhost?verify=no",
    "redis+unix://user:PASSWORD@/run/redis.sock",
    "redis+sentinel://user:PASSWORD@a,b?master=main",
    "redis+sentinel://a,b?master=main&sentinel_password=PASSWORD",
    "redis+cluster://user:PASSWORD@a,b",
    "redlock://user:PASSWORD@a,b,c",
    "postgres://user:PASSWORD@localhost/shop",
    "postgres://localhost/shop?user=user&password=PASSWORD",
    "mysql://user:PASSWORD@localhost/shop",
    "mysql://localhost/shop?user=user&password=PASSWORD",
    "etcd://user:PASSWORD@a,b",
    "zk://user:PASSWORD@a,b/locks",
    "sqlite://user:PASSWORD@localhost/locks",
    "sqlite:locks?password=PASSWORD",
    "unknown://user:PASSWORD@localhost",
];

impl Url {
    /// Runs the URL parser of every compiled engine on arbitrary bytes: first as a whole URL, and then as the
    /// password in a URL of each engine.
    ///
    /// # Panics
    /// If a parser panics, reports bad input with the wrong kind of error, or prints part of the password.
    pub fn fuzz(data: &[u8]) {
        fuzz_url(data);
    }
}

/// See [`Url::fuzz`]. In the password, `*` stands for [`SECRET`] and `^` for [`SECRET_PORT`].
fn fuzz_url(data: &[u8]) {
    #[cfg(feature = "_tls")]
    IS_FUZZING.set(true);
    let text = String::from_utf8_lossy(data);
    printed(&text);
    let password = format!("{SECRET}{}{SECRET}", text.replace('*', SECRET).replace('^', SECRET_PORT));
    for template in TEMPLATES {
        let url = template.replace("PASSWORD", &password);
        let printed = printed(&url);
        let has_port = printed.contains(&format!(":{SECRET_PORT}"));
        assert!(!printed.contains(SECRET) && !has_port, "{url:?} is printed as:\n{printed}");
    }
    #[cfg(feature = "_tls")]
    IS_FUZZING.set(false);
}

/// Returns everything that can be printed about a URL without connecting.
fn printed(url: &str) -> String {
    let mut printed = redact::url(url);
    // The redactor must accept any URL and any text.
    let _ = Redactor::new(url).text(url);
    append_result(&mut printed, crate::base::url::password::check_login(url));
    append_result(&mut printed, super::find(url).map(drop));
    let read = Url::read(url);
    if let Ok(read) = &read {
        assert!(url.get(read.hosts_at.clone()).is_some(), "the hosts are outside {url:?}");
    }
    append_result(&mut printed, read.map(drop));
    #[cfg(feature = "redis-plain")]
    {
        use crate::engine::redis::{Redis, cluster::Cluster, redlock::Redlock};
        append_result(&mut printed, Redis::options(url));
        append_result(&mut printed, Cluster::options(url));
        append_result(&mut printed, Redlock::options(url));
    }
    #[cfg(feature = "postgres")]
    append_result(&mut printed, crate::engine::postgres::Postgres::options(url));
    #[cfg(feature = "mysql")]
    append_result(&mut printed, crate::engine::mysql::Mysql::options(url));
    #[cfg(feature = "etcd")]
    append_result(&mut printed, crate::engine::etcd::Etcd::options(url));
    #[cfg(feature = "zookeeper")]
    append_result(&mut printed, crate::engine::zookeeper::Zookeeper::options(url));
    #[cfg(all(feature = "sqlite", unix))]
    append_result(&mut printed, Url::read_sqlite(url));
    printed
}

/// Appends the `Debug` output of a result, which includes the message and the source of an error.
fn append_result(printed: &mut String, result: Result<impl Debug>) {
    if let Err(error) = &result {
        assert!(matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Unsupported), "{error:?}");
    }
    let _ = write!(printed, "\n{result:?}");
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::select;
    use proptest::test_runner::RngSeed;

    use super::*;

    /// Delimiters, and the parameters whose values are printed when they are harmless.
    const PIECES: [&str; 32] = [
        "*", "*", "*", "^", "@", "@", ":", "/", "?", "#", "&", ",", "=", ";", "%", "%40", "%2F", "+", " ",
        "[", "]", "'", "\"", "\\", "é", "{", "&prefix=", "?prefix=", "&ca=", "&host=", "&socket=",
        "&schema=",
    ];

    fn text_of_pieces() -> impl Strategy<Value = String> {
        prop::collection::vec(select(&PIECES[..]), 0..8).prop_map(|pieces| pieces.concat())
    }

    #[test]
    fn no_pair_of_delimiters_in_a_password_prints_a_piece_of_it() {
        let delimiters = ["@", ":", "/", "?", "#", "&", ","];
        for first in delimiters {
            for second in delimiters {
                for between in ["*", "*:^"] {
                    Url::fuzz(format!("{first}{between}{second}").as_bytes());
                }
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn no_piece_of_a_password_is_printed(password in text_of_pieces()) {
            fuzz_url(password.as_bytes());
        }

        #[test]
        fn a_damaged_url_causes_no_panic(
            url in select(&TEMPLATES[..]),
            at in any::<prop::sample::Index>(),
            pieces in text_of_pieces(),
            bytes in prop::collection::vec(any::<u8>(), 0..3),
        ) {
            let (before, after) = url.as_bytes().split_at(at.index(url.len()));
            fuzz_url(&[before, pieces.as_bytes(), &bytes, after].concat());
        }
    }
}
