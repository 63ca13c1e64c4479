//! Follows renewed certificate files, so that each new connection uses the current ones.
//!
//! A [`Reloading`] has the last usable contents of its files, and a value built from them, such as a TLS configuration.
//! Changed files give a new value that shares nothing with the previous one. A TLS session is therefore never resumed
//! across a change, which would skip the new authority's check and keep the old client identity.
//!
//! # Threads
//!
//! Connections open on the renewal thread, and a network file system can block a read. Each read therefore gets a
//! short-lived thread. It holds `reader` throughout, so at most one thread hangs, and older contents never replace
//! newer ones. `state` is locked after `reader`, and never during a read.
//!
//! # Cancellation
//!
//! A read continues after its caller has given up, and its result serves later connections.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedMutexGuard, oneshot};

use crate::base::error::Result;
use crate::base::text_file;
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::base::url::parse::{Url, invalid};

/// Users filter logs by target, so it does not follow the module path.
pub(crate) const LOG_TARGET: &str = "tenure::engine::tls";

#[cfg(any(test, fuzzing))]
thread_local! {
    /// Whether this thread parses random URLs, whose certificate files must not be read.
    pub(crate) static IS_FUZZING: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// The certificate files of a client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Files {
    /// The trusted certificates, which replace the system's.
    pub ca: Option<File>,
    /// The client's certificate.
    pub cert: Option<File>,
    /// The client's private key, if it is not in the certificate's file.
    pub key: Option<File>,
}

impl Files {
    /// Returns the files that the parameters of a URL name.
    #[must_use]
    pub fn of(url: &Url) -> Files {
        Files { ca: File::of(url, "ca"), cert: File::of(url, "cert"), key: File::of(url, "key") }
    }

    fn try_map(&self, change: fn(&File) -> Result<File>) -> Result<Files> {
        let change = |file: &Option<File>| file.as_ref().map(change).transpose();
        Ok(Files { ca: change(&self.ca)?, cert: change(&self.cert)?, key: change(&self.key)? })
    }

    fn can_change(&self) -> bool {
        [&self.ca, &self.cert, &self.key].into_iter().flatten().any(|file| file.can_change)
    }
}

/// A file with certificates or a key. Messages show only its label, because its path could be part of a secret.
#[derive(Clone, PartialEq, Eq)]
pub struct File {
    path: PathBuf,
    label: String,
    /// The contents, if they were read, or passed instead of a path.
    contents: Option<Arc<[u8]>>,
    /// Whether the contents are from a regular file, which can be read again.
    can_change: bool,
}

impl File {
    /// Names a file independently of the working directory. Links stay unresolved, because a renewal may replace them.
    pub fn new(path: impl AsRef<Path>, label: impl Into<String>) -> File {
        let path = std::path::absolute(&path).unwrap_or_else(|_| path.as_ref().to_owned());
        File { path, label: label.into(), contents: None, can_change: false }
    }

    fn of(url: &Url, parameter: &str) -> Option<File> {
        let path = url.parameter(parameter).filter(|path| *path != "system")?;
        let label = if url.redactor.hides(path) {
            format!("the file that {parameter}= names")
        } else {
            path.to_owned()
        };
        Some(File::new(path, label))
    }

    /// Reads a certificate or a key as sqlx prints it, which is either `file: PATH` or PEM text.
    #[cfg(any(feature = "mysql", all(feature = "postgres", feature = "sqlx-postgres")))]
    pub(crate) fn from_sqlx(text: &str) -> File {
        match text.strip_prefix("file: ") {
            Some(path) => File::new(path, path),
            None => File {
                contents: Some(text.as_bytes().into()),
                ..File::new("", "the PEM text in the sqlx settings")
            },
        }
    }

    /// Returns the contents, and reads them unless that has already happened.
    ///
    /// # Errors
    /// `Invalid` if the file cannot be read.
    pub fn contents(&self) -> Result<Vec<u8>> {
        self.contents.as_deref().map_or_else(|| self.read(), |contents| Ok(contents.to_vec()))
    }

    fn read(&self) -> Result<Vec<u8>> {
        #[cfg(any(test, fuzzing))]
        if IS_FUZZING.get() {
            return Err(invalid(format!("{self} is not read while fuzzing")));
        }
        text_file::read(&self.path).map_err(|error| invalid(format!("{self} cannot be read: {error}")))
    }

    fn loaded(&self) -> Result<File> {
        if self.contents.is_some() {
            return Ok(self.clone());
        }
        let contents = Some(self.read()?.into());
        Ok(File { contents, can_change: self.path.is_file() && !is_descriptor(&self.path), ..self.clone() })
    }

    fn reloaded(&self) -> Result<File> {
        if !self.can_change {
            return Ok(self.clone());
        }
        // A pipe or a terminal would block, or give up input that is meant for somebody else.
        if self.path.metadata().is_ok_and(|found| !found.is_file()) {
            return Err(invalid(format!("{self} is no longer a regular file")));
        }
        let contents = self.read()?;
        if self.contents.as_deref() != Some(contents.as_slice()) && is_cut_off(&contents) {
            return Err(invalid(format!("{self} is incomplete")));
        }
        Ok(File { contents: Some(contents.into()), ..self.clone() })
    }
}

/// Whether a path names a file descriptor, whose number may later belong to another file.
fn is_descriptor(path: &Path) -> bool {
    let is_virtual = path.starts_with("/dev") || path.starts_with("/proc");
    is_virtual && (path.ends_with("stdin") || path.parent().is_some_and(|folder| folder.ends_with("fd")))
}

/// Whether PEM text ends within a block. A parser would accept the earlier blocks as the whole bundle or chain.
fn is_cut_off(contents: &[u8]) -> bool {
    let text = text_file::text(contents);
    let boundary =
        text.lines().map(str::trim).rfind(|line| line.starts_with("-----B") || line.starts_with("-----E"));
    boundary.is_some_and(|line| !(line.starts_with("-----END ") && line.ends_with("-----")))
}

impl AsRef<Path> for File {
    fn as_ref(&self) -> &Path {
        &self.path
    }
}

impl fmt::Display for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.label)
    }
}

impl fmt::Debug for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("File").field(&self.label).finish()
    }
}

/// A value that is built again when its certificate files have changed. Clones share it.
pub struct Reloading<T>(Arc<Shared<T>>);

type Build<T> = Box<dyn Fn(&Files) -> Result<T> + Send + Sync>;

struct Shared<T> {
    /// `None` if no file can change.
    build: Option<Build<T>>,
    reader: Arc<tokio::sync::Mutex<Reader>>,
    state: Mutex<State<T>>,
}

#[derive(Default)]
struct Reader {
    /// Why the last read was unusable. Each reason is logged once.
    failure: Option<String>,
}

struct State<T> {
    files: Files,
    value: Arc<T>,
    reads_started: u64,
    reading_since: Option<Moment>,
}

impl<T: Send + Sync + 'static> Reloading<T> {
    /// Reads those files that have no contents yet, and builds the first value. `build` must reject unusable contents.
    ///
    /// # Errors
    /// If a file cannot be read, or `build` fails.
    pub fn new(
        files: &Files,
        build: impl Fn(&Files) -> Result<T> + Send + Sync + 'static,
    ) -> Result<Reloading<T>> {
        let files = files.try_map(File::loaded)?;
        let value = Arc::new(build(&files)?);
        let build = files.can_change().then(|| Box::new(build) as Build<T>);
        Ok(Reloading::assemble(files, value, build))
    }

    /// Wraps a value that never changes, such as a program's own configuration.
    pub fn fixed(value: impl Into<Arc<T>>) -> Reloading<T> {
        Reloading::assemble(Files::default(), value.into(), None)
    }

    fn assemble(files: Files, value: Arc<T>, build: Option<Build<T>>) -> Reloading<T> {
        let state = Mutex::new(State { files, value, reads_started: 0, reading_since: None });
        Reloading(Arc::new(Shared { build, reader: Arc::default(), state }))
    }

    /// Returns the last usable value. It is the same allocation for as long as the files are unchanged.
    #[must_use]
    pub fn last(&self) -> Arc<T> {
        self.0.state.lock().value.clone()
    }

    /// Returns the files with their last usable contents.
    #[must_use]
    pub fn files(&self) -> Files {
        self.0.state.lock().files.clone()
    }

    /// Reads the files for an attempt to connect that may take `timeout` in all, and returns the last usable value.
    /// Cancelling it has no effect on later calls.
    pub async fn current(&self, timeout: Duration) -> Arc<T> {
        let reading_since = self.0.state.lock().reading_since;
        // A read that hangs delays only the attempts that begin shortly after it.
        let elapsed = reading_since.map_or(Duration::ZERO, |start| Moment::now().since(start));
        if self.0.build.is_some()
            && let Some(remaining) = (timeout / 4).checked_sub(elapsed)
        {
            let _ = tokio::time::timeout(remaining, self.reload_on_own_thread()).await;
        }
        self.last()
    }

    /// Like [`current`](Reloading::current), but reads on this thread.
    #[cfg(feature = "mysql")]
    pub(crate) fn current_blocking(&self) -> Arc<T> {
        if let Ok(reader) = self.0.reader.clone().try_lock_owned() {
            self.reload(reader, || {});
        }
        self.last()
    }

    async fn reload_on_own_thread(&self) {
        let reads_before = self.0.state.lock().reads_started;
        let reader = self.0.reader.clone().lock_owned().await;
        // A read that began after this call is recent enough, so concurrent attempts share one.
        if self.0.state.lock().reads_started > reads_before {
            return;
        }
        let this = self.clone();
        let (sender, finished) = oneshot::channel::<()>();
        let thread = std::thread::Builder::new().name("tenure-tls-files".to_owned());
        // If there is no thread, the sender is dropped too, and the last value applies.
        let _ = thread.spawn(move || this.reload(reader, || drop(sender)));
        let _ = finished.await;
    }

    /// Calls `finish` before it logs, because a log can block too.
    fn reload(&self, mut reader: OwnedMutexGuard<Reader>, finish: impl FnOnce()) {
        let Some(build) = &self.0.build else { return };
        let previous = {
            let mut state = self.0.state.lock();
            state.reads_started += 1;
            state.reading_since = Some(Moment::now());
            state.files.clone()
        };
        let outcome = previous.try_map(File::reloaded).and_then(|files| {
            if files != previous {
                let value = Arc::new(build(&files)?);
                let mut state = self.0.state.lock();
                state.files = files;
                state.value = value;
            }
            Ok(())
        });
        self.0.state.lock().reading_since = None;
        let failure = outcome.err().map(|error| error.to_string());
        let new_failure = failure.clone().filter(|_| failure != reader.failure);
        reader.failure = failure;
        drop(reader);
        finish();
        if let Some(error) = new_failure {
            tracing::warn!(target: LOG_TARGET, %error, "the certificate files are unusable, so new connections use their previous contents");
        }
    }
}

impl<T> Clone for Reloading<T> {
    fn clone(&self) -> Reloading<T> {
        Reloading(self.0.clone())
    }
}

impl<T> fmt::Debug for Reloading<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reloading").finish_non_exhaustive()
    }
}
