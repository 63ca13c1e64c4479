//! One process's connection to the store, which can fail while the other processes keep working.

use std::future::pending;
use std::sync::Arc;

use async_trait::async_trait;
use tenure::Result;
use tenure::engine::Cursor;
use tenure::engine::cas::{CellStore, Profile, Reading, Write, Written};
use tenure::internals::unpoisoned::Mutex;

use crate::cas::FaultyStore;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Health {
    Up,
    /// Writes are executed, but never answered. Reads work.
    Failing,
    /// No request reaches the store.
    Down,
}

/// Clones share their health.
#[derive(Clone, Debug)]
pub(super) struct Link {
    store: FaultyStore,
    health: Arc<Mutex<Health>>,
}

impl Link {
    pub(super) fn new(store: FaultyStore) -> Link {
        Link { store, health: Arc::new(Mutex::new(Health::Up)) }
    }

    pub(super) fn health(&self) -> Health {
        *self.health.lock()
    }

    pub(super) fn set_health(&self, health: Health) {
        *self.health.lock() = health;
    }
}

#[async_trait]
impl CellStore for Link {
    fn profile(&self) -> Profile {
        self.store.profile()
    }

    async fn read(&self, name: &str) -> Result<Reading> {
        match self.health() {
            Health::Up | Health::Failing => self.store.read(name).await,
            Health::Down => pending().await,
        }
    }

    async fn write(&self, write: &Write) -> Result<Written> {
        match self.health() {
            Health::Up => self.store.write(write).await,
            Health::Failing => {
                let _unseen = self.store.write(write).await;
                pending().await
            }
            Health::Down => pending().await,
        }
    }

    async fn list(&self, after: Option<Cursor>) -> Result<(Vec<String>, Option<Cursor>)> {
        self.store.list(after).await
    }
}
