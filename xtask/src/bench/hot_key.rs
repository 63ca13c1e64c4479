//! The loads of the rows in which the tasks of four clients all want one key.

/// The number of tasks of all four clients.
pub(super) const TASKS: u32 = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Load {
    /// The name of the row, and of the workload in `bench/clients`.
    pub(super) name: &'static str,
    pub(super) title: &'static str,
    /// The other libraries that have this mode.
    pub(super) peers: &'static [&'static str],
}

const MUTEX_PEERS: &[&str] = &["redisson", "curator", "sqlx", "get-lock"];
const PERMIT_PEERS: &[&str] = &["redisson", "curator"];
const READ_PEERS: &[&str] = &["redisson", "curator", "sqlx"];

pub(super) const LOADS: [Load; 6] = [
    Load { name: "hot-mutex", title: "one mutex", peers: MUTEX_PEERS },
    Load { name: "hot-mutex-work", title: "one mutex, held for 1 ms", peers: MUTEX_PEERS },
    Load { name: "hot-permits", title: "16 permits", peers: PERMIT_PEERS },
    Load { name: "hot-permits-work", title: "16 permits, held for 10 ms", peers: PERMIT_PEERS },
    Load { name: "hot-read", title: "one read lock", peers: READ_PEERS },
    Load { name: "hot-read-work", title: "one read lock, held for 10 ms", peers: READ_PEERS },
];
