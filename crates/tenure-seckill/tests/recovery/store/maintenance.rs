//! Routine maintenance of a store whose clients keep running.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use tenure_lab::server::{MariadbServer, PostgresServer};

use super::{Server, Store, command};

impl Store {
    /// Replaces the self-signed certificate, which is also the authority in the clients' URLs.
    pub(crate) fn renew_certificate(&self) {
        // No client connects while the server and the file disagree, because `elect` must exit if it is rejected.
        self.disconnect();
        let renewed = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let certificate = self.server.certificate();
        fs::write(&certificate, renewed.cert.pem()).unwrap();
        fs::write(certificate.with_file_name("key.pem"), renewed.signing_key.serialize_pem()).unwrap();
        match &self.server {
            Server::Redis(server) => {
                command(server, &["CONFIG", "SET", "tls-cert-file", certificate.to_str().unwrap()])
            }
            Server::Postgres(_) => self.configure_postgres("ssl = on"),
            Server::Mysql(server) => drop(server.sql("flush ssl")),
            // etcd reads its files for each handshake.
            Server::Etcd(_) => {}
        }
        // An attempt to connect may have read the file just before.
        std::thread::sleep(Duration::from_millis(500));
        self.proxy.heal();
    }

    /// Leaves a server that accepts logins, but lacks the database.
    pub(crate) fn drop_database(&self) {
        self.disconnect();
        match &self.server {
            Server::Postgres(server) => {
                run(postgres_tool("dropdb", server).args(["--force", server.database()]))
            }
            Server::Mysql(server) => drop(server.sql(&format!("drop database {}", server.database()))),
            Server::Redis(_) | Server::Etcd(_) => panic!("the store has no database"),
        }
        self.proxy.heal();
    }

    pub(crate) fn create_database(&self) {
        match &self.server {
            Server::Postgres(server) => run(postgres_tool("createdb", server).arg(server.database())),
            Server::Mysql(server) => {
                drop(server.sql(&format!("create database {0}; use {0}", server.database())))
            }
            Server::Redis(_) | Server::Etcd(_) => panic!("the store has no database"),
        }
        self.init();
    }

    /// Dumps the database and restores it. On PostgreSQL, it stops before the keys are created.
    pub(crate) fn begin_restore(&self) {
        let dump = self.dump_file();
        match &self.server {
            Server::Postgres(server) => {
                let output = File::create(&dump).unwrap();
                run(postgres_tool("pg_dump", server)
                    .args(["--format=custom", server.database()])
                    .stdout(output));
                self.drop_database();
                run(postgres_tool("createdb", server).arg(server.database()));
                self.restore_sections(server, &["--section=pre-data", "--section=data"]);
            }
            Server::Mysql(server) => {
                let output = File::create(&dump).unwrap();
                run(mysql_tool("mariadb-dump", server)
                    .args(["--routines", "--single-transaction"])
                    .stdout(output));
                run(mysql_tool("mariadb", server).stdin(File::open(&dump).unwrap()));
            }
            Server::Redis(_) | Server::Etcd(_) => panic!("the store has no dump"),
        }
    }

    /// Fails if a client has meanwhile inserted a row that prevents a key.
    pub(crate) fn finish_restore(&self) {
        if let Server::Postgres(server) = &self.server {
            self.restore_sections(server, &["--section=post-data"]);
        }
        self.init();
    }

    fn restore_sections(&self, server: &PostgresServer, sections: &[&str]) {
        let mut restore = postgres_tool("pg_restore", server);
        run(restore
            .args(["--exit-on-error", "--dbname", server.database()])
            .args(sections)
            .arg(self.dump_file()));
    }

    fn dump_file(&self) -> PathBuf {
        self.folder.path().join("dump")
    }
}

fn postgres_tool(name: &str, server: &PostgresServer) -> Command {
    let folder = std::env::var_os("TENURE_POSTGRES_BIN").unwrap_or_default();
    let mut tool = Command::new(PathBuf::from(folder).join(name));
    tool.args(["--username=postgres", &format!("--port={}", server.address().port()), "--host"])
        .arg(server.folder());
    tool
}

fn mysql_tool(name: &str, server: &MariadbServer) -> Command {
    let mut tool = Command::new(name);
    tool.args(["--no-defaults", "--user=root", "--socket"])
        .arg(server.folder().join("socket"))
        .arg(server.database());
    tool
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}
