//! A `kube-apiserver` over its own etcd, with RBAC, and the administrator's requests to it.
//!
//! The cluster has no nodes and no controllers. It stores and authorizes objects, but runs no pods.

mod access;
mod audit;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use rcgen::{Issuer, KeyPair};
use serde_json::{Value, json};

pub use self::audit::AuditedRequest;
use super::instance::{Server, Store};
use super::process::is_installed;
use super::wait::until;
use super::{Data, EtcdOptions, EtcdServer};
use crate::patience::HANG;
use crate::raw::http::Request;
use crate::raw::{dial, tls};

/// The administrator's bearer token.
pub(super) const ADMIN_TOKEN: &str = "admin-token-of-the-test-kit";

/// The settings of one `kube-apiserver` process.
#[derive(Debug)]
struct ApiServer {
    etcd: SocketAddr,
    /// The folder with the keys and policies, which outlive a restart.
    files: PathBuf,
}

impl Store for ApiServer {
    const NAME: &'static str = "kube-apiserver";

    fn tls(&self) -> bool {
        true
    }

    fn command(server: &Server<ApiServer>) -> io::Result<Command> {
        let file = |name: &str| server.store.files.join(name).display().to_string();
        let mut command = isolated("kube-apiserver", server.folder());
        command.args([
            format!("--etcd-servers=http://{}", server.store.etcd),
            format!("--secure-port={}", server.address().port()),
            format!("--tls-cert-file={}", server.certificate().display()),
            format!("--tls-private-key-file={}", server.key().display()),
            format!("--client-ca-file={}", file(access::CLIENT_CA)),
            format!("--token-auth-file={}", file(access::TOKENS)),
            format!("--service-account-key-file={}", file(access::VERIFYING_KEY)),
            format!("--service-account-signing-key-file={}", file(access::SIGNING_KEY)),
            format!("--service-account-issuer=https://{}", server.address()),
            format!("--audit-policy-file={}", file(audit::POLICY)),
            format!("--audit-log-path={}", file(audit::LOG)),
        ]);
        command.args([
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.0.0.0/24",
            "--authorization-mode=RBAC",
            "--profiling=false",
            // The first lets a Lease have a `strategy`. The second lets a test change objects without a webhook.
            "--feature-gates=CoordinatedLeaderElection=true,MutatingAdmissionPolicy=true",
            "--runtime-config=coordination.k8s.io/v1beta1=true,admissionregistration.k8s.io/v1beta1=true",
        ]);
        Ok(command)
    }

    /// Only this server has its certificate, so a reply cannot come from another process on the same port.
    fn serves(server: &Server<ApiServer>) -> bool {
        let is_found = |path| matches!(send(server, "GET", path, None), Ok((200, _)));
        is_found("/readyz") && is_found("/api/v1/namespaces/default")
    }
}

/// Sends a request as the administrator, and returns the status and the body of the reply.
fn send(
    server: &Server<ApiServer>,
    method: &str,
    path: &str,
    body: Option<&Value>,
) -> io::Result<(u16, Value)> {
    let content_type = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
    let stream = tls::secure(dial(server.address(), HANG)?, "localhost", Some(&server.certificate()))?;
    let reply = Request::new(method, path)
        .header("Host", server.address())
        .header("User-Agent", "administrator")
        .header("Authorization", format!("Bearer {ADMIN_TOKEN}"))
        .header("Content-Type", content_type)
        .body(body.map(Value::to_string).unwrap_or_default())
        .send(stream)?;
    Ok((reply.status, serde_json::from_str(&reply.body).unwrap_or_default()))
}

/// Returns a command for a Kubernetes program that sees none of this machine's clusters, credentials or proxies.
fn isolated(program: &str, home: &Path) -> Command {
    let mut command = Command::new(KubernetesServer::program(program));
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
    command.env("HOME", home).env("KUBECONFIG", home.join("no-kubeconfig"));
    command
}

/// A running API server. Its programs are in the folder `TENURE_KUBERNETES_BIN`, or else on the `PATH`.
#[derive(Debug)]
pub struct KubernetesServer {
    api: Server<ApiServer>,
    etcd: EtcdServer,
    client_ca: Issuer<'static, KeyPair>,
    /// The token of the account that [`url_via`](KubernetesServer::url_via) uses.
    default_token: String,
}

impl KubernetesServer {
    /// Returns the path of a Kubernetes program, such as `kube-scheduler`.
    #[must_use]
    pub fn program(name: &str) -> PathBuf {
        std::env::var_os("TENURE_KUBERNETES_BIN").map(PathBuf::from).unwrap_or_default().join(name)
    }

    /// Returns why no server can be started here, or `None` if one can.
    #[must_use]
    pub fn missing() -> Option<String> {
        static IS_INSTALLED: OnceLock<bool> = OnceLock::new();
        if !IS_INSTALLED
            .get_or_init(|| is_installed(KubernetesServer::program("kube-apiserver"), "--version"))
        {
            let advice = "run `cargo xtask download cloud`, and set TENURE_KUBERNETES_BIN";
            return Some(format!("kube-apiserver is not installed ({advice})"));
        }
        EtcdServer::missing()
    }

    /// Starts a server, and waits until it is ready and has the namespace `default`.
    ///
    /// # Errors
    /// If the server does not start. The message has the end of its log.
    pub fn start() -> io::Result<KubernetesServer> {
        let mut server = KubernetesServer::start_on(EtcdServer::start(EtcdOptions::default())?)?;
        server.default_token = server.create_account("default", "tenure", KubernetesServer::ALL_VERBS)?;
        Ok(server)
    }

    /// Starts a server without creating an account, so `etcd` may have the data of an earlier server.
    pub(super) fn start_on(etcd: EtcdServer) -> io::Result<KubernetesServer> {
        let files = etcd.folder().join("kubernetes");
        std::fs::create_dir(&files)?;
        let client_ca = access::write_keys(&files)?;
        audit::write_policy(&files)?;
        let api = Server::started(|| Server::new(ApiServer { etcd: etcd.address(), files: files.clone() }))?;
        Ok(KubernetesServer { api, etcd, client_ca, default_token: String::new() })
    }

    /// Returns the address for clients, which speaks TLS.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.api.address()
    }

    /// Returns the path of the certificate that clients must trust.
    #[must_use]
    pub fn certificate(&self) -> PathBuf {
        self.api.certificate()
    }

    /// Returns the etcd that has the server's data.
    #[must_use]
    pub fn etcd(&self) -> &EtcdServer {
        &self.etcd
    }

    /// Returns the API server's log since its last start.
    #[must_use]
    pub fn log(&self) -> String {
        self.api.log()
    }

    /// Pauses the API server (SIGSTOP).
    ///
    /// # Errors
    /// If it is not running.
    pub fn pause(&self) -> io::Result<()> {
        self.api.pause()
    }

    /// Resumes the API server (SIGCONT).
    ///
    /// # Errors
    /// If it is not running.
    pub fn resume(&self) -> io::Result<()> {
        self.api.resume()
    }

    /// Kills the API server (SIGKILL). Its etcd keeps running.
    pub fn kill(&self) {
        self.api.kill();
    }

    /// Shuts the API server down (SIGTERM), and waits until it has exited.
    ///
    /// # Errors
    /// If it is not running, or does not exit in time.
    pub fn shut_down(&self) -> io::Result<()> {
        self.api.shut_down()
    }

    /// Kills the API server if it runs, and starts it again at the same address. Dropping the data deletes all Leases
    /// from etcd. Namespaces and accounts stay, as they would if an operator had applied the manifests again.
    ///
    /// # Errors
    /// If the server does not start.
    pub fn restart(&self, data: Data) -> io::Result<()> {
        self.api.kill();
        if data == Data::Dropped {
            let leases = "/registry/leases/";
            let range_end = super::etcd::bytes(&super::etcd::end_of(leases));
            let range = json!({"key": super::etcd::bytes(leases), "range_end": range_end});
            self.etcd.try_ask("/v3/kv/deleterange", &range)?;
        }
        self.api.relaunch(Data::Kept)
    }

    /// Sends a request as the administrator. Returns the status and the body, which is `Null` if it is not JSON. A
    /// `PATCH` is a JSON merge patch.
    ///
    /// # Errors
    /// If the server does not reply.
    pub fn request(&self, method: &str, path: &str, body: Option<&Value>) -> io::Result<(u16, Value)> {
        send(&self.api, method, path, body)
    }

    /// Creates an object as the administrator, and returns the server's reply.
    ///
    /// # Errors
    /// If the server does not reply, or rejects the object.
    pub fn create(&self, path: &str, object: &Value) -> io::Result<Value> {
        match self.request("POST", path, Some(object))? {
            (200 | 201, created) => Ok(created),
            (status, reply) => Err(io::Error::other(format!("POST {path}: {status} {reply}"))),
        }
    }

    /// Creates a namespace, and waits until the server admits objects to it.
    ///
    /// # Errors
    /// If the server does not reply, or the namespace exists.
    pub fn create_namespace(&self, name: &str) -> io::Result<()> {
        self.create("/api/v1/namespaces", &json!({"metadata": {"name": name}}))?;
        let path = format!("{}?dryRun=All", KubernetesServer::leases(name));
        until("the namespace is known", || {
            self.create(&path, &json!({"metadata": {"name": "probe"}})).is_ok()
        })
    }

    /// Returns the path of a namespace's Leases.
    #[must_use]
    pub fn leases(namespace: &str) -> String {
        format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases")
    }

    /// Returns a command for a Kubernetes program, with its own home folder and without this machine's environment.
    #[must_use]
    pub fn command(&self, program: &str) -> Command {
        isolated(program, self.api.folder())
    }

    /// Returns a `kubectl` command that acts as the administrator.
    #[must_use]
    pub fn kubectl(&self) -> Command {
        let mut command = self.command("kubectl");
        command.arg(format!("--server=https://{}", self.address())).arg(format!("--token={ADMIN_TOKEN}"));
        command.arg("--certificate-authority").arg(self.certificate());
        command
    }
}
