//! Follows a rotated login in the file from which a client has read its URL.

use std::future::ready;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::credentials::Credentials;
use crate::base::callback::Isolation;
use crate::base::unpoisoned::Mutex;
use crate::base::url::environment::read_url_file;
use crate::base::url::parse::Url;
use crate::base::url::password::check_login;
use crate::base::url::schemes::{spelled, trim_value};

pub(crate) struct UrlFile {
    path: PathBuf,
    first_url: Url,
    last_login: Mutex<Credentials>,
    has_warned: AtomicBool,
    /// A network file system can block a read.
    readers: Isolation,
}

impl UrlFile {
    /// Returns `None` unless `url`, which was read from the file, has a password.
    pub(crate) fn new(path: &str, url: &str) -> Option<Arc<UrlFile>> {
        let first_url = parse(url)?;
        Some(Arc::new(UrlFile {
            path: std::path::absolute(trim_value(path)).ok()?,
            last_login: Mutex::new(login_of(&first_url)?),
            first_url,
            has_warned: AtomicBool::new(false),
            readers: Isolation::new(),
        }))
    }

    pub(crate) fn last_login(&self) -> Credentials {
        self.last_login.lock().clone()
    }

    /// Reads the file again. After any failure, the last login still applies.
    pub(crate) async fn current_login(self: &Arc<Self>, timeout: Duration) -> Credentials {
        let file = self.clone();
        let reading =
            self.readers.run(move || ready(file.read_login().map(|login| *file.last_login.lock() = login)));
        let _ = tokio::time::timeout(timeout, reading).await;
        self.last_login()
    }

    fn read_login(&self) -> Option<Credentials> {
        // A pipe or a terminal would block, or give up input that is meant for somebody else.
        if !self.path.is_file() {
            return None;
        }
        let url = parse(&read_url_file(self.path.to_str()?).ok()?)?;
        // The password for one server must never be sent to another.
        if url.differs_only_in_login(&self.first_url) {
            return login_of(&url);
        }
        if !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(target: "tenure::from_env", "more than the login has changed in the file of TENURE_URL_FILE; restart this program to apply it");
        }
        None
    }
}

fn parse(url: &str) -> Option<Url> {
    let url = spelled(url);
    check_login(&url).and_then(|()| Url::read(&url)).ok()
}

fn login_of(url: &Url) -> Option<Credentials> {
    let password = url.password.clone().filter(|password| !password.is_empty())?;
    Some(Credentials { user: Some(url.user.clone()).filter(|user| !user.is_empty()), password })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn a_new_login_counts_only_if_the_rest_of_the_url_is_unchanged() {
        for (first, later, expected) in [
            ("redis://:old@h", "\u{feff}\"redis://:n%40w@h\"\r\n", ":n@w"),
            ("redis://a:old@h/1?prefix=p", "redis://b:new@h/1?prefix=p", "b:new"),
            ("jdbc:mysql://h/d?user=a&password=old", "jdbc:mysql://h/d?user=b&password=new", "b:new"),
            ("postgres://a:old@h", "postgres://a:new@h", "a:new"),
            ("postgres://a:old@h", "postgres://b:new@h", "a:old"),
            ("postgres://a:old@h/d", "postgres://a:new@h/d?host=other", "a:old"),
            ("redis://:old@h", "redis://:new@other", ":old"),
            ("redis://:old@h", "redis://:new@h:1", ":old"),
            ("redis://:old@h", "redis://:new@h/2", ":old"),
            ("redis://:old@h", "rediss://:new@h", ":old"),
            ("redis://:old@h", "redis://:new@h?ssl=true", ":old"),
            ("redis://:old@h", "redis://h", ":old"),
            ("redis://:old@h", "redis://:ne", ":old"),
            ("redis://:old@h", "", ":old"),
        ] {
            let saved = tempfile::NamedTempFile::new().unwrap();
            let file = UrlFile::new(saved.path().to_str().unwrap(), first).unwrap();
            std::fs::write(&saved, later).unwrap();
            let Credentials { user, password } = file.current_login(TIMEOUT).await;
            assert_eq!(format!("{}:{password}", user.unwrap_or_default()), expected, "{later}");
            drop(saved);
            assert_eq!(file.current_login(TIMEOUT).await.password, password);
        }
    }
}
