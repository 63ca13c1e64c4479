//! The checks of the builder that every engine with a server must pass.

use std::error::Error;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use futures_util::StreamExt as _;
use tenure::internals::{Url, tls_settings};
use tenure::{Builder, Credentials, ErrorKind, Retry, Tenure};
use tenure_lab::patience::{HANG, until};

use crate::support::in_time;

/// It has characters that a URL would have to encode.
pub(crate) const PASSWORD: &str = "s3cret/&@=%41";
const TTL: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Behavior {
    #[default]
    Answers,
    Fails,
    Panics,
    Hangs,
    /// Blocks its thread until the behavior changes.
    Blocks,
}

impl Behavior {
    pub(crate) fn message(self) -> &'static str {
        match self {
            Behavior::Answers => unreachable!("this is not a fault"),
            Behavior::Fails => "the credentials provider failed: the vault is sealed",
            Behavior::Panics => "the credentials provider panicked: no token",
            Behavior::Hangs | Behavior::Blocks => "the credentials provider did not answer",
        }
    }
}

/// A token service whose behavior a test can change.
#[derive(Clone, Default)]
pub(crate) struct Vault(Arc<(Mutex<Behavior>, Condvar)>);

impl Vault {
    pub(crate) fn set(&self, behavior: Behavior) {
        *self.0.0.lock().unwrap() = behavior;
        self.0.1.notify_all();
    }

    pub(crate) async fn token(self) -> Result<Credentials, Box<dyn Error + Send + Sync>> {
        // Real providers need the runtime's timers and tasks.
        tokio::spawn(tokio::time::sleep(Duration::from_millis(1))).await?;
        let (behavior, changed) = &*self.0;
        let behavior = *changed.wait_while(behavior.lock().unwrap(), |now| *now == Behavior::Blocks).unwrap();
        match behavior {
            Behavior::Fails => Err("the vault is sealed".into()),
            Behavior::Panics => panic!("no token"),
            Behavior::Hangs => std::future::pending().await,
            Behavior::Answers | Behavior::Blocks => Ok(Credentials::password(PASSWORD)),
        }
    }

    fn serving(&self, builder: Builder) -> Builder {
        let vault = self.clone();
        builder.credentials(move || vault.clone().token())
    }
}

/// Stands for a program's own code in a TLS configuration.
#[derive(Debug)]
struct KeyLog(AtomicBool);

impl rustls::KeyLog for KeyLog {
    fn log(&self, _: &str, _: &[u8], _: &[u8]) {
        assert!(!self.0.load(Ordering::SeqCst), "no key log");
    }
}

pub(crate) fn trusting(certificate: &Path) -> rustls::ClientConfig {
    let url = Url::read(&format!("rediss://localhost?ca={}", certificate.display())).unwrap();
    Arc::unwrap_or_clone(tls_settings(&url).unwrap().unwrap())
}

/// Waits until the client can acquire and release a lock.
pub(crate) async fn until_it_works(tenure: &Tenure) {
    until("a lock is acquired", HANG, async || match tenure.mutex("builder").try_acquire().await {
        Ok(Some(lease)) => lease.release().await.is_ok(),
        Ok(None) | Err(_) => false,
    })
    .await;
}

/// Waits until an attempt fails with `message`. On a busy machine, an attempt may time out for another reason first.
pub(crate) async fn until_it_fails<T>(message: &str, attempt: impl AsyncFn() -> tenure::Result<T>) {
    until(message, HANG, async || {
        let Err(error) = attempt().await else { return false };
        eprintln!("{error}");
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        assert!(!format!("{error:?}").contains("s3cret"), "{error:?}");
        error.to_string().contains(message)
    })
    .await;
}

/// Logs the client out, and waits until it reports the provider's `fault`.
///
/// One logout may not be enough. A login may be in progress, or the provider's late answer may serve the next one.
pub(crate) async fn until_login_fails(tenure: &Tenure, fault: Behavior, log_out: impl Fn()) {
    log_out();
    until_it_fails(fault.message(), async || {
        let view = tenure.inspect("builder").await;
        if view.is_ok() {
            log_out();
        }
        view
    })
    .await;
}

/// Combines every choice on a store that requires TLS and [`PASSWORD`], neither of which `store` has. `log_out` must
/// make the client log in again.
pub(crate) async fn all_choices_combine(store: Builder, certificate: &Path, log_out: impl Fn()) {
    let vault = Vault::default();
    let key_log = Arc::new(KeyLog(AtomicBool::new(false)));
    let mut tls = trusting(certificate);
    tls.key_log = key_log.clone();
    let builder = vault.serving(store).tls(tls).default_ttl(TTL).parameter("max_ttl", "3s");
    builder.clone().parameter("timeout", "60s").init().await.unwrap();

    let impatient = builder.clone().parameter("timeout", "400ms");
    for fault in [Behavior::Fails, Behavior::Panics, Behavior::Hangs, Behavior::Blocks] {
        vault.set(fault);
        until_it_fails(fault.message(), async || impatient.clone().connect().await).await;
    }
    vault.set(Behavior::Answers);
    key_log.0.store(true, Ordering::SeqCst);
    until_it_fails("the TLS configuration panicked: no key log", async || builder.clone().connect().await)
        .await;
    key_log.0.store(false, Ordering::SeqCst);

    vault.set(Behavior::Fails);
    // A new provider, because the first may still have a late answer.
    let builder =
        vault.serving(builder).retry(Retry::new(2, Duration::from_millis(1))).lazy().current_runtime();
    let tenure = builder.connect().await.unwrap();
    assert_eq!(tenure.default_ttl(), TTL);
    let acquire = async || tenure.mutex("during faults").try_acquire().await;
    until_it_fails(Behavior::Fails.message(), &acquire).await;
    vault.set(Behavior::Answers);
    until_it_works(&tenure).await;

    vault.set(Behavior::Panics);
    until_login_fails(&tenure, Behavior::Panics, log_out).await;
    vault.set(Behavior::Answers);
    until_it_works(&tenure).await;
}

/// Starts two lazy clients before the database at `url` has Tenure's tables: one during an outage, and one after it.
pub(crate) async fn survives_missing_tables(url: &str) {
    let vault = Vault::default();
    vault.set(Behavior::Fails);
    let builder = vault.serving(Tenure::builder().url(url).parameter("timeout", "60s"));
    let early = builder.clone().lazy().connect().await.unwrap();
    vault.set(Behavior::Answers);
    let late = builder.clone().lazy().connect().await.unwrap();
    assert!(builder.clone().connect().await.unwrap_err().is_schema_missing());
    for tenure in [&early, &late] {
        let error = in_time(tenure.election("leader").campaign("me")).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Unsupported && error.is_schema_missing(), "{error}");
    }
    let mut leaders = Box::pin(late.election("leader").observe());
    assert!(leaders.next().await.unwrap().unwrap_err().is_schema_missing());
    builder.init().await.unwrap();
    assert_eq!(in_time(leaders.next()).await.expect("the stream has ended").unwrap(), None);
    until_it_works(&early).await;
    until_it_works(&late).await;
}
