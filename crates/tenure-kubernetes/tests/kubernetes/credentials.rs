//! Credentials that change while a lock is held, and the program's own configuration.

use std::path::Path;
use std::time::{Duration, SystemTime};

use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};
use tempfile::TempDir;
use tenure::ErrorKind;
use tenure::engine::cas::Options;
use tenure_lab::patience::HANG;
use tenure_lab::server::KubernetesServer;
use tenure_testkit::harness::CasDeployment;

use crate::site::{HOUR, RENEWED, Site, acquire, assert_error, connect, connect_impatiently, is_busy};

/// A plugin that counts its runs, and prints a file that the test controls.
struct Plugin(TempDir);

impl Plugin {
    fn new(status: Value) -> Plugin {
        let plugin = Plugin(TempDir::new().unwrap());
        plugin.issue(status);
        plugin
    }

    fn issue(&self, status: Value) {
        let credential = json!({"apiVersion": "client.authentication.k8s.io/v1", "kind": "ExecCredential", "status": status});
        replace(&self.0.path().join("credential"), &credential.to_string());
    }

    /// Returns the kubeconfig's user. Each run of the plugin takes `seconds`.
    fn user(&self, seconds: u32) -> Value {
        json!({"exec": {
            "apiVersion": "client.authentication.k8s.io/v1",
            "command": "sh",
            "args": ["-c", format!("cd \"$FOLDER\" && echo >>runs && sleep {seconds} && cat credential")],
            "env": [{"name": "FOLDER", "value": self.0.path()}],
            "interactiveMode": "IfAvailable",
        }})
    }

    fn runs(&self) -> usize {
        std::fs::read(self.0.path().join("runs")).unwrap().len()
    }
}

fn replace(path: &Path, text: &str) {
    std::fs::write(path.with_extension("next"), text).unwrap();
    std::fs::rename(path.with_extension("next"), path).unwrap();
}

fn timestamp(time: SystemTime) -> String {
    Timestamp::try_from(time).unwrap().to_string()
}

/// Returns a certificate and its key for a new user who may use the namespace's Leases.
fn certificate(site: &Site, user: &str, expires_at: SystemTime) -> (String, String) {
    site.server().allow(site.namespace(), user, KubernetesServer::ALL_VERBS, &[]).unwrap();
    site.server().issue_certificate(user, expires_at).unwrap()
}

#[tokio::test]
async fn a_plugin_that_is_slower_than_the_timeout_refreshes_its_token_in_time() {
    let site = Site::new().await;
    let (before, after) = (site.token(), site.account("after", KubernetesServer::ALL_VERBS));
    let plugin = Plugin::new(
        json!({"token": before, "expirationTimestamp": timestamp(SystemTime::now() + RENEWED * 2)}),
    );
    let tenure = connect_impatiently(&site.url_as(&plugin.user(3))).await;
    let lease = acquire(&tenure, "key", RENEWED).await;

    plugin.issue(json!({"token": after, "expirationTimestamp": timestamp(SystemTime::now() + HOUR)}));
    site.await_updates(":after", 2).await;
    assert!(lease.is_held());
}

#[tokio::test]
async fn a_plugin_runs_once_and_again_when_its_token_is_rejected() {
    let site = Site::new().await;
    let plugin = Plugin::new(json!({"token": site.account("before", KubernetesServer::ALL_VERBS)}));
    let tenure = connect(&site.url_as(&plugin.user(0))).await.unwrap();
    let lease = acquire(&tenure, "key", RENEWED).await;
    assert_eq!(plugin.runs(), 1);

    plugin.issue(json!({"token": site.token()}));
    site.delete_account("before");
    site.await_updates(":tenure", 2).await;
    assert!(lease.is_held());
    assert_eq!(plugin.runs(), 2);
}

#[tokio::test]
async fn a_plugins_certificate_is_renewed() {
    let site = Site::new().await;
    let status = |user, lifetime| {
        let expires_at = SystemTime::now() + lifetime;
        let (certificate, key) = certificate(&site, user, expires_at);
        json!({"clientCertificateData": certificate, "clientKeyData": key, "expirationTimestamp": timestamp(expires_at)})
    };
    let renewed = status("after", HOUR);
    let plugin = Plugin::new(status("before", RENEWED * 2));
    let tenure = connect(&site.url_as(&plugin.user(0))).await.unwrap();
    let lease = acquire(&tenure, "key", RENEWED).await;

    plugin.issue(renewed);
    site.await_updates("after", 2).await;
    assert!(lease.is_held() && !site.requests_of("before").is_empty());
}

#[tokio::test]
async fn a_certificate_file_is_read_again_when_it_has_expired() {
    let site = Site::new().await;
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("identity.pem");
    let write = |(certificate, key): (String, String)| replace(&file, &(certificate + &key));
    let renewed = certificate(&site, "after", SystemTime::now() + HOUR);
    write(certificate(&site, "before", SystemTime::now() + Duration::from_secs(20)));
    let tenure =
        connect(&site.url_as(&json!({"client-certificate": file, "client-key": file}))).await.unwrap();
    let lease = acquire(&tenure, "key", RENEWED).await;

    write(renewed);
    site.await_updates("after", 2).await;
    assert!(lease.is_held() && !site.requests_of("before").is_empty());
}

#[tokio::test]
async fn no_credential_appears_in_errors_or_debug_output() {
    let site = Site::new().await;
    let tenure = site.client().await;
    assert!(!format!("{tenure:?} {:?}", tenure.engine()).contains(site.token()));

    let failing = json!({"command": "sh", "args": ["-c", "echo hunter2; exit 3"]});
    for (user, kind, text) in [
        (json!({"token": "hunter2"}), ErrorKind::Denied, "rejected the credentials"),
        (json!({"token": "hunter2\n"}), ErrorKind::Invalid, "line break"),
        (json!({"exec": failing}), ErrorKind::Denied, "exit status: 3"),
        (
            json!({"exec": {"command": "no-such-plugin", "installHint": "install me"}}),
            ErrorKind::Invalid,
            "install me",
        ),
        (
            json!({"client-certificate-data": "aHVudGVyMg==", "client-key-data": "aHVudGVyMg=="}),
            ErrorKind::Invalid,
            "TLS",
        ),
    ] {
        let error = connect(&site.url_as(&user)).await.unwrap_err();
        assert_error(&error, kind, &[text]);
        assert!(!format!("{error:?}").contains("hunter2"), "{error}");
    }
}

#[tokio::test]
async fn a_lock_from_the_programs_own_configuration_is_renewed_while_its_runtime_is_blocked() {
    let site = Site::new().await;
    let kubeconfig = site.server().kubeconfig(site.address(), "default", site.token()).unwrap();
    let mut config =
        kube::Config::try_from(kube::config::Kubeconfig::read_from(kubeconfig).unwrap()).unwrap();
    config.proxy_url = None;
    config.default_namespace = "../default".to_owned();
    let mut options = Options::default();
    options.timeout = HANG;
    let error = tenure_kubernetes::connect(config.clone(), options.clone()).await.unwrap_err();
    assert_error(&error, ErrorKind::Invalid, &["namespace"]);

    config.default_namespace = site.namespace().to_owned();
    let tenure = tenure_kubernetes::connect(config, options).await.unwrap();
    let lease = acquire(&tenure, "key", RENEWED).await;
    std::thread::sleep(RENEWED + RENEWED / 3);
    assert!(lease.is_held() && is_busy(&site.client().await, "key").await);
}
