//! `seckill load`: requests are sent when they are due, whether earlier ones have a response or not.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use axum::http::{Method, StatusCode};
use clap::Args;
use futures_util::future::try_join_all;
use hdrhistogram::Histogram;
use rand::Rng;
use rand::distr::Distribution;
use rand::distr::weighted::WeightedIndex;
use serde_json::{Value, json};
use tenure_seckill::http::signed;
use tenure_seckill::now_ms;
use tokio::sync::Semaphore;
use tokio::time::{sleep, sleep_until, timeout};

use crate::Result;
use crate::client::{Http, Reply, micros, times};
use crate::serve::shutdown_signal;

/// Requests in flight at a time. Further ones are not sent, but counted.
const MOST_OPEN: u32 = 20_000;
/// How long a buyer retries after a retryable refusal or no response.
const PATIENCE: Duration = Duration::from_secs(30);
/// How many orders are taken away at a time.
const TOGETHER: usize = 16;
/// The pause before a retry, without `Retry-After`.
const AGAIN: Duration = Duration::from_millis(250);
/// Outcomes that a buyer retries; all others are final.
const COME_AGAIN: [&str; 4] = ["busy", "no-answer", "overloaded", "unavailable"];

/// Loads.
#[derive(Args)]
pub(crate) struct Load {
    /// Where the service is; its nodes, if there are several.
    #[arg(default_value = "http://127.0.0.1:8080")]
    urls: Vec<String>,

    /// How many units there are of each item.
    #[arg(long, default_value_t = 1000)]
    stock: u32,

    /// How many items there are.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    items: u32,

    /// How much more the first items are wanted than the last: the exponent of Zipf's law. 0: all alike.
    #[arg(long, default_value_t = 1.0)]
    skew: f64,

    /// How many units an order has at most, of any items.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    most: u32,

    /// In how many parts the units come: the first at the beginning, the others while it sells.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    parts: u32,

    /// How many buyers come, each with one order.
    #[arg(long, default_value_t = 100_000)]
    buyers: u32,

    /// How many of them come in a second.
    #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,

    /// How many of a hundred send their request twice.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(0..=100))]
    twice: u8,

    /// How many of a hundred who got an order give it up again.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=100))]
    give_up: u8,

    /// Leave the sale and its orders where they are, to look at them.
    #[arg(long)]
    keep: bool,

    /// Draw what happened when, as SVG.
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
}

impl Load {
    /// Whether the invariants hold.
    pub(crate) async fn run(self) -> Result<bool> {
        let first = self.stock - self.later();
        let shop = Arc::new(Shop::open(&self.urls, self.items, first, self.most).await?);
        tokio::select! {
            sound = self.measure(&shop) => return sound,
            () = shutdown_signal()? => show_progress(""),
        }
        if self.keep {
            return Err(format!("interrupted; the sale {} stays", shop.sale).into());
        }
        tokio::select! {
            left = shop.leave() => left?,
            () = shutdown_signal()? => return Err(format!("interrupted again; the sale {} stays", shop.sale).into()),
        }
        Err("interrupted; its sale was taken away".into())
    }

    async fn measure(&self, shop: &Arc<Shop>) -> Result<bool> {
        let before = shop.stopped().await;
        let seen = Arc::new(Seen { begun: Instant::now(), counts: Mutex::default() });
        let ((), restocked) = tokio::join!(self.storm(shop, &seen), self.restock(shop));
        restocked?;
        let took = seen.begun.elapsed();
        let mut stopped = shop.stopped().await;
        for (layer, count) in &mut stopped {
            // A node that started again counts from zero.
            *count = count.saturating_sub(before.get(layer).copied().unwrap_or(0));
        }
        let all: u64 = stopped.values().sum();
        let by_database = stopped.get("database").copied().unwrap_or(0);

        let begun = Instant::now();
        let audit = shop.settled().await?;
        let settled_after = begun.elapsed();
        let left = if self.keep { Ok(()) } else { shop.leave().await };
        let seen = seen.lock();
        let mut accepted = times();
        for second in &seen.seconds {
            accepted.add(&second.accepted)?;
        }
        let at = |quantile| accepted.value_at_quantile(quantile);
        let report = json!({
            "v": 1, "sale": shop.sale, "offered_per_second": self.rate,
            "answered_per_second": seen.outcomes.values().sum::<u64>() as f64 / took.as_secs_f64(),
            "outcomes": seen.outcomes, "asked_again": seen.again, "given_up": seen.given_up,
            "stopped_by": stopped,
            "stopped_before_database": (all > 0).then(|| 1.0 - by_database as f64 / all as f64),
            "accepted_p50_us": at(0.5), "accepted_p99_us": at(0.99), "accepted_p999_us": at(0.999),
            "settled_after_ms": u64::try_from(settled_after.as_millis()).unwrap_or(u64::MAX), "audit": audit,
        });
        println!("{report}");
        if let Some(file) = &self.plot {
            std::fs::write(file, picture(&seen.seconds))
                .map_err(|error| format!("{}: {error}", file.display()))?;
        }
        left?;
        if let Some((why, _)) = seen.outcomes.iter().max_by_key(|(_, count)| **count)
            && !seen.outcomes.contains_key("accepted")
        {
            return Err(format!("no buyer got an order, so nothing was tried: the most frequent answer was \"{why}\"; see SECKILL_SECRET, and the service's limits").into());
        }
        let given = u64::from(self.stock) * u64::from(self.items);
        Ok(audit["sound"] == true && audit["cache_agrees"] != false && audit["units_given"] == given)
    }

    /// How many units of an item come with each part but the first, and how many those are together.
    fn part(&self) -> u32 {
        self.stock / self.parts
    }

    fn later(&self) -> u32 {
        self.part() * (self.parts - 1)
    }

    /// Brings the other parts, spread over the time in which buyers come.
    async fn restock(&self, shop: &Shop) -> Result<()> {
        let (begun, all) = (Instant::now(), Duration::from_secs(1) * self.buyers / self.rate);
        for part in (1..self.parts).filter(|_| self.part() > 0) {
            sleep_until((begun + all * part / self.parts).into()).await;
            for item in 0..self.items {
                shop.add(item, self.part(), part).await?;
            }
        }
        Ok(())
    }

    async fn storm(&self, shop: &Arc<Shop>, seen: &Arc<Seen>) {
        let (open, mut shown) = (Arc::new(Semaphore::new(MOST_OPEN as usize)), Instant::now());
        // The most wanted first.
        let weights = (1..=self.items).map(|rank| f64::from(rank).powf(-self.skew));
        let liked =
            WeightedIndex::new(weights).unwrap_or_else(|error| unreachable!("an item is there: {error}"));
        let begun = Instant::now();
        for buyer in 0..self.buyers {
            let due = begun + Duration::from_secs(1) * buyer / self.rate;
            if shown.elapsed() > Duration::from_secs(1) {
                shown = Instant::now();
                let waiting = MOST_OPEN as usize - open.available_permits();
                let of = |outcome: &str| seen.lock().outcomes.get(outcome).copied().unwrap_or(0);
                let (all, served, late) = (self.buyers, of("accepted"), of("sold-out"));
                show_progress(&format!(
                    "{buyer} of {all} buyers have come, {waiting} wait; {served} have an order, {late} came too late"
                ));
            }
            // A sleep takes at least a millisecond; requests that are due meanwhile are sent together.
            if due > Instant::now() + Duration::from_millis(1) {
                sleep_until(due.into()).await;
            }
            let basket = Arc::new(self.basket(&liked));
            let is_one_of = |of_a_hundred: u8| rand::rng().random_range(0..100) < of_a_hundred;
            let (times, gives_up) = (if is_one_of(self.twice) { 2 } else { 1 }, is_one_of(self.give_up));
            for _ in 0..times {
                let Ok(permit) = open.clone().try_acquire_owned() else {
                    seen.count("not-sent", true, None);
                    continue;
                };
                let (shop, seen, basket) = (shop.clone(), seen.clone(), basket.clone());
                tokio::spawn(async move {
                    let (outcome, order) = shop.buy(buyer, &basket, &seen).await;
                    seen.count(&outcome, true, order.is_some().then(|| due.elapsed()));
                    if let Some(number) = order.filter(|_| gives_up)
                        && shop.give_up(buyer, &number).await
                    {
                        seen.lock().given_up += 1;
                    }
                    drop(permit);
                });
            }
        }
        show_progress("all have come; the last wait for their answers");
        // Waits until every buyer has a response or has given up.
        let _ = open.acquire_many(MOST_OPEN).await;
        show_progress("");
    }

    /// A random basket.
    fn basket(&self, liked: &WeightedIndex<f64>) -> Value {
        let mut wanted = BTreeMap::<usize, u32>::new();
        for _ in 0..rand::rng().random_range(1..=self.most) {
            *wanted.entry(liked.sample(&mut rand::rng())).or_default() += 1;
        }
        let line = |(item, quantity)| json!({ "item": format!("item-{item}"), "quantity": quantity });
        wanted.into_iter().map(line).collect()
    }
}

/// Overwrites the last line of a terminal.
fn show_progress(what: &str) {
    if std::io::stderr().is_terminal() {
        eprint!("\r\x1b[2K{what}");
    }
}

/// The service that is loaded, as its buyers and its operator see it: nodes of which some may be down.
struct Shop {
    http: Http,
    nodes: Vec<String>,
    sale: String,
    secret: Option<String>,
    admin: String,
}

impl Shop {
    /// Opens a sale of so many items, with so much of each.
    async fn open(nodes: &[String], items: u32, stock: u32, most: u32) -> Result<Shop> {
        let admin = std::env::var("SECKILL_ADMIN_TOKEN")
            .map_or_else(|_| String::new(), |token| format!("Bearer {}", token.trim()));
        let shop = Shop {
            http: Http::new(),
            nodes: nodes.iter().map(|node| node.trim_end_matches('/').to_owned()).collect(),
            sale: format!("load-{}", now_ms()),
            secret: std::env::var("SECKILL_SECRET").ok().map(|secret| secret.trim().to_owned()),
            admin,
        };
        shop.look().await?;
        let line = |item| json!({ "item": format!("item-{item}"), "quantity": stock });
        let sale = json!({
            "id": shop.sale, "opens_at": now_ms() - 60_000, "closes_at": now_ms() + 3_600_000,
            "most_per_order": most, "pay_within_ms": 3_600_000, "stock": (0..items).map(line).collect::<Value>(),
        });
        shop.insist(Method::POST, "/sales", "", &sale).await?;
        Ok(shop)
    }

    /// Checks that at least one node responds.
    async fn look(&self) -> Result<()> {
        let mut failed = "name a node".to_owned();
        for node in &self.nodes {
            if !node.starts_with("http://") {
                return Err(format!("{node}: write http://HOST:PORT, behind what speaks TLS").into());
            }
            failed = match timeout(PATIENCE, self.http.read(&format!("{node}/health"))).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(_)) => {
                    format!("no server listens at {node} for HTTP: start seckill serve, or name where it is")
                }
                Err(_) => format!("{node} does not answer"),
            };
        }
        Err(failed.into())
    }

    /// Removes the sale: its unpaid orders first, since they block the removal.
    async fn leave(&self) -> Result<()> {
        let (path, nothing) = (format!("/sales/{}", self.sale), Value::Null);
        self.insist(Method::POST, &format!("{path}/close"), "", &nothing).await?;
        let begun = Instant::now();
        loop {
            let page = format!("{path}/orders?state=reserved&limit=1000");
            let page = self.insist(Method::GET, &page, "", &nothing).await?;
            let orders = page["orders"].as_array().map_or(&[][..], Vec::as_slice);
            if orders.is_empty() {
                match self.insist(Method::DELETE, &path, "", &nothing).await {
                    // An order was in flight when the sale closed.
                    Err(_) if begun.elapsed() < PATIENCE => sleep(AGAIN).await,
                    removed => return removed.map(drop),
                }
            }
            let numbers: Vec<&str> = orders.iter().filter_map(|order| order["number"].as_str()).collect();
            for some in numbers.chunks(TOGETHER) {
                let paths: Vec<String> = some.iter().map(|number| format!("/orders/{number}")).collect();
                try_join_all(paths.iter().map(|path| self.insist(Method::DELETE, path, "", &nothing)))
                    .await?;
            }
        }
    }

    /// Adds units once, however often the request is retried.
    async fn add(&self, item: u32, quantity: u32, part: u32) -> Result<()> {
        let more = json!({ "item": format!("item-{item}"), "quantity": quantity });
        let path = format!("/sales/{}/stock", self.sale);
        self.insist(Method::POST, &path, &format!("part-{part}-{item}"), &more).await.map(drop)
    }

    /// The audit once the cache agrees with the database, or after a while: then it says that it does not.
    async fn settled(&self) -> Result<Value> {
        let (begun, path) = (Instant::now(), format!("/sales/{}/audit", self.sale));
        loop {
            let audit = self.insist(Method::GET, &path, "", &Value::Null).await?;
            if audit["cache_agrees"] != false || begun.elapsed() > PATIENCE * 2 {
                return Ok(audit);
            }
            sleep(AGAIN).await;
        }
    }

    /// How many each layer of the service has refused, by its metrics.
    async fn stopped(&self) -> BTreeMap<String, u64> {
        let mut all = BTreeMap::new();
        for node in &self.nodes {
            let text = self.http.read(&format!("{node}/metrics")).await.unwrap_or_default();
            for line in text.lines().filter_map(|line| line.strip_prefix("seckill_stopped_total{layer=\"")) {
                if let Some((layer, count)) = line.split_once("\"} ") {
                    *all.entry(layer.to_owned()).or_default() += count.parse().unwrap_or(0);
                }
            }
        }
        all
    }

    /// Sends an operator's request to one node after another until it succeeds.
    async fn insist(&self, method: Method, path: &str, key: &str, body: &Value) -> Result<Value> {
        let (begun, headers) =
            (Instant::now(), [("authorization", self.admin.as_str()), ("idempotency-key", key)]);
        for node in self.nodes.iter().cycle() {
            let url = format!("{node}{path}");
            let failure = match timeout(PATIENCE, self.http.send(method.clone(), &url, &headers, body)).await
            {
                Ok(Ok(answer)) if answer.status.is_success() => return Ok(answer.body),
                Ok(Ok(answer)) if answer.status.is_client_error() && answer.retry_after.is_none() => {
                    return Err(format!("{url}: {}", answer.body).into());
                }
                Ok(Ok(answer)) => answer.body.to_string(),
                Ok(Err(error)) => error.to_string(),
                Err(_) => "no answer in time".to_owned(),
            };
            if begun.elapsed() > PATIENCE {
                return Err(format!("{url}: {failure}").into());
            }
            sleep(AGAIN).await;
        }
        Err("name a node".into())
    }

    /// Retries a purchase until its outcome is final. Returns the outcome and the order's number.
    async fn buy(&self, buyer: u32, basket: &Value, seen: &Seen) -> (String, Option<String>) {
        let (begun, path) = (Instant::now(), format!("/sales/{}/orders", self.sale));
        for again in 0.. {
            let answer = self.send_as(buyer, Method::POST, again, &path, basket).await;
            let (outcome, order, wait) = match &answer {
                Ok(Reply { status: StatusCode::CREATED, body, .. }) => {
                    ("accepted", body["number"].as_str(), None)
                }
                Ok(answer) => (answer.body["code"].as_str().unwrap_or("no-answer"), None, answer.retry_after),
                Err(_) => ("no-answer", None, None),
            };
            if !COME_AGAIN.contains(&outcome) || begun.elapsed() > PATIENCE {
                return (outcome.to_owned(), order.map(str::to_owned));
            }
            seen.count(outcome, false, None);
            // Not all at the same moment.
            sleep(wait.unwrap_or(AGAIN).mul_f64(rand::random_range(0.5..1.0))).await;
        }
        unreachable!("the retries never run out")
    }

    /// Gives an order up, if the service answers in time.
    async fn give_up(&self, buyer: u32, number: &str) -> bool {
        let (begun, path) = (Instant::now(), format!("/orders/{number}"));
        for again in 0.. {
            let answer = self.send_as(buyer, Method::DELETE, again, &path, &Value::Null).await;
            let is_done = answer.is_ok_and(|answer| answer.status.is_success());
            if is_done || begun.elapsed() > PATIENCE {
                return is_done;
            }
            sleep(AGAIN).await;
        }
        unreachable!("the retries never run out")
    }

    /// Another node each time.
    async fn send_as(
        &self,
        buyer: u32,
        method: Method,
        again: usize,
        path: &str,
        body: &Value,
    ) -> Result<Reply> {
        let node = &self.nodes[(buyer as usize + again) % self.nodes.len()];
        let buyer = format!("buyer-{buyer}");
        let until = now_ms() / 1000 + 60;
        let proof = self.secret.as_ref().map_or_else(String::new, |secret| signed(secret, &buyer, until));
        let headers = [("authorization", proof.as_str()), ("x-buyer", &buyer), ("idempotency-key", "first")];
        timeout(PATIENCE, self.http.send(method, &format!("{node}{path}"), &headers, body)).await?
    }
}

/// Outcomes and latencies, shared by all buyers.
struct Seen {
    begun: Instant,
    counts: Mutex<Counts>,
}

#[derive(Default)]
struct Counts {
    /// The final outcome of each request.
    outcomes: BTreeMap<String, u64>,
    /// The reasons of retries.
    again: BTreeMap<String, u64>,
    /// Orders that were given up.
    given_up: u64,
    seconds: Vec<Second>,
}

struct Second {
    /// How many answers of each kind there were.
    answers: [u64; KINDS.len()],
    /// Latencies of the orders accepted in this second, in microseconds from when their request was due.
    accepted: Histogram<u64>,
}

/// Kinds of answers, and how they are drawn.
const KINDS: [(&str, &str); 5] = [
    ("accepted", "#2a7d4f"),
    ("sold out", "#4a7ab5"),
    ("refused", "#966ebe"),
    ("told to come again", "#e08020"),
    ("no answer", "#c0392b"),
];

fn kind(outcome: &str) -> usize {
    match outcome {
        "accepted" => 0,
        "sold-out" => 1,
        "no-answer" => 4,
        "busy" | "overloaded" | "unavailable" | "not-sent" => 3,
        _ => 2,
    }
}

impl Seen {
    /// Counts an answer, after which the buyer retries unless it is final; for an order, also how long it took.
    fn count(&self, outcome: &str, is_final: bool, time: Option<Duration>) {
        let mut counts = self.lock();
        let reasons = if is_final { &mut counts.outcomes } else { &mut counts.again };
        *reasons.entry(outcome.to_owned()).or_default() += 1;
        let second = usize::try_from(self.begun.elapsed().as_secs()).unwrap_or(usize::MAX);
        while counts.seconds.len() <= second {
            counts.seconds.push(Second { answers: Default::default(), accepted: times() });
        }
        counts.seconds[second].answers[kind(outcome)] += 1;
        if let Some(time) = time {
            let _ = counts.seconds[second].accepted.record(micros(time));
        }
    }

    fn lock(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A name, its colour, and a value for each second.
type Line = (&'static str, &'static str, Vec<f64>);

/// A run as SVG: the responses in each second, and how long orders took.
fn picture(seconds: &[Second]) -> String {
    let at = |value: &dyn Fn(&Second) -> f64| seconds.iter().map(value).collect::<Vec<f64>>();
    let answers = |(index, (name, colour)): (usize, &(&'static str, &'static str))| {
        (*name, *colour, at(&|seen| seen.answers[index] as f64))
    };
    let answers: Vec<Line> = KINDS.iter().enumerate().map(answers).collect();
    let millis = |quantile| at(&|seen| seen.accepted.value_at_quantile(quantile) as f64 / 1000.0);
    let times = [("half", 0, 0.5), ("99 of 100", 3, 0.99), ("the longest", 4, 1.0)]
        .map(|(name, colour, quantile)| (name, KINDS[colour].1, millis(quantile)));
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 960 640\" font-family=\"sans-serif\" font-size=\"13\">\n\
         <rect width=\"960\" height=\"640\" fill=\"#fff\"/>\n{}{}</svg>\n",
        chart(0.0, "answers per second", &answers),
        chart(320.0, "milliseconds until an order was made, second by second", &times)
    )
}

/// Lines over seconds, so far below the top.
fn chart(top: f64, title: &str, lines: &[Line]) -> String {
    let values = || lines.iter().flat_map(|(_, _, values)| values.iter().copied());
    let most = values().fold(1.0, f64::max);
    let last = lines.iter().map(|(_, _, values)| values.len()).max().unwrap_or(0).max(2) as f64 - 1.0;
    let (x, y) =
        (|second: f64| 70.0 + 700.0 * second / last, |value: f64| top + 285.0 - 235.0 * value / most);
    let mut svg = format!("<text x=\"70\" y=\"{}\" font-size=\"16\">{title}</text>\n", top + 30.0);
    for share in [0.0, 0.25, 0.5, 0.75, 1.0] {
        let (value, second) = (most * share, last * share);
        let _ = writeln!(
            svg,
            "<path d=\"M70 {0:.1}H770\" stroke=\"#ddd\"/><text x=\"62\" y=\"{0:.1}\" text-anchor=\"end\">{value:.0}</text>\
             <text x=\"{1:.1}\" y=\"{2}\" text-anchor=\"middle\">{second:.0} s</text>",
            y(value),
            x(second),
            top + 305.0
        );
    }
    let drawn = lines.iter().filter(|(_, _, values)| values.iter().any(|value| *value > 0.0));
    for (number, (name, colour, values)) in drawn.enumerate() {
        let point = |(second, value): (usize, &f64)| format!("{:.1},{:.1}", x(second as f64), y(*value));
        let points: Vec<String> = values.iter().enumerate().map(point).collect();
        let _ = writeln!(
            svg,
            "<polyline points=\"{}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"2\"/>\
             <text x=\"790\" y=\"{}\" fill=\"{colour}\">{name}</text>",
            points.join(" "),
            top + 60.0 + 20.0 * number as f64
        );
    }
    svg
}
