//! Checks that a lock could be renewed. Neither creating a Lease nor waiting for one shows that a Role allows `update`.

use std::collections::HashSet;

use http::{Method, StatusCode};
use serde_json::json;
use tenure::Result;
use tenure::internals::unpoisoned::Mutex;

use crate::api::Api;

/// The number of names that a client remembers. A forgotten name is checked again.
const MAX_NAMES: usize = 4096;
/// No Lease has this UID, so an update with it changes nothing even if a proxy drops `dryRun`.
const UNUSED_UID: &str = "00000000-0000-0000-0000-000000000000";

/// The Leases that this client is known to be allowed to update. A denial is never remembered, so that a corrected Role
/// applies immediately.
pub(crate) enum UpdatePermission {
    All,
    Names(Mutex<HashSet<String>>),
}

impl UpdatePermission {
    pub(crate) fn covers(&self, name: &str) -> bool {
        match self {
            UpdatePermission::All => true,
            UpdatePermission::Names(names) => names.lock().contains(name),
        }
    }

    /// Sends an update whose condition is false. The server authorizes a request before it looks at the Lease, so a
    /// conflict proves the permission. Unlike an access review, this needs nothing beyond the Role.
    pub(crate) async fn check(&self, api: &Api, name: &str) -> Result<()> {
        let lease = json!({
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {"name": name, "uid": UNUSED_UID, "resourceVersion": "1"},
        });
        let path = format!("{}?dryRun=All", api.path_of(name));
        let reply = api.send(Method::PUT, &path, Some(&lease)).await?;
        if reply.status != StatusCode::CONFLICT && !reply.is_missing("leases") {
            return Err(api.rejection("update", &reply));
        }
        if let UpdatePermission::Names(names) = self {
            let mut names = names.lock();
            if names.len() >= MAX_NAMES {
                names.clear();
            }
            names.insert(name.to_owned());
        }
        Ok(())
    }
}
