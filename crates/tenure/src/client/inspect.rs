//! Operator functions: inspecting a key, listing held keys, releasing by force, and pruning.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::base::lookup;
use crate::base::process::is_own_label;
use crate::client::Tenure;
use crate::contract::{Holder, LockEntry, Released, View};

/// The held keys that [`Tenure::list_held`] found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listing {
    /// The keys, sorted.
    pub keys: Vec<Key>,
    /// Whether the list is complete. It is `false` if the limit truncated the list.
    pub complete: bool,
}

/// What [`Tenure::prune`] has deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pruned {
    /// The number of unused keys whose rows were deleted.
    pub keys: u64,
    /// The number of expired run records that were deleted.
    pub records: u64,
}

impl Tenure {
    /// Inspects a key, and returns its holders, its waiters and its run record.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
    /// # let tenure = tenure::connect("memory:").await?;
    /// let lease = tenure.mutex("orders/42").value("checkout").acquire().await?;
    ///
    /// let view = tenure.inspect("orders/42").await?;
    /// assert_eq!(view.holders[0].owner, Some(lease.owner()));
    /// assert_eq!(view.holders[0].value, b"checkout");
    /// # drop(lease); tenure.close().await }
    /// ```
    ///
    /// # Errors
    /// `Invalid` for an invalid key, `NotALock` if the key holds other data, `Unavailable` if the store does not reply,
    /// and `Closed` after [`Tenure::close`].
    ///
    /// # Cancel safety
    /// This method only reads.
    #[doc(alias("is_locked", "who"))]
    pub async fn inspect(&self, key: impl AsRef<str>) -> Result<View> {
        let with_context = |error: Error| self.with_context("inspect", error);
        let key = Key::new(key).map_err(with_context)?;
        self.core().check_open().map_err(with_context)?;
        self.core().engine.inspect(&key).await.map_err(|error| with_context(error).key(&key))
    }

    /// Like [`inspect`](Tenure::inspect), but may omit the waiters.
    pub(crate) async fn inspect_holders(&self, key: &Key) -> Result<View> {
        let with_context = |error: Error| self.with_context("inspect", error).key(key);
        self.core().check_open().map_err(with_context)?;
        self.core().engine.inspect_holders(key).await.map_err(with_context)
    }

    /// Returns the holders that can explain a wait of this process's only client. A lock that the store has granted to
    /// it and that no task has received is the outcome of such a wait, so it is left out.
    #[doc(hidden)]
    pub async fn blocking_holders(&self, key: &Key) -> Result<Vec<Holder>> {
        let mut holders = self.inspect_holders(key).await?.holders;
        holders.retain(|holder| {
            !holder.host.as_deref().is_some_and(is_own_label)
                || holder.owner.is_some_and(|owner| self.core().renewer.has_hold(owner))
        });
        Ok(holders)
    }

    /// Lists up to `limit` held keys that start with a prefix, with one request per page.
    ///
    /// This is meant for operators, not for hot paths: on Redis it scans all keys of the database. A key that is
    /// acquired or released during the call may or may not be listed.
    ///
    /// # Errors
    /// `Unavailable` if the store does not reply, and `Closed` after [`Tenure::close`].
    ///
    /// # Cancel safety
    /// This method only reads.
    #[doc(alias = "scan")]
    pub async fn list_held(&self, starts_with: &str, limit: usize) -> Result<Listing> {
        let with_context = |error: Error| self.with_context("list_held", error);
        self.core().check_open().map_err(with_context)?;
        let mut keys = BTreeSet::new();
        let mut after = None;
        loop {
            let request = self.core().engine.list(starts_with, after);
            let page = self.core().listings.run(request).await.map_err(with_context)?;
            keys.extend(page.keys);
            after = page.next;
            if after.is_none() || keys.len() > limit {
                break;
            }
        }
        let complete = after.is_none() && keys.len() <= limit;
        Ok(Listing { keys: keys.into_iter().take(limit).collect(), complete })
    }

    /// Removes the given holders, which come from a [`View`], and returns those that were removed.
    ///
    /// Waiters get the key as after an ordinary release, with a greater fencing token. Holders that acquired the key
    /// after the view was taken are not affected.
    ///
    /// **This breaks mutual exclusion if a holder is still alive.** It detects the loss at its next renewal, within a
    /// third of its TTL, and may keep working until then. Only a resource that checks the [`Token`](crate::Token)
    /// rejects those writes.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
    /// # let tenure = tenure::connect("memory:").await?;
    /// # let stuck = tenure.mutex("orders/42").acquire().await?;
    /// let view = tenure.inspect("orders/42").await?;
    /// let removed = tenure.force_release("orders/42", &view.holders).await?;
    /// assert_eq!(removed.len(), 1);
    /// # drop(stuck); tenure.close().await }
    /// ```
    ///
    /// # Errors
    /// `NotALock` if one of the holders is not a Tenure client, in which case no holder is removed. `Unavailable` if
    /// the store did not reply. Some holders may then have been removed, so call [`inspect`](Tenure::inspect) again.
    ///
    /// # Cancel safety
    /// A request in flight completes. The remaining holders are not removed.
    #[doc(alias("force_unlock", "break_lock"))]
    pub async fn force_release(&self, key: impl AsRef<str>, holders: &[Holder]) -> Result<Vec<Holder>> {
        let with_context = |error: Error| self.with_context("force_release", error);
        let key = Key::new(key).map_err(with_context)?;
        let with_context = |error: Error| with_context(error).key(&key);
        self.core().check_open().map_err(with_context)?;
        let owners: Option<Vec<_>> = holders.iter().map(|holder| Some((holder, holder.owner?))).collect();
        let owners = owners.ok_or_else(|| with_context(foreign_holder_error()))?;
        let mut removed = Vec::new();
        for (holder, owner) in owners {
            let ttl = self.default_ttl();
            let entry = LockEntry { key: key.clone(), owner, mode: holder.mode, term: ttl, raw: holder.raw };
            match self.core().engine.release(&entry).await.map_err(with_context)? {
                Released::Released => removed.push(holder.clone()),
                Released::WasLost => {}
            }
        }
        Ok(removed)
    }

    /// Deletes the run records that [have expired](crate::Once::keep_for). On PostgreSQL and MySQL, it also deletes the
    /// rows of keys that have had no holder or waiter for `idle`. The other engines keep nothing about unused keys.
    /// Idle [rate limits](crate::RateLimit) are deleted too, and count as keys.
    ///
    /// Pruning never affects a held lock, a running job or a record without an expiry, and it never causes a fencing
    /// token to decrease. It scans the store, so call it rarely, for example from a daily job.
    ///
    /// # Examples
    /// ```
    /// # async fn example(tenure: tenure::Tenure) -> tenure::Result<()> {
    /// let pruned = tenure.prune(std::time::Duration::from_secs(30 * 86_400)).await?;
    /// println!("deleted {} keys and {} run records", pruned.keys, pruned.records);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// `Unavailable` if the store does not reply, `Denied` if a permission is missing, and `Closed` after
    /// [`Tenure::close`]. Earlier batches remain deleted, and it is safe to call this again.
    ///
    /// # Cancel safety
    /// The batch in flight completes, and no further batch is sent.
    #[doc(alias("cleanup", "vacuum", "gc"))]
    pub async fn prune(&self, idle: Duration) -> Result<Pruned> {
        let with_context = |error: Error| self.with_context("prune", error);
        let mut pruned = Pruned::default();
        let mut after = None;
        loop {
            self.core().check_open().map_err(with_context)?;
            let request = self.core().engine.prune(idle, after);
            let page = self.core().pruning.run(request).await.map_err(with_context)?;
            pruned.keys += page.keys;
            pruned.records += page.records;
            after = page.next;
            if after.is_none() {
                return Ok(pruned);
            }
        }
    }

    pub(crate) fn with_context(&self, operation: &'static str, error: Error) -> Error {
        lookup::explained(error, &self.core().background).called(operation).engine(self.guarantees().engine)
    }
}

fn foreign_holder_error() -> Error {
    let what =
        "a holder is not a Tenure client, so only that holder can release the key; nothing was released";
    Error::new(ErrorKind::NotALock, what)
        .advice("make sure that the holder has stopped, then delete the key in the store by hand, under the name in View::physical")
}
