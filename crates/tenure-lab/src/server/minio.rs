//! A MinIO server with one bucket, for the S3 engine.
//!
//! An S3 client reads the user's AWS configuration, and may ask a cloud's metadata service. A test must therefore run
//! its clients in a process that [`MinioServer::isolate`] or [`MinioServer::rerun_isolated`] has prepared.

mod signed;

use std::io;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

pub(super) use self::signed::Request;
pub use self::signed::S3Reply;
use super::Data;
use super::instance::{Server, Store};
use super::process::is_installed;
use crate::server::percent;

pub(super) const ACCESS_KEY_ID: &str = "tenure-test-key";
pub(super) const SECRET_ACCESS_KEY: &str = "tenure-test-secret";
pub(super) const DEFAULT_REGION: &str = "us-east-1";
/// The variable that marks a process whose environment is already isolated.
const ISOLATED: &str = "TENURE_S3_ISOLATED";

/// The options of a server.
#[derive(Clone, Debug, Default)]
pub struct MinioOptions {
    /// Whether the server uses TLS, with a certificate for `localhost` and `127.0.0.1`.
    pub tls: bool,
    /// The only region that the server accepts. By default, it accepts any.
    pub region: Option<String>,
    /// The number of server pools, each with four drives. By default, the server has a single drive.
    pub pools: Option<usize>,
    /// The name of a key with which the server can encrypt objects.
    pub kms_key: Option<String>,
}

/// The store-specific part of a [`MinioServer`].
#[derive(Clone, Debug)]
pub struct Minio(MinioOptions);

/// A running server. Its program is in the folder `TENURE_MINIO_BIN`, or else on the `PATH`.
pub type MinioServer = Server<Minio>;

impl Store for Minio {
    const NAME: &'static str = "MinIO";

    fn tls(&self) -> bool {
        self.0.tls
    }

    fn in_memory(&self) -> bool {
        true
    }

    fn command(server: &MinioServer) -> io::Result<Command> {
        let data = server.folder().join(Minio::DATA);
        let certificates = server.folder().join("certs");
        std::fs::create_dir_all(&certificates)?;
        if server.has_tls() {
            std::fs::copy(server.certificate(), certificates.join("public.crt"))?;
            std::fs::copy(server.key(), certificates.join("private.key"))?;
        }
        let mut command = Command::new(MinioServer::program());
        command
            .env_clear()
            .env("HOME", server.folder())
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.envs([("MINIO_ROOT_USER", ACCESS_KEY_ID), ("MINIO_ROOT_PASSWORD", SECRET_ACCESS_KEY)]);
        command.envs([("MINIO_BROWSER", "off"), ("MINIO_UPDATE", "off"), ("MINIO_CALLHOME_ENABLE", "off")]);
        command.envs(server.store.0.region.as_ref().map(|region| ("MINIO_SITE_REGION", region)));
        if let Some(name) = &server.store.0.kms_key {
            // The key consists of 32 zero bytes, in Base64.
            command.env("MINIO_KMS_SECRET_KEY", format!("{name}:{}=", "A".repeat(43)));
        }
        command.args(["server", "--address", &server.address().to_string(), "--certs-dir"]);
        command.arg(certificates);
        if let Some(pools) = server.store.0.pools {
            // MinIO otherwise rejects drives that are on the root file system.
            command.env("MINIO_CI_CD", "on");
            command.args((0..pools).map(|pool| data.join(format!("pool-{pool}-drive-{{1...4}}"))));
        } else {
            // A folder is a bucket, so the bucket exists from the first request on, even after the data was dropped.
            std::fs::create_dir_all(data.join(MinioServer::BUCKET))?;
            command.arg(data);
        }
        Ok(command)
    }

    fn serves(server: &MinioServer) -> bool {
        let listing = format!("/{}?list-type=2&max-keys=1", MinioServer::BUCKET);
        if !server.log().contains("API: ") {
            return false;
        }
        if server.store.0.pools.is_some() {
            // The listing shows whether the bucket exists.
            let _ = server.create_bucket(MinioServer::BUCKET);
        }
        server.request("GET", &listing, &[], b"").is_ok_and(|reply| reply.status == 200)
    }
}

impl MinioServer {
    /// The bucket that every server has.
    pub const BUCKET: &'static str = "locks";

    /// Returns the path of the program.
    #[must_use]
    pub fn program() -> PathBuf {
        std::env::var_os("TENURE_MINIO_BIN").map_or_else(PathBuf::new, PathBuf::from).join("minio")
    }

    /// Returns why no server can be started here, or `None` if one can.
    #[must_use]
    pub fn missing() -> Option<String> {
        let advice = "run `cargo xtask download cloud`, and set TENURE_MINIO_BIN to its folder";
        (!is_installed(MinioServer::program(), "--version"))
            .then(|| format!("minio cannot be started; {advice}"))
    }

    /// Starts a server and waits until its bucket can be used.
    ///
    /// # Errors
    /// If the server does not start or does not reply in time. The message has the end of its log.
    pub fn start(options: MinioOptions) -> io::Result<MinioServer> {
        Server::started(|| Server::new(Minio(options.clone())))
    }

    /// Kills the server if it runs, and restarts it on the same port.
    ///
    /// # Errors
    /// If the server does not start.
    pub fn restart(&self, data: Data) -> io::Result<()> {
        self.relaunch(data)
    }

    /// Returns the URL for the locks below a prefix of the bucket.
    #[must_use]
    pub fn url(&self, prefix: &str) -> String {
        self.url_through(self.address(), prefix)
    }

    /// Like [`url`](MinioServer::url), but with the address of a proxy.
    #[must_use]
    pub fn url_through(&self, address: SocketAddr, prefix: &str) -> String {
        let location = format!("s3://{}/{prefix}", MinioServer::BUCKET);
        if self.has_tls() {
            format!("{location}?endpoint=https://{address}&ca={}", self.ca())
        } else {
            format!("{location}?endpoint=http://{address}")
        }
    }

    /// Returns the root keys, for `Builder::credentials`.
    #[must_use]
    pub fn credentials() -> tenure::Credentials {
        tenure::Credentials::new(ACCESS_KEY_ID, SECRET_ACCESS_KEY)
    }

    /// Gives a command the root keys and a home in the server's folder. It removes all other AWS and proxy settings,
    /// and turns the metadata lookup off.
    pub fn isolate(&self, command: &mut Command) {
        isolate(command, &self.folder().join("home"));
    }

    /// Replaces this process with a copy whose environment is [isolated](MinioServer::isolate), unless it already is
    /// that copy. Call it first in `main`.
    ///
    /// # Panics
    /// If the program cannot be executed.
    pub fn rerun_isolated() {
        if std::env::var_os(ISOLATED).is_some() {
            return;
        }
        let mut command = Command::new(std::env::current_exe().expect("the program has a path"));
        // Nothing writes to this home, so it need not exist.
        isolate(&mut command, &std::env::temp_dir().join(format!("tenure-home-{}", std::process::id())));
        let error = command.args(std::env::args_os().skip(1)).exec();
        panic!("the program cannot be executed again: {error}");
    }

    /// Sends a request that is signed with the root keys. `target` is the path and the query. Both must be
    /// percent-encoded, and the parameters must be sorted.
    ///
    /// # Errors
    /// If the server does not reply.
    pub fn request(
        &self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> io::Result<S3Reply> {
        let region = self.store.0.region.as_deref().unwrap_or(DEFAULT_REGION);
        let ca = self.has_tls().then(|| self.certificate());
        Request { method, target, headers, body }.send(self.address(), region, ca.as_deref())
    }

    /// Asks the server's STS for an access key ID, its secret and a session token. An IAM policy may restrict them.
    ///
    /// # Errors
    /// If the server rejects that.
    pub fn issue_keys(&self, policy: Option<&str>) -> io::Result<[String; 3]> {
        let policy = policy.map(|policy| format!("&Policy={}", percent(policy))).unwrap_or_default();
        let form = format!("Action=AssumeRole&Version=2011-06-15&DurationSeconds=3600{policy}");
        let headers = [("Content-Type", "application/x-www-form-urlencoded")];
        let reply = successful(self.request("POST", "/", &headers, form.as_bytes())?)?;
        Ok(["AccessKeyId", "SecretAccessKey", "SessionToken"].map(|name| reply.elements(name).concat()))
    }

    /// Creates another bucket.
    ///
    /// # Errors
    /// If the server rejects that.
    pub fn create_bucket(&self, name: &str) -> io::Result<()> {
        successful(self.request("PUT", &format!("/{name}"), &[], b"")?).map(drop)
    }

    /// Reads an object of the bucket. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// If the server rejects the request.
    pub fn get(&self, object: &str) -> io::Result<Option<S3Reply>> {
        let reply = self.request("GET", &path(object), &[], b"")?;
        if reply.status == 404 { Ok(None) } else { successful(reply).map(Some) }
    }

    /// Writes an object of the bucket, with a condition such as `("If-Match", etag)`. Returns whether that held.
    ///
    /// # Errors
    /// If the server rejects the request for another reason.
    pub fn put(&self, object: &str, condition: Option<(&str, &str)>, body: &[u8]) -> io::Result<bool> {
        let reply = self.request("PUT", &path(object), condition.as_slice(), body)?;
        if reply.status == 412 { Ok(false) } else { successful(reply).map(|_| true) }
    }

    /// Deletes an object of the bucket.
    ///
    /// # Errors
    /// If the server rejects the request.
    pub fn delete(&self, object: &str) -> io::Result<()> {
        successful(self.request("DELETE", &path(object), &[], b"")?).map(drop)
    }

    /// Returns the full names of the bucket's objects that begin with `prefix`.
    ///
    /// # Errors
    /// If the server rejects a request.
    pub fn list(&self, prefix: &str) -> io::Result<Vec<String>> {
        let mut names: Vec<String> = Vec::new();
        loop {
            let after =
                names.last().map(|last| format!("&start-after={}", percent(last))).unwrap_or_default();
            let target = format!("/{}?list-type=2&prefix={}{after}", MinioServer::BUCKET, percent(prefix));
            let page = successful(self.request("GET", &target, &[], b"")?)?;
            names.extend(page.elements("Key"));
            if page.elements("IsTruncated") != ["true"] {
                return Ok(names);
            }
        }
    }
}

fn isolate(command: &mut Command, home: &Path) {
    for (name, _) in std::env::vars_os() {
        let upper = name.to_string_lossy().to_ascii_uppercase();
        if upper.starts_with("AWS_") || upper.starts_with("KUBERNETES_") || upper.ends_with("_PROXY") {
            command.env_remove(name);
        }
    }
    command.env("HOME", home).env("KUBECONFIG", home.join("kubeconfig")).env(ISOLATED, "1");
    command.env("AWS_EC2_METADATA_DISABLED", "true");
    command.env("AWS_ACCESS_KEY_ID", ACCESS_KEY_ID).env("AWS_SECRET_ACCESS_KEY", SECRET_ACCESS_KEY);
}

fn path(object: &str) -> String {
    format!("/{}/{}", MinioServer::BUCKET, percent(object).replace("%2F", "/"))
}

fn successful(reply: S3Reply) -> io::Result<S3Reply> {
    if (200..300).contains(&reply.status) {
        return Ok(reply);
    }
    Err(io::Error::other(format!("MinIO answered {}: {}", reply.status, reply.body)))
}
