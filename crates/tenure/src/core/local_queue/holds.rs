//! The turns that the tasks of a local queue take on one hold.

use std::sync::Arc;
use std::time::Duration;

use super::LocalQueue;
use super::registry::HeldKey;
use super::tasks::Tasks;
use super::turn::Turn;
use crate::base::key::Token;
use crate::base::time::Moment;
use crate::core::hold::Hold;
use crate::core::renewer::Ticket;
use crate::core::{Core, handoff};

/// The maximum number of turns on one grant, so that local handoffs do not starve other clients.
pub(super) const MAX_TURNS_PER_GRANT: usize = 1000;
/// How long after its delivery a hold is still given to further tasks.
const MAX_TIME_FOR_NEW_TURNS: Duration = Duration::from_millis(50);

/// A hold that has been delivered.
pub(super) struct ActiveHold {
    pub(super) hold: Arc<Hold>,
    pub(super) ticket: Ticket,
    delivered_at: Moment,
    turns_begun: usize,
    turns_active: usize,
    _held_key: HeldKey,
}

impl ActiveHold {
    pub(super) fn new(hold: Arc<Hold>, ticket: Ticket, now: Moment, held_key: HeldKey) -> ActiveHold {
        ActiveHold { hold, ticket, delivered_at: now, turns_begun: 0, turns_active: 0, _held_key: held_key }
    }

    pub(super) fn is_in_use(&self) -> bool {
        self.turns_active > 0
    }

    pub(super) fn end_turn(&mut self) {
        self.turns_active -= 1;
    }

    /// Gives turns to the waiting tasks, if other clients need not get their chance first and the hold is as good as a
    /// new one.
    pub(super) fn offer(&mut self, core: &Arc<Core>, queue: &Arc<LocalQueue>, tasks: &mut Tasks) {
        if tasks.is_empty() {
            return;
        }
        let now = core.background.now();
        if now.since(self.delivered_at) < MAX_TIME_FOR_NEW_TURNS
            && !self.hold.has_other_ttl()
            && handoff::is_ready(core, &self.hold, now)
        {
            self.give_turns(core, queue, tasks, now);
        }
    }

    /// Gives a turn to the oldest task, or to as many readers as the hold can serve.
    pub(super) fn give_turns(
        &mut self,
        core: &Arc<Core>,
        queue: &Arc<LocalQueue>,
        tasks: &mut Tasks,
        now: Moment,
    ) {
        while (queue.id.shares_holds() || !self.is_in_use())
            && self.turns_begun < MAX_TURNS_PER_GRANT
            && let Some(token) = Token::new(self.hold.raw, self.turns_begun as u64)
            && let Some(task) = tasks.pop_for(&self.hold.settings)
        {
            if self.is_in_use() {
                self.hold.mark_as_shared();
            }
            let turn = Turn::new(core, queue, &self.hold, task.settings, token, now);
            if let Err(Ok(Some(turn))) = task.reply.send(Ok(Some(turn))) {
                // The task is gone, so the turn never began. Dropping an armed turn here would deadlock on the state.
                turn.disarm();
                continue;
            }
            self.turns_begun += 1;
            self.turns_active += 1;
        }
    }
}
