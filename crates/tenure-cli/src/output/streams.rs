//! Writes to standard output, and detects when the other end of standard input or output is closed.

use std::io::{self, Write};
use std::time::Duration;

use futures_util::future::OptionFuture;
use nix::sys::signal::{self, SigSet};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::Signal;
use tokio::sync::oneshot;
use tokio::time;

use crate::exit::{Exit, Failure};
use crate::platform;
use crate::signals::Signals;

/// How often a background job checks whether it has moved to the foreground.
const FOREGROUND_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often to check whether the reader has made room for a line, or whether a non-blocking input has data.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The size of one read from standard input.
const INPUT_BYTES: usize = 16 * 1024;

/// Writes a line and flushes it.
pub(crate) fn print(line: &str) -> Result<(), Failure> {
    write(&format!("{line}\n"))
}

/// Writes text and flushes it. If the reader is gone, the failure has the status of a process that SIGPIPE terminated.
pub(crate) fn write(text: &str) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes()).and_then(|()| out.flush()).map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => Signal::PIPE.into(),
        _ => Exit::Unavailable.because(format!("cannot write to standard output: {error}")),
    })
}

/// Whether a line can be written without waiting for the reader.
pub(crate) fn is_writable() -> bool {
    let out = io::stdout();
    let mut polled = [PollFd::new(&out, PollFlags::OUT)];
    let no_wait = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut polled, Some(&no_wait)).unwrap_or(0) > 0
}

/// Waits until a line can be written without waiting for the reader.
pub(crate) async fn writable() {
    while !is_writable() {
        time::sleep(POLL_INTERVAL).await;
    }
}

/// Writes a line, or drops it if the pipe is full. A stalled reader must not block this process.
pub(crate) fn print_or_drop(line: &str) -> Result<(), Failure> {
    if is_writable() { print(line) } else { Ok(()) }
}

/// Runs `read` on a dedicated thread, because a terminal or a file cannot be read asynchronously.
pub(crate) fn on_a_thread<T: Send + 'static>(
    name: &str,
    read: impl FnOnce() -> T + Send + 'static,
) -> Result<oneshot::Receiver<T>, Failure> {
    let (sender, receiver) = oneshot::channel();
    let started = std::thread::Builder::new().name(name.to_owned()).spawn(move || sender.send(read()));
    started.map_err(|error| Exit::Internal.because(format!("cannot start a thread: {error}")))?;
    Ok(receiver)
}

/// The streams whose closing ends a subcommand.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Watched {
    Output,
    /// Anything that arrives on standard input is discarded.
    InputAndOutput,
}

/// Returns a future that completes when a watched stream is closed. It yields status 141 for the output, and 0 for the
/// input.
pub(crate) fn closed(watched: Watched) -> Result<impl Future<Output = Exit>, Failure> {
    let output = on_a_thread("tenure-output", platform::block_until_output_is_closed)?;
    let input = match watched {
        Watched::Output => None,
        Watched::InputAndOutput => Some(on_a_thread("tenure-input", || copy_input(&mut io::sink()))?),
    };
    Ok(async {
        let broken_pipe = Exit::of_signal(Signal::PIPE.as_raw());
        tokio::select! {
            // An output that cannot be polled is treated as open.
            Ok(true) = output => broken_pipe,
            // A program that exits closes both streams, and the status must not depend on which thread notices first.
            Some(_) = OptionFuture::from(input) => if platform::is_output_closed() { broken_pipe } else { Exit::OK },
            else => std::future::pending().await,
        }
    })
}

/// Awaits `printing`, or drops it when standard output is closed or a terminating signal arrives.
pub(crate) async fn while_output_is_open(
    signals: &mut Signals,
    printing: impl Future<Output = Result<Exit, Failure>>,
) -> Result<Exit, Failure> {
    let closed = closed(Watched::Output)?;
    tokio::select! {
        exit = closed => Ok(exit),
        outcome = signals.interrupt(printing) => outcome?,
    }
}

/// Copies standard input until it ends or `sink` fails. It blocks, and changes the signal mask of its thread.
pub(crate) fn copy_input(sink: &mut impl Write) {
    // A background job that reads from its terminal then gets an error. SIGTTIN would stop it, and with it the
    // renewals.
    let _ = SigSet::from(signal::Signal::SIGTTIN).thread_block();
    let stdin = io::stdin();
    let mut buffer = vec![0; INPUT_BYTES];
    loop {
        match rustix::io::read(&stdin, &mut buffer[..]) {
            Ok(length @ 1..) if sink.write_all(&buffer[..length]).is_ok() => {}
            Err(Errno::INTR) => {}
            Err(Errno::AGAIN) => std::thread::sleep(POLL_INTERVAL),
            // A terminal that has hung up has no foreground group.
            Err(Errno::IO) if nix::unistd::tcgetpgrp(&stdin).is_ok_and(|group| group.as_raw() > 0) => {
                std::thread::sleep(FOREGROUND_POLL_INTERVAL)
            }
            Ok(_) | Err(_) => return,
        }
    }
}
