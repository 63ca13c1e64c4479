//! The cases of the sweep: which message is held, and after which step it is delivered.

use std::collections::BTreeMap;
use std::fmt;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tenure::Guarantees;
use tenure_lab::proxy::Direction;

/// A step of the scenario. The subject acts unless the name says otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    Acquire,
    AwaitRenewal,
    Release,
    RivalAcquires,
    /// Waits past a queue refresh and gives up.
    GiveUp,
    RivalReleases,
    AcquireAgain,
    Extend,
    RivalQueues,
    /// Releases the lock to the waiting rival.
    HandOff,
    Queue,
    AwaitRefresh,
    /// The rival releases the lock to the waiting subject.
    Receive,
    /// Both clients take one of two permits.
    TakePermit,
    ReturnPermit,
    TakePermitAgain,
    ReturnAllPermits,
    BeginRun,
    /// The first half of `Run::end`: the record says that the run succeeded, and its lock is still held.
    RecordSuccess,
    /// The second half of `Run::end`.
    ReleaseRun,
    /// The rival starts the job for the same tick, and then for the next one.
    RivalRuns,
    ReleaseLast,
    RivalTakesOver,
}

impl Step {
    /// The steps that an engine with these guarantees supports, in order.
    pub(super) fn all(guarantees: &Guarantees) -> Vec<Step> {
        let mut steps = vec![
            Step::Acquire,
            Step::AwaitRenewal,
            Step::Release,
            Step::RivalAcquires,
            Step::GiveUp,
            Step::RivalReleases,
            Step::AcquireAgain,
            Step::Extend,
            Step::RivalQueues,
            Step::HandOff,
            Step::Queue,
        ];
        if guarantees.fifo {
            steps.push(Step::AwaitRefresh);
        }
        steps.push(Step::Receive);
        if guarantees.permits {
            steps.extend([
                Step::TakePermit,
                Step::ReturnPermit,
                Step::TakePermitAgain,
                Step::ReturnAllPermits,
            ]);
        }
        if guarantees.run_records {
            steps.extend([Step::BeginRun, Step::RecordSuccess, Step::ReleaseRun, Step::RivalRuns]);
        }
        steps.extend([Step::ReleaseLast, Step::RivalTakesOver]);
        steps
    }

    /// The calls that the subject always makes in this step if nothing goes wrong.
    fn calls(self, guarantees: &Guarantees) -> &'static [Call] {
        match self {
            Step::GiveUp if guarantees.fifo => &[Call::Acquire, Call::Refresh, Call::Release],
            Step::Receive if guarantees.fifo => &[Call::Renew],
            Step::BeginRun => &[Call::Acquire, Call::Record],
            Step::AwaitRefresh => &[Call::Refresh],
            Step::RecordSuccess => &[Call::Record],
            Step::AwaitRenewal | Step::Extend => &[Call::Renew],
            Step::Acquire
            | Step::GiveUp
            | Step::AcquireAgain
            | Step::Queue
            | Step::TakePermit
            | Step::TakePermitAgain => &[Call::Acquire],
            Step::Release
            | Step::HandOff
            | Step::ReturnPermit
            | Step::ReturnAllPermits
            | Step::ReleaseRun
            | Step::ReleaseLast => &[Call::Release],
            Step::RivalAcquires
            | Step::RivalReleases
            | Step::RivalQueues
            | Step::Receive
            | Step::RivalRuns
            | Step::RivalTakesOver => &[],
        }
    }
}

/// A call of an engine that writes to the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Call {
    Acquire,
    /// Keeps a queue entry.
    Refresh,
    /// Keeps or extends a lock.
    Renew,
    Release,
    /// Stores a run record.
    Record,
}

/// A kind of write: a call, and the step in which the subject makes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Write {
    pub(super) step: Step,
    pub(super) call: Call,
}

impl Write {
    /// The writes that a sweep must have held to pass.
    pub(super) fn required(guarantees: &Guarantees) -> Vec<Write> {
        let of_step = |step: Step| step.calls(guarantees).iter().map(move |call| Write { step, call: *call });
        Step::all(guarantees).into_iter().flat_map(of_step).collect()
    }
}

/// How many messages each write sends.
pub(super) type MessageCounts = BTreeMap<Write, usize>;

/// What is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hold {
    /// The chosen request. The subject's other connections keep working, so its later requests overtake this one.
    Request,
    /// The reply to the chosen request.
    Reply,
    /// The chosen request and all later ones, on every connection. ZooKeeper and PostgreSQL sessions close the old
    /// connection when their client reconnects, so only this lets a late request reach them.
    AllRequests,
}

impl Hold {
    pub(super) const ALL: [Hold; 3] = [Hold::Request, Hold::Reply, Hold::AllRequests];

    pub(super) fn direction(self) -> Direction {
        match self {
            Hold::Request | Hold::AllRequests => Direction::Request,
            Hold::Reply => Direction::Reply,
        }
    }
}

/// A message that can be held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) write: Write,
    /// How many requests of that write pass before the chosen one.
    pub(super) message: usize,
    pub(super) hold: Hold,
}

impl Target {
    /// Every message of these writes, held in each of these ways.
    pub(super) fn all(counts: &MessageCounts, holds: &[Hold]) -> Vec<Target> {
        let mut targets = Vec::new();
        for (&write, &count) in counts {
            for message in 0..count {
                for &hold in holds {
                    targets.push(Target { write, message, hold });
                }
            }
        }
        targets
    }

    /// A case for each step after which this message can be delivered.
    fn cases(self, guarantees: &Guarantees) -> Vec<Case> {
        let steps = Step::all(guarantees).into_iter().filter(|step| *step >= self.write.step);
        // A subject that cannot reach the store only accumulates timeouts in further steps.
        let limit = if self.hold == Hold::AllRequests { 2 } else { usize::MAX };
        steps.take(limit).map(|deliver_after| Case { target: self, deliver_after }).collect()
    }

    /// Up to `count` of the [cases](Target::cases). The choice depends only on the seed and on this target, so it stays
    /// the same when an engine sends another message elsewhere.
    pub(super) fn sample(self, guarantees: &Guarantees, seed: u64, count: usize) -> Vec<Case> {
        let mix = |seed: u64, byte: u8| seed.wrapping_mul(257).wrapping_add(u64::from(byte));
        let mut random = StdRng::seed_from_u64(self.to_string().bytes().fold(seed, mix));
        self.cases(guarantees).sample(&mut random, count).copied().collect()
    }
}

/// One run of the scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Case {
    pub(super) target: Target,
    pub(super) deliver_after: Step,
}

impl Case {
    /// The case whose `Display` is `name`.
    pub(super) fn named(name: &str, guarantees: &Guarantees) -> Option<Case> {
        let message: usize = name.split('/').nth(2)?.parse().ok()?;
        let mut targets = Vec::new();
        for step in Step::all(guarantees) {
            for call in [Call::Acquire, Call::Refresh, Call::Renew, Call::Release, Call::Record] {
                for hold in Hold::ALL {
                    targets.push(Target { write: Write { step, call }, message, hold });
                }
            }
        }
        targets.into_iter().flat_map(|target| target.cases(guarantees)).find(|case| case.to_string() == name)
    }
}

impl fmt::Display for Write {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}/{:?}", self.step, self.call)
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{:?}", self.write, self.message, self.hold)
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:?}", self.target, self.deliver_after)
    }
}
