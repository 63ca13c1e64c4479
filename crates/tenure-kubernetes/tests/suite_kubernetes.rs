//! The conformance suite on a real API server.

use std::process::ExitCode;

use tenure_lab::server::KubernetesServer;
use tenure_testkit::harness::{CasHarness, KubernetesDeployment, Need};
use tenure_testkit::suite::{self, Contender};

const KUBERNETES: Contender = Contender {
    name: "kubernetes",
    missing: KubernetesServer::missing,
    start: || {
        let deployment =
            KubernetesDeployment::start(|url, background| Box::pin(tenure_kubernetes::open(url, background)));
        Box::new(CasHarness::new(deployment))
    },
    lacks: &[(Need::Redis, "not Redis"), (Need::Words, "the connection is encrypted")],
    guises: &[],
    skips: &[],
};

fn main() -> ExitCode {
    tenure_kubernetes::register().expect("no other engine has the scheme");
    suite::main(&[KUBERNETES])
}
