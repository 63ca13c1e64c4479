//! PostgreSQL and MariaDB, alone or with a replica, and their operations.

use std::io;

use tenure_lab::server::{
    MariadbServer, OperationError, PostgresServer, ReplicatedMariadb, ReplicatedPostgres,
};

use super::{Deployment, Server, erased, unsupported};
use crate::commands::torture::faults::Fault;
use crate::commands::torture::operator::Workload;

/// How often one operation runs `init`. It is brief, so a single one would rarely meet a request.
const INITS: usize = 5;

fn init_repeatedly(url: &str) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for _ in 0..INITS {
        runtime.block_on(tenure::init(url)).map_err(io::Error::other)?;
    }
    Ok(())
}

impl Deployment for PostgresServer {
    fn url(&self) -> String {
        PostgresServer::url(self)
    }

    fn servers(&self) -> Vec<&dyn Server> {
        vec![self]
    }

    fn perform(&self, operation: Fault, _: &Workload) -> Result<(), OperationError> {
        Ok(match operation {
            Fault::Init => init_repeatedly(&PostgresServer::url(self)),
            Fault::Backup => self.back_up(),
            other => Err(unsupported(other)),
        }?)
    }
}

impl Deployment for ReplicatedPostgres {
    fn url(&self) -> String {
        ReplicatedPostgres::url(self)
    }

    fn servers(&self) -> Vec<&dyn Server> {
        erased(ReplicatedPostgres::servers(self))
    }

    fn perform(&self, operation: Fault, workload: &Workload) -> Result<(), OperationError> {
        if operation == Fault::Switchover {
            self.switch_over()?;
            workload.run_for_ttls(1.0);
            return self.switch_over();
        }
        self.primary().perform(operation, workload)?;
        self.check_replication()
    }
}

impl Deployment for MariadbServer {
    fn url(&self) -> String {
        MariadbServer::url(self)
    }

    fn servers(&self) -> Vec<&dyn Server> {
        vec![self]
    }

    fn perform(&self, operation: Fault, _: &Workload) -> Result<(), OperationError> {
        Ok(match operation {
            Fault::Init => init_repeatedly(&MariadbServer::url(self)),
            Fault::Backup => self.back_up(),
            other => Err(unsupported(other)),
        }?)
    }
}

/// The superuser runs `init` here. That is the hard case, because its procedures can write to a read-only server.
impl Deployment for ReplicatedMariadb {
    fn url(&self) -> String {
        ReplicatedMariadb::url(self)
    }

    fn servers(&self) -> Vec<&dyn Server> {
        erased(ReplicatedMariadb::servers(self))
    }

    fn perform(&self, operation: Fault, workload: &Workload) -> Result<(), OperationError> {
        // Clients get time to use their connections to the old primary before it begins to replicate.
        let switch_over = || self.switch_over(|| workload.run_for_ttls(0.75));
        match operation {
            Fault::Switchover => {
                switch_over()?;
                workload.run_for_ttls(0.5);
                switch_over()?;
            }
            Fault::Init => init_repeatedly(&self.primary().superuser_url())?,
            other => self.primary().perform(other, workload)?,
        }
        self.check_replication()
    }
}
