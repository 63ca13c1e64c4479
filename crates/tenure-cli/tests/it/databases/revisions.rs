//! Outdated procedures block the acquires of new clients, until `init` has replaced them.

use std::io::Write as _;
use std::process::Command;

use serde_json::{Value, json};
use tenure_lab::proxy::{Opaque, Proxy, Verdict};
use tenure_lab::server::{MariadbServer, PostgresServer};

use super::superuser_url;
use crate::examined::{assert_levels, examined};
use crate::piped::Piped;
use crate::support::{Launch, tenure, until, with_long_timeout};

const MARIADB_REVISION_1: &str = include_str!("../../../../tenure-testkit/tests/it/mariadb/revision_1.sql");

fn run(url: &str) -> Command {
    tenure(&["run", "--engine", url, "k", "--", "echo", "ran"])
}

/// `client_urls` name a user who may take locks, and `admin_url` one who may run `init`.
fn outdated_until_init(client_urls: &[String], admin_url: &str) {
    for url in client_urls {
        run(url).exits(64).says("are outdated").says("tenure init URL").prints("");
        tenure(&["who", "--engine", url]).exits(0);
        let (report, status) = examined(&[url]);
        assert_levels(&report, &[("procedures", "error"), ("grants", "error")]);
        assert_eq!(status, 1);
        tenure(&["init", url]).exits(69).says("are outdated").says("tenure init URL").prints("");
    }
    tenure(&["init", admin_url]).exits(0);
    for url in client_urls {
        run(url).exits(0).shows("ran");
        tenure(&["init", url]).exits(0);
        assert_levels(&examined(&[url]).0, &[("procedures", "ok")]);
    }
}

#[test]
fn an_older_init_is_noticed_on_mysql() {
    let server = MariadbServer::start(Default::default()).unwrap();
    server.spoil();
    server.sql(&format!("create user client; grant execute on {}.* to client", server.database()));
    let admin_url = superuser_url(&server);
    tenure(&["init", &admin_url]).exits(0).says("can write despite read_only");
    for statement in MARIADB_REVISION_1.split("\n//\n") {
        server.sql(statement);
    }
    let client_url = with_long_timeout(&server.url().replace("app@", "client@"));
    outdated_until_init(&[client_url], &admin_url);
}

#[test]
fn invisible_procedures_are_not_outdated() {
    let server = MariadbServer::start(Default::default()).unwrap();
    server.spoil();
    tenure(&["init", &superuser_url(&server)]).exits(0);
    server.sql("create user client");
    for name in ["version", "fly", "fly_rows", "renew", "renew_rows", "check_writable"] {
        server.sql(&format!("grant execute on procedure tenure_{name} to client"));
    }
    let client_url = with_long_timeout(&server.url().replace("app@", "client@"));
    run(&client_url).exits(0).shows("ran");
    tenure(&["init", &client_url]).exits(0);
    server.sql("alter procedure tenure_fly comment 'tenure revision 12'");
    run(&client_url).exits(64).says("revision 12");
    tenure(&["init", &client_url]).exits(69).says("are outdated");
}

#[test]
fn doctor_reports_who_can_write_to_a_demoted_primary() {
    let server = MariadbServer::start(Default::default()).unwrap();
    let client_url = with_long_timeout(&server.url());
    let admin_url = superuser_url(&server);
    tenure(&["init", &client_url]).exits(0).omits("read_only");
    assert_levels(&examined(&[&client_url]).0, &[("switchover", "ok")]);
    assert_levels(&examined(&[&admin_url]).0, &[("switchover", "warning")]);
    server.sql("drop procedure tenure_version");
    tenure(&["init", &admin_url]).exits(0);
    assert_levels(&examined(&[&client_url]).0, &[("switchover", "note")]);
}

#[test]
fn an_older_init_is_noticed_on_postgres() {
    let server = PostgresServer::start(Default::default()).unwrap();
    server.spoil();
    let admin_url = with_long_timeout(&server.url());
    tenure(&["init", &admin_url]).exits(0);
    server.sql(
        "create role client login password 'x'; grant usage on schema tenure to client; \
         grant select, insert, update, delete on all tables in schema tenure to client; \
         grant usage, select, update on all sequences in schema tenure to client",
    );
    let row_versions =
        || server.sql("select xmin from pg_proc where pronamespace = 'tenure'::regnamespace order by oid");
    let before = row_versions();
    tenure(&["init", &admin_url]).exits(0);
    assert_eq!(row_versions(), before, "current functions were replaced");

    // An older init replaces the bodies, and leaves everything else.
    let script = tenure(&["init", &admin_url, "--print"]).exits(0).out;
    server.sql(&script.replace("tenure revision", "no revision"));
    let client_url = admin_url.replace("postgres@", "client:x@");
    outdated_until_init(&[client_url.clone(), client_url + "&hold=session"], &admin_url);
}

#[test]
fn routines_with_other_comments_are_current() {
    let script_with_other_comments = |url: &str| {
        let script = tenure(&["init", url, "--print"]).exits(0).out;
        assert!(script.contains("    -- "), "the routines have no comments");
        script.replace("    -- ", "    -- Reworded: ")
    };
    let postgres = PostgresServer::start(Default::default()).unwrap();
    postgres.sql(&script_with_other_comments(&postgres.url()));
    let mariadb = MariadbServer::start(Default::default()).unwrap();
    let script = script_with_other_comments(&mariadb.url());
    let (_, statements) = script.split_once("delimiter //\n").unwrap();
    let (statements, _) = statements.split_once("delimiter ;\n").unwrap();
    for statement in statements.split_terminator("\n//\n") {
        mariadb.sql(statement);
    }
    for url in [postgres.url(), mariadb.url()] {
        assert_levels(&examined(&[&with_long_timeout(&url)]).0, &[("procedures", "ok")]);
    }
}

#[test]
fn the_helper_keeps_the_lock_of_an_unconfirmed_leader_until_the_program_releases_it() {
    let server = PostgresServer::start(Default::default()).unwrap();
    tenure(&["init", &server.url()]).exits(0);
    server.sql("drop function tenure.update_lock");
    let proxy = Proxy::start(server.address(), Opaque).unwrap();
    proxy.rule(|message| {
        if message.holds("second value") && !message.holds("update_lock") {
            Verdict::Cut
        } else {
            Verdict::Pass
        }
    });
    let url = server.url_at(proxy.address()) + "?timeout=60s";
    let mut helper = Piped::tenure(&["hold", "--many", "--protocol", "2", "--engine", &url]);
    let send = |helper: &mut Piped, request: Value| writeln!(helper.input(), "{request}").unwrap();
    let skip_to = |helper: &mut Piped, id: u32, event: &str| {
        std::iter::repeat_with(|| helper.json())
            .find(|line| line["id"] == id && line["event"] == event)
            .unwrap()
    };
    send(&mut helper, json!({"id": 1, "op": "campaign", "key": "k", "value": "first", "ttl_ms": 3_600_000}));
    skip_to(&mut helper, 1, "granted");
    send(&mut helper, json!({"id": 2, "op": "proclaim", "lease": 1, "value": "second value"}));
    assert_eq!(skip_to(&mut helper, 1, "lost")["cause"], "expired");
    let rival = || tenure(&["run", "--no-wait", "--engine", &server.url(), "k", "--", "true"]);
    rival().exits(75);
    send(&mut helper, json!({"id": 1, "op": "release"}));
    until("the lock is released", || {
        server.sql("select 1 from tenure.keys where owner is not null").is_empty()
    });
}
