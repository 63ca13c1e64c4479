//! The workload of a simulated run. Each actor is a task that repeats one activity and records its leases.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tenure::engine::Mode;
use tenure::engine::cas::CellStore as _;
use tenure::{ErrorKind, Key, Lease, LossCause, Result};
use tenure_lab::judge::{Annotation, Attempt, Outcome, What};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::foreign;
use super::link::Health;
use super::mistakes::Mistake;
use super::world::{Process, World};

const MUTEX_KEY: &str = "mutex";
const ELECTION_KEY: &str = "election";
/// Nobody waits for this key, so only the store's clock can end a dead holder's lock.
const TRIED_KEY: &str = "tried";
const JOB_KEY: &str = "job";
/// Locks on this key outlast the run, so an entry that is left behind stays visible.
pub(super) const LASTING_KEY: &str = "lasting";
pub(super) const EXPIRING_KEYS: [&str; 4] = [MUTEX_KEY, ELECTION_KEY, TRIED_KEY, JOB_KEY];

/// How long actors start new activities.
pub(super) const RUN_TIME: Duration = Duration::from_secs(180);
const TTLS: [Duration; 4] = [seconds(5), seconds(5), seconds(10), seconds(20)];
pub(super) const EXTENDED_TTL: Duration = seconds(30);
const LASTING_TTL: Duration = seconds(3600);
const WAIT: Duration = seconds(25);
const TICK: Duration = seconds(12);
/// Tokens are guaranteed to grow only if a cell is at least this old when it is deleted.
const MIN_CELL_AGE: Duration = seconds(60);
const JANITOR_INTERVAL: Duration = Duration::from_millis(400);
/// This exceeds the number of concurrent requests of a client.
const BURST_READS: usize = 100;

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Activity {
    Wait,
    /// Tries a key once, in a new process each time.
    Try(&'static str),
    Campaign,
    TakeSet,
    RunJob,
    /// Starts to acquire the lasting key, and mostly cancels that.
    Cancel,
    /// Does the same behind a burst of reads, so that the request is often cancelled before it is sent.
    CancelInBurst,
}

const ACTORS: [Activity; 11] = [
    Activity::Wait,
    Activity::Wait,
    Activity::Try(MUTEX_KEY),
    Activity::Try(TRIED_KEY),
    Activity::Campaign,
    Activity::Campaign,
    Activity::TakeSet,
    Activity::RunJob,
    Activity::RunJob,
    Activity::Cancel,
    Activity::Cancel,
];

/// What a holder does with its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Plan {
    Brief,
    /// Holds it through several renewals.
    Long,
    Die,
    /// Extends it, returns to the earlier TTL, and dies.
    ExtendAndDie,
}

/// Runs all actors to their end.
pub(super) async fn run(world: &Arc<World>) {
    let mut tasks = JoinSet::new();
    for activity in ACTORS.into_iter().chain(world.has_bursts.then_some(Activity::CancelInBurst)) {
        let process = world.start_process();
        tasks.spawn(Actor { world: world.clone(), process, activity }.run());
    }
    for key in [MUTEX_KEY, ELECTION_KEY] {
        if let Some(leases) = world.leases.clone() {
            tasks.spawn(foreign::compete(world.clone(), leases, key));
        }
    }
    for key in [MUTEX_KEY, ELECTION_KEY, TRIED_KEY] {
        tasks.spawn(delete_when_idle(world.clone(), key));
    }
    tasks.join_all().await;
}

struct Actor {
    world: Arc<World>,
    process: Process,
    activity: Activity,
}

impl Actor {
    async fn run(mut self) {
        while self.world.elapsed() < RUN_TIME {
            sleep(self.world.duration(seconds(0)..seconds(4))).await;
            let ttl = self.world.choose(&TTLS);
            let result = match self.activity {
                Activity::Wait => self.wait(ttl).await,
                Activity::Try(key) => self.try_once(key, ttl).await,
                Activity::Campaign => self.campaign(ttl).await,
                Activity::TakeSet => self.take_set(ttl).await,
                Activity::RunJob => self.run_job(ttl).await,
                Activity::Cancel => self.cancel().await,
                Activity::CancelInBurst => self.cancel_in_burst().await,
            };
            if let Err(error) = result {
                let expected = [ErrorKind::Unavailable, ErrorKind::TimedOut, ErrorKind::Lost];
                assert!(expected.contains(&error.kind()), "{error}");
            }
            if self.process.link.health() != Health::Up || matches!(self.activity, Activity::Try(_)) {
                self.process = self.world.start_process();
            }
        }
        // The undo of its last acquire needs the process.
        sleep(WAIT).await;
    }

    async fn wait(&self, ttl: Duration) -> Result<()> {
        let attempt = self.begin(MUTEX_KEY);
        let lease = self.process.tenure.mutex(MUTEX_KEY).ttl(ttl).acquire_within(WAIT).await?;
        self.hold(&[(attempt, &lease)], ttl, self.any_plan()).await;
        lease.release().await.map(drop)
    }

    async fn try_once(&self, key: &str, ttl: Duration) -> Result<()> {
        let attempt = self.begin(key);
        let Some(lease) = self.process.tenure.mutex(key).ttl(ttl).try_acquire().await? else { return Ok(()) };
        self.hold(&[(attempt, &lease)], ttl, self.any_plan()).await;
        lease.release().await.map(drop)
    }

    async fn campaign(&self, ttl: Duration) -> Result<()> {
        let attempt = self.begin(ELECTION_KEY);
        let office = self.process.tenure.election(ELECTION_KEY).ttl(ttl).campaign_within("new", WAIT).await?;
        let leases = [(attempt, office.lease())];
        // The value may change or not, but the leadership must stay exclusive.
        let _ = tokio::join!(biased; self.hold(&leases, ttl, self.any_plan()), office.proclaim("ready"));
        office.resign().await.map(drop)
    }

    async fn take_set(&self, ttl: Duration) -> Result<()> {
        let keys = [ELECTION_KEY, MUTEX_KEY];
        let attempts = keys.map(|key| self.begin(key));
        let tenure = &self.process.tenure;
        let set = tenure.lock_set(keys.map(|key| tenure.mutex(key).ttl(ttl))).acquire_within(WAIT).await?;
        let leases: Vec<_> = attempts.into_iter().zip(set.leases()).collect();
        self.hold(&leases, ttl, self.any_plan()).await;
        set.release().await.map(drop)
    }

    async fn run_job(&self, ttl: Duration) -> Result<()> {
        let attempt = self.begin(JOB_KEY);
        let tick = self.world.elapsed().as_secs() / TICK.as_secs();
        self.world.recorder.annotate(Annotation::Job { attempt, tick, retry_failed: false });
        let job = self.process.tenure.once(JOB_KEY).tick(tick.to_string()).ttl(ttl);
        let end = |outcome| {
            self.record(
                &Key::new(JOB_KEY).expect("the key is valid"),
                What::AcquireEnds { attempt, outcome },
            );
        };
        let run = match job.begin_within(WAIT).await {
            // Like a skip, this needs another run as its reason.
            Err(error) if error.kind() == ErrorKind::RunFailed => None,
            begun => begun.inspect_err(|error| end(Outcome::Unknown(error.to_string())))?.into_run().ok(),
        };
        let Some(run) = run else {
            end(Outcome::Busy);
            return Ok(());
        };
        let plan = self.world.choose(&[Plan::Brief, Plan::Brief, Plan::Brief, Plan::Brief, Plan::Die]);
        self.hold(&[(attempt, run.lease())], ttl, plan).await;
        run.succeed().await.map(drop)
    }

    async fn cancel(&self) -> Result<()> {
        let attempt = self.begin(LASTING_KEY);
        let lock = self.process.tenure.mutex(LASTING_KEY).ttl(LASTING_TTL);
        let patience = self.world.choose(&[Duration::from_millis(150), seconds(3)]);
        let patience = self.world.duration(Duration::ZERO..patience);
        let Ok(lease) = timeout(patience, lock.acquire()).await else { return Ok(()) };
        let lease = lease?;
        self.hold(&[(attempt, &lease)], LASTING_TTL, Plan::Brief).await;
        lease.release().await.map(drop)
    }

    async fn cancel_in_burst(&self) -> Result<()> {
        let key = Key::new(TRIED_KEY).expect("the key is valid");
        let reads = (0..BURST_READS).map(|_| self.process.tenure.engine().inspect(&key));
        tokio::join!(biased; join_all(reads), self.cancel()).1
    }

    fn any_plan(&self) -> Plan {
        self.world.choose(&[
            Plan::Brief,
            Plan::Brief,
            Plan::Brief,
            Plan::Long,
            Plan::Die,
            Plan::Die,
            Plan::ExtendAndDie,
        ])
    }

    fn begin(&self, key: &str) -> Attempt {
        let attempt = self.world.recorder.next_id();
        let key = Key::new(key).expect("the key is valid");
        self.record(&key, What::AcquireBegins { attempt, mode: Mode::Exclusive });
        attempt
    }

    /// Follows a plan. The leases count until it ends, or until they are lost.
    async fn hold(&self, leases: &[(Attempt, &Lease)], ttl: Duration, plan: Plan) {
        let work_time = match plan {
            Plan::Brief => self.world.duration(Duration::ZERO..seconds(2)),
            Plan::Long => self.world.duration(ttl / 2..ttl * 2),
            Plan::Die | Plan::ExtendAndDie => LASTING_TTL,
        };
        let end = Instant::now() + work_time;
        let relying = join_all(leases.iter().map(|(attempt, lease)| self.rely_on(*attempt, lease, end)));
        let acting = async {
            if plan == Plan::ExtendAndDie {
                for ttl in [EXTENDED_TTL, ttl] {
                    // Whatever the outcome, the history gets the validity that the lease states in the end.
                    let _ = leases[0].1.extend(ttl).await;
                }
            }
            if matches!(plan, Plan::Die | Plan::ExtendAndDie) {
                self.die(ttl).await;
            }
        };
        tokio::join!(biased; relying, acting);
    }

    async fn die(&self, ttl: Duration) {
        sleep(self.world.duration(Duration::ZERO..ttl / 2)).await;
        self.process.link.set_health(Health::Failing);
        sleep(self.world.choose(&[Duration::ZERO, ttl * 3 / 4])).await;
        self.process.link.set_health(Health::Down);
        self.world.recorder.record_plain(self.process.number, What::Died);
    }

    async fn rely_on(&self, attempt: Attempt, lease: &Lease, end: Instant) {
        let id = self.world.recorder.next_id();
        let valid_until = || self.process.true_time(lease.valid_until());
        let token = lease.token().get();
        self.record(
            lease.key(),
            What::Acquired { attempt, lease: id, owner: lease.owner(), token, valid_until: valid_until() },
        );
        let loss = tokio::select! {
            biased;
            cause = lease.lost() => Some(cause),
            () = sleep_until(end) => None,
        };
        // An expiry is reported a little early, and the holder may rely on its lease until the last moment.
        if loss == Some(LossCause::Expired) {
            sleep(valid_until().since(self.world.recorder.now())).await;
        }
        self.record(lease.key(), What::Stated { lease: id, valid_until: valid_until() });
        self.record(lease.key(), What::ReleaseBegins { lease: id });
    }

    fn record(&self, key: &Key, what: What) {
        self.world.recorder.record(self.process.number, key, what);
    }
}

/// Deletes a key's cell whenever it is old enough and has no holder, as a lifecycle rule or an operator might.
async fn delete_when_idle(world: Arc<World>, key: &'static str) {
    let min_age =
        if world.mistake == Some(Mistake::YoungCellDeleted) { Duration::ZERO } else { MIN_CELL_AGE };
    while world.elapsed() < RUN_TIME {
        while world.body(key).is_none() && world.elapsed() < RUN_TIME {
            sleep(JANITOR_INTERVAL).await;
        }
        sleep(min_age).await;
        while world.elapsed() < RUN_TIME && !delete_if_idle(&world, key).await {
            sleep(JANITOR_INTERVAL).await;
        }
    }
}

async fn delete_if_idle(world: &World, key: &str) -> bool {
    let Some(cell) = world.cell(key).filter(|cell| cell.native_holder.is_none()) else { return false };
    let has_no_entry = world.body(key).is_some_and(|body| body["holders"][0].is_null());
    if !has_no_entry || !world.store.remove(key, &cell.version).await.expect("a deletion has no faults") {
        return false;
    }
    let key = Key::new(key).expect("the key is valid");
    world.recorder.record(0, &key, What::Fault("the idle cell was deleted".to_owned()));
    true
}
