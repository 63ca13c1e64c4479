//! Writes the log on its own thread, so that no order waits for a stalled log collector.
//!
//! `tracing-appender` does not fit: if its queue is full at exit, it prints to standard output, which may block too.

use std::io::{self, Write};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::{Duration, Instant};

/// Further messages are dropped while this many bytes are unwritten.
const MAX_BACKLOG_BYTES: usize = 1024 * 1024;
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

static BACKLOG_BYTES: AtomicUsize = AtomicUsize::new(0);
static DROPPED: AtomicUsize = AtomicUsize::new(0);
static QUEUE: LazyLock<Sender<String>> = LazyLock::new(|| {
    let (queue, messages) = mpsc::channel();
    thread::spawn(|| write_all(messages));
    queue
});

pub(super) fn push(message: String) {
    if BACKLOG_BYTES.load(Ordering::Relaxed) >= MAX_BACKLOG_BYTES {
        DROPPED.fetch_add(1, Ordering::Relaxed);
        return;
    }
    BACKLOG_BYTES.fetch_add(message.len(), Ordering::Relaxed);
    let _ = QUEUE.send(message);
}

pub(crate) fn flush_at_exit() {
    let begun = Instant::now();
    while BACKLOG_BYTES.load(Ordering::Relaxed) > 0 && begun.elapsed() < EXIT_TIMEOUT {
        thread::sleep(Duration::from_millis(1));
    }
}

/// A failed write has nowhere to be reported.
fn write_all(messages: Receiver<String>) {
    for message in messages {
        let _ = io::stderr().write_all(message.as_bytes());
        if let dropped @ 1.. = DROPPED.swap(0, Ordering::Relaxed) {
            let _ = writeln!(
                io::stderr(),
                "seckill: messages dropped while standard error was blocked: {dropped}"
            );
        }
        BACKLOG_BYTES.fetch_sub(message.len(), Ordering::Relaxed);
    }
}
