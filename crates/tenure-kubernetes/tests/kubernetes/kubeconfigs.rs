//! Unusual kubeconfigs: those that `kubectl` accepts, and those whose security settings contradict each other.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tenure::ErrorKind;
use tenure_lab::server::KubernetesServer;

use crate::gateway;
use crate::site::{HOUR, Site, assert_error, connect};

/// Current versions of OpenSSL no longer issue such a certificate by default.
const VERSION_1_CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----
MIHWMIGJAhRPofyd2iWnTDXBtULXyun+gNpVfjAFBgMrZXAwDTELMAkGA1UEAwwC
djEwIBcNMjYxMjI3MTEyNDE5WhgPMjEyNjEyMDMxMTI0MTlaMA0xCzAJBgNVBAMM
AnYxMCowBQYDK2VwAyEADjlpxuYfHpdJZbcmESJW4dkgKQ81FRkM7Vjwrb61gZEw
BQYDK2VwA0EAuFKGkLaI5rZGpJ/Erp0QvijZPeL4xZUNiftSDmGQ2FN8T/VDr63a
s2Um68eJNScNPo1bKBuAt7i4PeuQ5lIyBw==
-----END CERTIFICATE-----
";

fn cluster(site: &Site) -> Value {
    json!({"certificate-authority": site.server().certificate()})
}

fn plugin(site: &Site, command: &str) -> Value {
    let version = "client.authentication.k8s.io/v1";
    let credential =
        json!({"apiVersion": version, "kind": "ExecCredential", "status": {"token": site.token()}});
    json!({"exec": {
        "apiVersion": version, "command": command, "args": [credential.to_string()], "interactiveMode": "Never",
    }})
}

fn identity(certificate: &str, key: &str) -> Value {
    json!({"client-certificate-data": STANDARD.encode(certificate), "client-key-data": STANDARD.encode(key)})
}

/// Adds an empty string for each of these fields that a section lacks.
fn with_empty(mut section: Value, fields: &str) -> Value {
    for field in fields.split_whitespace() {
        section.as_object_mut().unwrap().entry(field).or_insert(json!(""));
    }
    section
}

async fn assert_both_accept(site: &Site, kubeconfig: &Path) {
    let mut kubectl = site.server().command("kubectl");
    kubectl.env("KUBECONFIG", kubeconfig).args(["get", "--raw", &KubernetesServer::leases(site.namespace())]);
    let output = kubectl.output().unwrap();
    assert!(output.status.success(), "kubectl: {}", String::from_utf8_lossy(&output.stderr));
    connect(&KubernetesServer::url_of(kubeconfig)).await.unwrap().inspect("key").await.unwrap();
}

#[tokio::test]
async fn empty_fields_of_a_cluster_are_absent() {
    let site = Site::new().await;
    let fields = "certificate-authority certificate-authority-data tls-server-name proxy-url";
    let data = STANDARD.encode(std::fs::read(site.server().certificate()).unwrap());
    for cluster in [
        cluster(&site),
        json!({"certificate-authority-data": data}),
        json!({"insecure-skip-tls-verify": true}),
    ] {
        let kubeconfig = site.kubeconfig(&with_empty(cluster, fields), &json!({"token": site.token()}));
        assert_both_accept(&site, &kubeconfig).await;
    }
}

#[tokio::test]
async fn empty_fields_of_a_user_are_absent() {
    let site = Site::new().await;
    let fields = "token tokenFile username password as as-uid client-certificate client-certificate-data \
                  client-key client-key-data";
    site.server().allow(site.namespace(), "user", KubernetesServer::ALL_VERBS, &[]).unwrap();
    let (certificate, key) = site.server().issue_certificate("user", SystemTime::now() + HOUR).unwrap();
    for user in [plugin(&site, "echo"), json!({"token": site.token()}), identity(&certificate, &key)] {
        assert_both_accept(&site, &site.kubeconfig(&cluster(&site), &with_empty(user, fields))).await;
    }
}

#[tokio::test]
async fn a_token_stands_in_for_a_missing_or_empty_token_file() {
    let site = Site::new().await;
    for file in ["missing", "/dev/null"] {
        let user = json!({"token": site.token(), "tokenFile": file});
        assert_both_accept(&site, &site.kubeconfig(&cluster(&site), &user)).await;
    }
    let error = connect(&site.url_as(&json!({"token": "", "tokenFile": "missing"}))).await.unwrap_err();
    assert_error(&error, ErrorKind::Invalid, &["token file", "cannot be read"]);
}

#[tokio::test]
async fn base64_may_have_line_breaks() {
    let site = Site::new().await;
    let mut data = STANDARD.encode(std::fs::read(site.server().certificate()).unwrap()) + "\r\n";
    data.insert(76, '\n');
    let kubeconfig =
        site.kubeconfig(&json!({"certificate-authority-data": data}), &json!({"token": site.token()}));
    assert_both_accept(&site, &kubeconfig).await;
}

#[tokio::test]
async fn paths_are_relative_to_a_kubeconfig_in_any_encoding() {
    let site = Site::new().await;
    let folder = tempfile::tempdir().unwrap();
    let file = |name| folder.path().join(name);
    site.server().allow(site.namespace(), "user", KubernetesServer::ALL_VERBS, &[]).unwrap();
    let (certificate, key) = site.server().issue_certificate("user", SystemTime::now() + HOUR).unwrap();
    std::fs::write(file("identity"), certificate + &key).unwrap();
    std::fs::write(file("token"), site.token()).unwrap();
    symlink(site.server().certificate(), file("ca")).unwrap();
    symlink("/bin/echo", file("echo")).unwrap();
    let files = json!({"client-certificate": "identity", "client-key": "identity"});
    for user in [files, json!({"tokenFile": "token"}), plugin(&site, "./echo")] {
        let text = std::fs::read_to_string(site.kubeconfig(&json!({"certificate-authority": "ca"}), &user));
        let text = format!("\u{feff}{}", text.unwrap());
        for bytes in [text.encode_utf16().flat_map(u16::to_le_bytes).collect(), text.into_bytes()] {
            std::fs::write(file("config"), bytes).unwrap();
            assert_both_accept(&site, &file("config")).await;
        }
    }
}

#[tokio::test]
async fn the_cause_of_an_unusable_client_certificate_is_named() {
    let site = Site::new().await;
    let (certificate, key) = site.server().issue_certificate("user", SystemTime::now() + HOUR).unwrap();
    let generate = |arguments: &str| {
        String::from_utf8(Command::new("openssl").args(arguments.split(' ')).output().unwrap().stdout)
            .unwrap()
    };
    let mut cases = vec![
        (identity(VERSION_1_CERTIFICATE, &key), ["X.509 version 1", "version 3"]),
        (identity(&certificate, &generate("genrsa 1024")), ["client key", "2048"]),
        (
            identity(&certificate, &generate("ecparam -genkey -name prime256v1")),
            ["does not belong", "client-key"],
        ),
    ];
    if !cfg!(feature = "tls-aws-lc-rs") {
        cases
            .push((identity(&certificate, &generate("ecparam -genkey -name secp521r1")), ["P-521", "P-256"]));
    }
    for (user, parts) in cases {
        assert_error(&connect(&site.url_as(&user)).await.unwrap_err(), ErrorKind::Invalid, &parts);
    }
}

#[tokio::test]
async fn a_certificate_authority_is_never_ignored() {
    let site = Site::new().await;
    let user = json!({"token": site.token()});
    let mut unverified = cluster(&site);
    unverified["insecure-skip-tls-verify"] = json!(true);
    let error = site.connect_with(&unverified, &user).await.unwrap_err();
    assert_error(&error, ErrorKind::Invalid, &["certificate-authority", "insecure-skip-tls-verify"]);

    let error = site.connect_with(&json!({"certificate-authority": "/dev/null"}), &user).await.unwrap_err();
    assert_error(&error, ErrorKind::Denied, &["is not trusted"]);
}

#[tokio::test]
async fn tls_settings_for_a_plain_server_are_rejected_before_anything_is_sent() {
    let site = Site::new().await;
    let (faults, address) = gateway::listen(&site, None);
    let (certificate, key) = site.server().issue_certificate("user", SystemTime::now() + HOUR).unwrap();
    for (mut cluster, user, setting) in [
        (cluster(&site), json!({"token": "hunter2"}), "certificate-authority"),
        (json!({"tls-server-name": "localhost"}), json!({"token": "hunter2"}), "tls-server-name"),
        (json!({}), identity(&certificate, &key), "client-certificate"),
    ] {
        cluster["server"] = json!(format!("http://{address}"));
        let error = site.connect_with(&cluster, &user).await.unwrap_err();
        assert_error(&error, ErrorKind::Invalid, &[setting, "https://"]);
    }
    assert!(faults.lines.lock().unwrap().is_empty());
}

/// The server names the first part of an impersonation that it does not permit, which shows that it was sent.
#[tokio::test]
async fn every_part_of_an_impersonation_reaches_the_server() {
    let site = Site::new().await;
    site.account("other", KubernetesServer::ALL_VERBS);
    site.kubectl(&["create", "role", "as", "--verb=impersonate", "--resource=serviceaccounts"]);
    let account = |name| format!("system:serviceaccount:{}:{name}", site.namespace());
    site.kubectl(&["create", "rolebinding", "as", "--role=as", "--user", &account("tenure")]);
    // This waits for a later binding, so the one above applies too.
    site.account("later", &["get"]);
    let user = json!({"token": site.token(), "as": account("other")});
    assert_both_accept(&site, &site.kubeconfig(&cluster(&site), &user)).await;
    for (field, value, resource) in [
        ("as-groups", json!(["group"]), "groups"),
        ("as-uid", json!("7"), "uids"),
        ("as-user-extra", json!({"example.test/scopes": ["view"]}), "userextras/example.test/scopes"),
    ] {
        let mut user = user.clone();
        user[field] = value;
        let error = connect(&site.url_as(&user)).await.unwrap_err().to_string();
        assert!(error.contains("cannot impersonate") && error.contains(resource), "{error}");
    }
}
