//! The errors that end `elect` and `observe` once they have reached their store (recovery, R30 in `DESIGN.md`).

use tenure::{Error, ErrorKind, Guarantees};

/// Returns whether an error ends a candidate or an observer whose request the store has accepted before.
///
/// The URL and the options were right then, so an error that blames them now shows a store that is not complete yet,
/// such as a server without its database.
pub(crate) fn is_final(error: &Error, guarantees: &Guarantees) -> bool {
    match error.kind() {
        // An operator renews the server's certificate without restarting its clients.
        ErrorKind::Denied => !error.is_server_untrusted(),
        ErrorKind::NotALock | ErrorKind::Closed => true,
        // The help promises an exit if the queue is full. Without a queue, it is the store that is out of space.
        ErrorKind::Full => guarantees.fifo && !error.is_quota_exceeded(),
        _ => error.is_mode_conflict(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_full_queue_is_final_but_a_full_store_is_not() {
        let with_queue = tenure::connect("memory:").await.unwrap().guarantees().clone();
        let mut without_queue = with_queue.clone();
        without_queue.fifo = false;
        let full = Error::new(ErrorKind::Full, "full");
        assert!(is_final(&full, &with_queue));
        assert!(!is_final(&full, &without_queue));
    }
}
