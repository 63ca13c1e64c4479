//! Installing the schema, and the database settings that its functions reject.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_script_can_be_repeated_and_run_concurrently() {
    let server = PostgresServer::start(PostgresOptions::default()).unwrap();
    let init = async || {
        let mut to = PgConnection::connect_with(&server.superuser()).await.unwrap();
        execute(&mut to, &script()).await;
    };
    tokio::join!(init(), init(), init(), init());
    let to = &mut connect(&server).await;
    one(to, claim("a", 1)).await;
    one(to, join("a", 2)).await;
    server.sql(&script());
    assert_eq!(look(to, "a").await, (vec![1], vec![2]), "to make it again changes nothing");
    let versions = server.value("select count(*) || ' ' || max(version) from tenure.meta");
    assert_eq!(versions.as_deref(), Some("1 1"));
}

/// The objects in an application's schema are neither replaced nor mistaken for Tenure's.
#[tokio::test]
async fn the_objects_of_other_applications_are_left_alone() {
    for theirs in
        ["create function clock() returns int language sql as 'select 7'", "create table notes (id int)"]
    {
        let server = PostgresServer::start(PostgresOptions::default()).unwrap();
        server.sql(theirs);
        let url = format!("{}?schema=public&timeout=60s", server.url());
        let error = tenure::init(&url).await.unwrap_err();
        assert_error(&error, tenure::ErrorKind::Unsupported, "nothing was created");
        let made =
            "select count(*) from pg_class where relnamespace = 'public'::regnamespace and relkind = 'r'";
        assert_eq!(server.value(made).as_deref(), Some(if theirs.contains("table") { "1" } else { "0" }));
        if theirs.contains("clock") {
            assert_eq!(server.value("select clock()").as_deref(), Some("7"));
        }
        // Objects with other names do not prevent the installation.
        server
            .sql("drop function if exists clock(); drop table if exists notes; create table orders (id int)");
        tenure::init(&url).await.unwrap();
        tenure::init(&url).await.unwrap();
        take_a_turn(client(&url).await.mutex("k")).await;
    }
}

/// An application's container may run `init` each time it starts.
#[tokio::test]
async fn init_needs_no_create_privilege_if_the_schema_is_current() {
    let options = PostgresOptions { password: Some("secret".to_owned()), ..PostgresOptions::default() };
    let server = server_with(options);
    server.sql(
        "alter schema tenure owner to postgres; grant usage on schema tenure to app;
         grant select, insert, update, delete on all tables in schema tenure to app;
         grant execute on all functions in schema tenure to app;
         do $$ begin execute format('alter database %I owner to postgres', current_database()); end $$",
    );
    tenure::init(server.url()).await.unwrap();
    server.sql("drop schema tenure cascade");
    assert_eq!(tenure::init(server.url()).await.unwrap_err().kind(), tenure::ErrorKind::Denied);
}

#[tokio::test]
async fn another_version_is_left_alone() {
    let server = server();
    server.sql("update tenure.meta set version = 7; drop function tenure.look");
    let error = server.try_sql(&script()).unwrap_err().to_string();
    assert!(error.contains("version 7"), "{error}");
    has_no_rows(&server, "pg_proc where proname = 'look' and pronamespace = 'tenure'::regnamespace");
}

#[tokio::test]
async fn other_isolation_levels_are_rejected() {
    let server = server();
    for level in ["serializable", "repeatable read"] {
        let mut to = connect(&server).await;
        execute(&mut to, &format!("set default_transaction_isolation = '{level}'")).await;
        let error = try_send(&mut to, false, &[claim("a", 1)]).await.unwrap_err().to_string();
        assert!(error.contains("read committed") && error.contains(level), "{error}");
    }
}

/// A database of another encoding could not keep every key.
#[tokio::test]
async fn another_encoding_is_rejected() {
    let server = PostgresServer::start(PostgresOptions::default()).unwrap();
    server.spoil();
    server.sql("create database latin encoding 'LATIN1' template template0");
    let mut to = PgConnection::connect_with(&server.superuser().database("latin")).await.unwrap();
    let error = sqlx::raw_sql(AssertSqlSafe(script())).execute(&mut to).await.unwrap_err().to_string();
    assert!(error.contains("UTF-8"), "{error}");
}

#[tokio::test]
async fn grants_that_predate_a_function_suffice_for_earlier_programs() {
    let server =
        server_with(PostgresOptions { password: Some("secret".to_owned()), ..PostgresOptions::default() });
    server.sql(
        "grant usage on schema tenure to app;
         grant select, insert, update, delete on all tables in schema tenure to app;
         revoke execute on function tenure.update_lock, tenure.record_page from public, app",
    );
    let tenure = client(&format!("{}?timeout=60s", server.url())).await;
    let leadership = tenure.election("leader").campaign("first").await.unwrap();
    leadership.proclaim("second").await.unwrap();
    assert!(tenure.mutex("k").acquire().await.unwrap().downgrade().await.unwrap().is_held());
    assert_eq!(tenure.list_jobs("").next().await.unwrap_err().kind(), tenure::ErrorKind::Denied);
}

/// Newer functions are called by older ones, whose grants must suffice.
#[tokio::test]
async fn an_update_needs_no_further_grants() {
    let server =
        server_with(PostgresOptions { password: Some("secret".to_owned()), ..PostgresOptions::default() });
    server.sql(
        "grant usage on schema tenure to app;
         grant select, insert, update, delete on all tables in schema tenure to app;
         grant execute on all functions in schema tenure to app;
         alter default privileges revoke execute on functions from public;
         drop function tenure.send_deferred_notifications, tenure.execute_with_queue, tenure.inspect,
            tenure.renew_alone",
    );
    server.sql(&script());
    let to = &mut connect(&server).await;
    assert_eq!(one(to, claim("a", 1)).await.verdict, GRANTED);
    assert_eq!(one(to, join("a", 2)).await.verdict, BUSY);
    assert_eq!(look(to, "a").await.0, [1]);
    assert_eq!(send(to, &[]).await, []);
}
