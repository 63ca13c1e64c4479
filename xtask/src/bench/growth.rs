//! Measures how the CPU time of one operation grows with the number of tasks, permits, waiters and leases.

use std::time::{Duration, Instant};

use tenure_measure::format::grouped;
use tenure_measure::plot::{self, Line, LineChart, Scale};

use super::build::{Program, Programs};
use super::options::Options;
use super::results::{Recorder, Results};
use super::store::{self, Store};
use super::table::{cell, section};
use super::worker::{Request, Worker};

/// The quantity that grows.
#[derive(PartialEq, Eq)]
struct Axis {
    name: &'static str,
    /// The workload of the Rust program.
    workload: &'static str,
    label: &'static str,
    operation: &'static str,
}

const TASKS: Axis = Axis { name: "tasks", workload: "free", label: "concurrent tasks", operation: "cycle" };
const PERMITS: Axis =
    Axis { name: "permits", workload: "permits", label: "permits held", operation: "cycle" };
const WAITERS: Axis = Axis {
    name: "waiters",
    workload: "waiters",
    label: "waiters in the store's queue",
    operation: "handoff",
};
const LOCAL_WAITERS: Axis = Axis {
    name: "local-waiters",
    workload: "local-waiters",
    label: "waiting tasks of one client",
    operation: "handoff",
};
const LEASES: Axis = Axis { name: "leases", workload: "leases", label: "leases held", operation: "renewal" };

/// The leases come last, because a store is busy with their expiry for a long time.
const AXES: [&Axis; 5] = [&TASKS, &PERMITS, &WAITERS, &LOCAL_WAITERS, &LEASES];

/// The stores that are measured, and the limit on the waiters for one key on those with a queue.
const STORES: [(&str, Option<u32>); 8] = [
    ("redis", Some(4096)),
    ("cluster-6", None),
    ("redlock", None),
    ("sqlite", Some(4096)),
    ("postgres", Some(1024)),
    ("mysql", Some(1024)),
    ("etcd-3", Some(512)),
    ("zookeeper", Some(1024)),
];

/// How long a point may take to fill its semaphore or queue, and to clean up after the previous point.
const SETUP_TIMEOUT: Duration = Duration::from_secs(45);

/// The measurements along one axis on one store.
pub(super) struct Series {
    store: &'static str,
    axis: &'static Axis,
    counts: Vec<u32>,
}

impl Series {
    pub(super) fn name(&self) -> String {
        format!("{}/{}", self.store, self.axis.name)
    }

    fn request(&self, count: u32, round: Duration) -> Request {
        let rounds = match *self.axis {
            // The duration is one renewal interval, which is a third of the TTL. With the default TTL, the first two
            // would need more renewals per second than one core of the server executes.
            LEASES if count >= 1_000_000 => 60,
            LEASES if count >= 100_000 && self.store == "mysql" => 40,
            LEASES if count >= 100_000 => 20,
            LEASES => 5,
            // Waiters that poll slow down with the server, to one handoff per second at worst.
            WAITERS if count >= 256 && self.store == "mysql" => 16,
            // Every waiter refreshes its entry once per second.
            WAITERS => 4,
            _ => 1,
        };
        Request { library: "tenure", workload: self.axis.workload, count, duration: round * rounds }
    }

    /// Returns each count that was measured, with the value of a figure.
    fn points(&self, figure: &str, results: &Results) -> Vec<(f64, f64)> {
        let point = |count: &u32| {
            Some((f64::from(*count), results.median(&self.name(), &count.to_string(), figure)?))
        };
        self.counts.iter().filter_map(point).filter(|(_, value)| *value > 0.0).collect()
    }
}

fn counts(store: &str, queue_limit: Option<u32>, axis: &Axis) -> Option<Vec<u32>> {
    Some(match *axis {
        TASKS => vec![1, 4, 16, 64, 256, 1000],
        PERMITS | WAITERS => vec![4, 32, queue_limit? / 4, queue_limit?],
        LOCAL_WAITERS if store == "redis" => vec![100, 1_000, 10_000, 100_000],
        LEASES if store == "redis" => vec![1_000, 10_000, 100_000, 1_000_000],
        // A cluster runs the same commands as one server, so only its cost per cycle is of interest.
        LEASES if store != "cluster-6" => vec![1_000, 10_000, 100_000],
        _ => return None,
    })
}

/// Returns the named series, or all if there are no names.
pub(super) fn select(names: &[String]) -> Result<Vec<Series>, String> {
    let mut all = Vec::new();
    for (store, queue_limit) in STORES {
        all.extend(
            AXES.iter()
                .filter_map(|axis| Some(Series { store, axis, counts: counts(store, queue_limit, axis)? })),
        );
    }
    let matches =
        |series: &Series, name: &str| [series.store, series.axis.name, &series.name()].contains(&name);
    if let Some(name) = names.iter().find(|name| !all.iter().any(|series| matches(series, name))) {
        let known: Vec<String> = all.iter().map(Series::name).collect();
        return Err(format!("there is no series {name}; the series are {}", known.join(", ")));
    }
    all.retain(|series| names.is_empty() || names.iter().any(|name| matches(series, name)));
    Ok(all)
}

pub(super) fn measure(
    series: &[Series],
    programs: &Programs,
    options: &Options,
    recorder: &mut Recorder,
) -> Result<(), String> {
    let started = Instant::now();
    for on_one_store in series.chunk_by(|one, other| one.store == other.store) {
        eprintln!("==> starting {} after {} s", on_one_store[0].store, started.elapsed().as_secs());
        let store = Store::start_warm(programs, on_one_store[0].store, options.round);
        for series in on_one_store {
            match &store {
                Ok(store) => measure_series(series, store, programs, options, recorder)?,
                Err(error) => recorder.record(&series.name(), "the store", &Err(error.clone()))?,
            }
        }
    }
    eprintln!("==> finished after {} s", started.elapsed().as_secs());
    Ok(())
}

fn measure_series(
    series: &Series,
    store: &Store,
    programs: &Programs,
    options: &Options,
    recorder: &mut Recorder,
) -> Result<(), String> {
    let mut worker = Worker::start(programs.command(Program::Rust, &store.url))?;
    for count in series.counts.iter().filter(|count| options.counts.contains(count)) {
        let request = series.request(*count, options.round);
        // Acquiring the leases takes as long as measuring them.
        worker.setup_timeout = SETUP_TIMEOUT + request.duration;
        let outcome = if *series.axis == TASKS {
            worker.run_warm(&request, options.round / 4, store)
        } else {
            worker.run(&request, store)
        };
        recorder.record(&series.name(), &count.to_string(), &outcome)?;
        // A larger count would only fail more slowly.
        if outcome.is_err() {
            break;
        }
    }
    Ok(())
}

pub(super) fn tables(series: &[Series], results: &Results) -> String {
    let mut text = String::new();
    for axis in AXES {
        let mut header = vec!["Store", "Count", "Per second", "Client CPU, µs", "Server CPU, µs", "Exponent"];
        if *axis == LEASES {
            header.extend(["Client memory, MB", "Lost"]);
        } else if *axis == WAITERS {
            header.extend(["Queued at the start", "Errors"]);
        }
        let lines: Vec<_> =
            series.iter().filter(|one| one.axis == axis).flat_map(|one| lines(one, results)).collect();
        text += &section(&format!("Cost per {}, by {}", axis.operation, axis.label), &header, &lines);
    }
    text
}

fn lines(series: &Series, results: &Results) -> Vec<Vec<String>> {
    let name = series.name();
    let mut lines = Vec::new();
    let mut previous: Option<(f64, f64)> = None;
    for count in results.subjects(&name) {
        let figure = |figure| results.median(&name, count, figure);
        let count_of =
            |name| figure(name).map(|value: f64| grouped(&format!("{value:.0}"))).unwrap_or_default();
        let cost = figure("client_cpu_us").map(|client| client + figure("server_cpu_us").unwrap_or(0.0));
        let current = count.parse::<f64>().ok().zip(cost);
        // The exponent is 0 if the cost of an operation is constant, and 1 if it is proportional to the count.
        let exponent = previous.zip(current).map(|(from, to)| (to.1 / from.1).ln() / (to.0 / from.0).ln());
        let mut line = vec![
            store::title(series.store).to_owned(),
            current.map_or_else(|| format!("{count} (failed)"), |_| grouped(count)),
            cell(figure("per_second")),
            cell(figure("client_cpu_us")),
            cell(figure("server_cpu_us")),
            exponent.map(|exponent| format!("{exponent:.2}")).unwrap_or_default(),
        ];
        if *series.axis == LEASES {
            line.extend([cell(figure("resident_bytes").map(|bytes| bytes / 1e6)), count_of("lost")]);
        } else if *series.axis == WAITERS {
            line.extend([count_of("queued"), count_of("errors")]);
        }
        lines.push(line);
        previous = current;
    }
    lines
}

/// Returns the file name and the SVG text of each plot.
pub(super) fn plots(series: &[Series], results: &Results) -> Vec<(String, String)> {
    let mut plots = Vec::new();
    for axis in AXES {
        let chart = |side: &str, figure: &str| {
            let line = |series: &Series| Line {
                label: store::title(series.store).to_owned(),
                // A store has the same color in every plot.
                color: plot::color(STORES.iter().position(|(store, _)| *store == series.store).unwrap_or(0)),
                points: series.points(figure, results),
            };
            let lines =
                series.iter().filter(|one| one.axis == axis).map(line).filter(|line| !line.points.is_empty());
            LineChart {
                title: format!("{side} CPU per {}, µs", axis.operation),
                x_label: axis.label,
                x_scale: Scale::Logarithmic,
                y_scale: Scale::Logarithmic,
                lines: lines.collect(),
            }
        };
        let client = chart("Client", "client_cpu_us");
        let server = chart("Server", "server_cpu_us");
        if !client.lines.is_empty() {
            plots.push((format!("growth-{}.svg", axis.name), plot::side_by_side(&client, &server)));
        }
    }
    plots
}
