//! The options that `run` and `hold` share: the keys, their mode, the TTL and the wait.

use std::time::Duration;

use clap::Args;
use tenure::engine::Mode;
use tenure::{Lock, LockSet, Tenure};

use crate::args::wait::check_takeover;
use crate::args::{duration, heading};
use crate::client::ancestors;
use crate::exit::{Exit, Failure};
use crate::output::names::quoted;

/// Which locks to acquire, and how long to wait for them.
#[derive(Args)]
pub(crate) struct LockArgs {
    /// Let the lock expire DURATION after its last renewal [default: the URL's ttl, or 30s]
    ///
    /// tenure renews the lock for as long as it holds it. The TTL bounds how long a crashed holder blocks others.
    #[arg(long, value_name = "DURATION", value_parser = duration::positive, allow_hyphen_values = true,
          help_heading = heading::LOCK)]
    pub(crate) ttl: Option<Duration>,

    /// Wait up to DURATION for the lock. With 0, try once [default: no limit]
    #[arg(long, value_name = "DURATION", conflicts_with = "no_wait", value_parser = duration::non_negative,
          allow_hyphen_values = true, help_heading = heading::WAITING)]
    pub(crate) wait: Option<Duration>,

    /// Try once, and exit with status 75 if the lock is busy.
    #[arg(long, help_heading = heading::WAITING)]
    pub(crate) no_wait: bool,

    /// Share the lock with other holders that pass --shared [default: exclusive]
    #[arg(long, help_heading = heading::LOCK)]
    shared: bool,

    /// Use the key as a semaphore, and acquire N of its permits.
    #[arg(long, value_name = "N", requires = "of", conflicts_with = "shared",
          value_parser = clap::value_parser!(u32).range(1..), help_heading = heading::LOCK)]
    pub(crate) permits: Option<u32>,

    /// Set the semaphore's size to TOTAL permits. All clients of the key must pass the same value.
    #[arg(long, value_name = "TOTAL", requires = "permits", conflicts_with = "shared",
          value_parser = clap::value_parser!(u32).range(1..), help_heading = heading::LOCK)]
    of: Option<u32>,

    /// Also acquire the lowest free slot number, from 0 to TOTAL - 1.
    ///
    /// Use the number as a worker id or a shard number. `tenure run` passes it in TENURE_SLOT, and TENURE_TOKEN is then
    /// the slot's fencing token. The slot of a crashed holder becomes free when its TTL expires.
    #[arg(long, requires = "permits", conflicts_with = "and", help_heading = heading::LOCK)]
    slot: bool,

    /// Also lock KEY in the same mode, and acquire either all keys or none. Can be repeated.
    ///
    /// Keys are acquired in sorted order, so commands that need the same keys cannot deadlock. Losing one key counts as
    /// losing all of them.
    #[arg(long, value_name = "KEY", help_heading = heading::LOCK)]
    and: Vec<String>,

    /// The name of the lock: 1 to 1,024 bytes of UTF-8.
    #[arg(value_name = "KEY")]
    pub(crate) key: String,
}

impl LockArgs {
    /// The positional key, followed by those of `--and`.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.key).chain(&self.and)
    }

    pub(crate) fn ttl(&self, tenure: &Tenure) -> Duration {
        self.ttl.unwrap_or(tenure.default_ttl())
    }

    /// The locks, to be acquired together.
    pub(crate) fn locks(&self, tenure: &Tenure, class: &'static str, value: &str) -> LockSet {
        let ttl = self.ttl(tenure);
        let mut locks = self.keys().map(|key| self.lock(tenure, key).ttl(ttl).class(class).value(value));
        match locks.next() {
            Some(permits) if self.slot => permits.numbered(),
            first => tenure.lock_set(first.into_iter().chain(locks)),
        }
    }

    fn lock(&self, tenure: &Tenure, key: &str) -> Lock {
        match (self.permits, self.of) {
            (Some(permits), Some(total)) => tenure.semaphore(key, total).permits(permits),
            _ if self.shared => tenure.rw_lock(key).read_lock(),
            _ => tenure.mutex(key),
        }
    }

    /// How long to wait for the locks, or `None` if there is no limit.
    pub(crate) fn wait_limit(&self) -> Option<Duration> {
        if self.no_wait { Some(Duration::ZERO) } else { self.wait }
    }

    /// Fails if the wait is futile: it is too short to take over a crashed holder's lock, or an enclosing `tenure`
    /// holds one of the keys in a conflicting mode.
    pub(crate) async fn check_wait(&self, tenure: &Tenure) -> Result<(), Failure> {
        check_takeover(tenure, self.wait_limit(), self.ttl(tenure))
            .map_err(|reason| Exit::Usage.because(reason))?;
        if self.no_wait {
            return Ok(());
        }
        check_ancestors(tenure, self.keys(), |held| self.conflicts_with(held)).await
    }

    fn conflicts_with(&self, held: Mode) -> bool {
        match (held, self.permits) {
            (Mode::Shared, None) => !self.shared,
            (Mode::Permits { take, of }, Some(requested)) => take.saturating_add(requested) > of,
            _ => true,
        }
    }
}

/// Fails if an enclosing `tenure` holds one of the keys in a mode for which `conflicts_with` returns true.
pub(crate) async fn check_ancestors(
    tenure: &Tenure,
    keys: impl Iterator<Item = &String>,
    conflicts_with: impl Fn(Mode) -> bool,
) -> Result<(), Failure> {
    if !ancestors::may_exist() {
        return Ok(());
    }
    for key in keys {
        let Ok(view) = tenure.inspect(key).await else { continue };
        if view.holders.iter().any(|holder| ancestors::include(holder) && conflicts_with(holder.mode)) {
            let reason = "is held by a parent of this command, so waiting for it would deadlock";
            return Err(Exit::Usage.because(format!("{} {reason}", quoted(key))));
        }
    }
    Ok(())
}
