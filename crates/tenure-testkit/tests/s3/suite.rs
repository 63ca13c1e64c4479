//! The conformance suite on MinIO.

mod deployment;
#[allow(dead_code, reason = "the other S3 tests use the rest")]
mod front;

use std::process::ExitCode;

use tenure_lab::server::{MinioOptions, MinioServer};
use tenure_testkit::harness::{CasHarness, Harness, Need};
use tenure_testkit::suite::{self, Contender};

use self::deployment::Minio;
use self::front::Front;

/// The case in which a holder must notice that its object is gone. MinIO lets the next renewal restore the object, as
/// the engine's page says, so this case runs behind a front that answers as Amazon does.
const NEEDS_STRICT_STORE: &str = "s3::faults::r6_tokens_grow_across_restart_empty";

fn start() -> Box<dyn Harness> {
    let mut minio =
        if suite::disrupts_server() { Minio::dedicated(MinioOptions::default()) } else { Minio::shared() };
    // Each case runs on a thread that is named after it.
    if std::thread::current().name() == Some(NEEDS_STRICT_STORE) {
        minio.front = Some(Front::strict(&minio).address);
    }
    Box::new(CasHarness::new(minio))
}

fn main() -> ExitCode {
    MinioServer::rerun_isolated();
    let lacks = &[(Need::Redis, "it is not Redis")];
    suite::main(&[Contender {
        name: "s3",
        missing: MinioServer::missing,
        start,
        lacks,
        guises: &[],
        skips: &[],
    }])
}
