//! The results file, which has one JSON object per line.
//!
//! Each invocation appends a line that describes its setup, and then one line per run. If several invocations have
//! measured a row, the last one counts, so a single row can be measured again.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use tenure_measure::format::number;

use super::failure::Failure;
use super::options::Options;
use super::rows::is_peer;
use super::store::file_system;

pub(super) type Figures = BTreeMap<String, f64>;

/// Returns the numeric fields of a JSON object.
pub(super) fn numbers(object: &Value) -> Figures {
    let fields = object.as_object().into_iter().flatten();
    fields.filter_map(|(name, value)| Some((name.clone(), value.as_f64()?))).collect()
}

pub(super) fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let lower = values.get(values.len().checked_sub(1)? / 2)?;
    Some(lower.midpoint(values[values.len() / 2]))
}

/// Appends to the results file.
pub(super) struct Recorder(File);

impl Recorder {
    pub(super) fn open(options: &Options) -> Result<Recorder, String> {
        let path = &options.results;
        let folder = path.parent().unwrap_or(Path::new(""));
        let file =
            fs::create_dir_all(folder).and_then(|()| File::options().create(true).append(true).open(path));
        let mut recorder = Recorder(file.map_err(|error| format!("{}: {error}", path.display()))?);
        recorder.append(&json!({ "setup": describe_setup(options)? }))?;
        Ok(recorder)
    }

    /// Records one run of `subject`, which is a contender in a row or a count in a series.
    pub(super) fn record(
        &mut self,
        row: &str,
        subject: &str,
        outcome: &Result<Figures, Failure>,
    ) -> Result<(), String> {
        match outcome {
            Ok(figures) => {
                let rate = figures.get("per_second").map(|rate| format!(": {}/s", number(*rate)));
                eprintln!("{row}, {subject}{}", rate.unwrap_or_default());
                self.append(&json!({ "row": row, "subject": subject, "figures": figures }))
            }
            Err(Failure::Hung(message)) => {
                eprintln!("{row}, {subject}: HUNG: {message}");
                self.append(&json!({ "row": row, "subject": subject, "hung": message }))
            }
            Err(Failure::Other(message)) => {
                eprintln!("{row}, {subject}: FAILED: {message}");
                self.append(&json!({ "row": row, "subject": subject, "error": message }))
            }
        }
    }

    fn append(&mut self, line: &Value) -> Result<(), String> {
        self.0
            .write_all(format!("{line}\n").as_bytes())
            .map_err(|error| format!("cannot write the results: {error}"))
    }
}

fn describe_setup(options: &Options) -> Result<String, String> {
    let printed = |program: &str, arguments: &[&str]| {
        let output = Command::new(program).args(arguments).current_dir(env!("CARGO_MANIFEST_DIR")).output();
        output.map_or_else(
            |_| String::new(),
            |output| String::from_utf8_lossy(&output.stdout).trim().to_owned(),
        )
    };
    let processors = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = processors.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    Ok(format!(
        "Commit {}, {}. {} cores of {}, {}, data on {}, load average {} at the start. Runs: {}, in rounds of {:?}.",
        printed("git", &["describe", "--always", "--dirty"]),
        printed("date", &["--utc", "+%F %H:%M UTC"]),
        std::thread::available_parallelism().map_or(0, usize::from),
        model.map_or("an unknown processor", |(_, model)| model),
        printed("uname", &["-sr"]),
        file_system()?,
        load.split(' ').next().unwrap_or_default(),
        options.runs,
        options.round,
    ))
}

struct Run {
    row: String,
    subject: String,
    /// The index of its invocation's setup.
    invocation: usize,
    outcome: Result<Figures, Failure>,
}

/// The runs that count.
pub(super) struct Results {
    setups: Vec<String>,
    runs: Vec<Run>,
}

impl Results {
    pub(super) fn read(path: &Path) -> Result<Results, String> {
        let text = fs::read_to_string(path).map_err(|error| error.to_string());
        text.and_then(|text| Results::parse(&text)).map_err(|error| format!("{}: {error}", path.display()))
    }

    pub(super) fn parse(text: &str) -> Result<Results, String> {
        let mut setups = Vec::new();
        let mut runs: Vec<Run> = Vec::new();
        for (number, line) in (1..).zip(text.lines()) {
            let line: Value =
                serde_json::from_str(line).map_err(|error| format!("line {number}: {error}"))?;
            let field = |name: &str| line[name].as_str().map(str::to_owned);
            if let Some(setup) = field("setup") {
                setups.push(setup);
                continue;
            }
            let fields = field("row").zip(field("subject")).zip(setups.len().checked_sub(1));
            let ((row, subject), invocation) = fields
                .ok_or_else(|| format!("line {number} must have a row and a subject, and follow a setup"))?;
            runs.retain(|run| run.row != row || run.invocation == invocation);
            let failure = field("hung").map(Failure::Hung).or(field("error").map(Failure::Other));
            let outcome = failure.map_or_else(|| Ok(numbers(&line["figures"])), Err);
            runs.push(Run { row, subject, invocation, outcome });
        }
        Ok(Results { setups, runs })
    }

    /// Describes the invocations whose runs count, with one paragraph each.
    pub(super) fn setup(&self) -> String {
        let is_used = |index: &usize| self.runs.iter().any(|run| run.invocation == *index);
        (0..self.setups.len()).filter(is_used).map(|index| format!("{}\n\n", self.setups[index])).collect()
    }

    /// Returns the subjects of a row, in the order of their first runs.
    pub(super) fn subjects(&self, row: &str) -> Vec<&str> {
        let mut subjects = Vec::new();
        for run in self.runs.iter().filter(|run| run.row == row) {
            if !subjects.contains(&run.subject.as_str()) {
                subjects.push(run.subject.as_str());
            }
        }
        subjects
    }

    /// Returns a figure of each round, or `None` for a round whose run has failed.
    fn rounds(&self, row: &str, subject: &str, figure: &str) -> impl Iterator<Item = Option<f64>> {
        let runs = self.runs.iter().filter(move |run| run.row == row && run.subject == subject);
        runs.map(move |run| run.outcome.as_ref().ok()?.get(figure).copied())
    }

    /// Returns a figure of each successful run.
    pub(super) fn values(&self, row: &str, subject: &str, figure: &str) -> Vec<f64> {
        self.rounds(row, subject, figure).flatten().collect()
    }

    /// Divides one subject's figure by another's within each round, because the machine's speed drifts between rounds.
    pub(super) fn ratios(&self, row: &str, subject: &str, other: &str, figure: &str) -> Vec<f64> {
        let rounds = self.rounds(row, subject, figure).zip(self.rounds(row, other, figure));
        rounds.filter_map(|(one, other)| Some(one? / other?)).collect()
    }

    pub(super) fn median(&self, row: &str, subject: &str, figure: &str) -> Option<f64> {
        median(self.values(row, subject, figure))
    }

    /// Returns the subject and the cause of each run that has no figures.
    pub(super) fn errors(&self, row: &str) -> impl Iterator<Item = (&str, &Failure)> {
        let runs = self.runs.iter().filter(move |run| run.row == row);
        runs.filter_map(|run| Some((run.subject.as_str(), run.outcome.as_ref().err()?)))
    }

    /// Fails if a run of one of the rows has failed. If a peer hangs, that is a result, which its table reports.
    pub(super) fn failures(&self, rows: impl Iterator<Item = String>) -> Result<(), String> {
        let mut lines = Vec::new();
        for row in rows {
            for (subject, failure) in self.errors(&row) {
                if !(matches!(failure, Failure::Hung(_)) && is_peer(subject)) {
                    lines.push(format!("a run failed: {row}, {subject}: {failure}"));
                }
            }
        }
        if lines.is_empty() { Ok(()) } else { Err(lines.join("\n")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_invocation_of_a_row_counts_and_failed_runs_do_not() {
        let lines = r#"{"setup":"first"}
            {"row":"a","subject":"x","figures":{"rate":100}}
            {"row":"b","subject":"x","figures":{"rate":7}}
            {"setup":"second"}
            {"row":"a","subject":"x","figures":{"rate":1}}
            {"row":"a","subject":"x","error":"crashed"}
            {"row":"a","subject":"x","figures":{"rate":3}}"#;
        let results = Results::parse(lines).unwrap();
        assert_eq!(results.median("a", "x", "rate"), Some(2.0));
        assert_eq!(results.median("b", "x", "rate"), Some(7.0));
        assert_eq!(results.median("c", "x", "rate"), None);
        assert_eq!(
            results.failures(["a".to_owned()].into_iter()).unwrap_err(),
            "a run failed: a, x: crashed"
        );
        assert!(results.failures(["b".to_owned()].into_iter()).is_ok());
    }

    #[test]
    fn only_a_peer_may_hang() {
        let lines = r#"{"setup":"first"}
            {"row":"peer hangs","subject":"rueidislock","hung":"no reply"}
            {"row":"peer crashes","subject":"rueidislock","error":"crashed"}
            {"row":"Tenure hangs","subject":"Tenure","hung":"no reply"}"#;
        let results = Results::parse(lines).unwrap();
        let passes = |row: &str| results.failures([row.to_owned()].into_iter()).is_ok();
        assert!(passes("peer hangs"));
        assert!(!passes("peer crashes"));
        assert!(!passes("Tenure hangs"));
    }
}
