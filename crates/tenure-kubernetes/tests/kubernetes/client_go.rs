//! A Lease that is shared with client-go. `kube-scheduler` is the other candidate.

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::json;
use tempfile::NamedTempFile;
use tenure::{LossCause, Released};
use tenure_lab::patience::{HANG, until};
use tenure_lab::server::Process;
use tenure_testkit::harness::CasDeployment;
use tokio::time::{sleep, timeout};

use crate::site::{HOUR, RENEWED, SHORT, Site, acquire, is_busy, partition};

const KEY: &str = "leader";
/// A scheduler that is cut off exits after its retry period, its renew deadline and an attempt to release. That takes
/// about 9 s.
const GO_TTL: Duration = Duration::from_secs(15);

struct Scheduler {
    process: Process,
    log: NamedTempFile,
}

impl Scheduler {
    /// Starts a scheduler, and waits until it is a candidate.
    async fn start(site: &Site, address: SocketAddr) -> Scheduler {
        let server = site.server();
        let mut command = server.command("kube-scheduler");
        command.arg("--kubeconfig").arg(server.kubeconfig(address, "default", server.admin_token()).unwrap());
        command.args([
            "--secure-port=0",
            "--leader-elect-renew-deadline=4s",
            "--leader-elect-retry-period=1s",
        ]);
        command.arg(format!("--leader-elect-lease-duration={}s", GO_TTL.as_secs()));
        command.arg(format!("--leader-elect-resource-namespace={}", site.namespace()));
        command.arg(format!("--leader-elect-resource-name={KEY}"));
        let log = NamedTempFile::new().unwrap();
        let scheduler = Scheduler { process: Process::start(command, log.path(), None).unwrap(), log };
        until("the scheduler campaigns", HANG, async || scheduler.has_logged("attempting to acquire")).await;
        scheduler
    }

    fn has_logged(&self, text: &str) -> bool {
        std::fs::read_to_string(&self.log).unwrap().to_lowercase().contains(text)
    }

    /// A scheduler exits when it stops being the leader.
    fn leads(&mut self) -> bool {
        self.has_logged("successfully acquired lease") && self.process.ended().unwrap().is_none()
    }

    async fn await_leadership(&mut self) {
        until("the scheduler leads", HANG, async || self.leads()).await;
    }

    /// Asks the scheduler to release its Lease and to exit.
    fn terminate(&self) {
        let script = format!("kill -TERM {}", self.process.id());
        assert!(Command::new("sh").args(["-c", &script]).status().unwrap().success());
    }
}

#[tokio::test]
async fn tenure_waits_for_a_go_leader_and_follows_it() {
    let site = Site::new().await;
    let mut scheduler = Scheduler::start(&site, site.address()).await;
    scheduler.await_leadership().await;
    let tenure = site.client().await;
    let leader = tenure.election(KEY).leader().await.unwrap().unwrap();
    assert_eq!((leader.value, leader.owner), (site.holder(KEY).into_bytes(), None));

    let campaign = tokio::spawn(tenure.election(KEY).campaign("tenure"));
    // This is longer than a Lease that looked unchanged would last, whether it is watched or dated.
    sleep(GO_TTL * 2).await;
    assert!(!campaign.is_finished() && scheduler.leads());
    assert!(site.requests_of("tenure").iter().all(|request| request.verb == "get"));

    let transitions = site.spec(KEY)["leaseTransitions"].as_u64().unwrap();
    scheduler.terminate();
    let leadership = timeout(HANG, campaign).await.unwrap().unwrap().unwrap();
    assert!(site.holder(KEY).ends_with(&leadership.lease().owner().to_string()));
    assert_eq!(site.spec(KEY)["leaseTransitions"], transitions + 1);
}

#[tokio::test]
async fn go_waits_for_a_tenure_leader_and_tokens_grow_across_its_turn() {
    let site = Site::new().await;
    let tenure = site.client().await;
    let first = acquire(&tenure, KEY, RENEWED).await;
    let mut scheduler = Scheduler::start(&site, site.address()).await;
    sleep(RENEWED * 2).await;
    assert!(first.is_held() && !scheduler.leads());

    let first_token = first.token();
    assert_eq!(first.release().await.unwrap(), Released::Released);
    scheduler.await_leadership().await;
    assert!(is_busy(&tenure, KEY).await);

    scheduler.terminate();
    assert!(acquire(&tenure, KEY, HOUR).await.token() > first_token);
}

#[tokio::test]
async fn a_partitioned_tenure_leader_stops_before_go_leads() {
    let site = Site::new().await;
    let (tenure, proxy) = site.client_behind_proxy().await;
    let lease = acquire(&tenure, KEY, RENEWED).await;
    let mut scheduler = Scheduler::start(&site, site.address()).await;
    site.await_updates("tenure", 2).await;
    assert!(lease.is_held());

    partition(&proxy);
    let begun = Instant::now();
    while !scheduler.leads() {
        assert!(begun.elapsed() < HANG, "the scheduler did not take over");
        sleep(Duration::from_millis(10)).await;
    }
    assert!(!lease.is_held(), "both lead");
    assert_eq!(lease.lost().await, LossCause::Expired);

    // Neither the renewals that now arrive nor the release may touch the new leader.
    let successor = site.holder(KEY);
    proxy.heal();
    assert_eq!(lease.release().await.unwrap(), Released::WasLost);
    assert!(is_busy(&site.client().await, KEY).await);
    assert!(site.holder(KEY) == successor && scheduler.leads());
}

#[tokio::test]
async fn a_partitioned_go_leader_stops_before_tenure_leads() {
    let site = Site::new().await;
    let proxy = site.proxy();
    let mut scheduler = Scheduler::start(&site, proxy.address()).await;
    scheduler.await_leadership().await;
    let tenure = site.client().await;
    assert!(is_busy(&tenure, KEY).await);

    partition(&proxy);
    // The waiter's own TTL is shorter than the scheduler's, and must not decide.
    let lease = acquire(&tenure, KEY, SHORT).await;
    assert!(!scheduler.leads(), "both lead");

    lease.extend(HOUR).await.unwrap();
    proxy.heal();
    let mut restarted = Scheduler::start(&site, proxy.address()).await;
    sleep(SHORT).await;
    assert!(!restarted.leads());
    assert_eq!(lease.release().await.unwrap(), Released::Released);
    restarted.await_leadership().await;
}

/// A former leader with `ReleaseOnCancel` can do this after a partition.
#[tokio::test]
async fn a_cleared_spec_admits_no_second_tenure_leader() {
    let site = Site::new().await;
    let (first, second) = (site.client().await, site.client().await);
    let lease = acquire(&first, KEY, HOUR).await;
    site.patch(KEY, json!({"spec": {"holderIdentity": "", "leaseDurationSeconds": 1}}));
    assert!(is_busy(&second, KEY).await);

    // A Go candidate may have entered, so the next renewal must not restore the holder.
    assert!(lease.extend(HOUR).await.unwrap_err().is_lost());
    assert_eq!(site.holder(KEY), "");
}

#[tokio::test]
async fn a_go_leader_with_a_slow_clock_is_not_taken_for_dead() {
    let site = Site::new().await;
    let time = "2001-01-01T00:00:00.000000Z";
    site.create_lease(KEY, json!({"holderIdentity": "go", "leaseDurationSeconds": 3600, "renewTime": time}));
    assert!(is_busy(&site.client().await, KEY).await);
}

#[tokio::test]
async fn every_renewal_changes_the_whole_second_that_go_compares() {
    let site = Site::new().await;
    let tenure = site.client().await;
    let lease = acquire(&tenure, KEY, HOUR).await;
    let second = || site.spec(KEY)["renewTime"].as_str().unwrap().split('.').next().unwrap().to_owned();
    for _ in 0..5 {
        let before = second();
        lease.extend(HOUR).await.unwrap();
        assert!(second() > before);
    }
}
