//! An etcd of a test's own, and clients of it. Not every test binary uses all of it.

#![allow(dead_code)]

use std::time::Duration;

use serde_json::json;
use tenure::{Lease, Tenure};
use tenure_testkit::patience::HANG;
use tenure_testkit::server::etcd::{bytes, number};
use tenure_testkit::server::{EtcdOptions, EtcdServer, can_run};

pub(crate) const LONG: Duration = Duration::from_secs(30);

/// None where it cannot be had, unless everything is required.
pub(crate) fn server(options: EtcdOptions) -> Option<EtcdServer> {
    can_run(EtcdServer::missing())
        .then(|| EtcdServer::start(options).unwrap_or_else(|error| panic!("{error}")))
}

pub(crate) async fn connect(login: &str, servers: &[EtcdServer]) -> Tenure {
    let hosts: Vec<String> = servers.iter().map(|server| server.address().to_string()).collect();
    let url = format!("etcd://{login}{}", hosts.join(","));
    tenure::connect(url).await.unwrap_or_else(|error| panic!("{error}"))
}

pub(crate) async fn in_time<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(HANG, work).await.expect("in time")
}

pub(crate) async fn acquire(tenure: &Tenure, key: &str, term: Duration) -> Lease {
    in_time(tenure.mutex(key).ttl(term).acquire()).await.unwrap_or_else(|error| panic!("{error}"))
}

pub(crate) fn waiting(tenure: &Tenure, key: &str, term: Duration) -> tokio::task::JoinHandle<Lease> {
    let (tenure, key) = (tenure.clone(), key.to_owned());
    tokio::spawn(async move { acquire(&tenure, &key, term).await })
}

pub(crate) async fn settle() {
    tokio::time::sleep(Duration::from_millis(100)).await;
}

/// The leases that entries below a key are on.
pub(crate) fn leases(server: &EtcdServer, key: &str) -> Vec<i64> {
    let range = json!({"key": bytes(&format!("{key}/")), "range_end": bytes(&format!("{key}0"))});
    let found = server.ask("/v3/kv/range", &range);
    found["kvs"].as_array().into_iter().flatten().map(|kv| number(&kv["lease"])).collect()
}
