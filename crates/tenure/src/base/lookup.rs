//! Looks up host names, so that a slow name server does not look like a dead store (lookups, R32 in `DESIGN.md`).
//!
//! # States
//!
//! | State of a name | Lasts | An attempt to connect |
//! | --- | --- | --- |
//! | In flight | Until the system answers, or for [`MAX_FLIGHT_TIME`] | Waits for that lookup, and repeats its query each time its age has doubled |
//! | Answered | [`REUSE_FACTOR`] times as long as the lookup took | Uses the answer |
//! | Unknown | Until the next attempt | Starts a lookup |
//!
//! A slow answer also remains as a [`Fallback`] for the next lookup, if that fails or is slow too.
//!
//! # Threads and lock order
//!
//! Each query has a thread that nobody joins, because a runtime would wait for a blocking task when it shuts down.
//! The mutex of [`LOOKUPS`] comes before that of a [`Lookup`]. Neither is held across an `await`.
//!
//! # Cancellation
//!
//! Dropping a future leaves its lookup running.

#![allow(clippy::disallowed_methods, reason = "no simulation looks up a name")]
#![cfg_attr(
    not(feature = "_servers"),
    allow(dead_code, unreachable_pub, reason = "only the engines of servers look up names")
)]

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;
use std::thread::{self, ThreadId};
use std::time::Duration;

use futures_util::future::select_ok;
use tokio::sync::watch;

use super::background::Background;
use super::error::{Error, Result};
use super::time::Moment;
use super::unpoisoned::Mutex;

/// How long `connect` waits for a lookup. The system's resolver waits 5 s for each silent name server, and lists at
/// most three.
const MAX_LOOKUP_TIME: Duration = Duration::from_secs(15);
/// A lookup that takes this long is stuck, and is replaced.
const MAX_FLIGHT_TIME: Duration = Duration::from_secs(120);
/// An attempt waits this long for a lookup before it repeats the query, uses a fallback or blames the name servers.
const SLOW_LOOKUP: Duration = Duration::from_millis(250);
/// How long a fallback waits for its first use. A program that locks rarely would otherwise never reconnect.
const KEEP_UNUSED: Duration = Duration::from_secs(3600);
/// A client opens several connections, which must not each wait for a slow name server. The answer of a fast one
/// expires almost immediately, so a name that moves is followed.
const REUSE_FACTOR: u32 = 2;
/// How many times `connect` waits. Some names, such as that of a Redis primary, are known only after others.
const MAX_WAITS: usize = 3;
const ADVICE: &str = "check the name servers";

static LOOKUPS: Mutex<BTreeMap<String, Arc<Lookup>>> = Mutex::new(BTreeMap::new());

type Answer = Result<Vec<SocketAddr>, Arc<io::Error>>;

struct Lookup {
    began: Moment,
    answer: watch::Sender<Option<Answer>>,
    state: Mutex<State>,
}

struct State {
    /// When the name needs another lookup.
    expires: Moment,
    /// When an attempt may send the next query. It is `None` once the lookup has its answer.
    next_query: Option<Moment>,
    fallback: Option<Fallback>,
    /// The threads on which an attempt has asked for the answer, until one has got it.
    asked_on: Vec<ThreadId>,
}

/// A slow answer, which may be outdated.
#[derive(Clone)]
struct Fallback {
    addresses: Vec<SocketAddr>,
    expires: Moment,
    /// How long it remains after its first use.
    reuse_time: Duration,
}

/// Returns the addresses of a host. The caller applies its timeout.
///
/// # Errors
/// The error of the system's resolver.
pub async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    let mut addresses = resolve_with(host, |host| Ok((host, 0).to_socket_addrs()?.collect())).await?;
    for address in &mut addresses {
        address.set_port(port);
    }
    Ok(addresses)
}

async fn resolve_with(
    host: &str,
    system: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> io::Result<Vec<SocketAddr>> {
    let lookup = join_or_start(host, system)?;
    let patience = (lookup.began + SLOW_LOOKUP).since(Moment::now());
    let is_answered = matches!(tokio::time::timeout(patience, lookup.wait()).await, Ok(Ok(_)));
    if !is_answered && let Some(addresses) = lookup.state.lock().use_fallback() {
        return Ok(addresses);
    }
    let addresses = lookup.wait().await?;
    let mut state = lookup.state.lock();
    // A slow answer is its own fallback, and this is a use of it.
    state.use_fallback();
    state.asked_on.clear();
    Ok(addresses)
}

fn join_or_start(
    host: &str,
    system: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> io::Result<Arc<Lookup>> {
    let mut lookups = LOOKUPS.lock();
    let now = Moment::now();
    lookups.retain(|_, lookup| lookup.state.lock().is_useful(now));
    let lookup = match lookups.get(host) {
        Some(current) if now < current.state.lock().expires => current.clone(),
        Some(expired) => Lookup::new(now, expired.state.lock().fallback.clone()),
        None => Lookup::new(now, None),
    };
    let mut state = lookup.state.lock();
    // A query may have been lost, and the system's resolver repeats it too late for a short lease.
    if state.next_query.is_some_and(|due| due <= now) {
        lookup.query(host.to_owned(), system)?;
        state.next_query = Some(now + now.since(lookup.began).max(SLOW_LOOKUP));
    }
    let this_thread = thread::current().id();
    if !state.asked_on.contains(&this_thread) {
        state.asked_on.push(this_thread);
    }
    drop(state);
    lookups.insert(host.to_owned(), lookup.clone());
    Ok(lookup)
}

impl State {
    fn is_useful(&self, now: Moment) -> bool {
        now < self.expires || self.fallback.as_ref().is_some_and(|fallback| now < fallback.expires)
    }

    fn use_fallback(&mut self) -> Option<Vec<SocketAddr>> {
        let now = Moment::now();
        let fallback = self.fallback.as_mut().filter(|fallback| now < fallback.expires)?;
        fallback.expires = fallback.expires.min(now + fallback.reuse_time);
        Some(fallback.addresses.clone())
    }
}

impl Lookup {
    fn new(began: Moment, fallback: Option<Fallback>) -> Arc<Lookup> {
        let state = State {
            expires: began + MAX_FLIGHT_TIME,
            next_query: Some(began),
            fallback,
            asked_on: Vec::new(),
        };
        Arc::new(Lookup { began, answer: watch::Sender::new(None), state: Mutex::new(state) })
    }

    fn query(
        self: &Arc<Self>,
        host: String,
        system: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
    ) -> io::Result<()> {
        let lookup = self.clone();
        let sent = Moment::now();
        let query = move || lookup.finish(sent, system(&host));
        thread::Builder::new().name("tenure-lookup".to_owned()).spawn(query).map(drop)
    }

    /// Keeps the answer to a query, unless another one was answered first.
    fn finish(&self, sent: Moment, answer: io::Result<Vec<SocketAddr>>) {
        let now = Moment::now();
        let mut state = self.state.lock();
        if state.next_query.take().is_none() {
            return;
        }
        state.expires = now;
        if let Ok(addresses) = &answer {
            let took = now.since(sent);
            let reuse_time = took * REUSE_FACTOR;
            state.expires = now + reuse_time;
            let fallback =
                || Fallback { addresses: addresses.clone(), expires: now + KEEP_UNUSED, reuse_time };
            state.fallback = (took >= SLOW_LOOKUP).then(fallback);
        }
        drop(state);
        self.answer.send_replace(Some(answer.map_err(Arc::new)));
    }

    async fn wait(&self) -> io::Result<Vec<SocketAddr>> {
        let mut answer = self.answer.subscribe();
        loop {
            if let Some(answer) = answer.borrow_and_update().clone() {
                return answer.map_err(|error| io::Error::new(error.kind(), error));
            }
            answer.changed().await.map_err(io::Error::other)?;
        }
    }

    async fn wait_within_limit(&self) -> io::Result<Vec<SocketAddr>> {
        let remaining = (self.began + MAX_LOOKUP_TIME).since(Moment::now());
        let timed_out =
            |_| io::Error::other(format!("the host name was not resolved within {MAX_LOOKUP_TIME:?}"));
        tokio::time::timeout(remaining, self.wait()).await.map_err(timed_out)?
    }
}

/// Returns the lookups that a client has asked for, and whose answers it has not got.
fn unfinished(client: &Background) -> Vec<Arc<Lookup>> {
    let is_unfinished = |lookup: &&Arc<Lookup>| {
        let state = lookup.state.lock();
        Moment::now() < state.expires && state.asked_on.iter().any(|thread| client.may_run_on(*thread))
    };
    LOOKUPS.lock().values().filter(is_unfinished).cloned().collect()
}

/// Adds to the error of an outage that the client is waiting for a slow lookup, if it is. A lookup that has just begun
/// is no cause, because a timeout itself starts a reconnection. The message omits the name, which may be a piece of a
/// password.
pub(crate) fn explained(error: Error, client: &Background) -> Error {
    let is_slow = |lookup: &Arc<Lookup>| {
        lookup.answer.borrow().is_none() && Moment::now().since(lookup.began) >= SLOW_LOOKUP
    };
    if !error.is_outage() || !unfinished(client).iter().any(is_slow) {
        return error;
    }
    error.suffixed(", while the lookup of a host name was still in progress").advice(ADVICE)
}

/// Runs an attempt to connect. If it gives up on a lookup, this waits for that lookup, and runs the attempt again.
///
/// # Errors
/// The error of the last attempt, which names a lookup that has failed or is unfinished.
pub async fn after_lookups<T, F>(client: &Background, attempt: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let mut awaited: Vec<Arc<Lookup>> = Vec::new();
    for _ in 0..MAX_WAITS {
        let error = match attempt().await {
            Err(error) if error.is_outage() => error,
            outcome => return outcome,
        };
        let mut lookups = unfinished(client);
        lookups.retain(|lookup| !awaited.iter().any(|earlier| Arc::ptr_eq(earlier, lookup)));
        if lookups.is_empty() {
            return Err(error);
        }
        // The caller's executor may have no timers.
        let Ok(resolved) = client.renewals().spawn(first_answer(lookups.clone())).await else {
            return Err(error);
        };
        if let Err(cause) = resolved {
            return Err(error.suffixed(&format!(", and a lookup failed: {cause}")).advice(ADVICE));
        }
        awaited.extend(lookups.into_iter().filter(|lookup| lookup.answer.borrow().is_some()));
    }
    attempt().await.map_err(|error| explained(error, client))
}

/// Waits until one of the lookups has succeeded, or all have failed.
async fn first_answer(lookups: Vec<Arc<Lookup>>) -> io::Result<()> {
    select_ok(lookups.iter().map(|lookup| Box::pin(lookup.wait_within_limit()))).await.map(drop)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU8, Ordering};
    use std::sync::mpsc;

    use futures_util::FutureExt as _;

    use super::*;
    use crate::base::error::ErrorKind;

    fn address(last: u8) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([127, 0, 0, last], 0))]
    }

    /// Begins an attempt and gives up on it. Its lookup gets whatever answer is sent through the returned channel.
    fn give_up_on(host: &str) -> mpsc::Sender<io::Result<Vec<SocketAddr>>> {
        let (answer, answered) = mpsc::channel();
        let attempt = resolve_with(host, move |_| answered.recv().map_err(io::Error::other)?);
        assert!(attempt.now_or_never().is_none());
        answer
    }

    fn silent(_: &str) -> io::Result<Vec<SocketAddr>> {
        thread::sleep(MAX_LOOKUP_TIME);
        Err(io::Error::other("no reply"))
    }

    /// Lets a lookup return the address 1 slowly, and waits until that answer is no longer current.
    async fn leave_old_answer(host: &str) {
        let answer = give_up_on(host);
        tokio::time::sleep(SLOW_LOOKUP).await;
        answer.send(Ok(address(1))).unwrap();
        let lookup = LOOKUPS.lock()[host].clone();
        lookup.wait().await.unwrap();
        tokio::time::sleep(Moment::now().since(lookup.began) * REUSE_FACTOR).await;
    }

    fn no_reply() -> Error {
        Error::new(ErrorKind::Unavailable, "no reply").advice("check the port")
    }

    #[tokio::test]
    async fn later_attempts_use_the_lookup_of_one_that_gave_up() {
        let answer = give_up_on("late.test");
        let _repeated = give_up_on("late.test");
        tokio::time::sleep(SLOW_LOOKUP * 4).await;
        answer.send(Ok(address(1))).unwrap();
        assert_eq!(resolve_with("late.test", silent).await.unwrap(), address(1));
    }

    #[tokio::test]
    async fn an_old_answer_is_not_used_if_the_name_server_has_recovered() {
        leave_old_answer("moved.test").await;
        assert_eq!(resolve_with("moved.test", |_| Ok(address(3))).await.unwrap(), address(3));
        let failed = || resolve_with("moved.test", |_| Err(io::Error::other("no such name")));
        while let Ok(addresses) = failed().await {
            assert_eq!(addresses, address(3), "the old answer has outlived a newer one");
        }
    }

    #[tokio::test]
    async fn an_old_answer_is_used_if_the_new_query_is_slow_or_fails() {
        leave_old_answer("slow.test").await;
        let began = Moment::now();
        assert_eq!(resolve_with("slow.test", silent).await.unwrap(), address(1));
        assert!(Moment::now().since(began) >= SLOW_LOOKUP / 2, "the new query had no chance");

        leave_old_answer("failing.test").await;
        let failed = || resolve_with("failing.test", |_| Err(io::Error::other("no such name")));
        assert_eq!(failed().await.unwrap(), address(1));
        let expired = async {
            while failed().await.is_ok() {
                tokio::time::sleep(SLOW_LOOKUP).await;
            }
        };
        tokio::time::timeout(MAX_FLIGHT_TIME, expired).await.expect("a used fallback expires");
    }

    #[tokio::test]
    async fn a_later_attempt_repeats_a_lost_query() {
        let _lost = give_up_on("lost.test");
        tokio::time::sleep(SLOW_LOOKUP).await;
        let repeated = tokio::time::timeout(MAX_LOOKUP_TIME, resolve_with("lost.test", |_| Ok(address(2))));
        assert_eq!(repeated.await.unwrap().unwrap(), address(2));
    }

    #[tokio::test]
    async fn a_used_answer_expires_and_a_failure_is_not_kept() {
        let began = Moment::now();
        assert_eq!(resolve_with("moves.test", |_| Ok(address(1))).await.unwrap(), address(1));
        tokio::time::sleep(Moment::now().since(began) * REUSE_FACTOR).await;
        let failed = resolve_with("moves.test", |_| Err(io::Error::other("no such name"))).await;
        assert_eq!(failed.unwrap_err().to_string(), "no such name");
        assert_eq!(resolve_with("moves.test", |_| Ok(address(2))).await.unwrap(), address(2));
    }

    #[tokio::test(start_paused = true)]
    async fn connecting_stops_waiting_for_a_lookup_that_continues() {
        let answer = give_up_on("silent.test");
        let lookup = LOOKUPS.lock()["silent.test"].clone();
        let error = first_answer(vec![lookup]).await.unwrap_err();
        assert_eq!(error.to_string(), "the host name was not resolved within 15s");
        let (_unanswered, repeated) = mpsc::channel();
        let mut later =
            Box::pin(resolve_with("silent.test", move |_| repeated.recv().unwrap_or(Ok(address(2)))));
        assert!((&mut later).now_or_never().is_none());
        answer.send(Ok(address(1))).unwrap();
        assert_eq!(later.await.unwrap(), address(1));
    }

    #[tokio::test]
    async fn an_error_names_only_the_slow_lookups_of_its_client() {
        let [client, other] = [Background::threads().unwrap(), Background::threads().unwrap()];
        let began = Moment::now();
        let _answer = client.requests().spawn(async { give_up_on("blamed.test") }).await.unwrap();
        let early = explained(no_reply(), &client).to_string();
        assert!(early == "no reply; check the port" || Moment::now().since(began) >= SLOW_LOOKUP, "{early}");
        tokio::time::sleep(SLOW_LOOKUP).await;
        assert_eq!(
            explained(no_reply(), &client).to_string(),
            "no reply, while the lookup of a host name was still in progress; check the name servers"
        );
        assert_eq!(explained(no_reply(), &other).to_string(), "no reply; check the port");
    }

    #[tokio::test]
    async fn connecting_waits_for_its_lookup_and_reports_its_failure() {
        for (host, answer, expected) in [
            ("found.test", Some(address(1)), Ok(1)),
            (
                "missing.test",
                None,
                Err("no reply, and a lookup failed: no such name; check the name servers"),
            ),
        ] {
            let client = Background::threads().unwrap();
            let attempts = AtomicU8::new(0);
            let attempt = || async {
                let earlier = attempts.fetch_add(1, Ordering::Relaxed);
                if earlier > 0 {
                    return Ok(earlier);
                }
                let sender = client.requests().spawn(async move { give_up_on(host) }).await.unwrap();
                let answer = answer.clone().ok_or_else(|| io::Error::other("no such name"));
                // This task runs only when the attempt has ended.
                tokio::spawn(async move { sender.send(answer) });
                Err(no_reply())
            };
            let outcome = after_lookups(&client, attempt).await.map_err(|error| error.to_string());
            assert_eq!(outcome, expected.map_err(str::to_owned));
        }
    }
}
