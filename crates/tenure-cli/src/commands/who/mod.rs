//! `tenure who`: lists the locks that are held, and their holders.

use std::collections::BTreeMap;

use clap::Args;
use futures_util::StreamExt as _;
use futures_util::stream;
use tenure::engine::View;
use tenure::{Guarantees, Key, Tenure};

use crate::args::engine_url::EngineArgs;
use crate::args::heading;
use crate::client::retry::RetryBudget;
use crate::client::session::Session;
use crate::cloud;
use crate::exit::{Exit, Failure};
use crate::output::names::quoted;
use crate::output::{json, log, streams};

pub(crate) mod row;
mod table;
mod watch;

use row::Row;

/// How many keys are inspected concurrently.
const CONCURRENT_LOOKUPS: usize = 64;

/// The end of `--help`.
pub(crate) const HELP: &str = "\
Examples:
  tenure who                              # all locks that are held
  tenure who jobs/nightly                 # one key
  tenure who --starts-with jobs/ --watch  # show changes until Ctrl-C
  tenure who --json | jq -r .key          # one JSON object per line
  tenure who --physical jobs/nightly      # also its names in the store

SINCE is the time of the acquisition on the holder's clock, and LEFT is the remaining TTL. On SQLite, a lock \
that has been renewed lasts as long as its process, and LEFT is `until exit`. ZooKeeper does not report the \
remaining time, so LEFT is `with session`. For the KEY of a run-once job, the last run is also shown; \
`tenure jobs` has more. If no lock is held, a message on standard error says so. On Kubernetes and S3, a message \
there names the server and the namespace or bucket.

Exit statuses:
  0      success, even if no lock is held
  64     invalid usage or input
  69     the store is unavailable or rejected the request, or the key is not a
         lock
  141    standard output was closed
  128+N  interrupted by signal N";

/// `tenure who`.
#[derive(Args)]
pub(crate) struct Who {
    #[command(flatten)]
    engine: EngineArgs,

    /// Show only this key, even if its holder is not a Tenure client.
    #[arg(value_name = "KEY", conflicts_with = "starts_with")]
    key: Option<String>,

    /// Show only keys that start with TEXT.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true,
          help_heading = heading::FILTERS)]
    starts_with: String,

    /// Show at most NUMBER keys.
    #[arg(long, value_name = "NUMBER", default_value_t = 1000, help_heading = heading::FILTERS)]
    limit: usize,

    /// Print one JSON object per line instead of a table.
    #[arg(long, help_heading = heading::OUTPUT)]
    json: bool,

    /// Also show the names under which the store keeps each key.
    #[arg(long, help_heading = heading::OUTPUT)]
    physical: bool,

    /// Keep showing changes until a signal arrives or the output is closed.
    #[arg(long, help_heading = heading::OUTPUT)]
    watch: bool,
}

/// The locks that are held at one time. A key that the user named is included even if it is free.
pub(crate) struct Snapshot {
    rows: BTreeMap<Key, Row>,
    /// False if the limit cut the list short.
    complete: bool,
    /// Whether the environment, and not only the URL, decides which store was asked.
    has_location: bool,
    guarantees: Guarantees,
    /// For a named key, completes when the key may have changed.
    wake: Option<tenure::engine::Wake>,
}

/// Runs `tenure who`.
pub(crate) async fn who(args: Who) -> Result<Exit, Failure> {
    let mut session = Session::open(&args.engine, args.key.as_deref(), RetryBudget::NONE).await?;
    let outcome = if args.watch {
        streams::while_output_is_open(
            &mut session.signals,
            watch::watch(&args, &session.tenure, &session.engine),
        )
        .await
    } else {
        print_once(&args, &mut session).await
    };
    Ok(session.close(outcome).await)
}

async fn print_once(args: &Who, session: &mut Session) -> Result<Exit, Failure> {
    let snapshot = session.signals.interrupt(snapshot(args, &session.tenure)).await??;
    let text = if args.json { json::lines(snapshot.rows.values()) } else { snapshot.table(args) };
    if !text.is_empty() {
        streams::print(&text)?;
    }
    if let Some(remark) = snapshot.remark(args, &session.engine) {
        log::message(&remark);
    }
    Ok(Exit::OK)
}

/// Inspects the named key, or all keys that are held.
async fn snapshot(args: &Who, tenure: &Tenure) -> tenure::Result<Snapshot> {
    let guarantees = tenure.guarantees().clone();
    let engine = guarantees.engine;
    let has_location = cloud::location(tenure).is_some();
    let row = |key: &Key, view: &View| {
        let row = Row::of(key, engine, view);
        (key.clone(), if args.physical { row.with_physical_names(view) } else { row })
    };
    if let Some(name) = &args.key {
        let key = Key::new(name)?;
        let view = tenure.inspect(&key).await?;
        let rows = [row(&key, &view)].into();
        return Ok(Snapshot { rows, complete: true, has_location, guarantees, wake: Some(view.wake) });
    }
    let listing = tenure.list_held(&args.starts_with, args.limit).await?;
    let lookups = listing.keys.iter().map(|key| async move { (key, tenure.inspect(key).await) });
    let mut lookups = stream::iter(lookups).buffered(CONCURRENT_LOOKUPS);
    let mut rows = BTreeMap::new();
    while let Some((key, view)) = lookups.next().await {
        let view = match view {
            // The key has become something other than a lock since it was listed.
            Err(error) if error.kind() == tenure::ErrorKind::NotALock => continue,
            view => view?,
        };
        // The key may have been released since it was listed.
        if !view.holders.is_empty() {
            rows.extend([row(key, &view)]);
        }
    }
    Ok(Snapshot { rows, complete: listing.complete, has_location, guarantees, wake: None })
}

impl Snapshot {
    fn table(&self, args: &Who) -> String {
        if let Some(Row { key, holders, waiting: 0, last_run: Some(last_run), .. }) =
            self.rows.values().next()
            && args.key.is_some()
            && holders.is_empty()
            && !args.physical
        {
            return format!("{}: the last run {last_run}", quoted(key));
        }
        let has_content = |row: &&Row| args.physical || !row.holders.is_empty() || row.last_run.is_some();
        let shown: Vec<&Row> = self.rows.values().filter(has_content).collect();
        if shown.is_empty() { String::new() } else { table::of(&shown, &self.guarantees) }
    }

    /// Explains an empty or truncated table, and names the store if the user cannot tell it from the URL.
    fn remark(&self, args: &Who, engine: &str) -> Option<String> {
        if !self.complete {
            let limit = args.limit;
            return Some(format!(
                "only {limit} keys are shown, but there are more; pass --starts-with or --limit"
            ));
        }
        if self.rows.values().any(|row| !row.holders.is_empty()) {
            return (self.has_location && !args.json).then(|| format!("these locks are on {engine}"));
        }
        let message = match &args.key {
            Some(key) => format!("no client holds {}", quoted(key)),
            None if args.starts_with.is_empty() => "no locks are held".to_owned(),
            None => format!("no locks that start with {} are held", quoted(&args.starts_with)),
        };
        Some(format!("{message} on {engine}"))
    }
}
