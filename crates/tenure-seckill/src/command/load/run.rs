//! One load run against one sale: the buyers, the restocks, the audit and the cleanup.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use axum::http::Method;
use futures_util::future::try_join_all;
use rand::distr::Distribution;
use rand::distr::weighted::WeightedIndex;
use serde_json::{Value, json};
use tenure::internals::unpoisoned::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{sleep, sleep_until};

use super::Load;
use super::tally::{NOT_SENT, Tally};
use crate::Result;
use crate::command::shop::{RETRY_DELAY, RETRY_TIMEOUT, Shop};

/// The most requests in flight. Further ones are counted but not sent.
const MAX_IN_FLIGHT: u32 = 20_000;
const CONCURRENT_CANCELLATIONS: usize = 16;
/// How long a winner takes to pay, so that the dashboard shows unpaid orders.
const PAYMENT_DELAY: Duration = Duration::from_secs(5);

/// The quantity of each item, by the item's index.
type Basket = BTreeMap<usize, u32>;

pub(super) struct Run {
    pub(super) options: Load,
    pub(super) shop: Shop,
    pub(super) sale: String,
    pub(super) items: Vec<String>,
    /// Whether the winners who do not cancel pay. A paid order prevents the removal of its sale.
    pub(super) winners_pay: bool,
    pub(super) tally: Mutex<Tally>,
}

/// What one buyer does.
#[derive(Clone)]
struct Visit {
    buyer: u32,
    due: Instant,
    basket: Arc<Value>,
    follow_up: Option<FollowUp>,
}

/// What a winner does with the order.
#[derive(Clone, Copy)]
enum FollowUp {
    Cancel,
    Pay,
}

/// Overwrites the last line of a terminal.
pub(super) fn show_progress(text: &str) {
    if std::io::stderr().is_terminal() {
        eprint!("\r\x1b[2K{text}");
    }
}

impl Run {
    pub(super) fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock()
    }

    /// Returns the stock with which the sale is created.
    pub(super) fn initial_stock(&self) -> Value {
        (0..self.items.len()).map(|item| self.line(item, self.options.initial_stock())).collect()
    }

    fn line(&self, item: usize, quantity: u32) -> Value {
        json!({ "item": self.items[item], "quantity": quantity })
    }

    /// Sends each buyer when due, whether or not earlier buyers have been answered. Returns when all have their
    /// outcome.
    pub(super) async fn send_buyers(self: &Arc<Run>) -> Result<()> {
        let options = &self.options;
        let in_flight = Arc::new(Semaphore::new(MAX_IN_FLIGHT as usize));
        let popularity =
            WeightedIndex::new((1..=options.items).map(|rank| f64::from(rank).powf(-options.skew)))
                .map_err(|error| format!("--skew {}: {error}", options.skew))?;
        let mut unclaimed = vec![options.initial_stock(); options.items as usize];
        let start = Instant::now();
        let mut progress_shown = start;
        for buyer in 0..options.buyers {
            let due = start + Duration::from_secs(1) * buyer / options.rate;
            if progress_shown.elapsed() > Duration::from_secs(1) {
                progress_shown = Instant::now();
                self.report_progress(buyer, MAX_IN_FLIGHT as usize - in_flight.available_permits());
            }
            if due > Instant::now() {
                sleep_until(due.into()).await;
            }
            let basket = self.random_basket(&popularity);
            if claim(&mut unclaimed, &basket) {
                self.tally().add_early_buyer(buyer);
            }
            let has_chance = |percent: u8| rand::random_range(0..100) < percent;
            let basket =
                Arc::new(basket.into_iter().map(|(item, quantity)| self.line(item, quantity)).collect());
            let follow_up = if has_chance(options.give_up) {
                Some(FollowUp::Cancel)
            } else {
                self.winners_pay.then_some(FollowUp::Pay)
            };
            let visit = Visit { buyer, due, basket, follow_up };
            let second_click = has_chance(options.twice).then(|| visit.clone());
            for visit in std::iter::once(visit).chain(second_click) {
                let Ok(permit) = in_flight.clone().try_acquire_owned() else {
                    self.tally().count_final(NOT_SENT);
                    continue;
                };
                let run = self.clone();
                tokio::spawn(async move {
                    run.visit(visit).await;
                    drop(permit);
                });
            }
        }
        show_progress("all buyers were sent; waiting for the last answers");
        drop(in_flight.acquire_many(MAX_IN_FLIGHT).await?);
        show_progress("");
        Ok(())
    }

    fn report_progress(&self, sent: u32, in_flight: usize) {
        let count = |outcome: &str| self.tally().outcomes.get(outcome).copied().unwrap_or(0);
        let winners = self.tally().winners.len();
        let sold_out = count("sold-out");
        let buyers = self.options.buyers;
        show_progress(&format!(
            "{sent} of {buyers} buyers sent, {in_flight} in progress, {winners} orders, {sold_out} sold out"
        ));
    }

    fn random_basket(&self, popularity: &WeightedIndex<f64>) -> Basket {
        let mut basket = Basket::new();
        for _ in 0..rand::random_range(1..=self.options.most) {
            *basket.entry(popularity.sample(&mut rand::rng())).or_default() += 1;
        }
        basket
    }

    async fn visit(&self, Visit { buyer, due, basket, follow_up }: Visit) {
        let purchase =
            self.shop.buy(&self.sale, buyer, &basket, |outcome| self.tally().count_retry(outcome)).await;
        self.tally().count_final(&purchase.outcome);
        let Some(number) = purchase.order else { return };
        // Either click of a buyer can be the only one that gets the order, so the first to get it follows up.
        if !self.tally().count_order(buyer, due.elapsed()) {
            return;
        }
        match follow_up {
            Some(FollowUp::Cancel) if self.shop.cancel(buyer, &number).await => {
                self.tally().cancellations += 1
            }
            Some(FollowUp::Pay) => {
                sleep(PAYMENT_DELAY).await;
                let path = format!("/orders/{number}/payment");
                if let Err(error) = self.shop.as_operator(Method::POST, &path, "", &Value::Null).await {
                    tracing::warn!(%error, "an order stays unpaid");
                }
            }
            _ => {}
        }
    }

    /// Adds the later parts of the stock, spread over the time in which buyers arrive.
    pub(super) async fn restock(&self) -> Result<()> {
        let options = &self.options;
        if options.part() == 0 {
            return Ok(());
        }
        let start = Instant::now();
        let duration = Duration::from_secs(1) * options.buyers / options.rate;
        let path = format!("/sales/{}/stock", self.sale);
        for part in 1..options.parts {
            sleep_until((start + duration * part / options.parts).into()).await;
            for item in 0..options.items as usize {
                let key = format!("part-{part}-{item}");
                self.shop.as_operator(Method::POST, &path, &key, &self.line(item, options.part())).await?;
            }
        }
        Ok(())
    }

    /// Returns the audit once the cache agrees with the database, or the last audit after a minute.
    pub(super) async fn audit_when_settled(&self) -> Result<Value> {
        let start = Instant::now();
        let path = format!("/sales/{}/audit", self.sale);
        loop {
            let audit = self.shop.as_operator(Method::GET, &path, "", &Value::Null).await?;
            if audit["cache_agrees"] != false || start.elapsed() > RETRY_TIMEOUT * 2 {
                return Ok(audit);
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Removes the sale. Its unpaid orders are cancelled first, because they block the removal.
    pub(super) async fn remove_sale(&self) -> Result<()> {
        let send = async |method, path: String| self.shop.as_operator(method, &path, "", &Value::Null).await;
        let sale = format!("/sales/{}", self.sale);
        send(Method::POST, format!("{sale}/close")).await?;
        let start = Instant::now();
        loop {
            let page = send(Method::GET, format!("{sale}/orders?state=reserved&limit=1000")).await?;
            let orders = page["orders"].as_array().into_iter().flatten();
            let numbers: Vec<&str> = orders.filter_map(|order| order["number"].as_str()).collect();
            if numbers.is_empty() {
                match send(Method::DELETE, sale.clone()).await {
                    // An order was in flight when the sale closed.
                    Err(_) if start.elapsed() < RETRY_TIMEOUT => sleep(RETRY_DELAY).await,
                    removed => return removed.map(drop),
                }
            }
            for chunk in numbers.chunks(CONCURRENT_CANCELLATIONS) {
                try_join_all(chunk.iter().map(|number| send(Method::DELETE, format!("/orders/{number}"))))
                    .await?;
            }
        }
    }
}

/// Takes a basket from the stock that earlier buyers have left. Returns false if it does not fit.
fn claim(unclaimed: &mut [u32], basket: &Basket) -> bool {
    if basket.iter().any(|(item, quantity)| unclaimed[*item] < *quantity) {
        return false;
    }
    for (item, quantity) in basket {
        unclaimed[*item] -= quantity;
    }
    true
}
