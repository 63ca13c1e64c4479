//! Wrong URLs, and options that these engines do not support.

use std::net::TcpListener;

use rustix::process::Signal;
use tenure_lab::server::free_port;

use crate::site::{KUBERNETES, MINIO, Site};
use crate::support::Launch;

on_both!(
    what_the_engine_lacks_is_rejected,
    a_wrong_parameter_is_named,
    an_unreachable_store_is_an_outage,
    ctrl_c_ends_an_attempt_to_connect,
);

/// The site's URL for a server on another port of this machine.
fn url_at(site: &Site, port: u16) -> String {
    let address = ([127, 0, 0, 1], port).into();
    if site.engine == "s3" {
        MINIO.url_through(address, &site.name)
    } else {
        KUBERNETES.url_via(address).unwrap()
    }
}

fn what_the_engine_lacks_is_rejected(site: &Site) {
    for (line, reason) in [
        ("run --shared k -- true", "does not support shared locks"),
        ("run --permits 1 --of 2 k -- true", "does not support permits"),
        ("run --permits 1 --of 2 --slot k -- true", "does not support permits"),
        ("bench --quick", "bench does not support"),
        ("fence show -", "only in an SQL database"),
        ("torture --kind rw", "does not support --kind rw"),
    ] {
        site.tenure(line).exits(64).says(reason);
    }
}

fn a_wrong_parameter_is_named(site: &Site) {
    for (parameters, reason) in [
        ("skw=1s", "unknown parameter \"skw\""),
        ("skew=soon", "skew=10s or skew=off"),
        ("ttl=1s", "change ttl in the URL"),
        ("hunter2=1", "unknown parameter at position"),
    ] {
        for line in ["run k -- true", "elect k -- true", "who", "doctor"] {
            site.tenure_with(parameters, line).exits(64).says(reason).omits("hunter2");
        }
    }
}

fn an_unreachable_store_is_an_outage(site: &Site) {
    let port = free_port().unwrap();
    let mut run = site.tenure("run k -- true");
    run.env("TENURE_URL", url_at(site, port))
        .exits(69)
        .says(&format!("127.0.0.1:{port}"))
        .says("was not run");
}

fn ctrl_c_ends_an_attempt_to_connect(site: &Site) {
    for line in ["run k -- true", "elect k -- true", "who", "doctor"] {
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = url_at(site, silent.local_addr().unwrap().port()) + "&timeout=1h";
        let connecting = site.tenure(line).env("TENURE_URL", url).launch();
        let _connection = silent.accept().unwrap();
        connecting.end_by(Signal::INT).exits(130);
    }
}

#[test]
fn a_wrong_kubernetes_namespace_context_or_kubeconfig_is_named() {
    let site = Site::kubernetes();
    site.tenure_with("context=admin@elsewhere", "who").exits(64).says("admin@elsewhere");
    site.tenure_with("kubeconfig=/no/such/config", "who").exits(64).says("/no/such/config");
    site.tenure_with("namespace=Not_Valid", "who").exits(64).says("namespace");
    site.tenure_with("namespace=kube-system", "run k -- true").exits(69).says("kube-system");
    site.tenure("who --engine kubernetes:").exits(64).says("KUBECONFIG");
}

#[test]
fn a_wrong_s3_bucket_or_key_is_named_and_no_secret_is() {
    let site = Site::s3();
    let endpoint = format!("?endpoint=http://{}", site.server);
    site.tenure(&format!("who --engine s3://absent{endpoint}")).exits(64).says("absent");
    site.tenure(&format!("init s3://absent{endpoint}")).exits(0).says("absent");
    site.tenure(&format!("who --engine s3://{endpoint}")).exits(64).says("bucket");
    for login in ["id:hunter2", "id:hun/hunter2"] {
        site.tenure(&format!("who --engine s3://{login}@locks{endpoint}")).exits(64).omits("hunter2");
    }
    site.tenure("run k -- true").env("AWS_SECRET_ACCESS_KEY", "hunter2").exits(69).omits("hunter2");
}

/// Programs chose such keys before the engine existed.
#[test]
fn the_url_of_an_s3_object_is_a_valid_key() {
    Site::s3().tenure("run --engine memory: s3://bucket/data -- true").exits(0);
}
