//! One test's namespace or prefix on a shared server, and commands that can reach nothing else.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tempfile::TempDir;
use tenure_lab::server::{KubernetesServer, MinioOptions, MinioServer};

use crate::support::{Launch, Running, tenure, until};

pub(crate) static KUBERNETES: LazyLock<KubernetesServer> =
    LazyLock::new(|| KubernetesServer::start().unwrap());
pub(crate) static MINIO: LazyLock<MinioServer> =
    LazyLock::new(|| MinioServer::start(MinioOptions::default()).unwrap());

pub(crate) struct Site {
    pub(crate) engine: &'static str,
    /// The namespace or the prefix.
    pub(crate) name: String,
    /// It has a long request timeout, so that a busy machine does not fail the test.
    pub(crate) url: String,
    pub(crate) server: SocketAddr,
    pub(crate) min_ttl: Duration,
    folder: TempDir,
}

impl Site {
    pub(crate) fn kubernetes() -> Site {
        Site::with_role(&["get", "create", "update", "list", "delete"])
    }

    /// A namespace whose client has only these permissions for Leases.
    pub(crate) fn with_role(verbs: &[&str]) -> Site {
        let name = unique_name();
        KUBERNETES.create_namespace(&name).unwrap();
        let token = KUBERNETES.create_account(&name, "client", verbs).unwrap();
        let server = KUBERNETES.address();
        let url = KUBERNETES.url(server, &name, &token).unwrap() + "&timeout=60s";
        let min_ttl = Duration::from_secs(5);
        Site { engine: "kubernetes", name, url, server, min_ttl, folder: TempDir::new().unwrap() }
    }

    pub(crate) fn s3() -> Site {
        Site::s3_at(MINIO.address())
    }

    /// A prefix on a server that has the same bucket and keys as the shared MinIO.
    pub(crate) fn s3_at(server: SocketAddr) -> Site {
        let name = unique_name();
        let url = MINIO.url_through(server, &name) + "&timeout=60s";
        let min_ttl = Duration::from_secs(10);
        Site { engine: "s3", name, url, server, min_ttl, folder: TempDir::new().unwrap() }
    }

    /// `tenure` with this site's URL. `line` has the arguments, separated by spaces.
    pub(crate) fn tenure(&self, line: &str) -> Command {
        self.tenure_with("", line)
    }

    /// The same, with more `parameters` in the URL.
    pub(crate) fn tenure_with(&self, parameters: &str, line: &str) -> Command {
        let mut command = tenure(&line.split(' ').collect::<Vec<_>>());
        self.isolate(&mut command).env("TENURE_URL", format!("{}&{parameters}", self.url));
        command
    }

    pub(crate) fn isolate<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        isolate(command, &self.folder);
        if self.engine == "s3" {
            MINIO.isolate(command);
        }
        command
    }

    /// Starts `tenure` with these arguments, and a script for `sh` as its command.
    pub(crate) fn sh(&self, line: &str, script: &str) -> Running {
        self.tenure(line).args(["--", "sh", "-c", script]).launch()
    }

    /// Starts a command that holds the key `k` until it is ended, and waits until it does.
    pub(crate) fn holder(&self, options: &str) -> Running {
        let holder = self.sh(&format!("run {options}k"), "echo $TENURE_TOKEN >token; exec sleep 600");
        self.until_written("token");
        holder
    }

    /// The option that selects the engine's minimum TTL, followed by a space.
    pub(crate) fn shortest(&self) -> String {
        format!("--ttl {}s ", self.min_ttl.as_secs())
    }

    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub(crate) fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.file(name)).unwrap_or_default()
    }

    /// Waits until a file ends with a complete line, and returns its contents.
    pub(crate) fn until_written(&self, name: &str) -> String {
        until(&format!("{name} is written"), || self.read(name).ends_with('\n'));
        self.read(name).trim_end().to_owned()
    }
}

/// Runs a command in `home`, without this machine's settings and without access to a cloud's metadata address.
pub(crate) fn isolate<'a>(command: &'a mut Command, home: &TempDir) -> &'a mut Command {
    command.env_clear().current_dir(home);
    for name in ["PATH", "TMPDIR", "TENURE_KUBERNETES_BIN", "TENURE_MINIO_BIN"] {
        command.envs(std::env::var_os(name).map(|value| (name, value)));
    }
    command.env("HOME", home.path()).env("KUBECONFIG", home.path().join("no-kubeconfig"));
    command.env("AWS_EC2_METADATA_DISABLED", "true")
}

fn unique_name() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    format!("site-{}", NEXT.fetch_add(1, Ordering::Relaxed))
}
