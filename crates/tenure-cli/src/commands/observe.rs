//! `tenure observe`: prints the leader of an election, and each change, as JSON.

use std::pin::pin;

use clap::Args;
use futures_util::StreamExt as _;
use serde::Serialize;
use tenure::{ErrorKind, Leader, Tenure};

use crate::args::engine_url::EngineArgs;
use crate::client::election::is_final;
use crate::client::retry::{FOREVER, OUTAGE_RETRY_DELAY, RetryBudget, announce};
use crate::client::seen_errors::SeenErrors;
use crate::client::session::Session;
use crate::errors;
use crate::exit::{Exit, Failure};
use crate::output::holder::{Host, Value};
use crate::output::json::{self, EventHeader};
use crate::output::streams;

/// The end of `--help`.
pub(crate) const HELP: &str = "\
Examples:
  tenure observe api                           # the leader, then each change
  tenure observe api | head -n 1               # only the current leader
  tenure observe api | jq --unbuffered .value  # the leader's --value

The output is one JSON object per line. The event is `leader`, `nobody`, or `unknown` while the store is \
unavailable. Every object has the fields `v`, `event`, `at`, `key` and `engine`. Changes in quick succession may \
be reported as one. The command runs until it receives a signal or its output is closed.

Exit statuses:
  64     invalid usage or input
  69     the store rejected the request, or the key is not a lock
  141    standard output was closed
  128+N  interrupted by signal N";

/// `tenure observe`.
#[derive(Args)]
pub(crate) struct Observe {
    #[command(flatten)]
    engine: EngineArgs,

    /// The name of the election, as passed to `tenure elect`.
    #[arg(value_name = "KEY")]
    key: String,
}

#[derive(Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
enum Event {
    Leader {
        #[serde(flatten)]
        header: EventHeader,
        /// `None` if the holder is not a Tenure client.
        owner: Option<String>,
        #[serde(flatten)]
        host: Host,
        #[serde(flatten)]
        value: Option<Value>,
    },
    Nobody(EventHeader),
    Unknown {
        #[serde(flatten)]
        header: EventHeader,
        error: String,
    },
}

impl Event {
    fn of(observed: &tenure::Result<Option<Leader>>, header: EventHeader) -> Event {
        match observed {
            Ok(Some(Leader { owner, host, value })) => {
                let owner = owner.map(|owner| owner.to_string());
                Event::Leader { header, owner, host: Host::parse(host.as_deref()), value: Value::of(value) }
            }
            Ok(None) => Event::Nobody(header),
            Err(error) => Event::Unknown { header, error: errors::describe(error) },
        }
    }
}

/// Runs `tenure observe`.
pub(crate) async fn observe(args: Observe) -> Result<Exit, Failure> {
    let mut session = Session::open(&args.engine, [&args.key], RetryBudget::UNLIMITED).await?;
    let outcome =
        streams::while_output_is_open(&mut session.signals, print_changes(&session.tenure, &args.key)).await;
    Ok(session.close(outcome).await)
}

/// Writes a line for each change, until an error occurs that retrying cannot fix.
async fn print_changes(tenure: &Tenure, key: &str) -> Result<Exit, Failure> {
    let mut has_read = false;
    let mut is_unknown = false;
    let mut seen = SeenErrors::default();
    loop {
        // The library's stream ends after some errors and hides others, so each error gets a new stream.
        let mut changes = pin!(tenure.election(key).observe());
        let error = loop {
            match changes.next().await {
                Some(Ok(leader)) => print_event(tenure, key, &Ok(leader)).await?,
                Some(Err(error)) => break error,
                None => return Ok(Exit::Internal),
            }
            has_read = true;
            is_unknown = false;
            seen.clear();
        };
        let is_outage = matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Internal);
        let must_exit = if has_read { is_final(&error, tenure.guarantees()) } else { !is_outage };
        let is_new = seen.insert(&error);
        // An outage is one event, however its symptoms change. Any other error is a reply of the store.
        if must_exit || !is_unknown || (is_new && !is_outage) {
            print_event(tenure, key, &Err(error.clone())).await?;
            is_unknown = true;
        } else if is_new {
            announce(&error, FOREVER);
        }
        if must_exit {
            return Err(error.into());
        }
        tokio::time::sleep(OUTAGE_RETRY_DELAY).await;
    }
}

async fn print_event(
    tenure: &Tenure,
    key: &str,
    observed: &tenure::Result<Option<Leader>>,
) -> Result<(), Failure> {
    // A full pipe must not block the handling of signals.
    streams::writable().await;
    let engine = tenure.guarantees().engine;
    let header = EventHeader { at: json::now(), key: key.to_owned(), engine };
    streams::print(&json::line(&Event::of(observed, header)))
}

#[cfg(test)]
mod tests {
    use tenure::Error;
    use tenure::engine::Owner;

    use super::*;

    #[test]
    fn golden_lines() {
        let leader = |value: &[u8]| {
            let owner = Some(Owner::from_id(0xab));
            let host = Some("42@db-1".to_owned());
            Ok(Some(Leader { value: value.to_vec(), owner, host }))
        };
        let who = r#","owner":"000000000000000000000000000000ab","host":"db-1","pid":42"#;
        let table = [
            (leader(b"http://a"), "leader", format!(r#"{who},"value":"http://a""#)),
            (leader(&[0xff]), "leader", format!(r#"{who},"value_base64":"/w==""#)),
            (leader(b""), "leader", who.to_owned()),
            (Ok(None), "nobody", String::new()),
            (Err(Error::new(ErrorKind::Unavailable, "x")), "unknown", r#","error":"x""#.to_owned()),
        ];
        for (observed, event, rest) in table {
            let header = EventHeader { at: "2025".to_owned(), key: "k".to_owned(), engine: "redis" };
            let line = json::line(&Event::of(&observed, header));
            let start = format!(r#"{{"v":1,"event":"{event}","at":"2025","key":"k","engine":"redis""#);
            assert_eq!(line, format!("{start}{rest}}}"));
        }
    }
}
