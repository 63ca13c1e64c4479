//! A client acquires no lock on a cluster whose version revokes renewed leases.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::json;
use tenure::{ErrorKind, Outage, Policy, Released};
use tenure_lab::server::{EtcdOptions, EtcdServer, can_run, free_port};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};

use crate::support::etcd::{acquire, server};
use crate::support::*;

/// The end of the path `/etcdserverpb.Maintenance/Status` in HTTP/2's Huffman code, and the same with another letter.
const STATUS_METHOD: &[u8] = b"\x6e\x48\xd3\x6a\x3f";
const UNKNOWN_METHOD: &[u8] = b"\x6e\x49\x53\x6a\x3f";

#[derive(Clone, Copy)]
enum Version {
    Faulty,
    /// The member rejects the request for its status, as some versions do for every user but root.
    FaultyWithoutStatus,
    Fixed,
    Unreadable,
}

/// Stands in front of a member, and replaces the version in its replies, so that the tests fit every installed one.
struct Disguise {
    address: SocketAddr,
    version: Arc<Mutex<Version>>,
}

impl Disguise {
    async fn start(member: &EtcdServer, version: Version) -> Disguise {
        let real = member.ask("/v3/maintenance/status", &json!({}))["version"].as_str().unwrap().to_owned();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let disguise =
            Disguise { address: listener.local_addr().unwrap(), version: Arc::new(version.into()) };
        let version = disguise.version.clone();
        let member = member.address();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(relay(client, member, real.clone(), version.clone()));
            }
        });
        disguise
    }

    fn set(&self, version: Version) {
        *self.version.lock().unwrap() = version;
    }

    fn url(&self) -> String {
        format!("etcd://{}?timeout=60s", self.address)
    }
}

async fn relay(
    mut client: TcpStream,
    member: SocketAddr,
    real: String,
    version: Arc<Mutex<Version>>,
) -> io::Result<()> {
    let mut server = TcpStream::connect(member).await?;
    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    let method = || match *version.lock().unwrap() {
        Version::FaultyWithoutStatus => UNKNOWN_METHOD,
        _ => STATUS_METHOD,
    };
    let shown = || {
        let choices = match *version.lock().unwrap() {
            Version::Faulty | Version::FaultyWithoutStatus => ["3.6.4", "3.5.22"],
            Version::Fixed => ["3.6.5", "3.5.23"],
            Version::Unreadable => ["?????", "??????"],
        };
        choices.into_iter().find(|shown| shown.len() == real.len()).unwrap().as_bytes()
    };
    tokio::select! {
        ended = copy_replacing(from_client, to_server, STATUS_METHOD, method) => ended,
        ended = copy_replacing(from_server, to_client, real.as_bytes(), shown) => ended,
    }
}

/// Copies a stream, and replaces `old` with bytes of the same length.
async fn copy_replacing(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    old: &[u8],
    new: impl Fn() -> &'static [u8],
) -> io::Result<()> {
    let mut buffer = vec![0; 1 << 16];
    while let length @ 1.. = from.read(&mut buffer).await? {
        let chunk = &mut buffer[..length];
        if let Some(at) = chunk.windows(old.len()).position(|part| part == old) {
            chunk[at..at + old.len()].copy_from_slice(new());
        }
        to.write_all(chunk).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_faulty_cluster_grants_no_lock_until_it_is_upgraded() {
    if !can_run(EtcdServer::missing()) {
        return;
    }
    let members = EtcdServer::start_cluster(3, &EtcdOptions::default()).unwrap();
    let disguise = Disguise::start(&members[0], Version::Faulty).await;
    let tenure = connect(disguise.url()).await;
    let degrading = Policy::new().outage(Outage::RunWithoutLock(LONG));
    for _ in 0..20 {
        let error = in_time(tenure.mutex("k").policy(degrading).acquire()).await.unwrap_err();
        assert_refused(&error, ErrorKind::Unsupported, "accept=lease-revocation");
        assert_refused(&error, ErrorKind::Unsupported, "3 members and runs etcd 3.");
    }

    // An operator can still find and release the locks of a client that accepts the risk.
    let daring = connect(disguise.url() + "&accept=lease-revocation").await;
    let _stuck = acquire(&daring, "stuck", Duration::from_secs(3600)).await;
    let holders = tenure.inspect("stuck").await.unwrap().holders;
    assert_eq!(tenure.force_release("stuck", &holders).await.unwrap().len(), 1);

    disguise.set(Version::FaultyWithoutStatus);
    let error = tenure.mutex("k").try_acquire().await.unwrap_err();
    assert_refused(&error, ErrorKind::Unsupported, "accept=lease-revocation");
    disguise.set(Version::Unreadable);
    take_a_turn(connect(disguise.url()).await.mutex("k")).await;
    disguise.set(Version::Fixed);
    let lease = acquire(&tenure, "k", LONG).await;

    // A client that has passed is never checked again.
    disguise.set(Version::Faulty);
    lease.extend(LONG).await.unwrap();
    take_a_turn(tenure.mutex("other")).await;
    assert_eq!(lease.release().await.unwrap(), Released::Released);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_voting_member_is_safe_in_every_version() {
    let Some(server) = server(EtcdOptions::default()) else { return };
    let disguise = Disguise::start(&server, Version::Faulty).await;
    take_a_turn(connect(disguise.url()).await.mutex("k")).await;
    let peer = format!("http://127.0.0.1:{}", free_port().unwrap());
    server.ask("/v3/cluster/member/add", &json!({"peerURLs": [peer], "isLearner": true}));
    take_a_turn(connect(disguise.url()).await.mutex("k")).await;
}
