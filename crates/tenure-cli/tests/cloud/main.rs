//! The command on a real Kubernetes API server, MinIO and SeaweedFS. `cargo xtask nightly` runs these tests.
//!
//! The nightly run selects them by engine, so the full name of each test must contain `kubernetes` or `s3`.
//!
//! Every process has its own home directory and no cloud settings, and every URL names a loopback address.

/// Defines each test twice: for Kubernetes and for S3. A test is a function of the enclosing module that takes a
/// `Site`.
macro_rules! on_both {
    ($($test:ident),+ $(,)?) => {
        mod kubernetes {
            $(#[test] fn $test() { super::$test(&crate::site::Site::kubernetes()); })+
        }
        mod s3 {
            $(#[test] fn $test() { super::$test(&crate::site::Site::s3()); })+
        }
    };
}

mod credentials;
mod doctor;
#[path = "../support/examined.rs"]
#[allow(dead_code, reason = "its way to start the doctor does not isolate the environment")]
mod examined;
mod input;
mod locks;
mod operators;
mod python;
#[path = "../../../tenure-testkit/tests/support/releases.rs"]
mod releases;
mod s3_stores;
mod site;
#[path = "../support/mod.rs"]
mod support;
mod torture;
#[path = "../support/tortured.rs"]
mod tortured;

mod compatibility {
    mod mixed_fleet;
    mod released;
}
