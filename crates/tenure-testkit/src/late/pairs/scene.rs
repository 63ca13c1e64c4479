//! The scenes, in each of which a lock changes hands.
//!
//! The subject and the rival follow their scripts concurrently, so one continues while the other waits for a held
//! message. Any action may fail or time out. After its script, a client keeps what it holds until both messages have
//! been delivered.

use crate::late::ledger::Role;

/// What the subject does while its messages are held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scene {
    /// Acquires a free lock, for which the rival then waits.
    Acquire,
    /// Joins the queue just before the rival releases the lock.
    Join,
    /// Waits in the queue, and is handed the lock.
    Receive,
    /// Is handed the lock, while the rival queues again behind it.
    Contest,
    /// Gives up or releases soon after the handoff, and acquires again.
    GiveUp,
    /// Extends its lock, hands it to the rival, and waits for it again.
    HandOff,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    /// Waits for the lock for longer than the messages are held.
    Acquire,
    /// Waits for the lock for half a TTL.
    AcquireBriefly,
    Extend,
    Release,
    /// Waits until the other client is in the queue.
    AwaitWaiter,
    /// Waits for a sixth of the TTL, which is half of the interval between renewals.
    Pause,
    /// Starts counting the subject's messages. Each scene does this once.
    SetTraps,
}

pub(super) struct Script {
    /// Who acquires the lock before the scene starts.
    pub(super) holder: Option<Role>,
    pub(super) subject: &'static [Action],
    pub(super) rival: &'static [Action],
}

impl Scene {
    pub(super) const ALL: [Scene; 6] =
        [Scene::Acquire, Scene::Join, Scene::Receive, Scene::Contest, Scene::GiveUp, Scene::HandOff];

    /// Whether the lock is handed to the subject if nothing goes wrong.
    pub(super) fn has_push(self) -> bool {
        self != Scene::Acquire
    }

    pub(super) fn script(self) -> Script {
        use Action::{Acquire, AcquireBriefly, AwaitWaiter, Extend, Pause, Release, SetTraps};
        let holder = Some(Role::Rival);
        match self {
            Scene::Acquire => {
                Script { holder: None, subject: &[SetTraps, Acquire], rival: &[Pause, Acquire] }
            }
            Scene::Join => Script { holder, subject: &[SetTraps, Acquire], rival: &[Pause, Release] },
            Scene::Receive => {
                Script { holder, subject: &[Acquire], rival: &[AwaitWaiter, Pause, SetTraps, Release] }
            }
            Scene::Contest => Script {
                holder,
                subject: &[Acquire],
                rival: &[AwaitWaiter, Pause, SetTraps, Release, Acquire, Pause, Release],
            },
            Scene::GiveUp => Script {
                holder,
                subject: &[AcquireBriefly, Release, Acquire],
                rival: &[AwaitWaiter, Pause, SetTraps, Release],
            },
            Scene::HandOff => Script {
                holder: Some(Role::Subject),
                subject: &[AwaitWaiter, SetTraps, Extend, Release, Acquire],
                rival: &[Acquire, Pause, Release],
            },
        }
    }
}
