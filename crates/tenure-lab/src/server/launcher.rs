//! Starts a store by name, for the program behind `cargo xtask store` (`examples/store.rs`).

use std::fmt::Debug;
use std::io;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use super::mariadb::Mariadb;
use super::postgres::Postgres;
use super::sql::{Dialect, Sql, SqlOptions};
use super::{
    EtcdOptions, EtcdServer, KubernetesServer, Member, MinioOptions, MinioServer, RedisCluster, RedisOptions,
    RedisServer, Server, Store, ZookeeperOptions, ZookeeperServer, profile,
};

/// A running store. Dropping it stops the servers and deletes their data.
pub type Running = Box<dyn Debug>;

/// Starts a store, and describes it in the environment of a command.
type Start = fn(&mut Command) -> io::Result<Running>;

const URL: &str = "TENURE_URL";

const KINDS: [(&str, Start); 14] = [
    ("memory", memory),
    ("sqlite", sqlite),
    ("redis", redis),
    ("cluster", cluster_of_one),
    ("cluster-6", cluster_of_six),
    ("redlock", redlock),
    ("postgres", |command| postgres(command, "")),
    ("postgres-session", |command| postgres(command, "?hold=session")),
    ("mysql", mysql),
    ("etcd", |command| etcd(command, 1)),
    ("etcd-3", |command| etcd(command, 3)),
    ("zookeeper", zookeeper),
    ("kubernetes", kubernetes),
    ("s3", s3),
];

/// Returns the names of the stores.
#[must_use]
pub fn kinds() -> Vec<&'static str> {
    KINDS.iter().map(|(name, _)| *name).collect()
}

/// Starts a store with its default settings, and describes it in the environment of `command`. The folder
/// of each server starts as a copy of `seed`.
///
/// # Errors
/// If the kind is unknown, a server does not start, or this process has already launched a store.
pub fn launch(
    kind: &str,
    first_port: Option<u16>,
    seed: Option<PathBuf>,
    command: &mut Command,
) -> io::Result<Running> {
    let Some((_, start)) = KINDS.iter().find(|(name, _)| *name == kind) else {
        return Err(io::Error::other(format!("there is no store named {kind}")));
    };
    profile::use_defaults(first_port, seed)?;
    start(command)
}

/// Sets the variables that describe a store and its first server.
fn describe<S: Store>(command: &mut Command, url: &str, server: &Server<S>) {
    command.env(URL, url);
    command.env("TENURE_SERVER_PORT", server.address().port().to_string());
    command.env("TENURE_SERVER_FOLDER", server.folder());
    command.envs(server.process_id().map(|id| ("TENURE_SERVER_PID", id.to_string())));
}

fn addresses<S: Store>(servers: &[Server<S>]) -> String {
    servers.iter().map(|server| server.address().to_string()).collect::<Vec<_>>().join(",")
}

fn memory(command: &mut Command) -> io::Result<Running> {
    command.env(URL, "memory:");
    Ok(Box::new(()))
}

fn sqlite(command: &mut Command) -> io::Result<Running> {
    let folder = tempfile::Builder::new().prefix("tenure-sqlite-").tempdir()?;
    profile::copy_seed(folder.path())?;
    command.env(URL, format!("sqlite:{}/locks.sqlite", folder.path().display()));
    Ok(Box::new(folder))
}

fn redis_options() -> RedisOptions {
    RedisOptions { append_only: false, ..RedisOptions::default() }
}

fn redis(command: &mut Command) -> io::Result<Running> {
    let server = RedisServer::start(RedisOptions { unix: true, ..redis_options() })?;
    describe(command, &format!("redis://{}", server.address()), &server);
    Ok(Box::new(server))
}

fn cluster_of_one(command: &mut Command) -> io::Result<Running> {
    let extra = vec!["--cluster-announce-ip".to_owned(), "127.0.0.1".to_owned()];
    let server = RedisServer::start(RedisOptions { member: Member::Alone, extra, ..redis_options() })?;
    describe(command, &format!("redis+cluster://{}", server.address()), &server);
    Ok(Box::new(server))
}

fn cluster_of_six(command: &mut Command) -> io::Result<Running> {
    let cluster = RedisCluster::start(3)?;
    let first = &cluster.nodes()[0];
    describe(command, &format!("redis+cluster://{}", first.address()), first);
    Ok(Box::new(cluster))
}

fn redlock(command: &mut Command) -> io::Result<Running> {
    let servers = (0..5).map(|_| RedisServer::start(redis_options())).collect::<io::Result<Vec<_>>>()?;
    // A server that is not marked as new abstains from voting for a minute.
    for server in &servers {
        let mut raw = server.raw(0)?;
        let info = raw.demand(&["INFO", "server"])?.text().unwrap_or_default();
        let run_id = info.lines().find_map(|line| line.strip_prefix("run_id:"));
        let run_id = run_id.ok_or_else(|| io::Error::other("the server reports no run ID"))?;
        raw.demand(&["SET", "tenure:voter", &format!("{run_id}:0:0")])?;
    }
    describe(command, &format!("redlock://{}", addresses(&servers)), &servers[0]);
    Ok(Box::new(servers))
}

/// Starts a server outside the pool, so that dropping it stops it.
fn sql_server<D: Dialect>() -> io::Result<Server<Sql<D>>> {
    Server::started(|| Server::new(Sql::new(SqlOptions { durable: true, ..SqlOptions::default() })))
}

fn postgres(command: &mut Command, query: &str) -> io::Result<Running> {
    let server = sql_server::<Postgres>()?;
    describe(command, &format!("postgres://postgres@{}/postgres{query}", server.address()), &server);
    Ok(Box::new(server))
}

fn mysql(command: &mut Command) -> io::Result<Running> {
    let server = sql_server::<Mariadb>()?;
    server.administer("create database locks")?;
    server.administer("create user bench@'127.0.0.1'")?;
    server.administer("grant all on *.* to bench@'127.0.0.1'")?;
    describe(command, &format!("mysql://bench@{}/locks", server.address()), &server);
    Ok(Box::new(server))
}

fn etcd_options() -> EtcdOptions {
    EtcdOptions { durable: true, ..EtcdOptions::default() }
}

fn etcd(command: &mut Command, size: usize) -> io::Result<Running> {
    let members = EtcdServer::start_cluster(size, &etcd_options())?;
    // A temporary cluster may run any installed version.
    let query = if size > 1 { "?accept=lease-revocation" } else { "" };
    describe(command, &format!("etcd://{}{query}", addresses(&members)), &members[0]);
    Ok(Box::new(members))
}

fn zookeeper(command: &mut Command) -> io::Result<Running> {
    let options = ZookeeperOptions { tick: Duration::from_secs(2), tls: false, extra: Vec::new() };
    let server = ZookeeperServer::start(options)?;
    describe(command, &format!("zk://{}", server.address()), &server);
    Ok(Box::new(server))
}

/// The first server is the etcd that has the API server's data.
fn kubernetes(command: &mut Command) -> io::Result<Running> {
    let server = KubernetesServer::start_on(EtcdServer::start(etcd_options())?)?;
    let kubeconfig = server.kubeconfig(server.address(), "default", super::kubernetes::ADMIN_TOKEN)?;
    describe(command, &KubernetesServer::url_of(&kubeconfig), server.etcd());
    Ok(Box::new(server))
}

fn s3(command: &mut Command) -> io::Result<Running> {
    let server = MinioServer::start(MinioOptions::default())?;
    server.isolate(command);
    describe(command, &server.url("locks"), &server);
    Ok(Box::new(server))
}
