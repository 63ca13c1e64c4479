//! Splits any text as a URL, without rejecting anything, and tells which parts can belong to a password.

use std::net::Ipv6Addr;

/// The parts of a URL, still percent-encoded.
pub(super) struct Parts<'a> {
    pub(super) scheme: &'a str,
    /// Whether `//` follows the scheme.
    pub(super) has_authority: bool,
    /// All text after the scheme and its slashes.
    pub(super) rest: &'a str,
    /// `user:password`, or empty.
    pub(super) login: &'a str,
    pub(super) hosts: &'a str,
    pub(super) path: &'a str,
    pub(super) query: &'a str,
    /// Whether an `@` follows the hosts. Everything before it can then belong to a password.
    pub(super) has_late_at: bool,
}

/// One `name=value` of a query, still percent-encoded.
pub(super) struct Parameter<'a> {
    pub(super) name: &'a str,
    pub(super) value: &'a str,
    /// Whether this parameter can contain or continue a password.
    pub(super) may_be_password: bool,
}

impl<'a> Parts<'a> {
    pub(super) fn of(text: &'a str) -> Parts<'a> {
        let text = text.trim();
        let (scheme, rest) = text.strip_prefix("jdbc:").unwrap_or(text).split_once(':').unwrap_or_default();
        let has_authority = rest.starts_with("//");
        let rest = rest.strip_prefix("//").unwrap_or(rest);
        let end = if has_authority { rest.find(['/', '?', '#']).unwrap_or(rest.len()) } else { 0 };
        let (authority, tail) = rest.split_at(end);
        let (login, hosts) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (path, query) = tail.split_once('?').unwrap_or((tail, ""));
        let path = path.split('#').next().unwrap_or_default();
        // The name of a Kubernetes context often has an @. Without a colon before it, there is no password.
        let is_namespace = scheme == "kubernetes" && !authority.contains(':');
        let has_late_at = !authority.is_empty() && !is_namespace && tail.contains('@');
        Parts { scheme, has_authority, rest, login, hosts, path, query, has_late_at }
    }

    pub(super) fn shows_hosts(&self) -> bool {
        !self.has_late_at && (self.hosts.is_empty() || self.hosts.split(',').all(is_plain_address))
    }

    pub(super) fn shows_path(&self) -> bool {
        let path = decoded(self.path);
        if !self.shows_hosts() {
            false
        } else if ["sqlite", "redis+unix"].contains(&self.scheme) {
            // The name of a file can have any character.
            !may_have_password(&path)
        } else if self.has_authority {
            is_plain_path(&path)
        } else if self.scheme == "kubernetes" {
            path.is_empty() || is_plain_host(&path)
        } else {
            path.is_empty() || path.parse::<u16>().is_ok()
        }
    }

    /// The parameters in their order. The fragment, if there is one, is still attached to the last.
    pub(super) fn parameters(&self) -> impl Iterator<Item = Parameter<'a>> {
        let mut may_be_password = !self.shows_path();
        self.query.split('&').filter(|pair| !pair.is_empty()).map(move |pair| {
            may_be_password |= names_password(&decoded(pair));
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            Parameter { name, value, may_be_password }
        })
    }
}

/// Splits `host:port` or `[address]:port`. The port is empty if there is none.
pub(super) fn split_address(address: &str) -> (&str, &str) {
    match address.strip_prefix('[').and_then(|address| address.split_once(']')) {
        Some((host, port)) => (host, port.strip_prefix(':').unwrap_or(port)),
        None => address.rsplit_once(':').unwrap_or((address, "")),
    }
}

fn is_plain_address(address: &str) -> bool {
    let (host, port) = split_address(address);
    is_plain_host(&decoded(host)) && (port.is_empty() || port.parse::<u16>().is_ok())
}

/// Whether text is a host name, an IP address, or the folder of a Unix socket.
pub(super) fn is_plain_host(host: &str) -> bool {
    let is_name = !host.is_empty()
        && host.chars().all(|character| character.is_alphanumeric() || ".-_".contains(character));
    let without_zone = host.split('%').next().unwrap_or_default();
    is_name || without_zone.parse::<Ipv6Addr>().is_ok() || (host.starts_with('/') && is_plain_path(host))
}

pub(super) fn is_plain_path(path: &str) -> bool {
    path.chars().all(|character| character.is_alphanumeric() || "/.-_+~$ ".contains(character))
}

/// Whether text assigns a password in the way of URLs and connection strings.
pub(super) fn names_password(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    ["password=", "passwd=", "pass=", "pwd=", "auth="].iter().any(|sign| text.contains(sign))
}

/// Whether text has `:password@` or `password=` in it.
pub(super) fn may_have_password(text: &str) -> bool {
    names_password(text) || text.split_once(':').is_some_and(|(_, rest)| rest.contains('@'))
}

/// Undoes percent-encoding. A build without servers has no crate for that.
pub(super) fn decoded(text: &str) -> String {
    let mut pieces = text.split('%');
    let mut bytes = pieces.next().unwrap_or_default().as_bytes().to_vec();
    for piece in pieces {
        let digits = piece.get(..2).filter(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()));
        let (byte, rest) = match digits.and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => (byte, &piece[2..]),
            None => (b'%', piece),
        };
        bytes.push(byte);
        bytes.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8_lossy(&bytes).into_owned()
}
