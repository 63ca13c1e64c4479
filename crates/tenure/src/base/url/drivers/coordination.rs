//! The URL parameters of etcd and ZooKeeper clients.
//!
//! The official clients take no URLs. These are the names of etcdctl's flags, and of libraries such as tooz and Dubbo.

use super::Rule::{Ignore, Reject, Rename};
use super::Table;

const LIST_THE_SERVERS: &str = "list all servers as the hosts of the URL, separated by commas";

pub(super) const ETCD_TABLE: Table = &[
    (Rename("user"), "user username"),
    (Rename("password"), "password"),
    (Rename("prefix"), "namespace keyPrefix"),
    (Rename("cert"), "cert_cert"),
    (Rename("key"), "cert_key"),
    (Reject(LIST_THE_SERVERS), "endpoints discovery-srv"),
    (
        Ignore,
        "dial-timeout command-timeout keepalive-time keepalive-timeout auto-sync-interval api_version lock_timeout
         membership_timeout",
    ),
];

pub(super) const ZOOKEEPER_TABLE: Table = &[
    (Rename("user"), "user username"),
    (Rename("password"), "password"),
    (Reject(LIST_THE_SERVERS), "backup hosts"),
    (Reject("write the directory as the path of the URL"), "namespace chroot group"),
    // The session timeout follows each lock's TTL.
    (
        Ignore,
        "session sessionTimeout sessionTimeoutMs connectionTimeout connectionTimeoutMs randomize_hosts client",
    ),
];
