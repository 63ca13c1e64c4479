//! A holder in its own process, for tests that need another environment or that kill it.

use std::path::Path;
use std::process::Command;

use tempfile::TempDir;
use tenure::ErrorKind;
use tenure_lab::patience::{HANG, until};
use tenure_lab::server::Process;
use tenure_testkit::harness::CasDeployment;

use crate::site::{RENEWED, Site, acquire, is_busy};

pub(crate) const KEY: &str = "held-by-a-process";
const URL_VARIABLE: &str = "TENURE_TEST_URL";
const HOLDS: &str = "outcome: holds";
/// Hides the machine's `/var/run` in a new mount namespace, and puts a service account there as the kubelet does.
const ENTER_POD: &str = r#"
    set -e
    mount -n -t tmpfs tmpfs /var/run
    mkdir -p /var/run/secrets/kubernetes.io
    ln -s "$HOME/account" /var/run/secrets/kubernetes.io/serviceaccount
    exec "$@"
"#;

/// With a URL in its environment, this test is instead the program that a [`Holder`] runs.
#[tokio::test]
async fn a_process_is_told_that_its_lease_was_deleted() {
    if let Ok(url) = std::env::var(URL_VARIABLE) {
        return hold_until_lost(url).await;
    }
    let site = Site::new().await;
    let holder = Holder::new(&site.url(site.address())).holding().await;
    site.delete(KEY);
    until("the holder reports its loss", HANG, async || holder.output().contains("lost: Taken")).await;
}

async fn hold_until_lost(url: String) {
    tenure_kubernetes::register().unwrap();
    match tenure::Tenure::builder().url(url).parameter("timeout", "60s").connect().await {
        Ok(tenure) => {
            let lease = acquire(&tenure, KEY, RENEWED).await;
            println!("{HOLDS}");
            println!("lost: {:?}", lease.lost().await);
        }
        Err(error) => println!("outcome: {error:?}"),
    }
}

/// A process with an empty environment and its own home folder.
pub(crate) struct Holder {
    command: Option<Command>,
    process: Option<Process>,
    home: TempDir,
}

impl Holder {
    pub(crate) fn new(url: &str) -> Holder {
        Holder::started_by(Command::new(std::env::current_exe().unwrap()), url)
    }

    /// Prepares a process that sees what a pod sees, with the service account of `token`.
    pub(crate) fn in_pod(site: &Site, url: &str, token: &str) -> Holder {
        let mut unshare = Command::new("unshare");
        unshare.args(["--map-root-user", "--mount", "--propagation=private", "sh", "-c", ENTER_POD, "pod"]);
        unshare.arg(std::env::current_exe().unwrap());
        let holder = Holder::started_by(unshare, url)
            .env("KUBERNETES_SERVICE_HOST", site.address().ip().to_string())
            .env("KUBERNETES_SERVICE_PORT", site.address().port().to_string());
        holder.write("account/token", token);
        holder.write("account/namespace", site.namespace());
        holder.write("account/ca.crt", &read(&site.server().certificate()));
        holder
    }

    fn started_by(mut command: Command, url: &str) -> Holder {
        let home = TempDir::new().unwrap();
        command
            .args(["--exact", "--nocapture", "process::a_process_is_told_that_its_lease_was_deleted"])
            .env_clear();
        command
            .env("PATH", std::env::var_os("PATH").unwrap())
            .env("HOME", home.path())
            .env(URL_VARIABLE, url);
        Holder { command: Some(command), process: None, home }
    }

    fn env(mut self, name: &str, value: impl AsRef<std::ffi::OsStr>) -> Holder {
        self.command.as_mut().unwrap().env(name, value);
        self
    }

    /// Replaces a file in the home folder atomically.
    fn write(&self, name: &str, text: &str) {
        let path = self.home.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path.with_extension("next"), text).unwrap();
        std::fs::rename(path.with_extension("next"), path).unwrap();
    }

    fn output(&self) -> String {
        read(&self.home.path().join("output"))
    }

    /// Starts the process, and returns its output once it holds the lock or has failed.
    async fn start(&mut self) -> String {
        let log = self.home.path().join("output");
        let mut process = Process::start(self.command.take().unwrap(), &log, None).unwrap();
        until("the holder reports", HANG, async || {
            process.ended().unwrap().is_some() || self.output().contains(HOLDS)
        })
        .await;
        self.process = Some(process);
        self.output()
    }

    pub(crate) async fn holding(mut self) -> Holder {
        let output = self.start().await;
        assert!(output.contains(HOLDS), "{output}");
        self
    }

    async fn fails_with(mut self, kind: ErrorKind, text: &str) {
        let output = self.start().await;
        assert!(output.contains(&format!("outcome: {kind:?}")) && output.contains(text), "{text}: {output}");
    }
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap()
}

#[tokio::test]
async fn a_pod_keeps_its_lock_while_its_token_is_rotated() {
    let site = Site::new().await;
    let verbs = ["get", "create", "update"];
    let pod = Holder::in_pod(&site, "kubernetes:", &site.account("before", &verbs)).holding().await;
    let holder = site.holder(KEY);

    pod.write("account/token", &site.account("after", &verbs));
    site.delete_account("before");
    site.await_updates(":after", 2).await;
    assert!(site.holder(KEY) == holder && !pod.output().contains("lost"), "{}", pod.output());
    assert!(is_busy(&site.client().await, KEY).await);
}

#[tokio::test]
async fn a_pod_never_falls_back_from_a_kubeconfig_to_its_own_cluster() {
    let site = Site::new().await;
    let pod = |url| Holder::in_pod(&site, url, site.token());
    pod("kubernetes:").env("KUBECONFIG", "missing").fails_with(ErrorKind::Invalid, "KUBECONFIG").await;
    pod("kubernetes:?kubeconfig=missing").fails_with(ErrorKind::Invalid, "cannot be read").await;
    pod("kubernetes:?context=other").fails_with(ErrorKind::Invalid, "there is no kubeconfig").await;
    let broken = pod("kubernetes:");
    broken.write(".kube/config", "contexts: [");
    broken.fails_with(ErrorKind::Invalid, "is not a valid kubeconfig").await;

    let unmounted = pod("kubernetes:");
    std::fs::remove_dir_all(unmounted.home.path().join("account")).unwrap();
    unmounted.fails_with(ErrorKind::Invalid, "automountServiceAccountToken").await;
    assert_eq!(site.list(), Vec::<String>::new());
}

#[tokio::test]
async fn outside_a_pod_the_kubeconfig_is_found_as_kubectl_finds_it() {
    Holder::new("kubernetes:").fails_with(ErrorKind::Invalid, "there is no kubeconfig").await;

    let site = Site::new().await;
    let kubeconfig = site.server().kubeconfig(site.address(), site.namespace(), site.token()).unwrap();
    let at_home = Holder::new("kubernetes:");
    at_home.write(".kube/config", &read(&kubeconfig));
    drop(at_home.holding().await);
    site.delete(KEY);

    // A missing file in the list is skipped, and a server on the loopback interface is not reached through a proxy.
    let proxy = site.proxy();
    let listed = Holder::new("kubernetes:")
        .env("KUBECONFIG", format!("missing:{}", kubeconfig.display()))
        .env("HTTPS_PROXY", format!("http://{}", proxy.address()));
    drop(listed.holding().await);
    assert_eq!(proxy.connections(), 0);
}

#[tokio::test]
async fn an_empty_current_context_yields_to_that_of_the_next_file() {
    let site = Site::new().await;
    let second = site.server().kubeconfig(site.address(), site.namespace(), site.token()).unwrap();
    let holder = Holder::new("kubernetes:");
    holder.write("first", "current-context: ''");
    let files = std::env::join_paths([holder.home.path().join("first"), second]).unwrap();
    drop(holder.env("KUBECONFIG", files).holding().await);
}
