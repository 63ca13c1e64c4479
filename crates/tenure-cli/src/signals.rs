//! Catches the signals that a user, a service manager or a terminal sends to `tenure`.

use std::io::{self, IsTerminal as _};
use std::os::unix::process::CommandExt as _;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::{self, Signal};
use tokio::signal::unix::{self, SignalKind};

use crate::exit::{Exit, Failure};
use crate::platform;

const TERMINATING: [Signal; 6] =
    [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2];
const JOB_CONTROL: [Signal; 3] = [Signal::WINCH, Signal::TSTP, Signal::CONT];

/// Whether this process is a candidate in an election.
static IS_CANDIDATE: AtomicBool = AtomicBool::new(false);

/// Ignores reload signals while there is no command to forward them to. Whoever sends one to every machine does not
/// know which process is the leader.
pub(crate) fn ignore_reloads_as_standby() {
    IS_CANDIDATE.store(true, Ordering::Relaxed);
}

/// The caught signals. Terminating signals are caught from the start, and job control signals once a command runs.
///
/// A signal that was ignored at startup, as under `nohup` or in a script's background job, stays ignored. The command
/// then inherits that disposition, which it would not if this process installed a handler.
pub(crate) struct Signals {
    caught: Vec<(Signal, unix::Signal)>,
    /// The signals that were ignored at startup.
    ignored: Vec<Signal>,
    had_terminal: bool,
    // If the parent process ignores SIGCHLD, the kernel discards children's exit statuses. This handler prevents that.
    _children: unix::Signal,
}

impl Signals {
    pub(crate) fn catch() -> Result<Signals, Failure> {
        let failed = |error| Exit::Internal.because(format!("cannot install signal handlers: {error}"));
        let children = unix::signal(SignalKind::child()).map_err(failed)?;
        let ignored = platform::ignored_among(&[TERMINATING.as_slice(), &JOB_CONTROL].concat());
        let mut signals =
            Signals { caught: Vec::new(), ignored, had_terminal: has_terminal(), _children: children };
        signals.add(&TERMINATING).map_err(failed)?;
        Ok(signals)
    }

    /// Like [`catch`](Signals::catch), for `bench` and `torture`, which report all system errors with status 69.
    #[cfg(lab)]
    pub(crate) fn catch_or_unavailable() -> Result<Signals, Failure> {
        Signals::catch().map_err(|failure| Failure { exit: Exit::Unavailable, ..failure })
    }

    /// Also catches the signals that do not terminate: window resize, stop and continue.
    pub(crate) fn catch_job_control(&mut self) -> io::Result<()> {
        self.add(&JOB_CONTROL)
    }

    fn add(&mut self, signals: &[Signal]) -> io::Result<()> {
        for signal in signals {
            let is_new = self.caught.iter().all(|(caught, _)| caught != signal);
            if is_new && !self.ignored.contains(signal) {
                self.caught.push((*signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
            }
        }
        Ok(())
    }

    /// Awaits `work`, or drops it and fails with the first terminating signal.
    pub(crate) async fn interrupt<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Signal> {
        tokio::select! {
            biased;
            signal = self.next_terminating() => Err(signal),
            done = work => Ok(done),
        }
    }

    /// Waits for the next terminating signal, while there is no command to forward signals to. Any other caught signal
    /// gets its default action.
    pub(crate) async fn next_terminating(&mut self) -> Signal {
        loop {
            match self.next().await {
                Signal::WINCH | Signal::CONT => {}
                Signal::TSTP => {
                    let _ = process::kill_process(process::getpid(), Signal::STOP);
                }
                // This SIGHUP is no reload.
                Signal::HUP if self.had_terminal && !has_terminal() => return Signal::HUP,
                Signal::HUP | Signal::USR1 | Signal::USR2 if IS_CANDIDATE.load(Ordering::Relaxed) => {}
                signal => return signal,
            }
        }
    }

    /// Waits for the next signal. Cancel safe.
    pub(crate) async fn next(&mut self) -> Signal {
        std::future::poll_fn(|context| {
            for (signal, stream) in &mut self.caught {
                if stream.poll_recv(context).is_ready() {
                    return std::task::Poll::Ready(*signal);
                }
            }
            std::task::Poll::Pending
        })
        .await
    }
}

/// A terminal that has hung up no longer counts.
fn has_terminal() -> bool {
    io::stdin().is_terminal() || io::stderr().is_terminal()
}

/// After Ctrl-C on a terminal, terminates this process with SIGINT. A shell shows status 130 either way, but it treats
/// a normal exit as a handled interrupt and continues its script.
pub(crate) fn propagate_interrupt(exit: Exit) {
    if exit == Exit::of_signal(Signal::INT.as_raw()) && has_terminal() {
        // `exec` resets the signal handler, which tokio cannot uninstall.
        let _ = std::process::Command::new("/bin/sh").args(["-c", "kill -INT $$; exit 130"]).exec();
    }
}
