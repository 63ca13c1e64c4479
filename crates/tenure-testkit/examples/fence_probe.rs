//! Presents a fencing token to a fence, and prints the verdict: `accepted`, `stale SEEN` or `mismatch`.
//!
//! ```text
//! fence_probe URL RESOURCE '"2048";engine="redis";key="account/7";mode=exclusive'
//! ```
//!
//! The scripts in `released/` write high-water marks with this program, and check them with it.

use std::error::Error;

use sqlx::Connection;
use tenure::fence::{FenceError, Stamp, redis, sql};

type Verdict = Result<(), FenceError>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [url, resource, stamp] = arguments.as_slice() else {
        return Err("usage: fence_probe URL RESOURCE STAMP".into());
    };
    let stamp: Stamp = stamp.parse()?;
    let verdict = match url.split(':').next() {
        Some("postgres") => enter_sql::<sqlx::Postgres>(url, resource, stamp).await?,
        Some("mysql") => enter_sql::<sqlx::MySql>(url, resource, stamp).await?,
        Some("sqlite") => enter_sql::<sqlx::Sqlite>(url, resource, stamp).await?,
        Some("redis") => enter_redis(url, resource, stamp).await?,
        _ => return Err("the URL must start with postgres:, mysql:, sqlite: or redis:".into()),
    };
    match verdict {
        Ok(()) => println!("accepted"),
        Err(FenceError::Stale { seen, .. }) => println!("stale {seen}"),
        Err(FenceError::Mismatch { .. }) => println!("mismatch"),
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

async fn enter_sql<DB: sql::Database>(url: &str, resource: &str, stamp: Stamp) -> sqlx::Result<Verdict> {
    let mut connection = DB::Connection::connect(url).await?;
    let mut transaction = connection.begin().await?;
    let verdict = sql::Fence::<DB>::new().enter(&mut transaction, resource, stamp).await;
    if verdict.is_ok() {
        transaction.commit().await?;
    } else {
        transaction.rollback().await?;
    }
    connection.close().await?;
    Ok(verdict)
}

async fn enter_redis(url: &str, resource: &str, stamp: Stamp) -> ::redis::RedisResult<Verdict> {
    // The default timeouts are shorter than the stalls of a busy machine.
    let config =
        ::redis::AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
    let client = ::redis::Client::open(url)?;
    let mut connection = client.get_multiplexed_async_connection_with_config(&config).await?;
    Ok(redis::Fence::new().enter(&mut connection, resource, stamp).await)
}
