//! When clients could report nothing: their processes were paused, or dead.

use std::collections::HashMap;
use std::time::Duration;

use tenure::Moment;

use super::{History, What};

/// A resumed process needs a moment to read the clock.
const AWAKE: Duration = Duration::from_millis(100);

/// For each client, from when to when.
pub(super) struct Pauses(HashMap<u32, Vec<(Moment, Option<Moment>)>>);

impl Pauses {
    pub(super) fn of(history: &History) -> Pauses {
        let mut all: HashMap<u32, Vec<(Moment, Option<Moment>)>> = HashMap::new();
        for event in history.events() {
            let spans = all.entry(event.client).or_default();
            match event.what {
                What::StandsStill | What::Died => spans.push((event.at, None)),
                What::GoesOn => {
                    spans.last_mut().into_iter().for_each(|(_, until)| *until = Some(event.at + AWAKE))
                }
                _ => {}
            }
        }
        Pauses(all)
    }

    /// Whether a client could report nothing at a moment.
    pub(super) fn was_paused(&self, client: u32, moment: Moment) -> bool {
        let spans = self.0.get(&client).into_iter().flatten();
        spans.into_iter().any(|(from, until)| *from <= moment && until.is_none_or(|until| moment <= until))
    }
}
