//! Writes events to standard output without blocking the runtime's thread.
//!
//! Events are appended to a buffer, and one task writes it. The events that become ready together therefore share one
//! system call.

use std::io::{self, Write};
use std::os::fd::AsFd;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use rustix::io::Errno;
use serde::Serialize;
use tenure::internals::unpoisoned::Mutex;
use tokio::net::unix::pipe;
use tokio::sync::{Notify, watch};
use tokio::time;
use tracing_subscriber::filter::LevelFilter;

use super::event::Event;
use super::fields::Id;
use super::input::is_pipe_or_socket;
use crate::exit::{Exit, Failure};
use crate::output::stderr::MAX_BACKLOG_BYTES;

/// No more requests are read while this many bytes of events wait for the client.
const MAX_UNREAD_BYTES: usize = 16 * 1024 * 1024;
/// How long the process waits at its exit for the client to read the last events.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);
const FINISH_POLL_INTERVAL: Duration = Duration::from_millis(1);

pub(super) struct Output {
    unwritten: Mutex<Vec<u8>>,
    has_events: Notify,
    /// Whether the pipe is full.
    is_stalled: watch::Sender<bool>,
}

#[derive(Serialize)]
struct Envelope<'a> {
    v: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<&'a Id>,
    #[serde(flatten)]
    event: &'a Event<'a>,
}

impl Output {
    /// Starts the task that writes. A terminal or a file is written in blocking mode.
    pub(super) fn open() -> Result<Arc<Output>, Failure> {
        if is_pipe_or_socket(io::stdout().as_fd()) {
            rustix::io::ioctl_fionbio(io::stdout(), true).map_err(|error| {
                Exit::Internal.because(format!("cannot write to standard output: {error}"))
            })?;
        }
        let output = Arc::new(Output {
            unwritten: Mutex::default(),
            has_events: Notify::new(),
            is_stalled: watch::Sender::new(false),
        });
        tokio::spawn(output.clone().write_continuously());
        Ok(output)
    }

    pub(super) fn send(&self, id: Option<&Id>, event: &Event<'_>) {
        let mut unwritten = self.unwritten();
        // Serialization fails only for maps whose keys are not strings, and events have none.
        let _ = serde_json::to_writer(&mut *unwritten, &Envelope { v: 1, id, event });
        unwritten.push(b'\n');
        drop(unwritten);
        self.has_events.notify_one();
    }

    pub(super) fn is_stalled(&self) -> bool {
        *self.is_stalled.borrow()
    }

    /// Waits until the pipe has room.
    pub(super) async fn until_flowing(&self) {
        // The sender is part of `self`, so it cannot have been dropped.
        let _ = self.is_stalled.subscribe().wait_for(|is_stalled| !is_stalled).await;
    }

    /// Keeps a client that writes without reading from using up the memory.
    pub(super) async fn until_below_limit(&self) {
        while self.unwritten().len() > MAX_UNREAD_BYTES {
            tokio::task::yield_now().await;
            self.until_flowing().await;
        }
    }

    /// Waits a bounded time until all events are written.
    pub(super) async fn finish(&self) {
        let deadline = time::Instant::now() + FINISH_TIMEOUT;
        while !self.write_what_fits() && time::Instant::now() < deadline {
            time::sleep(FINISH_POLL_INTERVAL).await;
        }
    }

    /// Turns the library's warnings into `log` events.
    pub(super) fn forward_library_warnings(self: &Arc<Self>) {
        let output = self.clone();
        let format = tracing_subscriber::fmt().with_max_level(LevelFilter::WARN).without_time();
        let format = format.with_level(false).with_target(false).with_ansi(false);
        // This fails only if a subscriber has already been set.
        let _ = format.with_writer(move || LogWriter(output.clone())).try_init();
    }

    fn unwritten(&self) -> MutexGuard<'_, Vec<u8>> {
        self.unwritten.lock()
    }

    async fn write_continuously(self: Arc<Self>) {
        loop {
            self.has_events.notified().await;
            if !self.write_what_fits() {
                self.is_stalled.send_replace(true);
                self.write_as_the_client_reads().await;
                self.is_stalled.send_replace(false);
            }
        }
    }

    async fn write_as_the_client_reads(&self) {
        // The pipe is registered only while it is full. Otherwise every read of the client would wake this process.
        let pipe = io::stdout().as_fd().try_clone_to_owned().and_then(pipe::Sender::from_owned_fd_unchecked);
        let Ok(pipe) = pipe else { return };
        let write = || if self.write_what_fits() { Ok(()) } else { Err(io::ErrorKind::WouldBlock.into()) };
        while pipe.writable().await.is_ok() && pipe.try_io(write).is_err() {}
    }

    /// Returns false if the pipe is full and events remain.
    fn write_what_fits(&self) -> bool {
        let mut unwritten = self.unwritten();
        while !unwritten.is_empty() {
            match rustix::io::write(io::stdout(), &unwritten) {
                Ok(length) => drop(unwritten.drain(..length)),
                Err(Errno::AGAIN) => return false,
                Err(Errno::INTR) => {}
                // The client is gone, and the main loop notices that too.
                Err(_) => unwritten.clear(),
            }
        }
        true
    }
}

/// Receives each of the library's warnings in one write.
struct LogWriter(Arc<Output>);

impl Write for LogWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.unwritten().len() < MAX_BACKLOG_BYTES {
            self.0.send(None, &Event::Log { message: String::from_utf8_lossy(bytes).trim() });
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_wait_for_a_stalled_client_until_the_backlog_is_full() {
        let output = Arc::new(Output {
            unwritten: Mutex::default(),
            has_events: Notify::new(),
            is_stalled: watch::Sender::new(true),
        });
        for _ in 0..3 {
            LogWriter(output.clone()).write_all(&vec![b'x'; MAX_BACKLOG_BYTES / 2]).unwrap();
        }
        assert_eq!(String::from_utf8_lossy(&output.unwritten()).lines().count(), 2);
    }
}
