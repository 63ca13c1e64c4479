//! One name for all members of a cluster, of which one accepts connections but does not serve.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::json;
use tenure_lab::patience::{HANG, until};
use tenure_lab::server::{EtcdOptions, EtcdServer, ZookeeperOptions, ZookeeperServer};
use tokio::net::{TcpListener, TcpStream};

use super::hosts::{ADDRESSES, Hosts, NAME, PORT, isolated};
use super::workload::{RECOVERY, Workload};

async fn serve_under_one_name(hosts: &Hosts, members: [SocketAddr; 3]) {
    for (address, member) in ADDRESSES.into_iter().zip(members) {
        hosts.serve(address, member).await;
    }
    hosts.names.answer_with(&ADDRESSES);
}

/// Connects several times, because a client may begin with any address.
async fn new_clients_work(hosts: &Hosts, url: &str) {
    for tick in 1..=4 {
        let tenure = hosts.connect(0, url).await.unwrap();
        let run = tenure.once("job").tick(tick.to_string()).begin().await.unwrap().into_run().unwrap();
        let _ = run.succeed().await.unwrap();
    }
}

#[test]
fn etcd_clients_leave_a_frozen_member() {
    isolated(async |hosts| {
        let members = EtcdServer::start_cluster(3, &EtcdOptions::default()).unwrap();
        serve_under_one_name(&hosts, [0, 1, 2].map(|index| members[index].address())).await;
        let url = format!("etcd://{NAME}:{PORT}?accept=lease-revocation");
        let workload = Workload::start(&hosts, &url).await;
        members[0].pause().unwrap();
        workload.all_are_served(RECOVERY).await;
        new_clients_work(&hosts, &url).await;
        let tenure = hosts.connect(0, &url).await.unwrap();
        let by_the_clock = tenure.once("hourly").every(Duration::from_secs(3600));
        assert!(by_the_clock.begin().await.unwrap().into_run().is_ok());
        workload.finish().await;
    });
}

#[test]
fn etcd_clients_pass_over_a_learner() {
    isolated(async |hosts| {
        let voter = EtcdServer::start(EtcdOptions::default()).unwrap();
        let (peer, client) = ("http://127.0.0.1:2380", SocketAddr::from(([127, 0, 0, 1], 2379)));
        let members = &voter.ask("/v3/cluster/member/list", &json!({}))["members"];
        let [name, voter_peer] =
            [&members[0]["name"], &members[0]["peerURLs"][0]].map(|text| text.as_str().unwrap());
        voter.ask("/v3/cluster/member/add", &json!({"peerURLs": [peer], "isLearner": true}));
        let data = tempfile::tempdir().unwrap();
        let mut learner = tokio::process::Command::new(EtcdServer::program());
        learner.args(["--name=learner", "--initial-cluster-state=existing", "--data-dir"]).arg(data.path());
        learner.arg(format!("--initial-cluster={name}={voter_peer},learner={peer}"));
        learner.args([format!("--listen-peer-urls={peer}"), format!("--initial-advertise-peer-urls={peer}")]);
        learner.args(["listen", "advertise"].map(|kind| format!("--{kind}-client-urls=http://{client}")));
        let _learner = learner.kill_on_drop(true).spawn().unwrap();
        let has_joined = async || {
            let members = &voter.ask("/v3/cluster/member/list", &json!({}))["members"];
            members.as_array().unwrap().iter().all(|member| member["clientURLs"].is_array())
                && TcpStream::connect(client).await.is_ok()
        };
        until("the learner has joined", HANG, has_joined).await;
        serve_under_one_name(&hosts, [client, client, voter.address()]).await;
        let list = format!("{}:{PORT},{}:{PORT}", ADDRESSES[0], ADDRESSES[2]);
        for (members, prefix) in [(format!("{NAME}:{PORT}"), "name"), (list, "list")] {
            let url = format!("etcd://{members}?prefix={prefix}/");
            new_clients_work(&hosts, &url).await;
            Workload::start(&hosts, &url).await.finish().await;
        }
    });
}

#[test]
fn zookeeper_clients_leave_the_servers_that_do_not_serve() {
    isolated(async |hosts| {
        let server = ZookeeperServer::start(ZookeeperOptions::default()).unwrap();
        let frozen = TcpListener::bind("127.0.0.1:0").await.unwrap();
        // The forwarder closes the connections to this port, as a server without a quorum does.
        let closed = SocketAddr::from(([127, 0, 0, 1], 1));
        serve_under_one_name(&hosts, [frozen.local_addr().unwrap(), closed, server.address()]).await;
        let url = format!("zk://{NAME}:{PORT}/locks");
        new_clients_work(&hosts, &url).await;
        let workload = Workload::start(&hosts, &url).await;
        hosts.cut();
        workload.all_are_served(RECOVERY).await;
        workload.finish().await;
    });
}
