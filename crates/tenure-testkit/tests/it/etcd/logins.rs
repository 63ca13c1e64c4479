//! Concurrent requests share one login.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::json;
use tenure::{ErrorKind, Tenure};
use tenure_lab::proxy::{Direction, Http2, Proxy, Verdict};
use tenure_lab::server::EtcdOptions;

use crate::support::etcd::server;
use crate::support::{LONG, connect};

const PASSWORD: &str = "open-sesame";

async fn begin_jobs(tenure: &Tenure) -> Vec<tenure::Result<()>> {
    let begin = async |number| {
        let job = tenure.once(format!("job/{number}")).tick("1").ttl(LONG);
        job.begin().await?.into_run().unwrap().succeed().await.map(drop)
    };
    join_all((0..80).map(begin)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r23_a_burst_of_jobs_logs_in_once() {
    let options = EtcdOptions {
        password: Some(PASSWORD.to_owned()),
        prefix: "app/".to_owned(),
        ..EtcdOptions::default()
    };
    let Some(server) = server(options) else { return };
    let proxy = Proxy::start(server.address(), Http2::new()).unwrap();
    let tenure = connect(format!("etcd://app:{PASSWORD}@{}?prefix=app/&timeout=60s", proxy.address())).await;
    let logins = Arc::new(AtomicUsize::new(0));
    let counter = logins.clone();
    proxy.rule(move |message| {
        if message.direction == Direction::Request && message.holds(PASSWORD) {
            counter.fetch_add(1, Ordering::SeqCst);
            return Verdict::Delay(Duration::from_millis(200));
        }
        Verdict::Pass
    });
    // Setting a password invalidates the user's tokens, just as their expiry does.
    let set_password =
        |password| server.ask("/v3/auth/user/changepw", &json!({"name": "app", "password": password}));

    set_password(PASSWORD);
    begin_jobs(&tenure).await.into_iter().for_each(Result::unwrap);
    assert_eq!(logins.swap(0, Ordering::SeqCst), 1);

    set_password("another");
    for result in begin_jobs(&tenure).await {
        assert_eq!(result.unwrap_err().kind(), ErrorKind::Denied);
    }
    let logins = logins.load(Ordering::SeqCst);
    assert!(logins < 20, "{logins} logins: the requests that wait for one must share its failure too");
}
