//! What becomes of a field or a query parameter that a call does not use.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use axum::body::HttpBody;
use axum::extract::{Request, State};
use axum::http::Method;
use axum::middleware::Next;
use axum::response::Response;
use tenure::unpoisoned::Mutex;

use super::{Answer, Problem};

/// Stands for a body without fields, wherever fields are named.
pub(super) const WHOLE_BODY: &str = "(body)";
/// The names come from the client, so their length is limited.
const MAX_NAME_CHARS: usize = 64;
/// Within this time, each name is logged once, and at most `MAX_LOGGED_NAMES` are, so that buyers cannot flood the log.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
const MAX_LOGGED_NAMES: usize = 20;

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

impl Strictness {
    pub(super) fn check_fields(self, unused: &[String]) -> Answer<()> {
        unused.iter().try_for_each(|field| self.check("field", field))
    }

    /// Checks the query, and the body of a request that never has one.
    pub(super) fn check_request(self, request: &Request, takes: TakesParameter) -> Answer<()> {
        for (name, _) in url::form_urlencoded::parse(request.uri().query().unwrap_or_default().as_bytes()) {
            if !takes(&name) {
                self.check("query parameter", &name)?;
            }
        }
        if request.method() == Method::GET && !request.body().is_end_stream() {
            self.check("field", WHOLE_BODY)?;
        }
        Ok(())
    }

    fn check(self, kind: &'static str, name: &str) -> Answer<()> {
        let name = shorten(name);
        if self == Strictness::Strict {
            return Err(Problem::invalid(format!(
                "this call does not use the {kind} \"{name}\"; nothing was changed; remove it"
            )));
        }
        if is_due_for_the_log(kind, &name) {
            tracing::warn!(
                ?name,
                "a request has an unused {kind}, which is ignored; --strict would reject it"
            );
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

fn is_due_for_the_log(kind: &'static str, name: &str) -> bool {
    struct Logged {
        since: Option<Instant>,
        names: BTreeSet<(&'static str, String)>,
    }
    static LOGGED: Mutex<Logged> = Mutex::new(Logged { since: None, names: BTreeSet::new() });
    let mut logged = LOGGED.lock();
    if logged.since.is_none_or(|since| since.elapsed() > LOG_INTERVAL) {
        *logged = Logged { since: Some(Instant::now()), names: BTreeSet::new() };
    }
    logged.names.len() < MAX_LOGGED_NAMES && logged.names.insert((kind, name.to_owned()))
}
