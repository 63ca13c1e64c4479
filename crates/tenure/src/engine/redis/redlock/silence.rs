//! Shortens the *silence*: the period in which a server that may have lost data does not vote.
//!
//! A server that finds no marker of its current run is silent for the maximum TTL (see `lua/redlock/voter.lua`). That
//! includes a new server. The uptime of one server cannot shorten its silence, because it may just have replaced
//! another server at the same address.
//!
//! If all servers are silent at the same moment, however, every server that voted before has since restarted or lost
//! its marker. Every grant is then older than the latest start, provided that each majority contains at least one
//! server that was not replaced. A ballot can stay ahead of the clocks for longer than its lock lasts, so each server
//! also keeps rejecting the ballots that a predecessor may have accepted until half a silence ago.
//!
//! A bid or a renewal may be in flight at that moment, with a vote from a server that has since been replaced. It must
//! not complete its majority afterwards, so a server's reply counts only if its silence had ended before the request
//! was sent.

use std::time::Duration;

use super::protocol::Silence;
use super::voters::Voters;
use crate::base::time::Moment;

impl Voters {
    /// Whether the reply that a voter has just given to a request of `sent` counts.
    pub(super) fn was_voting_at(&self, voter: usize, sent: Moment) -> bool {
        self.all[voter].voting_since() <= sent
    }

    /// Shortens the silence of all voters by their shortest uptime. Returns whether that was possible.
    pub(super) async fn shorten_silence(&self) -> bool {
        let deadline = self.background.now() + self.timeout;
        let Some(before) = self.all_silent(deadline).await else { return false };
        // The second round starts after all replies to the first. If no silence has changed, there was a moment
        // between the rounds at which nothing could be granted.
        let Some(silent) = self.all_silent(deadline).await else { return false };
        let is_unchanged = before.iter().zip(&silent).all(|(before, now)| before.mark == now.mark);
        match silent.iter().map(|report| report.remembers).min().flatten() {
            Some(age) if is_unchanged => self.report_age(silent, age).await,
            _ => false,
        }
    }

    /// Ends the silence of all voters, trusting the caller that they have never granted anything.
    pub(super) async fn are_new(&self) -> bool {
        let deadline = self.background.now() + self.timeout;
        match self.all_silent(deadline).await {
            Some(silent) => self.report_age(silent, Duration::MAX).await,
            None => false,
        }
    }

    /// Whether a majority of the voters is not silent.
    pub(super) async fn majority_votes(&self) -> bool {
        let answers = self.broadcast((), |voter, ()| async move { voter.silent().await });
        let replies = answers.all().await.unwrap_or_default();
        replies.iter().filter(|silent| silent.is_none()).count() >= self.majority()
    }

    /// Returns the silence of each voter, or `None` if any voter is not silent or does not reply.
    async fn all_silent(&self, deadline: Moment) -> Option<Vec<Silence>> {
        let mut answers = self.broadcast((), |voter, ()| async move { voter.silent().await });
        let mut silent = vec![None; self.all.len()];
        while let Some((voter, answer)) = answers.next(deadline).await {
            silent[voter] = Some(answer.ok()??);
        }
        silent.into_iter().collect()
    }

    /// Tells each voter that any grant it may have lost is at least `age` old.
    async fn report_age(&self, silent: Vec<Silence>, age: Duration) -> bool {
        let mut marks = silent.into_iter().map(|report| report.mark);
        let replies = self.broadcast(age, |voter, age| {
            let mark = marks.next().unwrap_or_default();
            async move { voter.forgot(&mark, age).await }
        });
        replies.all().await.is_ok()
    }
}
