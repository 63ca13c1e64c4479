//! Counts the votes on one bid.

use std::time::Duration;

use super::protocol::Vote;
use crate::base::error::Error;

/// Another owner's lock, as a voter reports it.
#[derive(Clone)]
pub(super) struct OtherHolder {
    pub(super) remaining: Duration,
    /// The holder, for display.
    pub(super) holder: Option<String>,
}

/// The votes on one bid. Each voter counts toward at most one of `yes`, `no` and `abstained`.
#[derive(Default)]
pub(super) struct Tally {
    pub(super) yes: usize,
    pub(super) no: usize,
    /// The voters that rejected the ballot as too old, each with the greatest ballot that it has seen.
    pub(super) greater_ballots: Vec<(usize, u64)>,
    /// How many of the `no` votes report another holder.
    pub(super) held: usize,
    /// Of those holders, the one with the longest remaining TTL.
    pub(super) other_holder: Option<OtherHolder>,
    /// How many voters cast no vote, because they were silent, failed or timed out.
    pub(super) abstained: usize,
    /// How many of those are silent after a possible loss of data.
    pub(super) silent: usize,
    /// The longest remaining silence among them.
    pub(super) longest_silence: Duration,
    /// How many of the voters that failed or timed out may have voted yes.
    pub(super) unknown: usize,
    pub(super) last_error: Option<Error>,
    /// Whether a voter has accepted the bid, but may have been silent when it was sent.
    pub(super) has_early_vote: bool,
}

impl Tally {
    /// Whether the remaining voters can no longer change whether the bid wins.
    pub(super) fn is_decided(&self, voters: usize) -> bool {
        let majority = voters / 2 + 1;
        self.yes >= majority || self.no + self.abstained > voters - majority
    }

    /// Whether a majority has voted, and the votes show that another owner has bid for the key.
    pub(super) fn is_contested(&self, voters: usize) -> bool {
        self.yes + self.no > voters / 2 && (self.held > 0 || !self.greater_ballots.is_empty())
    }

    pub(super) fn add_vote(&mut self, voter: usize, says: &Vote) {
        match says {
            Vote::Yes => self.yes += 1,
            Vote::Held { remaining, holder } => {
                self.no += 1;
                self.held += 1;
                if self.other_holder.as_ref().is_none_or(|longest| *remaining > longest.remaining) {
                    self.other_holder = Some(OtherHolder { remaining: *remaining, holder: holder.clone() });
                }
            }
            Vote::Old { last } => {
                self.no += 1;
                self.greater_ballots.push((voter, *last));
            }
            Vote::Far => self.no += 1,
            Vote::Refused(error) => self.add_error(error),
            Vote::Silent { remaining } => {
                self.abstained += 1;
                self.silent += 1;
                self.longest_silence = self.longest_silence.max(*remaining);
            }
        }
    }

    /// Such a voter has stored the ballot, so the caller must undo it and bid again.
    pub(super) fn add_early_vote(&mut self, voter: usize, ballot: u64) {
        self.add_vote(voter, &Vote::Old { last: ballot });
        self.has_early_vote = true;
    }

    pub(super) fn add_error(&mut self, error: &Error) {
        self.abstained += 1;
        self.unknown += usize::from(error.may_have_taken_effect());
        self.last_error = Some(error.clone());
    }

    /// Counts every voter that has not replied as having abstained. Any of them may have voted yes.
    pub(super) fn time_out(&mut self, voters: usize) {
        self.unknown += voters - self.yes - self.no - self.abstained;
        self.abstained = voters - self.yes - self.no;
    }
}
