//! Logs the causes of failures that a periodic read meets again and again.

use std::collections::BTreeSet;

use crate::output::log;

/// The causes that the last read has met.
#[derive(Default)]
pub(super) struct Causes(BTreeSet<String>);

impl Causes {
    pub(super) fn log_new(&mut self, consequence: &str, causes: impl IntoIterator<Item = String>) {
        let earlier = std::mem::replace(&mut self.0, causes.into_iter().collect());
        for cause in self.0.difference(&earlier) {
            log::message(&format!("{consequence}: {cause}"));
        }
    }
}
