//! Leader election, and observing the leader.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, Stream};

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::{Owner, Token};
use crate::client::Tenure;
use crate::contract::{Holder, MAX_LEADER_VALUE_BYTES, Mode, Released};
use crate::core::hold::LossCause;
use crate::policy::{Outage, Policy, Retry};
use crate::primitives::lease::Lease;
use crate::primitives::lock::Lock;

/// The maximum interval between two reads of the leader.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The delay after a failed read.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A margin after the leader's TTL ends, so that the next read finds the lock expired.
const EXPIRY_MARGIN: Duration = Duration::from_millis(5);

/// Candidates must outlast the outage that deposed the leader, or there would be no leader afterwards.
const DEFAULT_POLICY: Policy = Policy::new().outage(Outage::Wait(Duration::from_secs(24 * 3600)));

/// A leader election. Use it for work that one process does on behalf of all, such as a scheduler, a controller or a
/// single writer.
///
/// A leader that cannot renew its lease is notified before another candidate is elected, within the engine's
/// [guarantees](crate::Guarantees). After a forced release or a loss of data in the store, it finds out only with its
/// next renewal. Resources that check the [fencing token](Leadership::token) reject a former leader's late writes.
///
/// # Examples
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
/// let tenure = tenure::connect("memory:").await?;
/// let election = tenure.election("scheduler");
///
/// let leadership = election.campaign("http://10.0.0.7:8080").await?; // Waits until elected.
/// let leader = election.leader().await?.expect("there is a leader");
/// assert_eq!(leader.value, b"http://10.0.0.7:8080");
/// leadership.run(async { /* lead */ }).await?; // Cancelled if leadership is lost.
/// leadership.resign().await?;
/// assert!(election.leader().await?.is_none());
/// # tenure.close().await }
/// ```
///
/// A service passes its work to [`start`](Election::start), which campaigns again after a loss or an error.
///
/// # Fairness
/// Candidates are elected in order of arrival if the engine guarantees [`fifo`](crate::Guarantees::fifo).
#[doc(alias("LeaderElection", "LeaderLatch", "LeaderSelector"))]
#[derive(Clone, Debug)]
pub struct Election {
    lock: Lock,
}

/// The current leader, as the store reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    /// The value that the leader campaigned with, or last proclaimed.
    pub value: Vec<u8>,
    /// The leader's owner ID, which changes with each election. `None` if the leader is not a Tenure client.
    pub owner: Option<Owner>,
    /// The leader's process and host as `pid@host`, if they are known.
    pub host: Option<String>,
}

/// Leadership, which lasts until it is resigned, dropped or lost. [`Election::campaign`] returns it.
#[doc(alias = "LeaderGuard")]
#[derive(Debug)]
#[must_use = "dropping a `Leadership` resigns it"]
pub struct Leadership {
    lease: Lease,
    /// Locked while a new value is in flight, so that a later value cannot overtake it.
    proclaiming: Arc<tokio::sync::Mutex<()>>,
}

impl Tenure {
    /// Creates an election among all candidates that campaign for `key`. The leader holds the [`mutex`](Tenure::mutex)
    /// of that key.
    #[must_use = "an election does nothing until a candidate campaigns"]
    pub fn election(&self, key: impl AsRef<str>) -> Election {
        let lock = Lock::new(self.clone(), key.as_ref(), Mode::Exclusive).for_election();
        Election { lock: lock.policy(DEFAULT_POLICY) }
    }
}

impl Election {
    /// Sets the TTL, which is how long there is no leader after the leader dies. See [`Lock::ttl`].
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Election {
        Election { lock: self.lock.ttl(ttl) }
    }

    /// Sets the class that labels the metrics. See [`Lock::class`].
    #[must_use]
    pub fn class(self, class: &'static str) -> Election {
        Election { lock: self.lock.class(class) }
    }

    /// Sets what a candidate does during an outage. By default it waits for up to a day. See [`Lock::policy`].
    ///
    /// **The policy replaces that default, so it must repeat [`Outage::Wait`].** With only a breaker or a limit,
    /// `campaign` fails at the first outage, which ends a loop that returns its errors.
    ///
    /// ```
    /// # fn example(tenure: tenure::Tenure) {
    /// use std::time::Duration;
    /// use tenure::{Outage, Policy};
    ///
    /// let patient = Policy::new().outage(Outage::Wait(Duration::from_secs(24 * 3600)));
    /// let election = tenure.election("scheduler").policy(patient.breaker(5, Duration::from_secs(2)));
    /// # }
    /// ```
    #[must_use]
    pub fn policy(self, policy: Policy) -> Election {
        Election { lock: self.lock.policy(policy) }
    }

    /// Waits until this candidate is elected.
    ///
    /// Other clients can read `value`, which is typically the leader's address. It must not be longer than 65,536
    /// bytes.
    ///
    /// # Cancel safety
    /// Dropping the future ends the candidacy. Nothing remains in the store.
    ///
    /// # Errors
    /// As for [`Lock::acquire`], except that the candidate waits through an outage unless its
    /// [policy](Election::policy) says otherwise. `Invalid` for a value that is too long. A database that comes up
    /// [without Tenure's tables](Error::is_schema_missing) ends the wait with `Unsupported`.
    #[doc(alias("elect", "acquire"))]
    pub fn campaign(
        &self,
        value: impl AsRef<[u8]>,
    ) -> Pin<Box<dyn Future<Output = Result<Leadership>> + Send>> {
        // An unboxed future would borrow a value such as `&address`, and could then not be spawned.
        Box::pin(elected("campaign", self.candidate(value).acquire()))
    }

    /// Becomes the leader if there is none, with one request. Returns `None` otherwise. Keep the leadership in a
    /// variable, as [`Lock::try_acquire`] explains.
    ///
    /// # Errors and cancel safety
    /// As for [`campaign`](Election::campaign), except that this call does not wait through an outage.
    #[doc(alias = "try_acquire")]
    pub fn try_campaign<V: AsRef<[u8]>>(
        &self,
        value: V,
    ) -> impl Future<Output = Result<Option<Leadership>>> + Send + use<V> {
        let acquiring = self.candidate(value).try_acquire();
        async move { Ok(acquiring.await.map_err(|error| error.called("try_campaign"))?.map(Leadership::new)) }
    }

    /// Waits at most `wait` until this candidate is elected. A wait of zero makes one attempt.
    ///
    /// # Errors and cancel safety
    /// As for [`campaign`](Election::campaign) and [`Lock::acquire_within`].
    #[doc(alias = "acquire_within")]
    pub fn campaign_within<V: AsRef<[u8]>>(
        &self,
        value: V,
        wait: Duration,
    ) -> impl Future<Output = Result<Leadership>> + Send + use<V> {
        elected("campaign_within", self.candidate(value).acquire_within(wait))
    }

    /// Polls for the leadership according to `retry`, without joining the queue of candidates.
    ///
    /// # Errors and cancel safety
    /// As for [`campaign`](Election::campaign) and [`Lock::acquire_retrying`].
    #[doc(alias = "acquire_retrying")]
    pub fn campaign_retrying<V: AsRef<[u8]>>(
        &self,
        value: V,
        retry: &Retry,
    ) -> impl Future<Output = Result<Leadership>> + Send + use<V> {
        elected("campaign_retrying", self.candidate(value).acquire_retrying(retry))
    }

    fn candidate(&self, value: impl AsRef<[u8]>) -> Lock {
        self.lock.clone().value(value)
    }

    /// The loop repeats a failed campaign itself, and the default policy would hide an outage from its handle.
    pub(super) fn candidate_for_loop(&self, value: impl AsRef<[u8]>) -> Lock {
        self.candidate(value).without_policy(DEFAULT_POLICY)
    }

    /// Returns the lock that the leader holds. Use it to combine leadership with other locks in a
    /// [`lock_set`](Tenure::lock_set).
    pub fn lock(&self) -> &Lock {
        &self.lock
    }

    /// Returns the current leader, or `None` if there is none.
    ///
    /// # Cancel safety
    /// This method only reads.
    ///
    /// # Errors
    /// As for [`Tenure::inspect`].
    pub async fn leader(&self) -> Result<Option<Leader>> {
        Ok(self.read_leader().await?.0)
    }

    /// Returns a stream that yields the current leader and then each change. `None` means that there is no leader.
    /// Changes in quick succession may be merged.
    ///
    /// An error means that the leader is unknown. It is yielded once, and the next item comes when the store replies
    /// again. The stream ends after a permanent error: `Invalid` for the key, `NotALock`, `Denied`, `Unsupported`, or
    /// `Closed` after [`Tenure::close`]. [Missing tables](Error::is_schema_missing) do not end it.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
    /// # let tenure = tenure::connect("memory:").await?;
    /// use futures_util::StreamExt as _;
    ///
    /// let election = tenure.election("scheduler");
    /// let mut leaders = std::pin::pin!(election.observe());
    /// assert_eq!(leaders.next().await.unwrap()?, None);
    ///
    /// let leadership = election.campaign("node-1").await?;
    /// let leader = leaders.next().await.unwrap()?.expect("a leader was elected");
    /// assert_eq!(leader.value, b"node-1");
    /// # drop(leadership); tenure.close().await }
    /// ```
    ///
    /// # Cancel safety
    /// The stream only reads.
    #[doc(alias = "watch")]
    pub fn observe(&self) -> impl Stream<Item = Result<Option<Leader>>> + Send + use<> {
        let observer =
            Observer { election: self.clone(), yielded: Yielded::Nothing, next_read: NextRead::Immediately };
        stream::unfold(observer, |mut observer| async move {
            let item = observer.next().await?;
            Some((item, observer))
        })
    }

    async fn read_leader(&self) -> Result<(Option<Leader>, NextRead)> {
        let view = self.lock.inspect_holders("leader").await?;
        let holder = view.holders.into_iter().next();
        // The store sends no notification when a TTL expires.
        let expires_in = holder.as_ref().map_or(MAX_POLL_INTERVAL, |holder| holder.remaining + EXPIRY_MARGIN);
        let next_read = NextRead::Until { wake: view.wake, at_most: expires_in.min(MAX_POLL_INTERVAL) };
        Ok((holder.map(Leader::from), next_read))
    }
}

/// Turns a candidate's lease into leadership.
async fn elected(
    operation: &'static str,
    acquiring: impl Future<Output = Result<Lease>>,
) -> Result<Leadership> {
    acquiring.await.map(Leadership::new).map_err(|error| error.called(operation))
}

impl From<Holder> for Leader {
    fn from(holder: Holder) -> Leader {
        Leader { value: holder.value, owner: holder.owner, host: holder.host }
    }
}

/// What the stream yielded last.
#[derive(PartialEq, Eq)]
enum Yielded {
    Nothing,
    Leader(Option<Leader>),
    Outage,
    MissingTables,
    End,
}

/// When the stream reads the leader next.
enum NextRead {
    Immediately,
    Until { wake: crate::contract::Wake, at_most: Duration },
    AfterRetryDelay,
}

struct Observer {
    election: Election,
    yielded: Yielded,
    next_read: NextRead,
}

impl Observer {
    async fn next(&mut self) -> Option<Result<Option<Leader>>> {
        while self.yielded != Yielded::End {
            match std::mem::replace(&mut self.next_read, NextRead::Immediately) {
                NextRead::Immediately => {}
                // The wakeup is only a hint, so the leader is read again even without one.
                NextRead::Until { wake, at_most } => drop(tokio::time::timeout(at_most, wake).await),
                NextRead::AfterRetryDelay => tokio::time::sleep(RETRY_DELAY).await,
            }
            match self.election.read_leader().await {
                Ok((leader, next_read)) => {
                    self.next_read = next_read;
                    let yielded = Yielded::Leader(leader.clone());
                    if std::mem::replace(&mut self.yielded, yielded) != Yielded::Leader(leader.clone()) {
                        return Some(Ok(leader));
                    }
                }
                Err(error) => {
                    self.next_read = NextRead::AfterRetryDelay;
                    let yielded = match error.kind() {
                        _ if error.is_schema_missing() => Yielded::MissingTables,
                        ErrorKind::Unavailable | ErrorKind::Internal => Yielded::Outage,
                        _ => Yielded::End,
                    };
                    if self.yielded != yielded {
                        self.yielded = yielded;
                        return Some(Err(error.called("observe")));
                    }
                }
            }
        }
        None
    }
}

impl Leadership {
    pub(super) fn new(lease: Lease) -> Leadership {
        Leadership { lease, proclaiming: Arc::default() }
    }

    /// Returns the fencing token of this leadership, which is greater than that of every earlier leader.
    #[must_use]
    pub fn token(&self) -> Token {
        self.lease.token()
    }

    /// Returns whether this process is still the leader. The result is false as soon as the lease has expired by this
    /// machine's clock, even before the loss is reported. Leadership may be lost immediately after a true result.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.lease.is_held()
    }

    /// Returns whether the service is stopping, so that the work of [`Election::start`] should finish its step and
    /// return. See [`Lease::is_stopping`].
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.lease.is_stopping()
    }

    /// Resolves when the service is stopping. See [`Lease::stopping`].
    pub async fn stopping(&self) {
        self.lease.stopping().await;
    }

    /// Resolves when leadership is lost. See [`Lease::lost`].
    pub async fn lost(&self) -> LossCause {
        self.lease.lost().await
    }

    /// Runs `work`, and cancels it if leadership is lost. See [`Lease::run`].
    ///
    /// # Errors
    /// `Lost` if leadership is lost before the work completes.
    pub fn run<T>(&self, work: impl Future<Output = T>) -> impl Future<Output = Result<T>> {
        self.lease.run(work)
    }

    /// Changes the leader's value, which other clients can read. The fencing token stays the same.
    ///
    /// # Cancel safety
    /// The request continues in the background and may still take effect. The next call waits for its reply.
    ///
    /// # Errors
    /// `Invalid` for a value that is too long. `Lost` if leadership is lost. `Unavailable` if the store did not reply,
    /// in which case other clients may see either value. Such a request may even replace the value of a later call, if
    /// it reaches the store after that one. If the engine cannot [limit the request to the
    /// holder](crate::engine::Engine::update_lock), a missing reply loses the leadership instead.
    #[doc(alias = "set_value")]
    pub async fn proclaim(&self, value: impl AsRef<[u8]>) -> Result<()> {
        let value = value.as_ref();
        let with_context =
            |error: Error| error.called("proclaim").key(self.lease.key()).engine(self.lease.engine());
        if value.len() > MAX_LEADER_VALUE_BYTES {
            let what = format!(
                "a value must be at most {MAX_LEADER_VALUE_BYTES} bytes long, but this one has {}",
                value.len()
            );
            return Err(with_context(Error::new(ErrorKind::Invalid, what)));
        }
        let ordering_guard = self.proclaiming.clone().lock_owned().await;
        self.lease.turn().set_value(value.to_vec(), ordering_guard).await.map_err(with_context)
    }

    /// Gives up leadership, so that the next candidate is elected immediately. See [`Lease::release`]. The work of
    /// [`Election::start`] resigns by returning instead.
    ///
    /// # Errors
    /// As for [`Lease::release`].
    #[doc(alias("step_down", "release"))]
    pub async fn resign(self) -> Result<Released> {
        self.lease.release().await.map_err(|error| error.called("resign"))
    }

    /// Returns the leader's lease, for use with [fences](crate::fence).
    pub fn lease(&self) -> &Lease {
        &self.lease
    }
}
