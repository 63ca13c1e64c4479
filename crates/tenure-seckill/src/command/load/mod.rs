//! `seckill load`: sends buyers to a running service in an open loop, and reports what they got.

pub(crate) mod demo;
mod run;
mod summary;
mod tally;

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use clap::Args;
use serde_json::{Value, json};
use tenure::internals::unpoisoned::Mutex;
use tenure_seckill::http::Secrets;
use tenure_seckill::now_ms;

use self::run::{Run, show_progress};
use self::tally::Tally;
use super::plot;
use super::process::shutdown_signal;
use super::shop::Shop;
use crate::Result;

const REJECTIONS_METRIC: &str = "seckill_stopped_total";
const OUTCOMES_METRIC: &str = "seckill_orders_total";
const MAX_WARM_CONNECTIONS: u32 = 1000;

#[derive(Args)]
pub(crate) struct Load {
    /// The URL of each node.
    #[arg(default_value = "http://127.0.0.1:8080")]
    urls: Vec<String>,

    /// Sell N units of each item.
    #[arg(long, help_heading = "Sale", value_name = "N", default_value_t = 1000)]
    stock: u32,

    /// Sell N different items.
    #[arg(long, help_heading = "Sale", value_name = "N", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1000))]
    items: u32,

    /// Deliver the stock in N parts: the first at the start, and the others as restocks.
    #[arg(long, help_heading = "Sale", value_name = "N", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    parts: u32,

    /// Keep the sale and its orders afterwards. By default, they are removed.
    #[arg(long, help_heading = "Sale")]
    keep: bool,

    /// Send N buyers, each with one order.
    #[arg(long, help_heading = "Buyers", value_name = "N", default_value_t = 100_000)]
    buyers: u32,

    /// Send N buyers per second.
    #[arg(long, help_heading = "Buyers", value_name = "N", default_value_t = 5000)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,

    /// Order up to N units of any items.
    #[arg(long, help_heading = "Buyers", value_name = "N", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1000))]
    most: u32,

    /// Choose items by Zipf's law with this EXPONENT. 0 makes all items equally popular.
    #[arg(long, help_heading = "Buyers", value_name = "EXPONENT", default_value_t = 1.0)]
    skew: f64,

    /// Let PERCENT of the buyers send their request twice.
    #[arg(long, help_heading = "Buyers", value_name = "PERCENT", default_value_t = 5)]
    #[arg(value_parser = clap::value_parser!(u8).range(0..=100))]
    twice: u8,

    /// Let PERCENT of the winners cancel their order.
    #[arg(long, help_heading = "Buyers", value_name = "PERCENT", default_value_t = 0)]
    #[arg(value_parser = clap::value_parser!(u8).range(0..=100))]
    give_up: u8,

    /// Plot the answers and latencies of each second to FILE, as SVG.
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
}

impl Load {
    /// Returns whether the invariants hold.
    pub(crate) async fn run(self) -> Result<bool> {
        let secret = std::env::var("SECKILL_SECRET").ok();
        let token = std::env::var("SECKILL_ADMIN_TOKEN").ok();
        let shop = Shop::new(
            &self.urls,
            secret.as_deref().map(Secrets::unwrapped),
            token.as_deref().map(Secrets::unwrapped),
        );
        shop.check_health().await?;
        let run = Arc::new(Run {
            sale: format!("load-{}", now_ms()),
            items: (0..self.items).map(|item| format!("item-{item}")).collect(),
            winners_pay: false,
            options: self,
            shop,
            tally: Mutex::new(Tally::new()),
        });
        run.shop.create_sale(&run.sale, run.options.most, run.initial_stock()).await?;
        tokio::select! {
            is_sound = measure_and_report(&run) => return is_sound,
            () = shutdown_signal()? => show_progress(""),
        }
        if run.options.keep {
            return Err(format!("interrupted; the sale {} was kept", run.sale).into());
        }
        tokio::select! {
            removed = run.remove_sale() => removed?,
            () = shutdown_signal()? => return Err(format!("interrupted again; the sale {} was kept", run.sale).into()),
        }
        Err("interrupted; the sale was removed".into())
    }

    /// The units of each item in one restock.
    fn part(&self) -> u32 {
        self.stock / self.parts
    }

    fn initial_stock(&self) -> u32 {
        self.stock - self.part() * (self.parts - 1)
    }
}

/// The result of a run, for programs and for people.
struct Measurement {
    report: Value,
    summary: String,
}

async fn measure(run: &Arc<Run>) -> Result<Measurement> {
    let options = &run.options;
    let answered_before = run.shop.counters(OUTCOMES_METRIC).await;
    let rejected_before = run.shop.counters(REJECTIONS_METRIC).await;
    // Opening a connection costs more CPU time than an order. A shop's proxy has done that before the sale.
    run.shop
        .open_connections((options.rate / 10).min(options.buyers).min(MAX_WARM_CONNECTIONS) as usize)
        .await;
    run.tally().start = Instant::now();
    let (sent, restocked) = tokio::join!(run.send_buyers(), run.restock());
    sent.and(restocked)?;
    let duration = run.tally().start.elapsed();
    let rejected_by = increase(run.shop.counters(REJECTIONS_METRIC).await, &rejected_before);
    let answered = increase(run.shop.counters(OUTCOMES_METRIC).await, &answered_before);
    let rejected: u64 = rejected_by.values().sum();
    let rejected_by_database = rejected_by.get("database").copied().unwrap_or(0);

    let settling = Instant::now();
    let audit = run.audit_when_settled().await?;
    let settled_after = settling.elapsed();
    let tally = run.tally();
    let latencies = tally.latencies()?;
    let report = json!({
        "v": 1,
        "sale": run.sale,
        "offered_per_second": options.rate,
        "answered_per_second": tally.outcomes.values().sum::<u64>() as f64 / duration.as_secs_f64(),
        "outcomes": tally.outcomes,
        "asked_again": tally.retries,
        "given_up": tally.cancellations,
        "early_buyers": tally.early_buyers,
        "early_buyers_lost": tally.early_buyers_without_order.len(),
        "last_winner": tally.winners.last().map(|buyer| buyer + 1),
        "stopped_by": rejected_by,
        "stopped_before_database": (rejected > 0).then(|| 1.0 - rejected_by_database as f64 / rejected as f64),
        "accepted_p50_us": latencies.value_at_quantile(0.5),
        "accepted_p99_us": latencies.value_at_quantile(0.99),
        "accepted_p999_us": latencies.value_at_quantile(0.999),
        "settled_after_ms": u64::try_from(settled_after.as_millis()).unwrap_or(u64::MAX),
        "audit": audit,
    });
    let summary = summary::describe(&report, answered.values().sum(), tally.winners.len() as u64);
    Ok(Measurement { report, summary })
}

/// Returns whether the invariants hold.
async fn measure_and_report(run: &Arc<Run>) -> Result<bool> {
    let options = &run.options;
    let Measurement { report, summary } = measure(run).await?;
    let removed = if options.keep { Ok(()) } else { run.remove_sale().await };
    println!("{report}");
    if std::io::stderr().is_terminal() {
        eprintln!("\n{summary}");
    }
    let tally = run.tally();
    if let Some(file) = &options.plot {
        plot::write(file, &tally.charts())?;
    }
    removed?;
    if !tally.outcomes.contains_key("accepted")
        && let Some((outcome, _)) = tally.outcomes.iter().max_by_key(|(_, count)| **count)
    {
        return Err(format!(
            "no buyer got an order, so nothing was tested; the most frequent answer was \"{outcome}\"; check \
             SECKILL_SECRET and the service's rate limits"
        )
        .into());
    }
    let audit = &report["audit"];
    let units = u64::from(options.stock) * u64::from(options.items);
    Ok(audit["sound"] == true && audit["cache_agrees"] != false && audit["units_given"] == units)
}

/// Returns by how much each counter has grown. A node that has restarted counts from zero again.
fn increase(mut after: BTreeMap<String, u64>, before: &BTreeMap<String, u64>) -> BTreeMap<String, u64> {
    for (label, count) in &mut after {
        *count = count.saturating_sub(before.get(label).copied().unwrap_or(0));
    }
    after
}
