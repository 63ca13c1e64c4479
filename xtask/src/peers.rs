//! Compares the cost of a free lock, in one run: on each store with an earlier version, and on one Redis with `rslock`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The version that later ones are compared with.
const BEFORE: &str = "7c6409b";
const TASKS: [&str; 3] = ["1", "64", "256"];
const STORES: &str = "redis cluster redlock sqlite postgres postgres-session mysql etcd zookeeper";
/// Hundredths of a second: 2 % of a run on two processors.
const MOST_STOLEN: u64 = 8;
const MOST_TRIES: usize = 4;
/// The subcommand with which xtask invokes itself while a store runs.
pub(crate) const ON_A_STORE: &str = "peers-on";

/// Prints a table of pairs per second. The variable `STORES` names the stores, unless all are wanted.
pub(crate) fn peers(root: &Path, runs: u32) -> Result<(), String> {
    let folder = root.join("target/peers");
    build(root, &folder, "now")?;
    build(&earlier(root, &folder)?, &folder, BEFORE)?;
    println!("| store | tasks | pairs a second | / {BEFORE} | / rslock | / the server's limit |");
    println!("| --- | ---: | ---: | ---: | ---: | ---: |");
    let this = std::env::current_exe().map_err(|error| error.to_string())?;
    for store in std::env::var("STORES").as_deref().unwrap_or(STORES).split_whitespace() {
        let mut with_store = Command::new(root.join("scripts/with-store.sh"));
        print!("{}", output(with_store.arg(store).arg(&this).args([ON_A_STORE, store, &runs.to_string()]))?);
    }
    Ok(())
}

/// Prints the rows of the store at `TENURE_URL`: medians of runs in turns, and of their ratios.
pub(crate) fn on_a_store(root: &Path, store: &str, runs: u32) -> Result<(), String> {
    let url = std::env::var("TENURE_URL").map_err(|error| format!("TENURE_URL: {error}"))?;
    let all = [("now", "tenure"), (BEFORE, "tenure"), ("now", "rslock"), ("now", "server")];
    let contenders = if store == "redis" { &all[..] } else { &all[..2] };
    for tasks in TASKS {
        let mut rates = vec![Vec::new(); contenders.len()];
        for run in 0..runs as usize {
            // The order rotates, because a store warms up or fills up.
            for at in (0..contenders.len()).map(|at| (at + run) % contenders.len()) {
                let (version, client) = contenders[at];
                let program = program(&root.join("target/peers"), version);
                let rate = undisturbed(Command::new(program).args([client, &url, tasks]))?;
                rates[at].push(rate.trim().parse::<f64>().map_err(|error| format!("{client}: {error}"))?);
            }
        }
        // Each run is compared with its neighbour in time, so that drift cancels out.
        let to = |other: &Vec<f64>| median(rates[0].iter().zip(other).map(|(a, b)| a / b).collect());
        let ratio = |at: usize| rates.get(at).map_or("-".to_owned(), |other| format!("{:.2}", to(other)));
        let rate = median(rates[0].clone());
        println!("| {store} | {tasks} | {rate:.0} | {} | {} | {} |", ratio(1), ratio(2), ratio(3));
    }
    Ok(())
}

/// The output of a run. On a virtual machine a run is repeated if the host took the processors meanwhile, which can cost two
/// thirds of the rate. The rate itself decides nothing.
fn undisturbed(program: &mut Command) -> Result<String, String> {
    for _ in 1..MOST_TRIES {
        let before = stolen();
        let rate = output(program)?;
        if stolen() <= before + MOST_STOLEN {
            return Ok(rate);
        }
    }
    eprintln!("==> the host disturbed a run {} times; the next one counts as it is", MOST_TRIES - 1);
    output(program)
}

/// Hundredths of a second for which the host has withheld a processor; 0 where that is not known.
fn stolen() -> u64 {
    let times = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    times.split_whitespace().nth(8).and_then(|ticks| ticks.parse().ok()).unwrap_or(0)
}

fn program(folder: &Path, version: &str) -> PathBuf {
    folder.join(version).with_extension("program")
}

fn median(mut rates: Vec<f64>) -> f64 {
    rates.sort_by(f64::total_cmp);
    rates[rates.len() / 2]
}

/// Builds `bench/pairs` of a source tree. Both are built in one folder, so that what they share is built once.
fn build(tree: &Path, folder: &Path, name: &str) -> Result<(), String> {
    eprintln!("==> building bench/pairs, {name}");
    let mut cargo = crate::as_typed("cargo");
    cargo.args(["build", "--release", "--manifest-path"]).arg(tree.join("bench/pairs/Cargo.toml"));
    output(cargo.arg("--target-dir").arg(folder))?;
    std::fs::copy(folder.join("release/pairs"), program(folder, name))
        .map(drop)
        .map_err(|error| error.to_string())
}

/// The source tree of the earlier version, with today's program to measure it.
fn earlier(root: &Path, folder: &Path) -> Result<PathBuf, String> {
    let tree = folder.join(BEFORE);
    if !tree.exists() {
        let mut git = Command::new("git");
        git.current_dir(root).args(["worktree", "add", "--force", "--detach"]);
        output(git.arg(&tree).arg(BEFORE))?;
    }
    let program = tree.join("bench/pairs");
    std::fs::create_dir_all(program.join("src")).map_err(|error| error.to_string())?;
    for file in ["Cargo.toml", "Cargo.lock", "src/main.rs"] {
        std::fs::copy(root.join("bench/pairs").join(file), program.join(file))
            .map_err(|error| error.to_string())?;
    }
    Ok(tree)
}

/// Runs a program and returns its standard output; its standard error is inherited.
fn output(program: &mut Command) -> Result<String, String> {
    let name = program.get_program().to_string_lossy().into_owned();
    let named = |what: String| format!("{name}: {what}");
    let ended = program.stderr(Stdio::inherit()).output().map_err(|error| named(error.to_string()))?;
    match ended.status.success() {
        true => Ok(String::from_utf8_lossy(&ended.stdout).into_owned()),
        false => Err(named(ended.status.to_string())),
    }
}
