//! Keeps a node's database prepared, even if it starts after the node or comes back empty.

use std::time::Duration;

use tenure_seckill::books::{Books, BooksError};
use tokio::sync::oneshot;
use tokio::time::sleep;

const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a migration has waited for a table in vain. Each attempt stalls the orders of the running nodes.
const MIGRATION_INTERVAL: Duration = Duration::from_secs(5);
const TABLE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A restore that has dropped the tables gets this long to create them itself.
const RESTORE_ALLOWANCE: Duration = Duration::from_secs(5);

/// Prepares the database now, or as soon as it is available. The returned receiver resolves when it is prepared.
///
/// # Errors
/// Permanent errors, such as a rejected login.
pub(super) async fn prepare(books: Books) -> Result<oneshot::Receiver<()>, BooksError> {
    let failure = match books.prepare().await {
        Err(error) if !error.is_away() => return Err(error),
        result => result.err(),
    };
    let (sender, prepared) = oneshot::channel();
    tokio::spawn(keep_prepared(books, failure, sender));
    Ok(prepared)
}

async fn keep_prepared(books: Books, mut failure: Option<BooksError>, prepared: oneshot::Sender<()>) {
    let mut prepared = Some(prepared);
    let mut logged = String::new();
    loop {
        if let Some(error) = failure {
            if std::mem::replace(&mut logged, error.to_string()) != logged {
                log_unprepared(&error);
            }
            sleep(if error.is_lock_timeout() { MIGRATION_INTERVAL } else { RECONNECT_INTERVAL }).await;
        } else {
            if let Some(prepared) = prepared.take() {
                let _ = prepared.send(());
            }
            logged.clear();
            until_tables_are_lost(&books).await;
            tracing::error!("the database has lost its sales and orders, so this node creates empty tables");
        }
        failure = books.prepare().await.inspect(|()| tracing::warn!("the database is available now")).err();
    }
}

async fn until_tables_are_lost(books: &Books) {
    loop {
        sleep(TABLE_CHECK_INTERVAL).await;
        // Another node may have replaced the tables, and all nodes must use the same keys in the cache.
        let is_identified = books.shop().get().is_some() && books.identify().await.is_ok();
        if !is_identified && books.lacks_tables().await {
            sleep(RESTORE_ALLOWANCE).await;
            if books.lacks_tables().await {
                return;
            }
        }
    }
}

fn log_unprepared(error: &BooksError) {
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
