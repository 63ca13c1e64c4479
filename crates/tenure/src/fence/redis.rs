//! Fencing for data in Redis. One Lua script checks the token and performs the write atomically.
//!
//! This module needs the feature `fence-redis`, and works with any async connection of the `redis` crate.
//!
//! ```no_run
//! # async fn run(lease: &tenure::Lease, connection: &mut redis::aio::MultiplexedConnection)
//! # -> Result<(), tenure::fence::FenceError> {
//! let fence = tenure::fence::redis::Fence::new();
//! fence.set(connection, "account/7", "100", lease).await?;
//! // You can also fence your own script. It sees only its own KEYS and ARGV.
//! let left: i64 = fence
//!     .script("return redis.call('DECRBY', KEYS[1], ARGV[1])")
//!     .key("account/7")
//!     .arg("30")
//!     .run(connection, lease)
//!     .await?;
//! # Ok(()) }
//! ```
//!
//! The high-water mark of a write is a hash that is named after the write's first key, such as
//! `tenure:fence:{account/7}`. The mark and all keys of a write share a hash slot. The fence is therefore compatible
//! with Redis Cluster, although it is tested only on single servers.
//!
//! A mark does not expire unless you call [`expiring`](Fence::expiring). If a mark disappears through expiry, eviction,
//! a flush or a failover, stale holders are admitted until the next holder enters.

use std::time::Duration;

use redis::aio::ConnectionLike;
use redis::{FromRedisValue, RedisError, Script, ToRedisArgs, Value};

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::quoted;
use crate::contract::Mode;
use crate::fence::mark::check_fenceable;
use crate::fence::stamp::check_name;
use crate::fence::{FenceError, Mark, Stamp};

/// The start of every fenced script, which checks the token and raises the mark. It compares tokens as strings, because
/// Lua's numbers are doubles and cannot represent all tokens.
const BEFORE: &str = include_str!("redis/before.lua");
const AFTER: &str = include_str!("redis/after.lua");
const SHOW: &str = "return redis.call('HMGET', KEYS[1], 'engine', 'realm', 'key', 'writers', 'readers')";

/// The error codes of a server that cannot serve requests for the time being.
const OUTAGES: &[&str] =
    &["BUSY", "CLUSTERDOWN", "LOADING", "MASTERDOWN", "MISCONF", "NOREPLICAS", "OOM", "READONLY", "TRYAGAIN"];
/// The error codes of a rejected login or a missing permission.
const DENIALS: &[&str] = &["NOAUTH", "NOPERM", "WRONGPASS"];

/// A fence that stores its high-water marks in Redis, next to the data that it protects.
///
/// Create it once and clone it, which is cheap. The [module documentation](crate::fence::redis) has an example.
#[derive(Clone, Debug, Default)]
pub struct Fence {
    realm: Option<String>,
    expiry: Option<Duration>,
}

/// A stored high-water mark and the lock that it belongs to.
#[doc(alias = "MarkInfo")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Shown {
    /// The engine of the lock.
    pub engine: String,
    /// The realm (deployment) of the engine, or an empty string if none was named.
    pub realm: String,
    /// The key of the lock.
    pub key: String,
    /// The highest fencing tokens seen so far.
    pub mark: Mark,
}

impl Fence {
    /// Creates a fence that has no realm and whose marks never expire.
    #[must_use]
    pub fn new() -> Fence {
        Fence::default()
    }

    /// Sets the realm (deployment) for stamps that do not name one. See [one mark, one
    /// lock](crate::fence#one-mark-one-lock).
    ///
    /// # Errors
    /// `Invalid` if the name is empty, is longer than 128 bytes or contains a control character.
    pub fn in_realm(mut self, realm: &str) -> Result<Fence> {
        check_name("the realm name", realm)?;
        self.realm = Some(realm.to_owned());
        Ok(self)
    }

    /// Makes each mark expire when no holder has entered it for the duration `after`.
    ///
    /// An expired mark rejects nothing, so `after` must be longer than any holder can be delayed.
    #[doc(alias = "ttl")]
    #[must_use]
    pub fn expiring(mut self, after: Duration) -> Fence {
        self.expiry = Some(after);
        self
    }

    /// Checks a fencing token and raises the high-water mark of `key`, without writing any data.
    ///
    /// # Errors
    /// The same as for [`set`](Fence::set).
    ///
    /// # Cancel safety
    /// The same as for [`set`](Fence::set).
    #[doc(alias = "check", alias = "validate", alias = "check_token")]
    pub async fn enter(
        &self,
        connection: &mut (impl ConnectionLike + Send),
        key: &str,
        stamp: impl Into<Stamp>,
    ) -> std::result::Result<(), FenceError> {
        self.script("").key(key).run::<()>(connection, stamp).await
    }

    /// Runs `SET key value` unless the fencing token is stale. The key gets no expiry.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use tenure::fence::FenceError;
    /// # async fn example(lease: &tenure::Lease, connection: &mut redis::aio::MultiplexedConnection)
    /// # -> Result<(), FenceError> {
    /// let fence = tenure::fence::redis::Fence::new();
    /// match fence.set(connection, "account/7", "100", lease).await {
    ///     Ok(()) => println!("written"),
    ///     Err(error) if error.is_stale() => println!("a newer holder has taken over"),
    ///     Err(error) => return Err(error),
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Stale`](FenceError::Stale), [`Mismatch`](FenceError::Mismatch), [`Unsupported`](FenceError::Unsupported) or
    /// [`Degraded`](FenceError::Degraded) if the stamp is rejected. In these cases nothing was written.
    ///
    /// [`Store`](FenceError::Store) if Redis rejected the request or was unreachable. The inner error reports whether
    /// the write may have taken effect. Its kinds include:
    ///
    /// - `Unavailable` during an outage, which includes a server that is full, is loading or is a replica.
    /// - `Denied` if a permission is missing.
    /// - `NotALock` if other data is stored under the name of the mark. That data is not modified.
    ///
    /// # Cancel safety
    /// If the future is dropped, the value may or may not have been written. Writing again is safe.
    pub async fn set(
        &self,
        connection: &mut (impl ConnectionLike + Send),
        key: &str,
        value: impl ToRedisArgs,
        stamp: impl Into<Stamp>,
    ) -> std::result::Result<(), FenceError> {
        let script = self.script("redis.call('SET', KEYS[1], ARGV[1])").key(key).arg(value);
        script.run::<()>(connection, stamp).await
    }

    /// Runs `SET key value PX expiry` unless the fencing token is stale.
    ///
    /// # Errors
    /// The same as for [`set`](Fence::set).
    ///
    /// # Cancel safety
    /// The same as for [`set`](Fence::set).
    #[doc(alias = "setex", alias = "psetex")]
    pub async fn set_expiring(
        &self,
        connection: &mut (impl ConnectionLike + Send),
        key: &str,
        value: impl ToRedisArgs,
        expiry: Duration,
        stamp: impl Into<Stamp>,
    ) -> std::result::Result<(), FenceError> {
        let script = self.script("redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])").key(key).arg(value);
        script.arg(millis(expiry)).run::<()>(connection, stamp).await
    }

    /// Runs `DEL key` unless the fencing token is stale, and returns whether the key existed. The mark is kept.
    ///
    /// # Errors
    /// The same as for [`set`](Fence::set).
    ///
    /// # Cancel safety
    /// The same as for [`set`](Fence::set).
    #[doc(alias = "delete")]
    pub async fn del(
        &self,
        connection: &mut (impl ConnectionLike + Send),
        key: &str,
        stamp: impl Into<Stamp>,
    ) -> std::result::Result<bool, FenceError> {
        self.script("return redis.call('DEL', KEYS[1])").key(key).run(connection, stamp).await
    }

    /// Runs `HSET key field value` unless the fencing token is stale, and returns whether the field is new.
    ///
    /// # Errors
    /// The same as for [`set`](Fence::set).
    ///
    /// # Cancel safety
    /// The same as for [`set`](Fence::set).
    pub async fn hset(
        &self,
        connection: &mut (impl ConnectionLike + Send),
        key: &str,
        field: impl ToRedisArgs,
        value: impl ToRedisArgs,
        stamp: impl Into<Stamp>,
    ) -> std::result::Result<bool, FenceError> {
        let script = self.script("return redis.call('HSET', KEYS[1], ARGV[1], ARGV[2])").key(key);
        script.arg(field).arg(value).run(connection, stamp).await
    }

    /// Wraps a Lua script so that it runs only if the fencing token is not stale.
    ///
    /// The script sees only its own `KEYS` and `ARGV`, and its return value becomes the result. Redis does not roll
    /// back a script that fails, so its earlier writes and the raised mark remain.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(lease: &tenure::Lease, connection: &mut redis::aio::MultiplexedConnection)
    /// # -> Result<(), tenure::fence::FenceError> {
    /// let fence = tenure::fence::redis::Fence::new();
    /// let balance: i64 = fence
    ///     .script("redis.call('RPUSH', KEYS[2], ARGV[1]) return redis.call('INCRBY', KEYS[1], ARGV[1])")
    ///     .key("{account/7}:balance")
    ///     .key("{account/7}:history")
    ///     .arg(25)
    ///     .run(connection, lease)
    ///     .await?;
    /// # Ok(()) }
    /// ```
    #[doc(alias = "eval", alias = "lua")]
    pub fn script(&self, body: &str) -> FencedScript<'_> {
        let script = Script::new(&format!("{BEFORE}{body}\n{AFTER}"));
        FencedScript { fence: self, script, keys: Vec::new(), arguments: Vec::new() }
    }

    /// Returns the high-water mark of `key`, or `None` if it has no mark.
    ///
    /// # Errors
    /// [`Store`](FenceError::Store) if the request fails.
    ///
    /// # Cancel safety
    /// This method only reads, so it is safe to cancel.
    #[doc(alias = "inspect")]
    pub async fn show(
        &self,
        connection: &mut (impl ConnectionLike + Send),
        key: &str,
    ) -> std::result::Result<Option<Shown>, FenceError> {
        let mark = mark_key(key).map_err(|error| error.called("show"))?;
        let fields = Script::new(SHOW).key(&mark).invoke_async::<[Option<String>; 5]>(connection).await;
        let fields = fields.map_err(|error| request_failed("show", error))?;
        let [Some(engine), Some(realm), Some(lock), writers, readers] = fields else { return Ok(None) };
        let number = |text: Option<String>| text.and_then(|text| text.parse().ok()).unwrap_or_default();
        let mark = Mark { writers: number(writers), readers: number(readers) };
        Ok(Some(Shown { engine, realm, key: lock, mark }))
    }

    /// Deletes the high-water mark of `key`, and returns whether it existed.
    ///
    /// Reset a mark after the lock has moved to another store, or after its store was restored from a backup. **Stale
    /// holders are not rejected until the next holder enters.**
    ///
    /// # Errors
    /// [`Store`](FenceError::Store) if the request fails.
    ///
    /// # Cancel safety
    /// If the future is dropped, the mark may or may not have been deleted.
    #[doc(alias = "clear")]
    pub async fn reset(
        &self,
        connection: &mut (impl ConnectionLike + Send),
        key: &str,
    ) -> std::result::Result<bool, FenceError> {
        let mark = mark_key(key).map_err(|error| error.called("reset"))?;
        let removed = redis::cmd("DEL").arg(mark).query_async(connection).await;
        Ok(removed.map_err(|error| request_failed("reset", error).maybe())?)
    }

    fn with_default_realm(&self, stamp: Stamp) -> Result<Stamp> {
        match &self.realm {
            Some(realm) if stamp.realm().is_none() => stamp.in_realm(realm.as_str()),
            _ => Ok(stamp),
        }
    }
}

/// A Lua script that checks a fencing token before it runs. Create one with [`Fence::script`].
#[must_use = "the script does nothing until you call `run`"]
pub struct FencedScript<'a> {
    fence: &'a Fence,
    script: Script,
    keys: Vec<String>,
    arguments: Vec<Vec<u8>>,
}

impl FencedScript<'_> {
    /// Appends a key to `KEYS`. The first key determines the mark, and all keys must be in its hash slot.
    pub fn key(mut self, key: impl Into<String>) -> Self {
        self.keys.push(key.into());
        self
    }

    /// Appends an argument to `ARGV`.
    pub fn arg(mut self, argument: impl ToRedisArgs) -> Self {
        self.arguments.extend(argument.to_redis_args());
        self
    }

    /// Checks the fencing token and runs the script.
    ///
    /// # Errors
    /// The same as for [`Fence::set`]. In addition, `Store` has the kind `Invalid` if there is no key or if the keys
    /// are in different hash slots. It has the kind `Internal` if the result cannot be converted to `T`. In that case
    /// the script has run, and its writes remain.
    ///
    /// # Cancel safety
    /// If the future is dropped, the script may or may not have run.
    pub async fn run<T: FromRedisValue>(
        self,
        connection: &mut (impl ConnectionLike + Send),
        stamp: impl Into<Stamp>,
    ) -> std::result::Result<T, FenceError> {
        let stamp = self.fence.with_default_realm(stamp.into())?;
        let first = self.keys.first().ok_or_else(|| invalid("a fenced script must have at least one key"))?;
        self.run_stamped(connection, &stamp).await.map_err(|error| error.at(first))
    }

    async fn run_stamped<T: FromRedisValue>(
        &self,
        connection: &mut (impl ConnectionLike + Send),
        stamp: &Stamp,
    ) -> std::result::Result<T, FenceError> {
        check_fenceable(stamp.mode(), stamp.token())?;
        let first = &self.keys[0];
        let mark = mark_key(first)?;
        if let Some(other) = self.keys.iter().find(|key| slot_part(key) != slot_part(first)) {
            return Err(invalid(format!(
                "the keys \"{first}\" and \"{other}\" must be in the same hash slot"
            ))
            .advice("give them the same hash tag, as in {account/7}:balance and {account/7}:history")
            .into());
        }
        let mode = if stamp.mode() == Mode::Exclusive { "x" } else { "s" };
        let mut call = self.script.prepare_invoke();
        call.key(&mark);
        for key in &self.keys {
            call.key(key);
        }
        call.arg(stamp.engine()).arg(stamp.realm().unwrap_or_default()).arg(stamp.key().as_str());
        call.arg(mode).arg(stamp.token().to_string());
        call.arg(self.fence.expiry.map_or(0, millis));
        for argument in &self.arguments {
            call.arg(argument);
        }
        // Even an error reply may follow a write. The script may have failed halfway, or the connection may have
        // retried it.
        let mut answer: Vec<Value> =
            call.invoke_async(connection).await.map_err(|error| request_failed("enter", error).maybe())?;
        let status =
            answer.first().and_then(|word| String::from_redis_value_ref(word).ok()).unwrap_or_default();
        let words: Vec<String> =
            answer.iter().skip(1).filter_map(|word| String::from_redis_value_ref(word).ok()).collect();
        match (status.as_str(), &words[..]) {
            ("ok", _) => {
                let value = if answer.len() > 1 { answer.swap_remove(1) } else { Value::Nil };
                Ok(T::from_redis_value(value).map_err(|error| unexpected_type(error.into()))?)
            }
            ("stale", [writers, readers]) => {
                let number = |text: &String| text.parse().unwrap_or(u64::MAX);
                let mark = Mark { writers: number(writers), readers: number(readers) };
                Err(FenceError::stale(mark.seen(), stamp.token().get()))
            }
            ("mismatch", [engine, realm, key]) => Err(FenceError::mismatch(engine, Some(realm), key, stamp)),
            ("foreign", _) => Err(Error::new(
                ErrorKind::NotALock,
                format!("the value at \"{mark}\" is not a high-water mark"),
            )
            .advice("the value was not modified; remove it, or store your data under another key")
            .into()),
            _ => Err(Error::new(ErrorKind::Internal, "the fenced script returned an unexpected reply")
                .maybe()
                .into()),
        }
    }
}

impl std::fmt::Debug for FencedScript<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FencedScript").field("keys", &self.keys).finish_non_exhaustive()
    }
}

/// Returns the Redis key that stores the mark of `key`. Both are in the same hash slot.
fn mark_key(key: &str) -> Result<String> {
    let part = slot_part(key);
    if part.is_empty() || part.contains('}') {
        return Err(invalid(format!(
            "a high-water mark cannot be stored in the hash slot of {}",
            quoted(key)
        ))
        .advice("give the key a hash tag such as {account/7}, or use a non-empty key without braces"));
    }
    Ok(if part == key { format!("tenure:fence:{{{key}}}") } else { format!("tenure:fence:{{{part}}}:{key}") })
}

/// Returns the part of a key that determines its hash slot: its hash tag if it has one, and otherwise the whole key.
fn slot_part(key: &str) -> &str {
    let tag = key.split_once('{').and_then(|(_, rest)| rest.split_once('}')).map(|(tag, _)| tag);
    tag.filter(|tag| !tag.is_empty()).unwrap_or(key)
}

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX).max(1)
}

fn invalid(what: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, what).operation("enter")
}

/// Returns whether the server replied with one of `codes`. When a command fails inside a script, Redis 6 replies with
/// `ERR` and puts the command's own code into the message, after a hyphen.
fn has_code(error: &RedisError, codes: &[&str]) -> bool {
    let wrapped = error.detail().and_then(|detail| detail.split_once(": -")?.1.split(' ').next());
    [error.code(), wrapped].into_iter().flatten().any(|code| codes.contains(&code))
}

fn request_failed(operation: &'static str, error: RedisError) -> Error {
    let (kind, what) = match error.code() {
        Some(_) if has_code(&error, OUTAGES) => {
            (ErrorKind::Unavailable, "Redis cannot serve the request now")
        }
        Some(_) if has_code(&error, DENIALS) => (ErrorKind::Denied, "Redis denied the request"),
        Some(_) => (ErrorKind::Internal, "Redis returned an error"),
        None => (ErrorKind::Unavailable, "the request to Redis failed"),
    };
    Error::new(kind, format!("{what}: {error}")).operation(operation).source_error(error)
}

/// The error for a result of the wrong type. It must not look like an outage, because a retry would write twice.
fn unexpected_type(error: RedisError) -> Error {
    Error::new(ErrorKind::Internal, format!("the script ran, but its result has an unexpected type: {error}"))
        .maybe()
        .advice("its writes remain, so do not retry it; request the type that the script returns")
        .operation("enter")
        .source_error(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_names_of_marks() {
        for (key, mark) in [
            ("account/7", "tenure:fence:{account/7}"),
            ("{account/7}:balance", "tenure:fence:{account/7}:{account/7}:balance"),
            ("a{b}c{d}", "tenure:fence:{b}:a{b}c{d}"),
        ] {
            assert_eq!(mark_key(key).unwrap(), mark);
            assert_eq!(slot_part(mark), slot_part(key));
        }
        for key in ["", "a}b", "{}a}"] {
            assert!(mark_key(key).is_err(), "{key}");
        }
    }
}
