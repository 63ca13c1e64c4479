//! The checks, and their names in the two forms of the report.

use serde::Serialize;

/// What a finding is about. The serialized names are part of the JSON output, and must not change.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Check {
    Alarms,
    Certificate,
    Cleanup,
    Clock,
    #[serde(rename = "skew")]
    ClockSkew,
    Cluster,
    #[serde(rename = "race")]
    ConcurrentWrites,
    #[serde(rename = "line")]
    ConnectionSecurity,
    Connections,
    #[serde(rename = "containers")]
    ContainerNodes,
    #[serde(rename = "deleted")]
    DeletedRecords,
    Disk,
    #[serde(rename = "commits")]
    Durability,
    Eviction,
    #[serde(rename = "access")]
    FileAccess,
    #[serde(rename = "place")]
    FileSystem,
    Isolation,
    #[serde(rename = "jute.maxbuffer")]
    JuteMaxBuffer,
    Leader,
    Leases,
    Listing,
    #[serde(rename = "grants")]
    Locking,
    Members,
    #[serde(rename = "neighbors")]
    OtherApplications,
    Parameters,
    #[serde(rename = "rights")]
    Permissions,
    Persistence,
    Pooler,
    Primaries,
    Procedures,
    #[serde(rename = "space")]
    Quota,
    Reachable,
    Replicas,
    Role,
    Sentinels,
    #[serde(rename = "numbers")]
    SequenceNumbers,
    Servers,
    Sessions,
    Settings,
    Store,
    Switchover,
    #[serde(rename = "limits")]
    Timeouts,
    #[serde(rename = "term")]
    Ttl,
    #[serde(rename = "keys")]
    UniqueKeys,
    Version,
    Voters,
    Writes,
}

impl Check {
    /// The name in the text report.
    pub(super) fn display_name(self) -> &'static str {
        match self {
            Check::Alarms => "alarms",
            Check::Certificate => "certificate",
            Check::Cleanup => "cleanup",
            Check::Clock => "clock",
            Check::ClockSkew => "clock skew",
            Check::Cluster => "cluster",
            Check::ConcurrentWrites => "concurrent writes",
            Check::ConnectionSecurity => "connection security",
            Check::Connections => "connections",
            Check::ContainerNodes => "container nodes",
            Check::DeletedRecords => "deleted records",
            Check::Disk => "disk",
            Check::Durability => "durability",
            Check::Eviction => "eviction",
            Check::FileAccess => "file permissions",
            Check::FileSystem => "file system",
            Check::Isolation => "isolation",
            Check::JuteMaxBuffer => "jute.maxbuffer",
            Check::Leader => "leader",
            Check::Leases => "leases",
            Check::Listing => "listing",
            Check::Locking => "locking",
            Check::Members => "members",
            Check::OtherApplications => "other applications",
            Check::Parameters => "parameters",
            Check::Permissions => "permissions",
            Check::Persistence => "persistence",
            Check::Pooler => "pooler",
            Check::Primaries => "primaries",
            Check::Procedures => "procedures",
            Check::Quota => "quota",
            Check::Reachable => "reachable",
            Check::Replicas => "replicas",
            Check::Role => "role",
            Check::Sentinels => "sentinels",
            Check::SequenceNumbers => "sequence numbers",
            Check::Servers => "servers",
            Check::Sessions => "sessions",
            Check::Settings => "settings",
            Check::Store => "store",
            Check::Switchover => "switchover",
            Check::Timeouts => "timeouts",
            Check::Ttl => "TTL",
            Check::UniqueKeys => "unique keys",
            Check::Version => "version",
            Check::Voters => "voters",
            Check::Writes => "writes",
        }
    }
}
