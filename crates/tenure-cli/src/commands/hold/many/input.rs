//! Reads standard input without blocking the runtime's thread.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;

use rustix::fs::{self, FileType};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;

use super::fields::{Line, Lines, Malformed};
use crate::exit::{Exit, Failure};
use crate::output::streams;
use crate::platform;

/// The size of a pipe's buffer, so that one read can empty it.
const READ_BYTES: usize = 64 * 1024;

pub(super) struct Input {
    source: pipe::Receiver,
    buffer: Vec<u8>,
    lines: Lines,
}

/// Whether a stream was made for this process. Non-blocking mode would also affect the other users of a terminal.
pub(super) fn is_pipe_or_socket(stream: BorrowedFd<'_>) -> bool {
    matches!(kind_of(stream), Some(FileType::Fifo | FileType::Socket))
}

fn kind_of(stream: BorrowedFd<'_>) -> Option<FileType> {
    Some(FileType::from_raw_mode(fs::fstat(stream).ok()?.st_mode))
}

impl Input {
    pub(super) fn open() -> Result<Input, Failure> {
        let failed = |error| Exit::Internal.because(format!("cannot read standard input: {error}"));
        let can_be_polled = match kind_of(io::stdin().as_fd()) {
            Some(FileType::Socket) => true,
            Some(FileType::Fifo) => platform::POLLS_PIPES,
            _ => false,
        };
        let source = if can_be_polled {
            io::stdin().as_fd().try_clone_to_owned().map_err(failed)?
        } else {
            let (source, mut sink) = UnixStream::pair().map_err(failed)?;
            streams::on_a_thread("tenure-input", move || streams::copy_input(&mut sink))?;
            source.into()
        };
        rustix::io::ioctl_fionbio(&source, true).map_err(|error| failed(error.into()))?;
        // A socket is read like a pipe.
        let source = pipe::Receiver::from_owned_fd_unchecked(source).map_err(failed)?;
        Ok(Input { source, buffer: vec![0; READ_BYTES], lines: Lines::default() })
    }

    /// Waits for input, and returns the lines that it completes. Returns `None` at the end of the input.
    pub(super) async fn next_lines(&mut self) -> Option<Vec<Result<Line, Malformed>>> {
        let length = self.source.read(&mut self.buffer).await.ok().filter(|length| *length > 0)?;
        Some(self.lines.feed(&self.buffer[..length]))
    }
}
