//! The workloads of Tenure's rate limit. A cycle is one granted take, which has nothing to release.

use std::time::Duration;

use tenure::Tenure;

use crate::libraries::Library;
use crate::round::{self, Keys};
use crate::{Request, Result, connect};

const SECOND: Duration = Duration::from_secs(1);
/// The rate per second and the burst of a limit that no round reaches. The Go program has the same value.
const UNREACHED_LIMIT: u32 = 1_000_000;
/// The rate per second that the waiters share. The row's title in `xtask/src/bench/rows.rs` repeats it.
const WAITERS_LIMIT: u64 = 1000;
const WAITING_CLIENTS: usize = 8;

#[derive(Default)]
pub(crate) struct Clients {
    trying: Vec<TryTake>,
    waiting: Vec<Take>,
}

impl Clients {
    pub(crate) async fn serve(&mut self, url: &str, request: &Request) -> Result<()> {
        match request.workload.as_str() {
            "rate-one" => run(&mut self.trying, 1, Keys::OneName, url, request).await,
            "rate-many" => run(&mut self.trying, 1, Keys::ManyNames, url, request).await,
            "rate-waiters" => run(&mut self.waiting, WAITING_CLIENTS, Keys::OneName, url, request).await,
            other => Err(format!("tenure has no workload {other}").into()),
        }
    }
}

/// Spreads the tasks over `client_count` clients, and runs one round.
async fn run<L: Library>(
    clients: &mut Vec<L>,
    client_count: usize,
    keys: Keys,
    url: &str,
    request: &Request,
) -> Result<()> {
    connect(clients, url, client_count, request.count.div_ceil(client_count)).await?;
    let tasks = clients.iter().cycle().take(request.count).cloned().collect();
    round::run(tasks, keys, request.duration).await
}

#[derive(Clone)]
struct TryTake(Tenure);

impl Library for TryTake {
    async fn connect(url: &str, _tasks: usize) -> Result<Self> {
        Ok(TryTake(tenure::connect(url).await?))
    }

    async fn with_lock(&self, key: &str, work: impl FnOnce() + Send) -> Result<()> {
        let limit = self.0.rate_limit(key, UNREACHED_LIMIT.into(), SECOND).burst(UNREACHED_LIMIT);
        // A denial writes nothing, so it is cheaper than a grant and would inflate the rate.
        if !limit.try_take(1).await?.is_allowed() {
            return Err("a take was denied, but the workload must measure only grants".into());
        }
        work();
        Ok(())
    }
}

#[derive(Clone)]
struct Take(Tenure);

impl Library for Take {
    async fn connect(url: &str, _tasks: usize) -> Result<Self> {
        Ok(Take(tenure::connect(url).await?))
    }

    async fn with_lock(&self, key: &str, work: impl FnOnce() + Send) -> Result<()> {
        self.0.rate_limit(key, WAITERS_LIMIT, SECOND).take(1).await?;
        work();
        Ok(())
    }
}
