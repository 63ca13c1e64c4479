//! Many nodes, one database, each tick once: without a lock, by a version column.
//!
//! ```text
//! cargo run --example tick_scheduler --all-features -- [DATABASE-URL]
//! ```
//!
//! The database is SQLite or PostgreSQL; by default a SQLite file in the temporary folder. Five nodes check the clock every few
//! milliseconds. The first node to write the next tick runs it; the others get a conflict, which is not an error. A tick during
//! which no node was running is skipped.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use sqlx::AnyPool;
use sqlx::any::AnyPoolOptions;
use tenure::version::{self, VersionError};
use tokio::task::JoinSet;

const NODES: usize = 5;
const EVERY: Duration = Duration::from_millis(200);
const FOR: Duration = Duration::from_secs(2);

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    sqlx::any::install_default_drivers();
    let file = std::env::temp_dir().join(format!("tick_scheduler-{}.sqlite", std::process::id()));
    let named = std::env::args().nth(1);
    let url = named.clone().unwrap_or_else(|| format!("sqlite:{}?mode=rwc", file.display()));
    let database = AnyPoolOptions::new().max_connections(1).connect(&url).await?;
    sqlx::query(
        "create table if not exists ticks (name varchar(64) primary key, last bigint, version bigint)",
    )
    .execute(&database)
    .await?;
    sqlx::query("delete from ticks where name = 'report'").execute(&database).await?;
    sqlx::query("insert into ticks values ('report', 0, 0)").execute(&database).await?;

    let mut nodes = JoinSet::new();
    for node in 0..NODES {
        let database = AnyPoolOptions::new().max_connections(1).connect(&url).await?;
        nodes.spawn(async move { run_node(node, &database).await });
    }
    let mut times = BTreeMap::<i64, usize>::new();
    while let Some(ran) = nodes.join_next().await {
        for tick in ran?? {
            *times.entry(tick).or_default() += 1;
        }
    }
    let twice = times.values().filter(|times| **times > 1).count();
    println!("{} ticks ran, {twice} of them more than once", times.len());
    if named.is_none() {
        drop(database);
        let _ = std::fs::remove_file(file);
    }
    if twice == 0 && times.len() > 5 { Ok(()) } else { Err("a tick ran twice, or too few ran".into()) }
}

/// The ticks that this node ran.
async fn run_node(node: usize, database: &AnyPool) -> Result<Vec<i64>, VersionError> {
    let mut ran = Vec::new();
    let end = now() + i64::try_from(FOR.as_millis()).unwrap_or(i64::MAX);
    while now() < end {
        let tick = now() / i64::try_from(EVERY.as_millis()).unwrap_or(1);
        match take(database, tick).await {
            Ok(true) => {
                println!("node {node} runs tick {tick}");
                ran.push(tick);
            }
            Ok(false) | Err(VersionError::Conflict) => {}
            // SQLite allows one writer at a time.
            Err(error) if version::IsConflict::is_conflict(&error) => {}
            Err(error) => return Err(error),
        }
        tokio::time::sleep(Duration::from_millis(7)).await;
    }
    Ok(ran)
}

/// Whether this node runs the tick. `Conflict`: another node wrote the row after this one read it.
async fn take(database: &AnyPool, tick: i64) -> Result<bool, VersionError> {
    let read = "select last, version from ticks where name = 'report'";
    let (last, seen): (i64, i64) = sqlx::query_as(read).fetch_one(database).await?;
    if last >= tick {
        return Ok(false);
    }
    let write = "update ticks set last = $1, version = version + 1 where name = 'report' and version = $2";
    let wrote = sqlx::query(write).bind(tick).bind(seen).execute(database).await?;
    version::written(wrote.rows_affected())?;
    Ok(true)
}

fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}
