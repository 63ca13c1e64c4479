//! The maintenance commands on the stores that take longest to fill. In the nightly run, the conformance suite
//! prunes and lists the same large stores through the library.

use tenure_testkit::harness::{EtcdHarness, MysqlHarness, PostgresSessionHarness, ZookeeperHarness};

use crate::load::maintenance::holders_are_not_disturbed;
use crate::support::with_long_timeout;

#[test]
fn postgres_sessions() {
    holders_are_not_disturbed(PostgresSessionHarness::plain, |harness| {
        with_long_timeout(&harness.server().url()) + "&hold=session"
    });
}

#[test]
fn mysql_mariadb() {
    holders_are_not_disturbed(MysqlHarness::plain, |harness| with_long_timeout(&harness.url()));
}

#[test]
fn etcd() {
    holders_are_not_disturbed(EtcdHarness::plain, |harness| with_long_timeout(&harness.url()));
}

#[test]
fn zookeeper() {
    holders_are_not_disturbed(ZookeeperHarness::plain, |harness| with_long_timeout(&harness.url()));
}
