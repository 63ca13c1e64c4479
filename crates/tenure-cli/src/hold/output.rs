//! Where events go: standard output, one writer at a time.

use std::io;
use std::sync::Arc;

use tokio::sync::Mutex;

use super::event::Event;
use crate::{json, streams};

/// Standard output, for all holds of a process.
#[derive(Clone, Default)]
pub(super) struct Output(Arc<Mutex<()>>);

impl Output {
    /// Waits for room in the pipe, then builds and writes the event. Other holds continue meanwhile.
    pub(super) async fn emit(&self, event: impl FnOnce() -> Event) -> io::Result<()> {
        let _turn = self.0.lock().await;
        streams::room().await;
        streams::print(&json::line(&event()))
    }

    /// Writes the event, or drops it if the pipe is full.
    pub(super) fn offer(&self, event: &Event) -> io::Result<()> {
        match self.0.try_lock() {
            Ok(_turn) => streams::offer(&json::line(event)),
            Err(_) => Ok(()),
        }
    }
}
