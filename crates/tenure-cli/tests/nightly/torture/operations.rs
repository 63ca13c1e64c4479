//! The guarantees hold through the routine operations of every deployment.

use rustix::process::Signal;
use serde_json::Value;
use tenure_lab::server::{OperationError, ReplicatedMariadb};

use crate::support::{Launch, tenure, until};
use crate::tortured::sound_report;

/// Runs `tenure torture --local` with these arguments, and returns the report of a sound run.
fn sound_run(arguments: &str) -> Value {
    sound_report(tenure(&["torture", "--workers", "4", "--local"]).args(arguments.split(' ')))
}

fn count(value: &Value) -> u64 {
    value.as_u64().unwrap_or_default()
}

pub(crate) fn survives(store: &str, faults: &str, operations: &str) {
    let report = sound_run(&format!("{store} --faults {faults} --kind all --for 20s"));
    for operation in operations.split(' ') {
        assert!(count(&report["faults"][operation]) > 0, "no {operation}: {report}");
    }
    assert!(count(&report["writes_accepted"]) > 0 && count(&report["abandoned"]) > 0, "{report}");
    let keeps_run_records = store != "redlock";
    assert_eq!(count(&report["jobs"]) > 0, keeps_run_records, "{report}");
}

/// Defines a test for each deployment, with these faults. No operation loses an acknowledged write, so Redis must do
/// without the restart wait, which could hide a fault.
macro_rules! on_each_deployment {
    ($faults:literal) => {
        on_each_deployment! {
            $faults;
            redis_replica: "redis-replica?restart_wait=0", "failover memory-full prune";
            redis_sentinel: "sentinel?restart_wait=0", "failover memory-full prune";
            cluster: "cluster?restart_wait=0", "failover slot-migration memory-full prune";
            redlock: "redlock", "rolling-restart paused-node";
            etcd: "etcd3", "leader-change paused-node lagging-follower rolling-restart quota prune";
            zookeeper: "zookeeper3", "leader-change paused-node lagging-follower rolling-restart prune";
            postgres: "postgres-replica", "switchover init backup prune";
            mysql_mariadb: "mariadb-replica", "switchover init backup prune";
            sqlite: "sqlite", "foreign-write disk-full prune";
        }
    };
    ($faults:literal; $($name:ident: $store:literal, $operations:literal;)*) => {$(
        #[test]
        fn $name() {
            crate::torture::operations::survives($store, $faults, $operations);
        }
    )*};
}
pub(crate) use on_each_deployment;

on_each_deployment!("operations,all");

#[test]
fn cluster_with_the_restart_wait() {
    survives("cluster", "operations,all", "failover slot-migration memory-full prune");
}

/// With one key, waiters send nothing, so they stay subscribed to the old primary.
#[test]
fn redis_waiters_on_a_demoted_primary_get_no_false_grant() {
    let report = sound_run("redis-replica?restart_wait=0 --faults failover --keys 1 --for 20s");
    assert!(count(&report["faults"]["failover"]) > 0, "{report}");
}

#[test]
fn sqlite_requests_fail_while_the_disk_is_full() {
    let report = sound_run("sqlite --faults disk-full --for 1s");
    assert!(count(&report["failed"]) > 0 && count(&report["turns"]) > 0, "{report}");
}

#[test]
fn mysql_mariadb_switchover_notices_a_write_to_the_demoted_primary() {
    let pair = ReplicatedMariadb::start().unwrap();
    pair.switch_over(|| ()).unwrap();
    let error = pair.switch_over(|| drop(pair.replica().sql("create table stray (id int)"))).unwrap_err();
    assert!(matches!(error, OperationError::ReplicationStopped(_)), "{error}");
}

#[test]
fn sqlite_files_are_removed_after_an_interrupt_during_an_operation() {
    let folder = tempfile::TempDir::new().unwrap();
    let mut command = tenure(&["torture", "--local", "sqlite", "--faults", "disk-full", "--workers", "2"]);
    let run = command.env("TMPDIR", folder.path()).launch();
    let entries = || std::fs::read_dir(folder.path()).unwrap().map(|entry| entry.unwrap().path());
    until("the disk is full", || entries().any(|entry| entry.join("disk-full").exists()));
    run.end_by(Signal::INT).exits(130);
    assert_eq!(entries().count(), 0);
}
