//! Test hosts in network namespaces, between which packets can be dropped.
//!
//! A test runs again in a new process, whose own namespace is the *store's host*. That host has no link to the
//! machine's network. The servers listen on its loopback, behind forwarders at the store's addresses. Each *client's
//! host* is a further namespace with a link to it. All namespaces end with the process.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsFd as _;
use std::process::Command;
use std::thread;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tenure::Tenure;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::names::NameServer;

/// The store's name, addresses and port.
pub(super) const NAME: &str = "store.test";
pub(super) const ADDRESSES: [Ipv4Addr; 3] =
    [Ipv4Addr::new(10, 213, 0, 1), Ipv4Addr::new(10, 213, 0, 2), Ipv4Addr::new(10, 213, 0, 3)];
pub(super) const PORT: u16 = 7000;
pub(super) const NAME_SERVERS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 213, 0, 53), Ipv4Addr::new(10, 213, 0, 54)];
/// The addresses of the clients' hosts.
pub(super) const CLIENTS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 213, 1, 2), Ipv4Addr::new(10, 213, 2, 2)];

const IS_ISOLATED: &str = "TENURE_TEST_HOST";
const NEEDS: &str = "the network tests need root, with the capabilities NET_ADMIN and SYS_ADMIN, and the packages \
                     iproute2 and nftables";

/// Gives the new namespaces their own `/run` and resolver settings, and runs the arguments in them.
const ISOLATE: &str = r#"set -e
mount -t tmpfs none /run
replace() {
    target=$(readlink -m "$1")
    case $target in /run/*) mkdir -p "${target%/*}" && touch "$target" ;; esac
    printf "$2" > "/run/test-${1##*/}"
    mount --bind "/run/test-${1##*/}" "$target"
}
replace /etc/resolv.conf "nameserver $1\nnameserver $2\n"
replace /etc/nsswitch.conf 'passwd: files\ngroup: files\nhosts: files dns\n'
ip link set lo up
shift 2
exec "$@""#;

/// Runs the current test's scene on the store's host.
pub(super) fn isolated(scene: impl AsyncFnOnce(Hosts)) {
    if std::env::var_os(IS_ISOLATED).is_some() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        return runtime.unwrap().block_on(async { scene(Hosts::new().await).await });
    }
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--mount", "--net", "sh", "-c"]);
        command
    };
    let probe = unshare().arg("ip link add one type veth peer other && nft add table inet probe").output();
    assert!(probe.as_ref().is_ok_and(|probe| probe.status.success()), "{NEEDS}: {probe:?}");
    let mut test = unshare();
    test.args([ISOLATE, "sh"]).args(NAME_SERVERS.map(|address| address.to_string()));
    test.arg(std::env::current_exe().unwrap()).args(["--exact", thread::current().name().unwrap()]);
    let output = test.env(IS_ISOLATED, "store").output().unwrap();
    let [out, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success() && out.contains(" 1 passed"), "{out}{errors}");
}

fn sh(script: &str) {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

pub(super) struct Hosts {
    pub(super) names: NameServer,
    cuts: watch::Sender<()>,
}

impl Hosts {
    async fn new() -> Hosts {
        for address in ADDRESSES.iter().chain(&NAME_SERVERS) {
            sh(&format!("ip address add {address}/32 dev lo"));
        }
        for (index, address) in CLIENTS.iter().enumerate() {
            let gateway = Ipv4Addr::from_bits(address.to_bits() - 1);
            sh(&format!(
                "ip netns add client{index}
                 ip link add to{index} type veth peer name store netns client{index}
                 ip address add {gateway}/24 dev to{index}
                 ip link set to{index} up
                 ip -n client{index} address add {address}/24 dev store
                 ip -n client{index} link set store up
                 ip -n client{index} route add {}/24 via {gateway}",
                Ipv4Addr::from_bits(ADDRESSES[0].to_bits() - 1)
            ));
        }
        sh("nft add table inet faults
            nft add chain inet faults input '{ type filter hook input priority 0; }'
            nft add chain inet faults output '{ type filter hook output priority 0; }'");
        Hosts { names: NameServer::start(&NAME_SERVERS, &ADDRESSES[..1]).await, cuts: watch::Sender::new(()) }
    }

    /// Makes a server reachable at one of the store's addresses.
    pub(super) async fn serve(&self, address: Ipv4Addr, server: SocketAddr) {
        let listener = TcpListener::bind((address, PORT)).await.unwrap();
        let cuts = self.cuts.clone();
        tokio::spawn(async move {
            while let Ok((mut client, peer)) = listener.accept().await {
                assert!(CLIENTS.iter().any(|client| *client == peer.ip()), "{peer} bypasses the faults");
                let mut cut = cuts.subscribe();
                tokio::spawn(async move {
                    let Ok(mut server) = TcpStream::connect(server).await else { return };
                    let _ = (client.set_nodelay(true), server.set_nodelay(true));
                    tokio::select! {
                        _ = tokio::io::copy_bidirectional(&mut client, &mut server) => {}
                        _ = cut.changed() => {}
                    }
                });
            }
        });
    }

    /// Closes all connections to the store, as its restart does.
    pub(super) fn cut(&self) {
        self.cuts.send_replace(());
    }

    /// Drops the packets that arrive at the store's host, if they match an expression of nftables.
    pub(super) fn drop_incoming(&self, packets: &str) {
        sh(&format!("nft add rule inet faults input {packets} drop"));
    }

    /// Like [`Hosts::drop_incoming`], for the packets that leave the store's host.
    pub(super) fn drop_outgoing(&self, packets: &str) {
        sh(&format!("nft add rule inet faults output {packets} drop"));
    }

    pub(super) fn heal(&self) {
        sh("nft flush table inet faults");
    }

    /// Connects from a client's host. The client's threads inherit that namespace.
    pub(super) async fn connect(&self, client: usize, url: &str) -> tenure::Result<Tenure> {
        let namespace = File::open(format!("/run/netns/client{client}")).unwrap();
        let url = url.to_owned();
        let (sender, connected) = tokio::sync::oneshot::channel();
        thread::spawn(move || {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let _ = sender.send(runtime.block_on(tenure::connect(url)));
        });
        connected.await.unwrap()
    }
}
