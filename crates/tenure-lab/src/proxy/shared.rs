//! The state that the test's thread shares with the proxy's thread.
//!
//! The test sets faults and closures, and the connections apply them. Faults are in a watch channel, so a
//! change wakes the connections that wait for it. A closure runs on the proxy's thread, with its mutex
//! locked.

use std::collections::VecDeque;
use std::sync::MutexGuard;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use tenure::internals::unpoisoned::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::trap::Traps;
use super::{Direction, Message, Protocol, Stall, Verdict};

pub(super) type Rule = Box<dyn FnMut(&Message<'_>) -> Verdict + Send>;

/// A stall, and the closure that chooses its connections.
pub(super) struct Chooser {
    pub(super) stall: Stall,
    pub(super) choose: Box<dyn FnMut(&Message<'_>) -> bool + Send>,
}

/// The faults, counters and recent messages of a proxy.
pub(super) struct Shared {
    pub(super) protocol: Box<dyn Protocol>,
    pub(super) rule: Mutex<Option<Rule>>,
    pub(super) chooser: Mutex<Option<Chooser>>,
    pub(super) traps: Traps,
    pub(super) state: watch::Sender<State>,
    pub(super) requests: AtomicU64,
    pub(super) replies: AtomicU64,
    pub(super) reads: AtomicU64,
    pub(super) connections: AtomicU64,
    pub(super) open: AtomicU64,
    pub(super) recent: Mutex<VecDeque<Passed>>,
}

/// The number of recent messages that are kept for failure reports.
const MAX_RECENT_MESSAGES: usize = 40;

/// A message that the proxy received, with its verdict.
pub(super) struct Passed {
    pub(super) at: Instant,
    pub(super) direction: Direction,
    pub(super) connection: u64,
    pub(super) bytes: Bytes,
    pub(super) verdict: Verdict,
}

/// The faults that apply to the connections.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct State {
    /// The proxy was dropped.
    pub(super) stopped: bool,
    pub(super) refuse: bool,
    /// Connections with a lower number are cut.
    pub(super) cut_before: u64,
    /// Connections with a lower number are half-open: they stay open but carry nothing.
    pub(super) half_open_before: u64,
    pub(super) delay: [Duration; 2],
    pub(super) held: [bool; 2],
}

impl Shared {
    pub(super) fn lock_rule(&self) -> MutexGuard<'_, Option<Rule>> {
        self.rule.lock()
    }

    /// The stall that chooses the connection of this request, if there is one.
    pub(super) fn stall_for(&self, request: &Message<'_>) -> Option<Stall> {
        let mut chooser = self.chooser.lock();
        let Chooser { stall, choose } = chooser.as_mut()?;
        if !stall.is_choosing() || !choose(request) {
            return None;
        }
        stall.mark_chosen();
        Some(stall.clone())
    }

    pub(super) fn verdict(&self, message: &Message<'_>, bytes: &Bytes) -> Verdict {
        let verdict = self.lock_rule().as_mut().map_or(Verdict::Pass, |rule| rule(message));
        let direction = message.direction;
        let connection = message.connection;
        let mut recent = self.recent.lock();
        if recent.len() == MAX_RECENT_MESSAGES {
            recent.pop_front();
        }
        recent.push_back(Passed { at: Instant::now(), direction, connection, bytes: bytes.clone(), verdict });
        verdict
    }
}
