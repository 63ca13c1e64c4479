//! Run-once jobs: where their records are, which clock dates them, and what happens without a clock.

use std::time::Duration;

use serde_json::json;
use tenure::{Begun, ErrorKind, Key, LastRun, Once, Tenure};
use tenure_lab::patience::{HANG, until};
use tenure_lab::server::etcd::{bytes, number, text};
use tenure_lab::server::{EtcdOptions, EtcdServer, free_port};

use super::client;
use super::front::{Front, Http};
use crate::support::etcd::*;
use crate::support::*;

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(86_400);

/// Starts a job that succeeds immediately, and returns whether it ran.
pub(super) async fn runs(job: Once) -> bool {
    match in_time(job.ttl(HOUR).begin()).await.unwrap() {
        Begun::Now(run) => run.succeed().await.is_ok_and(|released| released.or_lost().is_ok()),
        Begun::Already(_) => false,
    }
}

async fn client_behind(front: &Front) -> Tenure {
    connect(format!("etcd://{}?timeout=60s", front.address)).await
}

async fn last_run(tenure: &Tenure, key: &str) -> LastRun {
    tenure.inspect(key).await.unwrap().last_run().expect("the job has run")
}

/// All names in the store, with their leases.
fn stored(server: &EtcdServer) -> Vec<(String, i64)> {
    let found = server.ask("/v3/kv/range", &json!({"key": bytes("\0"), "range_end": bytes("\0")}));
    let found = found["kvs"].as_array().into_iter().flatten();
    found.map(|stored| (text(&stored["key"]), number(&stored["lease"]))).collect()
}

/// A Go program takes every name below `<key>/` for an entry of that lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_are_outside_every_lock_and_inside_the_role() {
    let password = Some("secret".to_owned());
    let Some(server) = server(EtcdOptions { password, prefix: "app/".to_owned(), ..EtcdOptions::default() })
    else {
        return;
    };
    let url = format!("etcd://app:secret@{}?timeout=60s", server.address());
    let tenure = connect(format!("{url}&prefix=app/")).await;
    let keys = ["jobs", "jobs/a", "jobs%2Fa", "jobs/", "tenure.run.jobs", "5.0.x..1@host"];
    for expected in [true, false] {
        for key in keys {
            assert_eq!(runs(tenure.once(key).tick("1").keep_for(DAY)).await, expected, "{key}");
        }
    }
    let names = stored(&server);
    assert_eq!(names.len(), keys.len(), "{names:?}");
    assert!(names.iter().all(|(name, _)| !name["app/".len()..].contains('/')), "{names:?}");
    assert_eq!(tenure.list_held("", 10).await.unwrap().keys, []);

    // Without the prefix in its URL, this user may use locks below `app/`, but no record.
    let unprefixed = connect(url).await;
    let lease = acquire(&unprefixed, "app/k", HOUR).await;
    assert_eq!(unprefixed.inspect("app/k").await.unwrap().holders.len(), 1);
    assert_eq!(unprefixed.list_held("app/", 10).await.unwrap().keys, [Key::new("app/k").unwrap()]);
    let _ = lease.release().await.unwrap();
    let error = unprefixed.once("app/k").tick("1").begin().await.expect_err("it may not write the record");
    assert_error(&error, ErrorKind::Denied, "prefix=");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn periods_and_days_follow_the_clock_of_the_member() {
    let Some(server) = server(EtcdOptions::default()) else { return };
    let front = Front::start(server.address(), Http::Ahead(DAY * 1000)).await;
    // The first member is down.
    let url = format!("etcd://127.0.0.1:{},{}?timeout=60s", free_port().unwrap(), front.address);
    let tenure = connect(url).await;
    let hourly = || tenure.once("hourly").every(HOUR);
    let daily = || tenure.once("daily").daily();
    let step_to = async |ahead: Duration| {
        front.set(Http::Ahead(ahead));
        let key = Key::new("hourly").unwrap();
        until("the client follows the clock", HANG, async || {
            let expected = std::time::UNIX_EPOCH.elapsed().unwrap() + ahead;
            tenure.engine().time(&key).await.unwrap().abs_diff(expected) < HANG
        })
        .await;
    };
    assert!(runs(hourly()).await && runs(daily()).await);
    assert!(!runs(hourly()).await);

    step_to(DAY * 1001).await;
    assert!(last_run(&tenure, "hourly").await.started_ago.abs_diff(DAY) < HANG * 2);
    assert!(runs(hourly()).await && runs(daily()).await);

    // A clock that is behind delays a job, and never repeats it.
    step_to(DAY * 990).await;
    assert!(!runs(hourly()).await && !runs(daily()).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_clock_only_ticks_run() {
    let Some(server) = server(EtcdOptions::default()) else { return };
    let settings_frame = "\0\0\x06\x04\0\0\0\0\0\0\x05\0\0@\0";
    let proxy_error = "HTTP/1.1 404 Not Found\r\nDate: Sat, 26 Dec 2026 15:47:28 GMT\r\n\r\n";
    for (http, tick, why) in [
        (Http::HangUp, "1", "--listen-client-http-urls"),
        (Http::Reply(settings_frame), "2", "--listen-client-http-urls"),
        (Http::Reply(proxy_error), "3", "404"),
    ] {
        let tenure = client_behind(&Front::start(server.address(), http).await).await;
        for job in [tenure.once("other").every(HOUR), tenure.once("other").daily()] {
            let error = in_time(job.begin()).await.expect_err("there is no clock");
            assert_error(&error, ErrorKind::Unsupported, why);
        }
        assert!(runs(tenure.once("job").tick(tick)).await);
        assert!(!runs(tenure.once("job").tick(tick)).await);
    }
    assert_eq!(stored(&server), [("tenure.run.job".to_owned(), 0)]);

    // The record has no date. It counts as new for a periodic job, and then it ages.
    let front = Front::start(server.address(), Http::Ahead(Duration::ZERO)).await;
    assert!(!runs(client_behind(&front).await.once("job").every(HOUR)).await);
    front.set(Http::Ahead(DAY));
    assert!(runs(client_behind(&front).await.once("job").every(HOUR)).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_clock_only_a_job_with_ticks_has_a_status() {
    let Some(server) = server(EtcdOptions::default()) else { return };
    let tenure = client(&server).await;
    assert!(runs(tenure.once("periodic").every(HOUR)).await && runs(tenure.once("daily").daily()).await);
    assert!(runs(tenure.once("ticks").tick("1")).await);
    let tenure = client_behind(&Front::start(server.address(), Http::HangUp).await).await;
    for key in ["periodic", "daily"] {
        for status in [tenure.job_status(key).await, tenure.list_jobs(key).next().await] {
            assert_error(&status.unwrap_err(), ErrorKind::Unsupported, "--listen-client-http-urls");
        }
        assert!(tenure.forget_job(key, HANG).await.unwrap());
    }
    let status = tenure.list_jobs("").next().await.unwrap().unwrap();
    assert!(status.started_at.is_none() && !status.needs_attention(), "{status:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_clock_cannot_be_read_for_now_is_an_outage() {
    let Some(server) = server(EtcdOptions::default()) else { return };
    let front = Front::start(server.address(), Http::Reply("HTTP/1.1 503 Unavailable\r\n\r\n")).await;
    let tenure = client_behind(&front).await;
    let error = in_time(tenure.once("job").every(HOUR).begin()).await.expect_err("there is no time");
    assert_error(&error, ErrorKind::Unavailable, "clock");
    front.set(Http::Ahead(Duration::ZERO));
    assert!(runs(tenure.once("job").every(HOUR)).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_record_of_an_ended_run_has_a_lease() {
    let Some(server) = server(EtcdOptions::default()) else { return };
    let tenure = client(&server).await;
    let record_lease = || stored(&server).pop().filter(|(name, _)| name == "tenure.run.job").unwrap().1;
    let granted =
        |id: i64| number(&server.ask("/v3/lease/timetolive", &json!({"ID": id.to_string()}))["grantedTTL"]);
    assert!(runs(tenure.once("job").tick("1").keep_for(DAY)).await);
    let first = record_lease();
    assert!((86_000..=86_400).contains(&granted(first)));

    let job = tenure.once("job").tick("2").keep_for(Duration::from_secs(1)).ttl(HOUR);
    let Begun::Now(run) = job.begin().await.unwrap() else { panic!("the tick is new") };
    assert_eq!(record_lease(), 0);
    until("the replaced record's lease is revoked", HANG, async || granted(first) == 0).await;
    let _ = run.succeed().await.unwrap();
    until("the record has expired", HANG, async || stored(&server).is_empty()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pruning_removes_expired_records_unless_their_job_is_running() {
    const ABANDONED: u64 = 120;
    let Some(server) = server(EtcdOptions::default()) else { return };
    let tenure = client(&server).await;
    let begin = async |key: &str| match tenure.once(key).tick("1").keep_for(HOUR).ttl(HOUR).begin().await {
        Ok(Begun::Now(run)) => run,
        other => panic!("{other:?}"),
    };
    let _running = begin("running").await;
    for number in 0..ABANDONED {
        drop(begin(&format!("abandoned/{number}")).await);
    }
    assert!(runs(tenure.once("kept").tick("1")).await);
    until("one lock is left", HANG, async || tenure.list_held("", 10).await.unwrap().keys.len() == 1).await;
    assert_eq!(tenure.prune(Duration::ZERO).await.unwrap().records, 0);

    let tomorrow = client_behind(&Front::start(server.address(), Http::Ahead(DAY)).await).await;
    assert_eq!(tomorrow.prune(Duration::ZERO).await.unwrap().records, ABANDONED);
    let names: Vec<String> = stored(&server).into_iter().map(|(name, _)| name).collect();
    assert_eq!(names[1..], ["tenure.run.kept", "tenure.run.running"]);
}
