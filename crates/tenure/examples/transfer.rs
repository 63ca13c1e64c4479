//! Money between accounts, while workers are killed and paused: the sum never changes.
//!
//! ```text
//! cargo run --example transfer --all-features -- [LOCK-URL] [DATABASE-URL] [TRANSFERS]
//! ```
//!
//! By default, locks and accounts are in SQLite files in the temporary folder; the database is SQLite or PostgreSQL. Worker
//! processes move money. Each transfer takes the locks of both accounts. Then one transaction enters both fences, writes both
//! rows if their versions are unchanged, and adds one audit row. Meanwhile workers are killed (SIGKILL), and paused (SIGSTOP) for
//! longer than their locks' term. At the end everything is checked; the exit code is 1 if anything is wrong.

use std::process::{Child, Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use rand::Rng as _;
use rustix::process::{Pid, Signal, kill_process};
use sqlx::Connection as _;
use tenure::fence::FenceError;
use tenure::fence::sql::Fence;
use tenure::version;

type Failure = Box<dyn std::error::Error + Send + Sync>;

const ACCOUNTS: i64 = 12;
const EACH: i64 = 1_000;
const WORKERS: usize = 4;
const TERM: Duration = Duration::from_millis(500);
/// The run gives up after this long without progress.
const PATIENCE: Duration = Duration::from_secs(100);
/// How many transfers are made before the next worker is killed or paused.
const BETWEEN: i64 = 10;

/// The database code, for each supported database. Both use numbered placeholders.
macro_rules! bank {
    ($bank:ident, $connection:ty, $fence:expr, $audit:expr) => {
        mod $bank {
            use super::*;

            pub(crate) async fn open(url: &str) -> Result<$connection, Failure> {
                Ok(<$connection>::connect(url).await?)
            }

            pub(crate) async fn prepare(url: &str) -> Result<(), Failure> {
                let mut bank = open(url).await?;
                for table in [
                    "drop table if exists accounts",
                    "drop table if exists audit",
                    "create table accounts (id bigint primary key, balance bigint, version bigint)",
                    $audit,
                ] {
                    sqlx::query(table).execute(&mut bank).await?;
                }
                for id in 0..ACCOUNTS {
                    let row = sqlx::query("insert into accounts values ($1, $2, 0)").bind(id).bind(EACH);
                    row.execute(&mut bank).await?;
                }
                $fence.create(&mut bank).await?;
                Ok(())
            }

            /// Works until something fails.
            pub(crate) async fn shift(
                locks: &str,
                url: &str,
                order: &mut Order,
            ) -> Result<std::convert::Infallible, Failure> {
                let tenure = tenure::connect(locks).await?;
                let mut bank = open(url).await?;
                loop {
                    let (of_source, of_target) = both(&tenure, order).await?;
                    match transfer(&mut bank, order, (&of_source, &of_target)).await {
                        Ok(()) => *order = Order::new(),
                        // A later holder has written: retry with new leases.
                        Err(error) if error.downcast_ref().is_some_and(FenceError::is_stale) => {
                            println!("{error}")
                        }
                        Err(error) => return Err(error),
                    }
                    // A lost lease needs no release, so the results are ignored.
                    let _ = (of_source.release().await, of_target.release().await);
                }
            }

            /// One transfer, under both leases. A transfer that was already made is skipped.
            async fn transfer(
                bank: &mut $connection,
                order: &Order,
                (of_source, of_target): (&tenure::Lease, &tenure::Lease),
            ) -> Result<(), Failure> {
                let Order { id, source, target, amount } = order;
                let mut transaction = bank.begin().await?;
                // The fences come first: from here on no earlier holder gets through.
                $fence.enter(&mut transaction, &format!("account/{source}"), of_source).await?;
                $fence.enter(&mut transaction, &format!("account/{target}"), of_target).await?;
                let done: i64 = sqlx::query_scalar("select count(*) from audit where id = $1")
                    .bind(id)
                    .fetch_one(&mut *transaction)
                    .await?;
                if done > 0 {
                    return Ok(());
                }
                for (account, change) in [(source, -amount), (target, *amount)] {
                    let read = "select balance, version from accounts where id = $1";
                    let (balance, seen): (i64, i64) =
                        sqlx::query_as(read).bind(account).fetch_one(&mut *transaction).await?;
                    let write = "update accounts set balance = $1, version = version + 1 \
                                 where id = $2 and version = $3";
                    let wrote = sqlx::query(write).bind(balance + change).bind(account).bind(seen);
                    version::written(wrote.execute(&mut *transaction).await?.rows_affected())?;
                }
                let token = |lease: &tenure::Lease| i64::try_from(lease.token().get()).unwrap_or(i64::MAX);
                let audit = "insert into audit (id, source, target, amount, source_token, target_token) \
                             values ($1, $2, $3, $4, $5, $6)";
                let audit = sqlx::query(audit).bind(id).bind(source).bind(target).bind(amount);
                audit.bind(token(of_source)).bind(token(of_target)).execute(&mut *transaction).await?;
                transaction.commit().await?;
                Ok(())
            }

            pub(crate) async fn count(url: &str) -> Result<i64, Failure> {
                Ok(sqlx::query_scalar("select count(*) from audit").fetch_one(&mut open(url).await?).await?)
            }

            /// What is wrong, if anything.
            pub(crate) async fn check(url: &str) -> Result<Vec<String>, Failure> {
                let mut bank = open(url).await?;
                let balances: Vec<(i64, i64)> =
                    sqlx::query_as("select id, balance from accounts order by id")
                        .fetch_all(&mut bank)
                        .await?;
                let audit =
                    "select source, target, amount, source_token, target_token from audit order by seq";
                let audit: Vec<(i64, i64, i64, i64, i64)> =
                    sqlx::query_as(audit).fetch_all(&mut bank).await?;
                Ok(complaints(&balances, &audit))
            }
        }
    };
}

bank!(
    lite,
    sqlx::SqliteConnection,
    Fence::sqlite(),
    "create table audit (seq integer primary key autoincrement, id text unique, source bigint, target bigint, \
     amount bigint, source_token bigint, target_token bigint)"
);
// Numbers of a sequence are in the order of the rows of one account, whose writers come one after another.
bank!(
    postgres,
    sqlx::PgConnection,
    Fence::postgres(),
    "create table audit (seq bigserial primary key, id text unique, source bigint, target bigint, \
     amount bigint, source_token bigint, target_token bigint)"
);

/// Calls a function of the database that a URL names.
macro_rules! of_bank {
    ($url:expr, $function:ident $(, $argument:expr)*) => {
        match $url.starts_with("sqlite:") {
            true => lite::$function($($argument),*).await,
            false => postgres::$function($($argument),*).await,
        }
    };
}

fn complaints(balances: &[(i64, i64)], audit: &[(i64, i64, i64, i64, i64)]) -> Vec<String> {
    let mut wrong = Vec::new();
    let sum: i64 = balances.iter().map(|(_, balance)| balance).sum();
    if sum != ACCOUNTS * EACH {
        wrong.push(format!("the sum is {sum}, not {}", ACCOUNTS * EACH));
    }
    for (id, balance) in balances {
        let change = |(source, target, amount, ..): &(i64, i64, i64, i64, i64)| {
            amount * (i64::from(target == id) - i64::from(source == id))
        };
        let expected = EACH + audit.iter().map(change).sum::<i64>();
        if *balance != expected {
            wrong.push(format!("account {id} has {balance}, its audit says {expected}"));
        }
        let tokens: Vec<i64> = audit
            .iter()
            .filter_map(|(source, target, _, of_source, of_target)| match () {
                () if source == id => Some(*of_source),
                () if target == id => Some(*of_target),
                () => None,
            })
            .collect();
        if tokens.windows(2).any(|pair| pair[1] < pair[0]) {
            wrong.push(format!("a stale holder wrote to account {id}"));
        }
    }
    wrong
}

#[tokio::main]
async fn main() -> Result<ExitCode, Failure> {
    let mut arguments: Vec<String> = std::env::args().skip(1).collect();
    if arguments.first().is_some_and(|word| word == "worker") {
        return work(&arguments[1], &arguments[2]).await;
    }
    let folder = std::env::temp_dir().join(format!("transfer-{}", std::process::id()));
    std::fs::create_dir_all(&folder)?;
    let defaults = [
        format!("sqlite:{}", folder.join("locks").display()),
        format!("sqlite:{}?mode=rwc", folder.join("bank").display()),
        "2000".to_owned(),
    ];
    arguments.extend(defaults.into_iter().skip(arguments.len()));
    let (locks, bank, wanted) = (&arguments[0], &arguments[1], arguments[2].parse::<i64>()?);
    of_bank!(bank, prepare, bank)?;
    let (killed, paused) = disturb(locks, bank, wanted).await?;
    let wrong = of_bank!(bank, check, bank)?;
    let made = of_bank!(bank, count, bank)?;
    println!("{made} transfers, {killed} workers killed, {paused} paused beyond their term");
    wrong.iter().for_each(|what| println!("WRONG: {what}"));
    let _ = std::fs::remove_dir_all(folder);
    if !wrong.is_empty() || made < wanted {
        return Ok(ExitCode::FAILURE);
    }
    println!("the sum is unchanged, each transfer has one row of audit, and no stale holder wrote");
    Ok(ExitCode::SUCCESS)
}

/// Runs workers until there are `wanted` transfers, and kills and pauses them meanwhile.
async fn disturb(locks: &str, bank: &str, wanted: i64) -> Result<(usize, usize), Failure> {
    let start = || -> std::io::Result<Child> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["worker", locks, bank]).stdin(Stdio::piped()).spawn()
    };
    let mut workers = (0..WORKERS).map(|_| start()).collect::<Result<Vec<_>, _>>()?;
    let (mut moved, mut killed, mut paused, mut undisturbed) = (Instant::now(), 0, 0, 0);
    while moved.elapsed() < PATIENCE {
        tokio::time::sleep(Duration::from_millis(150)).await;
        // The database may be down for a moment.
        let made = of_bank!(bank, count, bank).unwrap_or(undisturbed);
        if made >= wanted {
            break;
        }
        for worker in &mut workers {
            if worker.try_wait()?.is_some() {
                *worker = start()?;
            }
        }
        // A slow machine would do little else than start workers.
        if made < undisturbed + BETWEEN {
            continue;
        }
        (undisturbed, moved) = (made, Instant::now());
        let unlucky = rand::rng().random_range(0..WORKERS);
        let worker = &mut workers[unlucky];
        let pid = Pid::from_child(worker);
        match rand::rng().random_range(0..4) {
            0 => {
                worker.kill()?;
                worker.wait()?;
                *worker = start()?;
                killed += 1;
            }
            1 => {
                kill_process(pid, Signal::STOP)?;
                tokio::time::sleep(TERM * 3 / 2).await;
                kill_process(pid, Signal::CONT)?;
                paused += 1;
            }
            _ => {}
        }
    }
    for worker in &mut workers {
        worker.kill()?;
        worker.wait()?;
    }
    Ok((killed, paused))
}

/// Moves money until the process is killed.
async fn work(locks: &str, bank: &str) -> Result<ExitCode, Failure> {
    // Exit when the parent does.
    std::thread::spawn(|| {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        std::process::exit(1);
    });
    // A transfer with an unknown outcome is retried under the same id.
    let mut open = Order::new();
    loop {
        let Err(error) = of_bank!(bank, shift, locks, bank, &mut open);
        eprintln!("worker: {error}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

struct Order {
    id: String,
    source: i64,
    target: i64,
    amount: i64,
}

impl Order {
    fn new() -> Order {
        let mut random = rand::rng();
        let source = random.random_range(0..ACCOUNTS);
        let target = (source + random.random_range(1..ACCOUNTS)) % ACCOUNTS;
        Order {
            id: format!("{:032x}", random.random::<u128>()),
            source,
            target,
            amount: random.random_range(1..20),
        }
    }
}

/// Acquires the locks of both accounts, in a fixed order to avoid deadlock.
async fn both(tenure: &tenure::Tenure, order: &Order) -> tenure::Result<(tenure::Lease, tenure::Lease)> {
    let (low, high) = (order.source.min(order.target), order.source.max(order.target));
    let wait = Duration::from_secs(5);
    let first = tenure.mutex(format!("account/{low}")).ttl(TERM).acquire_within(wait).await?;
    let second = tenure.mutex(format!("account/{high}")).ttl(TERM).acquire_within(wait).await?;
    // Long enough to be paused in.
    let busy = Duration::from_millis(rand::rng().random_range(0..4));
    tokio::time::sleep(busy).await;
    Ok(if low == order.source { (first, second) } else { (second, first) })
}
