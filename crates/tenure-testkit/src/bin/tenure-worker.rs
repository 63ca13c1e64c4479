//! A process that works under a lock until a file named `stop` appears, or until it is killed.
//!
//! Usage: `tenure-worker TASK URL KEY FOLDER TTL_MS`. `TASK` is `counter`, `hold`, `watch` or `full`.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::RngExt;
use tenure::{Lock, Tenure};
use tenure_lab::register::{Counter, Journal};

type Outcome = Result<(), Box<dyn Error>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [task, url, key, folder, ttl_ms] = &arguments[..] else {
        return Err("usage: tenure-worker TASK URL KEY FOLDER TTL_MS".into());
    };
    let folder = PathBuf::from(folder);
    let tenure = tenure::connect(url).await?;
    let lock = tenure.mutex(key).ttl(Duration::from_millis(ttl_ms.parse()?));
    match task.as_str() {
        "counter" => count(&lock, &folder).await?,
        "hold" => hold(&lock, &folder).await?,
        "watch" => watch(&lock, &folder).await?,
        "full" => fill_disk(&tenure, &lock, &folder).await?,
        other => return Err(format!("unknown task {other}").into()),
    }
    drop(lock);
    tenure.close().await?;
    Ok(())
}

fn should_stop(folder: &Path) -> bool {
    folder.join("stop").exists()
}

fn journal(folder: &Path) -> std::io::Result<Journal> {
    Journal::open(&folder.join(format!("journal-{}", std::process::id())))
}

async fn count(lock: &Lock, folder: &Path) -> Outcome {
    let mut journal = journal(folder)?;
    while !should_stop(folder) {
        let lease = lock.acquire().await?;
        let held = || lease.is_held();
        increment(folder, &mut journal, held).await?;
        let _ = lease.release().await?;
    }
    Ok(())
}

/// Increments the counter with a pause between the read and the write, so that a concurrent update would be
/// lost.
async fn increment(folder: &Path, journal: &mut Journal, held: impl Fn() -> bool) -> Outcome {
    let counter = Counter::within(folder);
    let next = counter.read()? + 1;
    pause(0..2_000).await;
    journal.note(&format!("intent {next}"))?;
    if !held() {
        journal.note(&format!("lost {next}"))?;
        return Ok(());
    }
    counter.write(next)?;
    journal.note(&format!("done {next}"))?;
    Ok(())
}

/// Acquires once, creates the file `held`, and holds until stopped or killed.
async fn hold(lock: &Lock, folder: &Path) -> Outcome {
    let lease = lock.acquire().await?;
    std::fs::write(folder.join("held"), lease.token().to_string())?;
    while !should_stop(folder) {
        pause(5_000..10_000).await;
    }
    let _ = lease.release().await?;
    Ok(())
}

/// Holds the lock until it is lost, and fails unless the loss was reported while the lease was valid.
async fn watch(lock: &Lock, folder: &Path) -> Outcome {
    let lease = lock.acquire().await?;
    std::fs::write(folder.join("held"), lease.token().to_string())?;
    let cause = lease.lost().await;
    if tenure::engine::Moment::now() > lease.valid_until() {
        return Err(format!("the holder was told too late of its loss: {cause:?}").into());
    }
    println!("lost in time: {cause:?}");
    Ok(())
}

/// Fills the folder's disk while holding the lock. A failed request must report that it had no effect, and
/// the lease must be either held or reported lost. Locking must work again once space is freed.
async fn fill_disk(tenure: &Tenure, lock: &Lock, folder: &Path) -> Outcome {
    let lease = lock.acquire().await?;
    let filler = folder.join("filler");
    let mut file = std::fs::File::create(&filler)?;
    let block = [1; 4096];
    while std::io::Write::write_all(&mut file, &block).is_ok() {}
    let error = loop {
        let another = format!("full/{}", rand::rng().random::<u64>());
        let value = vec![1; tenure::MAX_VALUE_BYTES];
        match tenure.mutex(another).value(value).try_acquire().await {
            // The database's log still had space for this request.
            Ok(lease) => std::mem::forget(lease),
            Err(error) => break error,
        }
    };
    println!("refused: {error:?}");
    if error.may_have_taken_effect() {
        return Err("a request that fails on a full disk must report that it had no effect".into());
    }
    // Wait for about two TTLs, during which renewals either fail or find space in the log.
    let lost = tokio::time::timeout(lease.remaining() * 2, lease.lost()).await.is_ok();
    let is_held = lease.is_held();
    println!("held: {is_held}, lost: {lost}");
    if is_held == lost {
        return Err("the lease must be either held or reported lost".into());
    }
    drop(file);
    std::fs::remove_file(filler)?;
    drop(lease);
    let _ = tokio::time::timeout(Duration::from_secs(10), lock.acquire()).await??.release().await?;
    println!("again");
    Ok(())
}

async fn pause(micros: std::ops::Range<u64>) {
    let micros = rand::rng().random_range(micros);
    tokio::time::sleep(Duration::from_micros(micros)).await;
}
