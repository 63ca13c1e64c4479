//! The URL parameters of MySQL and MariaDB drivers.

use super::Rule::{Ignore, Only, Reject, Rename};
use super::{FALSE, NAME_THE_SERVER, PASSWORD_ONLY, TRUE, Table};

pub(super) const TABLE: Table = &[
    (Rename("host"), "host"),
    (Rename("port"), "port"),
    (Rename("dbname"), "dbname database db"),
    (Rename("user"), "user username"),
    (Rename("password"), "password passwd"),
    (Rename("socket"), "unix_socket socketPath localSocket"),
    (Rename("allowCleartextPasswords"), "allowCleartextPasswords enable_cleartext_plugin"),
    (Only(&["tcp"], "use socket=PATH for a Unix socket"), "protocol"),
    (Only(FALSE, "use sslmode=disable instead"), "ssl_disabled"),
    (Only(FALSE, NAME_THE_SERVER), "dnsSrv"),
    (
        Reject(NAME_THE_SERVER),
        "socketFactory cloudSqlInstance socksProxyHost socksProxyPort pipe namedPipePath address
         propertiesTransform",
    ),
    (
        Reject("write the host, the database and the user into the URL"),
        "read_default_file read_default_group default_file default_group option_files",
    ),
    (Reject("name only the primary, or the proxy in front of it"), "galeraAllowedState"),
    (
        Reject("remove it, and authenticate the server with sslmode=verify-full"),
        "serverRSAPublicKeyFile serverPubKey server_public_key restrictedAuth disabledAuthenticationPlugins
         tlsSocketType",
    ),
    (Only(TRUE, "restrict the account's authentication plugin on the server"), "allowNativePasswords"),
    (Only(TRUE, "use ca=PATH to replace the system's certificates"), "fallbackToSystemTrustStore"),
    (
        Reject(PASSWORD_ONLY),
        "password1 password2 password3 passwordSha1 credentialType authenticationPlugins servicePrincipalName
         ociConfigFile ldapServerHostname enableIamAuth",
    ),
    // These allow something that Tenure does not need, or name the plugin that the server chooses anyway.
    (
        Ignore,
        "allowPublicKeyRetrieval get_server_public_key allowOldPasswords allowFallbackToPlaintext insecureAuth
         defaultAuthenticationPlugin auth_plugin default_auth
         fallbackToSystemKeyStore allowLoadLocalInfile allowLoadLocalInfileInPath allowUrlInLocalInfile
         allowLocalInfile local_infile allowAllFiles",
    ),
    // Session settings. Tenure's procedures do not depend on them.
    (
        Ignore,
        "charset collation timezone autocommit sql_mode sessionVariables init_command initSql transaction_isolation
         tx_isolation isolation_level wait_timeout max_execution_time foreign_key_checks innodb_lock_wait_timeout",
    ),
    // Java: MySQL Connector/J
    (
        Ignore,
        "allowMultiQueries allowNanAndInf alwaysSendSetIsolation autoClosePStmtStreams autoDeserialize autoReconnect
         autoReconnectForPools autoSlowLog blobsAreStrings blobSendChunkSize cacheCallableStmts cacheDefaultTimeZone
         cachePrepStmts cacheResultSetMetadata cacheServerConfiguration callableStmtCacheSize characterEncoding
         characterSetResults clobberStreamingResults clobCharacterEncoding compensateOnDuplicateKeyUpdateCounts
         connectionAttributes connectionCollation connectionLifecycleInterceptors connectionTimeZone serverTimezone
         connectTimeout continueBatchOnError createDatabaseIfNotExist databaseTerm defaultFetchSize
         detectCustomCollations disconnectOnExpiredPasswords dontCheckOnDuplicateKeyUpdateInSQL dontTrackOpenResources
         dumpQueriesOnException elideSetAutoCommits emptyStringsConvertToZero emulateLocators emulateUnsupportedPstmts
         enableEscapeProcessing enablePacketDebug enableQueryTimeouts exceptionInterceptors explainSlowQueries
         failOverReadOnly forceConnectionTimeZoneToSession functionsNeverReturnBlobs gatherPerfMetrics
         generateSimpleParameterMetadata getProceduresReturnsFunctions holdResultsOpenOverStatementClose
         ignoreNonTxTables includeInnodbStatusInDeadlockExceptions includeThreadDumpInDeadlockExceptions
         includeThreadNamesAsStatementComment initialTimeout interactiveClient jdbcCompliantTruncation
         largeRowSizeThreshold localSocketAddress locatorFetchBufferSize logger logSlowQueries logXaCommands
         maintainTimeStats maxAllowedPacket maxQuerySizeToLog maxReconnects maxRows metadataCacheSize
         netTimeoutForStreamingResults noAccessToProcedureBodies noDatetimeStringSync nullCatalogMeansCurrent
         nullDatabaseMeansCurrent nullNamePatternMatchesAll padCharsWithSpace paranoid pedantic
         pinGlobalTxToPhysicalConnection populateInsertRowWithDefaultValues prepStmtCacheSize prepStmtCacheSqlLimit
         preserveInstants processEscapeCodesForPrepStmts profileSQL queriesBeforeRetrySource queryInterceptors
         statementInterceptors queryTimeoutKillsConnection readOnlyPropagatesToServer reconnectAtTxEnd
         resultSetSizeThreshold retriesAllDown rewriteBatchedStatements rollbackOnPooledClose secondsBeforeRetrySource
         sendFractionalSeconds sendFractionalSecondsForTime slowQueryThresholdMillis socketTimeout strictUpdates
         tcpKeepAlive tcpNoDelay tcpRcvBuf tcpSndBuf tcpTrafficClass tinyInt1isBit traceProtocol trackSessionState
         transformedBitIsBoolean treatUtilDateAsTimestamp useAffectedRows useColumnNamesInFindColumn useCompression
         useConfigs useCursorFetch useHostsInPrivileges useInformationSchema useJDBCCompliantTimezoneShift
         useLegacyDatetimeCode useLocalSessionState useLocalTransactionState useNanosForElapsedTime
         useOldAliasMetadataBehavior useOnlyServerErrorMessages useReadAheadInput useServerPrepStmts
         useStreamLengthsInPrepStmts useTimezone useUnbufferedInput useUnicode useUsageAdvisor yearIsDateType
         zeroDateTimeBehavior",
    ),
    // Java: MariaDB Connector/J and R2DBC
    (
        Ignore,
        "blankTableNameMeta cacheCodecs disablePipeline geometryDefaultType maxIdleTime maxPoolSize minPoolSize
         permitMysqlScheme permitNoResults permitRedirect pool poolName poolValidMinDelay registerJmxPool
         returnMultiValuesGeneratedIds tcpAbortiveClose tcpKeepCount tcpKeepIdle tcpKeepInterval transactionReplay
         transactionReplaySize useBulkStmts useBulkStmtsForInserts useCatalogTerm useMysqlMetadata useResetConnection
         uuidAsString serverZoneId initialSize maxSize",
    ),
    // Go: go-sql-driver and golang-migrate
    (
        Ignore,
        "checkConnLiveness clientFoundRows columnsWithAlias compress interpolateParams loc multiStatements parseTime
         timeTruncate readTimeout writeTimeout rejectReadOnly strict x-migrations-table x-no-lock x-statement-timeout",
    ),
    // Python: mysqlclient, PyMySQL, Connector/Python, SQLAlchemy and Django
    (
        Ignore,
        "binary_prefix client_flag program_name bind_address connection_timeout use_pure buffered raise_on_warnings
         pool_size pool_recycle conn_max_age conn_health_checks atomic_requests",
    ),
    // Node: mysql2 and Prisma
    (
        Ignore,
        "acquireTimeout bigNumberStrings charsetNumber connectAttributes connectionLimit dateStrings debug
         decimalNumbers disableEval enableKeepAlive gracefulEnd idleTimeout jsonStrings keepAliveInitialDelay
         localAddress maxIdle maxPreparedStatements multipleStatements namedPlaceholders nestTables queueLimit
         resetOnRelease rowsAsArray stringifyObjects supportBigNumbers trace typeCast waitForConnections pool_timeout
         statement_cache_size max_connection_lifetime max_idle_connection_lifetime",
    ),
    // PHP's Doctrine, Ruby's Active Record and Sequel, and Rust's sqlx
    (
        Ignore,
        "serverVersion persistent encoding reconnect checkout_timeout reaping_frequency prepared_statements
         statement_limit advisory_locks max_connections statement-cache-capacity",
    ),
];
