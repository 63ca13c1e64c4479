//! The deployments that `--local` starts from installed servers, and the operations of each.

use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use tenure_lab::server::{
    EtcdServer, KubernetesServer, MariadbOptions, MariadbServer, MinioOptions, MinioServer, PostgresOptions,
    PostgresServer, RedisOptions, RedisServer, ReplicatedMariadb, ReplicatedPostgres, ReplicatedRedis,
    ZookeeperEnsemble, ZookeeperOptions, ZookeeperServer,
};

use super::deployment::sqlite::SqliteFile;
use super::deployment::{Deployment, cloud, etcd, redis};
use super::faults::Fault;
use super::name_of;
use crate::exit::{Exit, Failure};

/// A deployment that `--local` can start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Local {
    /// One Redis server.
    Redis,
    /// A Redis primary and its replica behind one address.
    RedisReplica,
    /// Three independent Redis servers.
    Redlock,
    /// A Redis primary, two replicas and three Sentinels.
    Sentinel,
    /// A Redis Cluster of three primaries, each with a replica.
    Cluster,
    /// One etcd server.
    Etcd,
    /// An etcd cluster of three members.
    Etcd3,
    /// One ZooKeeper server.
    Zookeeper,
    /// A ZooKeeper ensemble of three servers.
    Zookeeper3,
    /// One PostgreSQL server.
    Postgres,
    /// A PostgreSQL primary and its replica behind one address.
    PostgresReplica,
    /// One MariaDB server.
    Mariadb,
    /// A MariaDB primary and its replica behind one address.
    MariadbReplica,
    /// An SQLite file.
    Sqlite,
    /// A Kubernetes API server over etcd. This needs the feature `kubernetes`.
    Kubernetes,
    /// One MinIO server. This needs the feature `s3`.
    S3,
}

/// What a deployment must be set up for.
pub(super) struct Plan {
    /// The TTL of the run's locks.
    pub(super) ttl: Duration,
    /// The operations that will be performed. If there are none, servers are crashed instead.
    pub(super) operations: Vec<Fault>,
}

impl Local {
    /// Whether clients get no lease for a while after a restart or a failover.
    pub(super) fn has_restart_wait(self) -> bool {
        matches!(self, Local::Redis | Local::RedisReplica | Local::Sentinel | Local::Cluster)
    }

    /// The deployment's operations, in the order in which they are performed. A wipe of Redis is performed like one,
    /// because it must hit a primary whose locks are held.
    pub(super) fn operations(self) -> &'static [Fault] {
        use Fault::{
            Backup, DiskFull, Failover, ForeignWrite, Init, LaggingFollower, LeaderChange, MemoryFull,
            PausedNode, Prune, Quota, RollingRestart, SlotMigration, Switchover, Wipe,
        };
        match self {
            Local::Redis => &[Wipe, MemoryFull, Prune],
            Local::RedisReplica => &[Failover, MemoryFull, Prune],
            Local::Sentinel => &[Wipe, Failover, MemoryFull, Prune],
            Local::Cluster => &[Wipe, Failover, SlotMigration, MemoryFull, Prune],
            Local::Redlock => &[RollingRestart, PausedNode],
            Local::Etcd => &[Quota, Prune],
            Local::Etcd3 => &[LeaderChange, PausedNode, LaggingFollower, RollingRestart, Quota, Prune],
            Local::Zookeeper => &[Prune],
            Local::Zookeeper3 => &[LaggingFollower, PausedNode, LeaderChange, RollingRestart, Prune],
            Local::Postgres | Local::Mariadb => &[Init, Backup, Prune],
            Local::PostgresReplica | Local::MariadbReplica => &[Switchover, Init, Backup, Prune],
            Local::Sqlite => &[ForeignWrite, DiskFull, Prune],
            Local::Kubernetes => &[RollingRestart, Prune],
            Local::S3 => &[RollingRestart],
        }
    }

    /// The reason why the deployment cannot be started on this machine, if any.
    fn missing(self) -> Option<String> {
        match self {
            Local::Redis | Local::RedisReplica | Local::Redlock | Local::Sentinel | Local::Cluster => {
                RedisServer::missing()
            }
            Local::Etcd | Local::Etcd3 => EtcdServer::missing(),
            Local::Zookeeper | Local::Zookeeper3 => ZookeeperServer::missing(),
            Local::Postgres | Local::PostgresReplica => PostgresServer::missing(),
            Local::Mariadb | Local::MariadbReplica => MariadbServer::missing(),
            Local::Sqlite => None,
            Local::Kubernetes => KubernetesServer::missing(),
            Local::S3 => MinioServer::missing(),
        }
    }

    /// Checks that this build has the deployment's engine, and sets up this process for it. That may execute the
    /// program again, so nothing may have been started yet.
    pub(super) fn prepare(self) -> Result<(), Failure> {
        crate::cloud::check_built(&name_of(&self)).map_err(|reason| Exit::Usage.because(reason))?;
        if self == Local::S3 {
            // The engine takes its credentials from the environment, which must have MinIO's and none of the user's.
            MinioServer::rerun_isolated();
        }
        Ok(())
    }

    /// Starts the servers, and creates the schema if the engine needs one.
    pub(super) async fn start(self, plan: &Plan) -> super::Result<Arc<dyn Deployment>> {
        if let Some(why) = self.missing() {
            return Err(why.into());
        }
        let deployment: Arc<dyn Deployment> = match self {
            Local::Redis => Arc::new(RedisServer::start(RedisOptions::default())?),
            Local::RedisReplica => Arc::new(ReplicatedRedis::start()?),
            Local::Redlock => Arc::new(redis::Redlock::start(plan)?),
            Local::Sentinel => Arc::new(redis::Sentinel::start(plan)?),
            Local::Cluster => Arc::new(redis::Cluster::start(plan)?),
            Local::Etcd => Arc::new(etcd::start(1, plan)?),
            Local::Etcd3 => Arc::new(etcd::start(3, plan)?),
            Local::Zookeeper => Arc::new(ZookeeperServer::start(ZookeeperOptions::default())?),
            Local::Zookeeper3 => Arc::new(ZookeeperEnsemble::start(3, &ZookeeperOptions::default())?),
            Local::Postgres => Arc::new(PostgresServer::start(PostgresOptions::default())?),
            Local::PostgresReplica => Arc::new(ReplicatedPostgres::start()?),
            Local::Mariadb => Arc::new(MariadbServer::start(MariadbOptions::default())?),
            Local::MariadbReplica => {
                let pair = ReplicatedMariadb::start()?;
                tenure::init(pair.primary().superuser_url()).await?;
                return Ok(Arc::new(pair));
            }
            Local::Sqlite => Arc::new(SqliteFile::create()?),
            Local::Kubernetes => Arc::new(cloud::Kubernetes::start()?),
            Local::S3 => Arc::new(MinioServer::start(MinioOptions::default())?),
        };
        tenure::init(deployment.url()).await?;
        Ok(deployment)
    }
}
