//! A client for a running service, which acts as its buyers and as its operator. Some of the nodes may be down.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use axum::http::Method;
use futures_util::future::join_all;
use serde_json::{Value, json};
use tenure_seckill::http::signed;
use tenure_seckill::now_ms;
use tokio::time::{sleep, timeout};

use super::client::{Http, NO_ANSWER, Reply, is_retryable};
use crate::Result;

/// How long a request may take, and for how long it is retried.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause before a retry if the response has no `Retry-After`.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(250);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
pub(super) const HOUR_MS: i64 = 3_600_000;

pub(super) struct Shop {
    http: Http,
    nodes: Vec<String>,
    buyer_secret: Option<String>,
    /// The operator's `Authorization` header, or empty.
    operator: String,
}

/// The final answer to a buyer.
pub(super) struct PurchaseResult {
    pub(super) outcome: String,
    pub(super) order: Option<String>,
}

impl Shop {
    pub(super) fn new(nodes: &[String], buyer_secret: Option<&str>, operator_token: Option<&str>) -> Shop {
        Shop {
            http: Http::new(),
            nodes: nodes.iter().map(|node| node.trim_end_matches('/').to_owned()).collect(),
            buyer_secret: buyer_secret.map(str::to_owned),
            operator: operator_token.map(|token| format!("Bearer {token}")).unwrap_or_default(),
        }
    }

    /// Checks that at least one node responds.
    pub(super) async fn check_health(&self) -> Result<()> {
        let mut failure = "name at least one node".to_owned();
        for node in &self.nodes {
            if !node.starts_with("http://") {
                return Err(format!("{node}: the URL must be http://HOST:PORT, behind any TLS proxy").into());
            }
            failure = match timeout(RETRY_TIMEOUT, self.http.read(&format!("{node}/health"))).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(_)) => {
                    format!("no server listens at {node} for HTTP; start seckill serve, or pass its URL")
                }
                Err(_) => format!("{node} does not answer"),
            };
        }
        Err(failure.into())
    }

    /// Opens this many connections in all, as a proxy in front of the nodes would have them. Skips nodes that are down.
    pub(super) async fn open_connections(&self, count: usize) {
        let urls: Vec<String> = self.nodes.iter().map(|node| format!("{node}/health")).collect();
        let requests = urls.iter().cycle().take(count).map(|url| self.http.read(url));
        let _ = timeout(CONNECT_TIMEOUT, join_all(requests)).await;
    }

    /// Creates a sale that is open for an hour.
    pub(super) async fn create_sale(&self, id: &str, most_per_order: u32, stock: Value) -> Result<()> {
        self.create_sale_opening_at(id, now_ms() - 60_000, most_per_order, stock).await
    }

    /// Creates a sale that closes an hour after it opens, or in an hour if it is open already.
    pub(super) async fn create_sale_opening_at(
        &self,
        id: &str,
        opens_at: i64,
        most_per_order: u32,
        stock: Value,
    ) -> Result<()> {
        let sale = json!({
            "id": id, "opens_at": opens_at, "closes_at": opens_at.max(now_ms()) + HOUR_MS,
            "most_per_order": most_per_order, "pay_within_ms": HOUR_MS, "stock": stock,
        });
        self.as_operator(Method::POST, "/sales", "", &sale).await.map(drop)
    }

    /// Adds up a counter of all nodes, by the value of its label.
    pub(super) async fn counters(&self, metric: &str) -> BTreeMap<String, u64> {
        let mut counters = BTreeMap::new();
        for node in &self.nodes {
            let text = timeout(RETRY_TIMEOUT, self.http.read(&format!("{node}/metrics"))).await;
            let text = text.ok().and_then(Result::ok).unwrap_or_default();
            for sample in text.lines().filter_map(|line| line.strip_prefix(metric)?.split_once("=\"")) {
                if let Some((label, count)) = sample.1.split_once("\"} ") {
                    *counters.entry(label.to_owned()).or_default() += count.parse().unwrap_or(0);
                }
            }
        }
        counters
    }

    /// Sends a request of the operator to one node after another until it succeeds.
    pub(super) async fn as_operator(
        &self,
        method: Method,
        path: &str,
        key: &str,
        body: &Value,
    ) -> Result<Value> {
        let start = Instant::now();
        let headers = [("authorization", self.operator.as_str()), ("idempotency-key", key)];
        for node in self.nodes.iter().cycle() {
            let url = format!("{node}{path}");
            let failure =
                match timeout(RETRY_TIMEOUT, self.http.send(method.clone(), &url, &headers, body)).await {
                    Ok(Ok(reply)) if reply.status.is_success() => return Ok(reply.body),
                    Ok(Ok(reply)) if reply.status.is_client_error() && reply.retry_after.is_none() => {
                        return Err(format!("{url}: {}", reply.body).into());
                    }
                    Ok(Ok(reply)) => reply.body.to_string(),
                    Ok(Err(error)) => error.to_string(),
                    Err(_) => "the request timed out".to_owned(),
                };
            if start.elapsed() > RETRY_TIMEOUT {
                return Err(format!("{url}: {failure}").into());
            }
            sleep(RETRY_DELAY).await;
        }
        Err("name at least one node".into())
    }

    /// Sends one request of a buyer. Each attempt goes to another node.
    pub(super) async fn as_buyer(
        &self,
        buyer: u32,
        attempt: usize,
        method: Method,
        path: &str,
        body: &Value,
    ) -> Result<Reply> {
        let node = &self.nodes[(buyer as usize + attempt) % self.nodes.len()];
        let buyer = format!("buyer-{buyer}");
        let authorization = self.buyer_authorization(&buyer);
        let headers =
            [("authorization", authorization.as_str()), ("x-buyer", &buyer), ("idempotency-key", "first")];
        timeout(RETRY_TIMEOUT, self.http.send(method, &format!("{node}{path}"), &headers, body)).await?
    }

    /// Returns a buyer's `Authorization` header, or an empty text if there is no secret.
    pub(super) fn buyer_authorization(&self, buyer: &str) -> String {
        let until = (now_ms() + HOUR_MS) / 1000;
        self.buyer_secret.as_ref().map(|secret| signed(secret, buyer, until)).unwrap_or_default()
    }

    /// Orders a basket, and obeys `Retry-After` until the outcome is final. `on_retry` receives each other outcome.
    pub(super) async fn buy(
        &self,
        sale: &str,
        buyer: u32,
        basket: &Value,
        on_retry: impl Fn(&str),
    ) -> PurchaseResult {
        let start = Instant::now();
        let path = format!("/sales/{sale}/orders");
        let mut attempt = 0;
        loop {
            let reply = self.as_buyer(buyer, attempt, Method::POST, &path, basket).await.ok();
            let outcome = reply.as_ref().map_or(NO_ANSWER, Reply::outcome);
            if !is_retryable(outcome) || start.elapsed() > RETRY_TIMEOUT {
                let order = reply.as_ref().and_then(|reply| reply.body["number"].as_str());
                return PurchaseResult { outcome: outcome.to_owned(), order: order.map(str::to_owned) };
            }
            on_retry(outcome);
            let delay = reply.and_then(|reply| reply.retry_after);
            sleep(delay.unwrap_or_else(|| RETRY_DELAY.mul_f64(rand::random_range(0.5..1.0)))).await;
            attempt += 1;
        }
    }

    /// Cancels a buyer's order. Returns whether the service confirmed it in time.
    pub(super) async fn cancel(&self, buyer: u32, number: &str) -> bool {
        let start = Instant::now();
        let path = format!("/orders/{number}");
        let mut attempt = 0;
        loop {
            let reply = self.as_buyer(buyer, attempt, Method::DELETE, &path, &Value::Null).await;
            let is_done = reply.is_ok_and(|reply| reply.status.is_success());
            if is_done || start.elapsed() > RETRY_TIMEOUT {
                return is_done;
            }
            sleep(RETRY_DELAY).await;
            attempt += 1;
        }
    }
}
