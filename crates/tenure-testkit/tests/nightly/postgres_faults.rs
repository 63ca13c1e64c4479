//! The failure modes of PostgreSQL, which the engine's page lists.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant, UNIX_EPOCH};

use tempfile::TempDir;
use tenure::{ErrorKind, Lease, LossCause, Released, Tenure};
use tenure_lab::patience::{HANG, until};
use tenure_lab::server::{PgBouncer, PostgresOptions, PostgresServer, Process, can_run};

use crate::support::*;
use crate::wrong_clock::{add_until, worker};

/// Defines each test for both lease rows and session locks.
macro_rules! with_each_hold {
    ($($case:ident),+) => {
        with_each_hold! { rows Rows $($case)+ }
        with_each_hold! { session Session $($case)+ }
    };
    ($module:ident $hold:ident $($case:ident)+) => {
        mod $module {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $case() {
                super::$case(crate::postgres_faults::Hold::$hold).await
            })+
        }
    };
}

mod backends;
mod clocks;
mod full_disk;
mod poolers;
mod replicas;

/// This is shorter than the TTL, so a lock that is granted in time was released and did not expire.
const SOON: Duration = Duration::from_secs(10);

/// How the engine holds its locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Hold {
    Rows,
    Session,
}

impl Hold {
    fn url(self, server: &PostgresServer) -> String {
        match self {
            Hold::Rows => server.url(),
            Hold::Session => format!("{}?hold=session", server.url()),
        }
    }

    async fn connect(self, server: &PostgresServer) -> Tenure {
        connect(self.url(server)).await
    }
}

/// Starts a server with the schema. Returns `None` if it is not installed, unless all tests are required.
fn server(options: PostgresOptions) -> Option<PostgresServer> {
    let clock = if options.own_clock { PostgresServer::clock_missing() } else { None };
    if !can_run(PostgresServer::missing().or(clock)) {
        return None;
    }
    let server = PostgresServer::start(options).unwrap();
    server.sql(&tenure::init_script(server.url()).unwrap().unwrap());
    Some(server)
}

/// Starts a server with default options, for a test that also needs a tool that may be missing.
fn server_with(missing: Option<String>) -> Option<PostgresServer> {
    can_run(missing).then(|| server(PostgresOptions::default())).flatten()
}

async fn in_time<T>(work: impl Future<Output = T>) -> T {
    within(SOON, "the answer", work).await
}

async fn settle() {
    tokio::time::sleep(Duration::from_millis(60)).await;
}
