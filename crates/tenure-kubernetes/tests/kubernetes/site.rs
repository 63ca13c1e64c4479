//! The namespace of one test.

use std::ops::Deref;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use tenure::{Lease, Tenure};
use tenure_lab::patience::{HANG, until};
use tenure_lab::proxy::{Direction, Proxy};
use tenure_lab::server::{AuditedRequest, KubernetesServer};
use tenure_testkit::harness::{CasDeployment, KubernetesDeployment};
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};

/// The TTL of a lock that is meant to expire.
pub(crate) const SHORT: Duration = Duration::from_secs(5);
/// The TTL of a lock that must be renewed during the test.
pub(crate) const RENEWED: Duration = Duration::from_secs(12);
/// The TTL of a lock that must neither expire nor be renewed.
pub(crate) const HOUR: Duration = Duration::from_secs(3600);

/// A test that loads or restarts the server runs alone.
static SERVER_USE: RwLock<()> = RwLock::const_new(());

pub(crate) struct Site {
    deployment: KubernetesDeployment,
    _shared: RwLockReadGuard<'static, ()>,
}

impl Deref for Site {
    type Target = KubernetesDeployment;

    fn deref(&self) -> &KubernetesDeployment {
        &self.deployment
    }
}

fn deployment() -> KubernetesDeployment {
    assert_eq!(KubernetesServer::missing(), None);
    tenure_kubernetes::register().unwrap();
    KubernetesDeployment::start(|url, background| Box::pin(tenure_kubernetes::open(url, background)))
}

/// Returns a namespace, and keeps all other tests off the server while the guard exists.
pub(crate) async fn alone() -> (KubernetesDeployment, RwLockWriteGuard<'static, ()>) {
    let guard = SERVER_USE.write().await;
    (deployment(), guard)
}

/// Connects with a timeout that only detects hangs.
pub(crate) async fn connect(url: &str) -> tenure::Result<Tenure> {
    tenure::connect(format!("{url}&timeout=60s")).await
}

/// Connects with the default timeout, for a test that loses messages.
pub(crate) async fn connect_impatiently(url: &str) -> Tenure {
    Tenure::builder().url(url).retry(tenure::Retry::default()).connect().await.unwrap()
}

pub(crate) async fn acquire(tenure: &Tenure, key: &str, ttl: Duration) -> Lease {
    tenure.mutex(key).ttl(ttl).acquire_within(HANG).await.unwrap()
}

pub(crate) async fn is_busy(tenure: &Tenure, key: &str) -> bool {
    tenure.mutex(key).try_acquire().await.unwrap().is_none()
}

/// Holds all messages in both directions until the proxy is healed.
pub(crate) fn partition(proxy: &Proxy) {
    proxy.hold(Direction::Request, true);
    proxy.hold(Direction::Reply, true);
}

impl Site {
    pub(crate) async fn new() -> Site {
        let shared = SERVER_USE.read().await;
        Site { deployment: deployment(), _shared: shared }
    }

    pub(crate) fn direct_url(&self) -> String {
        self.url(self.address())
    }

    /// Returns a URL that logs in with this `user` section of a kubeconfig.
    pub(crate) fn url_as(&self, user: &Value) -> String {
        KubernetesServer::url_of(
            &self.server().kubeconfig_for(self.address(), self.namespace(), user).unwrap(),
        )
    }

    /// Writes a kubeconfig with these `cluster` and `user` sections. The default server is the real one.
    pub(crate) fn kubeconfig(&self, cluster: &Value, user: &Value) -> PathBuf {
        let path = self.server().kubeconfig_for(self.address(), self.namespace(), user).unwrap();
        let mut config: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        let mut cluster = cluster.as_object().unwrap().clone();
        cluster.entry("server").or_insert(json!(format!("https://{}", self.address())));
        config["clusters"][0]["cluster"] = cluster.into();
        std::fs::write(&path, config.to_string()).unwrap();
        path
    }

    pub(crate) async fn connect_with(&self, cluster: &Value, user: &Value) -> tenure::Result<Tenure> {
        connect(&KubernetesServer::url_of(&self.kubeconfig(cluster, user))).await
    }

    /// Creates a service account with these verbs, and returns its token.
    pub(crate) fn account(&self, name: &str, verbs: &[&str]) -> String {
        self.server().create_account(self.namespace(), name, verbs).unwrap()
    }

    pub(crate) fn delete_account(&self, name: &str) {
        let path = format!("/api/v1/namespaces/{}/serviceaccounts/{name}", self.namespace());
        assert_eq!(self.server().request("DELETE", &path, None).unwrap().0, 200);
    }

    pub(crate) async fn client(&self) -> Tenure {
        connect(&self.direct_url()).await.unwrap()
    }

    /// Returns a client with the default timeout, and the proxy through which it connects.
    pub(crate) async fn client_behind_proxy(&self) -> (Tenure, Proxy) {
        let proxy = self.proxy();
        (connect_impatiently(&self.url(proxy.address())).await, proxy)
    }

    pub(crate) fn lease(&self, name: &str) -> Value {
        self.request("GET", Some(name), None).expect("the Lease exists")
    }

    pub(crate) fn spec(&self, name: &str) -> Value {
        self.lease(name)["spec"].take()
    }

    pub(crate) fn holder(&self, name: &str) -> String {
        self.spec(name)["holderIdentity"].as_str().unwrap_or_default().to_owned()
    }

    /// Creates a Lease as another program would.
    pub(crate) fn create_lease(&self, name: &str, spec: Value) {
        self.request("POST", None, Some(&json!({"metadata": {"name": name}, "spec": spec}))).unwrap();
    }

    pub(crate) fn patch(&self, name: &str, patch: Value) {
        self.request("PATCH", Some(name), Some(&patch)).unwrap();
    }

    /// Returns the requests for this namespace's Leases from users whose name ends with `user`.
    pub(crate) fn requests_of(&self, user: &str) -> Vec<AuditedRequest> {
        let leases = KubernetesServer::leases(self.namespace());
        let mut requests = self.server().audited_requests().unwrap();
        requests.retain(|request| request.path.starts_with(&leases) && request.user.ends_with(user));
        requests
    }

    /// Waits until a user has sent this many updates in all.
    pub(crate) async fn await_updates(&self, user: &str, count: usize) {
        let updates = || self.requests_of(user).iter().filter(|request| request.verb == "update").count();
        until("the lock is renewed", HANG * 2, async || {
            // Reading the audit log is expensive.
            tokio::time::sleep(Duration::from_millis(400)).await;
            updates() >= count
        })
        .await;
    }

    /// Runs `kubectl` in the namespace as the administrator, and returns its output.
    pub(crate) fn kubectl(&self, arguments: &[&str]) -> String {
        let mut kubectl = self.server().kubectl();
        let output = kubectl.args(["--namespace", self.namespace()]).args(arguments).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }
}

/// Checks an error's kind, and that its message has all these parts.
#[track_caller]
pub(crate) fn assert_error(error: &tenure::Error, kind: tenure::ErrorKind, parts: &[&str]) {
    let text = format!("{error:?}");
    assert!(
        error.kind() == kind && parts.iter().all(|part| text.contains(part)),
        "{kind:?} {parts:?}: {text}"
    );
}
