//! An application's object with one of Tenure's names is rejected before anything is created or changed.

use std::process::Command;

use tenure_lab::server::MariadbServer;

use crate::support::{Launch, Setup, tenure, with_long_timeout};

#[test]
fn an_sqlite_file_of_another_program_is_not_modified() {
    let setup = Setup::new();
    let create = "import sqlite3, sys; sqlite3.connect(sys.argv[1]).executescript(sys.argv[2])";
    for (name, script) in [
        ("table", "create table notes (i)"),
        ("view", "create view state as select 1"),
        ("near", "create table sqlitex (i)"),
        ("empty", "pragma application_id = 7"),
    ] {
        let file = setup.file(name);
        Command::new("python3").args(["-c", create]).arg(&file).arg(script).exits(0);
        let before = std::fs::read(&file).unwrap();
        let url = format!("sqlite:{}", file.display());
        setup.run_on(&url, &["k", "--", "true"]).exits(64).says("belongs to another program");
        assert!(std::fs::read(&file).unwrap() == before, "{script}");
    }
}

#[test]
fn init_rejects_a_postgres_schema_with_a_clashing_object() {
    let setup = Setup::new();
    let server = &setup.stores().postgres;
    let login = server.login();
    let user = login.split(':').next().unwrap();
    for (schema, script, named) in [
        ("clash_enum", "create type @.keys as enum ('a')", "type keys"),
        ("clash_domain", "create domain @.marks as int", "type marks"),
        ("clash_marks", "create table @.marks (name text, grade int)", "marks"),
        (
            "clash_index",
            "create table @.t (i int); create index session_holds_key on @.t (i)",
            "session_holds_key",
        ),
    ] {
        let script = script.replace('@', schema);
        server.sql(&format!("create schema {schema} authorization {user}; {script}"));
        let url = format!("{}&schema={schema}", with_long_timeout(&server.url()));
        tenure(&["init", &url]).exits(64).says(named).says("nothing was created");
        assert_eq!(server.value(&format!("select count(to_regclass('{schema}.meta'))")).unwrap(), "0");
    }
}

#[test]
fn a_foreign_table_of_marks_is_reported_on_mysql() {
    let server = MariadbServer::start(Default::default()).unwrap();
    server.sql("create table tenure_marks (name text, grade int)");
    let url = with_long_timeout(&server.url());
    tenure(&["init", &url]).exits(64).says("tenure_marks").says("nothing was created");
    let tables =
        server.value("select count(*) from information_schema.tables where table_schema = database()");
    assert_eq!(tables.unwrap(), "1");
    for words in [&["init", "--only", "fence"][..], &["fence", "show", "-"]] {
        tenure(words).env("TENURE_URL", &url).exits(64).says("is not Tenure's table");
    }
}
