//! The URL parameters of PostgreSQL drivers. libpq's also serve psycopg, PHP and Ruby.

use super::Rule::{Ignore, Only, Reject, Rename, Setting};
use super::{FALSE, NAME_THE_SERVER, NEEDS_WRITES, PASSWORD_ONLY, Table};

pub(super) const TABLE: Table = &[
    (Rename("host"), "host PGHOST"),
    (Rename("hostaddr"), "hostaddr"),
    (Rename("port"), "port PGPORT"),
    (Rename("dbname"), "dbname database PGDBNAME"),
    (Rename("user"), "user username"),
    (Rename("password"), "password"),
    (Rename("passfile"), "passfile"),
    (Rename("options"), "options"),
    (Rename("application_name"), "application_name"),
    (Rename("channel_binding"), "channel_binding"),
    (Rename("target_session_attrs"), "target_session_attrs"),
    (Setting("search_path"), "search_path schema_search_path"),
    (Setting("role"), "role assume_role"),
    (Only(&["any", "primary", "master", "preferprimary"], NEEDS_WRITES), "targetServerType"),
    (Only(FALSE, NEEDS_WRITES), "readOnly default_transaction_read_only replication"),
    (Only(&["disable", "allow", "prefer"], "use TLS instead of GSSAPI encryption"), "gssencmode"),
    (Only(&["allow"], "the certificate of cert= is sent if the server asks for it"), "sslcertmode"),
    (
        Only(
            &["org.postgresql.ssl.libpqfactory", "org.postgresql.ssl.defaultjavasslfactory"],
            "remove it; use ca=PATH to trust a certificate, or verify=no to turn verification off",
        ),
        "sslfactory",
    ),
    (Reject("write the host, the database and the user into the URL"), "service servicefile"),
    (Reject("use host=DIRECTORY, with the directory of the socket"), "socket unix_sock unix_socket"),
    (Reject(NAME_THE_SERVER), "socketFactory socketFactoryArg cloudSqlInstance"),
    (
        Reject("remove it, and authenticate the server with sslmode=verify-full"),
        "require_auth requirepeer sslfactoryarg",
    ),
    (
        Reject(PASSWORD_ONLY),
        "authenticationPluginClassName enableIamAuth oauth_issuer oauth_client_id oauth_client_secret oauth_scope
         scram_client_key scram_server_key",
    ),
    // Released versions accept this and keep their locks in the schema `tenure`. If it selected the schema now, old and
    // new clients with the same URL would not exclude each other.
    (Ignore, "currentSchema"),
    // libpq
    (
        Ignore,
        "connect_timeout client_encoding fallback_application_name keepalives keepalives_idle keepalives_interval
         keepalives_count tcp_user_timeout load_balance_hosts krbsrvname gsslib gssdelegation min_protocol_version
         max_protocol_version",
    ),
    // Session settings, which Go and Node drivers pass to the server. Tenure sets its own timeouts.
    (
        Ignore,
        "statement_timeout lock_timeout idle_in_transaction_session_timeout idle_session_timeout transaction_timeout
         TimeZone DateStyle IntervalStyle extra_float_digits client_min_messages standard_conforming_strings
         bytea_output work_mem jit plan_cache_mode default_transaction_isolation",
    ),
    // Java: pgJDBC and R2DBC
    (
        Ignore,
        "adaptiveFetch adaptiveFetchMaximum adaptiveFetchMinimum allowEncodingChanges assumeMinServerVersion autosave
         binaryTransfer binaryTransferDisable binaryTransferEnable cancelSignalTimeout cleanupSavepoints
         convertBooleanToNumeric databaseMetadataCacheFields databaseMetadataCacheFieldsMiB defaultRowFetchSize
         disableColumnSanitiser escapeSyntaxCallMode flushCacheOnDdl groupStartupParameters gssResponseTimeout
         gssUseDefaultCreds hideUnprivilegedObjects hostRecheckSeconds jaasApplicationName jaasLogin
         kerberosServerName localSocketAddress loggerFile loggerLevel logLevel loginTimeout logServerErrorDetail
         logUnclosedConnections maxResultBuffer maxSendBufferSize preferQueryMode preparedStatementCacheQueries
         preparedStatementCacheSizeMiB prepareThreshold protocolVersion queryTimeout quoteReturningIdentifiers
         readOnlyMode receiveBufferSize reWriteBatchedInserts reWriteBatchedInsertsSize sendBufferSize socketTimeout
         sspiServiceClass stringtype tcpKeepAlive tcpNoDelay unknownLength useSpnego xmlFactoryFactory fetchSize
         forceBinary initialSize maxSize maxIdleTime useUnicode characterEncoding autoReconnect",
    ),
    // Go: pgx, lib/pq and golang-migrate
    (
        Ignore,
        "pool_max_conns pool_min_conns pool_min_idle_conns pool_max_conn_lifetime pool_max_conn_lifetime_jitter
         pool_max_conn_idle_time pool_health_check_period statement_cache_capacity statement_cache_mode
         description_cache_capacity default_query_exec_mode prefer_simple_protocol min_read_buffer_size krbspn
         binary_parameters disable_prepared_binary_result x-migrations-table x-migrations-table-quoted
         x-statement-timeout x-multi-statement x-multi-statement-max-size",
    ),
    // Python: asyncpg, SQLAlchemy and Django
    (
        Ignore,
        "command_timeout statement_cache_size prepared_statement_cache_size max_cached_statement_lifetime
         max_cacheable_statement_size min_size async_fallback conn_max_age conn_health_checks atomic_requests
         autocommit disable_server_side_cursors server_side_binding isolation_level",
    ),
    // Node: node-postgres, Postgres.js, Prisma, and the marker that Supabase adds
    (
        Ignore,
        "connectionTimeoutMillis idleTimeoutMillis keepAlive keepAliveInitialDelayMillis uselibpqcompat binary max min
         idle_timeout max_lifetime prepare fetch_types connection_limit pool_timeout pool_size pgbouncer
         max_connection_lifetime max_idle_connection_lifetime supa",
    ),
    // PHP's Doctrine, and Ruby's Active Record and Sequel
    (
        Ignore,
        "serverVersion charset persistent encoding pool checkout_timeout reaping_frequency prepared_statements
         statement_limit advisory_locks min_messages reconnect max_connections",
    ),
];
