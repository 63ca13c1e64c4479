//! `tenure prune`: removes expired run records, and the rows of unused keys.

use std::time::Duration;

use clap::Args;
use serde::Serialize;

use crate::args::engine_url::{EngineUrl, UrlArgs, is_database};
use crate::args::{duration, heading};
use crate::client::session;
use crate::cloud;
use crate::exit::{Exit, Failure};
use crate::output::{json, streams};

/// The end of `--help`.
pub(crate) const HELP: &str = "\
Examples:
  tenure prune postgres://db/app
  tenure prune mysql://db/app --idle 7d --json
  tenure prune zk://zk1,zk2,zk3/locks

Prune removes the records of run-once jobs that have expired according to --keep-for. It never removes the record of \
a running job, or a record without an expiry.

PostgreSQL and MySQL also keep a row for every key that was ever locked, so that the key's fencing tokens keep increasing. With \
short-lived keys, such as one per order, these rows accumulate. Before prune removes them, it raises the minimum \
token above theirs, so no token sequence restarts.

Idle rate limits are removed too, and count as keys.

Kubernetes keeps a Lease for every key, and prune deletes the unused ones. S3 keeps an object for every key, but \
cannot be pruned; use a lifecycle rule there. The other engines keep nothing about unused keys.

Pruning does not affect held locks. A request for a new or an idle key may wait briefly while rows are deleted.

Exit statuses:
  0      success, even if there was nothing to prune
  64     invalid usage or input, the schema is missing, or the store cannot be
         pruned
  69     the store is unavailable or rejected the request";

/// `tenure prune`.
#[derive(Args)]
pub(crate) struct Prune {
    #[command(flatten)]
    url: UrlArgs,

    /// Remove only keys that have had no holder or waiter for DURATION. This does not apply to run records.
    #[arg(long, value_name = "DURATION", default_value = "30d", value_parser = duration::non_negative,
          help_heading = heading::FILTERS)]
    idle: Duration,

    /// Print the result as JSON.
    #[arg(long, help_heading = heading::OUTPUT)]
    json: bool,
}

/// The JSON output.
#[derive(Serialize)]
struct Line<'a> {
    url: &'a str,
    removed: u64,
    removed_records: u64,
}

/// Runs `tenure prune`.
pub(crate) async fn prune(args: Prune) -> Result<Exit, Failure> {
    let text = session::run_with_url(&args.url, "prune", async |url| execute(&args, url).await).await?;
    streams::print(&text)?;
    Ok(Exit::OK)
}

/// Returns the text to print.
async fn execute(args: &Prune, url: &EngineUrl) -> tenure::Result<String> {
    let tenure = tenure::connect(&url.for_one_lock()).await?;
    let has_records = tenure.guarantees().run_records;
    let pruned = tenure.prune(args.idle).await;
    // This client holds no locks, so nothing depends on the close.
    let _ = tenure.close().await;
    let pruned = pruned?;
    if args.json {
        let url = &url.to_string();
        return Ok(json::line(&Line { url, removed: pruned.keys, removed_records: pruned.records }));
    }
    let records = counted(pruned.records, "expired run record");
    Ok(if is_database(url.secret()) || cloud::name_of(url.secret()).is_some() {
        format!("removed {} and {records} from {url}", counted(pruned.keys, "key"))
    } else if has_records {
        format!("removed {records} from {url}")
    } else {
        format!("{url} needs no pruning")
    })
}

fn counted(count: u64, noun: &str) -> String {
    let ending = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{ending}")
}
