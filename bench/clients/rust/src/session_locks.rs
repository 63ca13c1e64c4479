//! The session-level locks of PostgreSQL and MySQL, through sqlx. Each lock occupies a connection.

use std::sync::Arc;

use sqlx::Connection;
use sqlx::mysql::MySqlConnection;
use sqlx::postgres::{PgAdvisoryLock, PgConnection};
use tokio::sync::{Mutex, Semaphore, SemaphorePermit};

use crate::Result;
use crate::hot_key::{HotKeyLibrary, Mode};
use crate::libraries::Library;

/// PostgreSQL allows 100 connections by default.
const MAX_CONNECTIONS: usize = 64;

/// The connections of one client. The pool of sqlx would spend further round trips on testing them.
struct Pool<C> {
    idle: Mutex<Vec<C>>,
    available: Semaphore,
}

impl<C: Connection> Pool<C> {
    async fn open(url: &str, size: usize) -> Result<Arc<Self>> {
        let mut connections = Vec::new();
        for _ in 0..size {
            connections.push(C::connect(url).await?);
        }
        Ok(Arc::new(Pool { idle: Mutex::new(connections), available: Semaphore::new(size) }))
    }

    async fn take(&self) -> Result<(C, SemaphorePermit<'_>)> {
        let permit = self.available.acquire().await?;
        Ok((self.idle.lock().await.pop().ok_or("a connection has failed")?, permit))
    }

    async fn put(&self, connection: C, _permit: SemaphorePermit<'_>) {
        self.idle.lock().await.push(connection);
    }
}

/// PostgreSQL's advisory locks, with a connection for each task up to `LIMIT`.
#[derive(Clone)]
pub(crate) struct Advisory<const LIMIT: usize = MAX_CONNECTIONS>(Arc<Pool<PgConnection>>);

impl<const LIMIT: usize> Library for Advisory<LIMIT> {
    async fn connect(url: &str, tasks: usize) -> Result<Self> {
        Ok(Advisory(Pool::open(url, tasks.min(LIMIT)).await?))
    }

    async fn with_lock(&self, key: &str, work: impl FnOnce() + Send) -> Result<()> {
        self.while_held(key, Mode::Mutex, async { work() }).await
    }
}

impl<const LIMIT: usize> HotKeyLibrary for Advisory<LIMIT> {
    async fn while_held(&self, key: &str, mode: Mode, work: impl Future<Output = ()> + Send) -> Result<()> {
        let (mut connection, permit) = self.0.take().await?;
        match mode {
            Mode::Mutex => {
                let guard = PgAdvisoryLock::new(key).acquire(connection).await?;
                work.await;
                connection = guard.release_now().await?;
            }
            // sqlx has no type for a shared lock.
            Mode::Read => {
                sqlx::query("SELECT pg_advisory_lock_shared(hashtext($1))")
                    .bind(key)
                    .execute(&mut connection)
                    .await?;
                work.await;
                sqlx::query("SELECT pg_advisory_unlock_shared(hashtext($1))")
                    .bind(key)
                    .execute(&mut connection)
                    .await?;
            }
            Mode::Permit => return Err("advisory locks have no permits".into()),
        }
        self.0.put(connection, permit).await;
        Ok(())
    }
}

/// The named locks of MySQL and MariaDB, with a connection for each task.
#[derive(Clone)]
pub(crate) struct GetLock(Arc<Pool<MySqlConnection>>);

impl Library for GetLock {
    async fn connect(url: &str, tasks: usize) -> Result<Self> {
        Ok(GetLock(Pool::open(url, tasks.min(MAX_CONNECTIONS)).await?))
    }

    async fn with_lock(&self, key: &str, work: impl FnOnce() + Send) -> Result<()> {
        self.while_held(key, Mode::Mutex, async { work() }).await
    }
}

impl HotKeyLibrary for GetLock {
    async fn while_held(&self, key: &str, mode: Mode, work: impl Future<Output = ()> + Send) -> Result<()> {
        let Mode::Mutex = mode else { return Err("a named lock is always exclusive".into()) };
        let (mut connection, permit) = self.0.take().await?;
        expect_one(&mut connection, "SELECT GET_LOCK(?, 60)", key).await?;
        work.await;
        expect_one(&mut connection, "SELECT RELEASE_LOCK(?)", key).await?;
        self.0.put(connection, permit).await;
        Ok(())
    }
}

async fn expect_one(connection: &mut MySqlConnection, statement: &'static str, key: &str) -> Result<()> {
    match sqlx::query_scalar::<_, i64>(statement).bind(key).fetch_one(connection).await? {
        1 => Ok(()),
        other => Err(format!("{statement} returned {other}").into()),
    }
}
