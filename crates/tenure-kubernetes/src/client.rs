//! Keeps a pool of connections with valid credentials.
//!
//! A task fetches new credentials before the current ones expire, and when the server has rejected them. Requests
//! continue on the previous pool meanwhile. The task does its blocking work on a separate thread. A request that times
//! out therefore never cancels a refresh, and a slow plugin never stalls a renewal. The task ends with the client.

use std::sync::Arc;
use std::time::Duration;

use kube::Config;
use rustls::crypto::CryptoProvider;
use tenure::{Error, ErrorKind, Result};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::credentials::{Resolved, resolve};
use crate::pool::{Connection, Pool};
use crate::tls::{Tls, files_of};
use crate::transport::create_pool;

const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
const REFRESH_RETRY_DELAY: Duration = Duration::from_secs(5);

struct State {
    pool: Arc<Pool>,
    /// The number of attempts to refresh the credentials that have ended.
    refreshes: u64,
    /// Why the last of those attempts failed.
    failure: Option<Error>,
}

/// What the next login starts from.
#[derive(Clone)]
struct Source {
    config: Config,
    /// The settings of the last login, which have the last usable certificate files.
    tls: Option<Tls>,
}

struct Shared {
    state: watch::Sender<State>,
    needs_credentials: Notify,
}

pub(crate) struct RenewingClient {
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

/// Identifies the credentials that a request has used.
#[derive(Clone, Copy)]
pub(crate) struct Login {
    refreshes: u64,
}

impl RenewingClient {
    /// Fetches the first credentials. The client's tasks and connections run on the current runtime.
    pub(crate) async fn start(config: Config) -> Result<RenewingClient> {
        install_crypto_provider()?;
        let mut source = Source { config, tls: None };
        let (Resolved { refresh_in, .. }, pool) = log_in(&mut source).await?;
        let shared = Arc::new(Shared {
            state: watch::Sender::new(State { pool, refreshes: 0, failure: None }),
            needs_credentials: Notify::new(),
        });
        let task = tokio::spawn(refresh_credentials(shared.clone(), source, refresh_in));
        Ok(RenewingClient { shared, task })
    }

    pub(crate) fn connection(&self) -> (Connection, Login) {
        let state = self.shared.state.borrow();
        (state.pool.take(), Login { refreshes: state.refreshes })
    }

    /// Waits for newer credentials than those that the server has rejected.
    pub(crate) async fn refresh(&self, rejected: Login) -> Result<()> {
        let mut states = self.shared.state.subscribe();
        if states.borrow().refreshes == rejected.refreshes {
            self.shared.needs_credentials.notify_one();
        }
        let state = states.wait_for(|state| state.refreshes != rejected.refreshes).await;
        state.ok().and_then(|state| state.failure.clone()).map_or(Ok(()), Err)
    }
}

impl Drop for RenewingClient {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn refresh_credentials(shared: Arc<Shared>, mut source: Source, mut refresh_in: Option<Duration>) {
    loop {
        let _ = timeout(refresh_in.unwrap_or(Duration::MAX), shared.needs_credentials.notified()).await;
        let logged_in = log_in(&mut source).await;
        refresh_in = match &logged_in {
            Ok((resolved, _)) => resolved.refresh_in,
            Err(error) => {
                let error = error.clone();
                tenure::internals::log_off_renewal_thread(move || {
                    tracing::warn!(%error, "the credentials for Kubernetes could not be refreshed");
                });
                Some(REFRESH_RETRY_DELAY)
            }
        };
        shared.state.send_modify(|state| {
            state.refreshes += 1;
            match logged_in {
                Ok((_, pool)) => {
                    state.pool = pool;
                    state.failure = None;
                }
                // The previous credentials may still be valid.
                Err(error) => state.failure = Some(error),
            }
        });
        sleep(MIN_REFRESH_INTERVAL).await;
        refresh_in = refresh_in.map(|delay| delay.saturating_sub(MIN_REFRESH_INTERVAL));
    }
}

async fn log_in(source: &mut Source) -> Result<(Resolved, Arc<Pool>)> {
    let current = source.clone();
    let (resolved, tls, pool) = on_own_thread(move || {
        let resolved = resolve(&current.config)?;
        let files = current.tls.map_or_else(|| files_of(&resolved.config), |tls| tls.files());
        let tls = Tls::new(&resolved.config, &files)?;
        let pool = create_pool(&resolved.config, &tls)?;
        Ok((resolved, tls, pool))
    })
    .await?;
    source.tls = Some(tls);
    if resolved.has_read_token_file {
        // If the file becomes unreadable, its last token is more recent than the one in the configuration.
        source.config.auth_info.token.clone_from(&resolved.config.auth_info.token);
    }
    Ok((resolved, pool))
}

/// Runs blocking work that may spawn tasks on the current runtime. Unlike a task of the blocking pool, it does not
/// delay that runtime's shutdown.
pub(crate) async fn on_own_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let runtime = Handle::current();
    let (sender, receiver) = oneshot::channel();
    let thread = std::thread::Builder::new().name("tenure-kube".to_owned()).spawn(move || {
        let _context = runtime.enter();
        let _ = sender.send(work());
    });
    thread
        .map_err(|error| Error::new(ErrorKind::Internal, "a thread cannot be started").source_error(error))?;
    receiver.await.unwrap_or_else(|_| Err(Error::new(ErrorKind::Internal, "creating a client panicked")))
}

/// `kube` uses the process's default provider, and panics if there is none and the build has zero or two to choose
/// from.
fn install_crypto_provider() -> Result<()> {
    if CryptoProvider::get_default().is_none() {
        // An error means that another thread was faster.
        let _ = provider_of_features()?.install_default();
    }
    Ok(())
}

fn provider_of_features() -> Result<CryptoProvider> {
    #[cfg(feature = "tls-aws-lc-rs")]
    return Ok(rustls::crypto::aws_lc_rs::default_provider());
    #[cfg(all(feature = "tls-ring", not(feature = "tls-aws-lc-rs")))]
    #[allow(
        deprecated,
        reason = "ring has no post-quantum key exchange; a user who enables it accepts that"
    )]
    return Ok(rustls::crypto::ring::default_provider());
    #[cfg(not(any(feature = "tls-ring", feature = "tls-aws-lc-rs")))]
    Err(Error::new(ErrorKind::Unsupported, "this build has no crypto provider for TLS").advice(
        "enable the feature tls-ring or tls-aws-lc-rs of tenure-kubernetes, or install a rustls provider",
    ))
}
