//! The engines for Kubernetes and S3. They are Cargo features of the command, because they take long to build.

use std::any::Any;

use percent_encoding::percent_decode_str;
use tenure::Tenure;
use tenure::engine::cas::{CasEngine, CellStore};

/// The name of each engine, which is also its URL scheme and its feature.
pub(crate) const NAMES: [&str; 2] = ["kubernetes", "s3"];

/// Makes the engines of other crates known to the library. This does no other work: the engine installs its crypto
/// provider when it first connects.
pub(crate) fn register() -> tenure::Result<()> {
    #[cfg(feature = "kubernetes")]
    tenure_kubernetes::register()?;
    Ok(())
}

/// The engine that a URL names, if it is one of these.
pub(crate) fn name_of(url: &str) -> Option<&'static str> {
    let scheme = url.split(':').next()?;
    NAMES.into_iter().find(|name| *name == scheme)
}

pub(crate) fn is_built(name: &str) -> bool {
    tenure::engine::known().iter().any(|known| known.guarantees.engine == name)
}

/// Fails if a URL names an engine that this build lacks.
pub(crate) fn check_built(url: &str) -> Result<(), String> {
    let Some(name) = name_of(url).filter(|name| !is_built(name)) else { return Ok(()) };
    let [cargo, pip] = install_commands(&[name]);
    Err(format!(
        "this build of tenure lacks the feature {name}; in a clone of the \
         repository run `{cargo}`, or for the Python package `{pip}`"
    ))
}

/// The commands for cargo and for pip that install a build with the `wanted` engines and those of this build.
pub(crate) fn install_commands(wanted: &[&str]) -> [String; 2] {
    let features: Vec<&str> =
        NAMES.into_iter().filter(|name| wanted.contains(name) || is_built(name)).collect();
    let features = features.join(",");
    [
        format!("cargo install --locked --profile quick --path crates/tenure-cli --features {features}"),
        format!("MATURIN_PEP517_ARGS='--features {features}' pip install --force-reinstall ./python"),
    ]
}

/// The store of a client, if it uses one of these engines.
pub(crate) fn store(tenure: &Tenure) -> Option<&dyn CellStore> {
    let engine: &dyn Any = &**tenure.engine();
    engine.downcast_ref::<CasEngine>().map(CasEngine::store)
}

/// The server with its namespace or bucket. The URL need not show them, because they may come from the environment.
pub(crate) fn location(tenure: &Tenure) -> Option<String> {
    store(tenure)?.location()
}

/// The value of a parameter in the URL of one of these engines. If it occurs several times, the last value counts.
pub(crate) fn parameter(url: &str, name: &str) -> Option<String> {
    let (_, query) = url.split('#').next()?.split_once('?')?;
    let value = query.rsplit('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))?;
    Some(percent_decode_str(value).decode_utf8_lossy().into_owned())
}
