//! The server's users: service accounts, client certificates, and the kubeconfigs that log in as them.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use serde_json::{Value, json};

use super::{ADMIN_TOKEN, KubernetesServer};
use crate::server::percent;
use crate::server::wait::until;

pub(super) const TOKENS: &str = "tokens.csv";
pub(super) const CLIENT_CA: &str = "client-ca.pem";
pub(super) const SIGNING_KEY: &str = "accounts.key";
pub(super) const VERIFYING_KEY: &str = "accounts.pub";
const RBAC: &str = "rbac.authorization.k8s.io";
const TOKEN_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);

/// Writes the files by which the server authenticates its users, and returns the issuer of client certificates.
pub(super) fn write_keys(folder: &Path) -> io::Result<Issuer<'static, KeyPair>> {
    std::fs::write(folder.join(TOKENS), format!("{ADMIN_TOKEN},admin,1,\"system:masters\"\n"))?;
    let accounts = KeyPair::generate().map_err(io::Error::other)?;
    std::fs::write(folder.join(SIGNING_KEY), accounts.serialize_pem())?;
    std::fs::write(folder.join(VERIFYING_KEY), accounts.public_key_pem())?;
    let key = KeyPair::generate().map_err(io::Error::other)?;
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    std::fs::write(folder.join(CLIENT_CA), params.self_signed(&key).map_err(io::Error::other)?.pem())?;
    Ok(Issuer::new(params, key))
}

impl KubernetesServer {
    /// The verbs on Leases that the engine can use. It needs the last two only for listing and pruning.
    pub const ALL_VERBS: &'static [&'static str] = &["get", "create", "update", "list", "delete"];

    /// Returns the bearer token of a user who may do everything.
    #[must_use]
    pub fn admin_token(&self) -> &'static str {
        ADMIN_TOKEN
    }

    /// Creates a service account that may use `verbs` on the Leases of its namespace, and returns a token for it.
    ///
    /// # Errors
    /// If the server does not reply, or the account exists.
    pub fn create_account(&self, namespace: &str, name: &str, verbs: &[&str]) -> io::Result<String> {
        let accounts = format!("/api/v1/namespaces/{namespace}/serviceaccounts");
        self.create(&accounts, &json!({"metadata": {"name": name}}))?;
        if !verbs.is_empty() {
            self.allow(namespace, &format!("system:serviceaccount:{namespace}:{name}"), verbs, &[])?;
        }
        self.issue_token(namespace, name)
    }

    /// Returns a new token for a service account.
    ///
    /// # Errors
    /// If the server does not reply, or the account does not exist.
    pub fn issue_token(&self, namespace: &str, account: &str) -> io::Result<String> {
        let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token");
        let issued = self.create(&path, &json!({"spec": {"expirationSeconds": TOKEN_LIFETIME.as_secs()}}))?;
        let token = issued["status"]["token"].as_str().map(str::to_owned);
        token.ok_or_else(|| io::Error::other("the server issued no token"))
    }

    /// Lets a user use `verbs` on the Leases with these names, or on all if there are none. Waits until that applies.
    ///
    /// # Errors
    /// If the server does not reply, or rejects the Role.
    pub fn allow(&self, namespace: &str, user: &str, verbs: &[&str], names: &[&str]) -> io::Result<()> {
        let rbac = format!("/apis/{RBAC}/v1/namespaces/{namespace}");
        let rule = json!({
            "apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "verbs": verbs, "resourceNames": names,
        });
        let role = json!({"metadata": {"generateName": "leases-"}, "rules": [rule]});
        let name = self.create(&format!("{rbac}/roles"), &role)?["metadata"]["name"].take();
        let binding = json!({
            "metadata": {"name": name},
            "roleRef": {"apiGroup": RBAC, "kind": "Role", "name": name},
            "subjects": [{"apiGroup": RBAC, "kind": "User", "name": user}],
        });
        self.create(&format!("{rbac}/rolebindings"), &binding)?;
        let name = names.first().copied().unwrap_or_default();
        until("the Role applies", || verbs.iter().all(|verb| self.is_allowed(namespace, user, verb, name)))
    }

    /// Returns whether the server lets a user use a verb on a Lease. An empty name stands for all Leases.
    #[must_use]
    pub fn is_allowed(&self, namespace: &str, user: &str, verb: &str, name: &str) -> bool {
        let request = json!({
            "namespace": namespace, "verb": verb, "group": "coordination.k8s.io", "resource": "leases", "name": name,
        });
        let review = json!({"spec": {"user": user, "resourceAttributes": request}});
        let review = self.create("/apis/authorization.k8s.io/v1/subjectaccessreviews", &review);
        review.is_ok_and(|review| review["status"]["allowed"] == true)
    }

    /// Returns a client certificate for a user and its key, both in PEM.
    ///
    /// # Errors
    /// If no key can be generated.
    pub fn issue_certificate(&self, user: &str, expires_at: SystemTime) -> io::Result<(String, String)> {
        let key = KeyPair::generate().map_err(io::Error::other)?;
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, user);
        params.not_after =
            date_time_ymd(1970, 1, 1) + expires_at.duration_since(UNIX_EPOCH).unwrap_or_default();
        let certificate = params.signed_by(&key, &self.client_ca).map_err(io::Error::other)?;
        Ok((certificate.pem(), key.serialize_pem()))
    }

    /// Writes a kubeconfig that logs in with a token at `address`, which is the server's or a proxy's.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn kubeconfig(&self, address: SocketAddr, namespace: &str, token: &str) -> io::Result<PathBuf> {
        self.kubeconfig_for(address, namespace, &json!({"token": token}))
    }

    /// Writes a kubeconfig with any `user` section, such as one with a credential plugin.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn kubeconfig_for(&self, address: SocketAddr, namespace: &str, user: &Value) -> io::Result<PathBuf> {
        let cluster =
            json!({"server": format!("https://{address}"), "certificate-authority": self.certificate()});
        let kubeconfig = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": user}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": namespace}}],
        });
        let file = tempfile::Builder::new().prefix("kubeconfig-").tempfile_in(self.api.folder())?;
        let (mut file, path) = file.keep()?;
        file.write_all(kubeconfig.to_string().as_bytes())?;
        Ok(path)
    }

    /// Returns a URL that names a kubeconfig, so that it works in any environment.
    #[must_use]
    pub fn url_of(kubeconfig: &Path) -> String {
        format!("kubernetes:?kubeconfig={}", percent(&kubeconfig.to_string_lossy()).replace("%2F", "/"))
    }

    /// Returns a URL that logs in with a token at `address`.
    ///
    /// # Errors
    /// If its kubeconfig cannot be written.
    pub fn url(&self, address: SocketAddr, namespace: &str, token: &str) -> io::Result<String> {
        Ok(KubernetesServer::url_of(&self.kubeconfig(address, namespace, token)?))
    }

    /// Returns a URL for the namespace `default` at `address`. Its account has [`ALL_VERBS`](Self::ALL_VERBS).
    ///
    /// # Errors
    /// If its kubeconfig cannot be written.
    pub fn url_via(&self, address: SocketAddr) -> io::Result<String> {
        self.url(address, "default", &self.default_token)
    }
}
