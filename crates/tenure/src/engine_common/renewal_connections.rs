//! The connections for renewals, on a store whose connections carry many requests at once (slow stores, R22).
//!
//! Silence does not show whether a connection is hung or the store is slow. On a slow store, the open connection may be
//! the only one that the client can get, so a request timeout does not close it. A spare connection settles the
//! question instead:
//!
//! | The main connection | The request | It uses |
//! | --- | --- | --- |
//! | Answers | Any | The main connection. Its reply closes an idle spare. |
//! | Is silent, and a lease waits for it | A first attempt | The main connection |
//! | Is silent, and no lease waits for it | A first attempt | The spare, and the main connection if that times out |
//! | Is silent | A second attempt | The spare |
//! | Is silent | Any other | Both, because it has no further attempt |
//!
//! If the spare answers while the main connection stays silent, the main connection is hung, and the next request
//! replaces it. The spare replaces its own socket after a timeout.
//!
//! The mutex is held neither across an `await` nor while a connection is closed. A request can be dropped at any time.

use std::collections::BTreeMap;
use std::sync::MutexGuard;
use std::time::Duration;

use futures_util::future::{Either, select_ok};

use crate::base::background::Background;
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::contract::interest::{AttemptKind, Interest};

/// How long the main connection may be silent before automatic renewals use the spare.
const MAX_SILENCE: Duration = Duration::from_millis(500);
/// After a stall, the store answers its connections in any order, so the main connection gets this much more time.
const REORDERING_TIME: Duration = Duration::from_millis(100);

/// A connection that opens a socket whenever a request needs one.
pub(crate) trait Reconnecting {
    /// Closes the current socket, which fails the requests in flight.
    fn close_socket(&self);
}

pub(crate) struct RenewalConnections<C> {
    pub(crate) main: C,
    pub(crate) spare: C,
    /// The timeout of the spare.
    timeout: Duration,
    state: Mutex<State>,
    background: Background,
}

#[derive(Default)]
struct State {
    /// Since when the main connection has owed a reply and sent none.
    silent_since: Option<Moment>,
    /// When the spare first answered during that silence.
    overtaken_at: Option<Moment>,
    /// The unfinished requests of each connection, by their numbers.
    on_main: BTreeMap<u64, Interest>,
    on_spare: BTreeMap<u64, Interest>,
    last_number: u64,
    may_have_spare_socket: bool,
}

/// Keeps a request among the unfinished ones until it is dropped.
struct Unfinished<'a> {
    state: &'a Mutex<State>,
    number: u64,
}

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        state.on_main.remove(&self.number);
        state.on_spare.remove(&self.number);
    }
}

impl<C: Reconnecting> RenewalConnections<C> {
    pub(crate) fn new(main: C, spare: C, timeout: Duration, background: &Background) -> Self {
        RenewalConnections { main, spare, timeout, state: Mutex::default(), background: background.clone() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    #[cfg(feature = "redis-plain")]
    pub(crate) fn is_spare(&self, connection: &C) -> bool {
        std::ptr::eq(connection, &self.spare)
    }

    fn register(&self, requests: fn(&mut State) -> &mut BTreeMap<u64, Interest>) -> Unfinished<'_> {
        let mut state = self.lock();
        state.last_number += 1;
        let number = state.last_number;
        requests(&mut state).insert(number, Interest::current());
        Unfinished { state: &self.state, number }
    }

    /// Sends a renewal on the connection that suits the current [`Interest`]. It may be sent on both.
    pub(crate) async fn send<'a, T, E, F>(&'a self, renew: impl Fn(&'a C) -> F) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
    {
        let now = self.background.now();
        self.close_main_if_hung(now);
        let kind = Interest::current().kind();
        // Any other request has no time to open the spare, so it stays on a connection that may still answer in time.
        let max_silence = if kind.is_some() { MAX_SILENCE.min(self.timeout) } else { self.timeout };
        let silent_since = self.lock().silent_since.filter(|since| now.since(*since) >= max_silence);
        if let Some(since) = silent_since {
            let on_spare = async { self.send_on_spare(renew(&self.spare), since).await };
            match kind {
                Some(AttemptKind::First) => {}
                Some(AttemptKind::Second) => return on_spare.await,
                None => {
                    let on_main = Box::pin(self.send_on_main(renew(&self.main)));
                    let both = [Either::Left(on_main), Either::Right(Box::pin(on_spare))];
                    return select_ok(both).await.map(|(reply, _)| reply);
                }
            }
            // No second attempt would come. On Redlock, for example, the other servers have renewed the leases.
            let is_forgotten = !self.lock().on_main.values().any(Interest::is_active);
            if is_forgotten && let Ok(reply) = Interest::default().scope(on_spare).await {
                return Ok(reply);
            }
        }
        self.send_on_main(renew(&self.main)).await
    }

    async fn send_on_main<T, E>(&self, renewal: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let sent = self.background.now();
        let unfinished = self.register(|state| &mut state.on_main);
        self.lock().silent_since.get_or_insert(sent);
        let result = renewal.await;
        drop(unfinished);
        let now = self.background.now();
        let mut state = self.lock();
        if result.is_err() {
            // A quick failure is a rejection or a closed socket, neither of which leaves a hung connection.
            if state.on_main.is_empty() && now.since(sent) < MAX_SILENCE.min(self.timeout) {
                state.overtaken_at = None;
                state.silent_since = None;
            }
            return result;
        }
        state.overtaken_at = None;
        state.silent_since = (!state.on_main.is_empty()).then_some(now);
        if state.on_spare.is_empty() && std::mem::take(&mut state.may_have_spare_socket) {
            drop(state);
            self.spare.close_socket();
        }
        result
    }

    async fn send_on_spare<T, E>(
        &self,
        renewal: impl Future<Output = Result<T, E>>,
        silent_since: Moment,
    ) -> Result<T, E> {
        let _unfinished = self.register(|state| &mut state.on_spare);
        self.lock().may_have_spare_socket = true;
        let reply = renewal.await?;
        let mut state = self.lock();
        if state.silent_since == Some(silent_since) {
            state.overtaken_at.get_or_insert(self.background.now());
        }
        Ok(reply)
    }

    fn close_main_if_hung(&self, now: Moment) {
        let mut state = self.lock();
        if state.overtaken_at.take_if(|time| now.since(*time) >= REORDERING_TIME).is_some() {
            state.silent_since = None;
            drop(state);
            self.main.close_socket();
        }
    }
}
