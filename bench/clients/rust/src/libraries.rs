//! The lock libraries, each used as its documentation shows.

use std::time::Duration;

use rslock::LockManager;
use tenure::Tenure;

use crate::Result;
use crate::hot_key::{HotKeyLibrary, Mode, PERMITS};

/// Tenure's default TTL, for the libraries that have no default.
const TTL: Duration = Duration::from_secs(30);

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

impl HotKeyLibrary for TenureOnThreads {
    async fn while_held(&self, key: &str, mode: Mode, work: impl Future<Output = ()> + Send) -> Result<()> {
        let lock = match mode {
            Mode::Mutex => self.0.mutex(key),
            Mode::Permit => self.0.semaphore(key, PERMITS).permits(1),
            Mode::Read => self.0.rw_lock(key).read_lock(),
        };
        let lease = lock.acquire().await?;
        work.await;
        Ok(lease.release().await?.or_lost()?)
    }
}

/// Tenure with its requests on the caller's runtime.
#[derive(Clone)]
pub(crate) struct TenureOnCaller(Tenure);

impl Library for TenureOnCaller {
    async fn connect(url: &str, _tasks: usize) -> Result<Self> {
        let tenure = Tenure::builder().url(url).current_runtime().connect().await?;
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
