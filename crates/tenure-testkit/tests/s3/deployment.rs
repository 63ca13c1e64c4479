//! MinIO as a deployment for the suite and the sweep. Each has its own prefix, so most of them share one server.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use tenure::Guarantees;
use tenure::engine::{Connect, known};
use tenure::internals::open_engine;
use tenure_lab::proxy::{Http1, Proxy};
use tenure_lab::server::{Data, MinioOptions, MinioServer};
use tenure_testkit::harness::{CasDeployment, RawCell, RawHolder};

/// The beginning of the names of the objects with which clients check the store's conditions.
pub(crate) const PROBE: &str = "_tenure-probe";

pub(crate) struct Minio {
    pub(crate) server: Arc<MinioServer>,
    pub(crate) prefix: String,
    /// The address of a front through which clients reach the server, if there is one.
    pub(crate) front: Option<SocketAddr>,
}

impl Minio {
    /// Returns a new prefix on the shared server, which its watchdog stops when the process ends.
    pub(crate) fn shared() -> Minio {
        static SERVER: LazyLock<Arc<MinioServer>> =
            LazyLock::new(|| Minio::dedicated(MinioOptions::default()).server);
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        Minio {
            server: SERVER.clone(),
            prefix: format!("case-{}", COUNT.fetch_add(1, Ordering::Relaxed)),
            front: None,
        }
    }

    pub(crate) fn dedicated(options: MinioOptions) -> Minio {
        Minio {
            server: Arc::new(MinioServer::start(options).unwrap()),
            prefix: "case".to_owned(),
            front: None,
        }
    }

    /// Returns the full name of an object below the prefix.
    pub(crate) fn object(&self, name: &str) -> String {
        format!("{}/{name}", self.prefix)
    }
}

impl CasDeployment for Minio {
    fn name(&self) -> &'static str {
        "s3"
    }

    fn guarantees(&self) -> Guarantees {
        known()
            .into_iter()
            .map(|known| known.guarantees)
            .find(|guarantees| guarantees.engine == "s3")
            .unwrap()
    }

    fn address(&self) -> SocketAddr {
        self.front.unwrap_or(self.server.address())
    }

    fn url(&self, address: SocketAddr) -> String {
        self.server.url_through(address, &self.prefix)
    }

    fn open(&self) -> Connect {
        |url, background| Box::pin(open_engine(url, background))
    }

    fn get(&self, name: &str) -> Option<RawCell> {
        self.server.get(&self.object(name)).unwrap().map(|reply| RawCell::new(reply.etag, Some(reply.body)))
    }

    fn put(&self, name: &str, expected: Option<&str>, body: &str, _: Option<RawHolder>) -> bool {
        let condition = expected.map_or(("If-None-Match", "*"), |etag| ("If-Match", etag));
        self.server.put(&self.object(name), Some(condition), body.as_bytes()).unwrap()
    }

    fn delete(&self, name: &str) {
        self.server.delete(&self.object(name)).unwrap();
    }

    fn list(&self) -> Vec<String> {
        let prefix = self.object("");
        let objects = self.server.list(&prefix).unwrap();
        objects
            .iter()
            .map(|object| object[prefix.len()..].to_owned())
            .filter(|name| !name.starts_with(PROBE))
            .collect()
    }

    fn pause(&self) {
        self.server.pause().unwrap();
    }

    fn resume(&self) {
        self.server.resume().unwrap();
    }

    fn restart(&self, data: Data) {
        self.server.restart(data).unwrap();
    }

    fn proxy(&self) -> Proxy {
        Proxy::start(self.address(), Http1).unwrap()
    }

    fn is_readable(&self) -> bool {
        true
    }

    fn log(&self) -> String {
        self.server.log()
    }
}
