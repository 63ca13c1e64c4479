//! Decides when an error that a loop meets again and again is logged.

use std::time::Duration;

use crate::base::error::Error;
use crate::base::time::Moment;

/// How often the same error is logged.
const REPEAT_INTERVAL: Duration = Duration::from_secs(600);

/// The error that was logged last, with the time.
#[derive(Default)]
pub(crate) struct RepeatedError(Option<(String, Moment)>);

impl RepeatedError {
    /// Returns whether the caller must log `error` now.
    pub(crate) fn is_due(&mut self, error: &Error, now: Moment) -> bool {
        let is_repeated =
            |(what, at): &(String, Moment)| what == error.what() && now.since(*at) < REPEAT_INTERVAL;
        if self.0.as_ref().is_some_and(is_repeated) {
            return false;
        }
        self.0 = Some((error.what().to_owned(), now));
        true
    }
}
