//! When servers that may have forgotten something vote again, if nobody waits for the longest term.
//!
//! A server that finds no mark of its own, or that of an earlier run, is silent for the longest term (`lua/voter.lua`). New ones are, too.
//! What `INFO` says of one server is not enough to spare that: it may stand in for another one, which was asked until a moment ago.
//! But if all are silent at one moment, each of them that voted before has been started since, or has lost its mark
//! since. So whatever was granted is older than the latest start, as long as one of each majority is the server that it was.

use std::time::Duration;

use super::protocol::Silent;
use super::voters::Voters;
use crate::time::Moment;

impl Voters {
    /// Shortens the silence of all by what they know. Whether that was possible.
    pub(super) async fn shorten_silence(&self) -> bool {
        let until = self.background.now() + self.limit;
        let Some(before) = self.all_silent(until).await else { return false };
        // Asked after all have answered: between the two was a moment at which nobody could be granted anything.
        let Some(silent) = self.all_silent(until).await else { return false };
        let same = before.iter().zip(&silent).all(|(before, now)| before.mark == now.mark);
        match silent.iter().map(|one| one.remembers).min().flatten() {
            Some(age) if same => self.forgot(silent, age).await,
            _ => false,
        }
    }

    /// Nothing was ever granted: whoever knows that says so.
    pub(super) async fn are_new(&self) -> bool {
        let until = self.background.now() + self.limit;
        match self.all_silent(until).await {
            Some(silent) => self.forgot(silent, Duration::from_secs(365 * 86_400)).await,
            None => false,
        }
    }

    /// Whether a majority votes.
    pub(super) async fn votes(&self) -> bool {
        let answers = self.ask_all(|voter| {
            let voter = voter.clone();
            async move { voter.silent().await }
        });
        let said = answers.all().await.unwrap_or_default();
        said.iter().filter(|(_, silent)| silent.is_none()).count() >= self.majority()
    }

    /// What all say of their silence; `None` if one of them votes, or does not answer.
    async fn all_silent(&self, until: Moment) -> Option<Vec<Silent>> {
        let mut answers = self.ask_all(|voter| {
            let voter = voter.clone();
            async move { voter.silent().await }
        });
        let mut silent = vec![None; self.all.len()];
        while let Some((voter, answer)) = answers.next(until).await {
            silent[voter] = Some(answer.ok()??);
        }
        silent.into_iter().collect()
    }

    /// Tells each that what it may have forgotten is so old at least.
    async fn forgot(&self, silent: Vec<Silent>, age: Duration) -> bool {
        let mut marks = silent.into_iter().map(|one| one.mark);
        let told = self.ask_all(|voter| {
            let (voter, mark) = (voter.clone(), marks.next().unwrap_or_default());
            async move { voter.forgot(&mark, age).await }
        });
        told.all().await.is_ok()
    }
}
