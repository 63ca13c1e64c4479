//! A paused holder writes after its lock has passed on. Without a guard an update is lost; with one the write is refused.
//!
//! ```text
//! cargo run --example fenced_write --all-features -- [ENGINE-URL]
//! ```
//!
//! The lock is on the engine of the URL (`memory:` by default), the account in a SQLite database.

use std::time::Duration;

use sqlx::SqlitePool;
use sqlx::sqlite::SqlitePoolOptions;
use tenure::Lease;
use tenure::fence::FenceError;
use tenure::fence::sql::Fence;

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

const TERM: Duration = Duration::from_millis(300);

#[tokio::main]
async fn main() -> Outcome {
    let url = std::env::args().nth(1).unwrap_or_else(|| "memory:".to_owned());
    let tenure = tenure::connect(&url).await?;
    for guarded in [false, true] {
        let database = database().await?;
        // No renewal, as if the whole process were paused.
        let lock = tenure.mutex(format!("account/7/{guarded}")).ttl(TERM).renewal(false);

        let slow = lock.acquire().await?;
        let seen = balance(&database).await?;
        tokio::time::sleep(TERM * 2).await;

        // Meanwhile another holder gets the lock and deposits 30.
        let quick = lock.acquire().await?;
        write(&database, guarded, &quick, balance(&database).await? + 30).await?;
        quick.release().await?.or_lost()?;

        // The first holder resumes, and withdraws 20 from the stale balance that it read.
        let late = write(&database, guarded, &slow, seen - 20).await;
        let how = if guarded { "with the guard" } else { "without a guard" };
        match late {
            Ok(()) => println!("{how}: the late write landed, and 30 are lost"),
            Err(error) => println!("{how}: {error}"),
        }
        println!("{how}: the balance is {}", balance(&database).await?);
    }
    Ok(())
}

/// Writes a balance, in one transaction with the comparison of tokens.
async fn write(database: &SqlitePool, guarded: bool, lease: &Lease, balance: i64) -> Result<(), FenceError> {
    let failed = |error: sqlx::Error| {
        let error = tenure::Error::new(tenure::ErrorKind::Unavailable, error.to_string());
        FenceError::Store(error)
    };
    let mut transaction = database.begin().await.map_err(failed)?;
    if guarded {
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
    // One connection: each has a database of its own in memory.
    let database = SqlitePoolOptions::new().max_connections(1).connect("sqlite::memory:").await?;
    sqlx::query("create table accounts (id integer primary key, balance integer)").execute(&database).await?;
    sqlx::query("insert into accounts values (7, 100)").execute(&database).await?;
    Fence::sqlite().create(&mut *database.acquire().await?).await?;
    Ok(database)
}
