//! The responses that one read of the store gives.

use std::time::SystemTime;

use hyper::StatusCode;
use hyper::body::Bytes;
use tenure::{JobStatus, RunState};

use super::{Entry, Runs};
use crate::commands::jobs::prometheus::Exposition;
use crate::commands::jobs::statuses::Reading;
use crate::commands::jobs::table::{HEADINGS, NONE, cells, cells_without_record};
use crate::exit::Failure;
use crate::output::columns;
use crate::output::names::{escape_markup, metric_label, quoted};

const RUNS: &str = "tenure_cron_runs_total";
const UNREADABLE: &str =
    "The store cannot be read, so the state of the jobs is unknown. The runner's log has the cause.";

pub(super) struct Row {
    key: String,
    status: Option<JobStatus>,
    is_unreadable: bool,
    /// Why this runner cannot attempt the job.
    obstacle: Option<String>,
    runs: Runs,
}

impl Row {
    pub(super) fn new(
        Entry { job, has_attempt_failed, is_attempting, runs }: Entry,
        reading: Reading,
    ) -> Row {
        let is_unreadable = reading.is_err();
        let status = reading.ok().flatten();
        // An attempt reports only after its run, so the failure of the previous one may have passed.
        let is_running =
            is_attempting && status.as_ref().is_some_and(|status| status.state == RunState::Running);
        let reason = match status.as_ref().and_then(|status| job.conflicting_zone(status.schedule.as_ref()?))
        {
            Some(zone) => Some(format!(
                "its record has the time zone {zone}; use that zone, or add --change-tz to its comment"
            )),
            None if is_unreadable => {
                Some("its record cannot be read, and the runner's log has the cause".to_owned())
            }
            None if job.lacks_shell() => Some("its shell cannot be started".to_owned()),
            None => (has_attempt_failed && !is_running).then(|| "the runner's log has the cause".to_owned()),
        };
        let obstacle =
            reason.map(|reason| format!("This runner cannot attempt {}: {reason}.", quoted(&job.key)));
        Row { key: job.key, status, is_unreadable, obstacle, runs }
    }

    fn is_well(&self) -> bool {
        self.obstacle.is_none() && self.status.as_ref().is_some_and(|status| !status.needs_attention())
    }

    /// Returns the one status that leads the row on the page. As in the metrics, what is unknown has failed.
    fn verdict(&self) -> &'static str {
        match self.status.as_ref().filter(|_| self.obstacle.is_none()) {
            None => "failed",
            Some(status) if status.consecutive_failures > 0 => "failed",
            Some(status) if status.is_overdue => "overdue",
            Some(status) if status.state == RunState::Running => "running",
            Some(status) if status.has_run => "ok",
            Some(_) => "not yet run",
        }
    }

    /// Returns what the cells do not explain.
    fn note(&self) -> Option<String> {
        self.obstacle.clone().or_else(|| {
            let remedy = "has no run record; this runner registers it within ten minutes.";
            self.status.is_none().then(|| format!("{} {remedy}", quoted(&self.key)))
        })
    }

    fn cells(&self) -> [String; 9] {
        match &self.status {
            Some(status) => cells(status, SystemTime::now()),
            None if self.is_unreadable => cells_without_record(&self.key, "UNKNOWN"),
            None => cells_without_record(&self.key, "NO RUN RECORD"),
        }
    }
}

#[derive(Clone)]
pub(super) struct View {
    pub(super) status: StatusCode,
    pub(super) content_type: &'static str,
    pub(super) body: Bytes,
}

impl View {
    pub(super) fn text(status: StatusCode, text: &str) -> View {
        View { status, content_type: "text/plain; charset=utf-8", body: format!("{text}\n").into() }
    }

    /// Only the table has users' text. It is inserted last, so that such text is never taken for a placeholder.
    fn page(status: StatusCode, class: &str, summary: &str, table: &str) -> View {
        let page = include_str!("page.html")
            .replace("{{class}}", class)
            .replace("{{summary}}", summary)
            .replace("{{time}}", &format!("{:.0}", jiff::Timestamp::now()))
            .replace("{{table}}", table);
        View { status, content_type: "text/html; charset=utf-8", body: page.into() }
    }
}

pub(super) struct Views {
    pub(super) metrics: View,
    pub(super) check: View,
    pub(super) page: View,
}

impl Views {
    pub(super) fn unreadable() -> Views {
        let text = View::text(StatusCode::SERVICE_UNAVAILABLE, UNREADABLE);
        Views { page: View::page(text.status, "failing", UNREADABLE, ""), metrics: text.clone(), check: text }
    }

    pub(super) fn of(mut rows: Vec<Row>) -> Result<Views, Failure> {
        let metrics = metrics(&rows)?;
        rows.sort_by_key(Row::is_well);
        let failing = &rows[..rows.partition_point(|row| !row.is_well())];
        let summary = format!("Jobs that need attention: {} of {}", failing.len(), rows.len());
        let class = if failing.is_empty() { "well" } else { "failing" };
        let page = View::page(StatusCode::OK, class, &summary, &table(&rows));
        Ok(Views { metrics, check: check(summary, failing), page })
    }
}

fn metrics(rows: &[Row]) -> Result<View, Failure> {
    let mut exposition = Exposition::new();
    for row in rows {
        match &row.status {
            Some(status) => exposition.add(status)?,
            None => exposition.add_missing(&row.key)?,
        }
    }
    let mut body = String::new();
    exposition.write(|line| {
        body.extend([line, "\n"]);
        Ok(())
    })?;
    body.push_str(&format!(
        "# HELP {RUNS} Number of runs that this runner has completed.\n# TYPE {RUNS} counter\n"
    ));
    for Row { key, runs, .. } in rows {
        for (outcome, count) in [("succeeded", runs.succeeded), ("failed", runs.failed)] {
            body.push_str(&format!(
                "{RUNS}{{key=\"{}\",outcome=\"{outcome}\"}} {count}\n",
                metric_label(key)
            ));
        }
    }
    Ok(View {
        status: StatusCode::OK,
        content_type: "text/plain; version=0.0.4; charset=utf-8",
        body: body.into(),
    })
}

fn check(summary: String, failing: &[Row]) -> View {
    if failing.is_empty() {
        return View::text(StatusCode::OK, "ok");
    }
    let table: Vec<_> =
        std::iter::once(HEADINGS.map(str::to_owned)).chain(failing.iter().map(Row::cells)).collect();
    let mut lines = vec![summary];
    lines.extend(failing.iter().filter_map(Row::note));
    lines.extend(columns::align(&table));
    View::text(StatusCode::SERVICE_UNAVAILABLE, &lines.join("\n"))
}

/// A phone shows no headings, so each cell has its own label.
fn table(rows: &[Row]) -> String {
    // An overdue job's last run may have succeeded, which is not its status.
    let labels = HEADINGS.map(|heading| if heading == "RESULT" { "LAST RUN" } else { heading });
    let headings = labels.map(|label| format!("<th>{label}</th>")).concat();
    let mut html = format!("<thead><tr><th>STATUS</th>{headings}</tr></thead>\n");
    for row in rows {
        let verdict = row.verdict();
        html.push_str(&format!("<tbody data-status=\"{verdict}\"><tr><td>{verdict}</td>"));
        for (label, cell) in labels.iter().zip(row.cells()) {
            let class = if cell == NONE { " class=\"none\"" } else { "" };
            html.push_str(&format!("<td data-label=\"{label}\"{class}>{}</td>", escape_markup(&cell)));
        }
        html.push_str("</tr>");
        if let Some(note) = row.note() {
            let columns = labels.len() + 1;
            html.push_str(&format!(
                "<tr class=\"note\"><td colspan=\"{columns}\">{}</td></tr>",
                escape_markup(&note)
            ));
        }
        html.push_str("</tbody>\n");
    }
    html
}
