//! The URL parameters of Redis and Valkey clients.

use super::Rule::{Ignore, Only, Reject, Rename, Tls};
use super::{FALSE, NAME_THE_SERVER, NEEDS_WRITES, Table, TlsRule};

/// The names that have a meaning only if the URL lists Sentinels. They take precedence over [`TABLE`].
pub(super) const SENTINEL_TABLE: Table = &[
    (Rename("master"), "master_name sentinelMasterId sentinel_master redis_sentinel service service_name"),
    (Rename("sentinel_user"), "sentinel_username"),
    (Rename("sentinel_password"), "sentinel_password"),
];

pub(super) const TABLE: Table = &[
    (Rename("db"), "database dbindex virtual_host"),
    (Rename("user"), "user username"),
    (Rename("password"), "password pass auth"),
    (Rename("prefix"), "keyPrefix"),
    (Reject("use prefix=TEXT, and include the separator, as in prefix=shop:"), "namespace"),
    (Reject(NAME_THE_SERVER), "host port path"),
    (Reject("list all servers as the hosts of a redis+cluster:// or redis+sentinel:// URL"), "addr"),
    (
        Reject("use redis+sentinel://HOSTS?master=NAME"),
        "master_name sentinelMasterId sentinel_master redis_sentinel service service_name sentinels replication",
    ),
    (Only(FALSE, "remove it, and use redis+cluster://HOSTS for a cluster"), "cluster redis_cluster"),
    (Only(FALSE, NEEDS_WRITES), "replica_only"),
    (Only(&["master", "primary"], NEEDS_WRITES), "role"),
    (Tls(TlsRule::Require), "startTls"),
    (Tls(TlsRule::PeerVerification), "verifyPeer"),
    // Python: redis-py and Celery
    (
        Ignore,
        "socket_timeout socket_connect_timeout socket_keepalive socket_read_size retry_on_timeout retry_on_error
         max_connections health_check_interval protocol legacy_responses decode_responses encoding encoding_errors
         charset client_name lib_name lib_version single_connection_client client_class visibility_timeout",
    ),
    // Go: go-redis and rueidis. Tenure reads only from primaries, so it needs no routing of reads.
    (
        Ignore,
        "conn_max_idle_time conn_max_lifetime conn_max_lifetime_jitter context_timeout_enabled dial_timeout
         dialer_retries dialer_retry_timeout failing_timeout_seconds idle_timeout idle_check_frequency
         max_active_conns max_concurrent_dials max_conn_age max_idle_conns max_redirects max_retries
         max_retry_backoff min_idle_conns min_retry_backoff pool_fifo pool_size pool_timeout read_timeout
         write_timeout read_only route_by_latency route_randomly use_disconnected_replicas client_cache",
    ),
    // Java: Lettuce
    (Ignore, "libraryName libraryVersion"),
    // Node: ioredis
    (
        Ignore,
        "family connectTimeout commandTimeout disconnectTimeout keepAlive noDelay connectionName lazyConnect
         enableReadyCheck enableOfflineQueue enableAutoPipelining maxRetriesPerRequest maxLoadingRetryTime
         autoResubscribe autoResendUnfulfilledCommands dropBufferSupport showFriendlyErrorStack stringNumbers
         disableClientInfo",
    ),
    // PHP: Predis, phpredis and Symfony
    (
        Ignore,
        "read_write_timeout persistent persistent_id async_connect tcp_nodelay tcp_keepalive retry_interval lazy class
         alias weight failover serializer compression",
    ),
    // Ruby: redis-rb
    (Ignore, "reconnect_attempts reconnect_delay reconnect_delay_max driver id inherit_socket"),
];
