//! Decides whether the name of a parameter may be printed.

use super::parts::{Parameter, decoded};

/// The parameters of all engines, and common parameters of other drivers. Names are compared without regard to case.
const FAMILIAR: &str = "\
    ack_timeout acl ca cert connections db hold key layout master max_ttl min_replicas prefix schema sentinel_password \
    sentinel_user socket sslmode timeout ttl verify addressing context endpoint kubeconfig namespace profile region skew \
    sse sse_kms_key_id \
    allowPublicKeyRetrieval application_name authSource autoReconnect cache channel_binding characterEncoding charset \
    client_encoding collation connect_timeout connection_limit currentSchema database dbname decode_responses encoding \
    gssencmode health_check_interval host hostaddr immutable keepalives keepalives_count keepalives_idle \
    keepalives_interval loc mode options parseTime passfile password pgbouncer pool pool_timeout port protocol reconnect \
    retry_on_timeout search_path serverTimezone serverVersion service socket_connect_timeout socket_timeout ssl \
    ssl_cert_reqs sslaccept sslcert sslkey sslpassword sslrootcert statement_timeout target_session_attrs tls user \
    username useSSL useUnicode";

/// Returns the name of a parameter if it may be printed.
pub(super) fn shown_name(parameter: &Parameter<'_>) -> Option<String> {
    let name = decoded(parameter.name.split('#').next().unwrap_or_default());
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    let lowercase = name.to_ascii_lowercase();
    let is_familiar =
        FAMILIAR.split(' ').any(|known| is_near(lowercase.as_bytes(), known.to_ascii_lowercase().as_bytes()));
    (is_plain && is_familiar && !parameter.may_be_password).then_some(name)
}

/// Describes the unknown parameter at `index` among the non-empty parameters of a URL.
#[cfg(any(feature = "_servers", feature = "sqlite"))]
pub(crate) fn unknown_parameter(url: &str, index: usize) -> String {
    let parameters: Vec<_> = super::parts::Parts::of(url).parameters().take(index + 1).collect();
    if let Some(name) = parameters.get(index).and_then(shown_name) {
        return format!("the URL has an unknown parameter \"{name}\"");
    }
    let what = format!("the URL has an unknown parameter at position {}", index + 1);
    if parameters.iter().take(index).any(|earlier| earlier.may_be_password) {
        format!("{what}, which may be part of a password (write %26 for & in a password)")
    } else {
        what
    }
}

/// Whether two names differ by at most one letter that was added, dropped, replaced, or swapped with its neighbor.
fn is_near(name: &[u8], known: &[u8]) -> bool {
    let common = name.iter().zip(known).take_while(|(one, other)| one == other).count();
    match (&name[common..], &known[common..]) {
        ([] | [_], []) | ([], [_]) => true,
        ([], _) | (_, []) => false,
        ([a, b, name @ ..], [c, d, known @ ..]) if a == d && b == c && name == known => true,
        (name, known) => name[1..] == known[1..] || name[1..] == *known || *name == known[1..],
    }
}

#[cfg(all(test, feature = "_servers"))]
mod tests {
    use super::*;

    #[test]
    fn a_parameter_is_named_only_if_it_is_familiar_and_follows_no_password() {
        for name in ["prefx", "perfix", "prefixx", "prefiz", "TTL", "max-ttl", "parseTime"] {
            let what = unknown_parameter(&format!("redis://u:p@h?ttl=5s&{name}=1"), 1);
            assert!(what.ends_with(&format!("\"{name}\"")), "{what}");
        }
        assert!(unknown_parameter("redis://h?ttl=5s&&hunter2=1", 1).ends_with("at position 2"));
        let what = unknown_parameter("postgres://h/d?password=a&prefx", 1);
        assert!(what.contains("position 2") && what.contains("%26") && !what.contains("prefx"), "{what}");
    }
}
