//! Removes the parts of a URL that may not be printed from foreign text, such as the errors of drivers and servers.

use std::error::Error as StdError;
use std::fmt;
use std::io::{self, Write};

use super::parameter::shown_name;
use super::parts::{Parameter, Parts, decoded, is_plain_host, is_plain_path, split_address};
use super::{HIDDEN, is_file_name, is_url_with_password, split_option};
use crate::base::error::Error;
use crate::base::url::drivers::{self, Rule};

/// The quotation marks of servers and drivers, including those of PostgreSQL's translations.
const QUOTES: [char; 5] = ['"', '\'', '`', '«', '»'];
/// Servers truncate long names. A quotation that starts with this many bytes of a part counts as that part.
const TRUNCATED_BYTES: usize = 16;
/// A shorter part could be an ordinary word, so it is replaced only where it stands as in an address.
const DISTINCTIVE_BYTES: usize = 3;
/// Default names, which messages also use as ordinary words.
const COMMON_WORDS: [&str; 6] = ["default", "mysql", "postgres", "redis", "root", "tenure"];

/// The parts of one or more URLs that [the allow-list](super) does not cover.
#[derive(Clone, Default)]
pub struct Redactor {
    /// Parts that messages print without quotes, such as hosts and files.
    bare: Vec<String>,
    /// All parts. Users, passwords and other names are printed only in quotes, and may be ordinary words elsewhere.
    quoted: Vec<String>,
}

impl fmt::Debug for Redactor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Redactor").finish_non_exhaustive()
    }
}

impl Redactor {
    /// Creates a redactor for one URL.
    #[must_use]
    pub fn new(url: &str) -> Redactor {
        let mut redactor = Redactor::default();
        redactor.add_url(url);
        redactor
    }

    /// Adds the parts of a URL.
    pub fn add_url(&mut self, url: &str) {
        let parts = Parts::of(url);
        let (user, password) = parts.login.split_once(':').unwrap_or((parts.login, ""));
        if !(parts.shows_path() && parts.path.strip_prefix('/') == Some(user)) {
            self.add_quoted(user);
        }
        self.add_quoted(password);
        if !parts.shows_hosts() {
            self.add_addresses(&parts);
        }
        if !parts.shows_path() {
            self.add_path(parts.path);
        }
        for parameter in parts.parameters() {
            self.add_parameter(parts.scheme, &parameter);
        }
    }

    /// Adds a command-line argument as a whole if it is a URL with a password. It may have been given in place of a
    /// file name.
    pub fn add_argument(&mut self, word: &str) {
        let (_, value) = split_option(word);
        if is_url_with_password(value) {
            self.add_bare(value);
        }
    }

    /// Adds everything that some reader could take for a host: readers disagree on which `@` ends the login.
    fn add_addresses(&mut self, parts: &Parts<'_>) {
        let before_last_at = parts.rest.rsplit_once('@').map_or("", |(before, _)| before);
        let candidates = before_last_at.split('@').skip(1).chain([parts.hosts]);
        for candidate in candidates {
            let hosts = candidate.split(['/', '?']).next().unwrap_or_default();
            // ZooKeeper's URLs have no fragment.
            let without_fragment = hosts.split('#').next().unwrap_or_default();
            for address in hosts.split(',').chain(without_fragment.split(',')) {
                let (host, port) = split_address(address);
                self.add_bare(host);
                self.add_bare(port);
            }
            self.add_path(&candidate[hosts.len()..]);
        }
        // On ZooKeeper the hosts also run on past a `#` if there is no login.
        if parts.login.is_empty() {
            self.add_bare(parts.rest.split(['/', '?']).next().unwrap_or_default());
        }
    }

    fn add_path(&mut self, path: &str) {
        let path = path.split('?').next().unwrap_or_default();
        self.add_bare(path.trim_start_matches('/'));
        // A message may name only a folder, or a normalized path.
        for element in path.split('/') {
            self.add_bare(element);
        }
    }

    fn add_parameter(&mut self, scheme: &str, parameter: &Parameter<'_>) {
        let name = decoded(parameter.name);
        let rule = drivers::rule(scheme, &name);
        if rule.is_none() && shown_name(parameter).is_none() {
            self.add_quoted(parameter.name);
        }
        let name = match rule {
            Some(Rule::Rename(own)) => own,
            _ => &name,
        };
        let without_fragment = parameter.value.split('#').next().unwrap_or_default();
        let plain = decoded(without_fragment);
        let is_trusted = !parameter.may_be_password;
        for value in [parameter.value, without_fragment] {
            match name {
                "prefix" | "schema" | "master" if is_trusted => {}
                "namespace" | "context" if is_trusted && scheme == "kubernetes" => {}
                "region" | "profile" if is_trusted && scheme == "s3" => {}
                "endpoint" if is_trusted && scheme == "s3" && !plain.contains(['@', '?']) => {}
                "endpoint" if scheme == "s3" => self.add_bare(value),
                "kubeconfig" if is_trusted && is_plain_path(&plain) => {}
                "kubeconfig" => self.add_bare(value),
                "host" | "hostaddr" | "port" | "dbname"
                    if is_trusted && plain.split(',').all(is_plain_host) => {}
                "host" | "hostaddr" | "port" | "dbname" => self.add_list(value),
                name if names_file(name) && is_trusted && is_file_name(&plain) => {}
                name if names_file(name) => self.add_bare(value),
                "options" => self.add_server_options(value),
                _ => self.add_quoted(value),
            }
        }
    }

    /// Adds a value whole, and in the pieces into which a list of hosts and ports is split.
    fn add_list(&mut self, list: &str) {
        self.add_bare(list);
        for address in decoded(&list.replace('+', " ")).split(',') {
            let (host, port) = split_address(address);
            for piece in [address, host, port] {
                self.add_bare(piece);
            }
        }
    }

    /// PostgreSQL splits `options` into arguments. It quotes the halves of a setting, and prints any other argument
    /// bare.
    fn add_server_options(&mut self, options: &str) {
        self.add_quoted(options);
        for word in decoded(&options.replace('+', " ")).split_whitespace() {
            let word = word.trim_start_matches('-');
            if let Some((name, value)) = word.split_once('=') {
                self.add_quoted(&name.replace('-', "_"));
                self.add_quoted(value);
            } else {
                self.add_bare(word);
            }
        }
    }

    fn add_bare(&mut self, part: &str) {
        self.bare.extend(spellings(part));
        self.add_quoted(part);
    }

    fn add_quoted(&mut self, part: &str) {
        self.quoted.extend(spellings(part));
    }

    /// Whether a file or host that the URL names may not be printed.
    #[cfg(any(feature = "_tls", feature = "cas"))]
    pub(crate) fn hides(&self, part: &str) -> bool {
        self.bare.iter().any(|hidden| hidden == part)
    }

    /// Returns a name that the URL may have set, such as a prefix, or `***` if it has a hidden part.
    #[cfg(feature = "_servers")]
    pub(crate) fn name<'a>(&self, name: &'a str) -> &'a str {
        let quoted = format!("\"{name}\"");
        if self.text(&quoted) == quoted { name } else { HIDDEN }
    }

    /// Replaces the hidden parts in `text` with `***`.
    #[must_use]
    pub fn text(&self, text: &str) -> String {
        let mut shown = String::with_capacity(text.len());
        let mut at = 0;
        while let Some(character) = text[at..].chars().next() {
            if let Some(length) = self.hidden_length(text[..at].chars().next_back(), &text[at..]) {
                shown.push_str(HIDDEN);
                at += length;
            } else {
                shown.push(character);
                at += character.len_utf8();
            }
        }
        shown
    }

    /// The length of the longest hidden part with which `rest` begins, given the character before it.
    fn hidden_length(&self, before: Option<char>, rest: &str) -> Option<usize> {
        let bare = self.bare.iter().filter(|part| begins_with_word(before, rest, part)).map(String::len);
        if !before.is_some_and(|character| QUOTES.contains(&character)) {
            return bare.max();
        }
        let quoted = self.quoted.iter().filter_map(|part| quoted_length(rest, part));
        bare.chain(quoted).max()
    }

    /// Replaces the hidden parts in an error. Its source cannot be edited, so it is dropped if it has one of them.
    #[must_use]
    pub fn error(&self, error: Error) -> Error {
        let has_hidden_part =
            std::iter::successors(error.source(), |&source| source.source()).any(|source| {
                let text = format!("{source} {source:?}");
                self.text(&text) != text
            });
        let error = if has_hidden_part { error.without_source() } else { error };
        error.reworded(|text| self.text(text))
    }

    /// Returns standard error with the hidden parts replaced. Each write must be a whole message, as those of `tracing`
    /// are.
    #[must_use]
    pub fn stderr(&self) -> impl Write + '_ {
        Stderr(self)
    }
}

struct Stderr<'a>(&'a Redactor);

impl Write for Stderr<'_> {
    fn write(&mut self, message: &[u8]) -> io::Result<usize> {
        io::stderr().write_all(self.0.text(&String::from_utf8_lossy(message)).as_bytes())?;
        Ok(message.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// Whether a parameter names a file, in any of the spellings that the engines accept.
fn names_file(name: &str) -> bool {
    ["socket", "ca", "cert", "key", "certs", "certfile", "keyfile", "passfile"]
        .iter()
        .any(|end| name.ends_with(end))
}

/// The forms in which a part can appear: as written, decoded as a path or as a query, and each of those escaped.
fn spellings(part: &str) -> Vec<String> {
    let mut forms = vec![part.to_owned(), decoded(part), decoded(&part.replace('+', " "))];
    forms.retain(|form| !form.is_empty() && !COMMON_WORDS.contains(&form.as_str()));
    for form in forms.clone() {
        let debug = format!("{form:?}");
        forms.push(debug[1..debug.len() - 1].to_owned());
        forms.push(form.escape_debug().to_string());
    }
    forms.sort_unstable();
    forms.dedup();
    forms
}

/// Whether `rest` begins with `part`, and not in the middle of a word. Host names may have changed their case.
fn begins_with_word(before: Option<char>, rest: &str, part: &str) -> bool {
    if !rest.get(..part.len()).is_some_and(|start| start.eq_ignore_ascii_case(part)) {
        return false;
    }
    let after = rest[part.len()..].chars().next();
    let are_joined = |one: Option<char>, other: Option<char>| {
        one.is_some_and(char::is_alphanumeric) && other.is_some_and(char::is_alphanumeric)
    };
    let is_word = !are_joined(before, part.chars().next()) && !are_joined(part.chars().next_back(), after);
    let is_in_address = matches!(before, Some(':' | '/')) || after == Some(':');
    is_word && (part.len() >= DISTINCTIVE_BYTES || is_in_address)
}

/// The length of `part` at the start of a quotation, in which it may have been truncated.
fn quoted_length(quotation: &str, part: &str) -> Option<usize> {
    let same = quotation.chars().zip(part.chars()).take_while(|(one, other)| one == other);
    let length: usize = same.map(|(character, _)| character.len_utf8()).sum();
    let is_closed = quotation[length..].trim_start_matches('\\').starts_with(QUOTES);
    ((length == part.len() && is_closed) || length >= TRUNCATED_BYTES).then_some(length)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::error::ErrorKind;

    #[test]
    fn only_the_secrets_that_a_server_echoes_are_hidden() {
        let long = "0123456789".repeat(8);
        let truncated = format!("role \"{}\" does not exist", &long[..63]);
        for (url, text, shown) in [
            (
                "mysql://app:pw@h/shop",
                "h:3306/shop: denied for 'app'@'h'",
                "h:3306/shop: denied for '***'@'h'",
            ),
            ("redis://:the@h", "the arguments begin with 'the'", "the arguments begin with '***'"),
            ("postgres://u:a@b:57/c@h/d", "b:57: a database \"c@h/d\"", "***:***: a database \"***\""),
            ("postgres://h/d?password=a&options=xyz", "invalid argument: xyz", "invalid argument: ***"),
            ("postgres://h/d?password=a&sslmode=require", "h: sslmode=require", "h: sslmode=require"),
            ("kubernetes:?context=a@prod", "no context \"a@prod\"", "no context \"a@prod\""),
            ("s3://b?profile=ops", "no profile \"ops\"", "no profile \"ops\""),
            ("s3://b?endpoint=http://k:secret%40h", "http://k:secret@h: refused", "***: refused"),
            (&format!("postgres://{long}@h/d"), &truncated, "role \"***\" does not exist"),
        ] {
            assert_eq!(Redactor::new(url).text(text), shown, "{url}");
        }
    }

    #[test]
    fn a_source_is_dropped_only_if_it_has_a_hidden_part() {
        let redactor = Redactor::new("postgres://token@h/d");
        let caused_by = |text: &str| {
            redactor.error(
                Error::new(ErrorKind::Denied, "rejected").source_error(io::Error::other(text.to_owned())),
            )
        };
        assert!(caused_by("no role \"token\"").source().is_none());
        assert!(caused_by("connection reset").source().is_some());
    }
}
