//! Receives one server's hints that keys were released.
//!
//! Each key has a channel, on which `lua/redlock/release.lua` publishes `<ballot>:<number of subscribers>`. The
//! subscriptions use a dedicated socket, so a server that disconnects a subscriber cannot fail a bid or a renewal.
//!
//! One task on the request runtime owns that socket. The first subscription starts it. It exits after [`IDLE_TIMEOUT`]
//! without subscriptions, when the server rejects one, or when the [`Subscriber`] is dropped. The task retires under
//! the mutex under which subscriptions are added, so none is left without a task. Listeners are called without that
//! mutex.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::timeout;

use super::protocol::{Listener, Notice};
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::base::unpoisoned::Mutex;
use crate::engine::redis::handshake::Dialog;
use crate::engine::redis::options::Options;
use crate::engine::redis::resp::{Encoder, Value};
use crate::engine::redis::server_error::{is_unknown_command, server_error};
use crate::engine_common::login::while_answered;

/// How long the socket stays open without subscriptions.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The bounds of the exponential backoff between attempts to connect.
const MIN_RECONNECT_DELAY: Duration = Duration::from_millis(100);
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(5);

/// The subscriptions at one server.
pub(super) struct Subscriber(Arc<Shared>);

struct Shared {
    options: Options,
    background: Background,
    channel_prefix: String,
    /// It is cleared once the server has rejected a command that hints need.
    is_permitted: AtomicBool,
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// The listener of each channel. A fixed order keeps simulations deterministic.
    listeners: BTreeMap<Vec<u8>, Listener>,
    /// The channels whose subscription at the server must be brought up to date.
    changed: BTreeSet<Vec<u8>>,
    has_task: bool,
    is_closed: bool,
}

impl Subscriber {
    pub(super) fn new(options: Options, background: &Background) -> Subscriber {
        Subscriber(Arc::new(Shared {
            channel_prefix: channel_prefix(&options.prefix, options.database),
            options,
            background: background.clone(),
            is_permitted: AtomicBool::new(true),
            state: Mutex::default(),
            changed: Notify::new(),
        }))
    }

    /// Returns the text that precedes the name of a lock in the name of its channel.
    pub(super) fn channel_prefix(&self) -> &[u8] {
        self.0.channel_prefix.as_bytes()
    }

    pub(super) fn is_permitted(&self) -> bool {
        self.0.is_permitted.load(Ordering::Relaxed)
    }

    /// Stops using hints on this server. Further attempts would only fill its ACL log.
    pub(super) fn forbid(&self, reason: &str) {
        self.0.forbid(reason);
    }

    pub(super) fn subscribe(&self, key: &Key, listener: Listener) {
        if !self.is_permitted() {
            return;
        }
        let channel = self.channel(key.as_str());
        let mut state = self.0.lock();
        state.listeners.insert(channel.clone(), listener);
        state.changed.insert(channel);
        let has_task = std::mem::replace(&mut state.has_task, true);
        drop(state);
        if has_task {
            self.0.changed.notify_one();
        } else {
            self.0.background.requests().spawn(self.0.clone().run());
        }
    }

    pub(super) fn unsubscribe(&self, key: &Key) {
        let channel = self.channel(key.as_str());
        let mut state = self.0.lock();
        if state.listeners.remove(&channel).is_some() && state.has_task {
            state.changed.insert(channel);
            drop(state);
            self.0.changed.notify_one();
        }
    }

    /// Returns the channel of a key.
    pub(super) fn channel(&self, key: &str) -> Vec<u8> {
        [self.0.channel_prefix.as_str(), &self.0.options.prefix, key].concat().into_bytes()
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.0.lock().is_closed = true;
        self.0.changed.notify_one();
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn forbid(&self, reason: &str) {
        if self.is_permitted.swap(false, Ordering::Relaxed) {
            let server = self.options.address();
            tracing::debug!(server, reason, "the server does not permit release hints, so waiters poll");
        }
    }

    /// Opens one socket after another, for as long as there are subscriptions.
    async fn run(self: Arc<Self>) {
        let mut delay = MIN_RECONNECT_DELAY;
        while self.start_over() {
            let opened_at = self.background.now();
            let Err(error) = self.serve().await else { continue };
            tracing::debug!(server = self.options.address(), %error, "lost the connection for release hints");
            let listeners: Vec<Listener> = self.lock().listeners.values().cloned().collect();
            for listener in listeners {
                listener.notify(Notice::Unsubscribed);
            }
            if self.background.now().since(opened_at) > MAX_RECONNECT_DELAY {
                delay = MIN_RECONNECT_DELAY;
            }
            self.background.sleep_until(self.background.now() + delay).await;
            delay = (delay * 2).min(MAX_RECONNECT_DELAY);
        }
    }

    /// Marks all subscriptions as missing at the server. Returns false if the task has retired instead.
    fn start_over(&self) -> bool {
        let mut state = self.lock();
        state.has_task =
            !state.is_closed && !state.listeners.is_empty() && self.is_permitted.load(Ordering::Relaxed);
        state.changed = state.listeners.keys().cloned().collect();
        state.has_task
    }

    /// Serves one socket, until it breaks or is no longer needed.
    async fn serve(&self) -> Result<()> {
        let opening = Dialog::open(&self.options);
        let mut dialog = while_answered(self.options.connect_timeout, opening, not_responding).await?;
        loop {
            // A quiet socket is not tested, because that would cost requests, and its waiters poll anyway.
            if let Some(commands) = self.take_changes() {
                let asking = timeout(self.options.timeout, dialog.request(&commands));
                let reply = asking.await.map_err(|_| not_responding())??;
                for push in dialog.early_pushes.drain(..) {
                    self.deliver_hint(&push);
                }
                self.confirm(&reply)?;
            }
            if self.lock().is_closed {
                return Ok(());
            }
            let is_idle = self.lock().listeners.is_empty();
            tokio::select! {
                biased;
                () = self.changed.notified() => {}
                push = dialog.receive() => self.deliver_hint(&push?),
                () = self.background.sleep_until(self.background.now() + IDLE_TIMEOUT), if is_idle => return Ok(()),
            }
        }
    }

    /// Returns the commands that bring the server up to date. Only the last has a reply, unless one of them fails. It
    /// counts the subscribers of the new channels.
    fn take_changes(&self) -> Option<Vec<u8>> {
        let mut state = self.lock();
        if state.changed.is_empty() {
            return None;
        }
        let State { listeners, changed, .. } = &mut *state;
        let mut out = Encoder::default();
        let mut added = Vec::new();
        for channel in std::mem::take(changed) {
            if listeners.contains_key(&channel) {
                out.command(2).word(b"SUBSCRIBE").word(&channel);
                added.push(channel);
            } else {
                out.command(2).word(b"UNSUBSCRIBE").word(&channel);
            }
        }
        out.command(2 + added.len()).word(b"PUBSUB").word(b"NUMSUB");
        for channel in &added {
            out.word(channel);
        }
        Some(out.into_bytes())
    }

    /// Handles the reply to those commands.
    fn confirm(&self, reply: &Value) -> Result<()> {
        if let Value::Error(text) = reply
            && is_rejection(text)
        {
            self.forbid(text);
        }
        for [channel, waiters] in reply.list()?.as_chunks().0 {
            let waiters = waiters.count().and_then(|count| count.try_into().ok()).unwrap_or(0);
            self.tell(channel, Notice::Subscribed { waiters });
        }
        Ok(())
    }

    fn deliver_hint(&self, push: &Value) {
        if let Value::Push(items) = push
            && let [kind, channel, payload] = &items[..]
            && kind.text() == Some(b"message")
            && let Some(notice) = payload.text().and_then(parse_hint)
        {
            self.tell(channel, notice);
        }
    }

    fn tell(&self, channel: &Value, notice: Notice) {
        let listener = channel.text().and_then(|channel| self.lock().listeners.get(channel).cloned());
        if let Some(listener) = listener {
            listener.notify(notice);
        }
    }
}

/// Channels are common to all databases of a server, so their names include the database.
fn channel_prefix(prefix: &str, database: u32) -> String {
    format!("{prefix}tenure:released:{database}:")
}

/// Whether an error reply means that the command will never succeed.
fn is_rejection(text: &str) -> bool {
    is_unknown_command(text) || server_error(text).kind() == ErrorKind::Denied
}

/// Parses `<ballot>:<waiters>[:<reserved microseconds>]`. A later version may append fields.
fn parse_hint(payload: &[u8]) -> Option<Notice> {
    let mut fields = std::str::from_utf8(payload).ok()?.split(':');
    let ballot = fields.next()?.parse().ok()?;
    let waiters = fields.next()?.parse().ok()?;
    Some(match fields.next().and_then(|field| field.parse().ok()) {
        Some(micros) => Notice::Reserved { ballot, waiters, period: Duration::from_micros(micros) },
        None => Notice::Released { ballot, waiters },
    })
}

fn not_responding() -> Error {
    Error::new(ErrorKind::Unavailable, "the server is not responding")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_channel_and_hint() {
        assert_eq!(channel_prefix("app:", 2), "app:tenure:released:2:");
        let hint = Some(Notice::Released { ballot: 1_764_500_000_123_456, waiters: 7 });
        assert_eq!(parse_hint(b"1764500000123456:7"), hint);
        assert_eq!(parse_hint(b"1764500000123456:7:more"), hint);
        let reserved = Notice::Reserved { ballot: 1, waiters: 7, period: Duration::from_millis(140) };
        assert_eq!(parse_hint(b"1:7:140000"), Some(reserved));
        for other in [&b""[..], b"7", b"a:b", b"1:-1", b"\xff:1"] {
            assert_eq!(parse_hint(other), None);
        }
    }
}
