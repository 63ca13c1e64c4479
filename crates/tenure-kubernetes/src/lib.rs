//! Leader election and locks with fencing tokens on Kubernetes Leases.
//!
//! This crate is the Kubernetes engine of [`tenure`]. Each key is one Lease, which Tenure can share with programs that
//! use the leader election of client-go. The engine supports mutexes, elections, sets of keys and run-once jobs.
//!
//! ```no_run
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
//! tenure_kubernetes::register()?;
//! let tenure = tenure::connect("kubernetes:").await?;
//! tenure.mutex("nightly-report").run(async |lease| println!("fencing token {}", lease.token())).await?;
//! # tenure.close().await }
//! ```
//!
//! In a pod, the URL `kubernetes:` uses the pod's service account and namespace. That account needs a Role with the
//! verbs `get`, `create` and `update` on `leases`. Elsewhere, the URL uses the kubeconfig, as `kubectl` does. A program
//! that already has a [`kube::Config`] passes it to [`connect`] instead.
//!
//! The page `docs/engines/kubernetes.md` in the repository has the manifests, the URL's parameters and the guarantees.
//!
//! # Features
//!
//! | Feature | Effect |
//! | --- | --- |
//! | `earliest-api` | Selects an API version of `k8s-openapi`, which does not build without one. Enable it unless the program selects a version itself. The engine works with any of them. |
//! | `tls-ring` (default), `tls-aws-lc-rs` | The crypto provider for TLS. With both, it is aws-lc-rs. |
//!
//! `kube` can only use the process's default crypto provider. If there is none yet, connecting installs the one that
//! the features select. A program that installs its own must therefore do so before it connects.

mod api;
mod client;
mod config;
mod context;
mod credentials;
mod failure;
mod kubeconfig;
mod lease;
mod permission;
mod plugin;
mod pool;
mod preflight;
mod store;
mod tls;
mod transport;

use std::sync::Arc;

/// The version of `kube` whose [`Config`](kube::Config) this crate accepts.
pub use kube;
use tenure::engine::Engine;
use tenure::engine::cas::{CasEngine, Options};
use tenure::{Background, Guarantees, Result, Tenure};

pub use self::lease::ANNOTATION;
pub use self::store::LeaseStore;

/// The engine's name in errors and metrics.
const NAME: &str = "kubernetes";
const URLS: &[&str] = &["kubernetes:", "kubernetes://NAMESPACE"];

/// Makes `kubernetes:` URLs available to [`tenure::connect()`] and [`tenure::Builder`], for the whole process. Calling
/// it again has no effect.
///
/// # Errors
/// `Invalid` if another engine has registered that scheme.
pub fn register() -> Result<()> {
    tenure::engine::register(URLS, guarantees, |url, background| Box::pin(open(url, background)))
}

/// Returns the engine's guarantees.
#[must_use]
pub fn guarantees() -> Guarantees {
    store::profile().guarantees()
}

/// Connects with the program's own configuration. The Leases are in its `default_namespace`.
///
/// This takes a configuration and not a [`kube::Client`], because a client depends on the runtime that created it.
/// Tenure renews its locks on a dedicated thread, so that a blocked runtime cannot make them expire. The engine has
/// its own timeouts and retries, so it ignores `read_timeout`, `write_timeout` and `default_retry`.
///
/// # Errors
/// As for [`LeaseStore::connect`], or `Invalid` if an option is out of bounds.
///
/// # Examples
/// ```no_run
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use tenure::engine::cas::Options;
///
/// let mut config = kube::Config::infer().await?;
/// config.default_namespace = "locks".to_owned();
/// let tenure = tenure_kubernetes::connect(config, Options::default()).await?;
/// # Ok(tenure.close().await?) }
/// ```
pub async fn connect(config: kube::Config, options: Options) -> Result<Tenure> {
    let background = Background::threads()?;
    let attempt = || {
        CasEngine::connect(LeaseStore::connect(config.clone(), options.timeout), options.clone(), &background)
    };
    let engine = tenure::internals::after_lookups(&background, attempt).await;
    let engine = engine.map_err(|error| error.operation("connect").engine(NAME))?;
    Ok(Tenure::with_background(Arc::new(engine), background))
}

/// Opens the engine that a URL names, for `Tenure::with_background`. Most programs call [`register`] instead.
///
/// # Errors
/// As for [`LeaseStore::open`].
pub async fn open(url: &str, background: &Background) -> Result<Arc<dyn Engine>> {
    let (selection, options) = config::parse_url(url).map_err(|error| error.engine(NAME))?;
    let store = LeaseStore::select(selection, options.timeout);
    Ok(Arc::new(CasEngine::connect(store, options, background).await?))
}

/// The examples in the engine's page run as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/engines/kubernetes.md")]
struct Page;
