//! Finds out who holds a key, and which keys are held, from the reports of the voters.

use futures_util::future::try_join_all;

use super::voters::Voters;
use crate::base::error::Result;
use crate::base::key::Key;
use crate::contract::{Cursor, Holder, Page};
use crate::engine::redis::lock::requests::invalid_cursor;

/// How many keys of a listing are inspected concurrently.
const MAX_CONCURRENT_INSPECTIONS: usize = 64;

impl Voters {
    /// Returns the holder that a majority of the voters reports.
    pub(super) async fn majority_holder(&self, key: &Key) -> Result<Option<Holder>> {
        let majority = self.majority();
        let answers = self.broadcast(key.clone(), |voter, key| async move { voter.inspect(&key).await });
        // A lock may have a bare majority that includes a slow voter.
        let is_conclusive = |reports: &[Option<Holder>], pending: usize| {
            let holders = || reports.iter().flatten();
            let votes = |holder: &Holder| holders().filter(|other| other.owner == holder.owner).count();
            let most_votes = holders().map(votes).max().unwrap_or(0);
            most_votes >= majority || most_votes + pending < majority
        };
        let found: Vec<Holder> =
            answers.until_conclusive(is_conclusive).await?.into_iter().flatten().collect();
        Ok(holder_of(&found, majority))
    }

    /// Lists the voters one after another. A held key is on a majority, so it is enough to list one more voter than
    /// may fail, provided that each is listed to its end.
    ///
    /// A cursor has the form `<voter's index>:<number of voters that failed>:<that voter's cursor>`.
    pub(super) async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        let after = after.as_ref().map_or("0:0:", |cursor| &cursor.0);
        let (mut index, mut failed, mut cursor) = parse_cursor(after).ok_or_else(invalid_cursor)?;
        let page = loop {
            let voter = self.all.get(index).ok_or_else(invalid_cursor)?;
            match voter.list(starts_with, cursor).await {
                Ok(page) => break page,
                // The remaining voters are too few to include one of every majority.
                Err(error) if failed + 1 >= self.majority() => return Err(error),
                Err(_) => {
                    index += 1;
                    failed += 1;
                    cursor = None;
                }
            }
        };
        let mut keys = Vec::new();
        for candidates in page.keys.chunks(MAX_CONCURRENT_INSPECTIONS) {
            let holders = try_join_all(candidates.iter().map(|key| self.majority_holder(key))).await?;
            keys.extend(
                candidates.iter().zip(holders).filter_map(|(key, holder)| holder.map(|_| key.clone())),
            );
        }
        let next = match page.next {
            Some(next) => Some(Cursor(format!("{index}:{failed}:{}", next.0))),
            None if index - failed < self.minority() => Some(Cursor(format!("{}:{failed}:", index + 1))),
            None => None,
        };
        Ok(Page { keys, next })
    }
}

fn parse_cursor(text: &str) -> Option<(usize, usize, Option<&str>)> {
    let mut fields = text.splitn(3, ':');
    let index = fields.next()?.parse().ok()?;
    let failed = fields.next()?.parse().ok().filter(|failed| *failed <= index)?;
    Some((index, failed, Some(fields.next()?).filter(|cursor| !cursor.is_empty())))
}

/// Combines the voters' reports into the holder that a majority reports.
///
/// A voter may still show an earlier ballot of the same owner, which other voters rejected, so the greatest ballot is
/// that of the grant. The lock expires when a majority no longer has it.
fn holder_of(found: &[Holder], majority: usize) -> Option<Holder> {
    let count = |holder: &Holder| found.iter().filter(|other| other.owner == holder.owner).count();
    let mut agreed: Vec<Holder> = found.iter().filter(|holder| count(holder) >= majority).cloned().collect();
    agreed.sort_by_key(|holder| std::cmp::Reverse(holder.remaining));
    let remaining = agreed.get(majority - 1)?.remaining;
    agreed.into_iter().max_by_key(|holder| holder.raw).map(|holder| Holder { remaining, ..holder })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::base::key::Owner;
    use crate::contract::Mode;

    fn holder(owner: u128, raw: u64, seconds: u64) -> Holder {
        Holder {
            owner: Some(Owner::from_id(owner)),
            mode: Mode::Exclusive,
            remaining: Duration::from_secs(seconds),
            raw: Some(raw),
            host: None,
            since_unix_ms: None,
            value: Vec::new(),
        }
    }

    #[test]
    fn a_majority_has_one_holder_with_its_last_ballot() {
        let old = holder(1, 7, 9);
        let new = holder(1, 8, 10);
        assert_eq!(holder_of(std::slice::from_ref(&old), 2), None);
        assert_eq!(holder_of(&[old.clone(), holder(2, 8, 9)], 2), None);
        for found in [[old.clone(), new.clone(), new.clone()], [new.clone(), old.clone(), new.clone()]] {
            assert_eq!(holder_of(&found, 2), Some(new.clone()), "whichever says it");
        }
        // The majority ends when the second of these expires, and not with the last.
        let found = [holder(1, 8, 3), holder(1, 8, 1), holder(1, 8, 2)];
        assert_eq!(holder_of(&found, 2), Some(holder(1, 8, 2)));
    }
}
