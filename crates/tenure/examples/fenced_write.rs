//! A paused holder writes after another client has acquired its lock. Without a fence, an update is lost. With a fence,
//! the stale write is rejected.
//!
//! ```text
//! cargo example fenced_write --features sql
//! cargo example fenced_write --features sql,tenure/redis-plain -- redis://127.0.0.1:6379
//! ```
//!
//! The lock is in the store that the URL names (`memory:` by default). The account is in a SQLite database.

use std::time::Duration;

use sqlx::SqlitePool;
use sqlx::sqlite::SqlitePoolOptions;
use tenure::Lease;
use tenure::fence::FenceError;
use tenure::fence::sql::Fence;

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

const TTL: Duration = Duration::from_millis(300);

/// Whether the database checks fencing tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fencing {
    Off,
    On,
}

#[tokio::main]
async fn main() -> Outcome {
    let url = std::env::args().nth(1).unwrap_or_else(|| "memory:".to_owned());
    let tenure = tenure::connect(&url).await?;
    for fencing in [Fencing::Off, Fencing::On] {
        let database = database().await?;
        // Renewal is off, as if the whole process were paused.
        let lock = tenure.mutex(format!("account/7/{fencing:?}")).ttl(TTL).renewal(false);

        let stale = lock.acquire().await?;
        let stale_balance = balance(&database).await?;
        tokio::time::sleep(TTL * 2).await;

        // Meanwhile another holder gets the lock and deposits 30.
        let current = lock.acquire().await?;
        write(&database, fencing, &current, balance(&database).await? + 30).await?;
        current.release().await?.or_lost()?;

        // The first holder resumes, and withdraws 20 from the stale balance that it read.
        let stale_write = write(&database, fencing, &stale, stale_balance - 20).await;
        let label = match fencing {
            Fencing::On => "with a fence",
            Fencing::Off => "without a fence",
        };
        match stale_write {
            Ok(()) => println!("{label}: the stale write succeeded, and the deposit of 30 is lost"),
            Err(error) => println!("{label}: {error}"),
        }
        println!("{label}: the balance is {}", balance(&database).await?);
    }
    Ok(())
}

/// Writes a balance. With fencing, the same transaction checks the lease's token.
async fn write(
    database: &SqlitePool,
    fencing: Fencing,
    lease: &Lease,
    balance: i64,
) -> Result<(), FenceError> {
    let failed = |error: sqlx::Error| {
        let error = tenure::Error::new(tenure::ErrorKind::Unavailable, error.to_string());
        FenceError::Store(error)
    };
    let mut transaction = database.begin().await.map_err(failed)?;
    if fencing == Fencing::On {
        Fence::sqlite().enter(&mut transaction, "account/7", lease).await?;
    }
    let write = sqlx::query("update accounts set balance = ? where id = 7").bind(balance);
    write.execute(&mut *transaction).await.map_err(failed)?;
    transaction.commit().await.map_err(failed)
}

async fn balance(database: &SqlitePool) -> Outcome<i64> {
    Ok(sqlx::query_scalar("select balance from accounts where id = 7").fetch_one(database).await?)
}

async fn database() -> Outcome<SqlitePool> {
    // The pool has one connection, because each connection would get a separate in-memory database.
    let database = SqlitePoolOptions::new().max_connections(1).connect("sqlite::memory:").await?;
    sqlx::query("create table accounts (id integer primary key, balance integer)").execute(&database).await?;
    sqlx::query("insert into accounts values (7, 100)").execute(&database).await?;
    Fence::sqlite().create(&mut *database.acquire().await?).await?;
    Ok(database)
}
