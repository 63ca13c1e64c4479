//! How many free locks are acquired and released in a second, by tasks of one client:
//!
//!     pairs rslock|tenure|beside|server URL TASKS
//!
//! `beside` is Tenure by `connect_beside`. `server` is no client but the limit of a Redis server: pairs as most programs make them, 64 in each pipeline.

use std::time::{Duration, Instant};

use redis::aio::MultiplexedConnection;
use rslock::LockManager;
use tenure::Tenure;
use tokio::task::JoinSet;

const TERM: Duration = Duration::from_secs(30);
const SPAN: Duration = Duration::from_secs(1);
const PIPELINE: usize = 64;
const COMPARE_AND_DELETE: &str =
    "if redis.call('GET',KEYS[1])==ARGV[1] then return redis.call('DEL',KEYS[1]) else return 0 end";

type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

#[tokio::main(worker_threads = 2)]
async fn main() -> Outcome<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [client, url, tasks] = &arguments[..] else {
        return Err("usage: pairs rslock|tenure|beside|server URL TASKS".into());
    };
    let tasks = tasks.parse()?;
    let rate = match client.as_str() {
        "rslock" => {
            let (_, hosts) = url.split_once("://").ok_or("that is no URL of servers")?;
            let locks = LockManager::new(hosts.split(',').map(|host| format!("redis://{host}/")).collect());
            rate(tasks, |task| by_rslock(locks.clone(), task)).await?
        }
        "tenure" | "beside" => {
            tenure::init(url).await?;
            let locks = if client == "beside" {
                tenure::connect_beside(url).await?
            } else {
                tenure::connect(url).await?
            };
            let rate = rate(tasks, |task| by_tenure(locks.clone(), task)).await?;
            locks.close().await?;
            rate
        }
        "server" => {
            let line = redis::Client::open(url.as_str())?.get_multiplexed_async_connection().await?;
            rate(tasks, |task| by_pipelines(line.clone(), task)).await?
        }
        other => return Err(format!("{other} is none of rslock, tenure, beside, server").into()),
    };
    println!("{rate:.0}");
    Ok(())
}

/// Pairs per second of so many tasks.
async fn rate<F>(tasks: usize, pairs_of: impl Fn(usize) -> F) -> Outcome<f64>
where
    F: Future<Output = Outcome<usize>> + Send + 'static,
{
    // A first round does not count: it opens connections, and finds out which keys the store knows.
    for warmed in (0..tasks).map(&pairs_of).collect::<JoinSet<_>>().join_all().await {
        warmed?;
    }
    let begun = Instant::now();
    let mut running: JoinSet<Outcome<usize>> = (0..tasks).map(pairs_of).collect();
    let mut done = 0;
    while let Some(ended) = running.join_next().await {
        done += ended??;
    }
    Ok(done as f64 / begun.elapsed().as_secs_f64())
}

async fn by_rslock(locks: LockManager, task: usize) -> Outcome<usize> {
    let (key, begun, mut done) = (format!("rslock:{task}"), Instant::now(), 0);
    while begun.elapsed() < SPAN {
        let lock = locks.lock(key.as_bytes(), TERM).await?;
        locks.unlock(&lock).await;
        done += 1;
    }
    Ok(done)
}

async fn by_tenure(locks: Tenure, task: usize) -> Outcome<usize> {
    let (lock, begun, mut done) = (locks.mutex(format!("tenure:{task}")), Instant::now(), 0);
    while begun.elapsed() < SPAN {
        let _ = lock.acquire().await?.release().await?;
        done += 1;
    }
    Ok(done)
}

async fn by_pipelines(mut line: MultiplexedConnection, task: usize) -> Outcome<usize> {
    let load = redis::cmd("SCRIPT").arg("LOAD").arg(COMPARE_AND_DELETE).take();
    let hash: String = load.query_async(&mut line).await?;
    let mut pairs = redis::pipe();
    for key in (0..PIPELINE).map(|n| format!("server:{task}:{n}")) {
        pairs.cmd("SET").arg(&key).arg(task).arg("NX").arg("PX").arg(30_000).ignore();
        pairs.cmd("EVALSHA").arg(&hash).arg(1).arg(&key).arg(task);
    }
    let (begun, mut done) = (Instant::now(), 0);
    while begun.elapsed() < SPAN {
        let released: Vec<usize> = pairs.query_async(&mut line).await?;
        done += released.iter().sum::<usize>();
    }
    Ok(done)
}
