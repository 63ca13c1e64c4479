//! The error type of this crate.

use std::error::Error as StdError;
use std::sync::Arc;
use std::{fmt, io};

use super::key::{Key, quoted};
use super::time::Moment;

/// The result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The kind of a failure. More kinds may be added.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// An input, such as a key, a TTL or a URL, was rejected before any request was sent.
    Invalid,
    /// The engine cannot perform the operation soundly.
    Unsupported,
    /// The key holds data that is not a lock. The data was left unchanged.
    NotALock,
    /// The store rejected the login, or a required permission is missing.
    Denied,
    /// The store could not be reached, or did not reply in time.
    Unavailable,
    /// The lock was not granted before the timeout.
    TimedOut,
    /// The lease was lost.
    Lost,
    /// A documented limit was reached, such as the maximum length of a queue.
    Full,
    /// The client was closed.
    Closed,
    /// The store sent an unexpected reply, or Tenure has a bug.
    Internal,
    /// The run of the job's [tick](crate::Once::tick) has failed, and the job does not retry failed runs.
    RunFailed,
    /// The job may have run for its scheduled time without a record, because Redis has since been promoted, or
    /// restarted without an append-only file. The job was not run.
    RunUnknown,
}

impl fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ErrorKind::Invalid => "invalid input",
            ErrorKind::Unsupported => "unsupported operation",
            ErrorKind::NotALock => "not a lock",
            ErrorKind::Denied => "access denied",
            ErrorKind::Unavailable => "store unavailable",
            ErrorKind::TimedOut => "timed out",
            ErrorKind::Lost => "lease lost",
            ErrorKind::Full => "limit reached",
            ErrorKind::Closed => "client closed",
            ErrorKind::Internal => "internal error",
            ErrorKind::RunFailed => "run failed",
            ErrorKind::RunUnknown => "run unknown",
        })
    }
}

/// The reason why a call failed.
///
/// The message names the operation, the key and the engine. It then says what happened, whether the request [may have
/// taken effect](Error::may_have_taken_effect), and what to do. Errors never contain secrets. Branch on the
/// [`kind`](Error::kind), because the wording of messages may change.
///
/// # Examples
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
/// # let tenure = tenure::connect("memory:").await?;
/// use std::time::Duration;
/// use tenure::ErrorKind;
///
/// match tenure.mutex("orders/42").acquire_within(Duration::from_secs(1)).await {
///     Ok(lease) => drop(lease),
///     Err(error) if error.kind() == ErrorKind::TimedOut => println!("the lock is busy"),
///     Err(error) => return Err(error),
/// }
/// # tenure.close().await }
/// ```
#[derive(Clone)]
pub struct Error(Arc<Inner>);

/// The operation, key and engine of a failed call, as far as they are known. [`Error::context`] returns it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Context {
    /// The function that was called, such as `acquire`.
    pub operation: Option<&'static str>,
    /// The key.
    pub key: Option<Key>,
    /// The name of the engine, such as `redis`.
    pub engine: Option<&'static str>,
}

/// A time in which a server that has just begun to serve grants no lock, so that earlier holders can stop.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RestartWait {
    pub(crate) ends_at: Moment,
    /// Whether this is the first server that the client has reached. All its acquires then wait, whatever their limit.
    pub(crate) is_first_server: bool,
}

#[derive(Clone)]
struct Inner {
    kind: ErrorKind,
    maybe: bool,
    at_connection_limit: bool,
    contended: bool,
    discarded: bool,
    inconclusive: bool,
    schema_missing: bool,
    mode_conflict: bool,
    quota_exceeded: bool,
    request_timeout: bool,
    server_untrusted: bool,
    restart_wait: Option<RestartWait>,
    what: String,
    advice: Option<String>,
    context: Context,
    source: Option<Arc<dyn StdError + Send + Sync>>,
}

impl Error {
    /// Creates an error in which `what` describes the cause. It is meant for tests and for the authors of engines.
    #[must_use]
    pub fn new(kind: ErrorKind, what: impl Into<String>) -> Error {
        Error(Arc::new(Inner {
            kind,
            maybe: false,
            at_connection_limit: false,
            contended: false,
            discarded: false,
            inconclusive: false,
            schema_missing: false,
            mode_conflict: false,
            quota_exceeded: false,
            request_timeout: false,
            server_untrusted: false,
            restart_wait: None,
            what: what.into(),
            advice: None,
            context: Context::default(),
            source: None,
        }))
    }

    fn with(mut self, change: impl FnOnce(&mut Inner)) -> Error {
        change(Arc::make_mut(&mut self.0));
        self
    }

    /// Marks that the request may have reached the store and taken effect.
    #[must_use]
    pub fn maybe(self) -> Error {
        self.with(|inner| inner.maybe = true)
    }

    /// Marks that the request cannot have taken effect, which undoes [`maybe`](Error::maybe).
    pub(crate) fn surely(self) -> Error {
        self.with(|inner| inner.maybe = false)
    }

    /// Marks that the store is [at its connection limit](Error::is_at_connection_limit).
    #[must_use]
    pub fn at_connection_limit(self) -> Error {
        self.with(|inner| inner.at_connection_limit = true)
    }

    /// Marks that the store replied but was busy with other clients of the same key, which is not an outage.
    #[must_use]
    pub fn contended(self) -> Error {
        self.with(|inner| inner.contended = true)
    }

    /// Returns whether the store replied, but was busy with other requests for the same key.
    #[doc(hidden)]
    #[must_use]
    pub fn is_contended(&self) -> bool {
        self.0.contended
    }

    /// Returns whether an engine has discarded the request, because no caller waits for it.
    #[doc(hidden)]
    #[must_use]
    pub fn is_discarded(&self) -> bool {
        self.0.discarded
    }

    /// Marks an `Unavailable` error that does not prove an outage, because a healthy store can cause it too.
    #[must_use]
    pub fn inconclusive(self) -> Error {
        self.with(|inner| inner.inconclusive = true)
    }

    /// Marks that the server grants no lock yet, which is not an outage.
    #[cfg(feature = "redis-plain")]
    pub(crate) fn delayed_by(self, wait: RestartWait) -> Error {
        self.inconclusive().with(|inner| inner.restart_wait = Some(wait))
    }

    pub(crate) fn restart_wait(&self) -> Option<RestartWait> {
        self.0.restart_wait
    }

    /// Returns whether this is evidence of an outage: a failed connection, a request timeout, an open breaker, or a
    /// reply that the store cannot serve. Nothing else degrades a lease or counts toward opening a breaker.
    pub(crate) fn is_outage(&self) -> bool {
        self.is_unavailable() && !self.0.contended && !self.0.inconclusive
    }

    /// Marks that the database [lacks Tenure's tables](Error::is_schema_missing).
    #[cfg(any(feature = "mysql", feature = "postgres"))]
    pub(crate) fn schema_missing(self) -> Error {
        self.with(|inner| inner.schema_missing = true)
    }

    /// Marks that the client or the server gave up waiting for a request.
    #[must_use]
    pub fn request_timeout(self) -> Error {
        self.with(|inner| inner.request_timeout = true)
    }

    pub(crate) fn is_request_timeout(&self) -> bool {
        self.0.request_timeout
    }

    /// Marks that the key is in use as another kind of lock.
    pub(crate) fn mode_conflict(self) -> Error {
        self.with(|inner| inner.mode_conflict = true)
    }

    /// Returns whether the key is in use as another kind of lock.
    #[doc(hidden)]
    #[must_use]
    pub fn is_mode_conflict(&self) -> bool {
        self.0.mode_conflict
    }

    /// Marks that the client has rejected the server's certificate.
    #[doc(hidden)]
    #[must_use]
    pub fn server_untrusted(self) -> Error {
        self.with(|inner| inner.server_untrusted = true)
    }

    /// Returns whether an error of the kind `Denied` means that the client has rejected the server's certificate.
    #[doc(hidden)]
    #[must_use]
    pub fn is_server_untrusted(&self) -> bool {
        self.0.server_untrusted
    }

    /// Marks that a store with queues is full itself.
    #[cfg(feature = "zookeeper")]
    pub(crate) fn quota_exceeded(self) -> Error {
        self.with(|inner| inner.quota_exceeded = true)
    }

    /// Returns whether an error of the kind `Full` concerns the store's quota instead of a queue.
    #[doc(hidden)]
    #[must_use]
    pub fn is_quota_exceeded(&self) -> bool {
        self.0.quota_exceeded
    }

    /// Sets the advice, which tells the reader what to do.
    #[must_use]
    pub fn advice(self, advice: impl Into<String>) -> Error {
        self.with(|inner| inner.advice = Some(advice.into()))
    }

    /// Sets the operation, unless it is already set.
    #[doc(hidden)]
    #[must_use]
    pub fn operation(self, operation: &'static str) -> Error {
        self.with(|inner| inner.context.operation = inner.context.operation.or(Some(operation)))
    }

    /// Sets the operation that the user called, replacing the engine's name for a step of it.
    pub(crate) fn called(self, operation: &'static str) -> Error {
        self.with(|inner| inner.context.operation = Some(operation))
    }

    /// Inserts `words` before the description.
    pub(crate) fn prefixed(self, words: &str) -> Error {
        self.with(|inner| inner.what.insert_str(0, words))
    }

    /// Names the caller's `whole` wait in the error of a step that had only `part` of it.
    pub(crate) fn for_whole_wait(self, part: std::time::Duration, whole: std::time::Duration) -> Error {
        self.with(|inner| {
            inner.what = inner.what.replace(&format!("within {part:?}"), &format!("within {whole:?}"))
        })
    }

    /// Adds words to the end of the cause.
    pub(crate) fn suffixed(self, words: &str) -> Error {
        self.with(|inner| inner.what.push_str(words))
    }

    /// Replaces the description.
    #[cfg(feature = "_servers")]
    pub(crate) fn described_as(self, what: String) -> Error {
        self.with(|inner| inner.what = what)
    }

    /// Applies `change` to the description and to the advice.
    pub(crate) fn reworded(self, change: impl Fn(&str) -> String) -> Error {
        self.with(|inner| {
            inner.what = change(&inner.what);
            inner.advice = inner.advice.as_deref().map(change);
        })
    }

    /// Appends the description of `cause`, and takes its advice. The advice stays apart from the description, so that
    /// later remarks do not follow it.
    #[cfg(feature = "redis-plain")]
    pub(crate) fn because_of(self, cause: &Error) -> Error {
        self.with(|inner| {
            inner.what = format!("{}: {}", inner.what, cause.what());
            inner.advice.clone_from(&cause.0.advice);
        })
    }

    /// Adds advice after any that the error already has.
    pub(crate) fn more_advice(self, more: &str) -> Error {
        let advice =
            self.0.advice.as_ref().map_or_else(|| more.to_owned(), |first| format!("{first}; {more}"));
        self.advice(advice)
    }

    pub(crate) fn without_source(self) -> Error {
        self.with(|inner| inner.source = None)
    }

    /// Sets the key, unless it is already set.
    #[doc(hidden)]
    #[must_use]
    pub fn key(self, key: &Key) -> Error {
        self.with(|inner| inner.context.key = inner.context.key.take().or_else(|| Some(key.clone())))
    }

    /// Sets the engine, unless it is already set.
    #[doc(hidden)]
    #[must_use]
    pub fn engine(self, engine: &'static str) -> Error {
        self.with(|inner| inner.context.engine = inner.context.engine.or(Some(engine)))
    }

    /// Sets the engine, replacing the name of the engine that it is built on.
    pub(crate) fn within(self, engine: &'static str) -> Error {
        self.with(|inner| inner.context.engine = Some(engine))
    }

    /// Sets the underlying error.
    #[must_use]
    pub fn source_error(self, source: impl StdError + Send + Sync + 'static) -> Error {
        self.with(|inner| inner.source = Some(Arc::new(source)))
    }

    pub(crate) fn boxed_source(self, source: Box<dyn StdError + Send + Sync>) -> Error {
        self.with(|inner| inner.source = Some(source.into()))
    }

    /// Returns the kind of the failure.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// Returns the operation, the key and the engine.
    #[doc(alias("operation", "key", "engine"))]
    #[must_use]
    pub fn context(&self) -> &Context {
        &self.0.context
    }

    /// Returns the part of the message that tells the reader what to do, if there is one.
    #[doc(alias("hint", "help"))]
    #[must_use]
    pub fn get_advice(&self) -> Option<&str> {
        self.0.advice.as_deref()
    }

    /// Returns the description of the cause, without the context or the advice.
    #[doc(alias("message", "reason"))]
    #[must_use]
    pub fn what(&self) -> &str {
        &self.0.what
    }

    /// Returns whether the request may have reached the store and taken effect. If this is `false`, it certainly did
    /// not.
    #[doc(alias("indeterminate", "ambiguous"))]
    #[must_use]
    pub fn may_have_taken_effect(&self) -> bool {
        self.0.maybe
    }

    /// Returns whether the store is running but at its connection limit.
    #[doc(alias = "too_many_connections")]
    #[must_use]
    pub fn is_at_connection_limit(&self) -> bool {
        self.0.at_connection_limit
    }

    /// Returns whether the store could not be reached, or did not reply in time.
    #[must_use]
    pub fn is_unavailable(&self) -> bool {
        self.0.kind == ErrorKind::Unavailable
    }

    /// Returns whether the database lacks Tenure's tables, which [`init`](crate::init()) creates, or one of their
    /// unique keys, as during a restore. The kind is `Unsupported`, but the same call can succeed later.
    #[must_use]
    pub fn is_schema_missing(&self) -> bool {
        self.0.schema_missing
    }

    /// Returns whether the timeout passed before the lock was granted.
    #[must_use]
    pub fn is_timed_out(&self) -> bool {
        self.0.kind == ErrorKind::TimedOut
    }

    /// Returns whether the lease was lost.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.0.kind == ErrorKind::Lost
    }
}

pub(crate) fn closed() -> Error {
    Error::new(ErrorKind::Closed, "the client was closed")
}

/// Returns the error for a request that was not sent, because its callers have left. It is neither a reply of the store
/// nor an outage.
pub(crate) fn discarded() -> Error {
    let error =
        Error::new(ErrorKind::Unavailable, "the request was not sent, because no caller waits for it");
    error.inconclusive().with(|inner| inner.discarded = true)
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let inner = &*self.0;
        let mut has_context = false;
        let Context { operation, key, engine } = &inner.context;
        if let Some(operation) = operation {
            f.write_str(operation)?;
            has_context = true;
        }
        if let Some(key) = key {
            write!(f, "{}{}", if has_context { " " } else { "" }, quoted(key.as_str()))?;
            has_context = true;
        }
        if let Some(engine) = engine {
            write!(f, "{}on {engine}", if has_context { " " } else { "" })?;
            has_context = true;
        }
        write!(f, "{}{}", if has_context { ": " } else { "" }, inner.what)?;
        if inner.maybe {
            f.write_str("; it may have taken effect")?;
        }
        if let Some(advice) = &inner.advice {
            write!(f, "; {advice}")?;
        }
        Ok(())
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {self}", self.0.kind)?;
        if let Some(source) = &self.0.source {
            write!(f, " (caused by: {source})")?;
        }
        Ok(())
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.0.source.as_ref().map(|source| &**source as &(dyn StdError + 'static))
    }
}

/// Wraps the error, which `io::Error::downcast` returns again.
impl From<Error> for io::Error {
    fn from(error: Error) -> io::Error {
        let kind = match error.kind() {
            ErrorKind::Invalid => io::ErrorKind::InvalidInput,
            ErrorKind::Unsupported => io::ErrorKind::Unsupported,
            ErrorKind::NotALock => io::ErrorKind::InvalidData,
            ErrorKind::Denied => io::ErrorKind::PermissionDenied,
            ErrorKind::TimedOut => io::ErrorKind::TimedOut,
            ErrorKind::Unavailable
            | ErrorKind::Lost
            | ErrorKind::Full
            | ErrorKind::Closed
            | ErrorKind::Internal
            | ErrorKind::RunFailed
            | ErrorKind::RunUnknown => io::ErrorKind::Other,
        };
        io::Error::new(kind, error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_has_the_context_the_cause_and_the_advice() {
        let error = Error::new(ErrorKind::Unavailable, "the connection was cut before the answer came")
            .maybe()
            .advice("it will be undone")
            .operation("acquire")
            .key(&Key::new("orders/42").unwrap())
            .engine("redis");
        assert_eq!(
            error.to_string(),
            "acquire \"orders/42\" on redis: the connection was cut before the answer came; \
             it may have taken effect; it will be undone"
        );
        assert_eq!(error.clone().operation("release").to_string(), error.to_string());
        let Context { operation, key, engine } = error.context();
        assert_eq!(
            (*operation, key.as_ref().map(Key::as_str), *engine),
            (Some("acquire"), Some("orders/42"), Some("redis"))
        );
        assert_eq!(error.what(), "the connection was cut before the answer came");
        let error = Error::new(ErrorKind::TimedOut, "busy").key(&Key::new(r"App\Jobs\Import").unwrap());
        assert_eq!(error.to_string(), r"'App\Jobs\Import': busy", "it can be copied into a shell");
    }
}
