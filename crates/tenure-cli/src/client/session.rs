//! Opens and closes the connection to the store for a subcommand.

use std::io::IsTerminal as _;
use std::time::Duration;

use tenure::{Key, Tenure};
use tokio::time;

use crate::args::engine_url::{EngineArgs, EngineUrl, OPTION, UrlArgs};
use crate::client::retry::RetryBudget;
use crate::cloud;
use crate::exit::{Exit, Failure};
use crate::output::log::{self, Verbosity};
use crate::output::names::quoted;
use crate::signals::Signals;

/// The timeout for closing the client, after the exit status has been decided.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A connected client, together with the signals that interrupt the subcommand.
pub(crate) struct Session {
    pub(crate) tenure: Tenure,
    pub(crate) signals: Signals,
    pub(crate) url: EngineUrl,
    /// The engine's name, and its URL or the location of its locks, without secrets.
    pub(crate) engine: String,
    /// The retry budget that is left after connecting.
    pub(crate) retries: RetryBudget,
}

impl Session {
    /// Validates the keys, then connects and retries within `retries`.
    pub(crate) async fn open(
        args: &EngineArgs,
        keys: impl IntoIterator<Item: AsRef<str>>,
        retries: RetryBudget,
    ) -> Result<Session, Failure> {
        let url = validate_and_resolve(args, keys)?;
        Session::connect(url.for_one_lock(), url, retries).await
    }

    /// Connects for `run` and `elect`, whose errors add that the command was not run.
    pub(crate) async fn open_for_command(
        args: &EngineArgs,
        keys: impl IntoIterator<Item: AsRef<str>>,
        verbosity: Verbosity,
        retries: RetryBudget,
    ) -> Result<Session, Failure> {
        let url = validate_and_resolve(args, keys).map_err(Failure::not_run)?;
        let is_verbose = verbosity == Verbosity::Verbose;
        // Restarted Redlock servers may keep all clients waiting for a minute, so their warnings are printed even
        // without a terminal.
        let wants_warnings = std::io::stderr().is_terminal() || url.secret().starts_with("redlock");
        if is_verbose || (wants_warnings && !log::is_quiet()) {
            log::enable_library_warnings();
        }
        if is_verbose {
            log::message(&format!("engine {url} (from {})", url.source));
            let ignored = tenure::internals::redact::ignored_parameters(url.secret()).join(", ");
            if !ignored.is_empty() {
                log::message(&format!("ignoring these parameters of another driver: {ignored}"));
            }
        }
        let session = Session::connect(url.for_one_lock(), url, retries).await.map_err(Failure::not_run)?;
        if is_verbose && let Some(location) = cloud::location(&session.tenure) {
            log::message(&format!("connected to {location}"));
        }
        Ok(session)
    }

    async fn connect(address: String, url: EngineUrl, mut retries: RetryBudget) -> Result<Session, Failure> {
        // A user who passed no URL needs to know where an invalid one came from.
        let origin = if url.source == OPTION { String::new() } else { format!("{}: ", url.source) };
        if !log::is_quiet() {
            log::enable_restart_warnings();
        }
        let mut signals = Signals::catch()?;
        let connected = signals.interrupt(retries.retry(|_| url.builder(&address).connect())).await?;
        let tenure = connected.map_err(|error| {
            let failure = url.failure(error);
            Failure { reason: failure.reason.map(|reason| format!("{origin}{reason}")), ..failure }
        })?;
        let tenure = tenure.with_full_handoffs();
        let location = cloud::location(&tenure).unwrap_or_else(|| url.to_string());
        let engine = format!("{} ({location})", tenure.guarantees().engine);
        Ok(Session { tenure, signals, url, engine, retries })
    }

    /// Reports a failure, releases any remaining locks, and returns the exit status.
    pub(crate) async fn close(self, outcome: Result<Exit, Failure>) -> Exit {
        let exit = outcome.unwrap_or_else(log::report);
        let _ = time::timeout(CLOSE_TIMEOUT, self.tenure.close()).await;
        exit
    }

    /// Like [`close`](Session::close), for a command that has not started. Also reports a run that may count anyway.
    pub(crate) async fn close_unstarted(self, key: &str, outcome: Result<Exit, Failure>) -> Exit {
        let tenure = self.tenure.clone();
        let exit = self.close(outcome).await;
        if tenure.has_unconfirmed_withdrawal() {
            log::message(&format!(
                "the run of {} never started, but the store has not confirmed its withdrawal, so other callers may \
                 skip the job; if `tenure jobs` shows that run, repeat it with --force",
                quoted(key)
            ));
        }
        exit
    }
}

/// Runs an administrative operation that opens its own connections to the selected URL. A signal cancels it.
pub(crate) async fn run_with_url<T>(
    url: &UrlArgs,
    operation: &'static str,
    work: impl AsyncFnOnce(&EngineUrl) -> tenure::Result<T>,
) -> Result<T, Failure> {
    let url = url.resolve()?;
    let done = Signals::catch()?.interrupt(work(&url)).await?;
    done.map_err(|error| url.failure(error.operation(operation)))
}

/// Validates the keys, and resolves the engine's URL.
fn validate_and_resolve(
    args: &EngineArgs,
    keys: impl IntoIterator<Item: AsRef<str>>,
) -> Result<EngineUrl, Failure> {
    keys.into_iter().try_for_each(|key| validate_key(key.as_ref()))?;
    args.resolve_for_library()
}

pub(crate) fn validate_key(key: &str) -> Result<(), Failure> {
    // The URL, including its password, would otherwise become the name of a lock.
    if is_engine_url(Key::new(key)?.as_str()) {
        let reason = "the key must not be an engine URL; pass the URL with --engine, followed by a key";
        return Err(Exit::Usage.because(reason));
    }
    Ok(())
}

fn is_engine_url(key: &str) -> bool {
    // These URLs have no password, and `s3://bucket/data` is a natural name for the lock of that data.
    if cloud::name_of(key).is_some() {
        return false;
    }
    let mut urls = tenure::engine::known().into_iter().flat_map(|known| known.urls);
    key.split_once("://").is_some_and(|(scheme, _)| urls.any(|url| url.starts_with(&format!("{scheme}://"))))
}
