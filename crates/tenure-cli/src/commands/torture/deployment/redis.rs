//! Redis in all its forms, and its operations.
//!
//! The URLs are built here, because those of the servers turn the restart wait off.

use std::io;
use std::time::Duration;

use tenure_lab::server::{
    Data, OperationError, PRIMARY, RedisCluster, RedisServer, ReplicatedRedis, WatchedRedis,
};

use super::{Deployment, Server, erased, pause, unsupported, url_of};
use crate::commands::torture::faults::Fault;
use crate::commands::torture::local::Plan;
use crate::commands::torture::operator::Workload;

/// The URL parameters with which a grant counts only when this many replicas have it.
fn acknowledged_by(replicas: u8) -> String {
    format!("min_replicas={replicas}&ack_timeout=300ms")
}

/// Makes the servers reject all writes that need memory, for longer than a TTL.
fn fill_memory(servers: &[RedisServer], workload: &Workload) -> io::Result<()> {
    let set_limit = |bytes: &str| -> io::Result<()> {
        for server in servers {
            server.raw(0)?.demand(&["CONFIG", "SET", "maxmemory", bytes])?;
        }
        Ok(())
    };
    set_limit("1")?;
    workload.run_for_ttls(1.5);
    set_limit("0")
}

fn there_and_back(workload: &Workload, fail_over: impl Fn() -> io::Result<()>) -> io::Result<()> {
    for _ in 0..2 {
        fail_over()?;
        workload.run_on_new_primary();
    }
    Ok(())
}

fn restart_empty(server: &RedisServer, workload: &Workload) -> io::Result<()> {
    server.restart(Data::Dropped)?;
    workload.run_on_new_primary();
    Ok(())
}

impl Deployment for RedisServer {
    fn url(&self) -> String {
        format!("redis://{}", self.address())
    }

    fn servers(&self) -> Vec<&dyn Server> {
        vec![self]
    }

    fn perform(&self, operation: Fault, workload: &Workload) -> Result<(), OperationError> {
        Ok(match operation {
            Fault::Wipe => restart_empty(self, workload),
            Fault::MemoryFull => fill_memory(std::slice::from_ref(self), workload),
            other => Err(unsupported(other)),
        }?)
    }
}

/// The failover loses no write, so clients do not wait for the replica.
impl Deployment for ReplicatedRedis {
    fn url(&self) -> String {
        format!("redis://{}", self.address())
    }

    fn servers(&self) -> Vec<&dyn Server> {
        erased(ReplicatedRedis::servers(self))
    }

    fn perform(&self, operation: Fault, workload: &Workload) -> Result<(), OperationError> {
        Ok(match operation {
            Fault::Failover => there_and_back(workload, || self.fail_over()),
            Fault::MemoryFull => fill_memory(ReplicatedRedis::servers(self), workload),
            other => Err(unsupported(other)),
        }?)
    }
}

/// A primary, two replicas and three Sentinels.
pub(in crate::commands::torture) struct Sentinel {
    watched: WatchedRedis,
    url: String,
}

impl Sentinel {
    pub(in crate::commands::torture) fn start(plan: &Plan) -> io::Result<Sentinel> {
        let watched = WatchedRedis::start()?;
        let addresses: Vec<String> =
            watched.sentinels().iter().map(|sentinel| sentinel.address().to_string()).collect();
        let url = format!("redis+sentinel://{}?master={PRIMARY}", addresses.join(","));
        if plan.operations.is_empty() {
            return Ok(Sentinel { watched, url: format!("{url}&{}", acknowledged_by(1)) });
        }
        watched.allow_only_planned_failovers()?;
        if plan.operations.contains(&Fault::Wipe) {
            // This run is about lost writes, so its failovers may lose them too.
            return Ok(Sentinel { watched, url });
        }
        // During `SENTINEL FAILOVER` the old primary still runs, and the replica that is not promoted still
        // acknowledges its writes. Only a grant that both replicas have is sure to survive.
        Ok(Sentinel { watched, url: format!("{url}&{}", acknowledged_by(2)) })
    }
}

impl Deployment for Sentinel {
    fn url(&self) -> String {
        self.url.clone()
    }

    fn servers(&self) -> Vec<&dyn Server> {
        erased(self.watched.servers())
    }

    fn perform(&self, operation: Fault, workload: &Workload) -> Result<(), OperationError> {
        Ok(match operation {
            // The first server is the primary between operations, and returns before the Sentinels replace it.
            Fault::Wipe => restart_empty(&self.watched.servers()[0], workload),
            Fault::Failover => there_and_back(workload, || self.watched.fail_over()),
            Fault::MemoryFull => fill_memory(self.watched.servers(), workload),
            other => Err(unsupported(other)),
        }?)
    }
}

/// Three primaries, each with a replica.
pub(in crate::commands::torture) struct Cluster {
    cluster: RedisCluster,
    url: String,
}

impl Cluster {
    pub(in crate::commands::torture) fn start(plan: &Plan) -> io::Result<Cluster> {
        let cluster = RedisCluster::start(3)?;
        let url = url_of("redis+cluster", cluster.nodes());
        if plan.operations.is_empty() {
            // The failover after a crash may lose writes.
            return Ok(Cluster { cluster, url: format!("{url}?{}", acknowledged_by(1)) });
        }
        cluster.allow_only_planned_failovers()?;
        Ok(Cluster { cluster, url })
    }

    /// Promotes replicas whose copies of all locks have expired. A restart would not do: a node serves nobody in its
    /// first two seconds, in which the workers' leases expire.
    fn lose_last_writes(&self, workload: &Workload) -> io::Result<()> {
        self.cluster.promote_stale_replicas(|| workload.run_for_ttls(1.5))?;
        workload.run_on_new_primary();
        Ok(())
    }

    /// Moves the slots of all keys, and leaves the migrations open for longer than a TTL.
    fn migrate_slowly(&self, workload: &Workload) -> io::Result<()> {
        let migrations = self.cluster.begin_migrations(&workload.keys)?;
        workload.run_for_ttls(1.2);
        migrations.iter().try_for_each(|migration| self.cluster.finish_migration(migration))
    }
}

impl Deployment for Cluster {
    fn url(&self) -> String {
        self.url.clone()
    }

    fn servers(&self) -> Vec<&dyn Server> {
        erased(self.cluster.nodes())
    }

    fn perform(&self, operation: Fault, workload: &Workload) -> Result<(), OperationError> {
        Ok(match operation {
            Fault::Wipe => self.lose_last_writes(workload),
            Fault::Failover => there_and_back(workload, || self.cluster.promote_all()),
            Fault::SlotMigration => self.migrate_slowly(workload),
            Fault::MemoryFull => fill_memory(self.cluster.nodes(), workload),
            other => Err(unsupported(other)),
        }?)
    }
}

/// Three independent servers.
pub(in crate::commands::torture) struct Redlock {
    servers: Vec<RedisServer>,
    max_ttl: Duration,
}

impl Redlock {
    pub(in crate::commands::torture) fn start(plan: &Plan) -> io::Result<Redlock> {
        let mut servers = Vec::new();
        for _ in 0..3 {
            let server = RedisServer::start(Default::default())?;
            server.declare_new()?;
            servers.push(server);
        }
        Ok(Redlock { servers, max_ttl: plan.ttl })
    }

    fn restart_in_turn(&self, workload: &Workload) -> io::Result<()> {
        for server in &self.servers {
            server.shut_down()?;
            workload.run_for_ttls(0.25);
            server.restart(Data::Kept)?;
            // A restarted server does not vote for `max_ttl`.
            workload.run_for_ttls(1.25);
        }
        Ok(())
    }
}

impl Deployment for Redlock {
    fn url(&self) -> String {
        format!("{}?max_ttl={}ms", url_of("redlock", &self.servers), self.max_ttl.as_millis())
    }

    fn servers(&self) -> Vec<&dyn Server> {
        erased(&self.servers)
    }

    fn perform(&self, operation: Fault, workload: &Workload) -> Result<(), OperationError> {
        Ok(match operation {
            Fault::RollingRestart => self.restart_in_turn(workload),
            Fault::PausedNode => self.servers.iter().try_for_each(|server| pause(server, workload)),
            other => Err(unsupported(other)),
        }?)
    }
}
