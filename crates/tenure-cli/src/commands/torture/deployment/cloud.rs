//! A Kubernetes API server and a MinIO server. The only routine operation of each is a restart.

use std::io;

use tenure_lab::proxy::{Opaque, Proxy};
use tenure_lab::server::{Data, KubernetesServer, MinioServer, OperationError};

use super::{Deployment, Server, unsupported};
use crate::commands::torture::faults::Fault;
use crate::commands::torture::operator::Workload;

pub(in crate::commands::torture) struct Kubernetes {
    server: KubernetesServer,
    url: String,
}

impl Kubernetes {
    pub(in crate::commands::torture) fn start() -> io::Result<Kubernetes> {
        let server = KubernetesServer::start()?;
        Ok(Kubernetes { url: server.url_via(server.address())?, server })
    }
}

impl Deployment for Kubernetes {
    fn url(&self) -> String {
        self.url.clone()
    }

    /// The server's certificate is also valid for the proxy, which is on the same machine.
    fn by_proxy(&self, _url: &str) -> io::Result<(Option<Proxy>, String)> {
        let proxy = Proxy::start(self.server.address(), Opaque)?;
        let url = self.server.url_via(proxy.address())?;
        Ok((Some(proxy), url))
    }

    fn servers(&self) -> Vec<&dyn Server> {
        vec![&self.server]
    }

    fn perform(&self, operation: Fault, workload: &Workload) -> Result<(), OperationError> {
        Ok(restart(&self.server, operation, workload)?)
    }
}

impl Deployment for MinioServer {
    fn url(&self) -> String {
        MinioServer::url(self, "torture")
    }

    fn servers(&self) -> Vec<&dyn Server> {
        vec![self]
    }

    fn perform(&self, operation: Fault, workload: &Workload) -> Result<(), OperationError> {
        Ok(restart(self, operation, workload)?)
    }
}

fn restart(server: &dyn Server, operation: Fault, workload: &Workload) -> io::Result<()> {
    if operation != Fault::RollingRestart {
        return Err(unsupported(operation));
    }
    server.crash();
    server.start_again(Data::Kept)?;
    workload.run_for_ttls(1.0);
    Ok(())
}
