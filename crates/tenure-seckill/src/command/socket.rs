//! A client's connection, which sends the responses to pipelined requests with one system call.
//!
//! hyper flushes after each response. Its `pipeline_flush` waits until no input is left instead, which holds a finished
//! response back behind a slow or incomplete request. This socket ignores hyper's flushes, and flushes whenever hyper
//! has nothing more to write.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};

use futures_util::task::AtomicWaker;
use tenure::internals::unpoisoned::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// About fifty rejections.
const BUFFER_BYTES: usize = 16 * 1024;
/// How often a busy connection is polled before the other connections get their turn. Each poll answers a few requests.
const MAX_POLLS: usize = 8;

/// hyper wakes its own task for each request body. The runtime would then wake an idle thread to share that work, so a
/// wakeup reaches the task only between its polls.
#[derive(Default)]
struct Wakeups {
    is_woken: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Wakeups {
    fn wake(self: Arc<Self>) {
        if !self.is_woken.swap(true, Ordering::SeqCst) {
            self.task.wake();
        }
    }
}

thread_local! {
    /// Connections take turns with one buffer, which therefore stays in the processor's cache.
    static SPARE_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

struct Buffered {
    stream: TcpStream,
    unsent: Vec<u8>,
}

impl Buffered {
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent if sent == self.unsent.len() => SPARE_BUFFER.set(std::mem::take(&mut self.unsent)),
                sent => drop(self.unsent.drain(..sent)),
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_write(&mut self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.unsent.len() + bytes.len() > BUFFER_BYTES {
            ready!(self.poll_send(context))?;
        }
        if self.unsent.is_empty() {
            self.unsent = SPARE_BUFFER.take();
            self.unsent.clear();
        }
        let length = bytes.len().min(BUFFER_BYTES);
        self.unsent.extend_from_slice(&bytes[..length]);
        Poll::Ready(Ok(length))
    }
}

/// Clones share the stream. Only the task of the connection uses them, so the mutex is never contended.
#[derive(Clone)]
pub(super) struct Socket(Arc<Mutex<Buffered>>);

impl Socket {
    pub(super) fn new(stream: TcpStream) -> Socket {
        // Otherwise a response would wait for the acknowledgement of the previous one. This fails only for a connection
        // that is already closed.
        let _ = stream.set_nodelay(true);
        Socket(Arc::new(Mutex::new(Buffered { stream, unsent: Vec::new() })))
    }

    /// Runs the HTTP connection on this socket until it ends. There is nobody to tell about its errors.
    pub(super) async fn drive(&self, mut connection: Pin<&mut impl Future>) {
        let wakeups = Arc::new(Wakeups::default());
        let waker = Waker::from(wakeups.clone());
        poll_fn(|context| {
            wakeups.task.take();
            for _ in 0..MAX_POLLS {
                wakeups.is_woken.swap(false, Ordering::SeqCst);
                if connection.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
                    return Poll::Ready(());
                }
                if !wakeups.is_woken.load(Ordering::SeqCst) {
                    break;
                }
            }
            wakeups.task.register(context.waker());
            if wakeups.is_woken.load(Ordering::SeqCst) {
                context.waker().wake_by_ref();
            }
            match self.poll_send(&mut Context::from_waker(&waker)) {
                Poll::Ready(Err(_)) => Poll::Ready(()),
                Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
            }
        })
        .await;
    }

    /// Sends the buffered responses.
    pub(super) fn poll_send(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.lock().poll_send(context)
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.0.lock().poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Sends the rest of the buffer first.
    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.0.lock().stream).poll_shutdown(context)
    }
}
