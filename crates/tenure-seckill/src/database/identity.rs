//! The identity of a database, which keeps shops apart when they share a cache or a lock store.

use std::sync::{Arc, OnceLock};

use sha2::{Digest, Sha256};
use uuid::Uuid;

use super::schema::Dialect;
use super::{Database, DatabaseError, keys, read_pair};

/// Identifies a shop by its database. All nodes of one shop get the same value, even after a failover.
///
/// Clones share the value, which is unknown until the database has been reached. A database that has lost its data
/// gets a new value.
#[derive(Clone, Debug, Default)]
pub struct ShopId(Arc<OnceLock<Identity>>);

/// A value is never overwritten, because [`ShopId::get`] lends it out.
#[derive(Debug)]
struct Identity {
    value: String,
    replacement: ShopId,
}

impl ShopId {
    /// Returns the identity as 16 hexadecimal digits, if it is known.
    #[must_use]
    pub fn get(&self) -> Option<&str> {
        self.0.get().map(|identity| identity.replacement.get().unwrap_or(&identity.value))
    }

    fn set(&self, value: &str) {
        let identity =
            self.0.get_or_init(|| Identity { value: value.to_owned(), replacement: ShopId::default() });
        if self.get() != Some(value) {
            identity.replacement.set(value);
        }
    }
}

impl Database {
    /// Returns the identity of this database, which [`prepare`](Self::prepare) and [`identify`](Self::identify) read.
    #[must_use]
    pub fn shop(&self) -> &ShopId {
        &self.shop
    }

    /// Reads the identity that a node has stored. Creates nothing.
    ///
    /// # Errors
    /// `Unknown` or `Failed` if no node has stored one.
    pub async fn identify(&self) -> Result<(), DatabaseError> {
        // A staging database is often a restored dump of production, with the same random id. Its location differs.
        let text = match self.endpoints.dialect {
            Dialect::Postgres => "select id, current_database() || '/' || tableoid from seckill_identity",
            Dialect::Mysql => "select id, cast(database() as char) from seckill_identity",
            Dialect::Sqlite => {
                "select id, file from seckill_identity, pragma_database_list where name = 'main'"
            }
        };
        let mut rows = self.with_timeout(self.fetch(query!(self, text), read_pair::<String>)).await?;
        let (id, location) = rows.pop().ok_or(DatabaseError::Unknown)?;
        let digest = Sha256::digest(format!("{id} {location}"));
        self.shop.set(&digest[..8].iter().map(|byte| format!("{byte:02x}")).collect::<String>());
        Ok(())
    }

    pub(super) async fn create_identity(&self) -> Result<(), DatabaseError> {
        if self.identify().await.is_ok() {
            return Ok(());
        }
        self.run_script(self.endpoints.dialect.identity_table()).await?;
        let text = "insert {ignore} into seckill_identity (slot, id) values (1, ?) {nothing}";
        let insert = query!(self, text, Uuid::now_v7().to_string());
        self.with_timeout(self.insert_if_absent(insert, keys::IDENTITY)).await?;
        self.identify().await
    }
}
