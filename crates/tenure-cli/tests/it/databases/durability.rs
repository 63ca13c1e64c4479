//! `doctor` approves no setting under which a crash or a failover can lose a grant.

use tenure_lab::server::{MariadbOptions, MariadbServer, PostgresOptions, PostgresServer};

use super::superuser_url;
use crate::examined::{assert_levels, examined};
use crate::support::{init, until, with_long_timeout};

#[test]
fn a_role_that_does_not_wait_for_the_standby_is_reported() {
    let server = PostgresServer::start(PostgresOptions::default()).unwrap();
    init(&server.url());
    let _standby = server.standby().unwrap();
    server.spoil();
    server.sql("alter system set synchronous_standby_names = '*'");
    server.sql("select pg_reload_conf()");
    until("the standby is synchronous", || {
        !server.sql("select 1 from pg_stat_replication where sync_state = 'sync'").is_empty()
    });
    for (setting, level) in [("on", "ok"), ("local", "warning")] {
        server.sql(&format!("alter role current_user set synchronous_commit = {setting}"));
        assert_levels(&examined(&[&with_long_timeout(&server.url())]).0, &[("replicas", level)]);
    }
}

#[test]
fn mariadb_settings_that_lose_commits_are_reported() {
    let [primary, replica] = [1, 2].map(|id| {
        let mut extra = vec![format!("server-id={id}"), format!("relay-log=relay{id}")];
        extra.extend(["log-bin=binlog", "rpl-semi-sync-slave-enabled=on"].map(str::to_owned));
        MariadbServer::start(MariadbOptions { extra, ..Default::default() }).unwrap()
    });
    init(&primary.url());
    primary.spoil();
    replica.spoil();
    primary.sql("create user replicator; grant replication slave on *.* to replicator");
    primary.sql("set global innodb_flush_log_at_trx_commit = 1, global rpl_semi_sync_master_enabled = on");
    let port = primary.address().port();
    replica.sql(&format!(
        "change master to master_host = '127.0.0.1', master_user = 'replicator', master_port = {port};
         start slave io_thread"
    ));
    let clients = "show global status where variable_name = 'Rpl_semi_sync_master_clients' and value > 0";
    until("the replica is connected", || !primary.sql(clients).is_empty());
    for (sync_binlog, timeout, level) in [(0, 10_000, "warning"), (1, 86_400_000, "ok")] {
        primary.sql(&format!(
            "set global sync_binlog = {sync_binlog}, global rpl_semi_sync_master_timeout = {timeout}"
        ));
        assert_levels(&examined(&[&superuser_url(&primary)]).0, &[("commits", level), ("replicas", level)]);
    }
}
