//! The URL parameters of other drivers, so that a URL can be copied from an application's configuration.
//!
//! Each store has a table, which gives every name one [`Rule`]. A parameter that only tunes its driver is ignored. A
//! parameter that selects the server, the database, the user or the key prefix, or that asks for security, is honored
//! or rejected. If it were ignored, two clients could lock in different places, or send a password in plain text.
//!
//! Drivers spell one name in several ways, so the tables match without regard to case, `_`, `-` and `.`.

mod coordination;
mod mysql;
mod postgres;
mod redis;
pub(crate) mod sqlite;
mod tls;

use crate::base::error::{Error, ErrorKind};

/// What Tenure does with a parameter of another driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// The parameter only tunes its driver.
    Ignore,
    /// The parameter means the same as the one with this name.
    Rename(&'static str),
    /// Tenure cannot honor the parameter. The text is the advice.
    Reject(&'static str),
    /// Tenure already behaves as these lowercase values ask. Any other value is rejected with the advice.
    Only(&'static [&'static str], &'static str),
    /// The parameter is a setting of the PostgreSQL session, with this name.
    Setting(&'static str),
    /// The parameter concerns TLS, and its effect depends on the other such parameters.
    Tls(TlsRule),
}

/// The meaning of a parameter that concerns TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TlsRule {
    /// The value is a mode, such as `verify-ca`, or a boolean.
    Mode,
    /// True requires TLS, and false requires nothing.
    Require,
    /// True requires a verified certificate, and false turns verification off.
    Verify,
    /// True requires a certificate for the server's host name, and false requires nothing.
    VerifyName,
    /// True turns verification off.
    SkipVerification,
    /// The values `none` and `optional` turn verification off. Any other requires it, but does not turn TLS on.
    CertificateRequirement,
    /// The only supported value is `full`, which requires verification, but does not turn TLS on.
    PeerVerification,
    /// The value `direct` requires TLS, and any other requires nothing.
    Negotiation,
}

/// Rows of a rule and the names to which it applies, separated by whitespace.
type Table = &'static [(Rule, &'static str)];

pub(crate) const TRUE: &[&str] = &["true", "1", "yes", "on"];
pub(crate) const FALSE: &[&str] = &["false", "0", "no", "off"];

const NEEDS_WRITES: &str = "locks require a server that accepts writes";
const NAME_THE_SERVER: &str = "remove it, and write the server's address as the host of the URL";
const PASSWORD_ONLY: &str = "remove it, and log in with a password or a client certificate";

/// Returns the rule for a parameter in a URL with this scheme, or `None` if no driver's table has the name.
pub(crate) fn rule(scheme: &str, name: &str) -> Option<Rule> {
    let rows = tables(scheme).iter().flat_map(|table| table.iter());
    let mut matching = rows.filter(|(_, names)| names.split_whitespace().any(|known| is_same(known, name)));
    matching.next().map(|(rule, _)| *rule)
}

/// Whether a parameter concerns encryption, or the authentication of the server.
pub(crate) fn concerns_security(name: &str) -> bool {
    const OF_ONE_STORE: &str = "gssencmode require_auth requirepeer sslcertmode verifyPeer startTls
                                serverRSAPublicKeyFile serverPubKey server_public_key restrictedAuth";
    let lists = tls::TABLE.iter().map(|(_, names)| *names).chain([OF_ONE_STORE]);
    lists.flat_map(str::split_whitespace).any(|known| is_same(known, name))
}

/// Returns the tables for a scheme. The first one that has a name decides.
fn tables(scheme: &str) -> &'static [Table] {
    match scheme {
        "postgres" | "postgresql" => &[postgres::TABLE, tls::TABLE],
        "mysql" => &[mysql::TABLE, tls::TABLE],
        "redis+sentinel" | "rediss+sentinel" => &[redis::SENTINEL_TABLE, redis::TABLE, tls::TABLE],
        "etcd" | "etcds" => &[coordination::ETCD_TABLE, tls::TABLE],
        "zk" | "zks" => &[coordination::ZOOKEEPER_TABLE, tls::TABLE],
        "sqlite" => &[sqlite::TABLE],
        _ if scheme.starts_with("redis") || scheme.starts_with("redlock") => &[redis::TABLE, tls::TABLE],
        _ => &[],
    }
}

/// Whether two spellings name the same parameter.
pub(crate) fn is_same(one: &str, other: &str) -> bool {
    letters(one).eq(letters(other))
}

fn letters(name: &str) -> impl Iterator<Item = u8> {
    name.bytes().filter(|byte| !b"_-.".contains(byte)).map(|byte| byte.to_ascii_lowercase())
}

impl Rule {
    /// Fails if this rule rejects the parameter. The name is in a table, so the message can show it.
    pub(crate) fn check(self, name: &str, value: &str) -> Result<(), Error> {
        match self {
            Rule::Reject(advice) => Err(unsupported(&format!("the parameter \"{name}\""), advice)),
            Rule::Only(values, advice) if !values.contains(&value.to_ascii_lowercase().as_str()) => {
                Err(unsupported(&format!("this value of the parameter \"{name}\""), advice))
            }
            _ => Ok(()),
        }
    }
}

fn unsupported(what: &str, advice: &str) -> Error {
    Error::new(ErrorKind::Invalid, format!("Tenure does not support {what} in the URL")).advice(advice)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCHEMES: [&str; 7] = ["postgres", "mysql", "redis", "redis+sentinel", "etcd", "zk", "sqlite"];

    fn rows(table: Table) -> impl Iterator<Item = (Rule, &'static str)> {
        table.iter().flat_map(|(rule, names)| names.split_whitespace().map(|name| (*rule, name)))
    }

    #[test]
    fn no_table_gives_one_name_two_rules() {
        for table in SCHEMES.into_iter().flat_map(tables) {
            let rows: Vec<_> = rows(table).collect();
            for (index, (_, name)) in rows.iter().enumerate() {
                assert!(!rows[..index].iter().any(|(_, earlier)| is_same(earlier, name)), "{name}");
            }
        }
    }

    #[test]
    fn no_misspelling_of_a_parameter_of_tenure_is_ignored() {
        let own = "prefix ttl max_ttl sslmode ca cert key verify schema hold connections socket db min_replicas \
                   ack_timeout master sentinel_user sentinel_password acl layout host port user password";
        for scheme in SCHEMES {
            for name in own.split_whitespace() {
                assert_ne!(rule(scheme, name), Some(Rule::Ignore), "{scheme} {name}");
            }
        }
    }
}
