//! What `tenure cron` requires of its store.

use tenure::{ErrorKind, Tenure};

use crate::args::engine_url::{EngineArgs, EngineUrl};
use crate::errors;
use crate::exit::{Exit, Failure};
use crate::output::log;

/// Fails for a store that can never work. One that is unavailable may be starting together with this replica.
pub(super) async fn check(url: &EngineUrl) -> Result<(), Failure> {
    let tenure = match tenure::connect(url.for_one_lock()).await {
        Ok(tenure) => tenure,
        Err(error) if error.kind() == ErrorKind::Unavailable || error.is_at_connection_limit() => {
            log::message(&format!("{}; each job is retried", errors::describe(&error)));
            return Ok(());
        }
        Err(error) => return Err(url.failure(error)),
    };
    let suits = require_records(&tenure);
    let _ = tenure.close().await;
    suits.inspect(|()| log::message(&format!("connected to {url}")))
}

pub(super) fn require_records(tenure: &Tenure) -> Result<(), Failure> {
    let engine = tenure.guarantees().engine;
    // Every attempt is a new process, which would get a new memory store.
    if tenure.guarantees().run_records && engine != "memory" {
        return Ok(());
    }
    Err(Exit::Usage.because(format!(
        "the engine {engine} keeps no run records for other processes; use another store, such as local:"
    )))
}

/// Uses a client for a moment. Like an attempt, this resolves the URL again, and leaves no connection behind.
pub(super) async fn with_client<T>(
    engine: &EngineArgs,
    work: impl AsyncFnOnce(&Tenure) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let url = engine.resolve_for_library()?;
    let tenure = tenure::connect(url.for_one_lock()).await.map_err(|error| url.failure(error))?;
    let result = work(&tenure).await;
    // A lock that cannot be released expires with its TTL.
    let _ = tenure.close().await;
    result
}
