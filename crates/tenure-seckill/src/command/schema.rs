//! Prepares a node's database, even if it starts after the node, and follows its identity.

use std::time::Duration;

use tenure_seckill::database::{Database, DatabaseError};
use tokio::sync::oneshot;
use tokio::time::sleep;

const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a migration has waited for a table in vain. Each attempt stalls the orders of the running nodes.
const MIGRATION_INTERVAL: Duration = Duration::from_secs(5);
const IDENTITY_INTERVAL: Duration = Duration::from_secs(2);

/// Prepares the database now, or as soon as it is available. The returned receiver resolves when it is prepared.
///
/// # Errors
/// Permanent errors, such as a rejected login.
pub(super) async fn prepare(database: Database) -> Result<oneshot::Receiver<()>, DatabaseError> {
    let failure = match database.prepare().await {
        Err(error) if !error.is_away() => return Err(error),
        result => result.err(),
    };
    let (sender, prepared) = oneshot::channel();
    tokio::spawn(async move {
        until_prepared(&database, failure).await;
        let _ = sender.send(());
        database.finish_preparing().await;
        follow_identity(&database).await;
    });
    Ok(prepared)
}

async fn until_prepared(database: &Database, mut failure: Option<DatabaseError>) {
    let mut logged = String::new();
    while let Some(error) = failure {
        if std::mem::replace(&mut logged, error.to_string()) != logged {
            log_unprepared(&error);
        }
        sleep(if error.is_lock_timeout() { MIGRATION_INTERVAL } else { RECONNECT_INTERVAL }).await;
        failure =
            database.prepare().await.inspect(|()| tracing::warn!("the database is available now")).err();
    }
}

/// A restore or a starting node may replace the tables, and all nodes must use the same keys in the cache. A running
/// node never creates missing tables, because they would collide with a restore.
async fn follow_identity(database: &Database) {
    while database.shop().get().is_some() {
        sleep(IDENTITY_INTERVAL).await;
        // Orders and the reconciler report a database that fails.
        let _ = database.identify().await;
    }
}

fn log_unprepared(error: &DatabaseError) {
    if error.is_lock_timeout() {
        tracing::warn!(
            %error,
            "purchases fail until the database is available: another transaction, such as a backup, uses a table that \
             this node must migrate"
        );
    } else if error.is_away() {
        tracing::warn!(%error, "purchases fail until the database is available");
    } else {
        tracing::error!(%error, "purchases fail: the database cannot be prepared");
    }
}
