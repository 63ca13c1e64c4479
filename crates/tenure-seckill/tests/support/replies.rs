//! Drops the replies of a server.

use tenure_lab::proxy::{Direction, Message, Verdict};
use tenure_seckill::database::{Database, Guard};

use crate::support::until;

/// Drops all replies on the first connection whose request contains `text`.
pub(crate) fn drop_replies_after(text: &'static str) -> impl FnMut(&Message<'_>) -> Verdict + Send + 'static {
    let mut muted_connection = None;
    move |message| match message.direction {
        Direction::Request => {
            if muted_connection.is_none() && message.holds(text) {
                muted_connection = Some(message.connection);
            }
            Verdict::Pass
        }
        Direction::Reply if muted_connection == Some(message.connection) => Verdict::Mute,
        Direction::Reply => Verdict::Pass,
    }
}

/// Opens a database with the default timeouts, which a busy machine may exceed while it connects.
pub(crate) async fn open_with_default_timeouts(url: &str, connections: u32) -> Database {
    let db = Database::later(url, Guard::Decrement, connections).unwrap();
    until("the database is prepared", async || db.prepare().await.is_ok()).await;
    db
}
