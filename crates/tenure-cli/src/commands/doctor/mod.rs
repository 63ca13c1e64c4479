//! `tenure doctor`: finds store settings that make locks unsafe or slow, and suggests fixes.
//!
//! There is one module of checks per store. The levels of the findings are part of the JSON output and must
//! stay stable. [`check`] has the names.

mod check;
mod clock;
mod cloud;
mod etcd;
mod finding;
mod latency;
mod neighbors;
mod redis;
mod replication;
mod server;
mod settings;
mod show;
mod sql;
mod sqlite;
mod zookeeper;

use std::time::Duration;

use clap::Args;
use rand::RngExt;
use serde::Serialize;
use tenure::internals::redact::{self, Redactor};
use tenure::{Error, Tenure};

use self::check::Check;
use self::finding::{Finding, Level};
use crate::args::engine_url::{EngineUrl, UrlArgs};
use crate::args::{duration, heading};
use crate::client::session;
use crate::exit::{Exit, Failure};
use crate::output::{json, streams};

type Result<T, E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

/// The timeout for one request to a server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The end of `--help`.
pub(crate) const HELP: &str = "\
Examples:
  tenure doctor redis://127.0.0.1:6379
  tenure doctor --ttl 5s --fail-on warning --json etcd://a,b,c

The doctor reads the store's settings, and changes none of them. To measure latency, it acquires and releases a \
dedicated lock for two seconds. On Kubernetes and S3, it also lets concurrent writes compete for dedicated records.

Exit statuses:
  0      no finding is at or above the level of --fail-on
  1      a finding is at or above that level
  64     invalid usage or input
  69     the store is unavailable or rejected the request";

/// `tenure doctor`.
#[derive(Args)]
pub(crate) struct Doctor {
    #[command(flatten)]
    url: UrlArgs,

    /// Check whether TTL is long enough for the store's latency [default: the URL's ttl, or 30s]
    #[arg(long, value_name = "TTL", value_parser = duration::positive)]
    ttl: Option<Duration>,

    /// Exit with status 1 if any finding is at or above LEVEL.
    #[arg(long, value_enum, value_name = "LEVEL", default_value_t = Level::Error)]
    fail_on: Level,

    /// Print the report as JSON.
    #[arg(long, help_heading = heading::OUTPUT)]
    json: bool,
}

#[derive(Serialize)]
#[serde(tag = "kind", rename = "doctor")]
struct Report {
    url: String,
    engine: &'static str,
    findings: Vec<Finding>,
    roundtrip_p50_us: u128,
    roundtrip_p99_us: u128,
    roundtrip_max_us: u128,
    #[serde(rename = "term_ms")]
    ttl_ms: u64,
    #[serde(rename = "shortest_safe_term_ms")]
    shortest_safe_ttl_ms: u64,
}

/// Runs `tenure doctor`.
pub(crate) async fn doctor(args: Doctor) -> Result<Exit, Failure> {
    let report = session::run_with_url(&args.url, "doctor", async |url| examine(url, args.ttl).await).await?;
    streams::print(&if args.json { json::line(&report) } else { show::text(&report) })?;
    Ok(Exit::Status(u8::from(report.findings.iter().any(|finding| finding.level >= args.fail_on))))
}

async fn examine(url: &EngineUrl, ttl: Option<Duration>) -> Result<Report, Error> {
    let mut builder = Tenure::builder().url(url.secret());
    // Nobody else uses the lock that measures the latency, so its loss would do no harm.
    if url.secret().starts_with("redis") {
        builder = builder.parameter("restart_wait", "0").parameter("accept", "eviction");
    } else if url.secret().starts_with("redlock") {
        builder = builder.parameter("accept", "eviction");
    }
    let tenure = match builder.connect().await {
        Err(error) if error.is_schema_missing() => return report_missing_keys(url, ttl, error).await,
        connected => connected?,
    };
    let mut findings = check_store(url.secret(), &tenure).await;
    findings.extend(sql::unique_keys(url.secret()).await);
    if tenure::internals::Url::read(url.secret()).is_ok_and(|url| url.parameter("verify") == Some("no")) {
        let why =
            "An attacker on the network can impersonate the server, read the password and grant any lock.";
        let advice =
            "Replace verify=no with ca=PATH, where PATH is the server's certificate or its authority.";
        findings.push(Level::Warning.finding(
            Check::Certificate,
            "the server's certificate is not verified",
            why,
            advice,
        ));
    }
    findings.extend(check_parameters(url.secret()));
    let ttl = ttl.unwrap_or(tenure.default_ttl());
    let key = format!("tenure-doctor/{:08x}", rand::rng().random::<u32>());
    let latency = latency::measure(&tenure, &key, &mut findings).await?;
    findings.extend(latency.check_ttl(ttl));
    if let Some(store) = crate::cloud::store(&tenure) {
        findings.extend(cloud::examine(url.secret(), &tenure, store, &key).await);
    }
    let engine = tenure.guarantees().engine;
    // A lock that cannot be released expires with its TTL, and the findings explain the failure.
    let _ = tenure.close().await;
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.level));
    Ok(Report {
        url: url.to_string(),
        engine,
        findings,
        roundtrip_p50_us: latency.p50.as_micros(),
        roundtrip_p99_us: latency.p99.as_micros(),
        roundtrip_max_us: latency.max.as_micros(),
        ttl_ms: json::millis(ttl),
        shortest_safe_ttl_ms: json::millis(latency.shortest_ttl),
    })
}

/// Reports the missing keys that may have kept the client from connecting. If there are none, fails with `error`.
async fn report_missing_keys(url: &EngineUrl, ttl: Option<Duration>, error: Error) -> Result<Report, Error> {
    let Some(finding) = sql::unique_keys(url.secret()).await.filter(|finding| finding.level == Level::Error)
    else {
        return Err(error);
    };
    Ok(Report {
        url: url.to_string(),
        engine: error.context().engine.unwrap_or_default(),
        findings: vec![finding],
        roundtrip_p50_us: 0,
        roundtrip_p99_us: 0,
        roundtrip_max_us: 0,
        ttl_ms: json::millis(ttl.unwrap_or(tenure::DEFAULT_TTL)),
        shortest_safe_ttl_ms: 0,
    })
}

/// Names the parameters of other drivers that have no effect.
fn check_parameters(url: &str) -> Option<Finding> {
    let ignored = redact::ignored_parameters(url);
    (!ignored.is_empty()).then(|| {
        Level::Note.finding(
            Check::Parameters,
            format!("these parameters of the URL are ignored: {}", ignored.join(", ")),
            "They configure another driver, and have no effect on Tenure.",
            "Use timeout= for Tenure's timeout. On PostgreSQL, only schema= selects the schema of the locks.",
        )
    })
}

/// Checks the store's settings. A failure to read them is only a finding, because locks may work regardless.
async fn check_store(url: &str, tenure: &Tenure) -> Vec<Finding> {
    let scheme = url.split_once(':').map_or("", |(scheme, _)| scheme);
    let found = match scheme {
        "postgres" | "postgresql" | "mysql" => sql::examine(url, tenure.guarantees()).await,
        "sqlite" => sqlite::examine(url),
        "etcd" | "etcds" => etcd::examine(url, tenure).await,
        "zk" | "zks" => blocking(url, zookeeper::examine).await,
        // Their checks run last, because they also delete the record of the measured lock.
        "kubernetes" | "s3" => Ok(Vec::new()),
        "memory" => Ok(vec![Level::Error.finding(
            Check::Store,
            "memory: provides mutual exclusion only among the tasks of one client",
            "Each process has a separate store.",
            "Use a store that your processes share.",
        )]),
        _ => blocking(url, redis::examine).await,
    };
    found.unwrap_or_else(|error| {
        vec![Level::Note.finding(
            Check::Settings,
            format!("the settings could not be read: {}", Redactor::new(url).text(&error.to_string())),
            "Locks work without this permission, but the settings that they depend on were not checked.",
            "Run doctor as a user who may read the settings, or ask the server's administrator.",
        )]
    })
}

/// Runs blocking checks on another thread.
async fn blocking(url: &str, examine: fn(&str) -> Result<Vec<Finding>>) -> Result<Vec<Finding>> {
    let url = url.to_owned();
    tokio::task::spawn_blocking(move || examine(&url)).await?
}
