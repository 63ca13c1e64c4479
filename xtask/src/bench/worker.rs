//! Drives a program of `bench/clients`.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use tenure_measure::cpu::Sample;

use super::failure::Failure;
use super::results::{Figures, numbers};
use super::store::Store;

/// How long a program may take to connect, unless the caller sets another timeout.
const SETUP_TIMEOUT: Duration = Duration::from_secs(90);
/// How long a round may continue after its time is up, before the program counts as hung.
const OVERRUN_TIMEOUT: Duration = Duration::from_secs(10);
/// A steady JVM spends at most this share of a round on compilation.
const MAX_COMPILATION_SHARE: f64 = 0.05;
/// A steady program exceeds its best earlier rate by at most this factor.
const MAX_SPEEDUP: f64 = 1.05;
/// This many consecutive rounds must be steady.
const STEADY_ROUNDS: u32 = 5;
/// This only stops a warm-up that never ends.
const MAX_WARM_UP_ROUNDS: u32 = 300;

#[derive(Clone, Copy)]
pub(super) struct Request {
    pub(super) library: &'static str,
    pub(super) workload: &'static str,
    pub(super) count: u32,
    pub(super) duration: Duration,
}

impl Request {
    /// Whether the program sends requests to the store before the round, even if it is warm.
    fn needs_setup(&self) -> bool {
        !["free", "reused", "threads", "contended"].contains(&self.workload)
            && !self.workload.starts_with("rate-")
            && !self.workload.starts_with("hot-")
    }

    fn line(&self) -> String {
        format!("{} {} {} {}\n", self.library, self.workload, self.count, self.duration.as_millis().max(1))
    }
}

/// A running program. Dropping it kills the program.
pub(super) struct Worker {
    child: Child,
    lines: Receiver<String>,
    /// How long the program may take to clean up after one round and to prepare the next.
    pub(super) setup_timeout: Duration,
}

impl Worker {
    pub(super) fn start(mut command: Command) -> Result<Worker, String> {
        let started = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = started.map_err(|error| format!("{}: {error}", command.get_program().display()))?;
        let output = child.stdout.take().expect("the output is piped");
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            BufReader::new(output).lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Ok(Worker { child, lines, setup_timeout: SETUP_TIMEOUT })
    }

    /// Runs one round. Returns the program's figures, and the costs per cycle of the client and of the servers.
    pub(super) fn run(&mut self, request: &Request, store: &Store) -> Result<Figures, Failure> {
        // A meter that starts with the round would start late, because the round keeps all cores busy.
        let early_meter = (!request.needs_setup()).then(|| store.meter());
        let input = self.child.stdin.as_mut().expect("the input is piped");
        input
            .write_all(request.line().as_bytes())
            .map_err(|error| format!("the program has ended: {error}"))?;
        self.next_line(self.setup_timeout)?;
        let meter = early_meter.unwrap_or_else(|| store.meter());
        let reply = self.next_line(request.duration + OVERRUN_TIMEOUT)?;
        let mut figures =
            numbers(&serde_json::from_str(&reply).map_err(|error| format!("{reply}: {error}"))?);
        let figure = |name: &str| figures.get(name).copied();
        let cycles = figure("cycles").filter(|cycles| *cycles > 0.0).ok_or("no cycle was completed")?;
        let client_cpu =
            figure("cpu_seconds").map(|seconds| ("client_cpu_us".to_owned(), seconds * 1e6 / cycles));
        let fairness =
            figure("fewest").zip(figure("most")).map(|(fewest, most)| ("fairness".to_owned(), fewest / most));
        meter.finish(cycles, &mut figures);
        figures.extend(client_cpu.into_iter().chain(fairness));
        Ok(figures)
    }

    /// Runs one round, and counts the CPU time of the program's child processes as the client's too.
    pub(super) fn run_with_children(&mut self, request: &Request, store: &Store) -> Result<Figures, Failure> {
        let before = Sample::of_descendants(self.child.id());
        let mut figures = self.run(request, store)?;
        let of_children = Sample::of_descendants(self.child.id()).seconds_since(&before);
        let seconds = of_children + figures.get("cpu_seconds").ok_or("the reply has no CPU time")?;
        figures.insert("client_cpu_us".to_owned(), seconds * 1e6 / figures["cycles"]);
        Ok(figures)
    }

    /// Runs a short round that opens the connections and loads the scripts, and then the measured one.
    pub(super) fn run_warm(
        &mut self,
        request: &Request,
        warm_up: Duration,
        store: &Store,
    ) -> Result<Figures, Failure> {
        self.run(&Request { duration: warm_up, ..*request }, store)?;
        self.run(request, store)
    }

    /// Repeats a request until the rate has stopped rising and the JVM, if there is one, has stopped compiling.
    /// Returns whether that happened within the limit.
    pub(super) fn warm_until_steady(&mut self, request: &Request, store: &Store) -> Result<bool, Failure> {
        let mut best_rate = 0.0;
        let mut steady_rounds = 0;
        for _ in 0..MAX_WARM_UP_ROUNDS {
            let figures = self.run(request, store)?;
            let rate = figures.get("per_second").copied().unwrap_or(0.0);
            let compiling = figures.get("compilation_ms").copied().unwrap_or(0.0) / 1e3;
            let is_steady = rate <= best_rate * MAX_SPEEDUP
                && compiling <= request.duration.as_secs_f64() * MAX_COMPILATION_SHARE;
            steady_rounds = if is_steady { steady_rounds + 1 } else { 0 };
            best_rate = rate.max(best_rate);
            if steady_rounds == STEADY_ROUNDS {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn next_line(&self, timeout: Duration) -> Result<String, Failure> {
        self.lines.recv_timeout(timeout).map_err(|error| match error {
            RecvTimeoutError::Timeout => {
                Failure::Hung(format!("the program did not reply within {timeout:?}"))
            }
            RecvTimeoutError::Disconnected => "the program ended without a reply".into(),
        })
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
