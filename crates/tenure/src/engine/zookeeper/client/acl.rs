//! Access control lists, and the one that a client gives its new nodes.

use std::sync::Arc;

use crate::base::unpoisoned::Mutex;
use crate::engine::zookeeper::Acl;

/// The permissions `cdrwa`.
const ALL_PERMISSIONS: i32 = 31;

/// One entry of an ACL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AclEntry {
    pub(crate) permissions: i32,
    pub(crate) scheme: String,
    /// For the scheme `digest`, this contains the hash of a password, so it must not appear in messages.
    pub(crate) id: String,
}

impl AclEntry {
    fn of(acl: Acl) -> AclEntry {
        let (scheme, id) = match acl {
            Acl::Open => ("world", "anyone"),
            Acl::Creator => ("auth", ""),
        };
        AclEntry { permissions: ALL_PERMISSIONS, scheme: scheme.to_owned(), id: id.to_owned() }
    }

    /// Whether every client has all permissions.
    pub(crate) fn is_open(&self) -> bool {
        *self == AclEntry::of(Acl::Open)
    }

    /// Whether the server has replaced the hash, as it does for a reader without the permission `a`.
    pub(crate) fn is_masked(&self) -> bool {
        self.scheme == "digest" && self.id.ends_with(":x")
    }
}

/// The ACL of the nodes that a client creates. No other lock is taken under its own.
pub(crate) struct NodeAcl(Mutex<Arc<[AclEntry]>>);

impl NodeAcl {
    /// Without a choice, the list is empty until it has been copied. The server creates no node with an empty list.
    pub(super) fn new(choice: Option<Acl>) -> NodeAcl {
        NodeAcl(Mutex::new(choice.map(AclEntry::of).into_iter().collect()))
    }

    pub(crate) fn get(&self) -> Arc<[AclEntry]> {
        self.0.lock().clone()
    }

    pub(crate) fn set(&self, entries: Vec<AclEntry>) {
        *self.0.lock() = entries.into();
    }
}
