//! What is going on, on the last line of a terminal.

use std::io::{IsTerminal, Write};
use std::time::Instant;

/// A line that is gone when dropped. Prints nothing unless standard error is a terminal.
pub(crate) struct Progress {
    is_shown: bool,
    began: Instant,
}

impl Progress {
    pub(crate) fn new() -> Progress {
        Progress { is_shown: std::io::stderr().is_terminal(), began: Instant::now() }
    }

    /// Replaces the previous text.
    pub(crate) fn show(&self, what: &str) {
        let seconds = self.began.elapsed().as_secs();
        self.write(&format!("\r\x1b[2K{seconds:>3} s  {what} "));
    }

    fn write(&self, text: &str) {
        if self.is_shown {
            let _ = std::io::stderr().write_all(text.as_bytes());
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.write("\r\x1b[2K");
    }
}
