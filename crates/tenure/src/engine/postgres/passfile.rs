//! Finds the password for a URL that has none, in the places and by the rules of libpq.
//!
//! `PGPASSWORD` comes first. The password file is the URL's `passfile`, or else `PGPASSFILE`, or else `~/.pgpass`. It
//! is read for every connection, so a rotated password takes effect without a restart.

use std::env;
use std::io;
use std::path::{Path, PathBuf};

use crate::base::platform::{self, Host};
use crate::base::text_file;
use crate::base::url::redact;

/// The socket directories for which builds of libpq look up `localhost`.
const DEFAULT_SOCKET_DIRECTORIES: [&str; 3] = ["/var/run/postgresql", "/run/postgresql", "/tmp"];

/// Where to look for passwords.
#[derive(Clone)]
pub(super) struct StoredPasswords {
    /// The value of the URL's `passfile`.
    pub(super) file: Option<PathBuf>,
}

/// The connection that needs a password.
pub(super) struct Target<'a> {
    pub(super) host: &'a Host,
    pub(super) port: u16,
    pub(super) database: &'a str,
    pub(super) user: &'a str,
}

/// The result of a search. A file that cannot be used is not an error, because the server may need no password.
pub(super) struct Lookup {
    pub(super) password: Option<Vec<u8>>,
    /// Says where the password came from, or why there is none. It explains a rejected login.
    pub(super) explanation: String,
}

impl StoredPasswords {
    pub(super) fn find(&self, target: &Target<'_>) -> Lookup {
        let variable = |name| env::var_os(name).filter(|value| !value.is_empty());
        if let Some(password) = variable("PGPASSWORD") {
            let explanation = "the password came from PGPASSWORD".to_owned();
            return Lookup { password: Some(password.into_encoded_bytes()), explanation };
        }
        let named = self.file.clone().or_else(|| variable("PGPASSFILE").map(PathBuf::from));
        let path = named.or_else(|| Some(platform::libpq_directory()?.join(platform::LIBPQ_PASSWORDS)));
        path.map_or_else(
            || missing(&format!("there is no home directory for {}", platform::LIBPQ_PASSWORDS)),
            |path| find_in_file(&path, target),
        )
    }
}

/// Returns the name under which the driver logs in if the URL has no user.
pub(super) fn process_user() -> String {
    whoami::username().unwrap_or_default()
}

fn missing(reason: &str) -> Lookup {
    let explanation = format!("no password was sent, because the URL and PGPASSWORD have none, and {reason}");
    Lookup { password: None, explanation }
}

fn find_in_file(path: &Path, target: &Target<'_>) -> Lookup {
    // The variable may hold the password itself by mistake.
    let name = path.to_string_lossy();
    let name = if path.exists() || redact::is_file_name(&name) { &name } else { "the password file" };
    match read(path).map(|bytes| password_in(&bytes, target)) {
        Ok(Some(password)) => {
            Lookup { password: Some(password), explanation: format!("the password came from {name}") }
        }
        Ok(None) => missing(&format!("{name} has no line for this host, port, database and user")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => missing(&format!("{name} does not exist")),
        Err(error) => missing(&format!("{name} is ignored: {error}")),
    }
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    let metadata = path.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::other("it must be a regular file of at most 16 MiB"));
    }
    if platform::permissions_of_others(&metadata) != 0 {
        return Err(io::Error::other("its group or other users have access to it (run chmod 600)"));
    }
    let bytes = text_file::read(path)?;
    let text = text_file::text(&bytes);
    // For libpq, a password is any sequence of bytes.
    Ok(if text.contains(char::REPLACEMENT_CHARACTER) { bytes } else { text.into_bytes() })
}

/// Returns the password of the first line `host:port:database:user:password` that matches.
fn password_in(file: &[u8], target: &Target<'_>) -> Option<Vec<u8>> {
    let hosts: Vec<&[u8]> = match target.host {
        Host::Tcp(name) => vec![name.as_bytes()],
        Host::Unix(path) if DEFAULT_SOCKET_DIRECTORIES.iter().any(|default| path == Path::new(default)) => {
            vec![path.as_os_str().as_encoded_bytes(), b"localhost"]
        }
        Host::Unix(path) => vec![path.as_os_str().as_encoded_bytes()],
    };
    let port = target.port.to_string();
    let lines = file.split(|byte| *byte == b'\n').filter(|line| !line.starts_with(b"#"));
    let mut passwords = lines.filter_map(|line| {
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        let mut rest = hosts.iter().find_map(|host| after_match(line, host))?;
        for wanted in [port.as_str(), target.database, target.user] {
            rest = after_match(rest, wanted.as_bytes())?;
        }
        Some(split_field(rest).0)
    });
    passwords.next().filter(|password| !password.is_empty())
}

/// Returns the rest of a line if its first field is `wanted` or the wildcard.
fn after_match<'a>(line: &'a [u8], wanted: &[u8]) -> Option<&'a [u8]> {
    let (field, rest) = split_field(line);
    rest.filter(|_| field == wanted || line.starts_with(b"*:"))
}

/// Splits a line at its first colon, if it has one. A backslash escapes the next character.
fn split_field(line: &[u8]) -> (Vec<u8>, Option<&[u8]>) {
    let mut field = Vec::new();
    let mut rest = line;
    loop {
        rest = match rest {
            [] => return (field, None),
            [b':', tail @ ..] => return (field, Some(tail)),
            [b'\\', byte, tail @ ..] | [byte, tail @ ..] => {
                field.push(*byte);
                tail
            }
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(file: &str, host: &Host) -> Option<String> {
        let target = Target { host, port: 5432, database: "shop", user: "app" };
        password_in(file.as_bytes(), &target).map(|password| String::from_utf8(password).unwrap())
    }

    #[test]
    fn the_first_matching_line_has_the_password() {
        for (file, password) in [
            ("db:5432:shop:app:one\ndb:5432:shop:app:two", Some("one")),
            ("#db:*:*:*:no\r\n\r\nother:*:*:*:no\r\ndb:5433:*:*:no\r\n*:*:*:app:yes\r\n", Some("yes")),
            (r"db:*:*:*:a\:b\\c d:ignored", Some(r"a:b\c d")),
            (r"db:*:*:*:ends\", Some(r"ends\")),
            ("db:*:*:*:\n*:*:*:*:later", None),
            (r"\*:*:*:*:no", None),
            ("d*:*:*:*:no\nDB:*:*:*:no\ndb:*:shop2:*:no\ndb:*:*:ap:no\ndb:5432:shop:app", None),
        ] {
            assert_eq!(find(file, &Host::Tcp("db".to_owned())).as_deref(), password, "{file}");
        }
        assert_eq!(find(r"\:\:1:*:*:*:six", &Host::Tcp("::1".to_owned())).as_deref(), Some("six"));
    }

    #[test]
    fn a_password_that_is_not_utf_8_is_preserved() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, b"*:*:*:*:caf\xe9").unwrap();
        let target = Target { host: &Host::Tcp("db".to_owned()), port: 5432, database: "shop", user: "app" };
        assert_eq!(find_in_file(file.path(), &target).password.unwrap(), b"caf\xe9");
    }

    #[test]
    fn only_a_default_socket_counts_as_localhost() {
        let file = "localhost:*:*:*:local\n/srv/pg:*:*:*:own";
        assert_eq!(find(file, &Host::Unix("/var/run/postgresql".into())).as_deref(), Some("local"));
        assert_eq!(find(file, &Host::Unix("/srv/pg".into())).as_deref(), Some("own"));
        assert_eq!(find(file, &Host::Tcp("127.0.0.1".to_owned())), None);
    }
}
