//! The quick tests of the test kit, and of the behavior that is specific to one engine.

mod axum_service;
mod blocking_work;
mod builder;
mod certificate_version;
mod certificates;
mod changed_servers;
#[path = "../contenders/mod.rs"]
mod contenders;
mod conversions;
mod driver_security;
mod etcd;
mod fence_sql;
mod http_guard;
mod late;
mod mariadb;
mod matrix;
mod outages;
#[path = "../support/pairs.rs"]
mod pairs;
mod paused_release;
mod postgres_schema;
mod postgres_server;
mod proxy;
mod rate_limits;
mod redis;
mod redlock_hints;
mod redlock_quarantine;
mod redlock_rule;
mod requests;
mod servers;
mod sql_contention;
mod sql_pruning;
mod sql_revisions;
mod sql_sessions;
mod stale_handoff;
#[path = "../support/mod.rs"]
mod support;
mod versions;
mod wire;
mod zookeeper;
