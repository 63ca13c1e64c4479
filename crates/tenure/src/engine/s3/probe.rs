//! Checks that a store can keep a lock, before the first one is written.
//!
//! If a store ignores a false condition, every client holds every lock. If it rejects a true condition, or denies
//! overwrites, a lock can be acquired but neither renewed nor released.
//!
//! A *probe* is an object whose content never changes and that nobody deletes, so each request for it may be repeated
//! or arrive late. Each check takes one of many at random, because accepted writes of one object interfere with each
//! other: some stores throttle them, SeaweedFS delays them for seconds, and with KMS each changes the ETag.

#[cfg(test)]
mod tests;

use std::time::Duration;

use super::bucket::{Bucket, Dialect, Put};
use crate::base::error::{Error, ErrorKind, Result};
use crate::engine::cas::Version;

/// The name of the shared probe, with which the others begin. No key maps to it, because no cell has an underscore.
const PROBE: &str = "_tenure-probe";
const BODY: &str =
    r#"{"purpose":"Tenure checks with this object that the store enforces conditional writes."}"#;
/// A well-formed ETag that no probe has.
const FALSE_ETAG: &str = "\"0123456789abcdef0123456789abcdef\"";
/// The number of hexadecimal digits in the name of a random probe, which limits a prefix to 256 of them.
const SUFFIX_DIGITS: usize = 2;
/// How many probes one check tries.
const MAX_PROBES: usize = 5;
/// How often a request is sent while it meets conflicts, throttling or transient errors.
const MAX_ATTEMPTS: u32 = 4;
/// The range of the random delay between attempts grows by this much with each one.
const JITTER_STEP: Duration = Duration::from_millis(200);

#[derive(Clone)]
pub(super) struct Probe<'a> {
    bucket: &'a Bucket,
    /// It applies to each request.
    timeout: Duration,
    name: String,
    dialect: Dialect,
}

impl Probe<'_> {
    pub(super) fn shared(bucket: &Bucket, timeout: Duration) -> Probe<'_> {
        Probe { bucket, timeout, name: PROBE.to_owned(), dialect: Dialect::default() }
    }

    /// Returns the probe's version, if it exists.
    pub(super) async fn read(&self) -> Result<Option<Version>> {
        let reading = self.send(|| self.bucket.get(&self.name)).await?;
        Ok(reading.cell.map(|cell| cell.version))
    }

    /// Checks only that renewals are permitted, because Amazon documents both conditions. Amazon authorizes a write
    /// before it evaluates the condition, so a false ETag suffices, and changes nothing.
    pub(super) async fn check_amazon(self) -> Result<Dialect> {
        let denial = match self.put(Some(&Version::new(FALSE_ETAG)), self.dialect).await {
            Err(error) if error.kind() == ErrorKind::Denied => error,
            result => return result.map(|_| self.dialect),
        };
        match self.put(None, self.dialect).await {
            // A policy may name only the objects of certain locks, and then the probe says nothing about those.
            Err(error) if error.kind() == ErrorKind::Denied => Ok(self.dialect),
            Err(error) => Err(error),
            Ok(_) => Err(denial),
        }
    }

    /// Checks a store with a custom endpoint, and returns the dialect in which it has passed.
    pub(super) async fn check_compatible(self) -> Result<Dialect> {
        for _ in 0..MAX_PROBES {
            let random = self.bucket.background.owner().to_string();
            let name = format!("{PROBE}-{}", &random[random.len() - SUFFIX_DIGITS..]);
            let probe = Probe { name, ..self.clone() };
            let checked = match probe.check_unless_contended().await {
                // A policy may name only the shared probe.
                Err(error) if error.kind() == ErrorKind::Denied => {
                    self.clone().check_unless_contended().await
                }
                checked => checked,
            };
            if let Some(dialect) = checked? {
                return Ok(dialect);
            }
        }
        let what = format!("the store kept throttling or failing conditional writes of the objects {PROBE}*");
        Err(Error::new(ErrorKind::Unavailable, what).advice("check whether the store is overloaded"))
    }

    async fn check_unless_contended(mut self) -> Result<Option<Dialect>> {
        match self.check_conditions().await {
            Ok(()) => Ok(Some(self.dialect)),
            Err(error) if error.is_contended() => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn check_conditions(&mut self) -> Result<()> {
        // The first create succeeds legitimately if the probe does not exist yet.
        if self.is_accepted(None).await? && self.is_accepted(None).await? {
            return Err(ignored("If-None-Match", "created an object that already existed"));
        }
        let current = self.read().await?.ok_or_else(contended)?;
        // The false ETag always has the form of the true one, because a store may ignore a header that it cannot parse.
        let is_quoted = current.as_bytes().ends_with(b"\"");
        let other = Version::new(if is_quoted { FALSE_ETAG } else { FALSE_ETAG.trim_matches('"') });
        for unquotes_etag in [false, true] {
            self.dialect.unquotes_etag = unquotes_etag;
            if self.is_accepted(Some(&other)).await? {
                return Err(ignored("If-Match", "replaced an object that had another ETag"));
            }
            if self.is_accepted(Some(&current)).await? {
                return Ok(());
            }
            if self.read().await?.as_ref() != Some(&current) {
                return Err(contended());
            }
        }
        let what = "the store rejects If-Match with an object's current ETag, so it cannot renew locks";
        Err(Error::new(ErrorKind::Unsupported, what)
            .advice("upgrade the store, check that no proxy changes ETags, or use another engine"))
    }

    /// Writes the probe until the store has either accepted the write or rejected its condition.
    async fn is_accepted(&mut self, expected: Option<&Version>) -> Result<bool> {
        for attempt in 1..=MAX_ATTEMPTS {
            match self.put_with_optional_checksum(expected).await? {
                Put::Stored { .. } => return Ok(true),
                Put::ConditionFailed => return Ok(false),
                Put::Undecided { .. } if attempt == MAX_ATTEMPTS => {}
                Put::Undecided { pause } => {
                    let jitter = self.bucket.background.jitter(Duration::ZERO..JITTER_STEP * attempt);
                    tokio::time::sleep(pause.min(self.timeout) + jitter).await;
                }
            }
        }
        Err(contended())
    }

    /// Omits the checksum from now on if only that makes the store understand the write.
    async fn put_with_optional_checksum(&mut self, expected: Option<&Version>) -> Result<Put> {
        let rejection = match self.put(expected, self.dialect).await {
            Err(error) if matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Unsupported) => error,
            result => return result,
        };
        let dialect = Dialect { omits_checksum: true, ..self.dialect };
        match self.put(expected, dialect).await {
            Ok(put) => {
                self.dialect = dialect;
                Ok(put)
            }
            Err(error) if error.kind() == ErrorKind::Invalid => Err(rejection),
            Err(error) => Err(error),
        }
    }

    async fn put(&self, expected: Option<&Version>, dialect: Dialect) -> Result<Put> {
        match self.send(|| self.bucket.put(&self.name, expected, BODY, dialect)).await {
            Err(error) if expected.is_some() && error.kind() == ErrorKind::Denied => {
                Err(error.prefixed("an overwrite, which renewals need, was denied: "))
            }
            result => result,
        }
    }

    /// Sends a request, and repeats it after transient errors. Two timeouts end that early.
    async fn send<T, F>(&self, request: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let background = &self.bucket.background;
        let begun = background.now();
        for attempt in 1..MAX_ATTEMPTS {
            match within(self.timeout, request()).await {
                Err(error) if error.is_unavailable() && background.now().since(begun) < self.timeout * 2 => {}
                result => return result,
            }
            tokio::time::sleep(background.jitter(JITTER_STEP / 2..JITTER_STEP * attempt)).await;
        }
        within(self.timeout, request()).await
    }
}

/// Applies a timeout to a request that changes no lock, whatever becomes of it.
async fn within<T>(timeout: Duration, request: impl Future<Output = Result<T>>) -> Result<T> {
    let result = tokio::time::timeout(timeout, request).await.map_err(|_| {
        Error::new(ErrorKind::Unavailable, format!("the store did not reply within {timeout:?}"))
            .advice("check the endpoint and any proxy, or raise timeout in the URL")
    });
    result?.map_err(Error::surely)
}

/// This error must not leave the module, because a waiter would retry it forever.
fn contended() -> Error {
    Error::new(ErrorKind::Unavailable, "other writes interfered with the probe").contended()
}

fn ignored(header: &str, evidence: &str) -> Error {
    let what = format!("the store ignores {header}, so it cannot hold locks: it {evidence}");
    Error::new(ErrorKind::Unsupported, what)
        .advice("upgrade the store, check that no proxy removes the header, or use another engine")
}
