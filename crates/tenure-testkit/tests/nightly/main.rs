//! The nightly tests of the stores: failing multi-node deployments, wrong clocks, and high load.

mod builder;
mod clock;
mod cluster;
mod cluster_permissions;
mod etcd;
mod guards;
mod judged;
mod late;
mod package;
#[path = "../support/pairs.rs"]
mod pairs;
mod postgres_faults;
mod redlock;
mod sentinel;
mod slow_replies;
mod sqlite;
#[path = "../support/mod.rs"]
mod support;
mod torn;
mod verdicts;
mod wrong_clock;
mod zookeeper;

mod load {
    mod rate_limits;

    mod alone {
        mod many;
        mod sim;
    }
}

#[cfg(target_os = "linux")]
mod network {
    mod faults;
    mod hosts;
    mod members;
    mod names;
    mod workload;
}

mod other_servers {
    mod etcd_separate_http;
}

mod release {
    mod alone {
        mod programs;
    }
}

mod search {
    mod wire;
}
