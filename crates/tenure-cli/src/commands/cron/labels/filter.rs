//! The process that copies one stream of a job to the log, and labels each line.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsFd as _;

use nix::sys::signal::SigSet;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use crate::exit::Exit;
use crate::output::stderr::write_blocking;
use crate::platform::{self, ATOMIC_WRITE_BYTES};

/// The first argument of the filter's command line. It is internal, so `--help` does not list it.
pub(crate) const SUBCOMMAND: &str = "label--";

/// A filter sends this byte to its attempt after each write, once no process has its pipe any more. Its standard error
/// is a socket for that.
pub(super) const PROGRESS: u8 = b'.';
/// It sends this byte when a write first fails.
pub(super) const LOSS: u8 = b'!';

/// The length of a time such as `2027-01-01T02:00:00.000Z`.
const TIME_BYTES: usize = 24;
/// A key cannot shorten the parts of a long line below this.
const MIN_TEXT_BYTES: usize = 128;
const MAX_CHARACTER_BYTES: usize = 4;

/// Labels standard input with `key`, and writes it to standard output.
pub(crate) fn main(key: &str) -> Exit {
    platform::set_process_name(c"tenure-label");
    // A signal to all processes of a service must not cut off the last words of its job.
    let _ = SigSet::all().thread_block();
    // The socket does not block, and the attempt may have ended.
    let send = |status: u8| rustix::io::write(io::stderr(), &[status]).is_ok();
    let mut has_reported_loss = false;
    let write = |lines: &[u8]| {
        match write_blocking(io::stdout().as_fd(), lines) {
            // The job then gets SIGPIPE, as it would from the log itself.
            Err(Errno::PIPE) => return Err(io::ErrorKind::BrokenPipe.into()),
            // A full disk only costs lines.
            Err(_) => has_reported_loss = has_reported_loss || send(LOSS),
            Ok(()) => {}
        }
        if has_input_hung_up() {
            send(PROGRESS);
        }
        Ok(())
    };
    let _ = copy(Input::Running, key, write);
    Exit::OK
}

/// Standard input, which also answers the attempt's request for a flush. [`copy`] reads only when it has written all
/// complete lines, so the flush is complete at the first read after the job's last byte.
enum Input {
    /// The attempt has not asked for a flush yet.
    Running,
    /// This many bytes remain of those that were in the pipe when it asked.
    Flushing(u64),
    /// Further output comes from a process that has outlived the job.
    Flushed,
}

impl Read for Input {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (pipe, status) = (io::stdin(), io::stderr());
        if matches!(self, Input::Running) {
            let mut polled = [PollFd::new(&status, PollFlags::IN), PollFd::new(&pipe, PollFlags::IN)];
            poll(&mut polled, None)?;
            if !polled[0].revents().is_empty() {
                *self = Input::Flushing(rustix::io::ioctl_fionread(&pipe)?);
            }
        }
        // If no process has the pipe, an unfinished last line follows, and the exit closes the socket.
        if matches!(self, Input::Flushing(0)) && !has_input_hung_up() {
            rustix::stdio::dup2_stderr(File::open("/dev/null")?)?;
            *self = Input::Flushed;
        }
        let length = rustix::io::read(&pipe, buffer)?;
        if let Input::Flushing(remaining) = self {
            *remaining = remaining.saturating_sub(length as u64);
        }
        Ok(length)
    }
}

fn has_input_hung_up() -> bool {
    let input = io::stdin();
    let mut polled = [PollFd::new(&input, PollFlags::IN)];
    poll(&mut polled, Some(&Timespec::default())).is_ok() && polled[0].revents().contains(PollFlags::HUP)
}

/// Each write has only whole lines, and is short enough to be atomic.
fn copy(mut input: impl Read, key: &str, mut write: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
    let overhead = TIME_BYTES + format!(" {key}: \n").len();
    let max_text = ATOMIC_WRITE_BYTES.saturating_sub(overhead).max(MIN_TEXT_BYTES);
    let mut chunk = [0; 16 * 1024];
    let mut unwritten = Vec::new();
    loop {
        let length = match input.read(&mut chunk) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            length => length?,
        };
        unwritten.extend_from_slice(&chunk[..length]);
        if length == 0 && !unwritten.is_empty() {
            unwritten.push(b'\n');
        }
        let label = format!("{:.3} {key}: ", jiff::Timestamp::now());
        let mut rest = unwritten.as_slice();
        let mut lines = Vec::new();
        while let Some((text, after)) = split_line(rest, max_text) {
            if !lines.is_empty() && lines.len() + overhead + text.len() > ATOMIC_WRITE_BYTES {
                write(&std::mem::take(&mut lines))?;
            }
            lines.extend([label.as_bytes(), text, b"\n"].concat());
            rest = after;
        }
        write(&lines)?;
        unwritten = rest.to_vec();
        if length == 0 {
            return Ok(());
        }
    }
}

/// Returns the first line without its ending, or its first part if it is too long, and the remaining bytes.
fn split_line(bytes: &[u8], max_text: usize) -> Option<(&[u8], &[u8])> {
    if let Some(end) = bytes.iter().take(max_text + 1).position(|byte| *byte == b'\n') {
        return Some((&bytes[..end], &bytes[end + 1..]));
    }
    if bytes.len() <= max_text {
        return None;
    }
    let starts_character = |at: &usize| bytes[*at] & 0b1100_0000 != 0b1000_0000;
    let end = (0..=max_text).rev().take(MAX_CHARACTER_BYTES).find(starts_character);
    Some(bytes.split_at(end.unwrap_or(max_text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the text of each line.
    fn copied(input: impl Read) -> Vec<Vec<u8>> {
        let mut texts = Vec::new();
        let write = |lines: &[u8]| {
            assert!(lines.len() <= ATOMIC_WRITE_BYTES);
            for line in lines.split_inclusive(|byte| *byte == b'\n') {
                let (time, rest) = line.split_at(TIME_BYTES);
                assert!(std::str::from_utf8(time).unwrap().parse::<jiff::Timestamp>().is_ok());
                texts.push(rest.strip_prefix(b" k: ").unwrap().strip_suffix(b"\n").unwrap().to_vec());
            }
            Ok(())
        };
        copy(input, "k", write).unwrap();
        texts
    }

    #[test]
    fn lines_stay_whole_across_reads_and_the_last_one_is_ended() {
        let input = b"one\n\ntw".chain(&b"o\r\n\xff\0"[..]);
        assert_eq!(copied(input), [&b"one"[..], b"", b"two\r", b"\xff\0"]);
        assert!(copied(io::empty()).is_empty());
        assert_eq!(copied("x\n".repeat(50_000).as_bytes()), vec![b"x"; 50_000]);
    }

    #[test]
    fn a_long_line_is_split_between_characters_and_loses_nothing() {
        for line in ["€🔒a".repeat(20_000).into_bytes(), vec![0x80; 100_000]] {
            let parts = copied(line.as_slice());
            assert_eq!(parts.concat(), line);
            assert!(line[0] == 0x80 || parts.iter().all(|part| std::str::from_utf8(part).is_ok()));
        }
    }
}
