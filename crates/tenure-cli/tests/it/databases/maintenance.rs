//! Pruning, and the commands of an operator behind a pooler or alongside other applications' data.

use std::time::Duration;

use tenure_lab::server::{MariadbServer, PgBouncer, PostgresServer};

use super::UNTIL_GO;
use crate::examined::{assert_levels, examined};
use crate::support::{Launch, Setup, init, tenure, until, with_long_timeout};

const HOUR: Duration = Duration::from_secs(3600);

#[test]
fn prune_removes_the_rows_of_session_locks() {
    let setup = Setup::new();
    let server = PostgresServer::start(Default::default()).unwrap();
    let url = &format!("{}&hold=session", with_long_timeout(&server.url()));
    init(url);
    setup.run_on(url, &["idle", "--", "true"]).exits(0);
    let holder = setup.sh_on(url, &["--ttl", "1h", "held"], &format!("touch held; {UNTIL_GO}"));
    until("the lock is held", || setup.file("held").exists());
    assert_eq!(tenure(&["prune", url, "--idle", "1h", "--json"]).exits(0).json()["removed"], 0);
    assert_eq!(tenure(&["prune", url, "--idle", "0s", "--json"]).exits(0).json()["removed"], 1);
    assert_eq!(server.sql("select key from tenure.session_holds"), [[Some("held".to_owned())]]);
    setup.write("go", "");
    holder.exits(0);
}

#[test]
fn marks_can_be_reset_repeatedly_behind_a_pooler() {
    let server = PostgresServer::start(Default::default()).unwrap();
    init(&server.url());
    let pooler = PgBouncer::start(&server, HOUR).unwrap();
    let url = &server.url_at(pooler.address());
    for _ in 0..3 {
        server.sql("insert into tenure.marks values ('account', 'redis', '', 'k', 1024, 0)");
        tenure(&["fence", "reset", url, "account", "--force"]).exits(0).shows("reset \"account\"");
    }
}

#[test]
fn a_login_that_a_pooler_rejects_is_not_retried() {
    let setup = Setup::new();
    let server = PostgresServer::start(Default::default()).unwrap();
    let users = server.folder().join("pooler-users");
    std::fs::write(&users, "\"postgres\" \"right\"\n").unwrap();
    for method in ["md5", "scram-sha-256"] {
        let settings = format!("auth_type = {method}\nauth_file = {}", users.display());
        let pooler = PgBouncer::start_with(&server, HOUR, &settings).unwrap();
        for login in ["postgres:wrong@", "stranger:wrong@"] {
            let url = &with_long_timeout(&server.url_at(pooler.address()).replace("postgres@", login));
            tenure(&["fence", "show", url]).exits(69).says("check the user and password");
            setup.run_on(url, &["--outlast", "1h", "k", "--", "true"]).exits(69).says("check the user");
        }
    }
}

#[test]
fn commands_work_beside_the_tables_and_procedures_of_other_applications() {
    let setup = Setup::new();
    let postgres = PostgresServer::start(Default::default()).unwrap();
    postgres.sql(
        "create table keys (key text); create table meta (version int); insert into keys values ('theirs'); \
         create function look(text) returns int language sql as 'select 1'; \
         create schema tenure; create table tenure.orders (id int)",
    );
    let mariadb = MariadbServer::start(Default::default()).unwrap();
    mariadb.sql("create table tenure_orders (name text); insert into tenure_orders values ('theirs')");
    mariadb.sql("create procedure tenure_report() select 1");
    mariadb.sql("create function tenure_fly() returns int deterministic return 1");
    for url in [with_long_timeout(&postgres.url()), with_long_timeout(&mariadb.url())] {
        init(&url);
        let holder = setup.sh_on(&url, &["--ttl", "1h", "ours"], &format!("touch held; {UNTIL_GO}"));
        until("the lock is held", || setup.file("held").exists());
        tenure(&["who", "--engine", &url]).exits(0).shows("ours").omits("theirs");
        assert_levels(&examined(&[&url]).0, &[("procedures", "ok")]);
        tenure(&["release", "--engine", &url, "ours", "--force"]).exits(0);
        tenure(&["who", "--engine", &url]).exits(0).prints("");
        setup.write("go", "");
        holder.end();
        setup.remove(&["go", "held"]);
    }
}
