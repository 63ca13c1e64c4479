//! Installs the procedures the way an administrator does: as the superuser, who can write despite `read_only`.

use tenure_lab::server::{MariadbOptions, MariadbServer};

/// A revision of the procedures.
#[derive(Clone, Copy, Debug)]
pub(super) enum Procedures {
    Current,
    FirstRevision,
}

impl Procedures {
    pub(super) const ALL: [Procedures; 2] = [Procedures::Current, Procedures::FirstRevision];

    pub(super) fn statements(self) -> Vec<String> {
        let script = tenure::init_script("mysql://localhost/any").unwrap().unwrap();
        let body = match self {
            Procedures::Current => {
                let (_, body) = script.split_once("delimiter //\n").unwrap();
                body.rsplit_once("\n//\n").unwrap().0
            }
            Procedures::FirstRevision => include_str!("revision_1.sql"),
        };
        body.split("\n//\n").map(str::to_owned).collect()
    }

    pub(super) fn install(self, server: &MariadbServer) {
        for statement in self.statements() {
            server.sql(&statement);
        }
    }
}

/// The URL with which the superuser connects.
pub(super) fn superuser_url(server: &MariadbServer) -> String {
    let socket = server.folder().join("socket");
    format!("mysql://root@localhost/{}?socket={}&timeout=60s", server.database(), socket.display())
}

/// A server that records every write in its binary log, as a primary with replicas does.
pub(super) fn with_binary_log() -> MariadbServer {
    let extra = vec!["log-bin=binlog".to_owned(), "server-id=1".to_owned(), "sync-binlog=0".to_owned()];
    MariadbServer::start(MariadbOptions { extra, ..MariadbOptions::default() }).unwrap()
}

/// The names and sizes of the binary logs. They change with every committed write and with all DDL.
pub(super) fn log_position(server: &MariadbServer) -> String {
    format!("{:?}", server.sql("show binary logs"))
}
