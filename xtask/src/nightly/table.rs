//! The table of the parts and their results.

use super::journal::{self, Record, Revision};
use super::parts::Part;

/// A part that takes longer on two cores must be divided.
const MAX_MINUTES: u64 = 15;

/// Shows the result of each part on `revision`. A part that has none is pending, and its latest other result is shown.
pub(super) fn render(parts: &[Part], records: &[Record], revision: &Revision) -> String {
    let width = parts.iter().map(|part| part.name.len()).max().unwrap_or_default();
    let mut table = String::new();
    let mut add_row = |[part, state, commit, result, time, remark]: [&str; 6]| {
        let row = format!("{part:width$}  {state:7}  {commit:16}  {result:6}  {time:>6}  {remark}");
        table.push_str(row.trim_end());
        table.push('\n');
    };
    add_row(["PART", "STATE", "COMMIT", "RESULT", "TIME", ""]);
    let mut passed = 0;
    for part in parts {
        let current = journal::result(records, &part.name, revision);
        let is_done = current.is_some_and(|record| record.passed);
        passed += usize::from(is_done);
        let state = if is_done { "done" } else { "pending" };
        match current.or_else(|| records.iter().rfind(|record| record.part == part.name)) {
            Some(record) => {
                let result = if record.passed { "passed" } else { "FAILED" };
                let time = format!("{}:{:02}", record.seconds / 60, record.seconds % 60);
                add_row([&part.name, state, &record.revision.label(), result, &time, &remark(record)]);
            }
            None => add_row([&part.name, state, "-", "-", "-", ""]),
        }
    }
    table + &format!("{passed} of {} parts have passed on {revision}\n", parts.len())
}

fn remark(record: &Record) -> String {
    let settings = &record.revision.settings;
    if record.seconds > MAX_MINUTES * 60 {
        format!("over {MAX_MINUTES} minutes  {settings}")
    } else {
        settings.clone()
    }
}
