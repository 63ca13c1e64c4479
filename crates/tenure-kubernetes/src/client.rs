//! Keeps a `kube` client with valid credentials and working connections.
//!
//! Two tasks replace the client in the background, while requests continue on the previous one:
//!
//! - One fetches new credentials before the current ones expire, and when the server has rejected them.
//! - One discards the connection pool after a request was abandoned. If a server has vanished without closing its
//!   connections, each idle one would otherwise cost a renewal a whole timeout.
//!
//! Both do their blocking work on a separate thread. A request that times out therefore never cancels a refresh, and a
//! slow plugin never stalls a renewal. The tasks end when the client is dropped.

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
use crate::transport::create_client;

/// The minimum time between two replacements by the same task.
const MIN_REPLACEMENT_INTERVAL: Duration = Duration::from_secs(1);
const REFRESH_RETRY_DELAY: Duration = Duration::from_secs(5);

struct State {
    /// The configuration with fixed credentials from which the client was created.
    config: Config,
    client: kube::Client,
    /// The number of attempts to refresh the credentials that have ended.
    refreshes: u64,
    /// Why the last of those attempts failed.
    failure: Option<Error>,
}

struct Shared {
    state: watch::Sender<State>,
    needs_credentials: Notify,
    needs_connections: Notify,
}

pub(crate) struct RenewingClient {
    shared: Arc<Shared>,
    tasks: [JoinHandle<()>; 2],
}

/// The client for one request. If it is dropped before [`finish`](Attempt::finish), the request was abandoned.
pub(crate) struct Attempt<'a> {
    pub(crate) client: kube::Client,
    refreshes: u64,
    shared: &'a Shared,
    is_finished: bool,
}

impl RenewingClient {
    /// Fetches the first credentials. The client's tasks and connections run on the current runtime.
    pub(crate) async fn start(mut source: Config) -> Result<RenewingClient> {
        install_crypto_provider()?;
        let (Resolved { config, refresh_in, .. }, client) = log_in(&mut source).await?;
        let shared = Arc::new(Shared {
            state: watch::Sender::new(State { config, client, refreshes: 0, failure: None }),
            needs_credentials: Notify::new(),
            needs_connections: Notify::new(),
        });
        let tasks = [
            tokio::spawn(refresh_credentials(shared.clone(), source, refresh_in)),
            tokio::spawn(replace_connections(shared.clone())),
        ];
        Ok(RenewingClient { shared, tasks })
    }

    pub(crate) fn attempt(&self) -> Attempt<'_> {
        let state = self.shared.state.borrow();
        let client = state.client.clone();
        Attempt { client, refreshes: state.refreshes, shared: &self.shared, is_finished: false }
    }
}

impl Drop for RenewingClient {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

impl Attempt<'_> {
    pub(crate) fn finish(&mut self) {
        self.is_finished = true;
    }

    /// Waits for newer credentials than those of this attempt, which the server has rejected.
    pub(crate) async fn refresh(&self) -> Result<()> {
        let mut states = self.shared.state.subscribe();
        if states.borrow().refreshes == self.refreshes {
            self.shared.needs_credentials.notify_one();
        }
        let state = states.wait_for(|state| state.refreshes != self.refreshes).await;
        state.ok().and_then(|state| state.failure.clone()).map_or(Ok(()), Err)
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if !self.is_finished {
            self.shared.needs_connections.notify_one();
        }
    }
}

async fn refresh_credentials(shared: Arc<Shared>, mut source: Config, mut refresh_in: Option<Duration>) {
    loop {
        let _ = timeout(refresh_in.unwrap_or(Duration::MAX), shared.needs_credentials.notified()).await;
        let logged_in = log_in(&mut source).await;
        refresh_in = match &logged_in {
            Ok((resolved, _)) => resolved.refresh_in,
            Err(error) => {
                tracing::warn!(%error, "the credentials for Kubernetes could not be refreshed");
                Some(REFRESH_RETRY_DELAY)
            }
        };
        shared.state.send_modify(|state| {
            state.refreshes += 1;
            match logged_in {
                Ok((resolved, client)) => {
                    state.config = resolved.config;
                    state.client = client;
                    state.failure = None;
                }
                // The previous credentials may still be valid.
                Err(error) => state.failure = Some(error),
            }
        });
        sleep(MIN_REPLACEMENT_INTERVAL).await;
        refresh_in = refresh_in.map(|delay| delay.saturating_sub(MIN_REPLACEMENT_INTERVAL));
    }
}

async fn replace_connections(shared: Arc<Shared>) {
    loop {
        shared.needs_connections.notified().await;
        let (config, refreshes) = {
            let state = shared.state.borrow();
            (state.config.clone(), state.refreshes)
        };
        if let Ok(client) = on_own_thread(move || create_client(&config)).await {
            shared.state.send_modify(|state| {
                // A refresh in the meantime has installed a client with newer credentials.
                if state.refreshes == refreshes {
                    state.client = client;
                }
            });
        }
        sleep(MIN_REPLACEMENT_INTERVAL).await;
    }
}

async fn log_in(source: &mut Config) -> Result<(Resolved, kube::Client)> {
    let current = source.clone();
    let (resolved, client) = on_own_thread(move || {
        let resolved = resolve(&current)?;
        let client = create_client(&resolved.config)?;
        Ok((resolved, client))
    })
    .await?;
    if resolved.has_read_token_file {
        // If the file becomes unreadable, its last token is more recent than the one in the configuration.
        source.auth_info.token.clone_from(&resolved.config.auth_info.token);
    }
    Ok((resolved, client))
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
