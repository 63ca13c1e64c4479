//! The memory engine. Its store is in this process, so there is no connection to break.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use rand::RngExt;
use tenure::engine::memory::Memory;
use tenure::engine::{AcquireRequest, Engine, Holder, LockEntry, Mode, Owner};
use tenure::{Background, Guarantees, Key, Tenure};

use super::{Harness, background, guarantees_of};

/// A dedicated in-memory store.
#[derive(Debug)]
pub struct MemoryHarness {
    store: Memory,
    // The store's clock.
    _background: Background,
}

impl Default for MemoryHarness {
    fn default() -> MemoryHarness {
        let background = background();
        MemoryHarness { store: Memory::new(&background), _background: background }
    }
}

impl MemoryHarness {
    /// Reads the holders through a client that no case uses, because only the engine can access this store.
    async fn holders(&self, key: &Key) -> Vec<Holder> {
        self.store.inspect(key).await.expect("the memory engine answers").holders
    }
}

#[async_trait]
impl Harness for MemoryHarness {
    fn name(&self) -> &'static str {
        "memory"
    }

    fn guarantees(&self) -> Guarantees {
        guarantees_of("memory")
    }

    async fn engine(&self) -> Arc<dyn Engine> {
        Arc::new(self.store.client(&background()))
    }

    async fn tenure(&self) -> Tenure {
        let background = background();
        Tenure::with_background(Arc::new(self.store.client(&background)), background)
    }

    fn client_url(&self) -> Option<String> {
        Some("memory:".to_owned())
    }

    async fn truth(&self, key: &Key) -> Vec<String> {
        let owner = |holder: Holder| holder.owner.map_or_else(String::new, |owner| owner.to_string());
        self.holders(key).await.into_iter().map(owner).collect()
    }

    async fn remaining(&self, key: &Key) -> Option<Duration> {
        self.holders(key).await.into_iter().map(|holder| holder.remaining).max()
    }

    async fn evict(&self, key: &Key) {
        for holder in self.holders(key).await {
            let Some(owner) = holder.owner else { continue };
            let entry = LockEntry { key: key.clone(), owner, mode: holder.mode, term: self.ttl(), raw: None };
            let _ = self.store.release(&entry).await.expect("the memory engine answers");
        }
    }

    async fn usurp(&self, key: &Key, ttl: Duration) {
        self.evict(key).await;
        let owner = Owner::from_id(rand::rng().random());
        let request = AcquireRequest::new(key.clone(), owner, Mode::Exclusive, ttl);
        self.store.acquire(&request).await.expect("the memory engine answers");
    }

    async fn leftovers(&self) -> Vec<String> {
        let census = self.store.census();
        let counts =
            [("holders", census.holders), ("waiters", census.waiters), ("listeners", census.listeners)];
        counts.iter().filter(|(_, count)| *count > 0).map(|(what, count)| format!("{count} {what}")).collect()
    }
}
