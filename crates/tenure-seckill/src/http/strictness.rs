//! What becomes of input that a call does not use.
//!
//! A call that changes something always rejects it, because it may ask for another effect. A read ignores it by
//! default, so that parameters that only defeat a cache keep working.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, Instant};

use axum::body::HttpBody;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use tenure::internals::unpoisoned::Mutex;

use super::{Answer, Problem};

/// The names come from the client, so their length is limited.
const MAX_NAME_CHARS: usize = 64;
/// Within this time, each name is logged once, and at most `MAX_LOGGED_NAMES` are, so that buyers cannot flood the log.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
const MAX_LOGGED_NAMES: usize = 20;

/// How a read treats unused input.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Strictness {
    /// Unused input is logged.
    Lenient,
    /// Unused input is rejected.
    Strict,
}

/// Tells whether a route deals with a query parameter itself.
pub(super) type TakesParameter = fn(&str) -> bool;

pub(super) fn shorten(name: &str) -> String {
    name.chars().take(MAX_NAME_CHARS).collect()
}

/// A part of a request that its call does not use.
#[derive(Clone, Copy)]
pub(super) enum Unused<'a> {
    Field(&'a str),
    Parameter(&'a str),
    Body,
}

impl Unused<'_> {
    pub(super) fn rejection(self) -> Problem {
        Problem::invalid(format!("this call does not use {self}; nothing was changed; remove it"))
    }
}

impl fmt::Display for Unused<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Unused::Field(name) => write!(f, "the field {:?}", shorten(name)),
            Unused::Parameter(name) => write!(f, "the query parameter {:?}", shorten(name)),
            Unused::Body => f.write_str("a body"),
        }
    }
}

impl Strictness {
    /// Checks the query, and the body of a read.
    pub(super) fn check_request(self, request: &Request, takes: TakesParameter) -> Answer<()> {
        let is_read = request.method().is_safe();
        let strictness = if is_read { self } else { Strictness::Strict };
        for (name, _) in url::form_urlencoded::parse(request.uri().query().unwrap_or_default().as_bytes()) {
            if !takes(&name) {
                strictness.check(Unused::Parameter(&name))?;
            }
        }
        if is_read && !request.body().is_end_stream() {
            strictness.check(Unused::Body)?;
        }
        Ok(())
    }

    fn check(self, unused: Unused<'_>) -> Answer<()> {
        if self == Strictness::Strict {
            return Err(unused.rejection());
        }
        if is_due_for_the_log(unused) {
            tracing::warn!("a read has ignored {unused}; --strict would reject it");
        }
        Ok(())
    }
}

/// Applies [`Strictness::check_request`] to a route.
pub(super) async fn check_route(
    State((strictness, takes)): State<(Strictness, TakesParameter)>,
    request: Request,
    next: Next,
) -> Answer<Response> {
    strictness.check_request(&request, takes)?;
    Ok(next.run(request).await)
}

fn is_due_for_the_log(unused: Unused<'_>) -> bool {
    struct Logged {
        since: Option<Instant>,
        names: BTreeSet<String>,
    }
    static LOGGED: Mutex<Logged> = Mutex::new(Logged { since: None, names: BTreeSet::new() });
    let mut logged = LOGGED.lock();
    if logged.since.is_none_or(|since| since.elapsed() > LOG_INTERVAL) {
        *logged = Logged { since: Some(Instant::now()), names: BTreeSet::new() };
    }
    logged.names.len() < MAX_LOGGED_NAMES && logged.names.insert(unused.to_string())
}
