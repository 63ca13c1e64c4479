//! Lends the controlling terminal to the command, by making its process group the foreground group.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;

use nix::sys::signal::{SigSet, Signal};
use rustix::fs::OFlags;
use rustix::process::{Pid, getpgrp};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetpgrp, tcsetattr, tcsetpgrp};

/// The controlling terminal of this process. Dropping it takes the terminal back.
pub(crate) struct Terminal {
    file: File,
    /// The settings from before the terminal was lent.
    settings: Option<Termios>,
    lent: bool,
}

/// What happens to the terminal's settings when it is taken back.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Modes {
    /// Keep the settings as the command left them.
    Keep,
    /// Restore the earlier settings, which a killed command could not do.
    Restore,
}

impl Terminal {
    /// Returns `None` if this process has no controlling terminal.
    pub(crate) fn open() -> Option<Terminal> {
        let flags = i32::try_from(OFlags::NOCTTY.bits()).unwrap_or(0);
        let file = OpenOptions::new().read(true).write(true).custom_flags(flags).open("/dev/tty").ok()?;
        Some(Terminal { file, settings: None, lent: false })
    }

    /// Whether this process is in the foreground group.
    fn is_foreground(&self) -> bool {
        tcgetpgrp(&self.file).is_ok_and(|group| group == getpgrp())
    }

    /// Whether the terminal has been lent to the command.
    pub(crate) fn is_lent(&self) -> bool {
        self.lent
    }

    /// Makes the command's group the foreground group, if this process is in the foreground. Returns whether the
    /// command is now in the foreground.
    pub(crate) fn lend(&mut self, to: Pid) -> bool {
        if self.is_foreground() {
            if self.settings.is_none() {
                self.settings = tcgetattr(&self.file).ok();
            }
            self.lent |= self.set_foreground(to);
        }
        tcgetpgrp(&self.file).is_ok_and(|group| group == to)
    }

    /// Takes the terminal back from a command that has exited.
    pub(crate) fn take_back(&mut self, modes: Modes) {
        if !std::mem::take(&mut self.lent) || self.is_foreground() {
            return;
        }
        self.set_foreground(getpgrp());
        if modes == Modes::Restore
            && let Some(settings) = &self.settings
        {
            // The release follows, so this must not wait for the output of a suspended terminal.
            let _ = tcsetattr(&self.file, OptionalActions::Now, settings);
        }
    }

    /// Changes the foreground group. A background process that does so is suspended, unless it blocks SIGTTOU.
    fn set_foreground(&self, to: Pid) -> bool {
        let mask = SigSet::from(Signal::SIGTTOU);
        let blocked = mask.thread_block().is_ok();
        let done = blocked && tcsetpgrp(&self.file, to).is_ok();
        let _ = mask.thread_unblock();
        done
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.take_back(Modes::Restore);
    }
}
