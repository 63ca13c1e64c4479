//! A dedicated etcd server for a test, and its clients.

use std::time::Duration;

use serde_json::{Value, json};
use tenure::{Lease, Tenure};
use tenure_lab::server::etcd::{bytes, number};
use tenure_lab::server::{EtcdOptions, EtcdServer, can_run};

use super::in_time;

/// Starts a server. Returns `None` if etcd is not installed, unless all tests are required.
pub(crate) fn server(options: EtcdOptions) -> Option<EtcdServer> {
    can_run(EtcdServer::missing()).then(|| EtcdServer::start(options).unwrap())
}

pub(crate) async fn acquire(tenure: &Tenure, key: &str, ttl: Duration) -> Lease {
    in_time(tenure.mutex(key).ttl(ttl).acquire()).await.unwrap_or_else(|error| panic!("{error}"))
}

pub(crate) async fn settle() {
    tokio::time::sleep(Duration::from_millis(100)).await;
}

/// The entries below a key.
pub(crate) fn entries(server: &EtcdServer, key: &str) -> Value {
    let range = json!({"key": bytes(&format!("{key}/")), "range_end": bytes(&format!("{key}0"))});
    server.ask("/v3/kv/range", &range)
}

/// The leases that entries below a key are on.
pub(crate) fn leases(server: &EtcdServer, key: &str) -> Vec<i64> {
    entries(server, key)["kvs"].as_array().into_iter().flatten().map(|kv| number(&kv["lease"])).collect()
}
