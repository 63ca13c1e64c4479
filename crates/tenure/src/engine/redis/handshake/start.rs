//! The steps of a handshake that react to a restart or a promotion: they raise the token counter, and date the
//! server's start.

use super::{Dialog, call_script, token_number};
use crate::base::error::Result;
use crate::engine::redis::cluster::first_slot_of;
use crate::engine::redis::identity::{Server, promotion_in};
use crate::engine::redis::lock::names;
use crate::engine::redis::lock::scripts::{NODE_START, RAISE};
use crate::engine::redis::resp::Encoder;
use crate::engine::redis::restart::Start;
use crate::engine::redis::server_error::{RetryHint, unexpected};

/// Raises a single server's token counter to its clock, and returns the counter and the server's start. After a restart
/// or a promotion, the script adds a margin for tokens that the server may have lost.
pub(super) async fn of_server(dialog: &mut Dialog<'_>, server: &Server, info: &str) -> Result<(u64, Start)> {
    let prefix = &dialog.options.prefix;
    let mut call = Encoder::default();
    RAISE.call(&mut call, 4, 2 + Start::ARGUMENTS);
    call.word(&names::counter(prefix)).word(&names::counter_run(prefix));
    call.word(&names::counter_promotion(prefix)).word(&names::start(prefix));
    call.word(server.stored_run_id().as_bytes()).word(promotion_in(info).as_bytes());
    Start::write_arguments(info, &mut call);
    let reply = call_script(dialog, &RAISE, &call.into_bytes()).await?;
    let [counter, start @ ..] = reply.list()? else { return Err(unexpected(&[])) };
    Ok((token_number(&RAISE, counter)?, Start::read(start)?))
}

/// Returns the start of a cluster node, which is stored in its first slot, or `None` for a replica. The node's slot map
/// must be the next replies.
///
/// This fails while the cluster is down, because the node has not begun to serve yet.
pub(super) async fn of_node(dialog: &mut Dialog<'_>, server: &Server, info: &str) -> Result<Option<Start>> {
    let slot_map = [dialog.receive().await?, dialog.receive().await?];
    if server.is_replica {
        return Ok(None);
    }
    let options = dialog.options;
    let name = first_slot_of(options, &slot_map).map(|slot| names::slot_start(&options.prefix, slot));
    let start = match date_node(dialog, info, name.as_deref()).await {
        // The slot is migrating, or a hash tag in the prefix has put the name on another node.
        Err(error)
            if matches!(
                RetryHint::cause_of(&error),
                Some(RetryHint::Moved { .. } | RetryHint::Ask { .. } | RetryHint::TryAgain)
            ) =>
        {
            date_node(dialog, info, None).await
        }
        result => result,
    };
    start.map(Some)
}

async fn date_node(dialog: &mut Dialog<'_>, info: &str, name: Option<&[u8]>) -> Result<Start> {
    let mut call = Encoder::default();
    // A node that has just started has no cached script, so the source saves a round trip.
    NODE_START.call_with_source(&mut call, usize::from(name.is_some()), Start::ARGUMENTS);
    if let Some(name) = name {
        call.word(name);
    }
    Start::write_arguments(info, &mut call);
    Start::read(dialog.request_permitted("EVAL", &call.into_bytes()).await?.list()?)
}
