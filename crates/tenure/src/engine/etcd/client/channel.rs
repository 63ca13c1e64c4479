//! gRPC calls over one HTTP/2 connection to one member.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use h2::{Ping, PingPong, RecvStream, SendStream};
use http::{HeaderMap, Request};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::AbortHandle;

use super::LOG_TARGET;
use super::failure::{Failure, UNKNOWN};
use super::framing::{Frames, encode};
use super::proto::{KeepAliveRequest, Rpc};
use crate::base::background::{Background, log_off_renewal_thread};
use crate::base::time::Moment;

/// The HTTP/2 flow control window: how much the server may send before it must wait for the client.
const WINDOW_BYTES: u32 = 8 << 20;
/// A channel that has been idle for this long is pinged before it is used.
const PING_AFTER_IDLE: Duration = Duration::from_secs(2);

/// An HTTP/2 connection. After it is dropped, it closes as soon as the calls in flight have finished.
pub(super) struct Channel {
    sender: SendRequest<Bytes>,
    /// The scheme and address with which the URI of every request starts.
    origin: String,
    /// When the server last responded, in the nanoseconds of a [`Moment`].
    last_activity: AtomicU64,
    pings: tokio::sync::Mutex<PingPong>,
    /// The task that drives the connection.
    task: AbortHandle,
    is_closed: AtomicBool,
}

/// What happens to the client's half of a call after the first message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestStream {
    Ends,
    StaysOpen,
}

impl Channel {
    /// Starts HTTP/2, and spawns a task on the current runtime that drives the connection.
    ///
    /// Waits for the reply to a ping, so that no request is ever sent to a peer that does not speak HTTP/2.
    pub(super) async fn handshake(
        socket: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        origin: String,
        background: &Background,
    ) -> Result<Channel, Failure> {
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(WINDOW_BYTES);
        builder.initial_connection_window_size(WINDOW_BYTES);
        builder.enable_push(false);
        let failed = |error: h2::Error| Failure::from_http2(&error);
        let (sender, mut connection) = builder.handshake(socket).await.map_err(failed)?;
        let mut pings =
            connection.ping_pong().ok_or_else(|| Failure::unsent("HTTP/2 pings are unavailable"))?;
        tokio::select! {
            biased;
            ended = &mut connection => {
                return Err(ended.map_or_else(failed, |()| Failure::unsent("the server closed the connection")));
            }
            pong = pings.ping(Ping::opaque()) => {
                pong.map_err(failed)?;
            }
        }
        let task = tokio::spawn(async move {
            if let Err(error) = connection.await {
                log_off_renewal_thread(move || {
                    tracing::debug!(target: LOG_TARGET, %error, "a connection to etcd failed");
                });
            }
        });
        Ok(Channel {
            sender,
            origin,
            last_activity: AtomicU64::new(background.now().as_nanos()),
            pings: pings.into(),
            task: task.abort_handle(),
            is_closed: AtomicBool::new(false),
        })
    }

    /// Closes the connection, which fails the calls in flight.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.task.abort();
    }

    pub(super) fn is_open(&self) -> bool {
        !self.is_closed.load(Ordering::Acquire) && !self.task.is_finished()
    }

    /// Whether the channel should be pinged before it is used. A request that is lost on a dead connection has an
    /// unknown outcome, and must be undone.
    pub(super) fn is_idle(&self, now: Moment) -> bool {
        now.since(Moment::from_nanos(self.last_activity.load(Ordering::Relaxed))) >= PING_AFTER_IDLE
    }

    /// Returns whether the server has answered a ping. It has no timeout.
    pub(super) async fn ping(&self) -> bool {
        self.pings.lock().await.ping(Ping::opaque()).await.is_ok()
    }

    pub(super) fn record_activity(&self, now: Moment) {
        self.last_activity.fetch_max(now.as_nanos(), Ordering::Relaxed);
    }

    /// Sends one request and reads one response. Sets `may_be_sent` as soon as the request may have been sent.
    pub(super) async fn send(
        &self,
        method: &str,
        message: Bytes,
        token: &str,
        may_be_sent: &AtomicBool,
    ) -> Result<Bytes, Failure> {
        // A keep-alive is a streaming call. A proxy ends it when the request stream ends, possibly without a response.
        let request_stream =
            if method == KeepAliveRequest::METHOD { RequestStream::StaysOpen } else { RequestStream::Ends };
        let mut stream = self.open(method, message, request_stream, token, may_be_sent).await?;
        let reply = stream.next().await?;
        let reply =
            reply.ok_or_else(|| Failure::unanswered("the server ended the call without a response"))?;
        match request_stream {
            RequestStream::StaysOpen => {
                // The response is valid however the rest of the call ends.
                let _ = stream.requests.send_data(Bytes::new(), true);
                tokio::spawn(async move { while let Ok(Some(_)) = stream.next().await {} });
            }
            // The trailers carry the status. Reading them also completes the call, so dropping it cancels nothing.
            RequestStream::Ends => while stream.next().await?.is_some() {},
        }
        Ok(reply)
    }

    /// Starts a call with its first message. Sets `may_be_sent` as soon as the message may have been sent.
    pub(super) async fn open(
        &self,
        method: &str,
        message: Bytes,
        request_stream: RequestStream,
        token: &str,
        may_be_sent: &AtomicBool,
    ) -> Result<Stream, Failure> {
        let unsent = |error: h2::Error| Failure::from_http2(&error).with_context("the connection failed");
        let mut sender = self.sender.clone().ready().await.map_err(unsent)?;
        let mut request = Request::post(format!("{}{method}", self.origin))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            // With this header, a member rejects the call if it has no leader, and ends it if it loses its leader.
            .header("hasleader", "true");
        if !token.is_empty() {
            request = request.header("token", token);
        }
        let request = request.body(()).map_err(|error| Failure::unsent(error.to_string()))?;
        let (response, mut requests) = sender.send_request(request, false).map_err(unsent)?;
        may_be_sent.store(true, Ordering::Release);
        requests.send_data(message, request_stream == RequestStream::Ends).map_err(Failure::broken_stream)?;
        let response = response.await.map_err(Failure::broken_stream)?;
        let (head, responses) = response.into_parts();
        // The headers carry a status only if the call has ended already.
        if let Some(status) = read_status(&head.headers) {
            status?;
        }
        if head.status != http::StatusCode::OK {
            let what = format!("the server is not etcd: it returned HTTP status {}", head.status);
            return Err(Failure::unanswered(what));
        }
        Ok(Stream { requests, responses, frames: Frames::default() })
    }
}

/// An open call, on which messages can be sent and received.
pub(crate) struct Stream {
    requests: SendStream<Bytes>,
    responses: RecvStream,
    frames: Frames,
}

impl Stream {
    pub(crate) fn send(&mut self, message: &impl Message) -> Result<(), String> {
        self.requests.send_data(encode(message), false).map_err(|error| error.to_string())
    }

    /// Returns the next message, or `None` if the call has ended successfully. Cancelling this method loses no message.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        loop {
            if let Some(message) = self.frames.pop()? {
                return Ok(Some(message));
            }
            let Some(chunk) = self.responses.data().await else { break };
            let chunk = chunk.map_err(Failure::broken_stream)?;
            // This cannot fail, because it releases only what was received.
            let _ = self.responses.flow_control().release_capacity(chunk.len());
            self.frames.push(&chunk);
        }
        let trailers = self.responses.trailers().await.map_err(Failure::broken_stream)?;
        match read_status(&trailers.unwrap_or_default()) {
            Some(status) => status.map(|()| None),
            None => Err(Failure::unanswered("the connection closed before the response was complete")),
        }
    }
}

/// Reads the gRPC status from headers or trailers. Returns `None` if they contain no status.
fn read_status(headers: &HeaderMap) -> Option<Result<(), Failure>> {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let code = text("grpc-status")?.parse().unwrap_or(UNKNOWN);
    if code == 0 {
        return Some(Ok(()));
    }
    let message = percent_encoding::percent_decode_str(text("grpc-message").unwrap_or_default());
    Some(Err(Failure::rejection(code, message.decode_utf8_lossy().into_owned())))
}
