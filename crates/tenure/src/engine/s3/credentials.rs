//! Keeps the credentials current, so that no request ever waits for them.
//!
//! The first credentials are fetched when connecting. A task on the renewal runtime replaces them before they expire,
//! and after the store has rejected them. Each fetch has its own thread, so a source that blocks delays no renewal. If
//! a fetch fails, requests continue with the previous credentials.

use std::fmt;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, UNIX_EPOCH};

use async_trait::async_trait;
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use super::chain::Chain;
use crate::base::background::{Background, log_off_renewal_thread};
use crate::base::callback::Isolation;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::unpoisoned::Mutex;
use crate::base::url::parse::invalid;
use crate::engine_common::credentials::Source;

const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// How long before their expiry credentials are replaced, unless half of their lifetime is less.
const REFRESH_AHEAD: Duration = Duration::from_secs(300);
/// How often credentials are fetched that may be temporary, but do not say when they expire.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// The bounds of the pause between two fetches. It grows while they fail or return the same credentials.
const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// Where the credentials come from.
pub(super) enum Origin {
    Aws(Chain, Isolation),
    /// The provider of `Builder::credentials`, whose user is the access key ID.
    Program(Source),
}

#[derive(Clone)]
struct Fetched {
    keys: Arc<AwsCredential>,
    /// The time since the Unix epoch.
    expiry: Option<Duration>,
    may_change: bool,
}

struct State {
    current: Fetched,
    /// The error of the last fetch, if it failed.
    failure: Option<Error>,
}

struct Shared {
    state: Mutex<State>,
    rejected: Notify,
    background: Background,
}

pub(super) struct CredentialCache {
    shared: Arc<Shared>,
    refresher: JoinHandle<()>,
}

impl CredentialCache {
    pub(super) async fn start(origin: Origin, background: &Background) -> Result<CredentialCache> {
        let state = Mutex::new(State { current: origin.fetch().await?, failure: None });
        let shared = Arc::new(Shared { state, rejected: Notify::new(), background: background.clone() });
        let refresher = background.renewals().spawn(shared.clone().refresh(origin));
        Ok(CredentialCache { shared, refresher })
    }

    /// Starts a fetch, because the store has rejected the credentials with `error`. Returns the error for the caller.
    pub(super) fn on_rejected(&self, error: Error) -> Error {
        self.shared.rejected.notify_one();
        let state = self.shared.state();
        if state.current.expiry.is_none_or(|expiry| expiry > self.shared.background.since_1970()) {
            return error;
        }
        // The next fetch can end this state, so it is an outage.
        let expired = "the AWS credentials have expired";
        match &state.failure {
            Some(failure) => Error::new(ErrorKind::Unavailable, format!("{expired}, and {failure}")),
            None => Error::new(
                ErrorKind::Unavailable,
                format!("{expired}, and their source has no newer ones yet"),
            ),
        }
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    async fn refresh(self: Arc<Self>, origin: Origin) {
        let mut pause = MIN_PAUSE;
        loop {
            self.wait_until_due(pause).await;
            let fetched = origin.fetch().await;
            if let Err(error) = &fetched {
                let cause = error.clone();
                log_off_renewal_thread(move || {
                    tracing::warn!(error = %cause, "the credentials for S3 were not refreshed; the previous ones stay in use");
                });
            }
            let mut state = self.state();
            let is_new = fetched.as_ref().is_ok_and(|fetched| fetched.keys != state.current.keys);
            pause = if is_new { MIN_PAUSE } else { (pause * 2).min(MAX_PAUSE) };
            match fetched {
                Ok(current) => *state = State { current, failure: None },
                Err(error) => state.failure = Some(error),
            }
        }
    }

    /// Waits for `pause`, and then until the credentials must be replaced.
    async fn wait_until_due(&self, pause: Duration) {
        let background = &self.background;
        let now = background.now();
        let delay = {
            let state = self.state();
            if state.failure.is_some() {
                Some(pause)
            } else {
                state.current.refresh_delay(background.since_1970())
            }
        };
        background.sleep_until(now + pause).await;
        let Some(delay) = delay else { return self.rejected.notified().await };
        tokio::select! {
            () = self.rejected.notified() => {}
            () = background.sleep_until(now + delay) => {}
        }
    }
}

impl Fetched {
    /// Returns how long these credentials are used, or `None` if that is until the store rejects them.
    fn refresh_delay(&self, wall_clock: Duration) -> Option<Duration> {
        let Some(expiry) = self.expiry else { return self.may_change.then_some(REFRESH_INTERVAL) };
        let remaining = expiry.saturating_sub(wall_clock);
        Some(remaining - REFRESH_AHEAD.min(remaining / 2))
    }
}

impl Origin {
    async fn fetch(&self) -> Result<Fetched> {
        let fetched = match self {
            Origin::Aws(chain, isolation) => fetch_from_chain(chain.clone(), isolation).await?,
            Origin::Program(source) => fetch_from_program(source).await?,
        };
        let AwsCredential { key_id, token, .. } = &*fetched.keys;
        // Both become part of a header, and the signer panics on other characters.
        let is_printable = |text: &String| text.bytes().all(|byte| byte.is_ascii_graphic());
        if !is_printable(key_id) || !token.iter().all(is_printable) {
            return Err(invalid("the access key ID and the session token must consist of printable ASCII")
                .advice("check them for spaces and line breaks"));
        }
        Ok(fetched)
    }
}

async fn fetch_from_chain(chain: Chain, isolation: &Isolation) -> Result<Fetched> {
    let failed = |what: String| {
        Error::new(ErrorKind::Unavailable, format!("the source of the AWS credentials {what}"))
    };
    let answer = tokio::time::timeout(FETCH_TIMEOUT, isolation.run(move || chain.fetch())).await;
    let answer = answer.map_err(|_| failed(format!("did not answer within {FETCH_TIMEOUT:?}")))?;
    let credentials = answer.map_err(failed)??;
    let keys = AwsCredential {
        key_id: credentials.access_key_id().to_owned(),
        secret_key: credentials.secret_access_key().to_owned(),
        token: credentials.session_token().filter(|token| !token.is_empty()).map(str::to_owned),
    };
    Ok(Fetched {
        expiry: credentials.expiry().map(|expiry| expiry.duration_since(UNIX_EPOCH).unwrap_or_default()),
        may_change: keys.token.is_some(),
        keys: Arc::new(keys),
    })
}

async fn fetch_from_program(source: &Source) -> Result<Fetched> {
    let Some(crate::Credentials { user: Some(key_id), password }) = source.get(FETCH_TIMEOUT).await? else {
        return Err(invalid("the credentials provider returned no access key ID")
            .advice("return Credentials::new(ACCESS_KEY_ID, SECRET_ACCESS_KEY)"));
    };
    let keys = Arc::new(AwsCredential { key_id, secret_key: password, token: None });
    Ok(Fetched { keys, expiry: None, may_change: true })
}

#[async_trait]
impl CredentialProvider for CredentialCache {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        Ok(self.shared.state().current.keys.clone())
    }
}

impl Drop for CredentialCache {
    fn drop(&mut self) {
        self.refresher.abort();
    }
}

impl fmt::Debug for CredentialCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CredentialCache(hidden)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_replaced_well_before_they_expire() {
        let delay = |expiry: Option<u64>, may_change| {
            let keys =
                Arc::new(AwsCredential { key_id: String::new(), secret_key: String::new(), token: None });
            let fetched = Fetched { keys, expiry: expiry.map(Duration::from_secs), may_change };
            fetched.refresh_delay(Duration::from_secs(1000)).map(|delay| delay.as_secs())
        };
        assert_eq!(
            [4600, 1060, 900].map(|expiry| delay(Some(expiry), true)),
            [Some(3300), Some(30), Some(0)]
        );
        assert_eq!((delay(None, true), delay(None, false)), (Some(300), None));
    }
}
