//! `tenure judge`: checks a history that `tenure torture --save` recorded. This module also defines that file's header.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use serde::{Deserialize, Serialize};
use tenure::engine::refresh_interval;
use tenure_lab::judge::{Expectations, History, saved};
use tenure_lab::work::longest_term;

use super::history_lines::HistoryLines;
use super::report::{self, Format};
use crate::args::heading;
use crate::exit::{Exit, Failure};

/// The end of `--help`.
pub(crate) const HELP: &str = "\
Examples:
  tenure judge history.jsonl
  tenure judge history.jsonl --report history.html

Exit statuses:
  0      all guarantees held
  1      a guarantee was violated
  64     invalid usage
  69     the history is incomplete or cannot be read, or the report cannot be
         written";

/// `tenure judge`.
#[derive(Args)]
pub(crate) struct Judge {
    /// The file that `tenure torture --save` wrote.
    file: PathBuf,

    /// Write an HTML report with a timeline to FILE.
    #[arg(long, value_name = "FILE", help_heading = heading::OUTPUT)]
    report: Option<PathBuf>,

    /// Print the report as JSON.
    #[arg(long, help_heading = heading::OUTPUT)]
    json: bool,
}

/// Runs `tenure judge`.
pub(crate) fn judge(args: &Judge) -> Result<Exit, Failure> {
    let format = if args.json { Format::Json } else { Format::Text };
    let checked = RunInfo::load(&args.file).map_err(Into::into);
    let checked =
        checked.and_then(|(info, history)| report::show(&info, &history, format, args.report.as_deref()));
    checked.map_err(|error| Exit::Unavailable.because(format!("judge: {}: {error}", args.file.display())))
}

/// The metadata of a run. The serialized names are part of the file format.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct RunInfo {
    pub(super) engine: String,
    #[serde(rename = "term_ms")]
    pub(super) ttl_ms: u64,
    /// The longest acceptable wait while no fault is in effect.
    #[serde(rename = "patience_ms")]
    pub(super) max_wait_ms: u64,
    /// The command line that repeats the run.
    pub(super) again: String,
    /// How many times each fault was injected.
    pub(super) faults: BTreeMap<String, usize>,
    /// The faults that were skipped, with the reasons.
    pub(super) spared: Vec<String>,
}

/// The first line of a saved history.
#[derive(Serialize, Deserialize)]
struct Header {
    #[serde(flatten)]
    info: RunInfo,
    /// The number of lines that follow. Released versions do not write it.
    lines: Option<usize>,
}

impl RunInfo {
    pub(super) fn save(&self, history: &History, file: &Path) -> io::Result<()> {
        let mut lines: Vec<String> = saved::lines(history).collect();
        lines.insert(0, serde_json::to_string(&Header { info: self.clone(), lines: Some(lines.len()) })?);
        std::fs::write(file, lines.join("\n") + "\n")
    }

    fn load(file: &Path) -> io::Result<(RunInfo, History)> {
        let mut lines = HistoryLines::open(file)?;
        let header = lines.next().transpose()?.unwrap_or_default();
        let Header { info, lines: expected } = serde_json::from_str(&header).map_err(|error| {
            io::Error::other(format!("the file is not a history from `tenure torture`: {error}"))
        })?;
        let mut reading = Ok(());
        let events = lines.map_while(|line| line.map_err(|error| reading = Err(error)).ok());
        let mut found = 0;
        let history = saved::read_stream(events.inspect(|_| found += 1)).map_err(io::Error::other);
        reading?;
        let history = history?;
        if found < expected.unwrap_or(1) {
            return Err(io::Error::other(format!(
                "the history is incomplete: it ends after line {}",
                found + 1
            )));
        }
        Ok((info, history))
    }

    pub(super) fn expectations(&self) -> Expectations {
        let ttl = longest_term(Duration::from_millis(self.ttl_ms));
        Expectations {
            // A waiter that is paused or disconnected loses its position.
            fifo: false,
            term: ttl,
            refresh: refresh_interval(ttl),
            request_limit: Duration::from_secs(2),
            slack: Duration::from_secs(1),
            patience: Duration::from_millis(self.max_wait_ms),
            woken_in_vain: 0,
        }
    }
}
