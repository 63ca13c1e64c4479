//! The enclosing `tenure` processes, under whose locks this process runs.
//!
//! The environment names their owners. It is only a hint, because a service that was started under a lock keeps the
//! variables after the release. The store has to confirm that an owner still holds a key.

use std::sync::LazyLock;

use tenure::engine::Holder;

static OWNERS: LazyLock<Option<String>> =
    LazyLock::new(|| std::env::var("TENURE_OWNERS").or_else(|_| std::env::var("TENURE_OWNER")).ok());

/// Returns whether it is worth asking the store for the holders.
pub(crate) fn may_exist() -> bool {
    OWNERS.is_some()
}

/// Returns whether a holder that the store has reported is an ancestor.
pub(crate) fn include(holder: &Holder) -> bool {
    OWNERS.as_ref().zip(holder.owner).is_some_and(|(owners, owner)| owners.contains(&owner.to_string()))
}
