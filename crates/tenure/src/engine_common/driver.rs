//! The behavior that all built-in engines share: they validate acquire requests, and add the operation, the key and the
//! engine's name to every error.

use std::any::Any;
use std::fmt::Debug;
use std::time::Duration;

use async_trait::async_trait;

#[cfg(feature = "_servers")]
use crate::base::error::ErrorKind;
use crate::base::error::{Error, Result};
use crate::base::guarantees::Guarantees;
use crate::base::key::Key;
use crate::base::time::check_ttl;
use crate::contract::check_permits;
use crate::contract::interest::Interest;
use crate::contract::{
    AcquireRequest, Answer, Cursor, Engine, Grant, LockEntry, LossHints, Page, PrunePage, RateReply,
    RateRequest, RateTake, Record, RecordPage, Released, Renewed, View,
};

/// The store-specific part of an [`Engine`], with the same contract. Every `Driver` is an `Engine`, and the blanket
/// implementation adds the operation, the key and the engine's name to its errors.
pub(crate) trait Driver: Debug + Any + Send + Sync {
    fn guarantees(&self) -> Guarantees;

    /// Tries to acquire a key. The caller has already validated the TTL and the mode.
    fn acquire(&self, request: &AcquireRequest) -> impl Future<Output = Result<Answer>> + Send;

    /// Changes the mode and the value of a held lock. It has no default, because no built-in engine may create a lock
    /// here.
    fn update_lock(&self, entry: &LockEntry, value: &[u8]) -> impl Future<Output = Result<Grant>> + Send;

    /// Renews entries, of which there is at least one. An error applies to every entry.
    fn renew(&self, entries: &[LockEntry]) -> impl Future<Output = Result<Vec<Renewed>>> + Send;

    fn renew_once(&self, entries: &[LockEntry]) -> impl Future<Output = Result<Vec<Renewed>>> + Send {
        Driver::renew(self, entries)
    }

    fn renewal_group(&self, _entry: &LockEntry) -> u64 {
        0
    }

    fn release(&self, entry: &LockEntry) -> impl Future<Output = Result<Released>> + Send;

    fn write_record(&self, entry: &LockEntry, record: &Record) -> impl Future<Output = Result<()>> + Send;

    fn inspect(&self, key: &Key) -> impl Future<Output = Result<View>> + Send;

    /// Calls `inspect` by default, which suits a store that has no queue, or cannot read its holders alone.
    fn inspect_holders(&self, key: &Key) -> impl Future<Output = Result<View>> + Send {
        Driver::inspect(self, key)
    }

    fn list(&self, starts_with: &str, after: Option<Cursor>) -> impl Future<Output = Result<Page>> + Send;

    fn list_records(
        &self,
        _starts_with: &str,
        _after: Option<Cursor>,
    ) -> impl Future<Output = Result<RecordPage>> + Send {
        std::future::ready(Err(crate::contract::cannot_list_records()))
    }

    fn time(&self, key: &Key) -> impl Future<Output = Result<Duration>> + Send;

    fn records_complete_since(&self, _key: &Key) -> Option<Duration> {
        None
    }

    /// Deletes nothing by default, which suits a store that keeps neither run records nor unused keys.
    fn prune(
        &self,
        _idle: Duration,
        _after: Option<Cursor>,
    ) -> impl Future<Output = Result<PrunePage>> + Send {
        std::future::ready(Ok(PrunePage::default()))
    }

    fn rate_limit(&self, _request: &RateRequest) -> impl Future<Output = Result<Vec<RateReply>>> + Send {
        std::future::ready(Err(crate::contract::no_rate_limits()))
    }

    fn takeover_delay(&self) -> Option<Duration> {
        Some(Duration::ZERO)
    }

    /// Ignores the callback for loss hints by default, because most stores detect a loss only through renewals.
    fn on_loss_hint(&self, _hints: LossHints) {}
}

// Rustdoc would show this implementation with a trait that programs cannot see.
#[doc(hidden)]
#[async_trait]
impl<D: Driver> Engine for D {
    fn promises(&self) -> Guarantees {
        Driver::guarantees(self)
    }

    async fn claim(&self, request: &AcquireRequest) -> Result<Answer> {
        let with_context = with_context(self, "claim", &request.key);
        check_ttl(request.term, &Driver::guarantees(self)).map_err(&with_context)?;
        check_permits(request.mode).map_err(&with_context)?;
        Driver::acquire(self, request).await.map_err(with_context)
    }

    async fn update_lock(&self, entry: &LockEntry, value: &[u8]) -> Result<Grant> {
        let with_context = with_context(self, "update_lock", &entry.key);
        check_permits(entry.mode).map_err(&with_context)?;
        Driver::update_lock(self, entry, value).await.map_err(with_context)
    }

    async fn renew(&self, entries: &[LockEntry]) -> Vec<Renewed> {
        if entries.is_empty() {
            return Vec::new();
        }
        one_reply_each(self, entries, interest_in(self, entries).scope(Driver::renew(self, entries)).await)
    }

    async fn renew_once(&self, entries: &[LockEntry]) -> Vec<Renewed> {
        if entries.is_empty() {
            return Vec::new();
        }
        one_reply_each(
            self,
            entries,
            interest_in(self, entries).scope(Driver::renew_once(self, entries)).await,
        )
    }

    fn renewal_group(&self, entry: &LockEntry) -> u64 {
        Driver::renewal_group(self, entry)
    }

    async fn release(&self, entry: &LockEntry) -> Result<Released> {
        Driver::release(self, entry).await.map_err(with_context(self, "release", &entry.key))
    }

    async fn note(&self, entry: &LockEntry, record: &Record) -> Result<()> {
        Driver::write_record(self, entry, record).await.map_err(with_context(self, "note", &entry.key))
    }

    async fn look(&self, key: &Key) -> Result<View> {
        Driver::inspect(self, key).await.map_err(with_context(self, "look", key))
    }

    async fn inspect_holders(&self, key: &Key) -> Result<View> {
        Driver::inspect_holders(self, key).await.map_err(with_context(self, "look", key))
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        let page = Driver::list(self, starts_with, after).await;
        page.map_err(|error| error.operation("list").within(Driver::guarantees(self).engine))
    }

    async fn list_records(&self, starts_with: &str, after: Option<Cursor>) -> Result<RecordPage> {
        let page = Driver::list_records(self, starts_with, after).await;
        page.map_err(|error| error.operation("list").within(Driver::guarantees(self).engine))
    }

    async fn prune(&self, idle: Duration, after: Option<Cursor>) -> Result<PrunePage> {
        let page = Driver::prune(self, idle, after).await;
        page.map_err(|error| error.operation("prune").within(Driver::guarantees(self).engine))
    }

    async fn rate_limit(&self, request: &RateRequest) -> Result<Vec<RateReply>> {
        let with_context = with_context(self, "rate_limit", &request.name);
        request.takes.iter().try_for_each(RateTake::check).map_err(&with_context)?;
        Driver::rate_limit(self, request).await.map_err(with_context)
    }

    async fn time(&self, key: &Key) -> Result<Duration> {
        Driver::time(self, key).await.map_err(with_context(self, "time", key))
    }

    fn records_complete_since(&self, key: &Key) -> Option<Duration> {
        Driver::records_complete_since(self, key)
    }

    fn takeover_delay(&self) -> Option<Duration> {
        Driver::takeover_delay(self)
    }

    fn on_doubt(&self, hints: LossHints) {
        Driver::on_loss_hint(self, hints);
    }
}

/// Whether an inspection reads the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Waiters {
    Listed,
    Omitted,
}

/// Returns the interest that applies to a batch of renewals.
///
/// A batch has several groups if a wrapper does not forward `renewal_group`. It then gets the ordinary timeout, because
/// one unanswered group would otherwise withhold the replies of all others.
fn interest_in(driver: &impl Driver, entries: &[LockEntry]) -> Interest {
    let mut groups = entries.iter().map(|entry| driver.renewal_group(entry));
    let first = groups.next();
    if groups.all(|group| Some(group) == first) { Interest::current() } else { Interest::default() }
}

/// Returns the renewal group for a server or a key. It is the same in every run, so that a simulation can be replayed.
#[cfg(any(
    feature = "cas",
    feature = "etcd",
    feature = "mysql",
    feature = "postgres",
    feature = "redis-plain"
))]
pub(crate) fn group_of(subject: impl std::hash::Hash) -> u64 {
    std::hash::BuildHasher::hash_one(&foldhash::quality::FixedState::default(), subject)
}

/// Returns one reply per entry. An error of the whole batch is copied to each entry, and every error gets its context.
fn one_reply_each(driver: &impl Driver, entries: &[LockEntry], batch: Result<Vec<Renewed>>) -> Vec<Renewed> {
    let all_unknown = |error: Error| entries.iter().map(|_| Renewed::Unknown(error.clone())).collect();
    let add_context = |(answer, entry): (Renewed, &LockEntry)| match answer {
        Renewed::Unknown(error) => Renewed::Unknown(with_context(driver, "renew", &entry.key)(error)),
        answer => answer,
    };
    batch.unwrap_or_else(all_unknown).into_iter().zip(entries).map(add_context).collect()
}

/// Returns a function that adds the operation, the key and the engine's name to an error.
fn with_context(driver: &impl Driver, operation: &'static str, key: &Key) -> impl Fn(Error) -> Error {
    move |error| error.operation(operation).key(key).within(Driver::guarantees(driver).engine)
}

/// Rejects a value that is too large for a store with a message size limit.
#[cfg(feature = "_servers")]
pub(crate) fn check_value(request: &AcquireRequest) -> Result<()> {
    let max_length = crate::contract::MAX_LEADER_VALUE_BYTES;
    let length = request.value.len();
    if length > max_length {
        let what = format!("the value must be at most {max_length} bytes long, but has {length} bytes");
        return Err(Error::new(ErrorKind::Invalid, what));
    }
    Ok(())
}
