//! The nightly tests of the stores: failing multi-node deployments, wrong clocks, and high load.

mod builder;
mod clock;
mod cluster;
mod cluster_permissions;
mod etcd;
mod guards;
mod judged;
mod late;
mod many;
mod outside;
#[path = "../support/pairs.rs"]
mod pairs;
mod postgres_faults;
mod redlock;
mod sentinel;
mod sim;
mod sqlite;
#[path = "../support/mod.rs"]
mod support;
mod torn;
mod wire;
mod wrong_clock;
mod zookeeper;
