//! The credentials with which a client logs in to a store, and where it gets them.

use std::error::Error as StdError;
use std::fmt;
use std::future::ready;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use super::url_file::UrlFile;
use crate::base::callback::Isolation;
use crate::base::callback_text::one_line;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;

/// How long a call of the provider continues after its attempt to connect has given up.
const LATE_ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a late answer is used instead of calling the provider again.
const LATE_ANSWER_LIFETIME: Duration = Duration::from_secs(10);

/// A user name and a password. The `Debug` output shows neither.
///
/// Return them from the provider that [`Builder::credentials`](crate::Builder::credentials) takes, to use a cloud
/// token or to rotate a password without restarting.
///
/// # Examples
/// ```
/// use tenure::Credentials;
///
/// let for_the_user_in_the_url = Credentials::password("secret");
/// let for_another_user = Credentials::new("orders", "secret");
/// ```
#[doc(alias = "Auth", alias = "Login")]
#[derive(Clone)]
pub struct Credentials {
    /// The user name. With the builder, `None` selects the user in the URL. With an engine's `Options`, it selects that
    /// user in SQL databases, and the server's default user elsewhere.
    pub user: Option<String>,
    /// The password.
    pub password: String,
}

impl Credentials {
    /// Creates the credentials of a user.
    #[must_use]
    pub fn new(user: impl Into<String>, password: impl Into<String>) -> Credentials {
        Credentials { user: Some(user.into()), password: password.into() }
    }

    /// Creates credentials without a user name.
    #[must_use]
    pub fn password(password: impl Into<String>) -> Credentials {
        Credentials { user: None, password: password.into() }
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials(hidden)")
    }
}

/// Where an engine gets the credentials for a new connection.
#[derive(Clone)]
pub(crate) enum Source {
    Fixed(Option<Credentials>),
    File(Arc<UrlFile>),
    Provided {
        provider: Arc<Provider>,
        /// The user for an answer that names none.
        default_user: Option<String>,
    },
}

impl Source {
    /// Wraps the synchronous callback of an engine's `Options`.
    pub(crate) fn from_callback(ask: impl Fn() -> Option<Credentials> + Send + Sync + 'static) -> Source {
        Source::Provided { provider: Provider::new(move || ready(Ok(ask()))), default_user: None }
    }

    /// Returns the credentials for an attempt to connect that may take `timeout` in all.
    pub(crate) async fn get(&self, timeout: Duration) -> Result<Option<Credentials>> {
        match self {
            Source::Fixed(credentials) => Ok(credentials.clone()),
            Source::File(file) => Ok(Some(file.current_login(timeout / 4).await)),
            Source::Provided { provider, default_user } => {
                // This wait ends before the attempt does, so that the error can name the provider.
                let answer = provider.ask(timeout * 3 / 4).await?;
                Ok(answer.map(|credentials| Credentials {
                    user: credentials.user.or_else(|| default_user.clone()),
                    password: credentials.password,
                }))
            }
        }
    }

    /// Returns fixed credentials, or calls a synchronous callback on this thread. The public methods of `Options` use
    /// it, and options that a program can reach never have an asynchronous provider.
    pub(crate) fn get_now(&self) -> Option<Credentials> {
        match self {
            Source::Fixed(credentials) => credentials.clone(),
            Source::File(file) => Some(file.last_login()),
            Source::Provided { provider, .. } => (provider.callback)().now_or_never()?.ok()?,
        }
    }
}

/// What a call of the provider returns. An error is the end of a sentence about the provider.
type Answer = Result<Option<Credentials>, String>;

/// A program's callback for credentials.
///
/// Every attempt to connect makes a new call, so a call that hangs affects no later attempt. A provider that is always
/// slower than the timeout must still lead to a connection. A call therefore outlives its attempt, and its late answer
/// serves the next attempts.
pub(crate) struct Provider {
    callback: Box<dyn Fn() -> BoxFuture<'static, Answer> + Send + Sync>,
    isolation: Isolation,
    calls: Mutex<Calls>,
}

#[derive(Default)]
struct Calls {
    /// The number of the last call that was started.
    started: u64,
    /// The highest number of a call that has returned credentials. The answer of an earlier call is outdated.
    answered: u64,
    /// The answer of that call if it was late, and when it expires.
    late: Option<(Option<Credentials>, Moment)>,
}

impl Provider {
    pub(crate) fn new<F>(callback: impl Fn() -> F + Send + Sync + 'static) -> Arc<Provider>
    where
        F: Future<Output = Result<Option<Credentials>, Box<dyn StdError + Send + Sync>>> + Send + 'static,
    {
        Arc::new(Provider {
            callback: Box::new(move || {
                callback().map(|answer| answer.map_err(|error| describe(&*error))).boxed()
            }),
            isolation: Isolation::new(),
            calls: Mutex::default(),
        })
    }

    async fn ask(self: &Arc<Self>, timeout: Duration) -> Result<Option<Credentials>> {
        let number = {
            let mut calls = self.calls();
            calls.late.take_if(|(_, expiry)| *expiry < Moment::now());
            if let Some((answer, _)) = &calls.late {
                return Ok(answer.clone());
            }
            calls.started += 1;
            calls.started
        };
        let mut call = self.clone().call().boxed();
        if let Ok(answer) = tokio::time::timeout(timeout, &mut call).await {
            return answer.inspect(|_| self.record_answer(number, None));
        }
        let provider = self.clone();
        tokio::spawn(async move {
            if let Ok(Ok(answer)) = tokio::time::timeout(LATE_ANSWER_TIMEOUT, call).await {
                provider.record_answer(number, Some((answer, Moment::now() + LATE_ANSWER_LIFETIME)));
            }
        });
        Err(failure(&format!("did not answer within {timeout:?}"))
            .advice("cache the credentials in the provider, or raise timeout in the URL"))
    }

    async fn call(self: Arc<Self>) -> Result<Option<Credentials>> {
        let provider = self.clone();
        let call = move || (provider.callback)();
        self.isolation.run(call).await.flatten().map_err(|what| failure(&what))
    }

    fn record_answer(&self, number: u64, late: Option<(Option<Credentials>, Moment)>) {
        let mut calls = self.calls();
        if number > calls.answered {
            calls.answered = number;
            calls.late = late;
        }
    }

    fn calls(&self) -> MutexGuard<'_, Calls> {
        self.calls.lock()
    }
}

/// Describes an error together with its first causes. The errors of cloud SDKs say little without them.
fn describe(error: &(dyn StdError + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |&error| error.source()).take(5);
    let messages: Vec<String> = causes.map(ToString::to_string).collect();
    format!("failed: {}", one_line(&messages.join(": ")))
}

/// The kind is `Unavailable`, because a token service can have an outage like the store itself.
fn failure(what: &str) -> Error {
    Error::new(ErrorKind::Unavailable, format!("the credentials provider {what}"))
}
