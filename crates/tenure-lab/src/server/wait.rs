//! Blocking waits for a server to reach a state.

use std::io;
use std::time::{Duration, Instant};

use crate::patience::HANG;

/// Calls `find` until it returns a value. Returns `None` after `timeout`.
pub(super) fn poll<T>(timeout: Duration, mut find: impl FnMut() -> Option<T>) -> Option<T> {
    let started = Instant::now();
    loop {
        let found = find();
        if found.is_some() || started.elapsed() > timeout {
            return found;
        }
        std::thread::sleep(
            (started.elapsed() / 3).clamp(Duration::from_millis(1), Duration::from_millis(20)),
        );
    }
}

/// Calls `find` until it returns a value, and fails after [`HANG`]. `what` describes the awaited event.
pub(super) fn wait_for<T>(what: &str, find: impl FnMut() -> Option<T>) -> io::Result<T> {
    poll(HANG, find).ok_or_else(|| io::Error::other(format!("timed out after {HANG:?} waiting until {what}")))
}

/// Waits until a condition holds.
pub(super) fn until(what: &str, mut condition: impl FnMut() -> bool) -> io::Result<()> {
    wait_for(what, || condition().then_some(()))
}
