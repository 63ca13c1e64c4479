//! An etcd cluster whose members can be made to lag, and the maintenance that an operator performs on it.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tenure::internals::unpoisoned::Mutex;

use super::{Etcd, EtcdOptions, EtcdServer, bytes, end_of};
use crate::proxy::{Direction, Message, Opaque, Proxy, Verdict};
use crate::server::instance::Server;
use crate::server::ports::loopback;
use crate::server::wait::{until, wait_for};

/// The prefix of the keys that use up the quota.
const FILLER: &str = "filler/";
const FILLER_BYTES: usize = 200_000;

/// The member that lags, by its id in hexadecimal, and by how much.
type Lag = Arc<Mutex<Option<(String, Duration)>>>;

/// A running cluster whose members reach each other through proxies.
#[derive(Debug)]
pub struct EtcdCluster {
    members: Vec<EtcdServer>,
    lag: Lag,
    _links: Proxy,
}

impl EtcdCluster {
    /// Starts `size` members, and waits until they have a leader.
    ///
    /// # Errors
    /// If a member does not start.
    pub fn start(size: usize, options: &EtcdOptions) -> io::Result<EtcdCluster> {
        let members = (0..size).map(|_| Server::new(Etcd::new(options)));
        let mut members = members.collect::<io::Result<Vec<_>>>()?;
        let peers: Vec<_> = members.iter().map(|member| loopback(member.ports[2])).collect();
        let links = Proxy::in_front_of(&peers, Opaque)?;
        let lag = Lag::default();
        links.rule(delay_rule(lag.clone()));
        for (member, address) in members.iter_mut().zip(links.addresses()) {
            member.store.advertised = Some(*address);
        }
        EtcdServer::form_cluster(&mut members)?;
        Ok(EtcdCluster { members, lag, _links: links })
    }

    /// The members.
    #[must_use]
    pub fn members(&self) -> &[EtcdServer] {
        &self.members
    }

    /// The index of the leader.
    ///
    /// # Errors
    /// If no leader is elected in time.
    pub fn leader(&self) -> io::Result<usize> {
        let leads = |member: &EtcdServer| {
            status(member).is_ok_and(|status| status["leader"] == status["header"]["member_id"])
        };
        wait_for("the cluster has a leader", || self.members.iter().position(leads))
    }

    /// Transfers the leadership to a member.
    ///
    /// # Errors
    /// If the member does not become the leader in time.
    pub fn move_leader(&self, to: usize) -> io::Result<()> {
        let request = json!({"targetID": id_of(&self.members[to])?.to_string()});
        until("the leadership is transferred", || {
            let Ok(leader) = self.leader() else { return false };
            if leader != to {
                // An election may intervene, so success is decided by reading the leader again.
                let _ = self.members[leader].try_ask("/v3/maintenance/transfer-leadership", &request);
            }
            leader == to
        })
    }

    /// Delays what one member receives from the others, and ends the delay of any other member. Clients are not
    /// delayed.
    ///
    /// # Errors
    /// If the member does not reply.
    pub fn delay_member(&self, member: usize, delay: Duration) -> io::Result<()> {
        let id = format!("{:x}", id_of(&self.members[member])?);
        *self.lag.lock() = Some((id, delay));
        Ok(())
    }

    /// Writes until the cluster raises its `NOSPACE` alarm. Start it with a small `--quota-backend-bytes`.
    ///
    /// # Errors
    /// If the alarm is not raised in time.
    pub fn exhaust_quota(&self) -> io::Result<()> {
        let value = bytes(&"x".repeat(FILLER_BYTES));
        let request = json!({"key": bytes(FILLER), "value": value});
        let member = &self.members[0];
        until("the quota is reached", || {
            member.try_ask("/v3/kv/put", &request).is_err() && alarms(member).is_ok_and(|all| !all.is_empty())
        })
    }

    /// Recovers from [`exhaust_quota`](EtcdCluster::exhaust_quota): deletes, compacts, defragments, and clears the
    /// alarms.
    ///
    /// # Errors
    /// If the cluster does not accept writes again in time.
    pub fn reclaim_space(&self) -> io::Result<()> {
        until("the cluster accepts writes again", || self.try_to_reclaim().is_ok())
    }

    /// Discards old revisions, so that their space is reused.
    ///
    /// # Errors
    /// If the first member does not reply.
    pub fn compact(&self) -> io::Result<()> {
        let first = &self.members[0];
        let compaction = json!({"revision": status(first)?["header"]["revision"], "physical": true});
        // The request is rejected if nothing was written since the last compaction.
        let _ = first.try_ask("/v3/kv/compaction", &compaction);
        Ok(())
    }

    fn try_to_reclaim(&self) -> io::Result<()> {
        let first = &self.members[0];
        let filler = json!({"key": bytes(FILLER), "range_end": bytes(&end_of(FILLER))});
        first.try_ask("/v3/kv/deleterange", &filler)?;
        self.compact()?;
        for member in &self.members {
            member.try_ask("/v3/maintenance/defragment", &json!({}))?;
        }
        for mut alarm in alarms(first)? {
            alarm["action"] = json!("DEACTIVATE");
            first.try_ask("/v3/maintenance/alarm", &alarm)?;
        }
        // Each member checks its own file against the quota.
        let probe = json!({"key": bytes(FILLER), "value": ""});
        self.members.iter().try_for_each(|member| member.try_ask("/v3/kv/put", &probe).map(drop))
    }
}

fn status(member: &EtcdServer) -> io::Result<Value> {
    member.try_ask("/v3/maintenance/status", &json!({}))
}

fn id_of(member: &EtcdServer) -> io::Result<u64> {
    let status = status(member)?;
    status["header"]["member_id"].as_str().unwrap_or_default().parse().map_err(io::Error::other)
}

fn alarms(member: &EtcdServer) -> io::Result<Vec<Value>> {
    let reply = member.try_ask("/v3/maintenance/alarm", &json!({"action": "GET"}))?;
    Ok(reply["alarms"].as_array().cloned().unwrap_or_default())
}

/// A member receives Raft messages as the endless reply to one of its requests, whose path ends with its ID.
fn delay_rule(lag: Lag) -> impl FnMut(&Message<'_>) -> Verdict + Send + 'static {
    let mut receivers: HashMap<u64, String> = HashMap::new();
    move |message: &Message<'_>| {
        if message.direction == Direction::Request {
            if let Some(id) = stream_receiver(message.bytes) {
                receivers.insert(message.connection, id);
            }
            return Verdict::Pass;
        }
        match &*lag.lock() {
            Some((id, delay)) if receivers.get(&message.connection) == Some(id) => Verdict::Delay(*delay),
            _ => Verdict::Pass,
        }
    }
}

fn stream_receiver(request: &[u8]) -> Option<String> {
    let rest = String::from_utf8_lossy(request.strip_prefix(b"GET /raft/stream/")?);
    let (path, _) = rest.split_once(' ')?;
    Some(path.rsplit_once('/')?.1.to_owned())
}
