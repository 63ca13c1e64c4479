//! How servers that may have lost data can vote again before the longest term has passed.
//!
//! A server that finds no mark of its own, or that of an earlier run, is silent for the longest term (`lua/voter.lua`). So is a
//! new server. One server's `INFO` cannot shorten that: it may have just replaced another server at the same address. But if all
//! are silent at one moment, each that voted before has since restarted or lost its mark. So every grant is older than the latest
//! start, provided that one server of each majority is still the same server.

use std::time::Duration;

use super::protocol::Silent;
use super::voters::Voters;
use crate::time::Moment;

impl Voters {
    /// Shortens the silence of all voters by their shortest uptime. Returns whether that was possible.
    pub(super) async fn shorten_silence(&self) -> bool {
        let until = self.background.now() + self.limit;
        let Some(before) = self.all_silent(until).await else { return false };
        // Sent after all have replied: between the two rounds was a moment at which nothing could be granted.
        let Some(silent) = self.all_silent(until).await else { return false };
        let same = before.iter().zip(&silent).all(|(before, now)| before.mark == now.mark);
        match silent.iter().map(|one| one.remembers).min().flatten() {
            Some(age) if same => self.forgot(silent, age).await,
            _ => false,
        }
    }

    /// Ends the silence, on the caller's word that nothing was ever granted.
    pub(super) async fn are_new(&self) -> bool {
        let until = self.background.now() + self.limit;
        match self.all_silent(until).await {
            Some(silent) => self.forgot(silent, Duration::from_secs(365 * 86_400)).await,
            None => false,
        }
    }

    /// Whether a majority votes.
    pub(super) async fn votes(&self) -> bool {
        let answers = self.broadcast((), |voter, ()| async move { voter.silent().await });
        let replies = answers.all().await.unwrap_or_default();
        replies.iter().filter(|silent| silent.is_none()).count() >= self.majority()
    }

    /// The silence of each voter; `None` if one of them votes, or does not reply.
    async fn all_silent(&self, until: Moment) -> Option<Vec<Silent>> {
        let mut answers = self.broadcast((), |voter, ()| async move { voter.silent().await });
        let mut silent = vec![None; self.all.len()];
        while let Some((voter, answer)) = answers.next(until).await {
            silent[voter] = Some(answer.ok()??);
        }
        silent.into_iter().collect()
    }

    /// Tells each voter that any grant it may have forgotten is at least `age` old.
    async fn forgot(&self, silent: Vec<Silent>, age: Duration) -> bool {
        let mut marks = silent.into_iter().map(|one| one.mark);
        let replies = self.broadcast(age, |voter, age| {
            let mark = marks.next().unwrap_or_default();
            async move { voter.forgot(&mark, age).await }
        });
        replies.all().await.is_ok()
    }
}
