//! A store with its own field for the holder, like a Kubernetes Lease, through which other programs take part.

use std::time::Duration;

use async_trait::async_trait;
use serde_json::{Value, json};
use tenure::Result;
use tenure::engine::Cursor;
use tenure::engine::cas::{Cell, CellStore, NativeHolder, Profile, Reading, Shown, Version, Write, Written};

use super::MemoryStore;

/// A store that [shows its holder](Profile::shows_holder). It keeps the body and that field in one cell of a
/// [`MemoryStore`]. Clones share their cells.
#[derive(Clone, Debug)]
pub struct LeaseStore(MemoryStore);

impl LeaseStore {
    /// Creates a store that keeps its cells in `memory`.
    #[must_use]
    pub fn new(memory: MemoryStore) -> LeaseStore {
        LeaseStore(memory)
    }

    /// Returns a cell, or `None` if it does not exist.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<Cell> {
        let stored = self.0.get(name)?;
        let lease = parse(&stored);
        let mut cell = Cell::new(stored.version, lease["body"].as_str().map(Vec::from));
        cell.native_holder = native_holder(&lease["holder"]);
        cell.created_at = stored.created_at;
        Some(cell)
    }

    /// Changes the holder and keeps the body, as a client-go program does. `holder` has the identity and the TTL, or is
    /// `None` for a release. Returns whether the cell had the expected version.
    #[must_use]
    pub fn put_holder(
        &self,
        name: &str,
        expected: Option<&Version>,
        holder: Option<(&str, Duration)>,
    ) -> bool {
        let mut lease = self.lease(name);
        lease["holder"] = holder.map_or(Value::Null, |(identity, ttl)| self.renewed(identity, ttl, expected));
        self.0.put(name, expected, &lease.to_string()).is_some()
    }

    /// Returns the current content of a cell. If it changes before it is written back, that write is rejected.
    fn lease(&self, name: &str) -> Value {
        self.0.get(name).as_ref().map_or_else(|| json!({}), parse)
    }

    /// Describes a holder. The replaced version serves as its heartbeat, because no version is replaced twice.
    fn renewed(&self, identity: &str, ttl: Duration, replaced: Option<&Version>) -> Value {
        json!({
            "identity": identity,
            "heartbeat": format!("{replaced:?}"),
            "ttl": ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0),
            "renewed_at": self.0.time().as_secs(),
        })
    }
}

fn parse(stored: &Cell) -> Value {
    serde_json::from_slice(stored.body.as_deref().unwrap_or_default()).expect("this store wrote the cell")
}

fn native_holder(holder: &Value) -> Option<NativeHolder> {
    let identity = holder["identity"].as_str()?.to_owned();
    let heartbeat = holder["heartbeat"].as_str()?.into();
    let mut native = NativeHolder::new(identity, heartbeat, Duration::from_secs(holder["ttl"].as_u64()?));
    native.renewed_at = holder["renewed_at"].as_u64().map(Duration::from_secs);
    Some(native)
}

#[async_trait]
impl CellStore for LeaseStore {
    fn profile(&self) -> Profile {
        let mut profile = self.0.profile();
        profile.shows_holder = true;
        profile
    }

    async fn read(&self, name: &str) -> Result<Reading> {
        Ok(Reading::new(self.get(name), self.0.time()))
    }

    async fn write(&self, write: &Write) -> Result<Written> {
        let mut lease = self.lease(&write.name);
        lease["body"] = json!(write.body);
        match &write.shown {
            Shown::Held { identity, ttl, .. } => {
                lease["holder"] = self.renewed(identity, *ttl, write.expected.as_ref());
            }
            Shown::Free => lease["holder"] = Value::Null,
            _ => {}
        }
        self.0.write(&Write::new(write.name.clone(), write.expected.clone(), lease.to_string())).await
    }

    async fn list(&self, after: Option<Cursor>) -> Result<(Vec<String>, Option<Cursor>)> {
        self.0.list(after).await
    }

    async fn remove(&self, name: &str, version: &Version) -> Result<bool> {
        self.0.remove(name, version).await
    }
}
