//! The faults of a store and of a log.

use std::thread::sleep;
use std::time::Duration;

use tenure_lab::proxy::Direction;

use crate::Fleet;
use crate::log::Collector;
use crate::store::Kind;

/// What a fault leaves of the store.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    /// All work must succeed even before the fault ends.
    Harmless,
    /// Work may succeed or fail.
    Degraded,
    /// The programs that need new locks must report the fault.
    ReadOnly,
    /// All programs must report the fault, and none may report work that needs the store.
    Unusable,
}

pub(crate) struct Fault {
    pub(crate) name: &'static str,
    pub(crate) effect: Effect,
    pub(crate) applies_to: fn(Kind) -> bool,
    /// Whether the programs start without the store, and first meet it with this fault.
    pub(crate) is_also_at_start: bool,
    /// The status with which `elect` and `observe` must then exit.
    pub(crate) exit_at_start: Option<i32>,
    /// Whether the store needs TLS.
    pub(crate) has_tls: bool,
    pub(crate) begin: fn(&Fleet),
    pub(crate) end: fn(&Fleet),
}

const OUTAGE: Fault = Fault {
    name: "",
    effect: Effect::Unusable,
    applies_to: |_| true,
    is_also_at_start: false,
    exit_at_start: None,
    has_tls: false,
    begin: |fleet| fleet.store.disconnect(),
    end: |fleet| fleet.store.proxy.heal(),
};

const NO_WRITES: Fault = Fault {
    name: "the_store_refuses_writes",
    effect: Effect::ReadOnly,
    begin: |fleet| fleet.store.refuse_writes(true),
    end: |fleet| fleet.store.refuse_writes(false),
    ..OUTAGE
};

pub(crate) static FAULTS: &[Fault] = &[
    Fault { name: "the_store_is_absent", is_also_at_start: true, ..OUTAGE },
    Fault {
        name: "the_store_lacks_its_tables",
        applies_to: Kind::is_sql,
        is_also_at_start: true,
        exit_at_start: Some(64),
        begin: |fleet| {
            fleet.store.erase();
            fleet.store.proxy.heal();
        },
        end: |fleet| fleet.store.init(),
        ..OUTAGE
    },
    Fault { applies_to: |kind| kind != Kind::Etcd, ..NO_WRITES },
    // A full etcd rejects new clients, but can still grant locks to those that have an etcd lease.
    Fault { applies_to: |kind| kind == Kind::Etcd, effect: Effect::Degraded, ..NO_WRITES },
    Fault {
        name: "no_commit_ends",
        effect: Effect::ReadOnly,
        applies_to: |kind| kind == Kind::Postgres,
        begin: |fleet| fleet.store.configure_postgres("synchronous_standby_names = 'absent'"),
        end: |fleet| fleet.store.configure_postgres("synchronous_standby_names = ''"),
        ..OUTAGE
    },
    Fault {
        name: "the_store_hangs",
        begin: |fleet| fleet.store.pause(),
        end: |fleet| fleet.store.resume(),
        ..OUTAGE
    },
    Fault {
        name: "the_store_is_slow",
        effect: Effect::Degraded,
        begin: |fleet| fleet.store.proxy.delay(Direction::Reply, Duration::from_millis(1500)),
        ..OUTAGE
    },
    Fault {
        name: "the_store_restarts_empty",
        begin: |fleet| {
            fleet.store.erase();
            fleet.store.init();
        },
        ..OUTAGE
    },
    Fault {
        name: "the_store_returns_in_two_steps",
        applies_to: Kind::is_sql,
        begin: |fleet| fleet.store.drop_database(),
        end: |fleet| fleet.store.create_database(),
        ..OUTAGE
    },
    Fault {
        name: "the_store_is_restored",
        effect: Effect::Degraded,
        applies_to: Kind::is_sql,
        begin: |fleet| fleet.store.begin_restore(),
        end: |fleet| fleet.store.finish_restore(),
        ..OUTAGE
    },
    Fault {
        name: "the_certificates_are_renewed",
        effect: Effect::Harmless,
        has_tls: true,
        begin: |fleet| fleet.store.renew_certificate(),
        ..OUTAGE
    },
    Fault {
        name: "the_url_file_has_a_new_password",
        effect: Effect::Harmless,
        begin: |fleet| fleet.store.rotate_password(),
        ..OUTAGE
    },
    Fault {
        name: "the_log_is_blocked",
        effect: Effect::Harmless,
        begin: |fleet| break_logs(fleet, Collector::Blocked),
        end: |fleet| set_logs(fleet, Collector::Reading),
        ..OUTAGE
    },
    Fault {
        name: "the_log_fails",
        effect: Effect::Harmless,
        begin: |fleet| break_logs(fleet, Collector::Gone),
        end: |fleet| set_logs(fleet, Collector::Reading),
        ..OUTAGE
    },
];

fn set_logs(fleet: &Fleet, collector: Collector) {
    for process in fleet.programs.iter().flat_map(|program| program.processes()) {
        process.log.set(collector);
    }
}

/// A short outage gives every program something to log.
fn break_logs(fleet: &Fleet, collector: Collector) {
    set_logs(fleet, collector);
    fleet.store.disconnect();
    sleep(Duration::from_secs(4));
    fleet.store.proxy.heal();
}
