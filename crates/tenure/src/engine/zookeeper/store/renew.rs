//! Renewing holders and refreshing waiters.
//!
//! A renewal sends one write on each session, which only a leader with a quorum executes, and so proves that the
//! session is alive. The reads in the same round trip are at least as recent, and show whether each node still exists.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use super::moves::request_in_progress;
use super::wait::{OnDrop, Status};
use super::{MAX_READ_BATCH, Store, run_detached};
use crate::base::error::{ErrorKind, Result};
use crate::base::time::{Moment, handoff_ttl};
use crate::contract::{LockEntry, Renewed};
use crate::engine::zookeeper::client::failure::{Failure, malformed_reply};
use crate::engine::zookeeper::client::proto::{Read, ReadResult, Write, code};
use crate::engine::zookeeper::nodes::{Node, NodeState};
use crate::engine::zookeeper::sessions::{Dispatch, Reservation, Step};

/// A batch takes no more entries once its paths have this size. The server accepts requests of up to a megabyte.
const MAX_BATCH_PATH_BYTES: usize = 256 << 10;
/// The number of a waiter's blockers that one renewal checks.
const MAX_CHECKED_BLOCKERS: usize = 8;

/// An entry that is being renewed.
struct Renewal<'a> {
    /// The index of the entry in the request.
    index: usize,
    lock_entry: &'a LockEntry,
    node: Arc<Node>,
    /// The node's state before the request was sent.
    state: NodeState,
    /// The paths of some blockers. Watches report when one is deleted, and checking them here covers a lost event.
    blockers: Vec<String>,
}

/// Entries on one session that share a request.
struct Batch<'a> {
    session: Arc<Reservation>,
    renewals: Vec<Renewal<'a>>,
    path_bytes: usize,
}

impl Batch<'_> {
    fn has_room(&self) -> bool {
        self.renewals.len() < MAX_READ_BATCH && self.path_bytes < MAX_BATCH_PATH_BYTES
    }
}

impl Store {
    /// Returns the ID of the session on which an entry is renewed.
    pub(in crate::engine::zookeeper) fn session_of(&self, lock_entry: &LockEntry) -> Option<i64> {
        self.nodes.get(lock_entry.owner)?.update(|state| state.session.as_ref().map(|session| session.id))
    }

    /// Returns one answer for each entry, in order.
    pub(in crate::engine::zookeeper) async fn renew(
        self: &Arc<Self>,
        lock_entries: &[LockEntry],
    ) -> Vec<Renewed> {
        let sent = self.now();
        // An entry is lost unless it gets another answer below.
        let mut answers: Vec<Renewed> = lock_entries.iter().map(|_| Renewed::Lost).collect();
        let mut batches = Vec::<Batch<'_>>::new();
        let mut any_expired = false;
        for (index, lock_entry) in lock_entries.iter().enumerate() {
            let Some(node) = self.nodes.get(lock_entry.owner).filter(|node| node.key == lock_entry.key)
            else {
                continue;
            };
            if !self.nodes.is_live(lock_entry.owner, sent) {
                any_expired = true;
                continue;
            }
            let state = node.state();
            if !state.holds {
                // A waiter's expiry is postponed before the reply, so that an outage does not cost it its position.
                self.nodes.postpone_expiry(&node, sent + handoff_ttl(lock_entry.term));
            } else if state.valid_until <= sent {
                // A handoff would otherwise expire while its extension waits for a slow reply.
                self.nodes.postpone_expiry(&node, sent + lock_entry.term);
            }
            let Some(session) = state.session.clone() else {
                answers[index] = Renewed::Unknown(request_in_progress());
                continue;
            };
            let blockers = rotating_sample(&state.blockers, sent);
            let path_bytes = state.path.len() + blockers.iter().map(String::len).sum::<usize>();
            let renewal = Renewal { index, lock_entry, node, state, blockers };
            match batches.iter_mut().find(|batch| batch.session.id == session.id && batch.has_room()) {
                Some(batch) => {
                    batch.renewals.push(renewal);
                    batch.path_bytes += path_bytes;
                }
                None => batches.push(Batch { session, renewals: vec![renewal], path_bytes }),
            }
        }
        let renewed = join_all(batches.into_iter().map(|batch| self.renew_batch(batch, sent))).await;
        for (index, answer) in renewed.into_iter().flatten() {
            answers[index] = answer;
        }
        if any_expired {
            // Wait briefly for expired entries to be deleted before reporting them lost. The deletion must outlive this
            // wait, because only it schedules the retry of the entries that it has taken.
            let store = self.clone();
            let deleting = run_detached(self.background(), async move {
                store.delete_expired().await;
                Ok(())
            });
            let deadline = self.now() + self.options().timeout / 4;
            tokio::select! {
                biased;
                _ = deleting => {}
                () = self.background().sleep_until(deadline) => {}
            }
        }
        answers
    }

    /// Renews entries on one session. Returns the index and the answer of each.
    async fn renew_batch(self: &Arc<Self>, batch: Batch<'_>, sent: Moment) -> Vec<(usize, Renewed)> {
        let Batch { session, renewals, .. } = batch;
        let paths =
            renewals.iter().flat_map(|renewal| std::iter::once(&renewal.state.path).chain(&renewal.blockers));
        // An entry has no children, so listing them is the cheapest way to check that it exists.
        let reads = paths.cloned().map(Read::Children).collect();
        let writes = vec![Write::Check(self.options().names.home())];
        let mut results = match session.execute(Step { dispatch: Dispatch::Immediate, writes, reads }).await {
            Ok(result) => result.reads.into_iter(),
            Err(failure) => {
                let answer = || match &failure {
                    Failure::SessionEnded => Renewed::Lost,
                    failure => Renewed::Unknown(failure.clone().into()),
                };
                return renewals.iter().map(|renewal| (renewal.index, answer())).collect();
            }
        };
        // A slow move must not delay the answers for the other entries of the batch.
        let timeout = self.options().timeout;
        let move_timeout = if renewals.len() == 1 { timeout * 3 } else { timeout / 4 };
        let answers = renewals.into_iter().map(|renewal| {
            let index = renewal.index;
            let results = results.by_ref().take(1 + renewal.blockers.len()).collect();
            async move {
                let answer = self.renew_one(renewal, results, sent, move_timeout).await;
                (index, answer.unwrap_or_else(Renewed::Unknown))
            }
        });
        join_all(answers).await
    }

    /// Answers for one entry. `results` holds the read of its own entry, followed by those of its blockers.
    async fn renew_one(
        self: &Arc<Self>,
        renewal: Renewal<'_>,
        results: Vec<ReadResult>,
        sent: Moment,
        move_timeout: Duration,
    ) -> Result<Renewed> {
        let Renewal { lock_entry, node, state, .. } = renewal;
        let mut results = results.into_iter();
        if results.next().ok_or_else(malformed_reply)?.children()?.is_none() {
            self.nodes.forget(&node);
            return Ok(Renewed::Lost);
        }
        let is_moving = node.state().pending_session.is_some();
        if is_moving {
            let store = self.clone();
            let node = node.clone();
            self.background().spawn(async move { store.resolve_move(&node).await });
        }
        if is_moving && !state.holds {
            return Err(request_in_progress());
        }
        let blocker_is_gone = results.any(|blocker| blocker == ReadResult::Failed(code::NO_NODE));
        let holds =
            state.holds || (blocker_is_gone && matches!(self.read_status(&node).await?, Status::Holds));
        if holds {
            let Some(session) = &state.session else { return Err(request_in_progress()) };
            return self.renew_holder(lock_entry, &node, session, sent, move_timeout).await;
        }
        self.move_waiter_to_short_session(&node, &state);
        Ok(Renewed::Waiting(self.busy_reply(&node, Vec::new(), OnDrop::StayQueued)))
    }

    /// Extends a holder whose node was found by a request that was sent on `session` at `sent`. If the session is too
    /// short for the entry's TTL, the node moves to a longer one first.
    async fn renew_holder(
        self: &Arc<Self>,
        lock_entry: &LockEntry,
        node: &Arc<Node>,
        session: &Reservation,
        sent: Moment,
        move_timeout: Duration,
    ) -> Result<Renewed> {
        let ttl = lock_entry.term;
        // A move may take longer than a handoff lasts. A longer TTL counts only once the move has succeeded.
        self.nodes.postpone_expiry(node, sent + ttl.min(node.state().ttl));
        let extended = if self.sessions.supports(session, ttl) {
            node.extend_validity(session, sent, ttl)
        } else {
            None
        };
        let valid_until =
            match extended {
                Some(valid_until) => valid_until,
                // The node is being moved, or was moved during this request.
                None if !node.is_settled_on(session) => return Err(request_in_progress()),
                None => {
                    let store = self.clone();
                    let moving_node = node.clone();
                    let moving = run_detached(self.background(), async move {
                        store.move_node(&moving_node, sent, ttl).await
                    });
                    let deadline = self.now() + move_timeout;
                    let moved = tokio::select! {
                        biased;
                        moved = moving => moved,
                        // The move continues in the background.
                        () = self.background().sleep_until(deadline) => return Err(request_in_progress()),
                    };
                    match moved {
                        Ok(Some(valid_until)) => valid_until,
                        Ok(None) => return Ok(Renewed::Lost),
                        // A move creates a node, which a quota may forbid. The lock then keeps its session's TTL.
                        Err(error) if error.kind() == ErrorKind::Full => node
                            .extend_validity(session, sent, self.sessions.guaranteed_lifetime(session))
                            .ok_or(error)?,
                        Err(error) => return Err(error),
                    }
                }
            };
        if !self.nodes.postpone_expiry(node, self.now() + ttl) {
            // The entry has expired since the request was sent, and is being deleted.
            return Ok(Renewed::Lost);
        }
        // This can exceed the entry's TTL, because a longer validity that was granted earlier still applies.
        Ok(Renewed::Kept(valid_until.since(sent)))
    }
}

/// At most [`MAX_CHECKED_BLOCKERS`] of `paths`. The selection changes every second, and covers all paths in turn.
fn rotating_sample(paths: &[String], now: Moment) -> Vec<String> {
    let rounds = paths.len().div_ceil(MAX_CHECKED_BLOCKERS).max(1);
    let round = usize::try_from(now.since(Moment::default()).as_secs()).unwrap_or_default() % rounds;
    paths.iter().skip(round).step_by(rounds).cloned().collect()
}
