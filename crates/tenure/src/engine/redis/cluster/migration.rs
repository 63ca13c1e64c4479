//! Renews held locks while their slot migrates, which may take longer than their TTL.
//!
//! During a migration, a node runs a script only if it has all the keys that the script declares. The normal renewal
//! declares keys that usually do not exist, such as the queue. A renewal that was rejected for this reason is
//! therefore repeated with a script that declares only the keys of the lock itself. The source node runs that script
//! until those keys have moved, and the target node runs it afterwards.
//!
//! Only a success counts. Any other reply leaves the outcome unknown, so the lease lasts until its validity ends.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::node::Node;
use super::nodes::Nodes;
use crate::base::background::log_off_renewal_thread;
use crate::base::error::Result;
use crate::contract::{LockEntry, Renewed};
use crate::engine::redis::connection::Request;
use crate::engine::redis::lock::replies::{Reply, parse_reply};
use crate::engine::redis::lock::requests;
use crate::engine::redis::resp::command;
use crate::engine::redis::server_error::{RetryHint, unexpected};

/// Repeats the renewals that a migrating slot rejected, and replaces the answers of those that succeed.
pub(super) async fn renew_rejected(nodes: &Nodes, entries: &[LockEntry], answers: &mut [Renewed]) {
    let rejected: Vec<usize> = (0..entries.len()).filter(|index| is_migrating(&answers[*index])).collect();
    if rejected.is_empty() {
        return;
    }
    // The other answers of the batch wait for these, so an unresponsive node must not delay them for long.
    let shortest = entries.iter().map(|entry| entry.term).min().unwrap_or_default();
    let deadline = nodes.background.now() + shortest / 6;
    let mut renewing: FuturesUnordered<_> = rejected
        .into_iter()
        .map(|index| async move { (index, renew(nodes, &entries[index]).await) })
        .collect();
    loop {
        let next = tokio::select! {
            biased;
            next = renewing.next() => next,
            () = nodes.background.sleep_until(deadline) => None,
        };
        match next {
            Some((index, Ok(Some(remaining)))) => answers[index] = Renewed::Kept(remaining),
            Some((_, Ok(None))) => {}
            Some((_, Err(error))) => log_off_renewal_thread(move || {
                tracing::debug!(%error, "a renewal in a migrating slot failed");
            }),
            None => return,
        }
    }
}

fn is_migrating(answer: &Renewed) -> bool {
    let Renewed::Unknown(error) = answer else { return false };
    matches!(RetryHint::cause_of(error), Some(RetryHint::Ask { .. } | RetryHint::TryAgain))
}

/// Returns the remaining TTL, or `None` if the lock was not renewed.
async fn renew(nodes: &Nodes, entry: &LockEntry) -> Result<Option<Duration>> {
    let source = nodes.of_slot(nodes.slot(&entry.key)?)?;
    let call = requests::renew_migrating(source.redis.names(&entry.key)?, entry);
    let server_changes = source.redis.group.server_changes();
    let error = match send(&source, &call, 1).await {
        Ok(None) => return Ok(None),
        Ok(kept) => return source.redis.await_replicas(server_changes, &entry.key).await.map(|()| kept),
        Err(error) => error,
    };
    match RetryHint::cause_of(&error) {
        // An acknowledgment needs a write to the slot's counter, which must not be created on the target before the
        // counter has moved. With `min_replicas`, the target is therefore not asked.
        Some(RetryHint::Ask { host, port }) if nodes.options.min_replicas == 0 => {
            let target = nodes.importing(&source.address.named_by(host, *port));
            send(&target, &[command(&[b"ASKING"]), call].concat(), 2).await
        }
        _ => Err(error),
    }
}

/// Sends commands of which the last is the renewal.
async fn send(node: &Node, commands: &[u8], count: usize) -> Result<Option<Duration>> {
    let request = || Request::several(commands.to_vec(), count).into_renewal();
    let replies = node.redis.renewals.send(|connection| connection.request(request())).await?;
    let reply = replies.list()?.last().ok_or_else(|| unexpected(&[]))?;
    Ok(if let Reply::Kept(remaining) = parse_reply(reply)? { Some(remaining) } else { None })
}
