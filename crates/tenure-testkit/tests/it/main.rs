//! The tests of the kit itself.

mod chaos;
#[path = "../contenders/mod.rs"]
mod contenders;
mod conversions;
mod etcd;
mod fence_sql;
mod http_guard;
mod judge;
mod mariadb;
mod matrix;
mod model;
#[path = "../support/etcd.rs"]
mod on_etcd;
#[path = "../support/zookeeper.rs"]
mod on_zookeeper;
mod outages;
mod postgres_schema;
mod postgres_server;
mod proxy;
mod redlock_rule;
mod servers;
mod sim;
mod simulator;
mod sqlite;
mod versions;
mod votes;
mod zookeeper;
