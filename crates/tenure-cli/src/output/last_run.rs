//! The last run of a run-once job, as text and as JSON.

use std::fmt;
use std::time::Duration;

use serde::Serialize;
use tenure::engine::View;
use tenure::{LastRun, RunState};

use crate::output::duration;
use crate::output::holder::Host;
use crate::output::json;
use crate::output::names::quoted;

/// The host, the start and the outcome of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct RunSummary {
    /// `running`, `done` or `failed`.
    pub(crate) state: &'static str,
    /// `None` if the store could not date the run.
    pub(crate) started_ago_ms: Option<u64>,
    #[serde(flatten)]
    pub(crate) host: Host,
    pub(crate) tick: Option<String>,
}

impl RunSummary {
    pub(crate) fn of(last: &LastRun) -> RunSummary {
        let host = Host::parse(Some(&last.host));
        let state = match last.state {
            RunState::Running => "running",
            RunState::Done => "done",
            RunState::Failed => "failed",
        };
        let started_ago_ms = Some(json::millis(last.started_ago));
        RunSummary { state, started_ago_ms, host, tick: last.tick.clone() }
    }

    /// Summarizes the run record of a key, if it has one.
    pub(crate) fn of_view(view: &View, engine: &str) -> Option<RunSummary> {
        let summary = RunSummary::of(&view.last_run()?);
        // Only etcd can lack a clock. It then reports an age of zero, which it never does otherwise.
        let is_undated = engine == "etcd" && view.record.as_ref().is_some_and(|(_, age)| age.is_zero());
        Some(if is_undated { RunSummary { started_ago_ms: None, ..summary } } else { summary })
    }

    /// Whether two summaries are equal except for the elapsed time.
    pub(crate) fn is_equivalent(&self, other: &RunSummary) -> bool {
        *self == RunSummary { started_ago_ms: self.started_ago_ms, ..other.clone() }
    }
}

/// The text continues a sentence that begins with "the last run".
impl fmt::Display for RunSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.started_ago_ms {
            Some(millis) => write!(f, "started {} ago", duration::brief(Duration::from_millis(millis)))?,
            None => f.write_str("started at an unknown time")?,
        }
        write!(f, " by {}", self.host.describe().as_deref().unwrap_or("an unknown client"))?;
        // The tick of a daily or cron job is not the user's, and only repeats the start.
        if let Some(tick) = self.tick.as_ref().filter(|tick| !(tick.contains("Z[") && tick.ends_with(']'))) {
            write!(f, " for tick {}", quoted(tick))?;
        }
        f.write_str(match self.state {
            "running" => " and is still running",
            "done" => " and succeeded",
            _ => " and failed",
        })
    }
}

#[cfg(test)]
mod tests {
    use tenure::engine::{Record, Wake};

    use super::*;

    #[test]
    fn a_run_that_etcd_could_not_date_does_not_appear_as_recent() {
        let mut view = View::new(Vec::new(), Wake::never());
        view.record = Some((Record(b"run1 done 5000 42@db-1 7".to_vec()), Duration::ZERO));
        let summary = RunSummary::of_view(&view, "etcd").unwrap();
        assert!(summary.to_string().starts_with("started at an unknown time by process 42"), "{summary}");
        assert!(json::line(&summary).contains(r#""started_ago_ms":null"#));
        assert_eq!(RunSummary::of_view(&view, "memory").unwrap().started_ago_ms, Some(5000));
    }

    #[test]
    fn a_run_is_summarized() {
        let last = LastRun {
            state: RunState::Done,
            started_ago: Duration::from_secs(725),
            host: "42@web-1".to_owned(),
            tick: Some("2026-12-17T02:00".to_owned()),
        };
        let expected =
            "started 12m05s ago by process 42 on web-1 for tick \"2026-12-17T02:00\" and succeeded";
        let summary = RunSummary::of(&last);
        assert_eq!(summary.to_string(), expected);
        assert_eq!(
            json::line(&summary),
            r#"{"v":1,"state":"done","started_ago_ms":725000,"host":"web-1","pid":42,"tick":"2026-12-17T02:00"}"#
        );
        let later = LastRun { started_ago: Duration::from_secs(800), ..last.clone() };
        assert!(summary.is_equivalent(&RunSummary::of(&later)));
        let failed =
            RunSummary::of(&LastRun { state: RunState::Failed, tick: None, host: "x".into(), ..last });
        assert_eq!(failed.to_string(), "started 12m05s ago by x and failed");
        assert!(!summary.is_equivalent(&failed));
    }
}
