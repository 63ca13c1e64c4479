//! Transfers money between accounts while the workers are killed and paused. The total never changes.
//!
//! ```text
//! cargo example transfer --features sql
//! cargo example transfer --features sql,tenure/redis-plain -- [LOCK-URL] [DATABASE-URL] [TRANSFERS]
//! ```
//!
//! The database is SQLite or PostgreSQL. By default, the locks and the accounts are in SQLite files in the temporary
//! directory.
//!
//! Each transfer acquires the locks of both accounts. One transaction then checks both fencing tokens, writes both rows
//! if their versions are unchanged, and adds an audit row. Meanwhile, worker processes are killed with SIGKILL, and
//! paused with SIGSTOP for longer than the TTL. The example finally checks the books, and exits with status 1 if they
//! are inconsistent.

use std::process::{Child, Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use rand::RngExt as _;
use rustix::process::{Pid, Signal, kill_process};
use sqlx::{AssertSqlSafe, ColumnIndex, Connection as _, Decode, Encode, Executor, IntoArguments, Type};
use tenure::Lease;
use tenure::fence::FenceError;
use tenure::fence::sql::{Database, Dialect, Fence};
use tenure::version::Written;

type Failure = Box<dyn std::error::Error + Send + Sync>;

const ACCOUNTS: i64 = 12;
const INITIAL_BALANCE: i64 = 1_000;
const WORKERS: usize = 4;
const TTL: Duration = Duration::from_millis(500);
/// The run gives up after this long without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(100);
/// How many transfers are made before the next worker is killed or paused.
const TRANSFERS_BETWEEN_FAULTS: i64 = 10;

/// What this process does.
enum Role {
    /// Starts and disrupts the workers until they have made this many transfers.
    Coordinator {
        transfers: i64,
    },
    Worker,
}

#[tokio::main]
async fn main() -> Result<ExitCode, Failure> {
    let mut arguments: Vec<String> = std::env::args().skip(1).collect();
    if let [word, locks, url] = &arguments[..]
        && word == "worker"
    {
        return start(locks, url, Role::Worker).await;
    }
    let folder = std::env::temp_dir().join(format!("transfer-{}", std::process::id()));
    std::fs::create_dir_all(&folder)?;
    let defaults = [
        format!("sqlite:{}", folder.join("locks").display()),
        format!("sqlite:{}?mode=rwc", folder.join("bank").display()),
        "2000".to_owned(),
    ];
    arguments.extend(defaults.into_iter().skip(arguments.len()));
    let verdict =
        start(&arguments[0], &arguments[1], Role::Coordinator { transfers: arguments[2].parse()? }).await?;
    let _ = std::fs::remove_dir_all(folder);
    Ok(verdict)
}

/// Runs this process's role on the database at `url`, with the locks in the store at `locks`.
async fn start(locks: &str, url: &str, role: Role) -> Result<ExitCode, Failure> {
    if url.starts_with("sqlite:") {
        Bank { locks, url, fence: Fence::sqlite() }.run(role).await
    } else {
        Bank { locks, url, fence: Fence::postgres() }.run(role).await
    }
}

/// Accounts in SQLite or PostgreSQL. Both use numbered placeholders.
struct Bank<'a, DB> {
    locks: &'a str,
    url: &'a str,
    fence: Fence<DB>,
}

impl<DB: Database> Bank<'_, DB>
where
    for<'c> &'c mut DB::Connection: Executor<'c, Database = DB>,
    DB::Arguments: IntoArguments<DB>,
    DB::QueryResult: Written,
    for<'q> i64: Type<DB> + Encode<'q, DB> + Decode<'q, DB>,
    for<'q> String: Type<DB> + Encode<'q, DB>,
    usize: ColumnIndex<DB::Row>,
{
    async fn run(&self, role: Role) -> Result<ExitCode, Failure> {
        let Role::Coordinator { transfers: wanted } = role else { return self.work().await };
        self.prepare().await?;
        let (killed, paused) = self.run_workers_with_faults(wanted).await?;
        let violations = self.check().await?;
        let made = self.count().await?;
        println!("{made} transfers, {killed} workers killed, {paused} paused for longer than the TTL");
        for violation in &violations {
            println!("WRONG: {violation}");
        }
        if !violations.is_empty() || made < wanted {
            return Ok(ExitCode::FAILURE);
        }
        println!("the sum is unchanged, each transfer has one audit row, and no stale holder wrote");
        Ok(ExitCode::SUCCESS)
    }

    /// Runs workers until there are `wanted` transfers, and kills and pauses them meanwhile.
    async fn run_workers_with_faults(&self, wanted: i64) -> Result<(usize, usize), Failure> {
        let start = || -> std::io::Result<Child> {
            let mut command = Command::new(std::env::current_exe()?);
            command.args(["worker", self.locks, self.url]).stdin(Stdio::piped()).spawn()
        };
        let mut workers = (0..WORKERS).map(|_| start()).collect::<Result<Vec<_>, _>>()?;
        let mut last_progress = Instant::now();
        let mut made_at_last_fault = 0;
        let mut killed = 0;
        let mut paused = 0;
        while last_progress.elapsed() < STALL_TIMEOUT {
            tokio::time::sleep(Duration::from_millis(150)).await;
            // The database may be down for a moment.
            let made = self.count().await.unwrap_or(made_at_last_fault);
            if made >= wanted {
                break;
            }
            for worker in &mut workers {
                if worker.try_wait()?.is_some() {
                    *worker = start()?;
                }
            }
            // Wait for progress, or a slow machine would spend all its time restarting workers.
            if made < made_at_last_fault + TRANSFERS_BETWEEN_FAULTS {
                continue;
            }
            made_at_last_fault = made;
            last_progress = Instant::now();
            let victim = rand::rng().random_range(0..WORKERS);
            let worker = &mut workers[victim];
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
                    tokio::time::sleep(TTL * 3 / 2).await;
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
    async fn work(&self) -> Result<ExitCode, Failure> {
        // Exit when the parent does.
        std::thread::spawn(|| {
            let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
            std::process::exit(1);
        });
        // A transfer with an unknown outcome is retried under the same id.
        let mut pending_order = Order::new();
        loop {
            let Err(error) = self.work_until_failure(&mut pending_order).await;
            eprintln!("worker: {error}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Works until something fails.
    async fn work_until_failure(&self, order: &mut Order) -> Result<std::convert::Infallible, Failure> {
        let tenure = tenure::connect(self.locks).await?;
        let mut bank = DB::Connection::connect(self.url).await?;
        loop {
            let (source_lease, target_lease) = lock_accounts(&tenure, order).await?;
            match self.transfer(&mut bank, order, &source_lease, &target_lease).await {
                Ok(()) => *order = Order::new(),
                // A later holder has written: retry with new leases.
                Err(error) if error.downcast_ref().is_some_and(FenceError::is_stale) => {
                    println!("{error}")
                }
                Err(error) => return Err(error),
            }
            // A lost lease needs no release, so the results are ignored.
            let _ = source_lease.release().await;
            let _ = target_lease.release().await;
        }
    }

    /// Makes one transfer under both leases. A transfer that was already made is skipped.
    async fn transfer(
        &self,
        bank: &mut DB::Connection,
        order: &Order,
        source_lease: &Lease,
        target_lease: &Lease,
    ) -> Result<(), Failure> {
        let Order { id, source, target, amount } = order;
        let mut transaction = bank.begin().await?;
        // Check the fencing tokens first. From here on, no earlier holder can write to either account.
        self.fence.enter(&mut transaction, &format!("account/{source}"), source_lease).await?;
        self.fence.enter(&mut transaction, &format!("account/{target}"), target_lease).await?;
        let done: i64 = sqlx::query_scalar("select count(*) from audit where id = $1")
            .bind(id)
            .fetch_one(&mut *transaction)
            .await?;
        if done > 0 {
            return Ok(());
        }
        for (account, change) in [(source, -amount), (target, *amount)] {
            let read = "select balance, version from accounts where id = $1";
            let (balance, read_version): (i64, i64) =
                sqlx::query_as(read).bind(account).fetch_one(&mut *transaction).await?;
            let write =
                "update accounts set balance = $1, version = version + 1 where id = $2 and version = $3";
            let update = sqlx::query(write).bind(balance + change).bind(account).bind(read_version);
            update.execute(&mut *transaction).await?.written()?;
        }
        let token = |lease: &Lease| i64::try_from(lease.token().get()).unwrap_or(i64::MAX);
        let audit = "insert into audit (id, source, target, amount, source_token, target_token) \
                     values ($1, $2, $3, $4, $5, $6)";
        let audit = sqlx::query(audit).bind(id).bind(source).bind(target).bind(amount);
        audit.bind(token(source_lease)).bind(token(target_lease)).execute(&mut *transaction).await?;
        transaction.commit().await?;
        Ok(())
    }

    async fn count(&self) -> Result<i64, Failure> {
        let mut bank = DB::Connection::connect(self.url).await?;
        Ok(sqlx::query_scalar("select count(*) from audit").fetch_one(&mut bank).await?)
    }

    /// Checks the books, and returns a description of each inconsistency.
    async fn check(&self) -> Result<Vec<String>, Failure> {
        let mut bank = DB::Connection::connect(self.url).await?;
        let balances: Vec<(i64, i64)> =
            sqlx::query_as("select id, balance from accounts order by id").fetch_all(&mut bank).await?;
        let audit = "select source, target, amount, source_token, target_token from audit order by seq";
        let audit: Vec<(i64, i64, i64, i64, i64)> = sqlx::query_as(audit).fetch_all(&mut bank).await?;
        Ok(find_violations(&balances, &audit))
    }

    async fn prepare(&self) -> Result<(), Failure> {
        let mut bank = DB::Connection::connect(self.url).await?;
        // The writers of one account run one after another, so the sequence numbers order that account's audit rows.
        let seq = match DB::DIALECT {
            Dialect::Sqlite => "integer primary key autoincrement",
            _ => "bigserial primary key",
        };
        let accounts = "create table accounts (id bigint primary key, balance bigint, version bigint)";
        let audit = format!(
            "create table audit (seq {seq}, id text unique, source bigint, target bigint, amount bigint, \
             source_token bigint, target_token bigint)"
        );
        for statement in ["drop table if exists accounts", "drop table if exists audit", accounts, &audit] {
            sqlx::query(AssertSqlSafe(statement)).execute(&mut bank).await?;
        }
        for id in 0..ACCOUNTS {
            let row = sqlx::query("insert into accounts values ($1, $2, 0)").bind(id).bind(INITIAL_BALANCE);
            row.execute(&mut bank).await?;
        }
        Ok(self.fence.create(&mut bank).await?)
    }
}

fn find_violations(balances: &[(i64, i64)], audit: &[(i64, i64, i64, i64, i64)]) -> Vec<String> {
    let mut violations = Vec::new();
    let sum: i64 = balances.iter().map(|(_, balance)| balance).sum();
    if sum != ACCOUNTS * INITIAL_BALANCE {
        violations.push(format!("the sum is {sum}, not {}", ACCOUNTS * INITIAL_BALANCE));
    }
    for (id, balance) in balances {
        let change = |(source, target, amount, ..): &(i64, i64, i64, i64, i64)| {
            amount * (i64::from(target == id) - i64::from(source == id))
        };
        let expected = INITIAL_BALANCE + audit.iter().map(change).sum::<i64>();
        if *balance != expected {
            violations.push(format!("account {id} has {balance}, its audit says {expected}"));
        }
        let tokens: Vec<i64> = audit
            .iter()
            .flat_map(|(source, target, _, source_lease, target_lease)| {
                [(source, *source_lease), (target, *target_lease)]
            })
            .filter_map(|(account, token)| (account == id).then_some(token))
            .collect();
        if !tokens.is_sorted() {
            violations.push(format!("a stale holder wrote to account {id}"));
        }
    }
    violations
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
async fn lock_accounts(tenure: &tenure::Tenure, order: &Order) -> tenure::Result<(Lease, Lease)> {
    let low = order.source.min(order.target);
    let high = order.source.max(order.target);
    let wait = Duration::from_secs(5);
    let first = tenure.mutex(format!("account/{low}")).ttl(TTL).acquire_within(wait).await?;
    let second = tenure.mutex(format!("account/{high}")).ttl(TTL).acquire_within(wait).await?;
    // Hold the locks for a moment, so that a pause can fall between the acquisition and the write.
    let busy = Duration::from_millis(rand::rng().random_range(0..4));
    tokio::time::sleep(busy).await;
    Ok(if low == order.source { (first, second) } else { (second, first) })
}
