//! `/ready` tests what an order needs, and not only that the stores reply.

use std::io::Write as _;
use std::net::TcpListener;

use tenure_lab::server::{PostgresOptions, PostgresServer};

use crate::support::TestDatabase;
use crate::support::readiness::selling;
use crate::support::served::{Log, Served, free_port, serve, wait_until};

#[test]
fn a_node_is_not_ready_while_it_may_not_insert_orders_on_postgres() {
    // Without a password the node would log in as the superuser, who has every permission.
    let options = PostgresOptions { password: Some("secret".to_owned()), ..Default::default() };
    let server = PostgresServer::start(options).unwrap();
    let login = server.login();
    let (user, _) = login.split_once(':').unwrap();
    let database = TestDatabase::Postgres(server);
    let node = selling(&database, "memory");

    database.run(&format!("revoke insert on seckill_orders from {user}"));
    wait_until("the node is not ready", || node.get("/ready").0 == 503);
    database.run(&format!("grant insert on seckill_orders to {user}"));
    node.until_ready();
    assert_eq!(node.buy_until_decided("bob").0, 201);
}

#[test]
fn a_node_waits_for_a_mysql_that_has_blocked_its_host() {
    // MariaDB 10.11 sends this packet in place of its greeting.
    const BLOCKED: &[u8] = b"j\0\0\0\xffi\x04Host '127.0.0.2' is blocked because of many connection errors; \
        unblock with 'mariadb-admin flush-hosts'";
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let mut command = serve(&format!("mysql://app@{}/shop", listener.local_addr().unwrap()), "memory");
    let log = Log::of(command.arg("--dev"));
    let node = Served::spawn(&mut command, free_port());
    wait_until("the node reports the block", || {
        if let Ok((mut client, _)) = listener.accept() {
            client.write_all(BLOCKED).unwrap();
        }
        log.text().contains("flush-hosts")
    });
    assert!(log.text().contains("until the database is available"), "{}", log.text());
    wait_until("the node runs", || node.answer("GET", "/health", &[], "").is_some());
}
