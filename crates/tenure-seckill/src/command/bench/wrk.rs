//! Runs `wrk`, which generates requests at a fraction of the CPU cost of this command's own client.

use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::time::Duration;

use tempfile::NamedTempFile;

use super::node::{Node, one_unit_of};
use crate::Result;

const CONNECTIONS: usize = 64;

#[derive(Clone)]
pub(super) struct Wrk {
    pub(super) method: &'static str,
    pub(super) url: String,
    body: String,
    /// The requests use these `Authorization` headers in turn.
    authorizations: Vec<String>,
    pub(super) connections: usize,
    /// Zero means as many as possible.
    pub(super) per_second: f64,
    duration: Duration,
}

/// What `wrk` achieved.
pub(super) struct Throughput {
    pub(super) requests: f64,
    pub(super) per_second: f64,
    /// The responses with a status below 400.
    pub(super) successes_per_second: f64,
}

pub(super) fn is_installed() -> bool {
    static IS_INSTALLED: LazyLock<bool> = LazyLock::new(|| {
        Command::new("wrk").arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok()
    });
    *IS_INSTALLED
}

impl Wrk {
    /// Orders one unit of an item as fast as possible, in the name of one buyer after another.
    pub(super) fn orders(node: &Node, sale: &str, item: &str, buyers: usize, duration: Duration) -> Wrk {
        Wrk {
            method: "POST",
            url: format!("{}/sales/{sale}/orders", node.url),
            body: one_unit_of(item).to_string(),
            authorizations: (0..buyers)
                .map(|buyer| node.shop.buyer_authorization(&format!("wrk-{buyer}")))
                .collect(),
            connections: CONNECTIONS,
            per_second: 0.0,
            duration,
        }
    }

    pub(super) async fn run(self) -> Result<Throughput> {
        tokio::task::spawn_blocking(move || self.run_blocking()).await?
    }

    fn run_blocking(self) -> Result<Throughput> {
        let script = NamedTempFile::new()?;
        std::fs::write(&script, include_str!("wrk.lua"))?;
        let authorizations = NamedTempFile::new()?;
        std::fs::write(&authorizations, self.authorizations.join("\n"))?;
        let mut wrk = Command::new("wrk");
        wrk.args(["--threads", "1", "--timeout", "30", "--connections", &self.connections.to_string()]);
        wrk.args(["--duration", &self.duration.as_secs().to_string(), "--script"]).arg(script.path());
        wrk.args([&self.url, "--", self.method, &self.body, &self.per_second.to_string()])
            .arg(authorizations.path());
        let output = wrk.stdin(Stdio::null()).output()?;
        parse(&String::from_utf8_lossy(&output.stdout))
            .ok_or_else(|| format!("wrk failed: {}", String::from_utf8_lossy(&output.stderr).trim()).into())
    }
}

fn parse(output: &str) -> Option<Throughput> {
    let line = output.lines().find_map(|line| line.strip_prefix("RESULT "))?;
    let numbers: Vec<f64> = line.split(' ').map(|number| number.parse().ok()).collect::<Option<_>>()?;
    let [requests, failures, microseconds] = numbers[..] else { return None };
    let seconds = microseconds / 1e6;
    Some(Throughput {
        requests,
        per_second: requests / seconds,
        successes_per_second: (requests - failures) / seconds,
    })
}
