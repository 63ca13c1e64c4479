//! The auth token of one connection. All requests that need a token share one login, and its outcome.
//!
//! A login costs the server a password hash, so a login for each request would overload it. The login runs as a task,
//! and a request that times out or is dropped does not cancel it. The mutex is never held across an `await`.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};

use super::Failure;
use super::channel::Channel;
use super::framing::{decode, encode};
use super::proto::{AuthenticateRequest, AuthenticateResponse, Rpc as _};
use crate::base::unpoisoned::Mutex;
use crate::contract::interest::Interest;
use crate::engine::etcd::options::Options;
use crate::engine_common::credentials::Credentials;

/// An auth token. It is empty if no login is needed.
pub(super) type Token = Arc<str>;

type Attempt = Shared<BoxFuture<'static, Result<Token, Failure>>>;

/// The latest login, whether it is in progress or has ended, and the generation of its channel.
#[derive(Default)]
pub(super) struct Login(Mutex<Option<(Attempt, u64)>>);

impl Login {
    fn lock(&self) -> MutexGuard<'_, Option<(Attempt, u64)>> {
        self.0.lock()
    }

    /// Returns the auth token for a request on the channel of this generation. Calls `log_in` if there is none.
    pub(super) fn token(&self, generation: u64, log_in: impl FnOnce() -> Attempt) -> Attempt {
        let mut latest = self.lock();
        latest.take_if(|(attempt, started_on)| match attempt.clone().now_or_never() {
            Some(outcome) => outcome.is_err(),
            // A channel that has been replaced may never answer.
            None => *started_on < generation,
        });
        latest.get_or_insert_with(|| (log_in(), generation)).0.clone()
    }

    /// Discards a token, unless another login has replaced it.
    pub(super) fn discard(&self, token: &Token) {
        self.lock().take_if(
            |(attempt, _)| matches!(attempt.peek(), Some(Ok(current)) if Arc::ptr_eq(current, token)),
        );
    }

    /// Discards the current token, but not a login that is in progress.
    pub(super) fn discard_current(&self) {
        self.lock().take_if(|(attempt, _)| attempt.peek().is_some());
    }
}

/// Starts a login for a request that may take `within`.
pub(super) fn start(options: Options, channel: Arc<Channel>, within: Duration, timeout: Duration) -> Attempt {
    let interest = Interest::current();
    let task = tokio::spawn(async move {
        let token = interest.timeout(timeout, log_in(&options, &channel, within)).await;
        token.unwrap_or_else(|| {
            Err(Failure::unsent(format!("the server did not answer the login within {timeout:?}")))
        })
    });
    task.map(|token| token.unwrap_or_else(|_| Err(Failure::unsent("the client was closed")))).boxed().shared()
}

async fn log_in(options: &Options, channel: &Channel, within: Duration) -> Result<Token, Failure> {
    let credentials = options.credentials.get(within).await.map_err(Failure::no_credentials)?;
    let Some(Credentials { user, password }) = credentials else { return Ok("".into()) };
    let request = AuthenticateRequest { name: user.unwrap_or_default(), password };
    let may_be_sent = AtomicBool::new(false);
    match channel.send(AuthenticateRequest::METHOD, encode(&request), "", &may_be_sent).await {
        Ok(reply) => Ok(decode::<AuthenticateResponse>(reply)?.token.into()),
        Err(failure) if failure.needs_no_login() => Ok("".into()),
        // Only the login failed. The caller's request has not been sent.
        Err(failure) => Err(failure.without_effect()),
    }
}
