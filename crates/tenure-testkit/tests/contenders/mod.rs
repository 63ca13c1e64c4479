//! Which engines run the suite, in which forms of deployment.

use tenure_lab::server::{
    EtcdServer, MariadbServer, PgBouncer, PostgresServer, RedisServer, ZookeeperServer,
};
use tenure_testkit::cas::CellServer;
use tenure_testkit::guise::Guise;
use tenure_testkit::harness::{
    CasHarness, EtcdHarness, MemoryHarness, MysqlHarness, Need, PostgresHarness, PostgresSessionHarness,
    RedisHarness, RedlockHarness, SqliteHarness, ZookeeperHarness,
};
use tenure_testkit::suite::{Contender, OF_THE_STORE};

/// The lock variants that are worth running on a real store. An engine treats a writer and a leader like a
/// mutex, and all engines share the core that distinguishes them.
pub(crate) const PERMITS: &[Guise] = &[Guise::OnePermit, Guise::AllPermits];

/// Selects every case that can run in the quick tests.
const ALL: &[&str] = &[""];
/// The lock protocol. The nightly run repeats the other groups on every engine.
const PROTOCOL: &[&str] = &["admission", "claims", "queues", "renewals", "owners", "startup::r25_an_account"];
/// For one engine that batches its requests, because a cancelled request may have joined a batch.
const PROTOCOL_AND_CANCEL: &[&str] =
    &["admission", "cancel", "claims", "queues", "renewals", "owners", "startup::r25_an_account"];
/// One case for another transport to the same store. It shows that requests and notifications both arrive.
const SMOKE_TEST: &[&str] = &["queues::r7_a_handoff_notifies_the_waiter"];

/// The cases that wait for no TTL, which is at least 5 s on a compare-and-swap store.
const WITHOUT_EXPIRY: &[&str] = &[
    "claims::a_",
    "claims::repeating",
    "claims::excludes",
    "claims::r9",
    "renewals::r2_renewal_extends",
    "renewals::r4_only",
    "views::run_records",
    "operators::a_forced_release_frees",
    "once::a_run",
    "once::only",
    "jobs::",
];

/// Returns the prefixes of a contender's cases that run in the quick tests.
pub(crate) fn quick(contender: &Contender) -> &'static [&'static str] {
    match contender.name {
        "cluster" | "redlock" | "postgres-session" | "etcd" | "mysql" | "zookeeper" => PROTOCOL,
        "postgres" => PROTOCOL_AND_CANCEL,
        "cas" => WITHOUT_EXPIRY,
        _ if contender.skips.is_empty() => ALL,
        _ => SMOKE_TEST,
    }
}

const NOT_REDIS: (Need, &str) = (Need::Redis, "not Redis");
const ENCRYPTED: (Need, &str) = (Need::Words, "the connection is encrypted");

/// The defaults for a contender that runs all cases, and also runs the mutex's cases with permits.
const FULL_SUITE: Contender = Contender {
    name: "",
    missing: || None,
    start: || panic!("each contender must set `start`"),
    lacks: &[NOT_REDIS],
    guises: PERMITS,
    skips: &[],
};

/// The defaults for another transport to a store that another contender tests in full.
const OTHER_TRANSPORT: Contender = Contender { guises: &[], skips: &OF_THE_STORE, ..FULL_SUITE };

/// The defaults for a store to which the command connects with other settings than the library. Only the groups
/// `queues`, `crowds` and `slow_replies` run.
const COMMAND_SETTINGS: Contender = Contender {
    lacks: &[],
    guises: &[],
    skips: &[
        "access",
        "admission",
        "bursts",
        "cancel",
        "claims",
        "elections",
        "faults",
        "jobs",
        "leases",
        "locks",
        "maintenance",
        "model",
        "once",
        "operators",
        "outages",
        "owners",
        "permits",
        "readers",
        "redis",
        "renewals",
        "security",
        "sets",
        "slow_stores",
        "startup",
        "sweeps",
        "totals",
        "views",
        "waiters",
    ],
    ..FULL_SUITE
};

pub(crate) const CONTENDERS: &[Contender] = &[
    Contender {
        name: "memory",
        start: || Box::new(MemoryHarness::default()),
        lacks: &[
            (Need::Faults, "the store is in this process"),
            (Need::Words, "the store is in this process"),
            NOT_REDIS,
        ],
        guises: &Guise::OTHERS,
        ..FULL_SUITE
    },
    Contender {
        name: "sqlite",
        start: || Box::new(SqliteHarness::default()),
        lacks: &[
            (Need::Faults, "there is no connection and no server: each client writes the file itself"),
            (Need::Words, "nothing is sent: each client writes the file itself"),
            NOT_REDIS,
        ],
        ..FULL_SUITE
    },
    Contender {
        name: "cas",
        start: || Box::new(CasHarness::new(CellServer::start().expect("a test can start a server"))),
        ..FULL_SUITE
    },
    Contender {
        name: "redis",
        missing: RedisServer::missing,
        start: || Box::new(RedisHarness::plain()),
        lacks: &[],
        ..FULL_SUITE
    },
    Contender {
        name: "redis-tls",
        missing: RedisServer::missing,
        start: || Box::new(RedisHarness::dressed()),
        lacks: &[ENCRYPTED],
        ..OTHER_TRANSPORT
    },
    Contender {
        name: "redis-unix",
        missing: RedisServer::missing,
        start: || Box::new(RedisHarness::local()),
        lacks: &[
            (Need::Faults, "clients use the server's own socket: there is no proxy to cut"),
            (Need::Words, "clients use the server's own socket: there is no proxy to read it"),
        ],
        ..OTHER_TRANSPORT
    },
    Contender {
        name: "cluster",
        missing: RedisServer::missing,
        start: || Box::new(RedisHarness::cluster()),
        lacks: &[(Need::Redis, "not one server")],
        ..OTHER_TRANSPORT
    },
    Contender {
        name: "redlock",
        missing: RedisServer::missing,
        start: || Box::new(RedlockHarness::of(3)),
        lacks: &[(Need::Redis, "not one server")],
        guises: &[],
        ..FULL_SUITE
    },
    Contender {
        name: "postgres",
        missing: PostgresServer::missing,
        start: || Box::new(PostgresHarness::plain()),
        ..FULL_SUITE
    },
    Contender {
        name: "postgres-tls",
        missing: PostgresServer::missing,
        start: || Box::new(PostgresHarness::dressed()),
        lacks: &[ENCRYPTED, NOT_REDIS],
        ..OTHER_TRANSPORT
    },
    Contender {
        name: "postgres-pooled",
        missing: || PostgresServer::missing().or_else(PgBouncer::missing),
        start: || Box::new(PostgresHarness::pooled()),
        ..OTHER_TRANSPORT
    },
    Contender {
        name: "postgres-command",
        missing: PostgresServer::missing,
        start: || Box::new(PostgresHarness::plain().with_one_connection()),
        ..COMMAND_SETTINGS
    },
    Contender {
        name: "postgres-session",
        missing: PostgresServer::missing,
        start: || Box::new(PostgresSessionHarness::plain()),
        guises: &[],
        ..FULL_SUITE
    },
    Contender {
        name: "postgres-session-command",
        missing: PostgresServer::missing,
        start: || Box::new(PostgresSessionHarness::plain().with_one_connection()),
        ..COMMAND_SETTINGS
    },
    Contender {
        name: "mysql",
        missing: MariadbServer::missing,
        start: || Box::new(MysqlHarness::plain()),
        lacks: &[(Need::Words, "keys are hexadecimal on the wire"), NOT_REDIS],
        ..FULL_SUITE
    },
    Contender {
        name: "mysql-tls",
        missing: MariadbServer::missing,
        start: || Box::new(MysqlHarness::dressed()),
        lacks: &[ENCRYPTED, NOT_REDIS],
        ..OTHER_TRANSPORT
    },
    Contender {
        name: "mysql-command",
        missing: MariadbServer::missing,
        start: || Box::new(MysqlHarness::plain().with_one_connection()),
        ..COMMAND_SETTINGS
    },
    Contender {
        name: "etcd",
        missing: EtcdServer::missing,
        start: || Box::new(EtcdHarness::plain()),
        lacks: &[(Need::Words, "concurrent requests are interleaved on the wire"), NOT_REDIS],
        ..FULL_SUITE
    },
    Contender {
        name: "etcd-tls",
        missing: EtcdServer::missing,
        start: || Box::new(EtcdHarness::dressed()),
        lacks: &[ENCRYPTED, NOT_REDIS],
        ..OTHER_TRANSPORT
    },
    Contender {
        name: "zookeeper",
        missing: ZookeeperServer::missing,
        start: || Box::new(ZookeeperHarness::plain()),
        ..FULL_SUITE
    },
    Contender {
        name: "zookeeper-tls",
        missing: ZookeeperServer::missing,
        start: || Box::new(ZookeeperHarness::dressed()),
        lacks: &[ENCRYPTED, NOT_REDIS],
        ..OTHER_TRANSPORT
    },
];
