//! The rows of the comparison, and the contenders in each.

use std::path::PathBuf;

use super::build::{Program, Programs};
use super::distance::{DATABASE_DISTANCE, DISTANCE};
use super::hot_key::{self, Load};
use super::store::{self, STORES};

pub(super) const TENURE: &str = "Tenure";
const TENURE_ON_CALLER: &str = "Tenure, caller's runtime";
/// The baseline on Redis and Redlock, which always sends pipelines of 64 requests.
const PIPELINED_BASELINE: &str = "Pipelined baseline";
/// The baseline on the other stores, which sends each request by itself.
const UNBATCHED_BASELINE: &str = "Unbatched baseline";

/// The number of clients that contend for one key.
pub(super) const CONTENDING_CLIENTS: u32 = 8;
/// The number of tasks that take from rate limits.
pub(super) const RATE_TASKS: u32 = 64;
/// The number of tasks that saturate a distant database with takes.
pub(super) const DISTANT_RATE_TASKS: u32 = 512;
/// With more tasks, a row has only the Rust libraries, and no baseline. Some of the others need a thread or a
/// connection for each task.
const MAX_TASKS_OF_ALL_PEERS: u32 = 256;
/// The size of ShedLock's pool. With more tasks, it would have fewer connections than the advisory locks.
const MAX_SHEDLOCK_TASKS: u32 = 32;

/// The rows that are measured by default, which are those of `docs/benchmarks.md`.
const DEFAULT_ROWS: &str = "redis/1 redis/current-runtime redis/distant redis/64 redis/256 redis/contended \
    redis/rate-one redis/rate-many python/threads-1 python/threads-16 python/tasks-64 \
    redlock/1 redlock/64 redlock/contended etcd/1 etcd/64 etcd/contended etcd-3/256 zookeeper/64 zookeeper/contended \
    postgres/1 postgres/32 postgres/distant postgres/contended postgres/rate-distant postgres/fence \
    postgres-session/32 mysql/32 mysql/contended mysql/rate-distant mysql/fence sqlite/64 command/run command/hold";

/// The names that stand for several rows.
const GROUPS: [(&str, &str); 6] = [
    ("command", "command/run command/hold"),
    ("fence", "sqlite/fence postgres/fence mysql/fence"),
    (
        "handoff",
        "redis/handoff sqlite/handoff postgres/handoff postgres-session/handoff mysql/handoff etcd/handoff \
         zookeeper/handoff",
    ),
    ("hot", "redis/hot postgres/hot mysql/hot etcd/hot zookeeper/hot"),
    ("python", "python/threads-1 python/threads-16 python/tasks-64"),
    ("rate", "redis/rate-one redis/rate-many redis/rate-waiters postgres/rate-distant mysql/rate-distant"),
];

/// Another library.
struct Peer {
    label: &'static str,
    program: Program,
    library: &'static str,
    stores: &'static [&'static str],
}

impl Peer {
    fn runs(&self, workload: Workload) -> bool {
        match workload {
            Workload::RateOne | Workload::RateMany => self.library == "redis_rate",
            // redis_rate is the only rate limiter, and runs nothing else. It can neither wait nor use a database.
            _ if workload.is_rate_limit() || self.library == "redis_rate" => false,
            Workload::Distant(_) => matches!(self.library, "rslock" | "sqlx-10"),
            _ if self.library == "sqlx-10" => false,
            Workload::Contended => true,
            Workload::HotKey(load) => load.peers.contains(&self.library),
            Workload::Tasks(tasks) if self.library == "shedlock" => tasks <= MAX_SHEDLOCK_TASKS,
            // The fair lock is slower than Redisson's default lock, and only contention shows what it gains.
            Workload::Tasks(..=MAX_TASKS_OF_ALL_PEERS) => self.library != "redisson-fair",
            _ => self.program == Program::Rust,
        }
    }
}

const PEERS: [Peer; 14] = [
    Peer { label: "rslock", program: Program::Rust, library: "rslock", stores: &["redis", "redlock"] },
    Peer { label: "redsync", program: Program::Go, library: "redsync", stores: &["redis", "redlock"] },
    Peer { label: "bsm/redislock", program: Program::Go, library: "redislock", stores: &["redis"] },
    Peer { label: "rueidislock", program: Program::Go, library: "rueidislock", stores: &["redis"] },
    Peer { label: "Redisson", program: Program::Java, library: "redisson", stores: &["redis"] },
    Peer {
        label: "Redisson, fair lock",
        program: Program::Java,
        library: "redisson-fair",
        stores: &["redis"],
    },
    Peer { label: "redis_rate", program: Program::Go, library: "redis_rate", stores: &["redis"] },
    Peer { label: "redis-py", program: Program::Python, library: "redis-py", stores: &["redis"] },
    Peer {
        label: "etcd concurrency",
        program: Program::Go,
        library: "concurrency",
        stores: &["etcd", "etcd-3"],
    },
    Peer { label: "Curator", program: Program::Java, library: "curator", stores: &["zookeeper"] },
    Peer {
        label: "sqlx advisory lock",
        program: Program::Rust,
        library: "sqlx",
        stores: &["postgres", "postgres-session"],
    },
    Peer {
        label: "sqlx advisory lock, pool of ten",
        program: Program::Rust,
        library: "sqlx-10",
        stores: &["postgres"],
    },
    Peer { label: "ShedLock", program: Program::Java, library: "shedlock", stores: &["postgres"] },
    Peer { label: "GET_LOCK", program: Program::Rust, library: "get-lock", stores: &["mysql"] },
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Workload {
    /// This many tasks of one client lock keys that nobody else wants.
    Tasks(u32),
    /// The same with a server that is `DISTANCE` away.
    Distant(u32),
    /// This many tasks of one client lock one key each.
    Reused(u32),
    /// One task on a single-threaded runtime, which also runs the requests.
    CurrentRuntime,
    Contended,
    /// The tasks of four clients want one key.
    HotKey(Load),
    Handoff,
    /// A transaction with and without a fence.
    Fence,
    /// `tenure run k -- true`.
    Run,
    /// `tenure hold --many`.
    Hold,
    /// This many Python threads lock one key each.
    PythonThreads(u32),
    /// This many asyncio tasks lock one key each.
    PythonTasks(u32),
    /// The tasks of one client try to take from one rate limit, which grants every take.
    RateOne,
    /// The same with many rate limits.
    RateMany,
    /// The tasks of several clients wait for one rate limit.
    RateWaiters,
    /// New names on a database that is `DATABASE_DISTANCE` away, at its capacity and then beyond it.
    RateDistant,
}

impl Workload {
    fn is_rate_limit(self) -> bool {
        matches!(self, Workload::RateOne | Workload::RateMany | Workload::RateWaiters | Workload::RateDistant)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Row {
    pub(super) store: &'static str,
    pub(super) workload: Workload,
}

/// How a contender is measured.
pub(super) enum Runner {
    /// A program of `bench/clients`, and a library that it knows.
    Worker(Program, &'static str),
    /// The hand-written client of `tenure bench`.
    Baseline,
    /// The handoff part of `tenure bench`, with these further options.
    Handoff(&'static [&'static str]),
    Fence,
    Flock,
    Run(PathBuf),
    Hold(PathBuf),
}

pub(super) struct Contender {
    pub(super) label: String,
    pub(super) runner: Runner,
}

impl Contender {
    fn new(label: &str, runner: Runner) -> Contender {
        Contender { label: label.to_owned(), runner }
    }
}

pub(super) fn is_peer(label: &str) -> bool {
    PEERS.iter().any(|peer| peer.label == label)
}

/// Returns the named rows, or the default rows if there are no names.
pub(super) fn select(names: &[String]) -> Result<Vec<Row>, String> {
    let names = if names.is_empty() { DEFAULT_ROWS.to_owned() } else { names.join(" ") };
    let mut rows = Vec::new();
    for name in names.split_whitespace() {
        let unknown = || format!("there is no row {name}; `cargo xtask bench --help` explains the names");
        for row in expand(name).ok_or_else(unknown)? {
            if !rows.contains(&row) {
                rows.push(row);
            }
        }
    }
    Ok(rows)
}

/// Returns the rows of a group or of a store, or the one row that has this name.
fn expand(name: &str) -> Option<Vec<Row>> {
    if let Some((_, rows)) = GROUPS.iter().find(|(group, _)| *group == name) {
        return rows.split_whitespace().map(expand).collect::<Option<Vec<_>>>().map(|rows| rows.concat());
    }
    if let Some(store) = name.strip_suffix("/hot") {
        return hot_key::LOADS.iter().map(|load| parse(&format!("{store}/{}", load.name))).collect();
    }
    if name.contains('/') {
        return Some(vec![parse(name)?]);
    }
    ["1", "64", "256", "contended"].iter().map(|workload| parse(&format!("{name}/{workload}"))).collect()
}

fn parse(name: &str) -> Option<Row> {
    let positive = |count: &str| count.parse().ok().filter(|count: &u32| *count > 0);
    let (store, workload) = match name.split_once('/')? {
        ("command", "run") => ("sqlite", Workload::Run),
        ("command", "hold") => ("redis", Workload::Hold),
        ("python", workers) => match workers.split_once('-')? {
            ("threads", count) => ("redis", Workload::PythonThreads(positive(count)?)),
            ("tasks", count) => ("redis", Workload::PythonTasks(positive(count)?)),
            _ => return None,
        },
        ("redis", "current-runtime") => ("redis", Workload::CurrentRuntime),
        ("redis", "distant") => ("redis", Workload::Distant(1)),
        ("postgres", "distant") => ("postgres", Workload::Distant(32)),
        ("redis", "rate-one") => ("redis", Workload::RateOne),
        ("redis", "rate-many") => ("redis", Workload::RateMany),
        ("redis", "rate-waiters") => ("redis", Workload::RateWaiters),
        (store @ ("postgres" | "postgres-session" | "mysql"), "rate-distant") => {
            (store, Workload::RateDistant)
        }
        (store, "contended") => (store, Workload::Contended),
        (store, name) if name.starts_with("hot-") => {
            (store, Workload::HotKey(*hot_key::LOADS.iter().find(|load| load.name == name)?))
        }
        (store, "handoff") => (store, Workload::Handoff),
        (store @ ("sqlite" | "postgres" | "mysql"), "fence") => (store, Workload::Fence),
        (store, workload) => match workload.split_once('-') {
            Some(("reused", tasks)) => (store, Workload::Reused(positive(tasks)?)),
            _ => (store, Workload::Tasks(positive(workload)?)),
        },
    };
    let (store, _) = STORES.iter().find(|(known, _)| *known == store)?;
    Some(Row { store, workload })
}

impl Row {
    pub(super) fn name(&self) -> String {
        match self.workload {
            Workload::Tasks(tasks) => format!("{}/{tasks}", self.store),
            Workload::Distant(_) => format!("{}/distant", self.store),
            Workload::Reused(tasks) => format!("{}/reused-{tasks}", self.store),
            Workload::CurrentRuntime => format!("{}/current-runtime", self.store),
            Workload::Contended => format!("{}/contended", self.store),
            Workload::HotKey(load) => format!("{}/{}", self.store, load.name),
            Workload::Handoff => format!("{}/handoff", self.store),
            Workload::Fence => format!("{}/fence", self.store),
            Workload::Run => "command/run".to_owned(),
            Workload::Hold => "command/hold".to_owned(),
            Workload::PythonThreads(threads) => format!("python/threads-{threads}"),
            Workload::PythonTasks(tasks) => format!("python/tasks-{tasks}"),
            Workload::RateOne => format!("{}/rate-one", self.store),
            Workload::RateMany => format!("{}/rate-many", self.store),
            Workload::RateWaiters => format!("{}/rate-waiters", self.store),
            Workload::RateDistant => format!("{}/rate-distant", self.store),
        }
    }

    pub(super) fn title(&self) -> String {
        let store = store::title(self.store);
        match self.workload {
            Workload::Tasks(1) => format!("{store}, 1 task"),
            Workload::Tasks(tasks) => format!("{store}, {tasks} tasks"),
            Workload::Distant(tasks) => {
                let nearby = Row { workload: Workload::Tasks(tasks), ..*self };
                format!("{}, {} ms away", nearby.title(), DISTANCE.as_secs_f64() * 1e3)
            }
            Workload::Reused(tasks) => format!("{store}, reused keys: {tasks}"),
            Workload::CurrentRuntime => format!("{store}, 1 task on a single thread"),
            Workload::Contended => format!("{store}, contended"),
            Workload::HotKey(load) => format!("{store}, {} tasks on {}", hot_key::TASKS, load.title),
            Workload::Handoff => format!("{store}, handoff"),
            Workload::Fence => format!("{store}, fence"),
            Workload::Run => format!("`tenure run k -- true` on {store}"),
            Workload::Hold => format!("`tenure hold --many` on {store}"),
            Workload::PythonThreads(threads) => format!("Python on {store}, threads: {threads}"),
            Workload::PythonTasks(tasks) => format!("Python on {store}, asyncio tasks: {tasks}"),
            Workload::RateOne => format!("{store}, {RATE_TASKS} tasks on one rate limit"),
            Workload::RateMany => format!("{store}, {RATE_TASKS} tasks on many rate limits"),
            Workload::RateWaiters => format!("{store}, {RATE_TASKS} waiters on a limit of 1,000 per second"),
            Workload::RateDistant => {
                format!("{store}, new rate limits, {} ms away", DATABASE_DISTANCE.as_millis())
            }
        }
    }

    pub(super) fn contenders(&self, programs: &Programs) -> Vec<Contender> {
        let builds = |runner: fn(PathBuf) -> Runner| {
            let commands = programs.commands.iter();
            commands.map(move |(name, path)| {
                Contender::new(&format!("{TENURE}, {name} build"), runner(path.clone()))
            })
        };
        match self.workload {
            Workload::Tasks(_)
            | Workload::Distant(_)
            | Workload::Reused(_)
            | Workload::Contended
            | Workload::HotKey(_)
            | Workload::RateOne
            | Workload::RateMany
            | Workload::RateWaiters
            | Workload::RateDistant => self.libraries(programs),
            Workload::CurrentRuntime => vec![
                Contender::new(TENURE_ON_CALLER, Runner::Worker(Program::RustCurrentThread, "tenure-caller")),
                Contender::new("rslock", Runner::Worker(Program::RustCurrentThread, "rslock")),
            ],
            Workload::Handoff => vec![
                Contender::new(TENURE, Runner::Handoff(&[])),
                Contender::new(TENURE_ON_CALLER, Runner::Handoff(&["--beside"])),
            ],
            Workload::Fence => vec![Contender::new(TENURE, Runner::Fence)],
            Workload::Run => builds(Runner::Run).chain([Contender::new("flock", Runner::Flock)]).collect(),
            Workload::Hold => builds(Runner::Hold).collect(),
            Workload::PythonThreads(_) | Workload::PythonTasks(_) => vec![
                Contender::new(TENURE, Runner::Worker(Program::PythonPackage, "tenure")),
                Contender::new("redis-py", Runner::Worker(Program::PythonPackage, "redis-py")),
            ],
        }
    }

    fn libraries(&self, programs: &Programs) -> Vec<Contender> {
        let worker = |label: &str, program, library| Contender::new(label, Runner::Worker(program, library));
        let mut contenders = vec![worker(TENURE, Program::Rust, "tenure")];
        if !self.workload.is_rate_limit() && !matches!(self.workload, Workload::HotKey(_)) {
            contenders.push(worker(TENURE_ON_CALLER, Program::Rust, "tenure-caller"));
        }
        if let Some(commit) = &programs.baseline {
            contenders.push(worker(&format!("{TENURE} at {commit}"), Program::EarlierCommit, "tenure"));
        }
        let takes_part = |peer: &&Peer| peer.stores.contains(&self.store) && peer.runs(self.workload);
        contenders.extend(
            PEERS.iter().filter(takes_part).map(|peer| worker(peer.label, peer.program, peer.library)),
        );
        let is_pipelined = matches!(self.store, "redis" | "redlock");
        // One task cannot fill a pipeline, and `tenure bench` has no baseline for the listed stores.
        if matches!(self.workload, Workload::Tasks(..=MAX_TASKS_OF_ALL_PEERS))
            && !(is_pipelined && self.workload == Workload::Tasks(1))
            && !["cluster", "cluster-6", "sqlite"].contains(&self.store)
        {
            let label = if is_pipelined { PIPELINED_BASELINE } else { UNBATCHED_BASELINE };
            contenders.push(Contender::new(label, Runner::Baseline));
        }
        contenders
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_selected_by_name() {
        let names = |given: &[&str]| {
            let given: Vec<String> = given.iter().map(|name| (*name).to_owned()).collect();
            select(&given).map(|rows| rows.iter().map(Row::name).collect::<Vec<_>>().join(" "))
        };
        assert_eq!(names(&[]).unwrap(), DEFAULT_ROWS);
        assert_eq!(names(&["etcd/64", "etcd"]).unwrap(), "etcd/64 etcd/1 etcd/256 etcd/contended");
        assert_eq!(names(&["hot"]).unwrap().split(' ').count(), 5 * hot_key::LOADS.len());
        assert!(names(&["etcd/hot"]).unwrap().starts_with("etcd/hot-mutex etcd/hot-mutex-work "));
        for (group, rows) in GROUPS.into_iter().filter(|(group, _)| *group != "hot") {
            assert_eq!(names(&[group]).unwrap(), rows);
        }
        for name in [
            "redis/0",
            "redis/many",
            "etcd/fence",
            "etcd/distant",
            "mysql/reused-0",
            "python/tasks-0",
            "memcached",
        ] {
            assert!(names(&[name]).unwrap_err().contains(name));
        }
    }
}
