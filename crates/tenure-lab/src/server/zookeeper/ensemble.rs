//! A ZooKeeper ensemble whose followers can be made to lag.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use super::{Zookeeper, ZookeeperOptions, ZookeeperServer};
use crate::proxy::{Direction, Opaque, Proxy};
use crate::server::MovingAddress;
use crate::server::instance::Server;
use crate::server::ports::loopback;
use crate::server::wait::wait_for;

/// How long a follower's connection waits for a new leader to listen. A follower retries a refused connection, but
/// starts another election if a proxy accepts the connection and then closes it.
const LEADER_LISTENS_WITHIN: Duration = Duration::from_secs(2);
/// A server that is starting may never reply.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// A running ensemble in which each server follows the leader through a dedicated proxy.
#[derive(Debug)]
pub struct ZookeeperEnsemble {
    members: Vec<ZookeeperServer>,
    links: Vec<Proxy>,
    _leader_ports: Vec<MovingAddress>,
}

impl ZookeeperEnsemble {
    /// Starts `size` servers, and waits until all reply.
    ///
    /// # Errors
    /// If a server does not start.
    pub fn start(size: usize, options: &ZookeeperOptions) -> io::Result<ZookeeperEnsemble> {
        let members = (0..size).map(|_| Server::new(Zookeeper { options: options.clone(), member: None }));
        let mut members = members.collect::<io::Result<Vec<_>>>()?;
        let ports: Vec<[u16; 4]> = members.iter().map(|member| member.ports).collect();
        let leader_port =
            |ports: &[u16; 4]| MovingAddress::waiting_for(loopback(ports[2]), LEADER_LISTENS_WITHIN);
        let leader_ports = ports.iter().map(leader_port).collect::<io::Result<Vec<_>>>()?;
        let targets: Vec<SocketAddr> = leader_ports.iter().map(MovingAddress::address).collect();
        let mut links = Vec::new();
        for (own, member) in members.iter_mut().enumerate() {
            let link = Proxy::in_front_of(&targets, Opaque)?;
            let setting = |other: usize| {
                // A server listens on the port of its own line.
                let quorum = if other == own { ports[own][2] } else { link.addresses()[other].port() };
                format!("server.{}=127.0.0.1:{quorum}:{}", other + 1, ports[other][3])
            };
            member.store.member = Some((own + 1, (0..size).map(setting).collect()));
            member.spawn()?;
            links.push(link);
        }
        members.iter().try_for_each(ZookeeperServer::wait)?;
        Ok(ZookeeperEnsemble { members, links, _leader_ports: leader_ports })
    }

    /// The servers.
    #[must_use]
    pub fn members(&self) -> &[ZookeeperServer] {
        &self.members
    }

    /// The index of the leader.
    ///
    /// # Errors
    /// If no leader is elected in time.
    pub fn leader(&self) -> io::Result<usize> {
        let leads = |member: &ZookeeperServer| {
            member.word_within("srvr", STATUS_TIMEOUT).is_ok_and(|reply| reply.contains("Mode: leader"))
        };
        wait_for("the ensemble has a leader", || self.members.iter().position(leads))
    }

    /// Delays what a follower receives from the leader. Its clients are not delayed, so they read stale data.
    pub fn delay_member(&self, member: usize, delay: Duration) {
        self.links[member].delay(Direction::Reply, delay);
    }
}
