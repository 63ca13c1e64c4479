//! Releases are final (R2, R3): after a release was answered, the store never shows that acquisition as a holder again.
//!
//! A renewal in flight must therefore not undo a release, a released owner must not acquire again, and an undo must
//! take effect. The exception is an acquire request with an unknown outcome, which may arrive after its undo. In that
//! case, only a release that was sent after the request's timeout counts.
//!
//! Another client cannot order its forced release after the owner's first acquire request, which may have several
//! steps. Such a release counts only if it was sent after the reply to that request.

use std::collections::HashMap;

use tenure::engine::{Moment, Owner};

use super::{Expectations, History, Violation, What};

/// Looks for an acquisition that the store shows after its release.
///
/// # Errors
/// The first violation.
pub fn check(history: &History, expectations: &Expectations) -> Result<(), Violation> {
    // The last moment at which each owner's acquire request may still reach the store.
    let mut may_arrive_until: HashMap<Owner, Moment> = HashMap::new();
    // When each owner's final release was confirmed.
    let mut released: HashMap<Owner, Moment> = HashMap::new();
    let mut outstanding: HashMap<Owner, usize> = HashMap::new();
    // Which client received the first reply for each owner, and when.
    let mut first_replies: HashMap<Owner, (u32, Moment)> = HashMap::new();
    for (at, event) in history.events().iter().enumerate() {
        match &event.what {
            What::ClaimBegins { owner, .. } => *outstanding.entry(*owner).or_default() += 1,
            What::ClaimUnknown { owner, sent } => {
                let until = *sent + expectations.request_limit;
                let known = may_arrive_until.entry(*owner).or_insert(until);
                *known = (*known).max(until);
                count_reply(&mut outstanding, owner);
            }
            What::Granted { owner } | What::Queued { owner, .. } | What::Gone { owner } => {
                first_replies.entry(*owner).or_insert((event.client, event.at));
                count_reply(&mut outstanding, owner);
            }
            What::Given { owner, sent, .. } => {
                let overtaken = may_arrive_until.get(owner).is_some_and(|until| sent < until)
                    || outstanding.get(owner).is_some_and(|count| *count > 0);
                let is_forced_early = first_replies
                    .get(owner)
                    .is_some_and(|(client, replied)| *client != event.client && sent < replied);
                if !overtaken && !is_forced_early {
                    released.entry(*owner).or_insert(event.at);
                }
            }
            What::Seen { holders } => {
                if let Some((owner, since)) = holders.iter().find_map(|owner| released.get_key_value(owner)) {
                    let what =
                        format!("the store shows {owner} as holder, whose release was answered at {since:?}");
                    return Err(Violation::new(at, what));
                }
            }
            _ => {}
        }
    }
    Ok(())
}

fn count_reply(outstanding: &mut HashMap<Owner, usize>, owner: &Owner) {
    if let Some(count) = outstanding.get_mut(owner) {
        *count = count.saturating_sub(1);
    }
}
