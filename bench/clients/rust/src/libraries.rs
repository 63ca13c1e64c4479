//! The lock libraries, each used as its documentation shows.

use std::sync::Arc;
use std::time::Duration;

use rslock::LockManager;
use sqlx::Connection;
use sqlx::postgres::{PgAdvisoryLock, PgConnection};
use tenure::Tenure;
use tokio::sync::{Mutex, Semaphore};

use crate::Result;

/// Tenure's default TTL, for the libraries that have no default.
const TTL: Duration = Duration::from_secs(30);
/// PostgreSQL allows 100 connections by default.
const MAX_CONNECTIONS: usize = 64;

/// A client of a lock library.
pub(crate) trait Library: Clone + Send + Sync + 'static {
    /// Connects a client that `tasks` tasks will share.
    async fn connect(url: &str, tasks: usize) -> Result<Self>;

    /// Waits for the lock, calls `work`, and releases the lock.
    fn with_lock(&self, key: &str, work: impl FnOnce() + Send) -> impl Future<Output = Result<()>> + Send;
}

/// Tenure through `connect`, which runs requests on the client's own threads.
#[derive(Clone)]
pub(crate) struct TenureOnThreads(Tenure);

impl Library for TenureOnThreads {
    async fn connect(url: &str, _tasks: usize) -> Result<Self> {
        Ok(TenureOnThreads(tenure::connect(url).await?))
    }

    async fn with_lock(&self, key: &str, work: impl FnOnce() + Send) -> Result<()> {
        with_mutex(&self.0, key, work).await
    }
}

/// Tenure with its requests on the caller's runtime.
#[derive(Clone)]
pub(crate) struct TenureOnCaller(Tenure);

impl Library for TenureOnCaller {
    async fn connect(url: &str, _tasks: usize) -> Result<Self> {
        #[cfg(feature = "current-api")]
        let tenure = Tenure::builder().url(url).current_runtime().connect().await?;
        #[cfg(not(feature = "current-api"))]
        let tenure = tenure::connect_beside(url).await?;
        Ok(TenureOnCaller(tenure))
    }

    async fn with_lock(&self, key: &str, work: impl FnOnce() + Send) -> Result<()> {
        with_mutex(&self.0, key, work).await
    }
}

async fn with_mutex(tenure: &Tenure, key: &str, work: impl FnOnce()) -> Result<()> {
    let lease = tenure.mutex(key).acquire().await?;
    work();
    Ok(lease.release().await?.or_lost()?)
}

#[derive(Clone)]
pub(crate) struct Rslock(LockManager);

impl Library for Rslock {
    async fn connect(url: &str, _tasks: usize) -> Result<Self> {
        let (_, hosts) = url.split_once("://").ok_or("the URL must contain ://")?;
        Ok(Rslock(LockManager::new(hosts.split(',').map(|host| format!("redis://{host}/")).collect())))
    }

    async fn with_lock(&self, key: &str, work: impl FnOnce() + Send) -> Result<()> {
        let guard = self.0.acquire(key, TTL).await?;
        work();
        guard.release().await;
        Ok(())
    }
}

/// PostgreSQL's session-level advisory locks. A lock occupies a connection, so there is one for each task.
///
/// The connections are not in a `PgPool`, which would spend further round trips on testing them.
#[derive(Clone)]
pub(crate) struct Advisory {
    idle: Arc<Mutex<Vec<PgConnection>>>,
    available: Arc<Semaphore>,
}

impl Library for Advisory {
    async fn connect(url: &str, tasks: usize) -> Result<Self> {
        let mut connections = Vec::new();
        for _ in 0..tasks.min(MAX_CONNECTIONS) {
            connections.push(PgConnection::connect(url).await?);
        }
        let available = Arc::new(Semaphore::new(connections.len()));
        Ok(Advisory { idle: Arc::new(Mutex::new(connections)), available })
    }

    async fn with_lock(&self, key: &str, work: impl FnOnce() + Send) -> Result<()> {
        let _permit = self.available.acquire().await?;
        let connection = self.idle.lock().await.pop().ok_or("a connection has failed")?;
        let guard = PgAdvisoryLock::new(key).acquire(connection).await?;
        work();
        let connection = guard.release_now().await?;
        self.idle.lock().await.push(connection);
        Ok(())
    }
}
