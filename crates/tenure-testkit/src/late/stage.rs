//! Where a sweep runs, and the clients of each case.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tenure::engine::memory::Memory;
use tenure::engine::{Clock, Engine, Moment};
use tenure::{Background, Error, ErrorKind, Guarantees, Key, Result, Tenure};
use tenure_lab::broken::{Broken, Side};
use tenure_lab::judge::{MachineClock, Recorder, Watched, What};
use tenure_lab::proxy::Proxy;
use tokio::time::{Instant, sleep};

use super::case::{Hold, Target};
use super::ledger::Role;
use super::tap::Tap;
use crate::harness::{Harness, IS_ANSWERED};

/// Opens the engine that a URL names, such as `|url, background| Box::pin(open_engine(url, background))`.
pub type Open = for<'a> fn(&'a str, &'a Background) -> BoxFuture<'a, Result<Arc<dyn Engine>>>;

/// Starts a dedicated proxy, and returns it with the URL that leads through it.
pub(super) type Route = Box<dyn Fn() -> (Proxy, String) + Send + Sync>;

/// How many more times a real store is inspected after the TTL, before what remains counts as left over. Stores expire
/// entries a little late. The grace is counted in replies, so it grows when the machine is busy.
const GRACE_POLLS: u32 = 15;
const INSPECTION_INTERVAL: Duration = Duration::from_millis(200);
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

pub(super) enum Stage {
    /// Each case has its own memory store, on the runtime's clock.
    Simulated(Option<Broken>),
    Real(Deployment),
}

/// A real store. Its cases use separate keys, and share the rival and the witness.
pub(super) struct Deployment {
    harness: Arc<dyn Harness>,
    /// `None`: the subject has no connection, so its calls are held instead.
    connection: Option<(Route, Open)>,
    /// The subject's request timeout, if it has a connection.
    timeout: Duration,
    rival: Tenure,
    witness: Tenure,
}

/// The clients of one case.
pub(super) struct Cast {
    pub(super) subject: Tenure,
    pub(super) tap: Arc<Tap>,
    pub(super) rival: Tenure,
    pub(super) witness: Tenure,
    pub(super) recorder: Recorder,
    grace_polls: u32,
    harness: Option<Arc<dyn Harness>>,
}

/// The owners that a store still has, each with its key.
#[derive(Debug, Default)]
struct Leftovers {
    holders: Vec<String>,
    waiters: Vec<String>,
}

impl Leftovers {
    fn is_empty(&self) -> bool {
        self.holders.is_empty() && self.waiters.is_empty()
    }
}

impl Stage {
    pub(super) async fn real(
        harness: Arc<dyn Harness>,
        connection: Option<(Route, Open)>,
        timeout: Duration,
    ) -> Stage {
        let rival = IS_ANSWERED.scope(true, harness.tenure()).await;
        let witness = IS_ANSWERED.scope(true, harness.tenure()).await;
        Stage::Real(Deployment { harness, connection, timeout, rival, witness })
    }

    pub(super) fn guarantees(&self) -> Guarantees {
        match self {
            Stage::Simulated(_) => Memory::new(&Background::on_this_runtime(0)).guarantees(),
            Stage::Real(deployment) => deployment.harness.guarantees(),
        }
    }

    /// The ways in which this stage can hold a message.
    pub(super) fn holds(&self) -> &'static [Hold] {
        match self {
            Stage::Real(Deployment { connection: Some(_), .. }) => &Hold::ALL,
            Stage::Real(_) | Stage::Simulated(_) => &[Hold::Request, Hold::Reply],
        }
    }

    /// The arguments of `cargo test` that run this stage's sweep.
    pub(super) fn test_arguments(&self) -> String {
        match self {
            Stage::Simulated(_) => {
                "-p tenure-testkit --test it_stores late::every_simulated_case_is_sound".to_owned()
            }
            Stage::Real(deployment) => {
                format!(
                    "-p tenure-testkit --test nightly late::{}",
                    deployment.harness.name().replace('-', "_")
                )
            }
        }
    }

    pub(super) async fn cast(&self, target: Option<Target>, ignored: Key) -> Cast {
        match self {
            Stage::Simulated(broken) => simulated_cast(*broken, target, ignored),
            Stage::Real(deployment) => deployment.cast(target, ignored).await,
        }
    }
}

impl Deployment {
    async fn cast(&self, target: Option<Target>, ignored: Key) -> Cast {
        let background = Background::threads().expect("a test can start threads");
        let tap = match &self.connection {
            Some((route, open)) => {
                let (proxy, url) = route();
                Tap::new(connect(*open, &url, self.timeout, &background).await, Some(proxy), target, ignored)
            }
            None => Tap::new(self.harness.engine().await, None, target, ignored),
        };
        let tap = Arc::new(tap);
        let recorder = Recorder::new(Arc::new(MachineClock));
        Cast {
            subject: subject(&tap, &recorder, background),
            tap,
            rival: self.rival.clone(),
            witness: self.witness.clone(),
            recorder,
            grace_polls: GRACE_POLLS,
            harness: Some(self.harness.clone()),
        }
    }
}

/// Connects with the subject's timeout, which a busy machine may exceed several times.
async fn connect(open: Open, url: &str, timeout: Duration, background: &Background) -> Arc<dyn Engine> {
    // Clients that connect and retry concurrently keep a slow server so busy that none of them succeeds.
    static CONNECTING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _one_at_a_time = CONNECTING.lock().await;
    let separator = if url.contains('?') { '&' } else { '?' };
    let url = format!("{url}{separator}timeout={}ms", timeout.as_millis());
    loop {
        match open(&url, background).await {
            Ok(engine) => return engine,
            Err(error) => assert!(error.kind() == ErrorKind::Unavailable, "{error}"),
        }
        sleep(RECONNECT_DELAY).await;
    }
}

fn subject(tap: &Arc<Tap>, recorder: &Recorder, background: Background) -> Tenure {
    Tenure::with_background(Arc::new(Watched::new(tap.clone(), recorder, Role::Subject as u32)), background)
}

/// The one clock of a simulated case.
#[derive(Debug)]
struct SharedClock(Background);

impl Clock for SharedClock {
    fn now(&self) -> Moment {
        self.0.now()
    }
}

fn simulated_cast(broken: Option<Broken>, target: Option<Target>, ignored: Key) -> Cast {
    let clock = Arc::new(SharedClock(Background::on_this_runtime(u64::MAX)));
    let store = Memory::new(&clock.0);
    let plot = broken.map(Broken::plot);
    let background = |role: Role| Background::on_this_runtime_with(role as u64, clock.clone());
    let engine = |background: &Background| -> Arc<dyn Engine> {
        let engine = Arc::new(store.client(background));
        match &plot {
            Some(plot) => plot.wrap_on(Side::Store, engine),
            None => engine,
        }
    };
    let client = |role: Role| {
        let background = background(role);
        Tenure::with_background(engine(&background), background)
    };
    let recorder = Recorder::new(clock.clone());
    let subject_background = background(Role::Subject);
    let tap = Arc::new(Tap::new(engine(&subject_background), None, target, ignored));
    Cast {
        subject: subject(&tap, &recorder, subject_background),
        tap,
        rival: client(Role::Rival),
        witness: client(Role::Witness),
        recorder,
        grace_polls: 0,
        harness: None,
    }
}

impl Cast {
    pub(super) fn client(&self, role: Role) -> &Tenure {
        match role {
            Role::Subject => &self.subject,
            Role::Rival => &self.rival,
            Role::Witness => &self.witness,
        }
    }

    /// Adds a line to the history, for the reader of a failure.
    pub(super) fn note(&self, text: String) {
        self.recorder.record_plain(Role::Subject as u32, What::Fault(text));
    }

    /// Records the holders and waiters that remain `ttl` after the last release. The clients are still open.
    pub(super) async fn record_leftovers(&self, keys: &[&Key], ttl: Duration) {
        let takeover_delay = self.witness.engine().takeover_delay().unwrap_or_default();
        let expiry = Instant::now() + ttl + takeover_delay;
        let mut grace_polls = self.grace_polls;
        loop {
            let has_expired = Instant::now() >= expiry;
            if let Ok(left) = self.leftovers(keys).await {
                if left.is_empty() || (has_expired && grace_polls == 0) {
                    let end =
                        What::End { holders: left.holders.len(), waiters: left.waiters.len(), listeners: 0 };
                    self.note(format!("{left:?}"));
                    self.recorder.record_plain(Role::Witness as u32, end);
                    return;
                }
                grace_polls -= u32::from(has_expired);
            }
            sleep(INSPECTION_INTERVAL).await;
        }
    }

    /// The holders and waiters of these keys. If the engine reports none, the harness confirms that without the
    /// engine's code.
    async fn leftovers(&self, keys: &[&Key]) -> Result<Leftovers> {
        let mut left = Leftovers::default();
        for key in keys {
            let view = self.witness.inspect(key.as_str()).await?;
            left.holders.extend(view.holders.iter().map(|holder| format!("{key}: {:?}", holder.owner)));
            left.waiters.extend(view.waiters.iter().map(|owner| format!("{key}: {owner}")));
        }
        if let Some(harness) = self.harness.as_ref().filter(|_| left.is_empty()) {
            for key in keys {
                // A harness panics if a starved server drops its connection. The caller asks again.
                let truth = AssertUnwindSafe(harness.truth(key)).catch_unwind().await;
                let owners =
                    truth.map_err(|_| Error::new(ErrorKind::Unavailable, "the harness got no reply"))?;
                left.holders.extend(owners.iter().map(|owner| format!("{key}: {owner}")));
            }
        }
        Ok(left)
    }
}
