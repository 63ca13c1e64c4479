//! A node of the service as a child process, configured as in production: with signed buyers and the default limits.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use axum::http::Method;
use clap::ValueEnum;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tenure_seckill::database::Guard;
use tenure_seckill::now_ms;
use tokio::time::sleep;

use super::Stores;
use super::traffic::open_loop;
use crate::Result;
use crate::command::client::Reply;
use crate::command::shop::Shop;

/// The item of which there are as many units as a measurement asks for.
pub(super) const ITEM: &str = "unit";
/// The item of which there are no units.
pub(super) const SOLD_OUT_ITEM: &str = "gone";
/// More units than any measurement sells.
pub(super) const PLENTY: u32 = 1_000_000;
/// The client connections that are opened before a measurement, as a proxy in front of the node would have them.
const WARM_CONNECTIONS: usize = 256;
/// How long before its opening a sale is announced.
const NOTICE_MS: i64 = 3000;

pub(super) struct Node {
    child: Child,
    pub(super) url: String,
    pub(super) shop: Arc<Shop>,
}

/// Places orders in one sale. Cheap to clone.
#[derive(Clone)]
pub(super) struct Buyers {
    shop: Arc<Shop>,
    path: Arc<str>,
    basket: Arc<Value>,
}

pub(super) fn one_unit_of(item: &str) -> Value {
    json!([{ "item": item, "quantity": 1 }])
}

fn stock(units: u32) -> Value {
    json!([{ "item": ITEM, "quantity": units }, { "item": SOLD_OUT_ITEM, "quantity": 0 }])
}

/// Returns the value of `--guard` that selects a guard.
pub(super) fn guard_name(guard: Guard) -> String {
    guard.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

impl Buyers {
    /// Sends one request, without a retry. Returns whether the order was accepted.
    pub(super) async fn order(self, buyer: u32) -> bool {
        self.send(buyer).await.is_ok_and(|reply| reply.outcome() == "accepted")
    }

    pub(super) async fn send(&self, buyer: u32) -> Result<Reply> {
        self.shop.as_buyer(buyer, 0, Method::POST, &self.path, &self.basket).await
    }
}

impl Node {
    /// Starts a node with further arguments for `seckill serve`, and warms it up.
    pub(super) async fn start(stores: &Stores, lock: Option<&str>, arguments: &[&str]) -> Result<Node> {
        let node = Node::start_cold(stores, lock, arguments).await?;
        // Each database connection prepares and plans its statements at their first uses.
        let buyers = node.buyers(&node.create_sale(stores, PLENTY).await?, ITEM);
        open_loop(500.0, Duration::from_secs(1), |buyer| buyers.clone().order(buyer)).await?;
        Ok(node)
    }

    /// Starts a node, and sends it nothing but `GET /ready`.
    pub(super) async fn start_cold(stores: &Stores, lock: Option<&str>, arguments: &[&str]) -> Result<Node> {
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
        let [secret, token] = rand::random::<[u128; 2]>().map(|number| format!("{number:032x}"));
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["serve", "--listen", &address]).args(arguments).stdin(Stdio::null());
        // The URLs go into the environment, because other users can read a command line.
        command
            .env("SECKILL_DB", &stores.db)
            .env("SECKILL_CACHE", &stores.cache_url)
            .env_remove("SECKILL_LOCK");
        command.envs(lock.map(|url| ("SECKILL_LOCK", url)));
        command
            .env("SECKILL_SECRET", &secret)
            .env("SECKILL_ADMIN_TOKEN", &token)
            .env("RUST_LOG", "warn,sqlx=error");
        let url = format!("http://{address}");
        let shop = Arc::new(Shop::new(std::slice::from_ref(&url), Some(&secret), Some(&token)));
        let node = Node { child: command.spawn()?, url, shop };
        node.shop.as_operator(Method::GET, "/ready", "", &Value::Null).await?;
        Ok(node)
    }

    pub(super) fn process_id(&self) -> u32 {
        self.child.id()
    }

    /// Creates a sale with `units` of [`ITEM`] and none of [`SOLD_OUT_ITEM`]. Returns its id.
    pub(super) async fn create_sale(&self, stores: &Stores, units: u32) -> Result<String> {
        let sale = stores.new_sale_id();
        self.shop.create_sale(&sale, 1, stock(units)).await?;
        self.shop.open_connections(WARM_CONNECTIONS).await;
        Ok(sale)
    }

    /// Like [`create_sale`](Node::create_sale), for a sale that opens shortly. Returns when it has opened.
    pub(super) async fn announce_sale_and_await_opening(&self, sale: &str, units: u32) -> Result<()> {
        let opens_at = now_ms() + NOTICE_MS;
        self.shop.create_sale_opening_at(sale, opens_at, 1, stock(units)).await?;
        sleep(Duration::from_millis(u64::try_from(opens_at - now_ms()).unwrap_or(0))).await;
        Ok(())
    }

    pub(super) fn buyers(&self, sale: &str, item: &str) -> Buyers {
        let path = format!("/sales/{sale}/orders").into();
        Buyers { shop: self.shop.clone(), path, basket: Arc::new(one_unit_of(item)) }
    }

    /// Returns how many orders the node has answered with each outcome.
    pub(super) async fn outcomes(&self) -> BTreeMap<String, u64> {
        self.shop.counters("seckill_orders_total").await
    }

    /// Returns how many orders had an outcome other than the `expected` ones since `earlier`, by outcome.
    pub(super) async fn unexpected_outcomes(
        &self,
        earlier: &BTreeMap<String, u64>,
        expected: &[&str],
    ) -> BTreeMap<String, u64> {
        let mut outcomes = self.outcomes().await;
        outcomes.retain(|outcome, count| {
            *count = count.saturating_sub(earlier.get(outcome).copied().unwrap_or(0));
            *count > 0 && !expected.contains(&outcome.as_str())
        });
        outcomes
    }

    /// Returns how many orders were handled without the cache or the lock.
    pub(super) async fn degraded_orders(&self) -> u64 {
        self.shop.counters("seckill_degraded_total").await.values().sum()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // After SIGTERM the node releases its locks, whose expiry would disturb the next measurement.
        let _ = kill_process(Pid::from_child(&self.child), Signal::TERM);
        let _ = self.child.wait();
    }
}
