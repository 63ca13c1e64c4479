//! The signal that a service is stopping. It is never lowered again, and its deadline only moves closer.

use tokio::sync::watch;

use crate::base::background::Background;
use crate::base::time::Moment;

/// All clones share one state. Each is a sender, so waiting never finds the channel closed.
#[derive(Clone, Debug, Default)]
pub(crate) struct StopSignal(watch::Sender<State>);

#[derive(Debug, Default)]
struct State {
    is_raised: bool,
    deadline: Option<Moment>,
}

impl StopSignal {
    pub(super) fn raise(&self, deadline: Option<Moment>) {
        self.0.send_modify(|state| {
            state.is_raised = true;
            state.deadline = state.deadline.into_iter().chain(deadline).min();
        });
    }

    pub(crate) fn is_raised(&self) -> bool {
        self.0.borrow().is_raised
    }

    pub(crate) async fn raised(&self) {
        let _ = self.0.subscribe().wait_for(|state| state.is_raised).await;
    }

    pub(super) async fn deadline_passed(self, background: Background) {
        let mut states = self.0.subscribe();
        loop {
            let deadline = states.borrow_and_update().deadline;
            tokio::select! {
                biased;
                () = background.sleep_until(deadline.unwrap_or_default()), if deadline.is_some() => return,
                _ = states.changed() => {}
            }
        }
    }
}
