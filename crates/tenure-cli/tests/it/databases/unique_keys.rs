//! Tables that lack a unique key: the affected writes fail, and `doctor` and `init` print a repair that works.

use std::time::Duration;

use futures_util::future::join_all;
use sqlx::{Connection as _, Executor as _, MySqlConnection, PgConnection, Row as _};
use tenure::{Error, Tenure};
use tenure_lab::server::{MariadbOptions, MariadbServer, PostgresOptions, PostgresServer};

use crate::examined::examined;
use crate::support::{Launch, init, tenure, with_long_timeout};

const HOUR: Duration = Duration::from_secs(3600);

/// Returns a database, and the URL of a user who has only the documented grants.
fn postgres() -> (PostgresServer, String) {
    let options = PostgresOptions { password: Some("secret".to_owned()), ..PostgresOptions::default() };
    let server = PostgresServer::start(options).unwrap();
    server.sql(&tenure(&["init", &server.url(), "--print"]).exits(0).out);
    server.sql(
        "grant usage on schema tenure to app;
         grant select, insert, update, delete on all tables in schema tenure to app;
         grant execute on all functions in schema tenure to app;
         grant usage, select, update on all sequences in schema tenure to app",
    );
    let url = with_long_timeout(&server.url());
    (server, url)
}

/// Revokes the catalogs that describe tables and their keys.
const REVOKE_CATALOGS: &str = "revoke select on pg_index, pg_indexes, pg_constraint, pg_attribute, pg_class,
    pg_namespace, pg_proc from public";

/// Returns a database, and the URL of a user who has only `EXECUTE`.
fn mariadb() -> (MariadbServer, String) {
    let server = MariadbServer::start(MariadbOptions::default()).unwrap();
    init(&server.url());
    server.sql(&format!(
        "create user if not exists only_execute; grant execute on {}.* to only_execute",
        server.database()
    ));
    let url = with_long_timeout(&server.url().replace("app@", "only_execute@"));
    (server, url)
}

async fn connect(url: &str) -> Tenure {
    tenure::connect(format!("{url}&ttl=1h")).await.unwrap()
}

#[track_caller]
fn assert_missing(error: Option<Error>, part: &str) {
    let error = error.unwrap_or_else(|| panic!("the write succeeded without {part}"));
    assert!(error.is_schema_missing() && error.to_string().contains(part), "{part}: {error}");
}

/// Acquires and releases a lock, and returns the error if there is one.
async fn cycle(client: &Tenure, key: &str) -> Option<Error> {
    match client.mutex(key).try_acquire().await {
        Ok(lease) => lease.expect("the key is free").release().await.err(),
        Err(error) => Some(error),
    }
}

/// Like [`cycle`], with enough keys for the statements that serve a whole batch.
async fn cycle_many(client: &Tenure, prefix: &str) -> Vec<Option<Error>> {
    join_all((0..40).map(async |number| cycle(client, &format!("{prefix}/{number:030}")).await)).await
}

async fn record_run(client: &Tenure) -> Option<Error> {
    match client.once("job").every(HOUR).begin().await {
        Ok(begun) => begun.into_run().expect("the job is due").succeed().await.err(),
        Err(error) => Some(error),
    }
}

async fn take(client: &Tenure) -> Option<Error> {
    client.rate_limit("limit", 10, HOUR).try_take(1).await.err()
}

/// Returns the repair that `init` prints, after checking that `doctor` prints the same and that both name `keys`.
fn printed_repair(url: &str, keys: &[&str]) -> String {
    let end = tenure(&["init", url]).exits(64);
    let (report, status) = examined(&[url]);
    let finding =
        report["findings"].as_array().unwrap().iter().find(|finding| finding["check"] == "keys").unwrap();
    assert!(status == 1 && finding["level"] == "error", "{report:#}");
    for key in keys {
        end.says(key);
        assert!(finding["found"].as_str().unwrap().contains(key), "{key}: {report:#}");
    }
    let repair = end.err.split_once(":\n").unwrap().1.trim_end();
    assert_eq!(finding["repair"], repair);
    repair.to_owned()
}

#[tokio::test]
async fn only_a_complete_and_immediate_index_counts_on_postgres() {
    let (server, url) = postgres();
    let client = connect(&url).await;
    assert!(cycle(&client, "old").await.is_none());
    server.sql("alter table tenure.keys drop constraint keys_pkey");
    for statement in [
        "create index keys_pkey on tenure.keys (key)",
        "create unique index on tenure.keys (key) where owner is not null",
        "create unique index on tenure.keys (lower(key))",
        "create unique index on tenure.keys (key, raw)",
        "create unique index on tenure.keys (key, length(host))",
        "create unique index on tenure.keys (raw) include (key)",
        "alter table tenure.keys add unique (key) deferrable",
        "create unique index broken on tenure.keys (key);
         update pg_index set indisvalid = false where indexrelid = 'tenure.broken'::regclass",
    ] {
        server.sql(statement);
        assert_missing(cycle(&client, "new").await, "keys (key)");
    }
    assert!(cycle(&client, "old").await.is_none(), "an existing row needs no key");
    assert_missing(tenure::init(&url).await.err(), "keys (key)");
    server.sql("create unique index any_name on tenure.keys (key) include (raw)");
    assert!(cycle(&client, "new").await.is_none());
    init(&url);
}

#[tokio::test]
async fn requests_check_their_keys_without_the_catalogs_on_postgres() {
    let (server, url) = postgres();
    server.spoil();
    server.sql(REVOKE_CATALOGS);
    for table in ["keys", "holds", "places"] {
        server.sql(&format!("alter table tenure.{table} add id bigint generated always as identity"));
    }
    let client = connect(&url).await;
    let waiter = connect(&url).await;
    assert!(cycle(&client, "new").await.is_none());
    assert!(cycle_many(&client, "new").await.iter().all(Option::is_none));
    assert!(record_run(&client).await.is_none() && take(&client).await.is_none());
    assert!(cycle(&connect(&format!("{url}&hold=session")).await, "new").await.is_none());
    let _reader = client.rw_lock("shared").read_lock().acquire().await.unwrap();
    let writer = waiter.mutex("shared");
    let mut waiting = std::pin::pin!(writer.acquire());
    while server.sql("select 1 from tenure.places").is_empty() {
        let ended = tokio::time::timeout(Duration::from_millis(20), &mut waiting).await;
        assert!(ended.is_err(), "{ended:?}");
    }

    let _held = client.mutex("held").acquire().await.unwrap();
    for (table, columns) in [("places", "key, seq"), ("holds", "key, owner"), ("keys", "key")] {
        for change in [format!("drop constraint {table}_pkey"), format!("add unique ({columns}) deferrable")]
        {
            server.sql(&format!("alter table tenure.{table} {change}"));
            let error = match table {
                "places" => waiter.mutex("held").acquire_within(Duration::from_secs(5)).await.err(),
                "holds" => client.semaphore("permits", 2).try_acquire().await.err(),
                _ => cycle(&client, "newer").await,
            };
            assert_missing(error, &format!("the unique key of {table} ({columns}) is missing (42P01)"));
        }
    }
}

#[tokio::test]
async fn init_needs_no_catalog_of_indexes_on_postgres() {
    let options = PostgresOptions { password: Some("secret".to_owned()), ..PostgresOptions::default() };
    let server = PostgresServer::start(options).unwrap();
    server.spoil();
    server.sql("revoke select on pg_index, pg_constraint from public");
    let url = with_long_timeout(&server.url());
    tenure(&["init", &url, "--only", "fence"]).exits(0);
    tenure(&["init", &url]).exits(0).says("the unique keys were not checked");
    assert!(cycle(&connect(&url).await, "new").await.is_none());

    server.sql("delete from tenure.meta; alter table tenure.meta drop constraint meta_pkey");
    assert_missing(tenure::init(&url).await.err(), "meta (one)");
    assert!(server.sql("select 1 from tenure.meta").is_empty());
}

#[tokio::test]
async fn only_a_complete_index_counts_on_mysql() {
    let (server, url) = mariadb();
    let client = connect(&url).await;
    assert!(cycle_many(&client, "old").await.iter().all(Option::is_none));
    for change in
        ["drop primary key", "add index (name)", "add unique (name(100))", "add primary key (name, raw)"]
    {
        server.sql(&format!("alter table tenure_keys {change}"));
        assert_missing(cycle(&client, "new").await, "tenure_keys (name)");
        for error in cycle_many(&client, "new").await {
            assert_missing(error, "tenure_keys (name)");
        }
    }
    assert_missing(tenure::init(&url).await.err(), "tenure_keys (name)");
    server.sql("alter table tenure_keys drop primary key, add unique any_name (name)");
    for prefix in ["old", "new"] {
        assert!(cycle_many(&client, prefix).await.iter().all(Option::is_none));
    }
    init(&url);
    tenure(&["prune", &url, "--idle", "0s"]).exits(0);
    assert_eq!(server.value("select count(*) from tenure_keys").as_deref(), Some("0"));
}

/// Only MySQL implements the catalog as views, which it materializes under this setting.
#[tokio::test]
async fn the_checks_read_nothing_about_other_tables_on_mysql() {
    let (server, url) = mariadb();
    let rows_read = async || {
        // A session keeps the plans of its procedures, so each measurement needs a new one.
        let mut session = MySqlConnection::connect(&server.url()).await.unwrap();
        let checks = "call tenure_require_key('tenure_keys'); call tenure_status()";
        session.execute("set optimizer_switch = 'derived_merge=off'").await.unwrap();
        // The first calls also load the procedures and the definitions of the tables.
        session.execute(checks).await.unwrap();
        let before = handler_reads(&mut session).await;
        session.execute(checks).await.unwrap();
        handler_reads(&mut session).await - before
    };
    let alone = rows_read().await;
    for number in 0..OTHER_TABLES {
        server.sql(&format!("create table other_{number} (id int primary key)"));
    }
    let among_others = rows_read().await;
    assert!(among_others < alone + OTHER_TABLES, "{alone} rows before, and {among_others} after");
    assert!(cycle(&connect(&url).await, "new").await.is_none());
}

const OTHER_TABLES: u64 = 20;

/// Returns how many rows the session has looked up in an index.
async fn handler_reads(session: &mut MySqlConnection) -> u64 {
    let row = session.fetch_one("show session status like 'Handler_read_key'").await.unwrap();
    row.get_unchecked::<String, _>(1).parse().unwrap()
}

#[tokio::test]
async fn each_write_needs_its_key_on_postgres() {
    let (server, url) = postgres();
    let client = connect(&url).await;
    let waiter = connect(&url).await;
    let session = connect(&format!("{url}&hold=session")).await;
    let drop_key =
        |table: &str| server.sql(&format!("alter table tenure.{table} drop constraint {table}_pkey"));
    let _held = client.mutex("held").acquire().await.unwrap();
    drop_key("places");
    assert_missing(
        waiter.mutex("held").acquire_within(Duration::from_secs(5)).await.err(),
        "places (key, seq)",
    );
    drop_key("holds");
    assert_missing(client.rw_lock("shared").read_lock().try_acquire().await.err(), "holds (key, owner)");
    drop_key("notes");
    server.sql("alter table tenure.notes add primary key (key) deferrable");
    assert_missing(record_run(&client).await, " notes (key)");
    drop_key("tenure_rates");
    assert_missing(take(&client).await, "tenure_rates (name)");
    drop_key("session_holds");
    assert_missing(cycle(&session, "k").await, "session_holds (lock)");

    server.sql(&printed_repair(&url, &["places (key, seq)", "notes (key)"]));
    assert!(record_run(&client).await.is_none() && take(&client).await.is_none());
    assert!(cycle(&session, "k").await.is_none());
}

#[tokio::test]
async fn each_write_needs_its_key_on_mysql() {
    let (server, url) = mariadb();
    let client = connect(&url).await;
    assert!(take(&client).await.is_none());
    server.sql("alter table tenure_notes drop primary key; alter table tenure_rates drop primary key");
    assert_missing(record_run(&client).await, "tenure_notes (name)");
    assert_missing(take(&client).await, "tenure_rates (name)");
    server.sql(&printed_repair(&url, &["tenure_notes (name)", "tenure_rates (name)"]));
    assert!(record_run(&client).await.is_none() && take(&client).await.is_none());
}

#[tokio::test]
async fn an_empty_meta_table_counts_as_missing_and_gets_no_row_without_its_key() {
    let (postgres, postgres_url) = postgres();
    let (mariadb, mariadb_url) = mariadb();
    let clients = [connect(&postgres_url).await, connect(&mariadb_url).await];
    postgres.sql("delete from tenure.meta; alter table tenure.meta drop constraint meta_pkey");
    mariadb.sql("delete from tenure_meta; alter table tenure_meta drop primary key");
    for (client, url) in clients.iter().zip([&postgres_url, &mariadb_url]) {
        assert_missing(cycle(client, "new").await, "is empty");
        assert_missing(tenure::connect(url).await.err(), "is empty");
    }
    printed_repair(&postgres_url, &["meta (one)"]);
    printed_repair(&with_long_timeout(&mariadb.url()), &["tenure_meta (one)"]);
    let error = postgres.try_sql(&tenure(&["init", &postgres_url, "--print"]).exits(0).out).unwrap_err();
    assert!(error.to_string().contains("meta (one)"), "{error}");
    assert!(postgres.sql("select 1 from tenure.meta").is_empty());
    assert!(mariadb.sql("select 1 from tenure_meta").is_empty());
}

#[tokio::test]
async fn an_empty_meta_table_names_row_level_security_only_on_postgres() {
    let (postgres, url) = postgres();
    let client = connect(&url).await;
    postgres.sql("alter table tenure.meta enable row level security");
    assert_missing(cycle(&client, "new").await, "row-level security");
    for words in
        [&["run", "--engine", &url, "k", "--", "true"][..], &["who", "--engine", &url], &["doctor", &url]]
    {
        tenure(words).exits(64).says("is empty").says("row-level security").says("tenure init");
    }
    postgres.sql("alter table tenure.meta disable row level security");
    assert!(cycle(&client, "new").await.is_none());

    let (mariadb, url) = mariadb();
    mariadb.sql("delete from tenure_meta");
    let end = tenure(&["who", "--engine", &url]).exits(64);
    assert!(end.err.contains("is empty") && !end.err.contains("row-level"), "{end:?}");
}

/// Checks that a key with two rows is neither granted nor renewed. `lock_one` locks one of the rows of `free`.
async fn duplicates_are_not_held(url: &str, duplicate: impl FnOnce(), lock_one: impl AsyncFnOnce()) {
    let client = connect(url).await;
    assert!(cycle(&client, "free").await.is_none());
    let lease = client.mutex("held").acquire().await.unwrap();
    duplicate();
    assert_missing(cycle(&client, "free").await, "keys (");
    // PostgreSQL reports a conflict, which the client may retry for as long as the lease lasts.
    let renewal = tokio::time::timeout(Duration::from_secs(1), lease.extend(HOUR * 2)).await;
    assert!(!matches!(renewal, Ok(Ok(()))));
    lock_one().await;
    assert!(client.mutex("free").try_acquire().await.is_err());
}

#[tokio::test]
async fn duplicates_are_not_held_on_postgres() {
    let (server, url) = postgres();
    let mut other = PgConnection::connect(&server.url()).await.unwrap();
    let duplicate =
        "alter table tenure.keys drop constraint keys_pkey;
        insert into tenure.keys (key, raw, owner, until) select key, raw, sha256(owner), until from tenure.keys";
    let lock_one = async || {
        other.execute("begin; select from tenure.keys where key = 'free' limit 1 for update").await.unwrap();
    };
    duplicates_are_not_held(&url, || drop(server.sql(duplicate)), lock_one).await;
}

#[tokio::test]
async fn duplicates_are_not_held_on_mysql() {
    let (server, url) = mariadb();
    let mut other = MySqlConnection::connect(&server.url()).await.unwrap();
    let duplicate =
        "alter table tenure_keys drop primary key; insert into tenure_keys select * from tenure_keys";
    let lock_one = async || {
        let statements = "set transaction isolation level read committed; begin;
            select 1 from tenure_keys where name = 'free' limit 1 for update";
        other.execute(statements).await.unwrap();
    };
    duplicates_are_not_held(&url, || drop(server.sql(duplicate)), lock_one).await;
}

/// A dump replaces one table at a time, so `tenure_holds` can have holders that the other tables do not know.
#[tokio::test]
async fn a_restored_holder_cannot_keep_a_lock_that_was_granted_again_on_mysql() {
    let (server, url) = mariadb();
    let clients = [connect(&url).await, connect(&url).await];

    let first = clients[0].rw_lock("k").read_lock().acquire().await.unwrap();
    server.sql("create table dumped select * from tenure_holds; delete from tenure_holds");
    let second = clients[1].mutex("k").acquire().await.unwrap();
    server.sql("insert into tenure_holds select * from dumped");
    assert!(first.extend(HOUR * 2).await.is_err() || second.extend(HOUR * 2).await.is_err());

    let first = clients[0].rw_lock("other").read_lock().acquire().await.unwrap();
    server.sql("delete from tenure_keys");
    let second = clients[1].mutex("other").try_acquire().await.unwrap().expect("the key has no row");
    // This request moves the second holder to `tenure_holds`.
    assert!(clients[0].semaphore("other", 1).try_acquire().await.is_err());
    assert!(first.extend(HOUR * 2).await.is_err());
    second.extend(HOUR * 2).await.unwrap();

    let first = clients[0].semaphore("permits", 1).acquire().await.unwrap();
    server.sql("delete from dumped; insert into dumped select * from tenure_holds; delete from tenure_holds");
    let second = clients[1].semaphore("permits", 1).acquire().await.unwrap();
    server.sql("insert into tenure_holds select * from dumped");
    assert!(first.extend(HOUR * 2).await.is_err());
    second.extend(HOUR * 2).await.unwrap();
}

/// A parallel restore can load `holds` last.
#[tokio::test]
async fn a_restored_reader_cannot_keep_a_lock_that_was_granted_again_on_postgres() {
    let (server, url) = postgres();
    let clients = [connect(&url).await, connect(&url).await];
    let reader = clients[0].rw_lock("k").read_lock().acquire().await.unwrap();
    server.sql("create table dumped as select * from tenure.holds; delete from tenure.holds");
    let writer = clients[1].mutex("k").acquire().await.unwrap();
    server.sql("insert into tenure.holds select * from dumped; update tenure.keys set crowd = true");
    assert!(reader.extend(HOUR * 2).await.is_err());
    writer.extend(HOUR * 2).await.unwrap();
}

/// Inserts duplicates, of which some are equal in every column. `@` stands for the start of a table's name.
const DUPLICATES: &str = "
    insert into @marks values ('m', 'redis', '', 'k', 9, 2), ('m', 'redis', '', 'k', 3, 7),
        ('n', 'redis', '', 'k', 1, 1);
    insert into @notes values ('job', 'late', 9), ('job', 'earlier', 2), ('job', 'late', 9), ('other', 'only', 1);
    insert into @holds values ('k', 'owner', 2, 0, 0, 1, 1, 'host', 1, ''),
        ('k', 'owner', 2, 0, 0, 1, 1, 'host', 1, '');
    insert into @meta select one, version, 77 from @meta";
/// Selects what the repair must keep of [`DUPLICATES`], as one number for each row.
const KEPT: &str =
    "select 1, writers * 10 + readers from @marks union all select 2, length(record) from @notes
    union all select 3, raw from @holds union all select 4, raw from @keys order by 1, 2";
const KEPT_VALUES: [&str; 7] = ["11", "97", "4", "4", "1", "5", "8"];

fn second_column(rows: Vec<Vec<Option<String>>>) -> Vec<String> {
    rows.into_iter().filter_map(|mut row| row.pop()?).collect()
}

#[test]
fn the_repair_keeps_the_greatest_duplicates_on_postgres() {
    let (server, url) = postgres();
    let constraints = "select conrelid::regclass::text, conname::text from pg_constraint
        where connamespace = 'tenure'::regnamespace and contype in ('p', 'u') order by 1, 2";
    let before = server.sql(constraints);
    for row in &before {
        let [Some(table), Some(name)] = &row[..] else { panic!("{row:?}") };
        server.sql(&format!("alter table {table} drop constraint {name}"));
    }
    server.sql(&DUPLICATES.replace('@', "tenure."));
    server.sql("insert into tenure.keys (key, raw) values ('k', 3), ('k', 8), ('k', 8), ('l', 5)");
    tenure(&["init", &url, "--only", "fence"]).exits(64).says("marks (name)").omits("keys (key)");
    tenure(&["doctor", &format!("{url}&hold=session")])
        .exits(1)
        .shows("alter table tenure.keys add primary key (key);");
    let repair = printed_repair(&url, &["keys (key)", "marks (name)"]);
    assert!(server.sql(constraints).is_empty());
    assert_eq!(server.value("select count(*) from tenure.keys").as_deref(), Some("4"));

    server.sql(&repair);
    assert_eq!(server.sql(constraints), before);
    assert_eq!(second_column(server.sql(&KEPT.replace('@', "tenure."))), KEPT_VALUES);
    assert_eq!(server.value("select floor from tenure.meta").as_deref(), Some("77"));
    init(&url);
}

#[tokio::test]
async fn the_repair_works_on_published_tables_on_postgres() {
    let (server, url) = postgres();
    server.spoil();
    let client = connect(&url).await;
    assert!(cycle(&client, "old").await.is_none());
    server.sql("create publication changes for all tables; alter table tenure.notes replica identity full");
    server.sql(
        "create unique index identity on tenure.places (key, seq);
         alter table tenure.places replica identity using index identity, drop constraint places_key_owner_key",
    );
    for table in ["keys", "marks", "notes", "places"] {
        server.sql(&format!("alter table tenure.{table} drop constraint {table}_pkey"));
    }
    assert_missing(cycle(&client, "old").await, "primary key may be missing");
    server.sql("insert into tenure.keys select * from tenure.keys");

    server.sql(&printed_repair(&url, &["keys (key)", "marks (name)", "notes (key)", "places (key, owner)"]));
    assert!(cycle(&client, "old").await.is_none());
    server.sql("delete from tenure.places");
    let changed = "select string_agg(relname, ',' order by relname) from pg_class
        where relnamespace = 'tenure'::regnamespace and relkind = 'r' and relreplident <> 'd'";
    assert_eq!(server.value(changed).as_deref(), Some("notes,places"));
}

#[test]
fn the_repair_keeps_the_greatest_duplicates_on_mysql() {
    let (server, _) = mariadb();
    let url = with_long_timeout(&server.url());
    let indexes =
        "select concat(table_name, index_name = 'PRIMARY', column_name) from information_schema.statistics
        where table_schema = database() and non_unique = 0 order by 1";
    let before = server.sql(indexes);
    server.sql("alter table tenure_places drop index tenure_places_owner");
    for table in ["meta", "keys", "holds", "places", "notes", "rates", "marks"] {
        server.sql(&format!("alter table tenure_{table} drop primary key"));
    }
    server.sql(&DUPLICATES.replace('@', "tenure_"));
    server.sql(
        "insert into tenure_keys (name, raw, used_us) values ('k', 3, 0), ('k', 8, 0), ('k', 8, 0), ('l', 5, 0)",
    );
    tenure(&["init", &url, "--only", "fence"]).exits(64).says("tenure_marks (name)").omits("tenure_keys");
    let repair = printed_repair(&url, &["tenure_keys (name)", "tenure_marks (name)"]);
    assert!(server.sql(indexes).is_empty());
    assert_eq!(server.value("select count(*) from tenure_keys").as_deref(), Some("4"));

    server.sql(&repair);
    assert_eq!(server.sql(indexes), before);
    assert_eq!(second_column(server.sql(&KEPT.replace('@', "tenure_"))), KEPT_VALUES);
    assert_eq!(server.value("select floor_raw from tenure_meta").as_deref(), Some("77"));
    init(&url);
}

#[tokio::test]
async fn the_repair_works_with_the_named_permissions_and_required_primary_keys_on_mysql() {
    let server = MariadbServer::start(MariadbOptions::default()).unwrap();
    server.spoil();
    let grant = |permissions: &str| {
        server.sql(&format!("grant {permissions} on {}.* to installer", server.database()));
    };
    server.sql("create user installer");
    grant(
        "create, create view, create routine, alter routine, drop, execute, select, insert, update, delete",
    );
    let url = server.url().replace("app@", "installer@");
    init(&with_long_timeout(&url));
    server.sql(
        "alter table tenure_meta drop primary key; insert into tenure_meta select * from tenure_meta;
         alter table tenure_keys drop primary key",
    );
    let requirement = server.try_sql("set global sql_require_primary_key = on");
    requirement.or_else(|_| server.try_sql("set global innodb_force_primary_key = on")).unwrap();

    let repair = printed_repair(&with_long_timeout(&url), &["tenure_meta (one)", "tenure_keys (name)"]);
    assert!(repair.contains("needs CREATE TEMPORARY TABLES and ALTER"), "{repair}");
    grant("create temporary tables, alter");
    let mut session = MySqlConnection::connect(&url).await.unwrap();
    session.execute(sqlx::raw_sql(sqlx::AssertSqlSafe(repair))).await.unwrap();
    init(&with_long_timeout(&url));
    assert!(cycle(&connect(&with_long_timeout(&url)).await, "new").await.is_none());
}

#[tokio::test]
async fn tables_of_another_engine_are_reported_and_converted_on_mysql() {
    let (server, url) = mariadb();
    // MySQL has no other engine that allows a key of this length.
    let engine =
        if server.value("select version()").unwrap().contains("MariaDB") { "Aria" } else { "MyISAM" };
    for table in ["tenure_rates", "tenure_marks"] {
        let key = if engine == "MyISAM" { "drop primary key," } else { "" };
        server.sql(&format!("alter table {table} {key} engine = {engine}"));
    }
    let installer = with_long_timeout(&server.url());
    tenure(&["init", &installer, "--only", "fence"])
        .exits(64)
        .says("the table tenure_marks does not use InnoDB");
    let found = ["the tables tenure_rates, tenure_marks do not use InnoDB"];
    let repair = printed_repair(&url, &found);
    assert_eq!(printed_repair(&installer, &found), repair);
    let script = tenure(&["init", &installer, "--print"]).exits(0).out;
    let mut statements = script.split_once("delimiter //\n").unwrap().1.split("\n//\n");
    let error = statements.find_map(|statement| server.try_sql(statement).err()).unwrap();
    assert!(error.to_string().contains("does not use InnoDB"), "{error}");

    server.sql(&repair);
    let others =
        "select 1 from information_schema.tables where table_schema = database() and engine <> 'InnoDB'";
    assert!(server.sql(others).is_empty());
    init(&url);
    assert!(take(&connect(&url).await).await.is_none());
}
