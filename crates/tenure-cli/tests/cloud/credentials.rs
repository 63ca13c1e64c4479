//! A program that supplies credentials runs alongside the supervised command, and neither disturbs the other.

use std::io::Write as _;
use std::process::{Command, Stdio};

use rustix::process::Signal;
use serde_json::json;
use tenure_lab::server::{KubernetesServer, MinioServer};

use crate::site::{KUBERNETES, Site};
use crate::support::{Launch, Running, runs, until};

/// Writes a script that reads all of its input, counts its runs, and prints `credentials`. In that text, `EXPIRY`
/// stands for a time so soon that the script must run again.
fn write_plugin(site: &Site, credentials: &serde_json::Value) -> String {
    let script = format!(
        "cat >/dev/null\necho run >>{}\necho '{credentials}' | sed \"s/EXPIRY/$(date -u -d '+8 seconds' +%FT%TZ)/\"\n",
        site.file("runs").display()
    );
    std::fs::write(site.file("plugin"), script).unwrap();
    site.file("plugin").display().to_string()
}

/// The command gets all of its input and no other output, and keeps its lock while the plugin runs again.
fn assert_undisturbed(site: &Site, run: &mut Command) {
    run.args(["--", "sh", "-c", "echo >started; until [ -e go ]; do sleep 0.1; done; cat"]);
    let mut run = Running::start(run.stdin(Stdio::piped()), None);
    run.child.stdin.take().unwrap().write_all(b"for the command\n").unwrap();
    site.until_written("started");
    let runs = || site.read("runs").lines().count();
    let before = runs();
    until("the plugin has run twice more", || runs() >= before + 2 || !run.is_running());
    std::fs::write(site.file("go"), "").unwrap();
    run.exits(0).prints("for the command\n").is_silent();
}

#[test]
fn a_kubernetes_exec_plugin_does_not_disturb_the_command() {
    let site = Site::kubernetes();
    let version = "client.authentication.k8s.io/v1";
    let status = json!({"token": KUBERNETES.issue_token(&site.name, "client").unwrap(), "expirationTimestamp": "EXPIRY"});
    let plugin =
        write_plugin(&site, &json!({"apiVersion": version, "kind": "ExecCredential", "status": status}));
    let user = json!({"exec": {"apiVersion": version, "command": "sh", "args": [plugin], "interactiveMode": "IfAvailable"}});
    let url = KubernetesServer::url_of(&KUBERNETES.kubeconfig_for(site.server, &site.name, &user).unwrap());
    assert_undisturbed(&site, site.tenure("run --ttl 15s k").env("TENURE_URL", url + "&timeout=60s"));
}

#[test]
fn an_s3_credential_process_does_not_disturb_the_command() {
    let site = Site::s3();
    let mut run = site.tenure_with("profile=plugin", "run --ttl 15s k");
    let variable = |name| run.get_envs().find(|(known, _)| *known == name).unwrap().1.unwrap().to_str();
    let keys = json!({"Version": 1, "AccessKeyId": variable("AWS_ACCESS_KEY_ID"),
        "SecretAccessKey": variable("AWS_SECRET_ACCESS_KEY"), "Expiration": "EXPIRY"});
    let config = format!("[profile plugin]\ncredential_process = sh {}\n", write_plugin(&site, &keys));
    std::fs::write(site.file("config"), config).unwrap();
    run.env_remove("AWS_ACCESS_KEY_ID").env_remove("AWS_SECRET_ACCESS_KEY");
    assert_undisturbed(&site, run.env("AWS_CONFIG_FILE", site.file("config")));
}

#[test]
fn a_hung_s3_credential_process_ends_at_the_timeout_and_with_tenure() {
    let site = Site::s3();
    let root = MinioServer::credentials();
    let keys = json!({"Version": 1, "AccessKeyId": root.user, "SecretAccessKey": root.password, "Expiration": "EXPIRY"});
    // Every run but the first hangs in a child process, and ignores SIGTERM.
    let hang = "trap '' TERM; sleep 200 & echo $$ $! >>hung; wait";
    let script = format!("if [ -e runs ]; then {hang}; else sh {}; fi", write_plugin(&site, &keys));
    std::fs::write(site.file("hanging"), script).unwrap();
    std::fs::write(site.file("config"), "[profile plugin]\ncredential_process = sh hanging\n").unwrap();
    let mut run = site.tenure_with("profile=plugin", "run --ttl 5m k -- sleep 200");
    let mut run = run.env("AWS_CONFIG_FILE", site.file("config")).launch();

    let first = site.until_written("hung");
    until("the first process has ended", || !first.split_whitespace().any(runs));
    until("the second process hangs", || site.read("hung").lines().count() > 1);
    assert!(run.is_running());
    run.end_by(Signal::KILL);
    until("no process is left", || !site.read("hung").split_whitespace().any(runs));
}
