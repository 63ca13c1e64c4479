//! Writes to standard output, and detects when the other end of standard input or output is closed.

use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::Signal;
use tokio::sync::oneshot;
use tokio::time;

use crate::exit::{Exit, Failure};
use crate::signals::Signals;

/// How often a background job checks whether it has moved to the foreground.
const FOREGROUND_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often to check whether the reader has made room for a line.
const WRITABLE_POLL_INTERVAL: Duration = Duration::from_millis(20);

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
fn is_writable() -> bool {
    let out = io::stdout();
    let mut polled = [PollFd::new(&out, PollFlags::OUT)];
    let no_wait = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut polled, Some(&no_wait)).unwrap_or(0) > 0
}

/// Waits until a line can be written without waiting for the reader.
pub(crate) async fn writable() {
    while !is_writable() {
        time::sleep(WRITABLE_POLL_INTERVAL).await;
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
    let ended = on_a_thread("tenure-streams", move || block_until_closed(watched))?;
    Ok(async {
        match ended.await {
            Ok(Some(exit)) => exit,
            // A stream that cannot be polled is treated as open.
            Ok(None) => std::future::pending().await,
            Err(_) => Exit::Internal,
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

/// Returns `None` if the streams cannot be polled.
fn block_until_closed(watched: Watched) -> Option<Exit> {
    let watches_input = watched == Watched::InputAndOutput;
    let stdin = io::stdin();
    let stdout = io::stdout();
    let mut buffer = [0; 4096];
    loop {
        let input_events = if watches_input { PollFlags::IN } else { PollFlags::empty() };
        let mut streams = [PollFd::new(&stdout, PollFlags::empty()), PollFd::new(&stdin, input_events)];
        let count = if watches_input { 2 } else { 1 };
        match poll(&mut streams[..count], None) {
            Err(rustix::io::Errno::INTR) => continue,
            Err(_) => return None,
            Ok(_) => {}
        }
        let [output, incoming] = streams.map(|stream| stream.revents());
        if output.intersects(PollFlags::ERR | PollFlags::HUP | PollFlags::NVAL) {
            return Some(Exit::of_signal(Signal::PIPE.as_raw()));
        }
        if watches_input && !incoming.is_empty() && is_in_background(&stdin) {
            std::thread::sleep(FOREGROUND_POLL_INTERVAL);
        } else if watches_input && !incoming.is_empty() {
            match rustix::io::read(stdin.as_fd(), &mut buffer) {
                Ok(1..) | Err(rustix::io::Errno::INTR | rustix::io::Errno::AGAIN) => {}
                // Reading from a terminal that has hung up fails.
                Ok(0) | Err(_) => return Some(Exit::OK),
            }
        }
    }
}

/// Whether this process is in the background of the terminal. Reading would then stop it with SIGTTIN.
fn is_in_background(stdin: &io::Stdin) -> bool {
    stdin.is_terminal()
        && rustix::termios::tcgetpgrp(stdin).is_ok_and(|group| group != rustix::process::getpgrp())
}
