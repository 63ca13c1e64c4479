//! Writes to standard error, which may be a full pipe, a suspended terminal or a file on a full disk.
//!
//! After [`start_queue`], a dedicated thread does the writing, so that no stop, loss notification or release waits for
//! it. The descriptor stays in blocking mode, because the command inherits it. The queue's mutex is never held during a
//! write. A write error is ignored, because it is not a reason to exit.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::sync::Condvar;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use tenure::internals::unpoisoned::{Mutex, ignore_poison};
use tokio::sync::Notify;

/// Further messages are dropped while this many bytes are unwritten.
pub(crate) const MAX_BACKLOG_BYTES: usize = 1024 * 1024;
const FLUSH_TIMEOUT: Duration = Duration::from_millis(250);
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

static HAS_WRITER: AtomicBool = AtomicBool::new(false);
static BACKLOG: Mutex<Backlog> = Mutex::new(Backlog::new());
/// Wakes the threads that wait for a message, or for the end of a write.
static CHANGED: Condvar = Condvar::new();
/// Wakes the tasks that wait for the end of a write.
static WRITTEN: Notify = Notify::const_new();

/// The unwritten messages. The first stays here while it is being written.
struct Backlog {
    messages: VecDeque<String>,
    bytes: usize,
    dropped: u64,
}

impl Backlog {
    const fn new() -> Backlog {
        Backlog { messages: VecDeque::new(), bytes: 0, dropped: 0 }
    }

    fn push(&mut self, message: String) {
        if self.bytes >= MAX_BACKLOG_BYTES {
            self.dropped += 1;
            return;
        }
        self.bytes += message.len();
        self.messages.push_back(message);
    }

    fn remove_first(&mut self) {
        self.bytes -= self.messages.pop_front().map_or(0, |message| message.len());
        if self.dropped > 0 && self.bytes < MAX_BACKLOG_BYTES {
            let dropped = std::mem::take(&mut self.dropped);
            self.push(format!("tenure: messages dropped while standard error was blocked: {dropped}\n"));
        }
    }
}

/// Queues all later writes, including the messages of panics.
pub(crate) fn start_queue() -> io::Result<()> {
    std::thread::Builder::new().name("tenure-log".to_owned()).spawn(write_backlog)?;
    HAS_WRITER.store(true, Ordering::Relaxed);
    std::panic::set_hook(Box::new(|panic| {
        write(format!("tenure: {panic}\n"));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            write(backtrace.to_string());
        }
    }));
    Ok(())
}

/// Writes or queues text. One write keeps a line whole if several processes share the log.
pub(crate) fn write(text: String) {
    if HAS_WRITER.load(Ordering::Relaxed) {
        BACKLOG.lock().push(text);
        CHANGED.notify_all();
    } else {
        let _ = write_blocking(io::stderr().as_fd(), text.as_bytes());
    }
}

/// Waits briefly for the queued messages, so that they precede the output of another process. Cancel safe.
pub(crate) async fn flush() {
    let emptied = async {
        loop {
            let written = WRITTEN.notified();
            if BACKLOG.lock().messages.is_empty() {
                return;
            }
            written.await;
        }
    };
    let _ = tokio::time::timeout(FLUSH_TIMEOUT, emptied).await;
}

/// Blocks until the queued messages are written, or for at most [`EXIT_TIMEOUT`].
pub(crate) fn flush_at_exit() {
    drop(CHANGED.wait_timeout_while(BACKLOG.lock(), EXIT_TIMEOUT, |backlog| !backlog.messages.is_empty()));
}

/// Whether a line can be written without waiting for the reader.
pub(crate) fn is_writable() -> bool {
    wait_for_room(io::stderr().as_fd(), Some(&Timespec::default()))
}

fn wait_for_room(stream: BorrowedFd<'_>, timeout: Option<&Timespec>) -> bool {
    rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(&stream, PollFlags::OUT)], timeout)) == Ok(1)
}

fn write_backlog() {
    // With `stty tostop`, a write from the background would otherwise suspend the whole process.
    let _ = SigSet::from(Signal::SIGTTOU).thread_block();
    loop {
        let filled = CHANGED.wait_while(BACKLOG.lock(), |backlog| backlog.messages.is_empty());
        let message = ignore_poison(filled).messages[0].clone();
        let _ = write_blocking(io::stderr().as_fd(), message.as_bytes());
        BACKLOG.lock().remove_first();
        CHANGED.notify_all();
        WRITTEN.notify_waiters();
    }
}

/// Writes without a buffer, and waits for the reader.
pub(crate) fn write_blocking(stream: BorrowedFd<'_>, mut bytes: &[u8]) -> Result<(), Errno> {
    while !bytes.is_empty() {
        match rustix::io::write(stream, bytes) {
            Ok(0) => return Err(Errno::IO),
            Ok(length) => bytes = &bytes[length..],
            Err(Errno::INTR) => {}
            // Another process has made the shared descriptor non-blocking.
            Err(Errno::AGAIN) if wait_for_room(stream, None) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_backlog_drops_new_messages_and_counts_them_in_their_place() {
        let mut backlog = Backlog::new();
        backlog.push("x".repeat(MAX_BACKLOG_BYTES - 1));
        for message in ["kept", "dropped", "dropped"] {
            backlog.push(message.to_owned());
        }
        backlog.remove_first();
        backlog.push("later".to_owned());
        let count = "tenure: messages dropped while standard error was blocked: 2\n";
        assert_eq!(backlog.messages, ["kept", count, "later"]);
    }
}
