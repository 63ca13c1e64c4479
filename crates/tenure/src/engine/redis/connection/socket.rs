//! The two halves of a socket.
//!
//! An asynchronous stream belongs to the runtime that opened it. To let callers on other threads write, a socket
//! without TLS has a duplicate file descriptor, which is written with plain nonblocking system calls.

use std::io::{self, Write};
use std::net::{Shutdown, TcpStream};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use rustix::fd::OwnedFd;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::engine::redis::resp::Incoming;

/// Who may write to a socket. The descriptor is a duplicate of the socket's own.
pub(crate) enum WriteAccess {
    /// Only the task writes, because the socket uses TLS.
    TaskOnly,
    /// Callers write too.
    Callers(OwnedFd),
}

/// Wraps the halves of a socket.
pub(crate) fn halves(
    read: impl AsyncRead + Unpin + Send + 'static,
    write: impl AsyncWrite + Unpin + Send + 'static,
    access: WriteAccess,
) -> (Reader, Writer) {
    let direct = match access {
        WriteAccess::TaskOnly => None,
        // `TcpStream` also serves for a Unix socket, because only `send` and `shutdown` are called on it.
        WriteAccess::Callers(socket) => Some(Arc::new(TcpStream::from(socket))),
    };
    let reader = Reader { stream: Box::new(read), incoming: Incoming::new(), direct: direct.clone() };
    let writer =
        Writer { stream: Box::new(write), direct, bytes: Vec::new(), sent: 0, start: 0, unflushed: false };
    (reader, writer)
}

/// The read half of a socket, with its buffer.
pub(crate) struct Reader {
    stream: Box<dyn AsyncRead + Unpin + Send>,
    pub(crate) incoming: Incoming,
    /// The duplicate descriptor, for the shutdown. The writer's copy may be in use by a caller at that moment.
    direct: Option<Arc<TcpStream>>,
}

/// Shuts the socket down, so that every later write fails. A caller may have been preempted just before its write,
/// and that request must not reach the server after it has been undone.
impl Drop for Reader {
    fn drop(&mut self) {
        if let Some(socket) = &self.direct {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}

impl Reader {
    /// Reads the available bytes into the buffer. The end of the stream is an error.
    pub(crate) fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut space = ReadBuf::new(self.incoming.space());
        ready!(Pin::new(&mut *self.stream).poll_read(cx, &mut space))?;
        let count = space.filled().len();
        self.incoming.filled(count);
        Poll::Ready(if count == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) })
    }
}

/// The write half of a socket, with a buffer for one batch. A thread that writes takes it out of the pipeline, so
/// that the mutex is not held during the system call.
pub(crate) struct Writer {
    pub(crate) stream: Box<dyn AsyncWrite + Unpin + Send>,
    /// The duplicate descriptor, through which any thread can write. It is `None` with TLS.
    pub(super) direct: Option<Arc<TcpStream>>,
    pub(super) bytes: Vec<u8>,
    /// How many bytes of the buffer the socket has accepted.
    pub(super) sent: usize,
    /// The buffer's offset in the socket's byte stream.
    pub(super) start: u64,
    unflushed: bool,
}

impl Writer {
    pub(super) fn is_done(&self) -> bool {
        self.bytes.is_empty() && !self.unflushed
    }

    /// Writes as much as the socket accepts. The task is woken when the socket accepts more.
    pub(super) fn poll_write(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while !self.bytes.is_empty()
            && let Poll::Ready(count) = Pin::new(&mut self.stream).poll_write(cx, &self.bytes[self.sent..])
        {
            self.advance(count?)?;
            self.unflushed = true;
        }
        if self.unflushed {
            self.unflushed = Pin::new(&mut self.stream).poll_flush(cx)?.is_pending();
        }
        Ok(())
    }

    /// Writes as much as the socket accepts without blocking. Any thread may call this.
    pub(super) fn write_now(&mut self) -> io::Result<()> {
        while !self.bytes.is_empty()
            && let Some(mut socket) = self.direct.as_deref()
        {
            match socket.write(&self.bytes[self.sent..]) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                count => self.advance(count?)?,
            }
        }
        Ok(())
    }

    fn advance(&mut self, count: usize) -> io::Result<()> {
        if count == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        self.sent += count;
        if self.sent == self.bytes.len() {
            self.start += std::mem::take(&mut self.sent) as u64;
            self.bytes.clear();
        }
        Ok(())
    }
}
