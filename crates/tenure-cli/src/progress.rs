//! What is going on, on the last line of a terminal.

use std::io::{IsTerminal, Write};
use std::time::Instant;

/// Prints nothing unless standard error is a terminal.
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

    /// Clears the line.
    pub(crate) fn end(&self) {
        self.write("\r\x1b[2K");
    }

    fn write(&self, text: &str) {
        if self.is_shown {
            let mut terminal = std::io::stderr().lock();
            let _ = terminal.write_all(text.as_bytes());
            let _ = terminal.flush();
        }
    }
}
