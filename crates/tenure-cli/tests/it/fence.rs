//! `tenure fence` and `tenure init --only fence` on PostgreSQL, MariaDB and SQLite. The library sets the high-water
//! marks.

use serde_json::json;
use sqlx::Connection as _;
use tempfile::TempDir;
use tenure::Key;
use tenure::engine::Mode;
use tenure::fence::sql::{Database, Fence};
use tenure::fence::{FenceError, Stamp};
use tenure_lab::server::{MariadbServer, PostgresOptions, PostgresServer};

use crate::support::{End, Launch, tenure, with_long_timeout};

fn stamp(key: &str, mode: Mode, token: u64) -> Stamp {
    Stamp::new("redis", Key::new(key).unwrap(), mode, token.to_string().parse().unwrap()).unwrap()
}

/// Enters the fence through the library, as an application does.
async fn enter<DB>(url: &str, name: &str, stamp: Stamp) -> Result<(), FenceError>
where
    DB: Database,
    DB::Connection: sqlx::Connection<Database = DB>,
{
    let mut connection = DB::Connection::connect(url).await.unwrap();
    let mut transaction = connection.begin().await.unwrap();
    Fence::<DB>::new().enter(&mut transaction, name, stamp).await?;
    transaction.commit().await.unwrap();
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn enter_by_scheme(url: &str, name: &str, stamp: Stamp) -> Result<(), FenceError> {
    match url.split_once(':') {
        Some(("sqlite", _)) => enter::<sqlx::Sqlite>(url, name, stamp).await,
        Some(("mysql", _)) => enter::<sqlx::MySql>(url, name, stamp).await,
        _ => enter::<sqlx::Postgres>(url, name, stamp).await,
    }
}

/// The URL of an empty database in a file.
fn sqlite(folder: &TempDir) -> String {
    let file = folder.path().join("app.sqlite");
    std::fs::write(&file, "").unwrap();
    format!("sqlite:{}", file.display())
}

/// Runs a command that must exit with status 0.
#[track_caller]
fn succeeds(words: &[&str]) -> End {
    tenure(words).exits(0)
}

#[test]
fn high_water_marks_are_shown_and_reset() {
    let folder = TempDir::new().unwrap();
    let postgres = PostgresServer::start(Default::default()).unwrap();
    let mariadb = MariadbServer::start(Default::default()).unwrap();
    for url in [sqlite(&folder), postgres.url(), mariadb.url()] {
        for _ in 0..2 {
            let end = succeeds(&["init", &url, "--only", "fence"]);
            assert!(end.out.ends_with(" is ready for fences\n") && end.err.is_empty(), "{end:?}");
        }
        let end = succeeds(&["fence", "show", &url]);
        assert!(end.out.is_empty() && end.err.starts_with("tenure: there are no marks on "), "{end:?}");

        enter_by_scheme(&url, "account/7", stamp("locks/7", Mode::Exclusive, 9_007_199_254_740_993)).unwrap();
        enter_by_scheme(&url, "account/8", stamp("locks/8", Mode::Shared, 2048).in_realm("eu").unwrap())
            .unwrap();
        let row = succeeds(&["fence", "show", &url, "account/7", "--json"]).json();
        let wanted = json!({ "v": 1, "resource": "account/7", "engine": "redis", "realm": null, "key": "locks/7",
            "writers": "9007199254740993", "readers": "0" });
        assert_eq!(row, wanted);
        let end = succeeds(&["fence", "show", &url, "--starts-with", "account/"]);
        let lines: Vec<Vec<&str>> = end.out.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(lines[0], ["RESOURCE", "WRITERS", "READERS", "KEY", "ENGINE", "REALM"]);
        assert_eq!(lines[1], ["account/7", "9007199254740993", "-", "locks/7", "redis"]);
        assert_eq!(lines[2], ["account/8", "-", "2048", "locks/8", "redis", "eu"]);
        let end = succeeds(&["fence", "show", &url, "--limit", "1"]);
        end.says("only 1 marks are shown");
        assert_eq!(end.out.lines().count(), 2);

        let early = || stamp("locks/7", Mode::Exclusive, 1024);
        assert!(enter_by_scheme(&url, "account/7", early()).unwrap_err().is_stale());
        tenure(&["fence", "reset", &url, "account/7"]).exits(64).prints("").says("--force");
        let end = succeeds(&["fence", "reset", &url, "account/7", "--force"]);
        end.prints("reset \"account/7\"; its mark was: writers 9007199254740993, readers 0, key \"locks/7\" on redis\n");
        end.says("until then, the resource accepts stale holders");
        succeeds(&["fence", "reset", &url, "account/7", "--force"])
            .prints("")
            .says("there is nothing to reset");
        enter_by_scheme(&url, "account/7", early()).unwrap();
        succeeds(&["fence", "show", &url, "account/9"]).says("there is no mark for \"account/9\"");
    }
}

/// The printed SQL is what `init` would run: a database that an administrator prepared with it is ready.
#[test]
fn the_printed_sql_suffices_and_printing_needs_no_connection() {
    let postgres = PostgresServer::start(Default::default()).unwrap();
    let nowhere = "postgres://user:secret@127.0.0.1:1/app";
    let script = succeeds(&["init", nowhere, "--only", "fence", "--print"]).out;
    assert!(!script.contains("secret"), "{script}");
    postgres.sql(&script);
    succeeds(&["init", &postgres.url(), "--only", "fence"]);
    enter_by_scheme(&postgres.url(), "a", stamp("k", Mode::Exclusive, 1)).unwrap();
    assert_eq!(succeeds(&["fence", "show", &postgres.url(), "--json"]).out.lines().count(), 1);
}

#[test]
fn a_postgres_standby_shows_its_marks_and_explains_why_it_cannot_change_them() {
    let primary = PostgresServer::start(Default::default()).unwrap();
    succeeds(&["init", &with_long_timeout(&primary.url()), "--only", "fence"]);
    enter_by_scheme(&primary.url(), "account", stamp("k", Mode::Exclusive, 1024)).unwrap();
    let standby = primary.standby().unwrap();
    let url = with_long_timeout(&standby.url());
    succeeds(&["fence", "show", &url]).shows("account");
    tenure(&["fence", "reset", &url, "account", "--force"]).exits(69).says("connect to the primary");
    tenure(&["init", &format!("{url}&schema=other"), "--only", "fence"])
        .exits(69)
        .says("connect to the primary");
}

/// Without a verified certificate, only channel binding authenticates the server.
#[test]
fn channel_binding_is_honored() {
    for (tls, query, status) in [(true, "verify=no&", 0), (false, "", 69)] {
        let options = PostgresOptions { tls, password: Some("x".to_owned()), ..Default::default() };
        let server = PostgresServer::start(options).unwrap();
        let url = format!("{}?{query}channel_binding=require&timeout=60s", server.url());
        tenure(&["init", &url, "--only", "fence"]).exits(status);
        tenure(&["fence", "show", &url]).exits(status);
    }
}

#[test]
fn a_custom_schema_is_separate() {
    let postgres = PostgresServer::start(Default::default()).unwrap();
    let url = format!("{}?schema=Own", postgres.url());
    succeeds(&["init", &url, "--only", "fence"]);
    assert!(succeeds(&["fence", "show", &url]).out.is_empty());
    tenure(&["fence", "show", &postgres.url()])
        .exits(64)
        .says("the table ")
        .says("does not exist")
        .says("run: tenure init");
}

#[test]
fn errors_are_reported_without_secrets() {
    let folder = TempDir::new().unwrap();
    let closed =
        PostgresServer::start(PostgresOptions { password: Some("right".to_owned()), ..Default::default() });
    let wrong = closed.as_ref().unwrap().url().replace(":right@", ":secret@");
    let missing = format!("sqlite:{}", folder.path().join("none.sqlite").display());
    for (words, code, reason) in [
        (&["fence", "show", "postgres://u:secret@127.0.0.1:1/d"][..], 69, "connect"),
        (&["fence", "show", &wrong], 69, "password"),
        (&["init", &wrong, "--only", "fence"], 69, "password"),
        (&["fence", "show", &missing], 69, "unable to open"),
        (&["fence", "show", "memory:"], 64, "the URL must begin with"),
        (&["fence", "show", "-"], 64, "set TENURE_URL or TENURE_URL_FILE"),
        (&["fence", "show", "mysql://u:secret@h/d?tls=maybe"], 64, "verify-ca or verify-full"),
        (&["fence", "reset", "sqlite:x"], 64, "RESOURCE"),
        (&["init", "memory:", "--only", "fence"], 64, "only in an SQL database"),
        (&["init", "nonsense:secret"], 64, "no engine is known"),
    ] {
        tenure(words).exits(code).says(reason).prints("").omits("secret");
    }
    assert!(!folder.path().join("none.sqlite").exists(), "a mistyped path must not create a file");
}

#[test]
fn a_url_with_a_password_can_be_in_a_file() {
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("url");
    let url = sqlite(&folder);
    std::fs::write(&file, &url).unwrap();
    succeeds(&["init", &url, "--only", "fence"]);
    tenure(&["fence", "show", "-"]).env("TENURE_URL_FILE", &file).exits(0);
}

#[test]
fn a_path_is_parsed_as_the_engine_parses_it() {
    let folder = TempDir::new().unwrap();
    let database = folder.path().join("our app, 100%?.sqlite");
    std::fs::write(&database, "").unwrap();
    let url = &tenure::engine::sqlite::url_of(&database);
    succeeds(&["init", url, "--only", "fence"]);
    assert_ne!(std::fs::metadata(&database).unwrap().len(), 0, "the table is in that file");
    succeeds(&["fence", "show", url]);
}

#[cfg(feature = "lab")]
#[test]
fn the_bench_stores_its_marks_next_to_the_locks_and_removes_them() {
    let folder = TempDir::new().unwrap();
    // This name would refer to another folder if it were decoded twice.
    let place = folder.path().join("our locks %41");
    std::fs::create_dir(&place).unwrap();
    let url = &tenure::engine::sqlite::url_of(&place.join("locks.sqlite"));
    let end = succeeds(&["bench", url, "--quick", "--only", "fence", "--json"]);
    assert!(end.out.contains("fenced_p50_ms"), "{end:?}");
    for entry in std::fs::read_dir(&place).unwrap() {
        let name = entry.unwrap().file_name();
        assert!(!name.to_string_lossy().contains("tenure-bench"), "{name:?} is left");
    }
}

#[test]
fn engines_without_a_schema_need_no_init() {
    for url in ["memory:", "sqlite:nowhere.sqlite", "redis://127.0.0.1:1"] {
        assert_eq!(succeeds(&["init", url]).out, format!("{url} needs no initialization\n"));
        let row = succeeds(&["init", url, "--json"]).json();
        assert_eq!(row, json!({ "v": 1, "url": url, "part": "locks", "needed": false }));
        assert!(succeeds(&["init", url, "--print"]).out.starts_with("-- "));
    }
    assert!(!std::path::Path::new("nowhere.sqlite").exists(), "init created a file");
}
