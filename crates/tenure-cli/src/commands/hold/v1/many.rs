//! Protocol 1 of `tenure hold --many`: one process that holds many locks for a program, which sends its requests as
//! JSON.
//!
//! A reader thread parses standard input into a bounded channel. The main loop starts one task per lock, and keeps a
//! sender for it. Dropping that sender cancels the acquisition or releases the lock. An id stays reserved until its
//! task has ended.

use std::collections::HashMap;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use clap::{CommandFactory as _, Parser};
use futures_util::FutureExt as _;
use serde_json::Value;
use tenure::{Key, Tenure};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use super::Options;
use super::event::{Event, emit};
use super::lock::LockRequest;
use super::request::{MAX_REQUEST_BYTES, Rejection, Request, Requests};
use crate::args::engine_url::EngineArgs;
use crate::client::retry::RetryBudget;
use crate::client::session::Session;
use crate::commands::hold::keyboard_signal;
use crate::commands::hold::lookups::Lookups;
use crate::commands::hold::ready::Capabilities;
use crate::exit::{Exit, Failure};
use crate::output::json;
use crate::output::streams::{self, Watched};
use crate::signals::Signals;

/// How many requests are read ahead.
const READ_AHEAD: usize = 64;
/// How many locks may be held or awaited at the same time.
const MAX_HOLDS: usize = 10_000;

/// The arguments of a request.
#[derive(Parser)]
#[command(name = "hold", no_binary_name = true, disable_help_flag = true)]
struct RequestArgs {
    #[command(flatten)]
    options: Options,
}

/// Serves requests until standard input ends, then releases everything.
pub(in crate::commands::hold) async fn serve_many(engine: &EngineArgs) -> Result<Exit, Failure> {
    let mut session = match Session::open_for_many(engine).await {
        Err(Failure { exit, reason: Some(message) }) => {
            streams::print(&json::line(&Event::Failed { id: None, code: exit.code(), message }))?;
            return Ok(exit);
        }
        opened => opened?,
    };
    let many = Many {
        tenure: session.tenure.clone(),
        lookups: Arc::default(),
        holds: HashMap::new(),
        tasks: JoinSet::new(),
    };
    let outcome = many.serve(&mut session.signals).await;
    Ok(session.close(outcome).await)
}

struct Many {
    tenure: Tenure,
    lookups: Arc<Lookups>,
    /// For each id, in its JSON form, the sender that releases the lock. `None` if the release has already been
    /// requested.
    holds: HashMap<String, Option<oneshot::Sender<()>>>,
    /// Each task returns its id.
    tasks: JoinSet<String>,
}

impl Many {
    async fn serve(mut self, signals: &mut Signals) -> Result<Exit, Failure> {
        let mut requests = requests()?;
        let mut closed = pin!(streams::closed(Watched::Output)?);
        let mut keyboard_signal = pin!(keyboard_signal(signals));
        let capabilities = Capabilities::new(1, &["hold", "release"], MAX_REQUEST_BYTES, MAX_HOLDS);
        emit(|| Event::Ready { engine: self.tenure.guarantees().engine, capabilities }).await?;
        let exit = loop {
            tokio::select! {
                // Finished tasks are handled before requests, so that the next request can reuse their ids.
                biased;
                signal = &mut keyboard_signal => break Exit::of_signal(signal.as_raw()),
                exit = &mut closed => break exit,
                Some(id) = self.tasks.join_next(), if !self.tasks.is_empty() => {
                    self.holds.remove(&id.unwrap_or_default());
                }
                request = requests.recv() => match request {
                    Some(request) => self.handle(request).await,
                    None => break Exit::OK,
                },
            }
        };
        // Dropping the senders releases all locks.
        self.holds.clear();
        while self.tasks.join_next().await.is_some() {}
        Ok(exit)
    }

    async fn handle(&mut self, request: Result<Request, Rejection>) {
        match request {
            Ok(Request::Hold { id, arguments }) => {
                let id_text = id.to_string();
                match self.validate(&id_text, arguments) {
                    Ok(options) => self.spawn(id, id_text, options),
                    Err(reason) => reject(Some(id), reason).await,
                }
            }
            Ok(Request::Release { id }) => {
                // Dropping the sender releases the lock. An unknown id needs no reply, because its last event has been
                // written.
                if let Some(sender) = self.holds.get_mut(&id.to_string()) {
                    *sender = None;
                }
            }
            Err(Rejection { id, reason }) => reject(id, reason).await,
        }
    }

    /// Parses and validates the arguments of a request.
    fn validate(&self, id: &str, arguments: Vec<String>) -> Result<Options, String> {
        if self.holds.contains_key(id) {
            return Err("this id is already in use".to_owned());
        }
        if self.holds.len() >= MAX_HOLDS {
            return Err(format!("at most {MAX_HOLDS} locks can be requested at the same time"));
        }
        let RequestArgs { options } = crate::args::parse(RequestArgs::command(), arguments)
            .map_err(|error| single_line(&error.to_string()))?;
        for key in options.lock.keys() {
            Key::new(key).map_err(|error| error.to_string())?;
        }
        Ok(options)
    }

    fn spawn(&mut self, id: Value, id_text: String, mut options: Options) {
        // After a stall, the program needs the renewals to know whether its lease is still valid.
        options.renewals = true;
        let (release, released) = oneshot::channel();
        self.holds.insert(id_text.clone(), Some(release));
        let tenure = self.tenure.clone();
        let lookups = self.lookups.clone();
        self.tasks.spawn(async move {
            let request = LockRequest { tenure: &tenure, lookups: &lookups, id: Some(id), options: &options };
            let retries = RetryBudget::for_lock(&options.lock, Duration::ZERO);
            if let Err(failure) = request.hold_until(released.map(|_| Exit::OK), retries).await {
                fail(request.id, failure).await;
            }
            id_text
        });
    }
}

async fn reject(id: Option<Value>, reason: impl Into<String>) {
    fail(id, Exit::Usage.because(reason)).await;
}

async fn fail(id: Option<Value>, Failure { exit, reason }: Failure) {
    // If the reader is gone, the main loop ends the command.
    let _ = emit(|| Event::Failed { id, code: exit.code(), message: reason.unwrap_or_default() }).await;
}

/// Reduces a clap error to one line, without the usage hints.
fn single_line(error: &str) -> String {
    let summary = error.split("\n\n").next().unwrap_or(error).trim_start_matches("error: ");
    summary.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Starts the thread that reads requests. The channel closes at the end of standard input.
fn requests() -> Result<mpsc::Receiver<Result<Request, Rejection>>, Failure> {
    let (sender, receiver) = mpsc::channel(READ_AHEAD);
    let read = move || {
        for request in Requests::new(io::stdin().lock()) {
            if sender.blocking_send(request).is_err() {
                return;
            }
        }
    };
    streams::on_a_thread("tenure-requests", read)?;
    Ok(receiver)
}
