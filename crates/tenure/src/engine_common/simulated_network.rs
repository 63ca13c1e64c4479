//! Replaces sockets with in-memory streams on one thread, for the test kit's wire simulator.
//!
//! A real socket becomes readable at a real time, which races with a paused clock. A simulation runs all clients on one
//! thread, so the setting belongs to that thread and cannot affect any other client of the process.

use std::cell::Cell;
use std::io;

use tokio::io::DuplexStream;

/// Opens a stream to the host of this name.
type Dial = Box<dyn Fn(&str) -> io::Result<DuplexStream>>;

thread_local! {
    static DIAL: Cell<Option<Dial>> = const { Cell::new(None) };
}

/// Makes the Redis and PostgreSQL engines on this thread connect with `dial`. `None` restores sockets.
pub fn simulate_network(dial: Option<Dial>) {
    DIAL.set(dial);
}

/// Opens a stream, or returns `None` if this thread uses sockets.
pub(crate) fn dial(host: &str) -> Option<io::Result<DuplexStream>> {
    let dial = DIAL.take()?;
    let stream = dial(host);
    DIAL.set(Some(dial));
    Some(stream)
}
