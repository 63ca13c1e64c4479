//! Measures the rows of the comparison.

use std::time::{Duration, Instant};

use tenure_measure::cpu;

use super::build::{Program, Programs};
use super::command;
use super::distance::{DATABASE_DISTANCE, Proxy};
use super::failure::Failure;
use super::hot_key;
use super::options::Options;
use super::results::{Figures, Recorder};
use super::rows::{CONTENDING_CLIENTS, Contender, DISTANT_RATE_TASKS, RATE_TASKS, Row, Runner, Workload};
use super::store::Store;
use super::worker::{Request, Worker};

/// The load under which a JVM compiles the fastest.
const WARM_UP_TASKS: u32 = 64;
/// A run is repeated if the host of a virtual machine stole more than this share of one core.
const MAX_STOLEN_SHARE: f64 = 0.05;
/// The limit on such repetitions in one invocation, which bounds its time.
const MAX_REPETITIONS: u32 = 30;
const OVERLOAD_FACTOR: u32 = 3;

pub(super) fn measure(
    rows: &[Row],
    programs: &Programs,
    options: &Options,
    recorder: &mut Recorder,
) -> Result<(), String> {
    let mut repetitions_left = MAX_REPETITIONS;
    for rows in rows.chunk_by(|one, other| one.store == other.store) {
        eprintln!("==> starting {}", rows[0].store);
        let mut session = match Session::start(rows[0].store, programs, options.round) {
            Ok(session) => session,
            Err(error) => {
                for row in rows {
                    recorder.record(&row.name(), "the store", &Err(error.clone()))?;
                }
                continue;
            }
        };
        for row in rows {
            let mut contenders = row.contenders(programs);
            for _ in 0..options.runs {
                for contender in &contenders {
                    let outcome = session.run_undisturbed(row, contender, &mut repetitions_left);
                    recorder.record(&row.name(), &contender.label, &outcome)?;
                }
                // The order rotates, because a store gets faster as it warms up and slower as it fills up.
                let step = contenders.len().div_ceil(options.runs as usize);
                contenders.rotate_left(step);
            }
        }
    }
    Ok(())
}

/// A JVM, which serves all runs on a store because it takes long to warm up.
struct Jvm {
    worker: Worker,
    /// The rows and libraries that it has warmed up for, and whether it became steady.
    warmed: Vec<(Row, &'static str, bool)>,
}

/// The measurements on one store.
struct Session<'a> {
    /// This is dropped before the store, whose servers may wait for their clients.
    jvm: Option<Jvm>,
    store: Store,
    programs: &'a Programs,
    round: Duration,
}

impl<'a> Session<'a> {
    fn start(name: &str, programs: &'a Programs, round: Duration) -> Result<Session<'a>, Failure> {
        let store = Store::start_warm(programs, name, round / 2)?;
        Ok(Session { jvm: None, store, programs, round })
    }

    /// Repeats a run during which the host stole CPU time. The measured rate never decides whether a run is repeated.
    fn run_undisturbed(
        &mut self,
        row: &Row,
        contender: &Contender,
        repetitions_left: &mut u32,
    ) -> Result<Figures, Failure> {
        // A long warm-up would hide the time that is stolen from the run itself.
        if let Runner::Worker(Program::Java, library) = contender.runner {
            self.jvm = Some(self.warm_jvm(row, library)?.0);
        }
        loop {
            let started = Instant::now();
            let stolen_before = cpu::stolen_seconds();
            let mut figures = self.run(row, &contender.runner)?;
            let stolen_share =
                (cpu::stolen_seconds() - stolen_before) / started.elapsed().as_secs_f64().max(1.0);
            if stolen_share <= MAX_STOLEN_SHARE || *repetitions_left == 0 {
                figures.insert("stolen_share".to_owned(), stolen_share);
                return Ok(figures);
            }
            *repetitions_left -= 1;
        }
    }

    fn run(&mut self, row: &Row, runner: &Runner) -> Result<Figures, Failure> {
        let (_, tenure) = &self.programs.commands[0];
        match runner {
            Runner::Worker(Program::Java, library) => self.run_on_jvm(row, library),
            // Tenure's package does much of its work in a helper process.
            Runner::Worker(program @ Program::PythonPackage, library) => {
                let request = self.request(row, library);
                let mut worker = Worker::start(self.programs.command(*program, &self.store.url))?;
                worker.run(&Request { duration: self.round / 4, ..request }, &self.store)?;
                worker.run_with_children(&request, &self.store)
            }
            Runner::Worker(program, library) => {
                let request = self.request(row, library);
                match row.workload {
                    Workload::Distant(_) => self.run_at_distance(*program, &request),
                    Workload::RateDistant => self.run_and_overload(*program, &request),
                    _ => self.run_process(*program, &self.store.url, &request),
                }
            }
            Runner::Baseline => {
                Ok(command::baseline(tenure, &self.store, self.request(row, "").count, self.round)?)
            }
            Runner::Handoff(options) => Ok(command::handoff(tenure, &self.store, options)?),
            Runner::Fence => Ok(command::fence(tenure, &self.store, self.round)?),
            Runner::Flock => Ok(command::flock(&self.programs.folder, self.round)?),
            Runner::Run(tenure) => Ok(command::run(tenure, &self.store, self.round)?),
            Runner::Hold(tenure) => Ok(command::hold(tenure, &self.store, self.round)?),
        }
    }

    /// Each run has a new process, so that one unlucky placement of threads does not affect all runs.
    fn run_process(&self, program: Program, url: &str, request: &Request) -> Result<Figures, Failure> {
        Worker::start(self.programs.command(program, url))?.run_warm(request, self.round / 8, &self.store)
    }

    fn run_at_distance(&self, program: Program, request: &Request) -> Result<Figures, Failure> {
        let (delay, added) = Proxy::calibrate().map_err(|error| format!("the proxy: {error}"))?;
        let (_proxy, url) =
            Proxy::to_store(&self.store.url, delay).map_err(|error| format!("the proxy: {error}"))?;
        let mut figures = self.run_process(program, &url, request)?;
        figures.insert("added_ms".to_owned(), added.as_secs_f64() * 1e3);
        Ok(figures)
    }

    /// Measures the capacity of a distant database, and then offers it a multiple of that.
    fn run_and_overload(&self, program: Program, request: &Request) -> Result<Figures, Failure> {
        let (_proxy, url) = Proxy::to_store(&self.store.url, DATABASE_DISTANCE)
            .map_err(|error| format!("the proxy: {error}"))?;
        let mut figures = self.run_process(program, &url, request)?;
        let capacity = figures["per_second"];
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "a rate is small and positive"
        )]
        let overload =
            Request { workload: "rate-offered", count: capacity as u32 * OVERLOAD_FACTOR, ..*request };
        let served =
            Worker::start(self.programs.command(program, &url))?.run(&overload, &self.store)?["per_second"];
        figures.insert("overloaded_share".to_owned(), served / capacity);
        Ok(figures)
    }

    fn request(&self, row: &Row, library: &'static str) -> Request {
        let duration = self.round;
        match row.workload {
            // MariaDB's baseline gives each task one key.
            Workload::Tasks(count) if row.store == "mysql" => {
                Request { library, workload: "reused", count, duration }
            }
            Workload::Tasks(count) | Workload::Distant(count) => {
                Request { library, workload: "free", count, duration }
            }
            Workload::PythonThreads(count) => Request { library, workload: "threads", count, duration },
            Workload::PythonTasks(count) | Workload::Reused(count) => {
                Request { library, workload: "reused", count, duration }
            }
            Workload::HotKey(load) => {
                Request { library, workload: load.name, count: hot_key::TASKS, duration }
            }
            Workload::CurrentRuntime => Request { library, workload: "free", count: 1, duration },
            Workload::RateOne => Request { library, workload: "rate-one", count: RATE_TASKS, duration },
            Workload::RateMany => Request { library, workload: "rate-many", count: RATE_TASKS, duration },
            Workload::RateDistant => {
                Request { library, workload: "rate-new", count: DISTANT_RATE_TASKS, duration }
            }
            Workload::RateWaiters => {
                Request { library, workload: "rate-waiters", count: RATE_TASKS, duration }
            }
            _ => Request { library, workload: "contended", count: CONTENDING_CLIENTS, duration },
        }
    }

    /// After a failure, the next run starts a new JVM.
    fn run_on_jvm(&mut self, row: &Row, library: &'static str) -> Result<Figures, Failure> {
        let (mut jvm, is_steady) = self.warm_jvm(row, library)?;
        let mut figures = jvm.worker.run(&self.request(row, library), &self.store)?;
        figures.insert("steady".to_owned(), f64::from(is_steady));
        self.jvm = Some(jvm);
        Ok(figures)
    }

    /// Takes or starts the JVM, and warms it up once for each row and library. Also returns whether it became steady.
    fn warm_jvm(&mut self, row: &Row, library: &'static str) -> Result<(Jvm, bool), Failure> {
        let warm_up = Request { duration: self.round / 2, ..self.request(row, library) };
        let mut jvm = match self.jvm.take() {
            Some(jvm) => jvm,
            None => {
                let mut worker = Worker::start(self.programs.command(Program::Java, &self.store.url))?;
                let load = Request { workload: "free", count: WARM_UP_TASKS, ..warm_up };
                worker.warm_until_steady(&load, &self.store)?;
                Jvm { worker, warmed: Vec::new() }
            }
        };
        let warmed = jvm.warmed.iter().find(|(warmed, by, _)| warmed == row && *by == library);
        let is_steady = match warmed {
            Some((_, _, is_steady)) => *is_steady,
            None => {
                let is_steady = jvm.worker.warm_until_steady(&warm_up, &self.store)?;
                jvm.warmed.push((*row, library, is_steady));
                is_steady
            }
        };
        Ok((jvm, is_steady))
    }
}
