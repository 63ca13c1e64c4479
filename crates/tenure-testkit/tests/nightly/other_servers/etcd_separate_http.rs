//! A member that serves HTTP on a port of its own, and only gRPC on the port in the URL.

use std::process::Command;
use std::time::Duration;

use tenure::{Begun, ErrorKind};
use tenure_lab::patience::{HANG, until};
use tenure_lab::server::{EtcdOptions, EtcdServer, Process, free_port};

use crate::support::etcd::server;
use crate::support::*;

const FLAG: &str = "--listen-client-http-urls";

/// etcd 3.4.23 lacks the flag.
fn has_flag() -> bool {
    let help = Command::new(EtcdServer::program()).arg("--help").output().unwrap();
    String::from_utf8_lossy(&[help.stdout, help.stderr].concat()).contains(FLAG)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ticks_run_and_periods_are_rejected() {
    // This server only provides a certificate and a folder.
    let Some(other) = server(EtcdOptions { tls: true, ..EtcdOptions::default() }) else { return };
    assert!(has_flag(), "this etcd has no {FLAG}; run the test through `cargo xtask download`");
    let [plain, tls, http, peer] = [(); 4].map(|()| format!("127.0.0.1:{}", free_port().unwrap()));
    let mut command = Command::new(EtcdServer::program());
    command.current_dir(other.folder()).args([
        "--data-dir=separate".to_owned(),
        format!("--listen-client-urls=http://{plain},https://{tls}"),
        format!("--advertise-client-urls=http://{plain}"),
        format!("{FLAG}=http://{http}"),
        format!("--listen-peer-urls=http://{peer}"),
        format!("--cert-file={}", other.certificate().display()),
        "--key-file=key.pem".to_owned(),
    ]);
    let _member = Process::start(command, &other.folder().join("separate.log"), None).unwrap();

    for (url, tick) in [
        (format!("etcd://{plain}?"), "1"),
        (format!("etcds://{tls}?ca={}&", other.certificate().display()), "2"),
    ] {
        until("the member has started", HANG, async || {
            tenure::connect(format!("{url}timeout=1s")).await.is_ok()
        })
        .await;
        let tenure = connect(format!("{url}timeout=60s")).await;
        for job in [tenure.once("job").every(Duration::from_secs(3600)), tenure.once("job").daily()] {
            assert_error(&job.begin().await.expect_err("there is no clock"), ErrorKind::Unsupported, FLAG);
        }
        let job = tenure.once("job").tick(tick);
        let Begun::Now(run) = job.begin().await.unwrap() else { panic!("the tick is new") };
        let _ = run.succeed().await.unwrap();
        assert!(matches!(job.begin().await.unwrap(), Begun::Already(_)));
    }
}
