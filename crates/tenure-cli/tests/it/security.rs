//! Requests for security whose effect depends on the environment or on files.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;
use tenure_lab::proxy::{Opaque, Proxy};
use tenure_lab::server::{
    MariadbOptions, MariadbServer, PostgresOptions, PostgresServer, RedisOptions, RedisServer,
};

use crate::support::{Launch, tenure, with_long_timeout};

const WRONG_NAME: &str = "for another name";
const UNTRUSTED: &str = "no trusted authority";

/// A machine whose system trusts a server's certificate.
struct Machine {
    home: TempDir,
    trusted: PathBuf,
    /// Serves the certificate at an address that it does not name.
    other_host: Proxy,
}

impl Machine {
    fn trusting(trusted: PathBuf, server: SocketAddr) -> Machine {
        Machine { home: TempDir::new().unwrap(), trusted, other_host: Proxy::beside(server, Opaque).unwrap() }
    }

    /// Builds a command in which the word `URL` stands for the URL.
    fn command(&self, line: &str, url: &str) -> Command {
        let url = with_long_timeout(url);
        let words: Vec<&str> = line.split(' ').map(|word| if word == "URL" { &url } else { word }).collect();
        let mut command = tenure(&words);
        command.env("HOME", self.home.path()).env("SSL_CERT_FILE", &self.trusted).env_remove("PGSSLROOTCERT");
        command
    }

    fn rejects_on_every_connection(&self, url: &str, reason: &str) {
        for line in ["run --engine URL k -- true", "init URL", "prune URL", "fence show URL r", "doctor URL"]
        {
            self.command(line, url).exits(69).says(reason);
        }
    }
}

fn postgres() -> PostgresServer {
    PostgresServer::start(PostgresOptions { tls: true, password: Some("x".to_owned()), ..Default::default() })
        .unwrap()
}

fn redis() -> RedisServer {
    RedisServer::start(RedisOptions { tls: true, ..Default::default() }).unwrap()
}

#[test]
fn verify_ca_without_an_authority_checks_the_name_on_postgres() {
    let server = postgres();
    let machine = Machine::trusting(server.certificate(), server.address());
    for query in ["?sslmode=verify-ca", "?sslmode=verify-ca&sslrootcert=system", "?sslrootcert=system"] {
        machine.command("init URL", &(server.url() + query)).exits(0);
        machine
            .rejects_on_every_connection(&(server.url_at(machine.other_host.address()) + query), WRONG_NAME);
    }
}

#[test]
fn verify_ca_without_an_authority_checks_the_name_on_mysql() {
    let options = MariadbOptions { tls: true, password: Some("x".to_owned()), ..Default::default() };
    let server = MariadbServer::start(options).unwrap();
    let machine = Machine::trusting(server.certificate(), server.address());
    let query = "?ssl-mode=VERIFY_CA";
    machine.command("init URL", &(server.url() + query)).exits(0);
    machine.rejects_on_every_connection(&(server.url_at(machine.other_host.address()) + query), WRONG_NAME);
}

#[test]
fn tls_require_verifies_mysql_on_every_connection() {
    let options = MariadbOptions { tls: true, password: Some("x".to_owned()), ..Default::default() };
    let server = MariadbServer::start(options).unwrap();
    let unrelated = redis();
    let machine = Machine::trusting(unrelated.certificate(), server.address());
    let url = server.url() + "?tls=require";
    machine.rejects_on_every_connection(&url, UNTRUSTED);
    machine.command("init --only fence URL", &url).exits(69).says(UNTRUSTED);
    machine
        .command("init --only fence URL", &format!("{url}&ca={}", server.certificate().display()))
        .exits(0);
}

#[test]
fn a_required_certificate_is_never_replaced_by_plain_text() {
    let server = redis();
    let address = server.tls_address().unwrap();
    let machine = Machine::trusting(server.certificate(), address);
    for line in ["run --engine URL k -- true", "who --engine URL", "doctor URL"] {
        let plain = format!("redis://{}?ssl_cert_reqs=required", server.address());
        machine.command(line, &plain).exits(64).says("rediss://");
    }
    machine.command("who --engine URL", &format!("rediss://{address}?ssl_cert_reqs=required")).exits(0);
}

#[test]
fn verify_ca_without_an_authority_checks_the_name_on_redis() {
    let server = redis();
    let address = server.tls_address().unwrap();
    let machine = Machine::trusting(server.certificate(), address);
    let who = |address| machine.command("who --engine URL", &format!("rediss://{address}?sslmode=verify-ca"));
    who(address).exits(0);
    // libpq's variable applies to no other store.
    who(machine.other_host.address()).env("PGSSLROOTCERT", server.certificate()).exits(69).says(WRONG_NAME);
}

#[test]
fn verify_ca_trusts_only_the_authority_that_libpq_would() {
    let server = postgres();
    let unrelated = redis();
    let machine = Machine::trusting(server.certificate(), server.address());
    let url = server.url() + "?sslmode=verify-ca";
    let other_host = server.url_at(machine.other_host.address()) + "?sslmode=verify-ca";
    let init = |url: &str| machine.command("init URL", url);
    let file = machine.home.path().join(".postgresql/root.crt");
    std::fs::create_dir(file.parent().unwrap()).unwrap();
    std::fs::copy(server.certificate(), &file).unwrap();
    init(&other_host).exits(0);
    init(&other_host).env("PGSSLROOTCERT", "").exits(0);
    init(&other_host).env("PGSSLROOTCERT", "system").exits(69).says(WRONG_NAME);
    init(&url).env("PGSSLROOTCERT", unrelated.certificate()).exits(69).says(UNTRUSTED);
    init(&url).env("PGSSLROOTCERT", "missing.pem").exits(64).says("PGSSLROOTCERT");

    std::fs::copy(unrelated.certificate(), &file).unwrap();
    machine.rejects_on_every_connection(&url, UNTRUSTED);
    init(&other_host).env("PGSSLROOTCERT", server.certificate()).exits(0);
    init(&format!("{url}&sslrootcert=system")).exits(0);
    init(&(server.url() + "?sslmode=verify-full")).exits(0);
}

#[test]
fn sqlite_creates_no_file_against_its_url() {
    let folder = TempDir::new().unwrap();
    let run = |query: &str| {
        let mut command =
            tenure(&["run", "-v", "--engine", &format!("sqlite:locks?{query}"), "k", "--", "true"]);
        command.current_dir(&folder);
        command
    };
    for query in ["mode=rw", "Mode=RW", "mode=rwc&mode=rw"] {
        run(query).exits(64).says("mode=rw");
    }
    for pragma in ["key('s3cret')", "KEY%3Ds3cret", "main.hexkey=s3cret", "foreign_keys(1);%20rekey(s3cret)"]
    {
        let end = run(&format!("_pragma={pragma}")).finish();
        assert!(
            end.code() == 64 && end.err.contains("cannot encrypt") && !end.err.contains("s3cret"),
            "{end:?}"
        );
    }
    assert_eq!(std::fs::read_dir(&folder).unwrap().count(), 0);
    run("mode=rwc&_pragma=foreign_keys(1)").exits(0);
    run("mode=rw").exits(0);
}
