//! The measurements that use the `tenure` command.

use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;
use tenure_measure::cpu::Sample;

use super::results::{Figures, median, numbers};
use super::store::Store;
use crate::process::output;

/// `tenure bench` runs this long before each measurement.
const BENCH_WARM_UP: Duration = Duration::from_millis(100);
/// How many locks `tenure hold --many` is asked for concurrently.
const HOLD_CONCURRENCY: u64 = 64;
const HOLD_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs one part of `tenure bench`, and returns the figures of its first row.
fn bench(tenure: &Path, store: &Store, options: &[&str]) -> Result<Figures, String> {
    let mut command = Command::new(tenure);
    let lines =
        output(command.args(["bench", &store.url, "--json", "--runs=1", "--max-time=1m"]).args(options))?;
    let mut rows = lines.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let row = rows.find(|row| row["kind"] != "machine").ok_or("`tenure bench` measured nothing")?;
    Ok(numbers(&row))
}

/// Measures what a minimal hand-written client achieves on the store.
pub(super) fn baseline(tenure: &Path, store: &Store, tasks: u32, round: Duration) -> Result<Figures, String> {
    let meter = store.meter();
    let options = ["--only=raw", &format!("--tasks={tasks}"), &format!("--span={}ms", round.as_millis())];
    let measured = bench(tenure, store, &options)?;
    let rate = *measured.get("pairs_per_s").ok_or("`tenure bench` reported no rate")?;
    let mut figures = Figures::from([("per_second".to_owned(), rate)]);
    figures.extend(measured.into_iter().filter(|(name, _)| name == "client_cpu_us"));
    // A database's threads for the connections have ended by now, so their CPU time cannot be read.
    if !store.is_sql() {
        meter.finish(rate * (round + BENCH_WARM_UP).as_secs_f64(), &mut figures);
    }
    Ok(figures)
}

/// Measures handoffs, alternating with the store's own notifications if it has any.
pub(super) fn handoff(tenure: &Path, store: &Store, options: &[&str]) -> Result<Figures, String> {
    let mut figures = bench(tenure, store, &[&["--only=hand-over"], options].concat())?;
    // `tenure bench` names these figures after each store's mechanism.
    for mechanism in ["publish", "notify", "sight"] {
        for name in ["notification_p50_ms", "notification_p99_ms", "over_notification"] {
            if let Some(value) = figures.remove(&name.replace("notification", mechanism)) {
                figures.insert(name.to_owned(), value);
            }
        }
    }
    Ok(figures)
}

/// Measures one task's transactions with and without a fence.
pub(super) fn fence(tenure: &Path, store: &Store, round: Duration) -> Result<Figures, String> {
    // This creates the table of high-water marks.
    output(Command::new(tenure).args(["init", &store.url]))?;
    bench(tenure, store, &["--only=fence", &format!("--span={}ms", round.as_millis())])
}

pub(super) fn run(tenure: &Path, store: &Store, round: Duration) -> Result<Figures, String> {
    median_time(Command::new(tenure).args(["run", "k", "--", "true"]).env("TENURE_URL", &store.url), round)
}

pub(super) fn flock(folder: &Path, round: Duration) -> Result<Figures, String> {
    median_time(Command::new("flock").arg(folder.join("flock.lock")).arg("true"), round)
}

/// Runs a command repeatedly, and returns the median time from its start to its exit.
fn median_time(command: &mut Command, round: Duration) -> Result<Figures, String> {
    // Cargo sets this for xtask, and it would make every start search further folders for libraries.
    command.env_remove("LD_LIBRARY_PATH").stdin(Stdio::null());
    let mut time = || {
        let started = Instant::now();
        super::run_to_end(command).map(|()| started.elapsed().as_secs_f64() * 1e3)
    };
    // The first start reads the program from the disk and creates the lock file.
    time()?;
    let end = Instant::now() + round;
    let mut times = Vec::new();
    while Instant::now() < end {
        times.push(time()?);
    }
    Ok(median(times).map(|time| ("wall_ms".to_owned(), time)).into_iter().collect())
}

/// Measures lock/unlock cycles through `tenure hold --many`, with a new key for each cycle.
pub(super) fn hold(tenure: &Path, store: &Store, round: Duration) -> Result<Figures, String> {
    let measure = || {
        let mut holder = Holder::start(tenure, &store.url, round * 2 + HOLD_TIMEOUT)?;
        // The process connects during this warm-up.
        holder.cycle_for(round / 4)?;
        let before = Sample::of_descendants(holder.child.id());
        let meter = store.meter();
        let started = Instant::now();
        let cycles = holder.cycle_for(round)? as f64;
        let mut figures =
            Figures::from([("per_second".to_owned(), cycles / started.elapsed().as_secs_f64())]);
        meter.finish(cycles, &mut figures);
        let client_cpu = Sample::of_descendants(holder.child.id()).seconds_since(&before);
        figures.insert("client_cpu_us".to_owned(), client_cpu * 1e6 / cycles);
        figures.insert("megabytes".to_owned(), tenure.metadata()?.len() as f64 / 1e6);
        holder.close()?;
        io::Result::Ok(figures)
    };
    measure().map_err(|error| format!("tenure hold --many: {error}"))
}

struct Holder {
    /// The process of `timeout`, which runs the command.
    child: Child,
    requests: BufWriter<ChildStdin>,
    events: BufReader<ChildStdout>,
    last_id: u64,
}

impl Holder {
    fn start(tenure: &Path, url: &str, timeout: Duration) -> io::Result<Holder> {
        let mut child = Command::new("timeout")
            .args(["--signal=KILL", &timeout.as_secs().to_string()])
            .arg(tenure)
            .args(["hold", "--many", "--protocol", "2"])
            .env("TENURE_URL", url)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let requests = BufWriter::new(child.stdin.take().expect("the input is piped"));
        let events = BufReader::new(child.stdout.take().expect("the output is piped"));
        Ok(Holder { child, requests, events, last_id: 0 })
    }

    /// Starts cycles for `duration`, waits until all have ended, and returns their number.
    fn cycle_for(&mut self, duration: Duration) -> io::Result<u64> {
        let end = Instant::now() + duration;
        let first_id = self.last_id;
        for _ in 0..HOLD_CONCURRENCY {
            self.request_lock()?;
        }
        let mut released = 0;
        while first_id + released < self.last_id {
            let event = self.next_event()?;
            match (field(&event, "\"event\":"), field(&event, "\"id\":")) {
                (Some("\"granted\""), Some(id)) => {
                    writeln!(self.requests, r#"{{"id":{id},"op":"release"}}"#)?
                }
                (Some("\"released\""), _) => {
                    released += 1;
                    if Instant::now() < end {
                        self.request_lock()?;
                    }
                }
                (Some("\"failed\"" | "\"lost\"" | "\"rejected\"" | "\"fatal\""), _) => {
                    return Err(io::Error::other(event));
                }
                _ => {}
            }
        }
        Ok(released)
    }

    fn request_lock(&mut self) -> io::Result<()> {
        self.last_id += 1;
        writeln!(
            self.requests,
            r#"{{"id":{0},"op":"acquire","key":"k{1}-{0}"}}"#,
            self.last_id,
            self.child.id()
        )
    }

    fn next_event(&mut self) -> io::Result<String> {
        if !self.events.buffer().contains(&b'\n') {
            self.requests.flush()?;
        }
        let mut line = String::new();
        match self.events.read_line(&mut line)? {
            0 => Err(io::Error::other("the process has ended")),
            _ => Ok(line),
        }
    }

    fn close(mut self) -> io::Result<()> {
        drop(self.requests);
        self.child.wait().map(drop)
    }
}

/// Returns the JSON text of a field. xtask is not optimized, so a full parse would limit the measured rate.
fn field<'a>(event: &'a str, name: &str) -> Option<&'a str> {
    event.split(',').find_map(|pair| pair.strip_prefix(name)).map(|value| value.trim_end_matches(['}', '\n']))
}
