//! `seckill bench`: measures the service end to end, next to what the same servers can do without it.

mod capacity;
mod cpu;
mod deductions;
mod latency;
mod max_rate;
mod mixed;
mod node;
mod overload;
mod rejections;
mod steady;
mod stores;
mod summary;
mod traffic;
mod wrk;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};
use tenure_seckill::database::Guard;

use self::mixed::Mix;
use self::node::{Node, guard_name};
use self::steady::{ORDERS_PER_SECOND, Steady};
use self::stores::Stores;
use super::process::shutdown_signal;
use crate::Result;

/// Each throughput is the median of this many rounds, which alternate with those of its baseline.
const ROUNDS: usize = 3;
/// The requests that a connection pipelines at the peak.
const PEAK_REQUESTS_PER_WRITE: u64 = 32;

#[derive(Args)]
pub(crate) struct Bench {
    /// Use this Redis server as the cache.
    #[arg(long, value_name = "URL", env = "SECKILL_CACHE", hide_env_values = true)]
    cache: String,

    /// Use this database. The benchmark removes its sales and orders afterwards.
    #[arg(long, value_name = "URL", env = "SECKILL_DB", hide_env_values = true)]
    db: String,

    /// Use this lock store. By default, everything is measured without locks.
    #[arg(long, value_name = "URL", env = "SECKILL_LOCK", hide_env_values = true)]
    lock: Option<String>,

    /// Plot the latency at the steady rate to FILE, as SVG.
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,

    /// Run only these measurements, separated by commas. By default, all but max-rate run, which takes minutes.
    #[arg(long, value_name = "NAMES", value_enum, value_delimiter = ',')]
    only: Vec<Measurement>,

    /// Run steady, peak, max-rate and order-cpu once with each of these guards, separated by commas.
    #[arg(
        long,
        value_name = "GUARDS",
        value_enum,
        value_delimiter = ',',
        default_value = "decrement,version"
    )]
    guard: Vec<Guard>,

    /// Send RATE sold-out requests per second alongside the orders of steady. 0 sends none.
    #[arg(long, value_name = "RATE", default_value_t = 10_000)]
    sold_out_rate: u32,

    /// Send RATE requests per second in peak, of which 700 are orders. The search of max-rate begins at RATE.
    #[arg(long, value_name = "RATE", default_value_t = 100_000)]
    #[arg(value_parser = clap::value_parser!(u32).range(i64::from(ORDERS_PER_SECOND)..=10_000_000))]
    peak_rate: u32,

    /// Start the nodes of steady, peak and max-rate with this --per-buyer. Each late buyer sends about one request per
    /// second.
    #[arg(long, value_name = "RATE")]
    per_buyer: Option<std::num::NonZeroU32>,

    /// Apply each load of steady, peak, max-rate, order-cpu, rejections and cpu for SECONDS. By default, steady and
    /// peak take 30 s, order-cpu 10 s, each round of max-rate 8 s, and each round of the others 3 s.
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=600))]
    duration: Option<u64>,
}

/// The measurements, in the order in which they run. Latencies come first, while the tables have few dead rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Measurement {
    /// The latency of 1,000 winners within 0.2 s.
    Burst,
    /// The latency of 700 orders per second while a dashboard is open, and its floor.
    Steady,
    /// The latency of 700 orders per second among a crowd of pipelined sold-out requests, and its floor.
    Peak,
    /// The highest rate of such a crowd at which the orders' p99 is within 28 ms, and the rate at saturation. Both are
    /// measured with one request per packet and with pipelining, each with and without the lock. This takes about
    /// twenty minutes for each guard.
    MaxRate,
    /// Sold-out rejections per second.
    Rejections,
    /// The CPU time per accepted order, at 700 orders per second.
    OrderCpu,
    /// The CPU time per accepted and per rejected request.
    Cpu,
    /// Orders per second on one item, without the lock, and expiries per second.
    Orders,
    /// The throughput at three times the capacity.
    Overload,
    /// Deductions per second in Redis.
    Deductions,
}

impl Bench {
    pub(crate) async fn run(self) -> Result<()> {
        if cfg!(debug_assertions) {
            tracing::warn!(
                "this is not an optimized build, so its figures are meaningless; build with --release"
            );
        }
        if !wrk::is_installed() {
            tracing::warn!("wrk is not installed, so overload is skipped");
        }
        let stores = Stores::connect(&self.db, &self.cache).await?;
        let report = tokio::select! {
            report = self.measure_all(&stores) => report,
            () = shutdown_signal()? => Err("interrupted".into()),
        };
        let removed = stores.remove_sales().await.and(stores.database.restore_speed().await);
        let report = report?;
        eprintln!("{}", summary::table(&report));
        println!("{report}");
        removed
    }

    async fn measure_all(&self, stores: &Stores) -> Result<Value> {
        let mut report = json!({ "v": 1, "kind": "seckill-bench", "with_lock": self.lock.is_some() });
        for measurement in <Measurement as clap::ValueEnum>::value_variants() {
            let runs_by_default = *measurement != Measurement::MaxRate;
            if (self.only.is_empty() && runs_by_default) || self.only.contains(measurement) {
                tracing::info!(?measurement, "measuring");
                self.measure(*measurement, stores, &mut report).await?;
                stores.remove_sales().await?;
            }
        }
        Ok(report)
    }

    fn duration_or(&self, default: Duration) -> Duration {
        self.duration.map_or(default, Duration::from_secs)
    }

    fn steady(&self, rejections_per_second: u32, requests_per_write: u64) -> Steady<'_> {
        Steady {
            lock: self.lock.as_deref(),
            guards: &self.guard,
            per_buyer: self.per_buyer,
            mix: Mix { orders_per_second: ORDERS_PER_SECOND, rejections_per_second, requests_per_write },
            duration: self.duration_or(steady::DURATION),
            has_dashboard: false,
            plot: None,
        }
    }

    fn peak(&self, requests_per_write: u64) -> Steady<'_> {
        self.steady(self.peak_rate - ORDERS_PER_SECOND, requests_per_write)
    }

    async fn max_rate(&self, stores: &Stores, guard: Guard, requests_per_write: u64) -> Result<Value> {
        let peak = Steady { duration: self.duration_or(max_rate::DURATION), ..self.peak(requests_per_write) };
        let without_lock = max_rate::measure(stores, Steady { lock: None, ..peak }, guard).await?;
        let mut figures = json!({ "without_lock": without_lock });
        if peak.lock.is_some() {
            figures["with_lock"] = max_rate::measure(stores, peak, guard).await?;
        }
        Ok(figures)
    }

    async fn order_cpu(&self, stores: &Stores, guard: Guard) -> Result<Value> {
        let node = Node::start(stores, self.lock.as_deref(), &["--guard", &guard_name(guard)]).await?;
        latency::cpu_per_order(stores, &node, self.duration_or(latency::CPU_DURATION)).await
    }

    /// Each measurement gets new nodes, one at a time.
    async fn measure(&self, measurement: Measurement, stores: &Stores, report: &mut Value) -> Result<()> {
        let lock = self.lock.as_deref();
        let node = async |lock| Node::start(stores, lock, &[]).await;
        let round = self.duration_or(rejections::DURATION);
        let default_guard = guard_name(Guard::default());
        match measurement {
            Measurement::Burst => {
                report["burst"]["without_lock"] = latency::burst(stores, &node(None).await?).await?;
                if lock.is_some() {
                    report["burst"]["with_lock"] = latency::burst(stores, &node(lock).await?).await?;
                }
            }
            Measurement::Steady => {
                let steady = Steady {
                    has_dashboard: true,
                    plot: self.plot.as_deref(),
                    ..self.steady(self.sold_out_rate, 1)
                };
                let by_guard = steady.measure(stores).await?;
                if let Some(figures) = by_guard.get(&default_guard) {
                    report["steady"] = figures.clone();
                }
                report["steady_by_guard"] = by_guard;
            }
            Measurement::Peak => report["peak"] = self.peak(PEAK_REQUESTS_PER_WRITE).measure(stores).await?,
            Measurement::MaxRate => {
                for guard in &self.guard {
                    report["max_rate_unpipelined"][guard_name(*guard)] =
                        self.max_rate(stores, *guard, 1).await?;
                    report["max_rate"][guard_name(*guard)] =
                        self.max_rate(stores, *guard, PEAK_REQUESTS_PER_WRITE).await?;
                }
            }
            Measurement::Rejections => {
                report["http"] = rejections::throughput(stores, &node(lock).await?, round).await?
            }
            Measurement::Overload if !wrk::is_installed() => {}
            Measurement::OrderCpu => {
                for guard in &self.guard {
                    report["order_cpu"][guard_name(*guard)] = self.order_cpu(stores, *guard).await?;
                    stores.remove_sales().await?;
                }
            }
            Measurement::Cpu => {
                let accepted = match report.pointer(&format!("/order_cpu/{default_guard}")) {
                    Some(measured) => measured.clone(),
                    None => self.order_cpu(stores, Guard::default()).await?,
                };
                let cpu = &mut report["cpu_us"];
                cpu["accepted"] = accepted["cpu_us"].clone();
                cpu["rejected_by_flag"] =
                    rejections::cpu_per_rejection(stores, &node(lock).await?, round).await?;
                let without_flag = Node::start(stores, lock, &["--sold-out-for", "0"]).await?;
                cpu["rejected_by_cache"] =
                    rejections::cpu_per_rejection(stores, &without_flag, round).await?;
            }
            Measurement::Orders => {
                report["orders"] = capacity::throughput(stores, &node(None).await?).await?
            }
            Measurement::Overload => {
                report["overload"] = overload::measure(stores, &node(lock).await?).await?;
                stores.remove_sales().await?;
                if stores.database.slow_down_orders().await? {
                    report["overload_with_slow_database"] =
                        overload::measure(stores, &node(lock).await?).await?;
                    stores.database.restore_speed().await?;
                }
            }
            Measurement::Deductions => {
                let deductions = deductions::measure(stores).await?;
                report["taken_per_second"] = deductions.library_per_second.into();
                report["taken_by_hand_per_second"] = deductions.by_hand_per_second.into();
                report["taken_over_by_hand"] =
                    (deductions.library_per_second / deductions.by_hand_per_second).into();
            }
        }
        Ok(())
    }
}
