//! A status line at the bottom of a terminal.

use std::io::{self, IsTerminal};
use std::time::Duration;

use tenure::engine::Moment;

use crate::output::stderr;

/// A line that is redrawn, and gone when dropped. Prints nothing unless standard error is a terminal.
pub(crate) struct Progress {
    started: Moment,
    is_drawn: bool,
}

impl Progress {
    pub(crate) fn new() -> Progress {
        Progress { started: Moment::now(), is_drawn: false }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        Moment::now().since(self.started)
    }

    /// Replaces the previous text.
    pub(crate) fn draw(&mut self, text: &str) {
        if !io::stderr().is_terminal() {
            return;
        }
        let size = rustix::termios::tcgetwinsize(io::stderr()).ok().filter(|size| size.ws_col > 0);
        // A full line would wrap, and could then not be erased.
        let width = size.map_or(80, |size| usize::from(size.ws_col).max(20)) - 1;
        let text: String = text.chars().take(width).collect();
        stderr::write(format!("\r\x1b[K{text}"));
        self.is_drawn = true;
    }

    /// Like [`draw`](Progress::draw), with the elapsed seconds in front.
    #[cfg(lab)]
    pub(crate) fn show(&mut self, text: &str) {
        self.draw(&format!("{:>3} s  {text} ", self.elapsed().as_secs()));
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_drawn {
            stderr::write("\r\x1b[K".to_owned());
        }
    }
}
