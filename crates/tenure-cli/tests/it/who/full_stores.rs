//! The operator's commands on etcd and ZooKeeper when their quota is used up.

use serde_json::json;
use tenure_lab::raw::zookeeper::Lives;
use tenure_lab::server::etcd::bytes;
use tenure_lab::server::{EtcdOptions, EtcdServer, ZookeeperOptions, ZookeeperServer};

use crate::examined::{assert_levels, examined};
use crate::piped::Piped;
use crate::support::{Launch, tenure};

/// Holds a lock while `fill` uses up the quota, then finds and releases it. Returns the report of the doctor.
fn operate(url: &str, fill: impl FnOnce()) -> serde_json::Value {
    let mut holder = Piped::hold(url, &["--ttl", "1h", "stuck"]);
    holder.until_event("granted");
    fill();
    tenure(&["who", "--engine", url]).exits(0).shows("stuck");
    let (report, status) = examined(&[url]);
    assert_eq!(status, 1, "{report:#}");
    assert_levels(&report, &[("grants", "error")]);
    tenure(&["release", "--force", "--engine", url, "stuck"]).exits(0);
    tenure(&["who", "--engine", url]).exits(0).prints("");
    report
}

#[test]
fn etcd_can_be_operated_after_its_nospace_alarm() {
    let extra = vec!["--quota-backend-bytes=2000000".to_owned()];
    let server = EtcdServer::start(EtcdOptions { extra, ..EtcdOptions::default() }).unwrap();
    let value = bytes(&"x".repeat(300_000));
    let put = |number| {
        server.try_ask("/v3/kv/put", &json!({"key": bytes(&format!("/registry/{number}")), "value": value}))
    };
    let fill = || assert!((0..100).any(|number| put(number).is_err()), "the store is not full");
    let report = operate(&format!("etcd://{}?timeout=60s", server.address()), fill);
    assert_levels(&report, &[("alarms", "error")]);
}

#[test]
fn zookeeper_can_be_operated_at_a_hard_quota() {
    let mut options = ZookeeperOptions::default();
    options.extra.push("enforceQuota=true".to_owned());
    let server = ZookeeperServer::start(options).unwrap();
    let fill = || {
        let mut raw = server.raw().unwrap();
        for (path, data) in [
            ("/locks/private", ""),
            ("/zookeeper/quota/locks", ""),
            ("/zookeeper/quota/locks/zookeeper_limits", "count=-1,bytes=-1=;countHardLimit=1"),
            ("/zookeeper/quota/locks/zookeeper_stats", "count=0,bytes=0"),
        ] {
            raw.create(path, data.as_bytes(), Lives::On).unwrap();
        }
        raw.set_permissions("/locks/private", "").unwrap();
    };
    let report = operate(&format!("zk://{}/locks?timeout=60s", server.address()), fill);
    // An unreadable node does not hide the findings about the other directories.
    assert_levels(&report, &[("numbers", "ok")]);
}
