//! A namespace of a Kubernetes API server, as the store of a [`CasHarness`](super::CasHarness).
//!
//! An API server takes many seconds to start. All cases therefore share one, except those that pause or restart it.
//! These take turns on a second one.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Condvar, LazyLock};

use serde_json::{Value, json};
use tenure::Guarantees;
use tenure::engine::Connect;
use tenure::internals::unpoisoned::{Mutex, ignore_poison};
use tenure_lab::server::{Data, KubernetesServer};

use super::{CasDeployment, RawCell, RawHolder, guarantees_of};
use crate::suite::disrupts_server;

const ANNOTATION: &str = "tenure/lock";

static SHARED: LazyLock<Arc<KubernetesServer>> = LazyLock::new(start_server);
static DISRUPTED: Mutex<Turn> = Mutex::new(Turn::Free(None));
static TURN_ENDED: Condvar = Condvar::new();

/// The state of the server for disruptive cases.
enum Turn {
    /// It is `None` before the first case, and after one that has failed.
    Free(Option<Arc<KubernetesServer>>),
    Taken,
}

/// The right to pause and restart a server. Dropping it admits the next case.
#[derive(Debug)]
struct Exclusive {
    server: Option<Arc<KubernetesServer>>,
    has_passed: AtomicBool,
}

impl Exclusive {
    fn take() -> Exclusive {
        let turn = DISRUPTED.lock();
        let mut turn = ignore_poison(TURN_ENDED.wait_while(turn, |turn| matches!(turn, Turn::Taken)));
        let previous = std::mem::replace(&mut *turn, Turn::Taken);
        drop(turn);
        let server = match previous {
            Turn::Free(server) => server,
            Turn::Taken => None,
        };
        Exclusive { server, has_passed: AtomicBool::new(false) }
    }
}

impl Drop for Exclusive {
    fn drop(&mut self) {
        let has_passed = *self.has_passed.get_mut();
        let server = self.server.take().filter(|server| has_passed && server.resume().is_ok());
        *DISRUPTED.lock() = Turn::Free(server);
        TURN_ENDED.notify_one();
    }
}

fn start_server() -> Arc<KubernetesServer> {
    Arc::new(KubernetesServer::start().unwrap_or_else(|error| panic!("{error}")))
}

/// A new namespace with a service account that may use its Leases.
#[derive(Debug)]
pub struct KubernetesDeployment {
    server: Arc<KubernetesServer>,
    namespace: String,
    token: String,
    open: Connect,
    exclusive: Option<Exclusive>,
}

impl KubernetesDeployment {
    /// Creates a namespace for one case. `open` opens the engine, which the caller must also have registered. The test
    /// kit cannot do either, because it does not depend on the engine's crate.
    ///
    /// # Panics
    /// If the server cannot be started.
    #[must_use]
    pub fn start(open: Connect) -> KubernetesDeployment {
        static NAMESPACES: AtomicU32 = AtomicU32::new(0);
        let mut exclusive = disrupts_server().then(Exclusive::take);
        let server = match &mut exclusive {
            Some(exclusive) => exclusive.server.get_or_insert_with(start_server).clone(),
            None => SHARED.clone(),
        };
        let namespace = format!("case-{}", NAMESPACES.fetch_add(1, Ordering::Relaxed));
        let token = server
            .create_namespace(&namespace)
            .and_then(|()| server.create_account(&namespace, "tenure", KubernetesServer::ALL_VERBS))
            .unwrap_or_else(|error| panic!("{error}"));
        KubernetesDeployment { server, namespace, token, open, exclusive }
    }

    /// Returns the server.
    #[must_use]
    pub fn server(&self) -> &Arc<KubernetesServer> {
        &self.server
    }

    /// Returns the namespace.
    #[must_use]
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Returns the token of the service account `tenure`.
    #[must_use]
    pub fn token(&self) -> &str {
        &self.token
    }

    /// Sends a request as the administrator, for one Lease or else for their collection. Returns `None` if the Lease
    /// is missing or has changed.
    ///
    /// # Panics
    /// If the request fails in any other way.
    pub fn request(&self, method: &str, name: Option<&str>, body: Option<&Value>) -> Option<Value> {
        let leases = KubernetesServer::leases(&self.namespace);
        let path = name.map_or_else(|| leases.clone(), |name| format!("{leases}/{name}"));
        match self.server.request(method, &path, body) {
            Ok((200 | 201, reply)) => Some(reply),
            Ok((404 | 409, _)) => None,
            other => panic!("{method} {path}: {other:?}"),
        }
    }

    fn leases(&self) -> Vec<Value> {
        let list = self.request("GET", None, None).expect("a list is never missing");
        list["items"].as_array().cloned().unwrap_or_default()
    }
}

fn body_of(lease: &Value) -> Option<String> {
    lease["metadata"]["annotations"][ANNOTATION].as_str().map(str::to_owned)
}

impl CasDeployment for KubernetesDeployment {
    fn name(&self) -> &'static str {
        "kubernetes"
    }

    fn guarantees(&self) -> Guarantees {
        guarantees_of("kubernetes")
    }

    fn address(&self) -> SocketAddr {
        self.server.address()
    }

    fn url(&self, address: SocketAddr) -> String {
        self.server.url(address, &self.namespace, &self.token).expect("a test can write a kubeconfig")
    }

    fn open(&self) -> Connect {
        self.open
    }

    /// The version is the whole Lease, which a write replaces.
    fn get(&self, name: &str) -> Option<RawCell> {
        let lease = self.request("GET", Some(name), None)?;
        Some(RawCell::new(lease.to_string(), body_of(&lease)))
    }

    fn put(&self, name: &str, expected: Option<&str>, body: &str, holder: Option<RawHolder>) -> bool {
        let mut lease = match expected {
            Some(lease) => serde_json::from_str(lease).expect("a version is a Lease"),
            None => json!({"metadata": {"name": name}}),
        };
        lease["metadata"]["annotations"][ANNOTATION] = json!(body);
        lease["spec"] = holder.map_or(json!({}), |RawHolder { identity, ttl, .. }| {
            json!({"holderIdentity": identity, "leaseDurationSeconds": ttl.as_millis().div_ceil(1000)})
        });
        match expected {
            Some(_) => self.request("PUT", Some(name), Some(&lease)).is_some(),
            None => self.request("POST", None, Some(&lease)).is_some(),
        }
    }

    fn delete(&self, name: &str) {
        self.request("DELETE", Some(name), None);
    }

    fn list(&self) -> Vec<String> {
        self.leases()
            .iter()
            .filter_map(|lease| lease["metadata"]["name"].as_str().map(str::to_owned))
            .collect()
    }

    fn bodies(&self) -> Vec<String> {
        self.leases().iter().filter_map(body_of).collect()
    }

    fn pause(&self) {
        assert!(self.exclusive.is_some(), "the case must be marked as disruptive");
        self.server.pause().expect("the server runs");
    }

    fn resume(&self) {
        self.server.resume().expect("the server runs");
    }

    fn restart(&self, data: Data) {
        assert!(self.exclusive.is_some(), "the case must be marked as disruptive");
        self.server.restart(data).unwrap_or_else(|error| panic!("{error}"));
    }

    fn log(&self) -> String {
        self.server.log()
    }

    fn passed(&self) {
        if let Some(exclusive) = &self.exclusive {
            exclusive.has_passed.store(true, Ordering::Relaxed);
        }
    }
}
