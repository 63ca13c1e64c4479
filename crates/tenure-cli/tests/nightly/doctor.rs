//! What `tenure doctor` finds on all kinds of servers.

use serde_json::json;
use tenure_lab::patience::{HANG, until};
use tenure_lab::server::{
    EtcdServer, MariadbOptions, MariadbServer, PgBouncer, PostgresOptions, PostgresServer, RedisCluster,
    WatchedRedis, ZookeeperOptions, ZookeeperServer, free_port,
};
use tenure_testkit::harness::{EtcdHarness, ZookeeperHarness};

use crate::examined::{assert_levels, examined, levels};
use crate::support::{Launch, Setup, init, tenure};

/// The doctor examines each server of a deployment.
#[test]
fn each_server_of_a_redis_deployment_is_checked() {
    let watched = WatchedRedis::start().unwrap();
    let (json, code) = examined(&[&watched.url(), "--fail-on", "warning"]);
    assert_levels(&json, &[("sentinels", "ok"), ("replicas", "warning"), ("persistence", "note")]);
    assert_eq!(code, 1, "{json:#}");
    let replica = format!("redis://{}", watched.servers()[1].address());
    tenure(&["doctor", &replica]).exits(69);

    let setup = Setup::new();
    let stores = setup.stores();
    let (json, _) = examined(&[&stores.cluster.url()]);
    assert_levels(&json, &[("cluster", "ok"), ("primaries", "warning"), ("replicas", "warning")]);
    let (json, code) = examined(&[&setup.redlock().url()]);
    assert_levels(&json, &[("voters", "warning"), ("persistence", "ok"), ("eviction", "ok")]);
    assert_eq!((levels(&json, "eviction").len(), code), (3, 0), "{json:#}");
}

#[test]
fn cluster_primaries_on_one_clock_agree() {
    let cluster = RedisCluster::start(3).unwrap();
    let (json, _) = examined(&[&cluster.url()]);
    assert_levels(&json, &[("skew", "ok")]);
}

#[test]
fn unsafe_database_settings_are_reported() {
    let settings = ["synchronous_commit=off", "idle_session_timeout=5000"];
    let extra = settings.map(str::to_owned).to_vec();
    let postgres =
        PostgresServer::start(PostgresOptions { durable: true, extra, ..Default::default() }).unwrap();
    init(&postgres.url());
    let (json, _) = examined(&[&postgres.url()]);
    assert_levels(&json, &[("commits", "ok"), ("limits", "warning"), ("pooler", "ok"), ("clock", "ok")]);

    let plain = PostgresServer::start(Default::default()).unwrap();
    init(&plain.url());
    let pooler = PgBouncer::start(&plain, std::time::Duration::from_secs(3600)).unwrap();
    let (json, code) = examined(&[&plain.url_at(pooler.address())]);
    assert_levels(&json, &[("commits", "error"), ("pooler", "note")]);
    assert_eq!(code, 1, "fsync is off");

    let extra = vec!["wait-timeout=20".to_owned()];
    let mariadb = MariadbServer::start(MariadbOptions { extra, ..Default::default() }).unwrap();
    init(&mariadb.url());
    let (json, _) = examined(&[&mariadb.url()]);
    assert_levels(
        &json,
        &[("commits", "warning"), ("limits", "warning"), ("isolation", "note"), ("clock", "ok")],
    );
}

#[test]
fn standalone_etcd_and_zookeeper_are_reported() {
    let etcd = EtcdServer::start(Default::default()).unwrap();
    let (json, code) = examined(&[&format!("etcd://{}", etcd.address())]);
    assert_levels(&json, &[("members", "warning"), ("alarms", "ok"), ("space", "ok"), ("leases", "ok")]);
    assert_levels(&json, &[("clock", "ok")]);
    assert_eq!(code, 0, "{json:#}");
    let dressed = EtcdHarness::dressed();
    let (json, code) = examined(&[&dressed.url()]);
    assert_levels(&json, &[("line", "ok"), ("members", "warning"), ("alarms", "ok"), ("leases", "ok")]);
    assert_eq!(code, 0, "{json:#}");

    let extra = ["maxSessionTimeout=120000", "minSessionTimeout=50", "4lw.commands.whitelist=srvr,conf"];
    let extra = extra.map(str::to_owned).to_vec();
    let zookeeper = ZookeeperServer::start(ZookeeperOptions { extra, ..Default::default() }).unwrap();
    let (json, code) = examined(&[&format!("zk://{}", zookeeper.address())]);
    assert_levels(&json, &[("servers", "warning"), ("sessions", "error"), ("jute.maxbuffer", "ok")]);
    assert_levels(&json, &[("numbers", "ok"), ("containers", "ok")]);
    assert_eq!(code, 1, "{json:#}");
    let dressed = ZookeeperHarness::dressed();
    let (json, code) = examined(&[&dressed.url()]);
    assert_levels(&json, &[("line", "ok"), ("version", "ok"), ("sessions", "ok"), ("numbers", "ok")]);
    assert_eq!(code, 0, "{json:#}");
}

#[tokio::test]
async fn an_etcd_learner_neither_hides_the_cluster_nor_counts_as_a_voter() {
    let voter = EtcdServer::start(Default::default()).unwrap();
    let [peer, client] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port().unwrap()));
    let members = || voter.ask("/v3/cluster/member/list", &json!({}))["members"].clone();
    let first = &members()[0];
    let [name, voter_peer] = [&first["name"], &first["peerURLs"][0]].map(|text| text.as_str().unwrap());
    voter
        .ask("/v3/cluster/member/add", &json!({ "peerURLs": [format!("http://{peer}")], "isLearner": true }));
    let data = tempfile::tempdir().unwrap();
    let mut learner = tokio::process::Command::new(EtcdServer::program());
    learner.args(["--name=learner", "--initial-cluster-state=existing", "--data-dir"]).arg(data.path());
    learner.arg(format!("--initial-cluster={name}={voter_peer},learner=http://{peer}"));
    learner.args(["listen", "initial-advertise"].map(|kind| format!("--{kind}-peer-urls=http://{peer}")));
    learner.args(["listen", "advertise"].map(|kind| format!("--{kind}-client-urls=http://{client}")));
    let _learner = learner.stderr(std::process::Stdio::null()).kill_on_drop(true).spawn().unwrap();
    let has_joined =
        async || members().as_array().unwrap().iter().all(|member| member["clientURLs"].is_array());
    until("the learner has joined", HANG, has_joined).await;

    for list in [format!("{client},{}", voter.address()), format!("{},{client}", voter.address())] {
        let (json, code) = examined(&[&format!("etcd://{list}?timeout=60s")]);
        assert_levels(&json, &[("members", "warning"), ("alarms", "ok"), ("leases", "ok")]);
        assert_eq!((levels(&json, "version").len(), code), (2, 0), "{json:#}");
    }
}
